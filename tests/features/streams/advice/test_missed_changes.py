"""A record that does not get the row of its time causes a warning, also where no store shows that."""

import json
import uuid
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import Any

import pytest

from redbroker import RedBroker, tumbling
from redbroker.features.streams.advice import missed_changes
from redbroker.features.streams.declare.stream import Stream
from redbroker.features.streams.declare.table import Table
from tests.support.servers import Server
from tests.support.streams import until_settled

pytestmark = pytest.mark.slow


START_MS = 1_700_000_000_000
Step = tuple[str, str, Any, int]
"""Topic, key, value and time."""


async def join(app: RedBroker, stream: Stream, table: Table, steps: Sequence[Step], **options: Any) -> list[Any]:
    """Send the steps, and return the row that each record has got."""
    is_backlog = options.pop("is_backlog", False)
    stream.join(table, lambda value, row: [row], how="left", name="named", **options).to("out")
    async with app.test() as t:
        async with t.backlog() if is_backlog else nullcontext():
            for topic, key, value, time_ms in steps:
                await t.send(topic, value, key=key, timestamp_ms=START_MS + time_ms)
        return [json.loads(result)[0] for result in await t.sent("out")]


def read(app: RedBroker) -> tuple[Stream, Table]:
    return app.stream("in", partitions=1), app.table("rows", partitions=1)


@pytest.mark.parametrize("is_backlog", [False, True])
@pytest.mark.parametrize(
    ("key", "time_ms", "is_missed"), [("a", 5, True), ("a", 10, True), ("a", 11, False), ("b", 5, False)]
)
async def test_a_change_after_a_record_of_its_key_and_time_warns_once(
    app: RedBroker, key: str, time_ms: int, is_missed: bool, is_backlog: bool, caplog: pytest.LogCaptureFixture
) -> None:
    steps = [("rows", "a", 1, 0), ("in", "a", 1, 10), ("rows", "c", 2, 20)]
    steps += [("rows", key, 3, time_ms), ("rows", key, 4, time_ms), ("in", "c", 1, 30)]
    assert await join(app, *read(app), steps, is_backlog=is_backlog) == [1, 2]
    assert caplog.text.count("grace= of the join") == is_missed


@pytest.mark.parametrize("is_backlog", [False, True])
@pytest.mark.parametrize(("key", "time_ms", "is_missed"), [("a", 5, True), ("a", 10, False), ("b", 5, False)])
async def test_a_record_before_the_deletion_of_its_row_warns(
    app: RedBroker, key: str, time_ms: int, is_missed: bool, is_backlog: bool, caplog: pytest.LogCaptureFixture
) -> None:
    steps = [("rows", "a", 1, 0), ("rows", "a", None, 10), ("in", "c", 1, 20), ("in", key, 1, time_ms)]
    assert await join(app, *read(app), steps, is_backlog=is_backlog) == [None, None]
    assert caplog.text.count("can have been deleted") == is_missed


async def test_a_change_before_forgotten_records_warns(
    app: RedBroker, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(missed_changes, "KEYS_MAX", 1)
    steps = [("in", key, 1, 10) for key in "abcd"]
    await join(app, *read(app), [*steps, ("rows", "a", 1, 5)])
    assert "can have missed it" in caplog.text


@pytest.mark.parametrize("timer_ms", [10, None])
async def test_a_result_of_process_that_is_ahead_of_a_change_warns(
    app: RedBroker, timer_ms: int | None, caplog: pytest.LogCaptureFixture
) -> None:
    def delay(value: int, ctx: Any) -> None:
        if timer_ms is None:
            ctx.forward(value, timestamp_ms=START_MS + 10)
        else:
            ctx.set_timer(START_MS + timer_ms)

    stream, table = read(app)
    results = stream.process(delay, on_timer=lambda key, ctx: ctx.forward(1))
    steps = [("rows", "a", 1, 0), ("in", "a", 1, 1), ("rows", "b", 2, 10), ("rows", "a", 3, 10)]
    assert await join(app, results, table, steps) == [1]
    assert "can have missed it" in caplog.text


async def test_a_record_before_a_final_result_warns(app: RedBroker, caplog: pytest.LogCaptureFixture) -> None:
    rows = app.stream("rows", partitions=1)
    unmatched = rows.join(
        rows.filter(lambda value: False), lambda value, _: value, how="left", within="20ms", grace="0s"
    )
    steps = [("rows", "a", 1, 0), ("in", "a", 1, 10), ("in", "a", 1, 100)]
    assert await join(app, app.stream("in", partitions=1), unmatched.to_table(), steps) == [None, 1]
    assert "as a stream, with before=" in caplog.text


@pytest.mark.parametrize("retention", [None, "1h"])
async def test_a_record_of_a_closed_window_warns(
    app: RedBroker, retention: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    def count(topic: str, **options: Any) -> Table:
        return app.stream(topic, partitions=1).group_by_key().windowed_by(**options).count()

    stream = count("in", windows=tumbling("1s", grace="1h")).to_stream()
    table = count("rows", windows=tumbling("1s", grace="0s"), retention=retention)
    steps = [("rows", "a", 1, 0), ("rows", "b", 1, 5_000), ("in", "a", 1, 10)]
    assert await join(app, stream, table, steps) == [1 if retention else None]
    assert ("its window has closed" in caplog.text) == (retention is None)


@pytest.mark.parametrize("is_backlog", [False, True])
async def test_a_table_of_the_same_stream_has_no_warning(
    app: RedBroker, is_backlog: bool, caplog: pytest.LogCaptureFixture
) -> None:
    stream = app.stream("in", partitions=1)
    steps = [("in", "a", 1, 0)] * 3
    assert await join(app, stream, stream.group_by_key().count(), steps, is_backlog=is_backlog) == [1, 2, 3]
    assert "named" not in caplog.text


@pytest.mark.parametrize("is_backlog", [False, True])
async def test_records_wait_for_a_join_of_tables_with_history(
    app: RedBroker, is_backlog: bool, caplog: pytest.LogCaptureFixture
) -> None:
    left = app.table("left", history="1h", partitions=1)
    table = left.join(app.table("right", history="1h", partitions=1), lambda one, other: one + other)
    steps = [("left", "a", 1, 0), ("right", "a", 10, 0), ("in", "a", 1, 10), ("left", "a", 3, 12)]
    steps += [("left", "a", 2, 5), ("right", "a", 20, 10), ("right", "a", 30, 100)]
    assert await join(app, app.stream("in", partitions=1), table, steps, grace="20ms", is_backlog=is_backlog) == [22]
    assert "named" not in caplog.text


@pytest.mark.parametrize("is_backlog", [False, True])
@pytest.mark.parametrize("shape", ["group_by", "count", "foreign_key"])
async def test_a_missed_change_warns_although_its_row_has_a_later_time(
    app: RedBroker, shape: str, is_backlog: bool, caplog: pytest.LogCaptureFixture
) -> None:
    steps = [("in", "a", 1, 10), ("rows", "a", 1, 20), ("rows", "a", 2, 5)]
    if shape == "group_by":
        table = app.table("rows", partitions=1).group_by(lambda row: "a").count()
    elif shape == "count":
        table = app.stream("rows", partitions=1).group_by_key().count()
    else:
        table = app.table("rows", partitions=1).join(app.table("other"), lambda row, other: row, on=lambda row: "b")
        steps.insert(1, ("other", "b", 1, 15))
    assert await join(app, app.stream("in", partitions=1), table, steps, is_backlog=is_backlog) == [None]
    assert "can have missed it" in caplog.text


@pytest.mark.parametrize("is_backlog", [False, True])
async def test_a_missed_change_of_a_referenced_row_warns(
    app: RedBroker, is_backlog: bool, caplog: pytest.LogCaptureFixture
) -> None:
    table = app.table("rows", partitions=1).join(app.table("other"), lambda row, other: other, on=lambda row: "b")
    steps = [("other", "b", 1, 0), ("rows", "a", 1, 1), ("in", "a", 1, 10), ("rows", "a", 2, 15)]
    steps += [("other", "b", 1, 20), ("other", "b", 2, 5)]
    assert await join(app, app.stream("in", partitions=1), table, steps, is_backlog=is_backlog) == [1]
    assert "can have missed it" in caplog.text


async def run_with_restarts(url: str, declare: Callable[[RedBroker, str], Table], *backlogs: Sequence[Step]) -> None:
    """Start an app once for each backlog, until it has processed it. `declare` gets the prefix of the topics."""
    prefix = uuid.uuid4().hex
    app = RedBroker(url, application_id=prefix)
    app.stream(f"{prefix}in", partitions=1).join(declare(app, prefix), lambda value, row: row, how="left")
    async with app:
        pass
    for steps in backlogs:
        async with RedBroker(url) as sender:
            for topic, key, value, time_ms in steps:
                await sender.send(prefix + topic, value, key=key, timestamp_ms=START_MS + time_ms)
        async with app:
            await until_settled(app)


@pytest.mark.parametrize(
    ("history", "step", "warning"),
    [
        (None, ("rows", "a", 2, 5), "can have missed it"),
        (None, ("in", "b", 1, 5), "can have been deleted"),
        ("1h", ("rows", "c", 2, 5), "can have missed it"),
        (None, ("rows", "a", 2, 20), None),
        ("1h", ("rows", "a", 2, 20), None),
        (None, ("in", "b", 1, 20), None),
    ],
)
async def test_a_restart_loses_no_warning_and_adds_none_to_records_in_order(
    valkey: Server, history: str | None, step: Step, warning: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    def declare(app: RedBroker, prefix: str) -> Table:
        return app.table(f"{prefix}rows", partitions=1, history=history)

    before = [("rows", "b", 1, 0), ("rows", "c", 1, 7), ("rows", "b", None, 8), ("in", "a", 1, 10), ("in", "c", 1, 10)]
    await run_with_restarts(valkey.url, declare, [*before, ("in", "z", 1, 20)], [step, ("in", "z", 1, 30)])
    assert (warning in caplog.text) if warning else ("table_lookup" not in caplog.text)


@pytest.mark.parametrize(("record_ms", "is_missed"), [(3_000, True), (500, False), (6_000, False)])
async def test_a_row_that_gets_a_later_version_of_its_referenced_row_warns(
    valkey: Server, record_ms: int, is_missed: bool, caplog: pytest.LogCaptureFixture
) -> None:
    def declare(app: RedBroker, prefix: str) -> Table:
        other = app.table(f"{prefix}other", partitions=1)
        return app.table(f"{prefix}rows", partitions=1).join(other, lambda row, other: other, on=lambda row: row)

    loaded = [("other", "c", 1, 0), ("other", "c", 2, 5_000)]
    steps = [("rows", "a", "c", 1_000), ("in", "a", 1, record_ms), ("in", "z", 1, 9_000)]
    await run_with_restarts(valkey.url, declare, loaded, steps)
    assert ("can have missed it" in caplog.text) == is_missed


@pytest.mark.parametrize("strict_order", [False, True])
async def test_a_held_result_of_a_timer_warns_if_a_record_with_its_time_has_missed_it(
    strict_order: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """Both come from one topic. But the timer is in a quiet partition, so offsets do not say which is first."""
    app = RedBroker(application_id="shop", strict_order=strict_order)
    clicks = app.stream("in", partitions=2)
    timeouts = clicks.process(
        lambda click, ctx: ctx.set_timer(ctx.timestamp_ms + 3000), on_timer=lambda key, ctx: ctx.forward(key)
    )
    counts = timeouts.group_by(lambda key: "k2", name="together").count(store="timeouts")
    steps = [("in", "k3", 1, 0), ("in", "k2", 1, 3000), ("in", "k3", 1, 4000)]
    rows = await join(app, clicks, counts, steps)
    assert [row for row in rows if row is not None] == ([1] if strict_order else [])
    assert ("strict_order=True) helps" in caplog.text) is not strict_order


@pytest.mark.parametrize("is_backlog", [False, True])
@pytest.mark.parametrize(("time_ms", "is_missed"), [(6, True), (10, False)])
async def test_a_record_before_the_expiry_of_its_row_warns(
    app: RedBroker, time_ms: int, is_missed: bool, is_backlog: bool, caplog: pytest.LogCaptureFixture
) -> None:
    steps = [("rows", "a", 1, 0), ("in", "a", 1, 5), ("in", "b", 1, 15), ("in", "a", 1, time_ms)]
    table = app.table("rows", partitions=1, ttl="10ms")
    assert await join(app, app.stream("in", partitions=1), table, steps, is_backlog=is_backlog) == [1, None, None]
    assert caplog.text.count("can have been deleted") == is_missed
