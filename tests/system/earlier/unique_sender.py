"""Sends jobs with unique keys, with either release, and prints what was new: `python -m … URL STEP...`."""

import asyncio
import sys
from typing import Any

from redbroker import RedBroker

FUNCTIONS = ("bill", "mail")


async def main(url: str, *steps: str) -> None:
    """For each function in `steps`, send a job and open a set. The step `run` runs all jobs instead."""
    app = RedBroker(url)
    queue = app.queue("tasks")
    functions: dict[str, Any] = {name: queue.function(name=name)(lambda: print("ran\n", end="")) for name in FUNCTIONS}
    if steps == ("run",):
        async with app:
            while app.health()["queues"][0]["handled"] < len(FUNCTIONS):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        return
    async with app.sending():
        for name in steps:
            job = await functions[name].options(unique="order-1").send()
            async with functions[name].options(unique="order-1").open_set() as job_set:
                await job_set.add(functions[name].options(delay="1h"))
            print(job.is_new, job_set.is_new)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
