"""The same jobs with RedBroker and with other queues on Redis. Each has a module, which passes its calls to `measure`.

One process first sends a backlog, and then runs it. A job returns its number. All queues acknowledge a job after it has
run, send and run `CONCURRENCY` jobs at once, and log nothing for a job. Other settings are their defaults.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import Any

CONCURRENCY = 32
WARM_UP = 100
SERIAL_JOBS = 400
SECONDS_MAX = 60


class Calls:
    """When each job has begun, and the CPU time after the warm-up. Jobs in threads may use it, too."""

    def __init__(self) -> None:
        self.times_s: list[float] = []
        self.warm_cpu_s = 0.0

    def note(self, number: int) -> int:
        """Do the work of a job, and return its result."""
        self.times_s.append(time.perf_counter())
        if number == WARM_UP:
            self.warm_cpu_s = time.process_time()
        return number


async def time_sending(send: Callable[[int], Awaitable[Any]], numbers: range, senders: int) -> dict[str, float]:
    """Send a job for each number, from so many tasks. Return the rate, and the CPU time per job."""
    unsent = iter(numbers)

    async def send_unsent() -> None:
        for number in unsent:
            await send(number)

    began_s = time.perf_counter()
    began_cpu_s = time.process_time()
    await asyncio.gather(*(send_unsent() for _ in range(senders)))
    return summarize(len(numbers), began_s, began_cpu_s)


def summarize(count: int, began_s: float, began_cpu_s: float) -> dict[str, float]:
    """Return the rate of jobs that have just ended, and the CPU time of this process per job."""
    took_s = time.perf_counter() - began_s
    cpu_s = time.process_time() - began_cpu_s
    return {"jobs_per_s": count / took_s, "cpu_us": cpu_s / count * 1e6}


async def measure(
    calls: Calls,
    count: int,
    *,
    send: Callable[[int], Awaitable[Any]],
    work: Callable[[], AbstractAsyncContextManager[Any]],
    wait_for_result: Callable[[Any], Awaitable[Any]] | None,
) -> dict[str, dict[str, float]]:
    """Send `count` jobs and run them. Return the figures of `send_serial`, `send` and `run`.

    send             sends the job with a number, and returns when Redis has it
    work             runs jobs during its block
    wait_for_result  gets what `send` has returned. If it is set, running ends when the last job's result is read
    """
    last_number = count - 1
    serial_end = WARM_UP + SERIAL_JOBS
    async with asyncio.timeout(SECONDS_MAX):
        await time_sending(send, range(WARM_UP), CONCURRENCY)
        serial = await time_sending(send, range(WARM_UP, serial_end), senders=1)
        concurrent = await time_sending(send, range(serial_end, last_number), CONCURRENCY)
        last_job = await send(last_number)
        async with work():
            while len(calls.times_s) < count:  # noqa: ASYNC110 - some jobs run in threads
                await asyncio.sleep(0.005)
            if wait_for_result is not None and await wait_for_result(last_job) != last_number:
                raise AssertionError("the last job has a wrong result")
            running = summarize(count - WARM_UP, calls.times_s[WARM_UP], calls.warm_cpu_s)
    return {"send_serial": serial, "send": concurrent, "run": running}
