"""Appends small batches through the engine, without a broker. Many callers wait for their own result.

It calls `Log.append` as the broker does, with one record per call. Measures appends per second, and the median time of
a call. Each offset must be returned exactly once.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Any

import uvloop

from bench.clients import PARTITIONS, percentile, run
from bench.frames import one_record_batch
from redbroker.engine import Engine
from redbroker.engine.log.log import Append, Appended
from redbroker.engine.metadata.topic import Topic
from redbroker.settings.config import Settings

WARM_UP_SECONDS = 0.5

#: Appends a batch to a partition, and returns its offset.
Appender = Callable[[int], Awaitable[int]]


def through_log(engine: Engine, topic: Topic, batch: bytes) -> Appender:
    """Append as the broker does."""
    entries = [[Append.of(topic, number, batch)] for number in range(PARTITIONS)]

    async def append(partition: int) -> int:
        (answer,) = await engine.log.append(entries[partition], acks=-1, timeout_ms=30_000)
        if not isinstance(answer, Appended):
            raise answer
        return answer.base_offset

    return append


async def load(url: str, callers: int, seconds: float, record_bytes: int) -> dict[str, Any]:
    """Run the callers for a warm-up and for the measurement."""
    async with Engine.open(Settings.load(storage_url=url)) as engine:
        topic = await engine.topics.create("appends", PARTITIONS)
        append = through_log(engine, topic, one_record_batch(b"x" * record_bytes))
        done, ends, took, stopping = 0, [0] * PARTITIONS, [], False

        async def caller(partition: int) -> None:
            nonlocal done
            while not stopping:
                began = time.perf_counter()
                ends[partition] = max(ends[partition], await append(partition) + 1)
                took.append(time.perf_counter() - began)
                done += 1

        tasks = [asyncio.create_task(caller(number % PARTITIONS)) for number in range(callers)]
        await asyncio.sleep(WARM_UP_SECONDS)
        before, started, cpu = done, time.perf_counter(), time.process_time()
        await asyncio.sleep(seconds)
        counted, window, cpu_s = done - before, time.perf_counter() - started, time.process_time() - cpu
        stopping = True
        await asyncio.gather(*tasks)
        if sum(ends) != done:
            raise AssertionError(f"{done} appends answered, {sum(ends)} records stored")
        p50_ms = percentile(took[before : before + counted], 0.5) * 1e3
        return {"appends_per_s": counted / window, "p50_ms": p50_ms, "cpu_us": cpu_s / counted * 1e6, "served": done}


def appends(**arguments: Any) -> dict[str, Any]:
    """Run the benchmark; see the module."""
    return uvloop.run(load(**arguments))


if __name__ == "__main__":
    run(appends)
