"""Compares how fast jobs with options are sent with how fast plain jobs are.

There are many short turns, so that other work on the machine affects all in the same way. The first round is the
warm-up. The results are medians of the rounds.
"""

import asyncio
import gc
import statistics
import time
from typing import Any

from bench.clients import run
from redbroker import RedBroker

ROUNDS = 3
JOBS = 2_000
AT_ONCE = 200
KINDS = ("plain", "result", "unique", "delay", "result-unique")
"""Each names the options of its jobs."""


async def time_sends(storage: str, name: str, kind: str) -> float:
    """Send jobs of one of `KINDS` to a new queue, and return the seconds."""
    app = RedBroker(storage)

    @app.queue(name).function(result="result" in kind)
    async def echo(number: int) -> int:
        return number

    def send(number: int) -> Any:
        unique = f"job-{number}" if "unique" in kind else None
        delay = "1h" if "delay" in kind else None
        return echo.options(unique=unique, delay=delay).send(number)

    gc.collect()
    gc.freeze()  # as `app.run` does
    async with app.sending():
        await send(-1)
        began_s = time.perf_counter()
        for first in range(0, JOBS, AT_ONCE):
            await asyncio.gather(*map(send, range(first, first + AT_ONCE)))
        return time.perf_counter() - began_s


async def compare(storage: str) -> dict[str, Any]:
    """Return the rate of each of `KINDS` as a share of the plain rate, and the lowest share with one option."""
    rounds = []
    for number in range(ROUNDS + 1):
        seconds = {}
        for kind in KINDS:
            seconds[kind] = await time_sends(storage, f"{kind}-{number}", kind)
        rounds.append(seconds)
    shares = {kind: statistics.median(seconds["plain"] / seconds[kind] for seconds in rounds[1:]) for kind in KINDS}
    return {**shares, "one_option": min(shares["result"], shares["unique"], shares["delay"])}


if __name__ == "__main__":
    run(compare)
