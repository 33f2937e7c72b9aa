"""A stream sees a table as of the time of its record, as in the as-of join of SQL."""

import contextlib
import json
import random
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import pytest

from redbroker import RedBroker, WindowedKey, hopping, tumbling
from redbroker.features.streams.advice.join_shapes import list_lookup_warnings
from redbroker.features.streams.declare.stream import Stream
from redbroker.features.streams.declare.table import Table
from redbroker.features.streams.declare.topology import find_plan
from tests.features.streams.results.operations import (
    Row,
    Windows,
    collect_until_quiet,
    collect_updates,
    collect_windows,
    keep_last,
    map_values,
    pair_streams,
)
from tests.support.repetitions import seeds

pytestmark = pytest.mark.slow


Event = tuple[str, str, int | None, int]
"""Topic, key, value and time."""
START_MS = 1_700_000_040_000
WAIT_MS = 20_000
TTL_MS = 7_500
KEYS = "abc"


def select(events: Sequence[Event], topic: str) -> list[Row]:
    return [Row(key, value, time_ms) for name, key, value, time_ms in events if name == topic]


# --- streams, and their records in SQL ---------------------------------------------------------------------------


class StreamShape(NamedTuple):
    build: Callable[[RedBroker, Stream], Stream]
    expect: Callable[[list[Row]], list[Row]]


def build_final_counts(app: RedBroker, stream: Stream) -> Stream:
    counts = stream.group_by_key().windowed_by(tumbling(f"{WAIT_MS}ms", grace="0s")).final().count()
    return counts.select_key(lambda window, count: window.key)


def expect_final_counts(rows: list[Row]) -> list[Row]:
    windows = collect_windows(rows, Windows("tumbling", WAIT_MS))
    return [Row(window.key[0], len(window.value), window.ms) for window in windows]


def build_unmatched(app: RedBroker, stream: Stream) -> Stream:
    nothing = stream.filter(lambda value: False)
    return stream.join(nothing, lambda value, partner: value, how="left", within=f"{WAIT_MS}ms", grace="0s")


def build_timers(app: RedBroker, stream: Stream) -> Stream:
    return stream.process(
        lambda value, ctx: ctx.set_timer(ctx.timestamp_ms + 2_500), on_timer=lambda key, ctx: ctx.forward(1)
    )


def expect_timers(rows: list[Row]) -> list[Row]:
    return map_values(collect_until_quiet(rows, 2_500), lambda values: 1)


def build_waiting(app: RedBroker, stream: Stream) -> Stream:
    notes = app.table("notes", history="1h", partitions=2)
    return stream.join(notes, lambda value, note: value, how="left", grace=f"{WAIT_MS}ms")


STREAMS = {
    "plain": StreamShape(lambda app, stream: stream, list),
    "final": StreamShape(build_final_counts, expect_final_counts),
    "unmatched": StreamShape(build_unmatched, list),
    "unmatched-sent": StreamShape(lambda app, stream: build_unmatched(app, stream).repartition(), list),
    "timers": StreamShape(build_timers, expect_timers),
    "waiting": StreamShape(build_waiting, list),
}


# --- tables, and their rows at a time in SQL ---------------------------------------------------------------------


class TableShape(NamedTuple):
    build: Callable[[RedBroker], Table]
    expect: Callable[[list[Row], str, int], Any]


def find_row(changes: list[Row], key: str, time_ms: int, ttl_ms: int | None = None) -> Any:
    get_rows = keep_last(changes, ttl_ms)
    return get_rows(time_ms).get(key)


def count_changes(changes: list[Row], key: str, time_ms: int) -> int | None:
    counts = map_values(collect_updates(changes), len)
    return find_row(counts, key, time_ms)


def build_view(table: Table) -> Table:
    """Its rows are of a type that no store could keep."""
    return table.filter(lambda row: row % 3).map(lambda row: range(row))


def expect_view(changes: list[Row], key: str, time_ms: int) -> range | None:
    row = find_row(changes, key, time_ms)
    return range(row) if row is not None and row % 3 else None


def build_joined(app: RedBroker) -> Table:
    rows = app.table("rows", partitions=2)
    return rows.join(rows.to_stream().group_by_key().count(), lambda row, count: [row, count])


def expect_joined(changes: list[Row], key: str, time_ms: int) -> list[Any] | None:
    row = find_row(changes, key, time_ms)
    return None if row is None else [row, count_changes(changes, key, time_ms)]


TABLES = {
    "plain": TableShape(lambda app: app.table("rows", partitions=2), find_row),
    "short-history": TableShape(lambda app: app.table("rows", history="1s", partitions=2), find_row),
    "ttl": TableShape(
        lambda app: app.table("rows", ttl=f"{TTL_MS}ms", partitions=2),
        lambda changes, key, time_ms: find_row(changes, key, time_ms, TTL_MS),
    ),
    "count": TableShape(lambda app: app.stream("rows", partitions=2).group_by_key().count(), count_changes),
    "view": TableShape(lambda app: build_view(app.table("rows", partitions=2)), expect_view),
    "view-of-history": TableShape(lambda app: build_view(app.table("rows", history="1s", partitions=2)), expect_view),
    "joined": TableShape(build_joined, expect_joined),
}


# --- running them ------------------------------------------------------------------------------------------------


def draw_events(seed: int) -> list[Event]:
    """Return records in the order of time. A change of the table can have the time of the next record."""
    rng = random.Random(seed)
    events: list[Event] = []
    time_ms = START_MS
    for number in range(1, 25):
        time_ms += rng.choice([1_000, 2_000, 5_000, 30_000])
        if rng.random() < 0.7:
            events.append(("rows", rng.choice(KEYS), None if rng.random() < 0.2 else number, time_ms))
        if rng.random() < 0.6:
            events.append(("in", rng.choice(KEYS), number, time_ms))
    return events


async def run(app: RedBroker, events: Sequence[Event], *, is_backlog: bool) -> list[Any]:
    """Send the records, then move the time of each partition, and return the values of the topic `out`."""
    end_ms = max(time_ms for *_, time_ms in events) + 5 * WAIT_MS
    async with app.test() as t:
        async with t.backlog() if is_backlog else contextlib.nullcontext():
            for topic, key, value, time_ms in events:
                await t.send(topic, value, key=key, timestamp_ms=time_ms)
        topics = [source.topic for source in app.topology.sources.values() if not source.internal]
        for topic in topics:
            for partition in range(2):
                await app.send_bytes(topic, None, key=b"end", timestamp_ms=end_ms, partition=partition)
        await t.settle()
        return [json.loads(record.value) for record in await t.records("out") if record.value]


def read_input(app: RedBroker) -> Stream:
    return app.stream("in", partitions=2).filter(lambda key, value: key != "end")


def describe(key: str, value: int, row: Any) -> list[Any]:
    return [key, value, repr(row)]


@pytest.mark.parametrize("seed", seeds(quick=1, total=10))
@pytest.mark.parametrize("table_name", TABLES)
@pytest.mark.parametrize("stream_name", STREAMS)
async def test_each_record_gets_the_row_of_its_time(
    stream_name: str, table_name: str, seed: int, caplog: pytest.LogCaptureFixture
) -> None:
    stream = STREAMS[stream_name]
    table = TABLES[table_name]
    events = draw_events(seed)
    changes = select(events, "rows")
    expected = Counter(
        tuple(describe(key, value, table.expect(changes, key, time_ms)))
        for key, value, time_ms in stream.expect(select(events, "in"))
    )
    for is_backlog in False, True:
        app = RedBroker(application_id="test")
        stream.build(app, read_input(app)).join(table.build(app), describe, how="left").to("out")
        results = await run(app, events, is_backlog=is_backlog)
        assert Counter(map(tuple, results)) == expected, f"{is_backlog=}"
    assert "too late" not in caplog.text
    assert list_lookup_warnings(find_plan(app.topology)) == []


@pytest.mark.parametrize("is_backlog", [False, True])
@pytest.mark.parametrize(("stream_name", "after_ms"), [("timers", 0), ("unmatched", WAIT_MS + 1)])
async def test_a_delayed_table_has_each_row_from_when_it_comes(
    app: RedBroker, stream_name: str, after_ms: int, is_backlog: bool
) -> None:
    shape = STREAMS[stream_name]
    events: list[Event] = [("rows", "a", 7, START_MS)]
    events += [("in", "a", number, START_MS + number * 1_100) for number in range(1, 30)]
    changes = shape.expect(select(events, "rows"))
    rows = app.stream("rows", partitions=2).filter(lambda key, value: key != "end")
    read_input(app).join(shape.build(app, rows).to_table(), describe, how="left").to("out")
    expected = [describe(key, value, find_row(changes, key, ms - after_ms)) for key, value, ms in select(events, "in")]
    assert await run(app, events, is_backlog=is_backlog) == expected


@pytest.mark.parametrize("is_backlog", [False, True])
@pytest.mark.parametrize("is_final", [False, True])
async def test_final_results_that_look_up_windows_have_a_warning_whose_fix_works(
    app: RedBroker, is_final: bool, is_backlog: bool
) -> None:
    windows = read_input(app).group_by_key().windowed_by(tumbling(f"{WAIT_MS}ms", grace="0s"))
    counts = windows.final().count()
    if is_final:
        counts.join(
            windows.final().reduce(max), lambda count, largest: [count, largest], within=f"{WAIT_MS}ms", grace="0s"
        ).to("out")
        events: list[Event] = [("in", "a", 7, START_MS), ("in", "a", 5, START_MS + 1)]
        assert await run(app, events, is_backlog=is_backlog) == [[2, 7]]
    else:
        counts.join(windows.reduce(max), lambda count, largest: [count, largest]).to("out")
    assert len(list_lookup_warnings(find_plan(app.topology))) == (0 if is_final else 1)


@pytest.mark.parametrize("is_own_topic", [False, True])
async def test_a_table_behind_a_topic_that_the_app_writes_has_a_warning_whose_fix_works(
    app: RedBroker, is_own_topic: bool, caplog: pytest.LogCaptureFixture
) -> None:
    rows = app.stream("rows", partitions=1)
    rows.to("copied")
    table = app.table("copied", partitions=1) if is_own_topic else rows.to_table()
    app.stream("in", partitions=1).join(table, lambda value, row: row, how="left").to("out")
    async with app.test() as t:
        async with t.backlog():
            for number in (1, 2):
                await t.send("rows", number, key="a", timestamp_ms=2 * number)
                await t.send("in", number, key="a", timestamp_ms=2 * number + 1)
        assert ("The app writes copied and reads it again" in caplog.text) == is_own_topic
        assert is_own_topic or await t.sent("out") == [b"1", b"2"]


async def test_a_table_of_final_results_has_a_warning(app: RedBroker, caplog: pytest.LogCaptureFixture) -> None:
    counts = build_final_counts(app, app.stream("rows")).to_table()
    app.stream("in").join(counts, describe, name="usual")
    async with app.test():
        assert caplog.text.count("The table of usual is made of results that come after their time") == 1


async def test_a_table_of_records_without_a_partner_has_a_warning(
    app: RedBroker, caplog: pytest.LogCaptureFixture
) -> None:
    orders = app.stream("orders")
    pairs = orders.join(app.stream("payments"), describe, how="left", within="3s", grace="0s")
    orders.join(pairs.group_by_key().count(), describe, name="seen")
    async with app.test():
        assert caplog.text.count("The table of seen is made of results that come after their time") == 1


async def test_a_table_of_open_windows_has_no_warning(app: RedBroker, caplog: pytest.LogCaptureFixture) -> None:
    counts = app.stream("rows").group_by_key().windowed_by(hopping("1m", "10s", grace="0s")).count()
    app.stream("in", key=WindowedKey).join(counts, describe)
    async with app.test():
        assert "come after their time" not in caplog.text


@pytest.mark.parametrize("is_backlog", [False, True])
async def test_final_results_that_are_joined_as_a_stream_do_not_depend_on_the_backlog(
    app: RedBroker, is_backlog: bool
) -> None:
    """This is the fix in the warning."""
    events = [event for event in draw_events(1) if event[2] is not None]
    counts = build_final_counts(app, app.stream("rows", partitions=2).filter(lambda key, value: key != "end"))
    read_input(app).join(counts, describe, before="1m", after="0s", grace="1h").to("out")
    all_counts = expect_final_counts(select(events, "rows"))
    pairs = pair_streams(select(events, "in"), all_counts, how="inner", before_ms=60_000, after_ms=0)
    expected = [describe(pair.key, *pair.value) for pair in pairs]
    assert expected
    assert sorted(await run(app, events, is_backlog=is_backlog)) == sorted(expected)
    assert list_lookup_warnings(find_plan(app.topology)) == []


@pytest.mark.parametrize("is_backlog", [False, True])
@pytest.mark.parametrize("is_table_first", [False, True])
async def test_a_record_sees_its_own_change_if_the_table_is_declared_first(
    app: RedBroker, is_table_first: bool, is_backlog: bool
) -> None:
    """Otherwise it sees the row before, on which programs rely, and a warning says so."""
    stream = read_input(app)
    counts = stream.group_by_key().count() if is_table_first else None
    doubled = stream.map(lambda value: 2 * value)
    doubled.join(counts or stream.group_by_key().count(), lambda value, count: [count], how="left").to("out")
    events: list[Event] = [("in", "a", 1, START_MS), ("in", "a", 1, START_MS), ("in", "a", 1, START_MS + 1)]
    results = await run(app, events, is_backlog=is_backlog)
    assert results == ([[1], [2], [3]] if is_table_first else [[None], [1], [2]])
    assert len(list_lookup_warnings(find_plan(app.topology))) == (0 if is_table_first else 1)


@pytest.mark.parametrize("is_backlog", [False, True])
@pytest.mark.parametrize("shares_topic", [False, True])
async def test_records_with_one_time_see_their_own_change_or_the_start_warns(
    app: RedBroker, shares_topic: bool, is_backlog: bool
) -> None:
    stream = read_input(app).select_key(lambda value: "all")
    if shares_topic:
        stream = stream.repartition()
    stream.join(stream.group_by_key().count(), lambda value, count: [count]).to("out")
    events: list[Event] = [("in", "a", 1, START_MS)] * 3
    results = await run(app, events, is_backlog=is_backlog)
    assert results == ([[3], [3], [3]] if is_backlog and not shares_topic else [[1], [2], [3]])
    assert len(list_lookup_warnings(find_plan(app.topology))) == (0 if shares_topic else 1)


@pytest.mark.virtual_time
async def test_a_table_that_is_loaded_before_old_records_closes_no_window(app: RedBroker) -> None:
    counts = build_final_counts(app, app.stream("clicks", partitions=2))
    counts.join(app.table("users", partitions=2), lambda count, user: [count, user]).to("out")
    async with app.test() as t:
        await t.send("users", 7, key="a", timestamp_ms=START_MS)
        for time_ms in (1_000, 2_000, 3_000, WAIT_MS):
            await t.send("clicks", 1, key="a", timestamp_ms=time_ms)
        assert await t.sent("out") == [b"[3,7]"]
        operations = app.health()["streams"]["operations"]
        assert not any(events["late"] for events in operations.values())


@pytest.mark.virtual_time
@pytest.mark.parametrize("is_backlog", [False, True])
@pytest.mark.parametrize("created_ms", [5_000, 300_000])
@pytest.mark.parametrize("was_deleted", [False, True])
@pytest.mark.parametrize("stream_name", ["final", "unmatched", "timers"])
async def test_a_result_that_a_quiet_partition_holds_back_gets_no_later_row(
    app: RedBroker, stream_name: str, was_deleted: bool, created_ms: int, is_backlog: bool
) -> None:
    delayed = STREAMS[stream_name].build(app, read_input(app)).repartition()
    delayed.join(app.table("rows", partitions=2), lambda value, row: [value, row], how="left").to("out")
    events: list[Event] = []
    if was_deleted:
        events += [("rows", "a", 6, START_MS), ("rows", "a", None, START_MS + 500)]
    events += [
        ("in", "a", 1, START_MS + 1_000),
        ("rows", "a", 7, START_MS + created_ms),
        ("rows", "a", 8, START_MS + 500_000),
        ("in", "a", 1, START_MS + 600_000),
    ]
    results = await run(app, events, is_backlog=is_backlog)
    assert results == [[1, None], [1, 8]]
