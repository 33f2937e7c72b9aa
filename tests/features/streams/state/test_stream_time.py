"""The stream time never passes a task upstream that has more to process."""

import asyncio
import math
from collections.abc import Callable
from typing import Any

import orjson

from redbroker import RedBroker
from redbroker.features.streams.run.operators.process import KeyContext
from redbroker.features.streams.state.stream_time import Limit, StreamTime
from tests.support.apps import instance_of
from tests.support.engines import records_in
from tests.support.signs import until_called
from tests.support.waiting import until


def read_to(end: int) -> Callable[[str], int]:
    """All topics were read up to this offset."""
    return lambda topic: end


def test_the_time_of_a_topic_is_the_largest_timestamp() -> None:
    time = StreamTime({}, internal=False)
    assert time.advance() == -1
    assert time.observe_records([5, 3, 8, 7]) == [5, 5, 8, 8]
    assert time.advance() == 8
    assert time.observe_records([1]) == [8]


def test_a_limit_applies_when_the_records_before_it_are_read() -> None:
    time = StreamTime({}, internal=True)
    assert time.observe_internal_records([5, 9], [(), (("rb-now", b"12"),)]) == [5, 12]
    assert time.advance() == -1  # how far the tasks upstream are is unknown
    assert time.set_limit(Limit(7, 9, {"in": 3}))
    assert time.has_pending_limit
    time.apply_pending_limit(read_to(2))
    assert time.advance() == -1
    time.apply_pending_limit(read_to(3))
    assert time.advance() == 7
    assert not time.set_limit(Limit(2, 9, {"in": 3}))  # never back
    assert time.set_limit(Limit(math.inf, 9, {"in": 3}, latest_ms=12))
    time.apply_pending_limit(read_to(3))
    assert time.advance() == 12
    time.observe_internal_records([20], [()])
    assert time.advance() < 20  # a task may have fallen behind since


def test_a_limit_does_not_cover_a_live_record_that_came_after_it() -> None:
    time = StreamTime({}, internal=True)
    time.set_limit(Limit(math.inf, 9, {"in": 3}, latest_ms=9))
    time.observe_internal_records([20], [()])
    time.apply_pending_limit(read_to(4))
    assert time.advance() == 10


def test_a_task_without_records_goes_by_the_others() -> None:
    time = StreamTime({}, internal=True)
    assert time.set_limit(Limit(30, 40, {"in": 0}))
    time.apply_pending_limit(read_to(0))
    assert time.advance() == 30
    assert not time.set_limit(Limit(30, 50, {"in": 0}))
    assert time.set_limit(Limit(math.inf, 50, {"in": 0}))
    time.apply_pending_limit(read_to(0))
    assert time.advance(next_record_ms=45) == 45  # the next record is first
    assert time.advance() == 50


def test_nothing_is_due_before_a_record_that_could_still_come() -> None:
    time = StreamTime({"time": b"7"}, internal=True)
    assert (time.cap_due_time(5), time.cap_due_time(9)) == (5, 7)
    assert StreamTime({}, internal=False).cap_due_time(9) == 9


def test_time_goes_on_with_the_clock_after_a_pause() -> None:
    time = StreamTime({}, internal=False)
    assert time.compute_idle_deadline(20, idle_ms=30) == math.inf
    time.note_arrival(1_000)
    time.observe_records([10])
    assert time.compute_idle_deadline(20, idle_ms=30) == 1_030
    assert time.compute_idle_deadline(50, idle_ms=30) == 1_040
    time.follow_clock(1_040)
    assert time.seen_ms == 50
    assert time.compute_idle_deadline(55, idle_ms=30) == 1_045  # no second pause


def test_the_clock_does_not_add_what_a_task_has_followed_already() -> None:
    time = StreamTime({}, internal=False)
    time.note_arrival(1_000)
    time.observe_records([1_000])
    time.seen_ms = 1_030
    time.note_followed(30, clock_ms=1_035)
    time.follow_clock(1_050)
    assert time.seen_ms == 1_050
    time.seen_ms = 9_000  # other tasks replay, and are much faster than the clock
    time.note_followed(7_950, clock_ms=1_060)
    time.follow_clock(1_070)
    assert time.seen_ms == 9_010


def test_a_new_owner_continues() -> None:
    time = StreamTime({"time": b"7", "seen": b"12"}, internal=True)
    assert time.advance() == 7
    time.set_limit(Limit(math.inf, -1, {}, latest_ms=12))
    time.apply_pending_limit(read_to(0))
    assert time.advance() == 12


def test_nothing_is_due_before_a_record_that_was_left_in_log_order() -> None:
    """It processed records behind internal topics as they came. So it may have seen later ones."""
    time = StreamTime({"time": b"7", "seen": b"90"}, internal=True)
    time.set_limit(Limit(50, 90, {}))
    time.apply_pending_limit(read_to(0))
    assert time.advance(next_record_ms=20) == 20
    assert time.advance() == 50


async def test_a_task_that_is_behind_holds_the_time_back(app: RedBroker) -> None:
    """One partition is at 1000, the other is still working on a record of 50."""
    free = asyncio.Event()

    async def slowly(value: dict[str, Any]) -> Any:
        if value["at"] == 50:
            await free.wait()
        return value

    def count(value: Any, ctx: KeyContext) -> None:
        ctx.state = (ctx.state or 0) + 1
        ctx.set_timer(100)

    def end(key: str, ctx: KeyContext) -> None:
        ctx.forward(ctx.state)

    orders = app.stream("orders", partitions=2, timestamp=lambda order: int(order["at"]))
    orders.map_async(slowly).group_by(lambda order: order["user"]).process(count, on_timer=end, store="counts").to(
        "out"
    )
    async with app.test() as t:
        await app.topics["orders"].send({"user": "u", "at": 50}, partition=0)
        for at in (10, 20, 1000):
            await app.topics["orders"].send({"user": "u" if at < 100 else "v", "at": at}, partition=1)
        await until(lambda: records_in(t.engine, "test-repartition-1"))
        assert instance_of(app).streams is not None
        await until_called(instance_of(app).streams._upstream, "refresh", 5)
        assert await t.records("out") == []
        free.set()
        await t.settle()
        found = {record.key: orjson.loads(record.value) for record in await t.records("out")}
        assert found == {b"u": 3, b"v": 1}
