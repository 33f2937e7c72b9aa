"""Measures a million delayed jobs: the memory of each, and when jobs start that become due beside them."""

from __future__ import annotations

import asyncio
import time
from typing import Any

import uvloop

from bench.clients import percentile, run
from redbroker.engine import Engine
from redbroker.engine.shares.delayed import new_id
from redbroker.engine.shares.reader import ShareReader, ShareRules
from redbroker.engine.shares.shares import Acknowledgement, ShareLimits
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch, iter_records

WAITING, SOON = 1_000_000, 2_000
FIRST_S, SPREAD_S = 1.0, 4.0
VALUE = b'{"to": "ann@example.org", "template": "welcome", "language": "en"}'
AT_ONCE = 2_000


async def delayed(storage: str) -> dict[str, Any]:
    """Run the benchmark; see the module."""
    limits = ShareLimits()
    async with Engine.open(Settings(storage_url=storage)) as engine:
        topic = await engine.topics.create("jobs", 1)

        async def add(due_ms: int, value: bytes) -> None:
            batch = build_batch([Record(0, due_ms, None, value)])
            await engine.delayed.add(topic, 0, "jobs", batch, due_ms, id=new_id())

        async def used() -> int:
            info = await engine.storage.call(b"jobs", "INFO", "memory")
            return int(info.partition(b"used_memory:")[2].split()[0])

        before, tomorrow_ms = await used(), int(time.time() * 1000) + 86_400_000
        for first in range(0, WAITING, AT_ONCE):
            await asyncio.gather(*(add(tomorrow_ms + first + each, VALUE) for each in range(AT_ONCE)))
        nbytes = (await used() - before) / WAITING

        partitions = [(topic, 0)]
        reader = ShareReader(
            engine.shares, engine.log, "jobs", "ann", lambda: ShareRules(limits), lambda *_: None, keep=True
        )
        await reader.read(partitions, max_records=1, max_bytes=1)
        began_ms = int((time.time() + FIRST_S) * 1000)
        dues = [began_ms + int(number * SPREAD_S * 1000 / SOON) for number in range(SOON)]
        await asyncio.gather(*(add(due_ms, b"%d" % due_ms) for due_ms in dues))
        late: list[float] = []
        share = engine.shares.of(topic, 0, "jobs")
        while len(late) < SOON:
            [delivery] = await reader.read(partitions, max_records=1000, max_bytes=1 << 20)
            now_ms = time.time() * 1000
            for stored in delivery.batches:  # type: ignore[union-attr]
                late += [now_ms - int(record.value or 0) for record in iter_records(stored.batch)]
            if done := [Acknowledgement("accept", *each[:2]) for each in delivery.ranges]:  # type: ignore[union-attr]
                await share.acknowledge("ann", limits, done)
            else:
                await reader.wait(partitions, 1.0)
        size = len(build_batch([Record(0, tomorrow_ms, None, VALUE)]))
        return {"delayed_bytes": nbytes / size, "delayed_p99": percentile(late, 0.99), "cpu_us": 0, "served": WAITING}


if __name__ == "__main__":
    run(lambda **about: uvloop.run(delayed(**about)))
