"""Consumes a topic from the beginning with the SDK, without a group.

Measures records per second with `getmany` and with `async for`, from the first record to the last.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any

from bench.clients import run
from redbroker import Consumer

SECONDS_MAX = 60.0

Opened = tuple[Any, Callable[[], Awaitable[int]]]
"""A consumer, and a function that calls its `getmany` and returns the number of records."""


@contextlib.asynccontextmanager
async def sdk(storage: str, topic: str) -> AsyncIterator[Opened]:
    """Open the SDK's consumer."""

    async def getmany() -> int:
        return len(await consumer.getmany(10_000))

    async with Consumer(topic, storage=storage, auto_offset_reset="earliest") as consumer:
        yield consumer, getmany


async def read_twice(opened: Callable[[str, str], Any], at: str, topic: str, records: int) -> dict[str, Any]:
    """Read all records in both ways, each time with a new consumer."""
    async with asyncio.timeout(SECONDS_MAX), opened(at, topic) as (consumer, getmany):
        await anext(consumer)
        started = time.perf_counter()
        cpu = time.process_time()
        seen = 1
        while seen < records:
            seen += await getmany()
        many_s = time.perf_counter() - started
        cpu_s = time.process_time() - cpu
    async with asyncio.timeout(SECONDS_MAX), opened(at, topic) as (consumer, _):
        await anext(consumer)
        started = time.perf_counter()
        seen = 1
        async for _ in consumer:
            seen += 1
            if seen == records:
                break
        one_s = time.perf_counter() - started
    return {
        "records_per_s": records / many_s,
        "async_for_per_s": records / one_s,
        "cpu_us": cpu_s / records * 1e6,
        "served": 2 * records,
    }


if __name__ == "__main__":
    run(partial(read_twice, sdk))
