"""What tables keep for delayed streams, and what is counted if that is not enough. test_lookups.py has the results."""

from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.engine import Engine
from redbroker.features.streams.declare.stream import Stream
from redbroker.features.streams.state.stores.horizon import MARGIN_MS, QUIET_MS
from tests.features.streams.kafka.driver import Driver

DELAY_MS = 10_000


def join_unmatched(app: RedBroker, **table_options: Any) -> Stream:
    """Look up a table with records that come out of another task, `DELAY_MS` after their time."""
    stream = app.stream("in")
    unmatched = stream.join(
        stream.filter(lambda value: False), lambda value, _: value, how="left", within="10s", grace="0s"
    )
    return unmatched.repartition().join(app.table("rows", **table_options), lambda _, row: row, how="left", name="look")


def count_late(driver: Driver) -> int:
    return driver._tasks["rows"].counts.total["look", "late"]


async def count_kept(engine: Engine, driver: Driver) -> list[int]:
    """Commit, and return the number of fields and timers that Redis has for replaced rows."""
    await driver.commit()
    keys = driver._tasks["rows"].keys
    field_count = await engine.storage.call(keys.task, "HLEN", keys.replaced("rows"))
    timer_count = await engine.storage.call(keys.task, "ZCARD", keys.replaced_timers("rows"))
    await driver.start()
    return [field_count, timer_count]


async def test_a_busy_row_is_kept_over_a_restart_and_deleted_when_the_stream_has_passed(
    app: RedBroker, engine: Engine
) -> None:
    driver = Driver(engine, app, join_unmatched(app))
    await driver.start()
    await driver.send("in", [("a", 0, 5), ("a", 0, 2_500)])
    for start_ms in range(0, 4_000, 500):
        await driver.send("rows", [("a", time_ms, time_ms) for time_ms in range(start_ms, start_ms + 500)])
    field_count, _ = await count_kept(engine, driver)
    assert field_count > 10  # its versions are split into parts
    end_ms = 4_000 + DELAY_MS + MARGIN_MS
    assert await driver.send("in", [("a", 0, end_ms)]) == [("a", 5, 5), ("a", 2_500, 2_500)]
    assert await driver.send("in", [("a", 0, end_ms + 20_000)]) == [("a", 3_999, end_ms)]
    await driver.send("in", [("a", 0, end_ms + 40_000)])
    assert await count_kept(engine, driver) == [1, 0]  # only the time of the table
    assert count_late(driver) == 0


@pytest.mark.parametrize("is_too_long", [False, True])
@pytest.mark.parametrize(("history", "late_row"), [(None, "new"), ("1s", None)])
async def test_a_table_waits_for_a_quiet_stream_only_for_some_time(
    app: RedBroker, engine: Engine, history: str | None, late_row: str | None, is_too_long: bool
) -> None:
    driver = Driver(engine, app, join_unmatched(app, history=history))
    await driver.start()
    await driver.send("in", [("a", 0, 5)])
    await driver.send("rows", [("a", "old", 0), ("a", "new", 10)])
    end_ms = QUIET_MS + (2 * DELAY_MS if is_too_long else 0)
    for time_ms in end_ms - 1, end_ms:
        await driver.send("rows", [("b", "other", time_ms)])
    assert await driver.send("in", [("b", 0, end_ms)]) == [("a", late_row if is_too_long else "old", 5)]
    assert count_late(driver) == is_too_long


@pytest.mark.parametrize("history", [None, "1s"])
async def test_a_jump_of_the_table_deletes_no_row(app: RedBroker, engine: Engine, history: str | None) -> None:
    driver = Driver(engine, app, join_unmatched(app, history=history))
    await driver.start()
    await driver.send("in", [("a", 0, 5)])
    await driver.send("rows", [("a", "old", 0), ("a", None, 10), ("b", "other", 5 * QUIET_MS)])
    assert await driver.send("in", [("b", 0, 5 * QUIET_MS)]) == [("a", "old", 5)]


async def test_an_app_that_has_stored_no_replaced_rows_continues(app: RedBroker, engine: Engine) -> None:
    """The stored table has its rows, and nothing else."""
    driver = Driver(engine, app, join_unmatched(app))
    await driver.start()
    await driver.send("rows", [("a", "old", 0)])
    await driver.send("in", [("a", 0, 5)])
    await driver.commit()
    keys = driver._tasks["rows"].keys
    assert await engine.storage.call(keys.task, "DEL", keys.replaced("rows"), keys.replaced_timers("rows")) == 2
    await driver.start()
    await driver.send("rows", [("a", "new", 10)])
    assert await driver.send("in", [("b", 0, 20_000)]) == [("a", "old", 5)]


async def test_a_table_keeps_nothing_for_a_stream_without_delay(app: RedBroker, engine: Engine) -> None:
    driver = Driver(engine, app, app.stream("in").join(app.table("rows"), lambda _, row: row))
    await driver.start()
    await driver.send("rows", [("a", "old", 0), ("a", "new", 10)])
    assert await count_kept(engine, driver) == [0, 0]
