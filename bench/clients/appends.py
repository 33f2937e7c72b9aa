"""Appends batches with one record through the engine, with acks=all. Each caller waits for its own result.

It calls `Log.append` as the broker does. Measures appends per second. Each offset must be returned exactly once.
"""

import asyncio
import time
from typing import Any

from bench.clients import PARTITIONS, run
from bench.frames import record_batch
from redbroker.engine.log.log import Append, Appended
from redbroker.settings.config import Settings
from tests.support.any_release import open_engine

CALLERS = 32
WARM_UP_SECONDS = 0.5


async def appends(storage: str, seconds: float, record_bytes: int) -> dict[str, Any]:
    """Run the callers for a warm-up and for the measurement."""
    async with open_engine(Settings.load(storage_url=storage)) as engine:
        topic = await engine.topics.create("appends", PARTITIONS)
        batch = record_batch(b"x" * record_bytes, 1)
        done = 0
        ends = [0] * PARTITIONS
        stopping = False

        async def caller(partition: int) -> None:
            nonlocal done
            entries = [Append.of(topic, partition, batch)]
            while not stopping:
                (answer,) = await engine.log.append(entries, acks=-1, timeout_ms=30_000)
                if not isinstance(answer, Appended):
                    raise answer
                ends[partition] = max(ends[partition], answer.base_offset + 1)
                done += 1

        tasks = [asyncio.create_task(caller(number % PARTITIONS)) for number in range(CALLERS)]
        await asyncio.sleep(WARM_UP_SECONDS)
        before = done
        started = time.perf_counter()
        cpu = time.process_time()
        await asyncio.sleep(seconds)
        counted = done - before
        window = time.perf_counter() - started
        cpu_s = time.process_time() - cpu
        stopping = True
        await asyncio.gather(*tasks)
        if sum(ends) != done:
            raise AssertionError(f"{done} appends answered, {sum(ends)} records stored")
        return {"appends_per_s": counted / window, "cpu_us": cpu_s / counted * 1e6, "served": done}


if __name__ == "__main__":
    run(appends)
