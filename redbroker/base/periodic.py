"""Runs periodic work so that an error ends only one round, and never the task.

A `KafkaError` is expected, because Redis or a broker can be away, which its connection logs. Any other error is a
fault, and is logged with its traceback.

The tasks of a process wake together, at ticks. In an idle process, each wake-up costs more than the work that follows
it, because the caches of the processor are cold.

`repeat` is not for work whose error must end its runner, command or process, such as the renewal of a job's lock.
"""

import asyncio
import inspect
import logging
import math
from collections.abc import Awaitable, Callable
from typing import NoReturn

from redbroker.base.background import wait_for_event
from redbroker.base.backoff import Backoff
from redbroker.base.errors import KafkaError

log = logging.getLogger(__name__)

TICK_S = 0.25
EARLY_S = 0.002
"""A timer can run so much too early. The time then counts as the tick for which it was set."""
FAULT_DELAY_S = 1.0
"""The delay after a fault, so that a round which always fails cannot keep the event loop busy."""
REMINDER_S = 60.0
"""The faults of one task are logged at most once in this time."""

Work = Callable[[], object]
"""Does one round. It can be synchronous or asynchronous."""


async def repeat(
    name: str,
    work: Work,
    interval_s: float | Callable[[], float],
    *,
    first_s: float | None = None,
    wake_up: asyncio.Event | None = None,
) -> NoReturn:
    """Call `work` again and again, until the task is cancelled.

    name        names the work in the log, as the subject of a sentence: "The check of the memory"
    interval_s  the delay before each round, or a function that returns it. It ends at a tick
    first_s     another delay before the first round; with 0, there is none
    wake_up     ends the delay when it is set. It is cleared before each round
    """

    async def wait() -> None:
        nonlocal first_s
        if first_s is None:
            delay_s = shorten_to_tick(interval_s() if callable(interval_s) else interval_s)
        else:
            delay_s = first_s
            first_s = None
            if delay_s == 0:
                return
        if wake_up is None:
            await asyncio.sleep(delay_s)
        else:
            await wait_for_event(wake_up, delay_s)
            wake_up.clear()

    await repeat_after(name, work, wait)


async def repeat_after(name: str, work: Work, wait: Callable[[], Awaitable[object]]) -> NoReturn:
    """Call `wait` and then `work`, again and again, until the task is cancelled. For work without a plain interval."""

    async def wait_and_work() -> None:
        await wait()
        await _run_round(name, work)

    await keep_running(name, wait_and_work)


async def keep_running(name: str, step: Callable[[], Awaitable[object]]) -> NoReturn:
    """Await `step` again and again, until the task is cancelled. For work that waits by itself.

    Each error counts as a fault, also a `KafkaError`: the step may have raised it before its wait.
    """
    loop = asyncio.get_running_loop()
    logged_s = -math.inf
    backoff = Backoff(FAULT_DELAY_S)
    while True:
        try:
            await step()
        except Exception:
            if loop.time() - logged_s >= REMINDER_S:
                logged_s = loop.time()
                log.exception("%s has failed unexpectedly, and will be repeated.", name)
            await backoff.sleep()


async def _run_round(name: str, work: Work) -> None:
    try:
        result = work()
        if inspect.isawaitable(result):
            await result
    except KafkaError as error:
        log.debug("%s has failed, and will be repeated: %s", name, error)


def shorten_to_tick(delay_s: float) -> float:
    """Return the delay until the last multiple of `TICK_S` within `delay_s`. A delay below `TICK_S` stays as it is."""
    if delay_s < TICK_S:
        return delay_s
    now_s = asyncio.get_running_loop().time()
    past_tick_s = (now_s + delay_s + EARLY_S) % TICK_S - EARLY_S
    return delay_s - past_tick_s


async def sleep_to_tick(delay_s: float) -> None:
    """Sleep for `delay_s`, or for up to `TICK_S` less, so that other loops wake at the same time."""
    await asyncio.sleep(shorten_to_tick(delay_s))
