"""What follows a store with `ttl` sees each row end at the time of its expiry, however the records are batched."""

import itertools
from collections.abc import Callable, Iterator
from random import Random
from typing import Any, NamedTuple

import pytest

from redbroker import RedBroker, tumbling
from redbroker.features.streams.declare.stream import Stream
from redbroker.features.streams.declare.table import Table
from redbroker.features.streams.declare.topology import find_plan
from tests.features.streams.results.verdict import collect_warnings

pytestmark = pytest.mark.slow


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


def needs_strict_order(name: str) -> bool:
    """Return whether a shape has an internal topic."""
    return name.startswith("group") or name == "foreign key"


def list_cases() -> Iterator[tuple[str, int, int, bool]]:
    """Yield each shape with each input. The size of the backlog cannot change a warning at the start."""
    inputs = [(40, 3), (40, 1), (15, 2), (1, 2)]
    for name, strict_order in itertools.product(SHAPES, [False, True]):
        only_warns = needs_strict_order(name) and not strict_order
        for backlog_size, partitions in inputs[:2] if only_warns else inputs:
            yield name, backlog_size, partitions, strict_order


@pytest.mark.parametrize(("name", "backlog_size", "partitions", "strict_order"), list(list_cases()))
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
    if needs_strict_order(name) and not strict_order:
        assert "strict_order=True" in warnings[0]
        return
    assert sorted(results) == sorted(expected.values())
    assert warnings == []


async def send_all(t: Any, records: list[Sent]) -> None:
    for sent in records:
        await t.send(sent.topic, sent.value, key=sent.key, timestamp_ms=sent.time_ms)


@pytest.mark.parametrize(("partitions", "shares_time"), [(1, False), (3, True), (3, False)])
async def test_the_rows_of_a_quiet_partition_leave_their_groups(partitions: int, shares_time: bool) -> None:
    app = RedBroker(application_id="test")
    rows = app.stream("left", partitions=partitions)
    table = (rows.repartition() if shares_time else rows).to_table(ttl="5s")
    table.map(str).group_by(lambda value: "all").count().to("out")
    with collect_warnings() as warnings:
        async with app.test() as t:
            await send_all(t, [Sent("left", key, 1, START_MS) for key in "abcdef"])
            await send_all(t, [Sent("left", "a", 1, START_MS + 60_000)])
            await t.advance("1h")
            assert int((await t.records("out"))[-1].value) == 1
    assert warnings == []


@pytest.mark.parametrize("is_regrouped", [False, True])
async def test_windows_count_each_expiry_at_its_time(is_regrouped: bool) -> None:
    app = RedBroker(application_id="test")
    expiries = read(app, "left", partitions=1).to_stream().filter(lambda value: value is None).map(lambda value: 1)
    groups = expiries.group_by(lambda value: "all") if is_regrouped else expiries.group_by_key()
    groups.windowed_by(tumbling("10s", grace="0s")).final().count().to("out")
    async with app.test() as t:
        async with t.backlog():
            await send_all(t, [Sent("left", "a", 1, START_MS), Sent("left", "b", 1, START_MS + 20_000)])
            await send_all(t, [Sent("left", "b", None, START_MS + 21_000), Sent("left", "c", 1, START_MS + 99_000)])
        assert await t.sent("out") == [b"1", b"1"]


def describe_changes(table: Table) -> Stream:
    return table.to_stream().map(lambda key, value: f"{key}={value}")


def merge_with_asks(app: RedBroker) -> Stream:
    return describe_changes(read(app, "left", partitions=1)).merge(app.stream("asks", partitions=1))


def give_one_key(app: RedBroker) -> Stream:
    return describe_changes(read(app, "left", partitions=1)).select_key(lambda value: "a").repartition()


def list_group_sizes(app: RedBroker) -> Stream:
    return describe_changes(read(app, "left", partitions=1).group_by(lambda value: "a").count())


@pytest.mark.parametrize("is_aggregate", [False, True])
@pytest.mark.parametrize(
    ("declare", "expected"),
    [
        (give_one_key, ["a=1", "b=1", "a=None", "b=None", "c=1", "d=1"]),
        (merge_with_asks, ["a=1", "b=1", "early", "a=None", "late", "b=None", "c=1", "d=1"]),
        (list_group_sizes, ["a=1", "a=2", "a=1", "a=0", "a=1", "a=2"]),
    ],
)
async def test_a_store_gets_a_stream_of_expiries_in_the_order_of_time(
    declare: Callable[[RedBroker], Stream], expected: list[str], is_aggregate: bool
) -> None:
    app = RedBroker(application_id="test")
    changes = declare(app)
    latest = changes.group_by_key().reduce(lambda old, new: new) if is_aggregate else changes.to_table()
    stored: list[str] = []
    latest.to_stream().peek(lambda value: stored.append(value))
    times_ms = {"a": 0, "b": 1_000, "c": 7_000, "d": 9_000}
    records = [Sent("left", key, 1, START_MS + time_ms) for key, time_ms in times_ms.items()]
    if declare is merge_with_asks:
        records += [Sent("asks", "a", "early", START_MS + 3_000), Sent("asks", "a", "late", START_MS + 5_500)]
    with collect_warnings() as warnings:
        async with app.test() as t, t.backlog():
            await send_all(t, records)
    assert stored == expected
    assert not any("out_of_order" in warning for warning in warnings)


def test_expiries_do_not_slow_down_stores_that_need_no_order() -> None:
    app = RedBroker(application_id="test")
    table = read(app, "left", partitions=1)
    count_values(table).to("counts")
    describe_changes(table).group_by_key().count().to("changes")
    describe_changes(table).select_key(lambda value: "a").repartition().to("out")
    for subtopology in find_plan(app.topology).subtopologies:
        assert not any(node.is_timed for node in subtopology.nodes)


@pytest.mark.parametrize("hop_count", [1, 2])
async def test_an_expiry_of_a_quiet_partition_is_joined_with_the_row_of_its_time(hop_count: int) -> None:
    app = RedBroker(application_id="test")
    expiries = read(app, "left", partitions=3).to_stream().filter(lambda value: value is None).map(lambda value: 1)
    for _ in range(hop_count):
        expiries = expiries.select_key(lambda value: "a").repartition()
    expiries.join(app.table("right", partitions=3), lambda expiry, row: row).to("out")
    with collect_warnings() as warnings:
        async with app.test() as t:
            await send_all(t, [Sent("right", "a", "old", START_MS), Sent("left", "a", 1, START_MS)])
            await send_all(t, [Sent("right", "a", "new", START_MS + 10_000)])
            await send_all(t, [Sent("left", "a", 1, START_MS + 20_000)])
            assert await t.sent("out") == [b"old"]
    assert warnings == []
