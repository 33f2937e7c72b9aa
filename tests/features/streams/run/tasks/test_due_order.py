"""Timers, expiries and final results come in the order of time, however far one record moves the stream time.

The referee is the same application with a record at every second, so that no two due times are passed at once.
"""

from collections import Counter
from random import Random
from typing import Any, NamedTuple

import pytest

from redbroker import RedBroker, tumbling
from redbroker.features.streams.declare.stream import Stream
from redbroker.features.streams.run.operators.process import KeyContext
from redbroker.features.streams.run.tasks.committer import Committer
from tests.support.repetitions import seeds

START_MS = 1_699_992_000_000
END_S = 70
TOPICS = ("left", "right")
TICK = 0
"""The value of a record that only moves the stream time."""


class Sent(NamedTuple):
    second: int
    topic: str
    key: str
    value: int


def read(app: RedBroker, topic: str, **options: Any) -> Stream:
    return app.stream(topic, partitions=1, **options).filter(lambda value: value != TICK)


def add_timers(stream: Stream, *, repeats: bool = False) -> Stream:
    """Forward each value after as many seconds, unless a later record of its key replaces it."""

    def set_timer(value: int, ctx: KeyContext) -> None:
        ctx.state = value
        ctx.set_timer(ctx.timestamp_ms + value * 1_000)

    def on_timer(key: str, ctx: KeyContext) -> None:
        ctx.forward(ctx.state)
        if repeats and ctx.state > 3:
            set_timer(ctx.state - 3, ctx)

    return stream.process(set_timer, on_timer=on_timer)


def to_number(value: Any) -> int:
    return 1 if value is None else value % 7 + 2


def combine(left: int | None, right: int | None) -> int:
    return 3 * (left or 0) + (right or 0)


def draw_operation(random: Random, streams: list[Stream]) -> Stream:
    """Add an operation behind the last stream, and return its results as numbers."""
    stream = streams[-1]
    other = random.choice(streams)
    ttl = f"{random.randint(2, 9)}s"
    match random.choice(["timers", "timers", "ttl", "count", "merge", "join", "lookup", "outer", "branch"]):
        case "timers":
            results = add_timers(stream, repeats=random.random() < 0.5)
        case "ttl":
            results = stream.to_table(ttl=ttl).to_stream()
        case "count":
            results = stream.group_by_key().count(ttl=ttl).to_stream()
        case "merge":
            results = stream.merge(other)
        case "join":
            results = stream.to_table().join(other.to_table(ttl=ttl), combine).to_stream()
        case "lookup":
            results = stream.join(other.to_table(ttl=ttl), combine, how="left")
        case "outer":
            results = stream.join(other, combine, within=ttl, grace="0s", how="outer")
        case _:
            results = add_timers(other)
    return results.map(to_number)


def draw_records(random: Random, topics: tuple[str, ...]) -> list[Sent]:
    seconds = [*sorted(random.sample(range(25), 7)), END_S]
    return [Sent(second, random.choice(topics), random.choice("ab"), random.randint(2, 9)) for second in seconds]


async def send_all(t: Any, records: list[Sent]) -> None:
    for sent in records:
        await t.send(sent.topic, sent.value, key=sent.key, timestamp_ms=START_MS + sent.second * 1_000)


async def run_drawn(seed: int, mode: str) -> list[tuple[str, int, int]]:
    """Run the application of a seed, and return what a `process` at its end has seen."""
    random = Random(seed)
    topics = TOPICS[: random.randint(1, 2)]
    records = draw_records(random, topics)
    app = RedBroker(application_id="test", strict_order=True)
    streams = [read(app, topic) for topic in topics]
    for _ in range(random.randint(2, 4)):
        streams.append(draw_operation(random, streams))
    seen = []
    last = streams[-1].merge(random.choice(streams[:-1])) if random.random() < 0.5 else streams[-1]
    if random.random() < 0.25:  # only at the end, because their keys are windows
        last = add_timers(last.group_by_key().windowed_by(tumbling("4s", grace="0s")).final().count())
    last.process(lambda value, ctx: seen.append((str(ctx.key), value, ctx.timestamp_ms - START_MS)))
    if mode == "steps":
        records = sorted(records + [Sent(second, topic, "x", TICK) for second in range(END_S) for topic in topics])
    records += [Sent(END_S + 1, topic, "x", TICK) for topic in topics]
    async with app.test() as t:
        if mode == "backlog":
            async with t.backlog():
                await send_all(t, records)
        else:
            await send_all(t, records)
    return seen


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(quick=12, total=100))
async def test_a_jump_and_a_backlog_have_the_results_of_small_steps(seed: int) -> None:
    expected = await run_drawn(seed, "steps")
    assert await run_drawn(seed, "jumps") == expected
    assert await run_drawn(seed, "backlog") == expected


async def test_rows_from_timers_expire_before_later_timers() -> None:
    app = RedBroker(application_id="test")
    rows = add_timers(app.stream("left", partitions=1)).to_table(ttl="5s")
    rows.group_by(lambda value: "all").count().to("out")
    async with app.test() as t:
        await send_all(t, [Sent(0, "left", "a", 10), Sent(1, "left", "b", 19), Sent(200, "left", "c", 1)])
        assert await t.sent("out") == [b"1", b"0", b"1", b"0"]


@pytest.mark.slow
@pytest.mark.parametrize("rows_topic", TOPICS)
@pytest.mark.parametrize("is_ttl_first", [False, True])
@pytest.mark.parametrize(("wait_s", "expected"), [(2, [b"2", None]), (7, [])])
async def test_a_timer_is_joined_only_with_a_row_that_has_not_expired(
    wait_s: int, expected: list[bytes | None], is_ttl_first: bool, rows_topic: str
) -> None:
    app = RedBroker(application_id="test")
    streams = {topic: read(app, topic) for topic in sorted({"left", rows_topic})}
    if is_ttl_first:
        rows = streams[rows_topic].to_table(ttl="5s")
        fired = add_timers(streams["left"]).to_table()
    else:
        fired = add_timers(streams["left"]).to_table()
        rows = streams[rows_topic].to_table(ttl="5s")
    rows.join(fired, lambda row, result: result).to("out")
    records = [Sent(10, topic, "a", wait_s) for topic in reversed(streams)]
    async with app.test() as t:
        async with t.backlog():
            await send_all(t, [*records, Sent(11, "left", "b", 500), Sent(200, "left", "b", 500)])
        assert await t.sent("out") == expected


async def test_only_the_results_that_fail_are_left_out_of_a_jump() -> None:
    def reject_some(key: str, value: int) -> int:
        if key in ("k3", "k6"):
            raise ValueError(f"{key} is wrong")
        return value

    app = RedBroker(application_id="test")
    results = add_timers(read(app, "left", on_failure="dead-letter", dlq="dead")).map(reject_some)
    changes = results.to_table(ttl="1s").to_stream().map(lambda key, value: f"{key}={value}")
    changes.select_key(lambda change: "one partition").to("out")
    records = [Sent(0, "left", f"k{number}", 2 * number) for number in range(1, 9)]
    async with app.test() as t:
        await send_all(t, [*records, Sent(200, "left", "x", TICK)])
        expected = [f"k{number}={value}".encode() for number in (1, 2, 4, 5, 7, 8) for value in (2 * number, None)]
        assert await t.sent("out") == expected
        assert len(await t.records("dead")) == 2


@pytest.mark.slow
async def test_a_long_jump_is_committed_in_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    def on_timer(key: str, ctx: KeyContext) -> None:
        ctx.forward(1)
        timers_by_commit[len(commits)] += 1
        if timers_by_commit.total() < 3_000:
            ctx.set_timer(ctx.timestamp_ms + 10)

    async def count_commit(committer: Committer) -> None:
        commits.append(committer)
        await begin_commit(committer)

    commits: list[Committer] = []
    timers_by_commit: Counter[int] = Counter()
    begin_commit = Committer.begin_commit
    monkeypatch.setattr(Committer, "begin_commit", count_commit)
    app = RedBroker(application_id="test")
    results = read(app, "left").process(lambda value, ctx: ctx.set_timer(ctx.timestamp_ms + 10), on_timer=on_timer)
    results.to_table(ttl="5ms").to("out")
    async with app.test() as t:
        async with t.backlog():
            await send_all(t, [Sent(0, "left", "a", 1), Sent(200, "left", "x", TICK)])
        assert await t.sent("out") == [b"1", None] * 3_000
    assert 3 <= len(timers_by_commit) <= 10


async def test_a_timer_by_the_clock_does_not_overtake_the_steps_of_a_jump() -> None:
    def set_timer(value: int, ctx: KeyContext) -> None:
        if ctx.key == "clock":
            ctx.set_timer(ctx.clock_ms, clock=True)
        else:
            ctx.set_timer(ctx.timestamp_ms + value * 1_000)

    app = RedBroker(application_id="test")
    results = read(app, "left").process(set_timer, on_timer=lambda key, ctx: ctx.forward(1))
    seen = []
    results.to_table(ttl="5s").to_stream().peek(lambda key, value: seen.append((key, value)))
    records = [Sent(0, "left", "a", 10), Sent(1, "left", "b", 19), Sent(2, "left", "clock", 1)]
    async with app.test() as t, t.backlog():
        await send_all(t, [*records, Sent(200, "left", "x", TICK)])
    assert seen == [("a", 1), ("a", None), ("b", 1), ("b", None), ("clock", 1)]
