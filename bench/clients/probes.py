"""Measures how much slower writers are while the high watermark is confirmed for a waiting reader. It uses no broker.

Writers append with acks=1 to two topics. In one of them, readers get a record when a replica has it. The other needs
only one copy (`min.insync.replicas=1`), so nothing must be confirmed. The same reader waits at the end of each topic.
For `cost` and `cost_in_cpu`, see `turns.py`. Only the second one has a target, because other work on the machine
affects it less.
"""

from __future__ import annotations

import asyncio
from typing import Any

import uvloop

from bench.clients import PARTITIONS, run
from bench.clients.turns import Cost, compare, turn
from bench.frames import one_record_batch
from redbroker.engine import Engine
from redbroker.engine.log.log import Read, ReadResult
from redbroker.engine.metadata.topic import Topic
from redbroker.settings.config import Settings

MORE_THAN_COMES = 1 << 50
READ_BYTES = 1 << 20


async def watch(engine: Engine, topic: Topic) -> None:
    """A reader of all partitions that waits at the end, until its timeout."""
    while True:
        ends = await engine.log.bounds([(topic, partition) for partition in range(PARTITIONS)])
        reads = [Read(topic, number, end.high_watermark, READ_BYTES) for number, end in enumerate(ends)]  # type: ignore[union-attr]
        found = await engine.log.read(reads, max_bytes=1)
        pairs = [(read, each) for read, each in zip(reads, found, strict=True) if isinstance(each, ReadResult)]
        await engine.log.wait(pairs, MORE_THAN_COMES, 0.5)


async def watched(engine: Engine, topic: Topic, callers: int, seconds: float, batch: bytes) -> Cost:
    """A turn while a reader waits."""
    reader = asyncio.create_task(watch(engine, topic))
    cost = await turn(engine, topic, callers, seconds, batch, acks=1)
    if reader.done():
        reader.result()
    reader.cancel()
    return cost


async def load(url: str, callers: int, seconds: float, record_bytes: int) -> dict[str, Any]:
    """Run all turns."""
    async with Engine.open(Settings.load(storage_url=url)) as engine:
        proved = await engine.topics.create("proved", PARTITIONS)
        plain = await engine.topics.create("plain", PARTITIONS, {"min.insync.replicas": "1"})
        if (engine.durability.copies(proved, 0), engine.durability.copies(plain, 0)) != (2, 1):
            raise AssertionError("one replica is needed, in step from the start")
        batch = one_record_batch(b"x" * record_bytes)
        return await compare(
            lambda: watched(engine, proved, callers, seconds, batch),
            lambda: watched(engine, plain, callers, seconds, batch),
        )


def probes(**arguments: Any) -> dict[str, Any]:
    """Run the benchmark; see the module."""
    return uvloop.run(load(**arguments))


if __name__ == "__main__":
    run(probes)
