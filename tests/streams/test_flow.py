"""What type checkers know of a program with streams: the fields of its values, through all operations."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.type_checker import mypy_report

PROGRAM = """
from dataclasses import dataclass
from datetime import timedelta

from redbroker import RedBroker, session, tumbling
from redbroker.streams.operators.process import KeyContext
from redbroker.streams.stream import Stream
from redbroker.streams.table import Table

@dataclass
class Order:
    cents: int
    user: str

@dataclass
class User:
    limit: int

app, hour = RedBroker(application_id="shop"), timedelta(hours=1)
orders = app.stream("orders", value=Order, partitions=3)
users, regions = app.table("users", value=User, ttl=hour), app.global_table("regions", key=int, value=User)
large, small = orders.branch(lambda order: order.cents > 100)
hours = orders.group_by_key().windowed_by(tumbling(hour))

def check(order: Order, ctx: KeyContext) -> None:
    ctx.forward(order.cents)

def enrich(stream: Stream, table: Table) -> Stream:
    return stream.join(table, lambda one, other: {**one, **other})

# --- right
enrich(orders, users).map(lambda order: order["limit"])
app.stream("events", value=Order | User).filter(lambda each: isinstance(each, User)).map(lambda user: user.limit)
orders.map(lambda order: {"user": order.user, "cents": order.cents}).filter(lambda order: order["cents"] > 5)
orders.map(lambda order: order.cents if order.user else None).filter(lambda cents: cents is not None).map(float)
orders.flat_map(lambda order: order.user.split()).group_by(lambda word: word).count().to("words")
orders.group_by_key().aggregate(dict, lambda order, sums: {**sums, order.user: order.cents}).map(len)
orders.group_by_key().aggregate(lambda: 0, lambda order, mean: (mean + order.cents) / 2).map(round)
orders.join(users, lambda order, user: order.cents if user is None else user.limit, how="left").map(float)
orders.merge(app.stream("calls")).map(lambda either: either.anything)
orders.process(check).map(lambda cents: cents + 1)
orders.to(lambda order: f"orders-{order.user}")
users.to(lambda key, user: f"{key}-{user.limit}")
hours.final().count().select_key(lambda window, count: window.key).filter(lambda key, count: count > len(key))
# --- wrong
orders.filter(lambda order: order.limit)
orders.filter(lambda key, order: order.limit)
large.peek(lambda order: order.limit)
orders.merge(small).map(lambda order: order.limit)
orders.select_key(lambda order: order.cents).group_by(lambda key, order: key.user)
orders.map(lambda order: order.user).flat_map(lambda user: user.limit)
orders.join(users, lambda order, user: user.cents)
orders.join(users, lambda order, user: user.limit, how="left")
orders.join(regions, lambda order, region: region.cents, on=lambda order: order.cents)
orders.join(orders, lambda order, other: other.limit, within=hour)
orders.group_by_key().reduce(lambda one, other: one if one.limit else other)
orders.group_by_key().aggregate(lambda: 0, lambda order, sum: sum + order.limit)
hours.aggregate(lambda: 0, lambda order, sum: sum + order.limit)
hours.final().reduce(lambda one, other: one).map(lambda order: order.limit)
hours.final().count().select_key(lambda window, count: window.start)
orders.process(lambda order, ctx: ctx.forward(order.limit))
orders.to_table().to_stream().map(lambda order: order.limit)
users.process(check)
orders.to(lambda order: f"orders-{order.limit}")
users.to(lambda key, user: user.limit)
users.filter(lambda user: user.cents)
users.join(users, lambda user, other: other.cents)
users.group_by(lambda user: user.limit).aggregate(lambda: 0, lambda user, n: n + user.cents, lambda user, n: n)
"""


@pytest.mark.system
@pytest.mark.timeout(600)  # without its cache, mypy reads the whole package
def test_type_checkers_find_a_wrong_field_in_each_operation(tmp_path: Path) -> None:
    report = mypy_report(PROGRAM, tmp_path)
    lines = PROGRAM.split("\n")
    wrong = list(range(lines.index("# --- wrong") + 2, len(lines)))
    assert sorted({int(line) for line in re.findall(r"program\.py:(\d+): error", report)}) == wrong, report
    assert report.count("has no attribute") > 15, report
