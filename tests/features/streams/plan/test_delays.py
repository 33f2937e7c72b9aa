"""Joins and windows give the results of SQL for records within their grace, also behind operations with a delay.

The model has no tasks and no stream time: a stream is a list of rows, and each operation a query over all of them.
"""

import json
import random
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any, NamedTuple

import pytest

from redbroker import RedBroker, hopping, session, sliding, tumbling
from redbroker.features.streams.advice.shape_warnings import list_order_warnings
from redbroker.features.streams.declare.topology import find_plan
from tests.support.repetitions import in_long, long_seeds
from tests.support.streams import send_together

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

START_MS = 1_000
END_MS = 100_000
KINDS = ("tumbling", "hopping", "sliding", "session")


class Row(NamedTuple):
    key: str
    value: int
    time_ms: int


@dataclass
class Modelled:
    """A stream of an app, and the rows that it must have in the end."""

    stream: Any
    rows: list[Row]


def combine(left: int | None, right: int | None) -> int:
    return (31 * (left or -1) + 17 * (right or -2)) % 1009 + 1


def list_windows(kind: str, size_ms: int, times_ms: Sequence[int]) -> set[tuple[int, int]]:
    """Return the first and last time of each window that can have one of these times."""
    if kind == "session":
        starts = {one for one in times_ms if not any(0 < one - other <= size_ms for other in times_ms)}
        ends = {one for one in times_ms if not any(0 < other - one <= size_ms for other in times_ms)}
        return set(zip(sorted(starts), sorted(ends), strict=True))
    if kind == "sliding":
        return {(start, start + size_ms) for time_ms in times_ms for start in (time_ms - size_ms, time_ms + 1)}
    step_ms = 2 if kind == "hopping" else size_ms
    return {(start, start + size_ms - 1) for start in range(0, max(times_ms) + 1, step_ms)}


class Program:
    """An app and its input, drawn from a seed. Times are so dense that many records are exactly at a limit."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.app = RedBroker(application_id="app")
        self.grace_ms = self.random.choice([0, 0, 4])
        self.inputs: list[tuple[str, Row]] = []
        now_ms = START_MS
        for value in range(1, 41):
            now_ms += self.random.choice([0, 1, 1, 2, 5])
            time_ms = now_ms - self.random.choice([0, 0, self.grace_ms // 2, self.grace_ms])
            self.inputs.append((self.random.choice("ab"), Row(self.random.choice("xy"), value, time_ms)))
        self.sources = {topic: self.read(topic) for topic in "ab"}

    def read(self, topic: str) -> Modelled:
        stream = self.app.stream(topic, partitions=1).filter(lambda value: value > 0)
        return Modelled(stream, [row for row_topic, row in self.inputs if row_topic == topic])

    def pick_source(self) -> Modelled:
        return self.sources[self.random.choice("ab")]

    def join(self, left: Modelled, right: Modelled, how: str) -> Modelled:
        before_ms, after_ms = self.random.choice([(0, 0), (0, 3), (3, 0), (2, 6), (-1, 4), (5, -2)])
        pairs = [
            (one, other)
            for one in left.rows
            for other in right.rows
            if one.key == other.key and -before_ms <= other.time_ms - one.time_ms <= after_ms
        ]
        rows = [Row(one.key, combine(one.value, other.value), max(one[2], other[2])) for one, other in pairs]
        if how != "inner":
            matched = {one for one, _ in pairs}
            rows += [row._replace(value=combine(row.value, None)) for row in left.rows if row not in matched]
        if how == "outer":
            matched = {other for _, other in pairs}
            rows += [row._replace(value=combine(None, row.value)) for row in right.rows if row not in matched]
        window = {"before": f"{before_ms}ms", "after": f"{after_ms}ms", "grace": f"{self.grace_ms}ms"}
        return Modelled(left.stream.join(right.stream, combine, how=how, **window), rows)

    def sum_windows(self, source: Modelled, kind: str) -> Modelled:
        size_ms = self.random.choice([3, 7])
        sizes = [f"{size_ms}ms", "2ms"] if kind == "hopping" else [f"{size_ms}ms"]
        make: Any = {"tumbling": tumbling, "hopping": hopping, "sliding": sliding, "session": session}[kind]
        windows = source.stream.group_by_key().windowed_by(make(*sizes, grace=f"{self.grace_ms}ms"))
        sums = windows.final().reduce(lambda one, other: one + other).select_key(lambda window, _: window.key)
        rows = []
        for key in {row.key for row in source.rows}:
            own = [row for row in source.rows if row.key == key]
            for first_ms, last_ms in list_windows(kind, size_ms, [row.time_ms for row in own]):
                if inside := [row for row in own if first_ms <= row.time_ms <= last_ms]:
                    rows.append(Row(key, sum(row.value for row in inside), max(row.time_ms for row in inside)))
        return Modelled(sums, rows)

    def postpone(self, source: Modelled) -> Modelled:
        """Forward each record from a timer, 6 ms later."""

        def wait(value: int, ctx: Any) -> None:
            ctx.state = sorted([*(ctx.state or []), [ctx.timestamp_ms + 6, value]])
            ctx.set_timer(ctx.state[0][0])

        def release(key: str, ctx: Any) -> None:
            for due_ms, value in ctx.state:
                if due_ms == ctx.timestamp_ms:
                    ctx.forward(value)
            ctx.state = [waiting for waiting in ctx.state if waiting[0] > ctx.timestamp_ms]
            if ctx.state:
                ctx.set_timer(ctx.state[0][0])

        rows = [row._replace(time_ms=row.time_ms + 6) for row in source.rows]
        return Modelled(source.stream.process(wait, on_timer=release), rows)

    def delay(self, source: Modelled) -> Modelled:
        """Apply an operation that holds records back, and perhaps send its results through an internal topic."""
        kind = self.random.choice([*KINDS, "left", "outer", "timer"])
        if kind in KINDS:
            delayed = self.sum_windows(source, kind)
        elif kind == "timer":
            delayed = self.postpone(source)
        else:
            delayed = self.join(source, self.pick_source(), kind)
        for _ in range(self.random.choice([0, 0, 1, 2])):
            delayed.stream = delayed.stream.repartition()
        return delayed

    async def check(self, result: Modelled) -> None:
        """Send the input in batches of random sizes, and compare the results with the model."""
        result.stream.map(lambda key, value: [key, value]).to("out")
        ends = [(topic, Row("end", 0, time_ms)) for time_ms in (END_MS, 2 * END_MS) for topic in "ab"]
        async with self.app.test() as t:
            for batch in self.split([*self.inputs, *ends]):
                async with t.backlog() if len(batch) > 1 else nullcontext():
                    for topic, row in batch:
                        await t.send(topic, row.value, key=row.key, timestamp_ms=row.time_ms)
            found = Counter(tuple(json.loads(value)) for value in await t.sent("out"))
        assert found == Counter((row.key, row.value) for row in result.rows), str(self.app.topology.describe())

    def split(self, records: Sequence[tuple[str, Row]]) -> Iterator[Sequence[tuple[str, Row]]]:
        size = self.random.choice([1, 7, 100])
        return (records[start : start + size] for start in range(0, len(records), size))


def join_sources(program: Program) -> Modelled:
    return program.join(program.pick_source(), program.pick_source(), program.random.choice(["inner", "left", "outer"]))


def window_source(program: Program) -> Modelled:
    return program.sum_windows(program.pick_source(), program.random.choice(KINDS))


def window_delayed(program: Program) -> Modelled:
    return program.sum_windows(program.delay(program.pick_source()), program.random.choice(KINDS))


def draw_two_paths(program: Program) -> list[Modelled]:
    """Return a delayed stream, and one that is direct or has another delay."""
    other = program.pick_source()
    if program.random.random() < 0.3:
        other = program.delay(other)
    return program.random.sample([program.delay(program.pick_source()), other], 2)


def join_two_paths(program: Program) -> Modelled:
    left, right = draw_two_paths(program)
    return program.join(left, right, program.random.choice(["inner", "left", "outer"]))


def window_two_paths(program: Program) -> Modelled:
    one, other = draw_two_paths(program)
    merged = Modelled(one.stream.merge(other.stream), one.rows + other.rows)
    return program.sum_windows(merged, program.random.choice(KINDS))


@pytest.mark.parametrize(
    "seeds", [range(12), *in_long(*(long_seeds(first, first + 12) for first in range(12, 120, 12)))]
)
@pytest.mark.parametrize("build", [join_sources, window_source, window_delayed, join_two_paths, window_two_paths])
async def test_records_within_the_grace_have_the_results_of_sql(
    build: Callable[[Program], Modelled], seeds: range, caplog: pytest.LogCaptureFixture
) -> None:
    for seed in seeds:
        print(f"seed {seed}")
        program = Program(seed)
        await program.check(build(program))
        assert "too late" not in caplog.text


async def test_a_record_with_both_results_is_counted(app: RedBroker, caplog: pytest.LogCaptureFixture) -> None:
    orders, payments = (app.stream(topic, partitions=1) for topic in ("orders", "payments"))
    orders.join(payments, lambda order, payment: [order, payment], how="left", within="10ms", grace="5ms").to("out")
    async with app.test() as t:
        await send_together(t, "orders", [("a", 1, 100)])
        await send_together(t, "payments", [("other", 2, 116)])
        assert "too late" not in caplog.text
        await send_together(t, "payments", [("a", 3, 110)])
        assert await t.sent("out") == [b"[1,null]", b"[1,3]"]
    assert "A record came too late for join-1" in caplog.text


def keep_records(stream: Any) -> Any:
    return stream.process(lambda value, ctx: ctx.forward(value), store="state")


ORDERED_OPERATIONS: list[Callable[[Any], Any]] = [
    keep_records,
    lambda stream: stream.to_table(store="state"),
    lambda stream: stream.repartition().group_by_key().count(store="state", ttl="1s"),
]


@pytest.mark.parametrize("use", ORDERED_OPERATIONS)
@pytest.mark.parametrize(
    ("shape", "is_warned"),
    [("direct", False), ("final", False), ("inner", False), ("merged", True), ("left", True), ("sorted", False)],
)
def test_state_that_gets_records_out_of_order_has_a_warning(
    use: Callable[[Any], Any], shape: str, is_warned: bool
) -> None:
    app = RedBroker(application_id="app")
    one, other = (app.stream(topic) for topic in "ab")
    final = (
        one.group_by_key()
        .windowed_by(tumbling("1s", grace="0s"))
        .final()
        .count()
        .select_key(lambda window, _: window.key)
    )
    merged = final.merge(other)
    streams = {
        "direct": one.merge(other),
        "final": final,
        "inner": one.join(other, combine, within="1s", grace="0s"),
        "merged": merged,
        "left": one.join(other, combine, within="1s", grace="0s", how="left"),
        "sorted": merged.group_by_key().windowed_by(session("1s", grace="0s")).final().count(),
    }
    use(streams[shape])
    assert [str(warning).split()[0] for warning in list_order_warnings(find_plan(app.topology))] == (
        ["state"] if is_warned else []
    )


def test_a_copy_or_store_of_a_table_has_no_warning_about_order() -> None:
    """The copy of a table, and the store of a join, get the changes of each key in the order of that table."""
    app = RedBroker(application_id="app")
    one, other = (app.stream(topic) for topic in "ab")
    counts = one.join(other, combine, within="1s", grace="0s", how="left").group_by_key().count()
    joined = counts.join(app.table("c"), combine, on=str, store="joined")
    joined.to_stream().to_table(store="state")
    assert any(node.original for node in find_plan(app.topology).nodes)
    assert [str(warning).split()[0] for warning in list_order_warnings(find_plan(app.topology))] == ["state"]


async def test_a_reduce_keeps_the_later_value_where_a_table_keeps_the_last_one(
    app: RedBroker, caplog: pytest.LogCaptureFixture
) -> None:
    orders, payments = (app.stream(topic, partitions=1) for topic in ("orders", "payments"))
    joined = orders.join(payments, lambda order, payment: order, how="left", before="0ms", after="10ms", grace="5ms")
    joined.to_table(store="last")
    joined.group_by_key().reduce(max, store="latest")
    async with app.test() as t:  # the value of an order is its time
        for topic, time_ms in ("orders", 100), ("orders", 111), ("payments", 112), ("payments", 200):
            await t.send(topic, time_ms, key="a", timestamp_ms=time_ms)
        assert await app.query("last").get("a") == 100
        assert await app.query("latest").get("a") == 111
    assert "last depends on the order" in caplog.text
    assert "latest depends" not in caplog.text
