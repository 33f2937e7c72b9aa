"""What follows a store with `ttl` sees each row end at the time of its expiry, however the records are batched."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any, NamedTuple

import pytest

from redbroker import RedBroker, tumbling
from redbroker.streams.table import Table
from tests.streams.results.verdict import collect_warnings

START_MS = 1_699_992_000_000
TTLS_MS = {"left": 5_000, "right": 3_000}
KEYS = "abc"
Rows = dict[str, str]


class Sent(NamedTuple):
    topic: str
    key: str
    value: Any
    time_ms: int


class Shape(NamedTuple):
    """A table that is made of the topics `left` and `right`, and its model: the row of a key, from their rows."""

    declare: Callable[[RedBroker, int], Table]
    find_row: Callable[[str, Rows, Rows], Any]


def read(app: RedBroker, topic: str, partitions: int) -> Table:
    return app.table(topic, partitions=partitions, ttl=f"{TTLS_MS[topic]}ms")


def read_merged(app: RedBroker, partitions: int) -> Table:
    nothing = app.stream("right", partitions=partitions).filter(lambda value: False)
    merged = app.stream("left", partitions=partitions).merge(nothing)
    return merged.group_by_key().reduce(lambda old, new: new, ttl=f"{TTLS_MS['left']}ms")


def join_both(app: RedBroker, partitions: int, **options: Any) -> Table:
    return read(app, "left", partitions).join(read(app, "right", partitions), lambda left, right: left, **options)


def count_values(table: Table) -> Table:
    return table.group_by(lambda value: value).count().filter(lambda count: count > 0)


def count_left(key: str, left: Rows, right: Rows) -> int | None:
    return list(left.values()).count(key) or None


def find_joined(key: str, left: Rows, right: Rows) -> str | None:
    return left.get(key) if key in right else None


SHAPES = {
    "table": Shape(lambda app, count: read(app, "left", count), lambda key, left, right: left.get(key)),
    "group": Shape(lambda app, count: count_values(read(app, "left", count)), count_left),
    "group of aggregate": Shape(lambda app, count: count_values(read_merged(app, count)), count_left),
    "to_stream": Shape(
        lambda app, count: read(app, "left", count).to_stream().to_table(), lambda key, left, right: left.get(key)
    ),
    "join": Shape(join_both, find_joined),
    "stored join": Shape(lambda app, count: join_both(app, count, store="joined"), find_joined),
    "group of join": Shape(
        lambda app, count: count_values(join_both(app, count)),
        lambda key, left, right: sum(left.get(row_key) == key for row_key in right) or None,
    ),
    "foreign key": Shape(
        lambda app, count: join_both(app, count, on=lambda value: value),
        lambda key, left, right: left[key] if left.get(key) in right else None,
    ),
}


def draw_records(random: Random) -> list[Sent]:
    records = []
    time_ms = START_MS
    for number in range(40):
        time_ms += random.choice([100, 300, 500, 1_000, 2_000])
        topic = random.choice(["left", "right", "asks", "asks"])
        records.append(Sent(topic, random.choice(KEYS), number if topic == "asks" else random.choice(KEYS), time_ms))
    return records


def compute_rows(records: list[Sent], topic: str, time_ms: int) -> Rows:
    first_ms = time_ms - TTLS_MS[topic]
    return {sent.key: sent.value for sent in records if sent.topic == topic and first_ms < sent.time_ms <= time_ms}


@pytest.mark.parametrize("strict_order", [False, True])
@pytest.mark.parametrize(("backlog_size", "partitions"), [(1, 2), (15, 2), (40, 1), (40, 3)])
@pytest.mark.parametrize("name", SHAPES)
async def test_a_stream_sees_the_rows_that_have_not_expired(
    name: str, backlog_size: int, partitions: int, strict_order: bool
) -> None:
    shape = SHAPES[name]
    records = draw_records(Random(f"{name} {backlog_size} {partitions}"))
    expected = {}
    for ask in records:
        if ask.topic == "asks":
            left = compute_rows(records, "left", ask.time_ms)
            right = compute_rows(records, "right", ask.time_ms)
            expected[ask.value] = f"{ask.value} {shape.find_row(ask.key, left, right)}"
    app = RedBroker(application_id="test", strict_order=strict_order)
    table = shape.declare(app, partitions)
    app.stream("asks", partitions=partitions).join(table, lambda ask, row: f"{ask} {row}", how="left").to("out")
    with collect_warnings() as warnings:
        async with app.test() as t:
            for first in range(0, len(records), backlog_size):
                if backlog_size == 1:
                    await send_all(t, [records[first]])
                    continue
                async with t.backlog():
                    await send_all(t, records[first : first + backlog_size])
            results = [record.value.decode() for record in await t.records("out")]
    has_internal_topic = name.startswith("group") or name == "foreign key"
    if has_internal_topic and not strict_order:
        assert "strict_order=True" in warnings[0]
        return
    assert sorted(results) == sorted(expected.values())
    assert warnings == []


async def send_all(t: Any, records: list[Sent]) -> None:
    for sent in records:
        await t.send(sent.topic, sent.value, key=sent.key, timestamp_ms=sent.time_ms)


@pytest.mark.parametrize(("partitions", "shares_time", "count"), [(1, False, 1), (3, True, 1), (3, False, 5)])
async def test_the_start_warns_if_quiet_rows_stay_in_groups(partitions: int, shares_time: bool, count: int) -> None:
    app = RedBroker(application_id="test")
    rows = app.stream("left", partitions=partitions)
    table = (rows.repartition() if shares_time else rows).to_table(ttl="5s")
    table.map(str).group_by(lambda value: "all").count().to("out")
    with collect_warnings() as warnings:
        async with app.test() as t:
            await send_all(t, [Sent("left", key, 1, START_MS) for key in "abcdef"])
            await send_all(t, [Sent("left", "a", 1, START_MS + 60_000)])
            assert int((await t.records("out"))[-1].value) == count
    assert ["quiet partition" in warning for warning in warnings] == ([] if count == 1 else [True])


@pytest.mark.parametrize("is_regrouped", [False, True])
async def test_windows_count_each_expiry_at_its_time(is_regrouped: bool) -> None:
    app = RedBroker(application_id="test")
    expiries = read(app, "left", partitions=1).to_stream().filter(lambda value: value is None).map(lambda value: 1)
    groups = expiries.group_by(lambda value: "all") if is_regrouped else expiries.group_by_key()
    groups.windowed_by(tumbling("10s")).final().count().to("out")
    async with app.test() as t:
        async with t.backlog():
            await send_all(t, [Sent("left", "a", 1, START_MS), Sent("left", "b", 1, START_MS + 20_000)])
            await send_all(t, [Sent("left", "b", None, START_MS + 21_000), Sent("left", "c", 1, START_MS + 99_000)])
        assert await t.sent("out") == [b"1", b"1"]
