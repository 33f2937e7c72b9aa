"""A worker, and a sender, with RedBroker's job queue. `jobs.py` runs both."""

import asyncio
import json
import os
import signal
import sys
import time
from array import array
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import uvloop

from redbroker import RedBroker

SEND_AT_ONCE = 500


def declare(app: RedBroker, file: str, concurrency: int, own_process: bool) -> Callable[..., Awaitable[Any]]:
    """Declare a queue with a worker, or with a function in child processes. Returns what sends a job."""
    delays = os.open(file, os.O_WRONLY | os.O_APPEND)

    async def handle(sent_ns: int) -> None:
        os.write(delays, (time.time_ns() - sent_ns).to_bytes(8, "little", signed=True))

    def handle_plain(sent_ns: int) -> None:
        os.write(delays, (time.time_ns() - sent_ns).to_bytes(8, "little", signed=True))

    if own_process:
        return app.queue("children", concurrency=concurrency).function(own_process=True)(handle_plain).send
    queue = app.queue("jobs", value=int, partitions=1)
    queue.worker(concurrency=concurrency)(handle)
    return queue.send


async def work(app: RedBroker) -> None:
    """Handle jobs until SIGTERM."""
    ended = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, ended.set)
    async with app:
        await ended.wait()


async def send(app: RedBroker, send_job: Callable[[int], Awaitable[Any]], count: int, rate: int) -> None:
    """Send jobs at a rate, or as fast as possible (0)."""
    async with app.sending():
        if not rate:
            for first in range(0, count, SEND_AT_ONCE):
                some = range(min(SEND_AT_ONCE, count - first))
                await asyncio.gather(*(send_job(time.time_ns()) for _ in some))
            return
        due_s = time.perf_counter()
        for _ in range(count):
            await send_job(time.time_ns())
            due_s += 1 / rate
            await asyncio.sleep(max(0.0, due_s - time.perf_counter()))


async def wait_for_results(app: RedBroker, send_job: Callable[..., Awaitable[Any]], count: int) -> bytes:
    """Send one job after another. Returns the times until their results."""
    waits = array("q")
    async with app.sending():
        for _ in range(count):
            await asyncio.sleep(0.01)
            sent_ns = time.time_ns()
            await (await send_job(sent_ns, result=True)).result(timeout_s=10)
            waits.append(time.time_ns() - sent_ns)
    return waits.tobytes()


async def main(
    what: str,
    storage: str,
    file: str,
    concurrency: int,
    count: int = 0,
    rate: int = 0,
    own_process: bool = False,
    results: int = 0,
    waits: str = "",
) -> None:
    """Run one of both."""
    app = RedBroker(storage)
    send_job = declare(app, file, concurrency, own_process)
    await (work(app) if what == "work" else send(app, send_job, count, rate))
    if results and waits:
        await asyncio.to_thread(Path(waits).write_bytes, await wait_for_results(app, send_job, results))


if __name__ == "__main__":
    uvloop.run(main(**json.loads(sys.argv[1])))
