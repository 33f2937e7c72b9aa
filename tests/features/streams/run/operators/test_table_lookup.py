"""Joins of a stream with a table. test_stream_model.py compares them with Kafka Streams, except those with a grace."""

from contextlib import nullcontext
from datetime import timedelta
from itertools import chain
from typing import Any

import pytest

from redbroker import RedBroker, tumbling
from redbroker.app.wiring.engine import open_in_memory
from redbroker.base.errors import KafkaError
from redbroker.engine import Engine
from redbroker.features.streams.declare.stream import Stream
from redbroker.settings.config import Settings
from tests.features.streams.kafka.driver import Driver
from tests.support.apps import instance_of
from tests.support.streams import values

pytestmark = pytest.mark.slow


HOUR = timedelta(hours=1)
START_MS = 1_700_000_000_000


def joined(app: RedBroker, **arguments: Any) -> Stream:
    users = app.table("users", history=HOUR).filter(lambda user: user != "hidden")
    return app.stream("orders").join(users, lambda order, user: [order, user], **arguments)


async def test_records_wait_for_late_changes_of_the_table(app: RedBroker, engine: Engine) -> None:
    """Each step sends one record to a topic: key a, a value and a time."""
    steps: list[tuple[str, str, int, list[Any]]] = [
        ("users", "Ann", 0, []),
        ("orders", "1", 10, []),
        ("orders", "2", 12, []),
        ("users", "Bob", 11, []),  # late, but within the grace
        ("orders", "3", 15, [("a", ["1", "Ann"], 10)]),
        ("users", "hidden", 14, []),
        ("orders", "4", 4, [("a", ["4", "Ann"], 4)]),  # later than the grace: at once
        ("users", "Eve", 30, [("a", ["2", "Bob"], 12), ("a", ["3", None], 15)]),
    ]
    driver = Driver(engine, app, joined(app, grace=timedelta(milliseconds=5), how="left"))
    for place, (topic, value, time_ms, expected) in enumerate(steps):
        if place % 3 == 0:  # another process continues
            await driver.start()
        assert await driver.send(topic, [("a", value, time_ms)]) == expected, place
        if place % 3 == 2:
            await driver.commit()


async def test_changes_after_the_grace_are_too_late_in_every_batch() -> None:
    changes = [("b", "Eve", 30), ("a", "Bob", 9)]
    for batches in [changes], [[each] for each in changes]:
        app = RedBroker(application_id="app")
        async with open_in_memory(Settings(), lambda: 0) as engine:
            driver = Driver(engine, app, joined(app, grace=timedelta(milliseconds=5)))
            await driver.start()
            await driver.send("users", [("a", "Ann", 1)])
            await driver.send("orders", [("a", 1, 10)])
            results = [await driver.send("users", batch) for batch in batches]
            assert list(chain.from_iterable(results)) == [("a", [1, "Ann"], 10)]


async def test_deleted_rows_leave_nothing_when_their_history_has_passed(app: RedBroker, engine: Engine) -> None:
    driver = Driver(engine, app, joined(app))
    await driver.start()
    await driver.send("users", [("a", "Ann", 0), ("a", None, 5)])
    assert await driver.send("orders", [("a", 1, 4), ("a", 2, 5)]) == [("a", [1, "Ann"], 4)]
    history = driver._tasks["users"].context.state.get_store("users-history")
    assert history.get(b"=a") is not None
    await driver.send("orders", [("b", 3, 5 + 3_600_000)])
    assert history.get(b"=a") is None


async def test_a_grace_needs_earlier_rows() -> None:
    app = RedBroker(application_id="app")
    with pytest.raises(KafkaError, match="needs a table that knows earlier rows"):
        app.stream("orders").join(app.table("users"), lambda order, user: order, grace=HOUR)


async def test_a_grace_for_a_stored_join_is_refused_with_a_fix_that_works(engine: Engine) -> None:
    app = RedBroker(application_id="app")
    orders = app.stream("orders")
    users = app.table("users", history=HOUR)
    cities = app.table("cities", history=HOUR)
    stored = users.join(cities, lambda user, city: [user, city], store="addresses")
    with pytest.raises(KafkaError, match="a second join without store="):
        orders.join(stored, lambda order, address: address, grace="5ms")
    addresses = users.join(cities, lambda user, city: [user, city])
    driver = Driver(engine, app, orders.join(addresses, lambda order, address: address, grace="5ms"))
    await driver.start()
    await driver.send("users", [("a", "Ann", 0)])
    await driver.send("cities", [("a", "Rome", 0), ("a", "Oslo", 9)])
    assert await driver.send("orders", [("a", 1, 4), ("b", 2, 20)]) == [("a", ["Ann", "Rome"], 4)]


@pytest.mark.parametrize("is_backlog", [False, True])
@pytest.mark.parametrize(("history", "late_row"), [(None, "Bob"), ("1ms", None)])
async def test_records_whose_row_is_replaced_are_joined_and_counted_with_one_warning(
    app: RedBroker, history: str | None, late_row: str | None, is_backlog: bool, caplog: pytest.LogCaptureFixture
) -> None:
    users = app.table("users", history=history, partitions=1).map(str.title)
    app.stream("orders", partitions=1).join(users, lambda order, user: [user], how="left", name="named").to("out")
    steps = [
        ("users", "a", "ann", 0),
        ("users", "b", "eve", 0),
        ("users", "a", "bob", 20),
        ("users", "c", "joe", 25),
        ("orders", "a", 1, 30),
        ("orders", "b", 2, 10),  # out of order, but its row is the same
        ("orders", "a", 3, 10),
        ("orders", "a", 4, 11),
        ("orders", "a", 5, 20),
        ("users", "b", "sue", 40),
    ]
    async with app.test() as t:
        async with t.backlog() if is_backlog else nullcontext():
            for topic, key, value, time_ms in steps:
                await t.send(topic, value, key=key, timestamp_ms=START_MS + time_ms)
        assert await values(app, "out") == [["Bob"], ["Eve"], [late_row], [late_row], ["Bob"]]
        assert instance_of(app).streams._counts["named", "late"] == 2
    assert caplog.text.count("came too late for named") == 1


async def test_a_change_that_comes_after_the_grace_of_its_record_is_counted(app: RedBroker, engine: Engine) -> None:
    driver = Driver(engine, app, joined(app, grace="5ms", name="named"))
    await driver.start()
    await driver.send("orders", [("a", 1, 10), ("a", 2, 14)])
    await driver.send("users", [("a", "Ann", 10)])
    assert await driver.send("orders", [("a", 3, 15)]) == [("a", [1, "Ann"], 10)]
    await driver.send("users", [("a", "Bob", 10), ("a", "Eve", 11)])
    assert driver._tasks["users"].counts.total["named", "late"] == 1


@pytest.mark.parametrize("grace", [None, "2ms"])
@pytest.mark.parametrize("is_latest", [True, False])
async def test_a_change_that_joined_records_have_missed_is_counted(
    app: RedBroker, engine: Engine, grace: str | None, is_latest: bool, caplog: pytest.LogCaptureFixture
) -> None:
    driver = Driver(engine, app, joined(app, grace=grace, name="named"))
    await driver.start()
    await driver.send("users", [("a", "Ann", 0)])
    await driver.send("orders", [("a", 1, 10)])
    await driver.send("users", [("b" if is_latest else "a", "Eve", 20)])
    await driver.send("users", [("c", "Joe", 11)])  # out of order, but no record has missed it
    await driver.send("users", [("a", "Bob", 5)])
    assert driver._tasks["users"].counts.total["named", "late"] == 1
    assert "A table change came too late for named" in caplog.text
    assert "grace= of the join" in caplog.text
    assert "history=" not in caplog.text


async def test_a_window_as_the_key_of_a_lookup_fails_with_the_fix(app: RedBroker, engine: Engine) -> None:
    counts = app.stream("orders").group_by_key().windowed_by(tumbling("1s", grace="0s")).count().to_stream()
    driver = Driver(engine, app, counts.join(app.table("users"), lambda count, user: user))
    await driver.start()
    with pytest.raises(TypeError, match=r"not WindowedKey.*select_key\(lambda window, value: window.key\)"):
        await driver.send("orders", [("a", 1, 10)])
