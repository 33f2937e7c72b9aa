"""`redbroker streams`: the graph, the tasks and the stores of an application, and its reset."""

import asyncio
import os
import re
from collections.abc import Container, Sequence
from pathlib import Path
from typing import Any

import pytest

from redbroker import Connection, RedBroker, tumbling
from redbroker.engine.interface import require_redis
from redbroker.features.streams.admin import duplicates
from tests.support.command import as_json, command, failure, own_process
from tests.support.notes import noted
from tests.support.servers import Server
from tests.support.shop_streams import leave_waiting, run_shop
from tests.support.streams import until_settled

pytestmark = pytest.mark.slow


def shop(storage: str) -> RedBroker:
    app = RedBroker(storage, application_id="shop")
    orders = app.stream("orders", partitions=2)
    orders.filter(lambda order: order["cents"] > 0, name="paid").to("paid-orders")
    app.topic("totals", key=str, value=int, partitions=1)
    orders.group_by(lambda order: order["user"]).count(store="totals").to("totals")
    return app


async def run(storage: str, *, check: bool = False) -> int:
    """Process some orders. Returns the last total of user u1."""
    async with shop(storage) as app:
        for number in range(10):
            await app.send("orders", {"user": f"u{number % 5}", "cents": 1}, key=str(number))
        await until_settled(app)
        if check:
            refused = await asyncio.to_thread(own_process, "streams", "reset", "shop", "--yes")
            assert refused.code == 1
            assert "Group shop has 1 member. Fix: stop its processes first." in refused.err
            running = await asyncio.to_thread(own_process, "streams", "describe", "shop")
            assert running.out.count(f":{os.getpid()} ") == 4
        total: int = await app.query("totals").get("u1")
        return total


def test_an_application_is_shown_and_reset(storage: Server) -> None:
    assert asyncio.run(run(storage.unix_url, check=True)) == 2
    assert as_json("streams", "list") == [{"application": "shop", "members": 0, "tasks": 4, "lag": 0, "stores": 1}]
    seen = as_json("streams", "describe", "shop")
    assert [(row["subtopology"], row["partition"], row["lag"]) for row in seen["tasks"]] == [
        ("orders", 0, 0),
        ("orders", 1, 0),
        ("shop-repartition-1", 0, 0),
        ("shop-repartition-1", 1, 0),
    ]
    assert not any(row["owner"] for row in seen["tasks"])
    assert {row["subtopology"] for row in seen["tasks"] if row["stream_time"]} == {"orders", "shop-repartition-1"}
    [store] = seen["stores"]
    assert (store["store"], store["kind"], store["entries"]) == ("totals", "values", 5)
    assert 5 * 20 < store["bytes"] == sum(row["bytes"] for row in seen["tasks"]) < 2_000
    text = command("streams", "describe", "shop").out
    assert "  [orders] ─► paid (filter) ─► [paid-orders]\n" in text
    assert "  [shop-repartition-1] ─► totals (count) ─► to_stream-1 ─► [totals]\n" in text
    assert "t_orders --> n0_1\n" in command("streams", "describe", "shop", "--mermaid").out
    plan = command("streams", "describe", "shop", "--plan")
    assert plan.out.endswith("─► [totals]\n  * [shop-repartition-1] is awaited: the task waits for orders\n")
    assert not plan.err
    assert "  t2 ==>|" in command("streams", "describe", "shop", "--plan", "--mermaid").out
    [_, counting] = as_json("streams", "describe", "shop", "--plan")["subtopologies"]
    assert counting["operations"][0]["plan"]["is_awaited"]

    error = failure(2, "topic", "add-partitions", "shop-repartition-1", "--to", "4")
    assert "fix: `redbroker streams reset shop`" in error
    assert "The stream application shop reads orders." in command("topic", "delete", "orders", "--dry-run").err
    assert "fix: redbroker streams reset shop --to end" in failure(2, "group", "seek", "shop", "--to", "end", "--yes")

    sizes = storage.command("DBSIZE")
    assert "dry run: delete the state of shop" in command("streams", "reset", "shop", "--dry-run").out
    for action in ("reset", "delete"):
        assert as_json("streams", action, "shop", "--dry-run")["dry_run"].startswith("delete the state of shop")
    assert storage.command("DBSIZE") == sizes
    noted(storage)
    assert command("streams", "reset", "shop", "--yes").out == "deleted the state of shop\n"
    assert noted(storage) == ["delete topic shop-repartition-1", "reset stream application shop"]
    assert not storage.command("KEYS", "rb:{s:*")
    assert not storage.command("KEYS", "*repartition*:log")
    assert "shop  not running  0 tasks" in command("streams", "describe", "shop").out
    assert asyncio.run(run(storage.unix_url)) == 4  # all orders are counted again

    assert command("streams", "reset", "shop", "--yes", "--to", "end").code == 0
    assert asyncio.run(run(storage.unix_url)) == 2  # only new ones

    assert command("streams", "delete", "shop", "--yes").out == "deleted shop\n"
    assert noted(storage)[-1] == "delete stream application shop"
    assert "no stream applications yet" in command("streams", "list").out
    assert "there is no stream application shop; `redbroker streams list`" in command("streams", "describe", "shop").err


@pytest.mark.parametrize("is_known", [True, False])
def test_a_reset_reads_tables_from_their_start(storage: Server, is_known: bool) -> None:
    async def joined(rows: list[tuple[str, str]]) -> list[str]:
        app = RedBroker(storage.unix_url, application_id="shop")
        found = []
        users = app.table("users", partitions=1)
        cities = app.global_table("cities", partitions=1)
        app.stream("orders", partitions=1).join(users, lambda order, _: order).join(
            cities, lambda order, _: order
        ).peek(found.append)
        async with app:
            for topic, value in rows:
                await app.send(topic, value, key="k")
                await until_settled(app)
        return found

    assert asyncio.run(joined([("users", "ann"), ("cities", "Rome"), ("orders", "a")])) == ["a"]
    if not is_known:  # a description that does not list its tables
        stored = storage.command("HGET", "rb:{meta}:streams", "shop")
        storage.command("HSET", "rb:{meta}:streams", "shop", stored.replace(b'"tables":["cities","users"],', b""))
    starts = as_json("streams", "reset", "shop", "--yes", "--to", "end")["starts"]
    assert starts == {"orders": [1], "users": [0 if is_known else 1], "cities": [0 if is_known else 1]}
    assert asyncio.run(joined([("orders", "b")])) == ["b"]


def test_an_application_of_a_later_version_hides_no_other(storage: Server) -> None:
    asyncio.run(run(storage.unix_url))
    storage.command("HSET", "rb:{meta}:streams", "odd", '{"id": "odd", "parts": {"by": "name"}, "reads": ["strange"]}')
    listed = command("streams", "list", "--format", "json")
    assert [(row["application"], row["stores"]) for row in listed.json] == [("odd", None), ("shop", 1)]
    assert "The description of the stream application odd has an unknown form (parts)" in listed.err
    assert command("topic", "delete", "totals", "--yes").code == 0
    command("topic", "create", "strange")
    error = failure(1, "topic", "add-partitions", "strange", "--to", "9")
    assert "unknown form (parts), which only a later version" in error


def test_late_records_and_the_lag_of_each_input_are_shown(storage: Server) -> None:
    async def use() -> None:
        async with Connection(storage.unix_url) as connection:
            await run_shop(connection)
            await leave_waiting(connection)

    asyncio.run(use())
    seen = as_json("streams", "describe", "shop")
    assert [seen[key] for key in ("lag", "late", "skipped", "dead", "is_counted_from_start")] == [13, 3, 1, 0, True]
    assert seen["tasks"][1]["inputs"] == [{"topic": "customers", "lag": 4}, {"topic": "orders", "lag": 2}]
    text = " ".join(command("streams", "describe", "shop").out.split())
    assert "lag 13 records 3 late records" in text
    assert "customers 4, orders 2" in text
    assert "orders-source 0 1 0 per-minute 3 0 0" in text


def sum_orders(
    storage: Server, orders: Sequence[int] = (), *, failing: Container[int] = (), timed: bool = False
) -> int:
    """Run an app that fails for some orders, send `orders`, and return the total. With `timed`, that of its windows."""

    def check(order: int) -> int:
        if order in failing:
            raise ValueError("wrong order")
        return order

    async def run() -> int:
        app = RedBroker(storage.unix_url, application_id="shop")
        timestamp = (lambda order: order * 1_000) if timed else None
        grouped: Any = app.stream("orders", partitions=1, dlq="dead", timestamp=timestamp).map(check).group_by_key()
        if timed:
            grouped = grouped.windowed_by(tumbling("1s", grace="0s"), retention="1h")
        grouped.reduce(lambda total, order: total + order, store="total")
        async with app:
            for order in orders:
                await app.send("orders", order, key="a")
            await until_settled(app)
            return sum([total async for _, total in app.query("total").items()])

    return asyncio.run(run())


@pytest.mark.parametrize("timed", [False, True])
def test_a_resent_record_counts_once_after_each_reset(storage: Server, timed: bool) -> None:
    assert sum_orders(storage, [1, 10, 100], failing={10}, timed=timed) == 101
    assert command("dlq", "resend", "dead", "--all", "--yes").code == 0
    for reset_count in (1, 2):
        for _ in range(reset_count):
            assert command("streams", "reset", "shop", "--yes").code == 0
        assert sum_orders(storage, timed=timed) == 111


def test_an_original_that_is_deleted_after_the_reset_is_logged(
    storage: Server, caplog: pytest.LogCaptureFixture
) -> None:
    async def delete_originals() -> None:
        async with Connection(storage.unix_url) as connection:
            engine = require_redis(connection.engine)
            topic = await engine.topics.ensure("orders")
            await engine.log.trim([(topic, 0, 3)])

    assert sum_orders(storage, [1, 10, 100], failing={10}, timed=True) == 101
    assert command("dlq", "resend", "dead", "--all", "--yes").code == 0
    assert command("streams", "reset", "shop", "--yes").code == 0
    assert sum_orders(storage, timed=True) == 111
    assert "deleted after the reset" not in caplog.text
    assert command("streams", "reset", "shop", "--yes").code == 0
    asyncio.run(delete_originals())
    assert sum_orders(storage, timed=True) == 0
    assert caplog.text.count("deleted after the reset") == 1
    assert command("streams", "reset", "shop", "--yes").code == 0
    assert sum_orders(storage, timed=True) == 10


def test_a_corrected_record_replaces_its_original(storage: Server, tmp_path: Path) -> None:
    assert sum_orders(storage, [1, 10, 100, 1_000], failing={10, 1_000}) == 101
    corrected = tmp_path / "value.json"
    corrected.write_text("20")
    assert command("dlq", "resend", "dead", "0:0", "--value", str(corrected), "--yes").code == 0
    assert command("streams", "reset", "shop", "--yes").code == 0
    assert sum_orders(storage) == 1_121, "the record that was not resent is read again"


def test_the_preview_of_a_reset_names_the_dead_letters_that_make_it_skip_records(storage: Server) -> None:
    assert sum_orders(storage, [1, 10, 100], failing={10, 100}) == 1
    assert "skip" not in command("streams", "reset", "shop", "--dry-run").out
    assert command("dlq", "resend", "dead", "0:0", "--yes").code == 0
    assert "skip 1 record that dead letters in dead name" in command("streams", "reset", "shop", "--dry-run").out
    assert "skip" not in command("streams", "reset", "shop", "--to", "end", "--dry-run").out


def test_a_reset_does_not_skip_a_record_whose_dead_letter_was_dismissed(storage: Server) -> None:
    assert sum_orders(storage, [1, 10], failing={10}) == 1
    assert command("dlq", "dismiss", "dead", "--all", "--yes").code == 0
    assert command("streams", "reset", "shop", "--yes").code == 0
    assert sum_orders(storage) == 11


def test_a_reset_says_how_many_it_cannot_skip(storage: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(duplicates, "SKIPPED_MAX", 1)
    assert sum_orders(storage, [1, 10], failing={1, 10}) == 0
    assert command("dlq", "resend", "dead", "--all", "--yes").code == 0
    assert "processes 1 resent record twice" in command("streams", "reset", "shop", "--yes").err
    assert sum_orders(storage) == 21


def test_a_reset_names_the_compacted_topics_that_streams_look_up(storage: Server) -> None:
    async def start() -> None:
        app = RedBroker(storage.unix_url, application_id="shop", num_partitions=1)
        orders = app.stream("orders")
        orders.join(app.table("rates").map(str), lambda order, rate: rate).to("out")
        orders.join(app.table("users").group_by(str).count(), lambda order, count: count).to("out")
        orders.join(app.stream("events").to_table(), lambda order, event: event).to("out")
        app.table("alone").to("out")
        async with app:
            await until_settled(app)

    asyncio.run(start())
    notes = command("streams", "reset", "shop", "--dry-run").err
    assert re.findall(r"looks up rows of (\w+)", notes) == ["rates", "users"]
    assert "compacted" not in command("streams", "reset", "shop", "--to", "end", "--dry-run").err


@pytest.mark.parametrize("policy", ["delete", "compact,delete"])
def test_a_reset_names_the_input_that_it_cannot_read_again(storage: Server, policy: str) -> None:
    assert command("topic", "create", "orders", "--partitions", "1", "--config", f"cleanup.policy={policy}").code == 0
    sum_orders(storage, [1, 10])
    assert "oldest records" not in command("streams", "reset", "shop", "--dry-run").err

    assert command("topic", "trim", "orders", "--before", "end", "--yes").code == 0
    notes = command("streams", "reset", "shop", "--dry-run").err
    assert re.findall(r"the oldest records of (\S+) are deleted", notes) == ["orders"]
    assert "oldest records" not in command("streams", "reset", "shop", "--dry-run", "--to", "end").err


def test_a_reset_mentions_dead_letters_only_if_it_reads_their_records_again(storage: Server) -> None:
    sum_orders(storage, [1])
    assert "dead letters" not in command("streams", "reset", "shop", "--dry-run").err
    sum_orders(storage, [10], failing={10})
    assert "do not resend their old dead letters" in command("streams", "reset", "shop", "--dry-run").err
    assert "dead letters" not in command("streams", "reset", "shop", "--dry-run", "--to", "end").err


def test_a_task_with_only_reference_data_shows_no_stream_time(storage: Server) -> None:
    async def load_rows() -> None:
        app = RedBroker(storage.unix_url, application_id="shop")
        orders = app.stream("orders", partitions=1, timestamp=lambda order: order["ms"])
        users = app.table("users", partitions=1)
        orders.join(users, lambda order, user: user).to("buyers")
        users.group_by(lambda name: name).count(store="names")
        async with app:
            await app.send("users", "Ann", key="u1")
            await until_settled(app)

    asyncio.run(load_rows())
    assert 0 in [task["stream_time_ms"] for task in as_json("streams", "describe", "shop")["tasks"]]
    assert "1970" not in command("streams", "describe", "shop").out
