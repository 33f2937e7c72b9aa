"""Records without a value delete keys in tables, are skipped by aggregations, and fail no function that has a type."""

import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Optional

import pytest

from redbroker import RedBroker, hopping, session, sliding, tumbling
from redbroker.features.streams.declare.stream import Stream
from redbroker.features.streams.plan.windows import Windows
from redbroker.features.streams.run.functions import declares_none
from tests.support.streams import send_together

if TYPE_CHECKING:
    from decimal import Decimal

pytestmark = pytest.mark.slow


@dataclass
class Row:
    n: int


def is_odd(row: Any) -> bool:
    return bool(row.n % 2)


def double(row: Any) -> Row:
    return Row(row.n * 2)


async def double_later(row: Any) -> Row:
    return double(row)


def yield_double(row: Any) -> Iterator[Row]:
    yield double(row)


def forward_early(row: Any, ctx: Any) -> None:
    ctx.forward(row)
    ctx.state = row.n


def count_skipped(app: RedBroker) -> int:
    return sum(operation["skipped"] for operation in app.health()["streams"]["operations"].values())


ROWS = [("a", None, 1), ("a", {"n": 1}, 2), ("a", None, 3), ("b", {"n": 3}, 4), ("b", None, 5)]
OPERATIONS: dict[str, Callable[[Stream], object]] = {
    "filter": lambda rows: rows.filter(is_odd).to("out"),
    "map": lambda rows: rows.map(double).to("out"),
    "map_async": lambda rows: rows.map_async(double_later).to("out"),
    "flat_map": lambda rows: rows.flat_map(yield_double).to("out"),
    "peek": lambda rows: rows.peek(lambda key, row: row.n).to("out"),
    "branch": lambda rows: [branch.to("out") for branch in rows.branch(lambda row: row.n > 1)],
    "select_key": lambda rows: rows.select_key(lambda row: str(row.n)).to("out"),
    "group_by": lambda rows: rows.group_by(lambda row: str(row.n)).count().to("out"),
    "process": lambda rows: rows.process(forward_early).to("out"),
    "to": lambda rows: rows.to(lambda row: "out" * (row.n > 0)),
    "repartitioned": lambda rows: rows.repartition().map(double).to("out"),
}


@pytest.mark.parametrize("operation", OPERATIONS)
async def test_a_function_that_cannot_take_none_drops_it(
    app: RedBroker, operation: str, caplog: pytest.LogCaptureFixture
) -> None:
    OPERATIONS[operation](app.stream("in", value=Row, partitions=1))
    async with app.test() as t:
        await send_together(t, "in", ROWS)
        values = await t.sent("out")
        assert len(values) == 2
        assert None not in values
        assert count_skipped(app) == 3
    assert caplog.text.count("cannot take None") == 1


async def test_an_annotation_suffices_and_no_call_is_repeated(app: RedBroker) -> None:
    calls = []

    def read(row: dict[str, int]) -> int:
        calls.append(row)
        return row["n"]

    app.stream("in", partitions=1).map(read).to("out")
    async with app.test() as t:
        await send_together(t, "in", ROWS)
        assert await t.sent("out") == [b"1", b"3"]
    assert calls == [value for _, value, _ in ROWS]


async def test_a_function_that_handles_none_gets_it_whatever_it_declares(app: RedBroker) -> None:
    def is_deletion(row: Row) -> bool:
        return row is None

    app.stream("in", value=Row, partitions=1).filter(is_deletion).map(lambda row: row is None).to("out")
    async with app.test() as t:
        await send_together(t, "in", ROWS)
        assert await t.sent("out") == [b"true"] * 3


def forget_none(row: Row | None) -> int:
    return row.n  # type: ignore[union-attr]


def time_out_for_none(row: Row) -> int:
    if row is None:
        raise TimeoutError
    return row.n


@pytest.mark.parametrize(
    ("value", "function", "dead_count"),
    [
        (Row, forget_none, 3),
        (Row, time_out_for_none, 3),
        (None, lambda row: row["n"], 3),
        (Row, lambda row: row.missing, 2),
    ],
)
async def test_other_failures_stay_failures(app: RedBroker, value: Any, function: Any, dead_count: int) -> None:
    options = {} if value is None else {"value": value}
    app.stream("in", partitions=1, dlq="dead", **options).map(function).to("out")
    async with app.test() as t:
        await send_together(t, "in", ROWS)
        assert len(await t.records("dead")) == dead_count


class Reader:
    def __call__(self, row: Row) -> None: ...
    def read(self, key: str | None, row: Row) -> None: ...
    def read_scaled(self, factor: int, row: Annotated[Row | None, "note"]) -> None: ...
    def read_optional(self, row: Optional[Row]) -> None: ...  # noqa: UP045
    def read_unknown(self, row: Decimal | None) -> None: ...
    def read_unknown_items(self, row: list[Decimal | None]) -> None: ...


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (Reader(), False),
        (Reader().read, False),
        (partial(Reader().read_scaled, 2), True),
        (Reader().read_optional, True),
        (Reader().read_unknown, True),
        (Reader().read_unknown_items, False),
        (double, None),
        (lambda row: row, None),
        (print, None),
    ],
)
def test_what_an_annotation_declares(function: Any, expected: bool | None) -> None:
    assert declares_none(function) is expected


def merge_branches(rows: Stream) -> Stream:
    odd, even = rows.branch(is_odd)
    return odd.merge(even)


DOUBLING_STEPS: list[tuple[Callable[[Stream], Stream], int]] = [
    (lambda rows: rows.filter(lambda row: row.n > 0), 1),
    (lambda rows: rows.peek(is_odd), 1),
    (lambda rows: rows.repartition(), 1),
    (lambda rows: rows.select_key(lambda key, row: key), 1),
    (merge_branches, 1),
    (lambda rows: rows.map(double), 2),
    (lambda rows: rows.map_async(double_later), 2),
    (lambda rows: rows.flat_map(yield_double), 2),
]


@pytest.mark.parametrize("seed", range(12))
async def test_a_table_behind_any_functions_has_the_last_row_of_each_key(app: RedBroker, seed: int) -> None:
    draw = random.Random(seed)
    timestamp = draw.choice([None, lambda row: row.n])
    rows: Stream = app.stream("in", value=Row, partitions=1, timestamp=timestamp)
    factor = 1
    for add_step, step_factor in draw.sample(DOUBLING_STEPS, 4):
        rows = add_step(rows)
        factor *= step_factor
    rows.map(lambda row: row.n).to_table(store="rows")
    records = [(draw.choice("abcdef"), draw.choice([None, {"n": n}]), n) for n in range(1, 30)]
    last_rows = {key: row for key, row, _ in records}
    async with app.test() as t:
        await send_together(t, "in", records)
        stored = {key: n async for key, n in app.query("rows").items()}
        assert stored == {key: row["n"] * factor for key, row in last_rows.items() if row}
        assert count_skipped(app) == 0


@pytest.mark.parametrize("options", [{}, {"history": "1h"}, {"ttl": "1h"}, {"dlq": "dead"}])
@pytest.mark.parametrize("is_backlog", [False, True])
async def test_a_deletion_has_its_place_among_times_in_values(app: RedBroker, options: Any, is_backlog: bool) -> None:
    rows = app.table("rows", partitions=1, timestamp=lambda row: row["ms"], store="rows", **options)
    orders = app.stream("orders", partitions=1)
    orders.join(rows, lambda order, row: row["ms"] if row else 0, how="left").to("out")
    changes = [("a", {"ms": 1_000}, 1_000), ("a", None, 3_000), ("a", {"ms": 5_000}, 5_000), ("a", None, 7_000)]
    async with app.test() as t:

        async def send_all() -> None:
            for key, row, time_ms in changes:
                await t.send("rows", row, key=key, timestamp_ms=time_ms)
                await t.send("orders", 1, key=key, timestamp_ms=time_ms + 1_000)

        if is_backlog:
            async with t.backlog():
                await send_all()
        else:
            await send_all()
        assert await t.sent("out") == [b"1000", b"0", b"5000", b"0"]
        assert await app.query("rows").get("a") is None


@pytest.mark.parametrize("options", [{}, {"history": "7d"}])
async def test_a_deletion_follows_the_records_that_were_written_before_it(
    app: RedBroker, options: Any, caplog: pytest.LogCaptureFixture
) -> None:
    users = app.table("users", partitions=1, timestamp=lambda user: user["updated"], **options)
    app.stream("orders", partitions=1).join(users, lambda order, user: order).to("out")
    async with app.test() as t:
        async with t.backlog():
            await t.send("users", {"updated": t.clock.now_ms() - 86_400_000}, key="ann")
            for order in range(3):
                await t.advance(60)
                await t.send("orders", order, key="ann")
            await t.advance(3600)
            await t.send("users", None, key="ann")
        assert await t.sent("out") == [b"0", b"1", b"2"]
        assert await app.query("users").get("ann") is None
    assert "timestamp= has no time for None" in caplog.text


@pytest.mark.parametrize("options", [{"history": "1h"}, {"ttl": "5m"}])
async def test_a_deletion_after_a_pause_moves_no_time(app: RedBroker, options: Any) -> None:
    app.table("rows", partitions=1, timestamp=lambda row: row["ms"], store="rows", **options)
    async with app.test() as t:
        old_ms = t.clock.now_ms() - 7_200_000
        for key in "ab":
            await t.send("rows", {"ms": old_ms}, key=key)
        await t.advance(600)
        await t.send("rows", None, key="b")
        await t.send("rows", {"ms": old_ms + 1}, key="b")
        assert {key: row["ms"] async for key, row in app.query("rows").items()} == {"a": old_ms, "b": old_ms + 1}


@pytest.mark.parametrize(("value", "row"), [(Row, Row(1)), (int, 1), (str, "one"), (bytes, b"one"), (dict, {"n": 1})])
@pytest.mark.parametrize("kind", ["table", "global_table", "stream_and_table"])
async def test_each_kind_of_table_and_value_deletes(app: RedBroker, kind: str, value: Any, row: Any) -> None:
    options: Any = {} if kind == "global_table" else {"timestamp": lambda row: row and 1}
    declare = app.global_table if kind == "global_table" else app.table
    declare("rows", value=value, partitions=1, store="rows", **options)
    if kind == "stream_and_table":
        app.stream("rows").group_by_key().count()
    async with app.test() as t:
        for key, sent in (("a", row), ("b", row), ("a", None)):
            await t.send("rows", sent, key=key)
        assert [key async for key, _ in app.query("rows").items()] == ["b"]


async def test_a_deletion_is_not_before_its_row_in_a_topic_out_of_order(app: RedBroker) -> None:
    app.table("rows", partitions=1, timestamp=lambda row: row["ms"], store="rows", history="1h")
    async with app.test() as t:
        await send_together(t, "rows", [("c", None, 1), ("a", {"ms": 900}, 1), ("b", {"ms": 100}, 1), ("a", None, 1)])
        assert [key async for key, _ in app.query("rows").items()] == ["b"]


@pytest.mark.parametrize(
    "windows",
    [
        tumbling("1m", grace="0s"),
        hopping("1m", "30s", grace="0s"),
        sliding("1m", grace="0s"),
        session("1m", grace="0s"),
    ],
)
async def test_all_windows_skip_records_without_a_value(app: RedBroker, windows: Windows) -> None:
    windowed = app.stream("in", partitions=1).group_by_key().windowed_by(windows)
    windowed.count(store="count")
    windowed.reduce(lambda total, value: total + value, store="sum")
    async with app.test() as t:
        await send_together(t, "in", [("a", value, 60_000) for value in (5, None, 7)])
        assert {count async for _, count in app.query("count").items()} == {2}
        assert {total async for _, total in app.query("sum").items()} == {12}
        assert count_skipped(app) == 2


@pytest.mark.parametrize("windows", [tumbling("1m", grace="0s"), session("1m", grace="0s")])
async def test_a_windowed_function_that_declares_none_gets_it(app: RedBroker, windows: Windows) -> None:
    def count_deletions(value: int | None, count: int) -> int:
        return count + (value is None)

    windowed = app.stream("in", partitions=1).group_by_key().windowed_by(windows)
    windowed.aggregate(lambda: 0, count_deletions, merge=lambda one, other: one + other, store="deletions")
    async with app.test() as t:
        await send_together(t, "in", [("a", value, 60_000) for value in (5, None, 7)])
        assert [count async for _, count in app.query("deletions").items()] == [1]
