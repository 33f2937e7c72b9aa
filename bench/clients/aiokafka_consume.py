"""The same as `sdk_consume.py` with aiokafka. Its limits per fetch are large."""

import contextlib
from collections.abc import AsyncIterator
from functools import partial

from aiokafka import AIOKafkaConsumer, TopicPartition

from bench.clients import PARTITIONS, run
from bench.clients.sdk_consume import Opened, read_twice

FETCH = {"fetch_max_bytes": 64 << 20, "max_partition_fetch_bytes": 16 << 20}


@contextlib.asynccontextmanager
async def aiokafka(bootstrap: str, topic: str) -> AsyncIterator[Opened]:
    """Open aiokafka's consumer."""

    async def getmany() -> int:
        return sum(map(len, (await consumer.getmany(timeout_ms=1_000, max_records=10_000)).values()))

    async with AIOKafkaConsumer(bootstrap_servers=bootstrap, auto_offset_reset="earliest", **FETCH) as consumer:
        consumer.assign([TopicPartition(topic, number) for number in range(PARTITIONS)])
        yield consumer, getmany


if __name__ == "__main__":
    run(partial(read_twice, aiokafka))
