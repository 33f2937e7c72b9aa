"""Compares how fast a process runs a backlog of jobs that were sent with options, and one of plain jobs.

The kinds take turns, so that other work on the machine affects them in the same way. The results are medians.
"""

import asyncio
import gc
import statistics
import time
from collections.abc import Callable
from typing import Any

from bench.clients import run
from redbroker import RedBroker

TURNS = 3
JOBS = 4_000
AT_ONCE = 500

Options = Callable[[int], dict[str, Any]]
"""Returns the options of the job with a number."""
OPTIONS: dict[str, Options] = {
    "unique": lambda number: {"unique": f"job-{number}"},
    "delayed": lambda number: {"delay": "1ms"},
    "result": lambda number: {"result": True},
    "result_unique": lambda number: {"result": True, "unique": f"job-{number}"},
}


async def time_backlog(storage: str, queue_name: str, options: Options) -> float:
    """Send jobs to a new queue, and return the seconds that a process then needs to run them."""
    app = RedBroker(storage)
    all_handled = asyncio.Event()
    handled_count = 0

    @app.queue(queue_name, concurrency=32).function()
    async def work(number: int) -> int:
        nonlocal handled_count
        handled_count += 1
        if handled_count == JOBS:
            all_handled.set()
        return number

    async with app.sending():
        for first in range(0, JOBS, AT_ONCE):
            numbers = range(first, first + AT_ONCE)
            await asyncio.gather(*(work.options(**options(number)).send(number) for number in numbers))
    gc.collect()
    gc.freeze()  # as `app.run` does
    async with app:
        began_s = time.perf_counter()
        await all_handled.wait()
        return time.perf_counter() - began_s


async def compare(storage: str) -> dict[str, Any]:
    """Return the rate of each kind of job, as a fraction of the rate of plain jobs."""
    ratios: dict[str, list[float]] = {kind: [] for kind in OPTIONS}
    for turn in range(TURNS):
        plain_s = await time_backlog(storage, f"plain-{turn}", lambda number: {})
        for kind, options in OPTIONS.items():
            kind_s = await time_backlog(storage, f"{kind}-{turn}", options)
            ratios[kind].append(plain_s / kind_s)
    return {kind: statistics.median(values) for kind, values in ratios.items()}


if __name__ == "__main__":
    run(compare)
