"""Functions with state and timers give the same results for every splitting of the records into batches."""

import asyncio
import time
from collections import Counter
from datetime import timedelta
from typing import Any

import orjson
import pytest

from redbroker import RedBroker, tumbling
from redbroker.client.clock import ManualClock
from redbroker.features.streams.run.operators.process import KeyContext
from tests.support.apps import host_of, instance_of
from tests.support.servers import Server
from tests.support.streams import send_together, until_settled, values
from tests.support.waiting import until

pytestmark = pytest.mark.slow


def count(value: int, ctx: KeyContext) -> None:
    """Count up to a timer, which the first record sets. 0 cancels it."""
    ctx.state = (ctx.state or 0) + 1
    if value == 0:
        ctx.cancel_timer()
    elif ctx.state == 1:
        ctx.set_timer(ctx.timestamp_ms + 10)


def end(key: str, ctx: KeyContext) -> None:
    ctx.forward({"count": ctx.state, "at": ctx.timestamp_ms, "now": ctx.now_ms})
    ctx.state = None


@pytest.mark.parametrize("together", [True, False])
async def test_a_timer_runs_before_the_next_record(app: RedBroker, together: bool) -> None:
    numbers = app.stream("in", partitions=1)
    numbers.process(count, on_timer=end, store="counts").to("out")
    records = [("a", 1, time_ms) for time_ms in (100, 103, 109, 110, 111, 300)]
    async with app.test() as t:
        for some in [records] if together else [[each] for each in records]:
            await send_together(t, "in", some)
        found = [orjson.loads(record.value) for record in await t.records("out")]
    assert found == [{"count": 3, "at": 110, "now": 110}, {"count": 2, "at": 120, "now": 120}]


def add_waiting_branch(app: RedBroker, numbers: Any, held: str) -> None:
    """Let the task of `numbers` get a result through an internal topic: earlier than timers, but sent after them."""
    if held == "expiry":
        sizes = app.table("other", partitions=1, ttl="5ms").group_by(lambda value: "all").count()
        sizes.join(app.table("in", partitions=1), lambda size, number: size).to("joined")
    else:
        partners = app.stream("partners", partitions=1)
        pairs = app.stream("other", partitions=1).join(partners, lambda *_: 1, within="50ms", grace="0s", how="left")
        merged = pairs.select_key(lambda value: "all").repartition().merge(numbers)
        merged.group_by_key().windowed_by(tumbling("10ms", grace="0s")).count().to("counts")


@pytest.mark.parametrize("held", ["expiry", "no partner"])
async def test_a_timer_runs_before_its_record_while_another_branch_waits_for_a_result(
    app: RedBroker, held: str
) -> None:
    numbers = app.stream("in", partitions=1)
    numbers.process(count, on_timer=end).map(lambda result: result["count"]).to("out")
    add_waiting_branch(app, numbers, held)
    async with app.test() as t:
        async with t.backlog():
            for time_ms in 100, 109, 120, 300:
                await t.send("in", 1, key="a", timestamp_ms=time_ms)
            for key, time_ms in ("b", 100), ("c", 130), ("d", 300):
                await t.send("other", 1, key=key, timestamp_ms=time_ms)
            if held == "no partner":
                await t.send("partners", 1, key="c", timestamp_ms=131)
        assert await values(app, "out") == [2, 1]


@pytest.mark.virtual_time
@pytest.mark.parametrize("on_server", [False, True])
@pytest.mark.parametrize(
    ("held", "shape"),
    [("expiry", "plain"), ("expiry", "new key after"), ("no partner", "plain"), ("no partner", "new key before")],
)
async def test_timers_of_all_keys_keep_their_order_while_another_branch_waits_for_a_result(
    valkey: Server, held: str, on_server: bool, shape: str
) -> None:
    app = RedBroker(valkey.url, application_id="shop")
    stories: list[str] = []
    numbers = app.stream("in", partitions=1)
    if shape == "new key before":
        numbers = numbers.select_key(lambda key, value: key).repartition(partitions=1)
    ends = numbers.process(count, on_timer=lambda key, ctx: ctx.forward(key))
    if shape == "new key after":
        ends.group_by(lambda key: "all").reduce(lambda one, other: one + other).to_stream().peek(stories.append)
    else:
        ends.peek(lambda key: stories.append("".join(stories[-1:]) + key))
    add_waiting_branch(app, numbers, held)
    records = [("in", "x", 100), ("in", "y", 101), ("in", "z", 102), ("in", "z", 120), ("in", "y", 121)]
    records += [("in", "x", 300), ("other", "b", 100), ("other", "c", 130), ("other", "d", 300)]
    if held == "no partner":
        records.append(("partners", "c", 131))
    if on_server:
        async with app.sending():
            for topic, key, time_ms in records:
                await app.send(topic, 1, key=key, timestamp_ms=time_ms)
        async with app:
            await asyncio.sleep(20)
    else:
        async with app.test() as t, t.backlog():
            for topic, key, time_ms in records:
                await t.send(topic, 1, key=key, timestamp_ms=time_ms)
    assert stories[-1] == "xyz"


async def test_a_timer_waits_for_an_earlier_result_that_it_meets(app: RedBroker) -> None:
    events: list[str] = []
    ends = app.stream("in", partitions=1).process(count, on_timer=lambda key, ctx: ctx.forward(key))
    partners = app.stream("partners", partitions=1)
    pairs = app.stream("other", partitions=1).join(partners, lambda *_: "alone", within="50ms", grace="0s", how="left")
    merged = pairs.select_key(lambda value: "all").repartition(partitions=1).merge(ends).peek(events.append)
    merged.group_by_key().windowed_by(tumbling("10ms", grace="0s")).count()
    async with app.test() as t, t.backlog():
        for topic, key, time_ms in ("in", "x", 100), ("in", "y", 120), ("other", "b", 100), ("other", "d", 300):
            await t.send(topic, 1, key=key, timestamp_ms=time_ms)
    assert events[:2] == ["alone", "x"]


async def test_state_can_be_deleted_and_a_timer_cancelled(app: RedBroker) -> None:
    app.stream("in", partitions=1).process(count, on_timer=end, store="counts").to("out")
    async with app.test() as t:
        await send_together(t, "in", [("a", 1, 100), ("a", 0, 101), ("b", 1, 102), ("a", 1, 200)])
        found = [orjson.loads(record.value) for record in await t.records("out")]
    assert found == [{"count": 1, "at": 112, "now": 112}]


async def test_timers_go_on_with_the_clock_when_the_input_is_idle(app: RedBroker) -> None:
    numbers = app.stream("in", partitions=1)
    numbers.process(count, on_timer=end, store="counts", idle=timedelta(milliseconds=5)).to("out")
    async with app.test() as t:
        await send_together(t, "in", [("a", 1, 100), ("a", 1, 103)])
        await t.advance(0.006)  # the stream time would be 109
        assert await t.records("out") == []
        await t.advance(0.001)
        assert [orjson.loads(record.value) for record in await t.records("out")] == [
            {"count": 2, "at": 110, "now": 110}
        ]


async def test_timers_wait_for_records_without_idle(app: RedBroker) -> None:
    app.stream("in", partitions=1).process(count, on_timer=end, store="counts").to("out")
    async with app.test() as t:
        await send_together(t, "in", [("a", 1, 100)])
        await t.advance(3600)
        assert await t.records("out") == []


HOUR_MS = 3_600_000


def remember(value: int, ctx: KeyContext) -> None:
    """Set a timer by the clock for 1, by the stream time for 2, and none for 0."""
    ctx.state = value
    if value == 1:
        ctx.set_timer(ctx.clock_ms + HOUR_MS, clock=True)
    elif value == 2:
        ctx.set_timer(ctx.timestamp_ms + 10)
    else:
        ctx.cancel_timer()


async def test_timers_by_the_clock_need_no_records(app: RedBroker) -> None:
    def report(key: str, ctx: KeyContext) -> None:
        ctx.forward([ctx.timestamp_ms, ctx.clock_ms, ctx.now_ms])
        if ctx.timestamp_ms == start_ms + HOUR_MS:
            ctx.set_timer(ctx.timestamp_ms + 1, clock=True)

    app.stream("in", partitions=1).process(remember, on_timer=report).to("out")
    async with app.test() as t:
        start_ms = t.clock.now_ms()
        await send_together(t, "in", [("a", 1, 100), ("b", 1, 200)])
        await t.advance(3599)
        await send_together(t, "in", [("b", 0, 300)])
        assert await t.sent("out") == []
        await t.advance(2)
        found = [orjson.loads(value) for value in await t.sent("out")]
    assert [[due - start_ms, clock - start_ms, now] for due, clock, now in found] == [
        [HOUR_MS, HOUR_MS, 300],
        [HOUR_MS + 1, HOUR_MS + 1, 300],
    ]


async def test_a_key_has_one_timer_of_both_kinds(app: RedBroker) -> None:
    numbers = app.stream("in", partitions=1)
    numbers.process(remember, on_timer=lambda key, ctx: ctx.forward([key, ctx.timestamp_ms])).to("out")
    async with app.test() as t:
        await send_together(t, "in", [("a", 2, 100), ("a", 1, 101), ("b", 1, 102), ("b", 2, 103), ("c", 0, 200)])
        assert await t.sent("out") == [b'["b",113]']
        due_ms = t.clock.now_ms() + HOUR_MS
        await t.advance(7200)
        assert await t.sent("out") == [b'["b",113]', b'["a",%d]' % due_ms]


async def test_the_stream_time_does_not_go_on_with_a_timer_by_the_clock(app: RedBroker) -> None:
    numbers = app.stream("in", partitions=1)
    numbers.process(remember, on_timer=lambda key, ctx: ctx.forward(ctx.now_ms), idle=timedelta(hours=3)).to("out")
    async with app.test() as t:
        await send_together(t, "in", [("a", 1, 100), ("b", 2, 100)])
        await t.advance(7200)
        assert await t.sent("out") == [b"100"]
        await t.advance(7200)
        assert await t.sent("out") == [b"100", b"110"]


async def test_a_timer_by_the_clock_is_called_by_the_next_process(valkey: Server) -> None:
    def new_app(hours: int) -> RedBroker:
        app = RedBroker(valkey.url, application_id="test")
        host_of(app).declared.sender.clock = ManualClock(hours * HOUR_MS)
        app.topic("out", key=str, value=Any, partitions=1)
        app.stream("in", partitions=1).process(remember, on_timer=lambda key, ctx: ctx.forward(key)).to("out")
        return app

    async with new_app(hours=0) as app:
        assert instance_of(app).streams is not None
        await app.send("in", 1, key="a", timestamp_ms=1)
        await until(instance_of(app).streams.is_settled)
        assert await values(app, "out") == []
    async with new_app(hours=2) as app:
        await until(lambda: values(app, "out"))
        assert await values(app, "out") == ["a"]


@pytest.mark.parametrize("together", [True, False])
async def test_a_late_record_opens_no_closed_window_with_its_timer(app: RedBroker, together: bool) -> None:
    counted = app.stream("in", partitions=1).process(count, on_timer=end)
    counted.to("timers")
    counted.group_by_key().windowed_by(tumbling(timedelta(milliseconds=10), grace="0s"), late="late").count().to("out")
    records = [("a", 1, 100), ("a", 1, 140), ("b", 1, 50), ("c", 1, 141), ("c", 1, 200)]
    async with app.test() as t:
        for some in [records] if together else [[each] for each in records]:
            await send_together(t, "in", some)
        found = [orjson.loads(value) for value in await t.sent("timers")]
        assert [(each["at"], each["now"]) for each in found] == [(110, 110), (60, 140), (150, 150), (151, 151)]
        assert [each.key for each in await t.records("late")] == [b"b"]
        assert await t.sent("out") == [b"1", b"1", b"1"]


async def test_many_records_with_one_timer_each_are_one_batch(app: RedBroker) -> None:
    app.stream("in", partitions=1).process(count, on_timer=end).to("out")
    async with app.test() as t:
        await send_together(t, "in", [("a", 1, 1)] * 100)
        assert instance_of(app).streams is not None
        [running] = instance_of(app).streams.tasks.values()
        before = running.commits.number
        await send_together(t, "in", [("a", 1, 20 * place) for place in range(1, 201)])
        assert running.commits.number - before < 10
        assert len(await t.sent("out")) == 200


@pytest.mark.parametrize(
    ("time_ms", "due_ms", "failure_count"),
    [(1_700_000_000_000, 5_000, 1), (1_700_000_000_000, 0, 0), (1_000, 5_000, 0), (60_000, 5_000, 0)],
)
async def test_a_duration_as_timer_fails(app: RedBroker, time_ms: int, due_ms: int, failure_count: int) -> None:
    app.stream("in", partitions=1).process(lambda value, ctx: ctx.set_timer(due_ms), on_timer=end).to("out")
    async with app.test() as t:
        await send_together(t, "in", [("a", 1, time_ms), ("b", 1, time_ms)])
        assert ["ctx.timestamp_ms + 5000" in str(error) for _, error in t.failures] == [True] * failure_count


@pytest.mark.parametrize("due_max", [3, 1_000])
@pytest.mark.parametrize("together", [True, False])
async def test_timers_that_are_set_again_fire_in_the_order_of_time(
    app: RedBroker, monkeypatch: pytest.MonkeyPatch, together: bool, due_max: int
) -> None:
    monkeypatch.setattr("redbroker.features.streams.run.operators.process.DUE_MAX", due_max)
    periods_ms = {"a": 10, "b": 30, "c": 25, "d": 190, "e": 7}

    def start(period_ms: int, ctx: KeyContext) -> None:
        ctx.state = period_ms
        ctx.set_timer(ctx.timestamp_ms + period_ms)

    def repeat(key: str, ctx: KeyContext) -> None:
        ctx.forward([ctx.timestamp_ms, key])
        ctx.set_timer(ctx.timestamp_ms + ctx.state)

    app.topic("out", key=str, value=Any, partitions=1)
    app.stream("in", partitions=1).process(start, on_timer=repeat).to("out")
    records = [(key, period_ms, 100) for key, period_ms in periods_ms.items()]
    records.append(("end", 1, 300))
    async with app.test() as t:
        for batch in [records] if together else [[record] for record in records]:
            await send_together(t, "in", batch)
        calls = await t.sent("out")
    expected = []
    for key, period_ms in periods_ms.items():
        expected += [[due_ms, key] for due_ms in range(100 + period_ms, 301, period_ms)]
    assert calls == sorted(expected)


async def test_the_event_loop_gets_turns_while_one_timer_repeats(app: RedBroker) -> None:
    loop = asyncio.get_running_loop()
    turns = []
    calls_by_turn = Counter[int]()

    def repeat(key: str, ctx: KeyContext) -> None:
        calls_by_turn[len(turns)] += 1
        loop.call_soon(turns.append, None)
        time.sleep(0.005)
        ctx.set_timer(ctx.timestamp_ms + 10)

    app.stream("in", partitions=1).process(count, on_timer=repeat).to("out")
    async with app.test() as t:
        await send_together(t, "in", [("a", 1, 100), ("b", 0, 400)])
    assert calls_by_turn.total() == 30
    assert max(calls_by_turn.values()) <= 5  # a busy machine only makes it fewer


@pytest.mark.parametrize("steps_ms", [(0, 0, 0, 0), (-1, -1, -1, -1), (1, 1, -1, -1)])
async def test_timers_that_alternate_without_end_fail(
    app: RedBroker, monkeypatch: pytest.MonkeyPatch, steps_ms: tuple[int, ...]
) -> None:
    monkeypatch.setattr("redbroker.features.streams.run.operators.process.STALLED_SWITCHES_MAX", 5)
    monkeypatch.setattr("redbroker.features.streams.run.operators.process.DURATION_MAX_MS", 0)  # all times are small

    def alternate(key: str, ctx: KeyContext) -> None:
        ctx.state += 1
        if ctx.state < 100:  # so that the test ends in any case
            ctx.set_timer(ctx.timestamp_ms + steps_ms[ctx.state % 4], clock=ctx.state % 2 == 0)

    app.stream("in", partitions=1, dlq="dead").process(count, on_timer=alternate).to("out")
    async with app.test() as t:
        await send_together(t, "in", [("a", 1, 1_000), ("b", 0, 2_000)])
        [dead_letter] = await t.records("dead")
    assert dead_letter.key == b"a"
    assert "would never end" in str(dead_letter.headers)


@pytest.mark.parametrize(
    ("stream_step_ms", "clock_step_ms", "call_count"), [(0, 0, 10), (1, 0, 40), (0, 1, 40)], ids=str
)
async def test_timers_may_alternate_a_few_times_or_with_later_times(
    app: RedBroker, monkeypatch: pytest.MonkeyPatch, stream_step_ms: int, clock_step_ms: int, call_count: int
) -> None:
    monkeypatch.setattr("redbroker.features.streams.run.operators.process.STALLED_SWITCHES_MAX", 5)
    monkeypatch.setattr("redbroker.features.streams.run.operators.process.DURATION_MAX_MS", 0)  # all times are small

    def start(value: int, ctx: KeyContext) -> None:
        ctx.state = 0
        ctx.set_timer(100)

    def alternate(key: str, ctx: KeyContext) -> None:
        ctx.state += 1
        if ctx.state == call_count:
            ctx.forward("done")
        elif ctx.state % 2 == 1:
            ctx.set_timer(100 + ctx.state * clock_step_ms, clock=True)
        else:
            ctx.set_timer(100 + ctx.state * stream_step_ms)

    app.stream("in", partitions=1).process(start, on_timer=alternate).to("out")
    async with app.test() as t:
        for _ in range(3):
            await send_together(t, "in", [("a", 1, 1_000)])
        assert len(await t.sent("out")) == 3


def test_a_result_of_a_timer_before_1970_names_the_time_of_the_timer() -> None:
    ctx = KeyContext([])
    ctx.timestamp_ms = -5
    with pytest.raises(ValueError, match="the timer, -5, is not a time"):
        ctx.forward("result")


@pytest.mark.virtual_time
async def test_a_stored_timer_warns_if_on_timer_was_removed(valkey: Server, caplog: pytest.LogCaptureFixture) -> None:
    async def run(function: Any, on_timer: Any, time_ms: int) -> None:
        app = RedBroker(valkey.url, application_id="shop")
        app.stream("in", partitions=1).process(function, on_timer=on_timer, store="abandoned")
        async with app:
            await app.send("in", 1, key="a", timestamp_ms=time_ms)
            await until_settled(app)

    await run(count, on_timer=lambda key, ctx: None, time_ms=0)
    assert "has no on_timer" not in caplog.text
    await run(lambda value, ctx: None, on_timer=None, time_ms=100)
    assert "abandoned has a timer, but has no on_timer" in caplog.text


@pytest.mark.parametrize(("due", "error"), [("5m", ValueError), (timedelta(minutes=5), TypeError), (None, TypeError)])
def test_a_timer_that_is_no_number_names_the_fix(due: Any, error: type[Exception]) -> None:
    with pytest.raises(error, match=r"it is a time in ms since 1970\. Fix: for a duration"):
        KeyContext([]).set_timer(due)
