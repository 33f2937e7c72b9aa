"""Measures the time that the scripts of share groups need in Redis, with 2,000 records that were locked one by one."""

from __future__ import annotations

import re
from typing import Any

import uvloop

from bench.clients import run
from redbroker.engine import Engine
from redbroker.engine.log.log import Append
from redbroker.engine.shares.shares import Acknowledgement, ShareLimits
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch

LOCKED, CALLS = 2_000, 1_000
LIMITS = ShareLimits(lock_ms=600_000, in_flight_max=2 * LOCKED)


async def locks(storage: str) -> dict[str, Any]:
    """Run the benchmark; see the module."""
    async with Engine.open(Settings(storage_url=storage)) as engine:
        topic = await engine.topics.create("jobs", 1)
        end = LOCKED + CALLS
        batch = build_batch([Record(offset, 1000, None, b"") for offset in range(end)])
        await engine.log.append([Append.of(topic, 0, batch)], acks=1, timeout_ms=10_000)
        share = engine.shares.of(topic, 0, "workers")
        await share.acquire("ann", LIMITS, end=0, most=1, begin=0)

        async def spent() -> tuple[int, int]:
            stats = await engine.storage.call(b"jobs", "INFO", "commandstats")
            found = re.search(rb"cmdstat_evalsha:calls=(\d+),usec=(\d+)", stats)
            assert found is not None
            return int(found[1]), int(found[2])

        async def acquire(count: int) -> None:
            for _ in range(count):
                await share.acquire("ann", LIMITS, end=end, most=1)

        await acquire(LOCKED)
        first = await spent()
        await acquire(CALLS)
        second = await spent()
        for offset in range(0, 2 * CALLS, 2):
            await share.acknowledge("ann", LIMITS, [Acknowledgement("accept", offset, offset)])
        third = await spent()
        return {
            "acquire_ms": (second[1] - first[1]) / (second[0] - first[0]) / 1000,
            "acknowledge_ms": (third[1] - second[1]) / (third[0] - second[0]) / 1000,
            "cpu_us": 0,
            "served": end,
        }


if __name__ == "__main__":
    run(lambda **about: uvloop.run(locks(**about)))
