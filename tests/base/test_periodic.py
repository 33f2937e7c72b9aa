"""An error ends one round of periodic work, and never the task. Tasks wake together, and never late."""

import asyncio
import inspect
import logging
import random

import pytest

from redbroker.base import periodic
from redbroker.base.background import cancel_and_wait
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.periodic import EARLY_S, TICK_S, repeat, repeat_after, shorten_to_tick, sleep_to_tick
from tests import conftest

pytestmark = pytest.mark.virtual_time


class Rounds:
    """Work that notes when it runs, and then raises `error`."""

    def __init__(self, error: Exception | None = None) -> None:
        self.times_s: list[float] = []
        self._error = error
        self._now_s = asyncio.get_running_loop().time
        self._began_s = self._now_s()

    async def __call__(self) -> None:
        self.times_s.append(self._now_s() - self._began_s)
        if self._error:
            raise self._error


async def run_for(seconds: float, loop) -> None:
    task = asyncio.create_task(loop)
    await asyncio.sleep(seconds)
    assert not task.done()
    await cancel_and_wait(task)
    assert task.cancelled()


@pytest.mark.parametrize(("first_s", "expected_s"), [(None, [10, 20]), (0, [0, 10, 20]), (3, [3, 13, 23])])
async def test_rounds_come_at_their_interval(first_s: float | None, expected_s: list[float]) -> None:
    rounds = Rounds()
    await run_for(25, repeat("The work", rounds, 10, first_s=first_s))
    assert rounds.times_s == pytest.approx(expected_s, abs=TICK_S)


async def test_a_wake_up_causes_one_round() -> None:
    rounds = Rounds()
    wake_up = asyncio.Event()
    asyncio.get_running_loop().call_later(2, wake_up.set)
    await run_for(15, repeat("The work", rounds, lambda: 10, wake_up=wake_up))
    assert rounds.times_s == pytest.approx([2, 12], abs=TICK_S)


async def test_an_outage_neither_delays_the_rounds_nor_warns(caplog: pytest.LogCaptureFixture) -> None:
    rounds = Rounds(KafkaError(ErrorCode.REQUEST_TIMED_OUT, "Redis is away."))
    await run_for(25, repeat("The work", rounds, 10))
    assert rounds.times_s == pytest.approx([10, 20], abs=TICK_S)
    assert not [record for record in caplog.records if record.levelno > logging.DEBUG]


@pytest.mark.periodic_fault
async def test_a_fault_is_logged_once_a_minute_and_the_rounds_go_on(caplog: pytest.LogCaptureFixture) -> None:
    rounds = Rounds(ZeroDivisionError())
    await run_for(100, repeat("The work", rounds, 10))
    assert len(rounds.times_s) == 9
    assert caplog.messages == ["The work has failed unexpectedly, and will be repeated."] * 2
    assert "ZeroDivisionError" in caplog.text


@pytest.mark.periodic_fault
async def test_a_wait_that_always_fails_leaves_time_for_other_tasks(caplog: pytest.LogCaptureFixture) -> None:
    waits = Rounds(KafkaError(ErrorCode.REQUEST_TIMED_OUT, "Redis is away."))
    await run_for(4.5, repeat_after("The work", lambda: None, waits))
    assert len(waits.times_s) == 5
    assert "Redis is away." in caplog.text


async def test_loops_that_begin_at_any_time_wake_together_and_are_never_late() -> None:
    now_s = asyncio.get_running_loop().time
    draw = random.Random(1)
    wake_times_ms = set[int]()

    async def keep_sleeping(interval_s: float) -> None:
        await asyncio.sleep(draw.random())
        for _ in range(int(10 / interval_s)):
            began_s = now_s()
            await sleep_to_tick(interval_s)
            assert interval_s - TICK_S <= now_s() - began_s <= interval_s + EARLY_S
            wake_times_ms.add(round(now_s() * 1000))

    await asyncio.gather(*(keep_sleeping(draw.uniform(TICK_S, 2)) for _ in range(50)))
    assert len(wake_times_ms) <= 11 / TICK_S + 1


async def test_a_timer_that_runs_early_does_not_wake_twice_for_one_tick() -> None:
    await sleep_to_tick(TICK_S)
    await asyncio.sleep(TICK_S - 0.001)
    assert shorten_to_tick(TICK_S) == pytest.approx(TICK_S + 0.001, abs=1e-4)


async def test_a_delay_below_a_tick_stays_as_it_is() -> None:
    assert shorten_to_tick(0.02) == 0.02


def test_a_fault_fails_a_test_that_only_takes_caplog(
    request: pytest.FixtureRequest, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(periodic.log, "filters", [])  # hides the fault from the check of this test itself
    check = inspect.unwrap(conftest.no_fault_in_periodic_work)(request)
    next(check)
    periodic.log.error("The work has failed.", exc_info=ZeroDivisionError())
    with pytest.raises(pytest.fail.Exception, match="ZeroDivisionError"):
        next(check)
    monkeypatch.undo()  # so that this check can remove its filter
