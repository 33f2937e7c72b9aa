"""The jobs with SAQ. It keeps each result, unless the job has `ttl=-1`."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

from saq import Queue, Worker

from bench.clients import run
from bench.clients.queues import CONCURRENCY, Calls, measure


async def main(storage: str, count: int, results: bool) -> dict[str, Any]:
    """Measure, with or without results."""
    calls = Calls()
    queue = Queue.from_url(storage, max_concurrent_ops=CONCURRENCY)
    options = {} if results else {"ttl": -1}

    async def handle(_context: Any, *, number: int) -> int:
        return calls.note(number)

    async def send(number: int) -> Any:
        return await queue.enqueue("handle", number=number, **options)

    @contextlib.asynccontextmanager
    async def work() -> AsyncIterator[None]:
        worker = Worker(queue, functions=[("handle", handle)], concurrency=CONCURRENCY)
        working = asyncio.create_task(worker.start())
        try:
            yield
        finally:
            worker.event.set()
            await working

    async def wait_for_result(job: Any) -> Any:
        await job.refresh()
        while not job.completed:
            await asyncio.sleep(0.005)
            await job.refresh()
        return job.result

    # This puts off the next sweep. One at the start of the worker would abort jobs that it has just taken.
    await queue.sweep()
    try:
        return await measure(calls, count, send=send, work=work, wait_for_result=wait_for_result if results else None)
    finally:
        await queue.disconnect()


if __name__ == "__main__":
    run(main)
