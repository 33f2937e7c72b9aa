"""Compares a job function with a worker whose value has the same fields: the rates of handling and of sending.

There are many short turns, so that other work on the machine affects both in the same way. The first pair is the
warm-up. The results are medians of the pairs.
"""

import asyncio
import gc
import statistics
import time
from dataclasses import dataclass
from typing import Any

from bench.clients import run
from redbroker import RedBroker

TURNS = 30
JOBS = 10_000
AT_ONCE = 500


@dataclass
class Resize:
    """The arguments as a value."""

    image: int
    width: int


async def turn(storage: str, name: str, *, function: bool) -> tuple[float, float]:
    """Send jobs to a new queue, and then handle them. Returns both times."""
    app = RedBroker(storage)
    handled = list[float]()
    done = asyncio.Event()

    def note() -> None:
        handled.append(time.perf_counter())
        if len(handled) == JOBS:
            done.set()

    async def resize(image: int, width: int) -> None:
        note()

    async def work(value: Resize) -> None:
        note()

    if function:
        declared = app.queue(name, concurrency=32).function(resize)
    else:
        queue = app.queue(name, value=Resize)
        queue.worker(concurrency=32)(work)
    gc.collect()
    gc.freeze()  # as `app.run` does
    async with app.sending():
        began = time.perf_counter()
        for first in range(0, JOBS, AT_ONCE):
            images = range(first, first + AT_ONCE)
            await asyncio.gather(*(declared.send(n, 100) if function else queue.send(Resize(n, 100)) for n in images))
        sending = time.perf_counter() - began
    async with app:
        await done.wait()
    return handled[-1] - handled[0], sending


async def compare(storage: str) -> dict[str, Any]:
    """See the module."""
    ratios = []
    for number in range(TURNS + 1):
        order = (True, False) if number % 2 else (False, True)
        took = {each: await turn(storage, f"jobs-{number}-{each}", function=each) for each in order}
        ratios.append([worker / function for worker, function in zip(took[False], took[True], strict=True)])
    handling, sending = map(statistics.median, zip(*ratios[1:], strict=True))
    return {"handling": handling, "sending": sending}


if __name__ == "__main__":
    run(compare)
