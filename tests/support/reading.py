"""What tests of the SDK's consumers share: a topic with records, and a reader."""

import asyncio
from typing import Any

from redbroker import Connection, Consumer
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import ConsumerRecord, TopicPartition
from redbroker.engine.log.log import Append
from redbroker.engine.metadata.topic import Topic
from redbroker.wire.records import Record, build_batch

FIRST = TopicPartition("orders", 0)


async def append(
    connection: Connection, topic: Topic, *values: bytes, partition: int = 0, at_ms: int = 1_000, **fields: Any
) -> None:
    records = [Record(place, at_ms + place, None, value) for place, value in enumerate(values)]
    batch = build_batch(records, **fields)
    entry = Append.of(topic, partition, batch)
    for _ in range(100):
        [answer] = await connection.engine.log.append([entry], acks=1, timeout_ms=5_000)
        if not (isinstance(answer, KafkaError) and answer.code is ErrorCode.NOT_LEADER_OR_FOLLOWER):
            break
        await asyncio.sleep(0.05)  # not connected to the restarted server yet; nothing was appended
    assert not isinstance(answer, KafkaError), answer


async def orders(connection: Connection, *values: bytes, partitions: int = 1) -> Topic:
    topic = await connection.engine.topics.create("orders", partitions)
    if values:
        await append(connection, topic, *values)
    return topic


def reader(connection: Connection, *topics: str, **settings: Any) -> Consumer:
    return Consumer(*topics, storage=connection, **{"auto_offset_reset": "earliest", **settings})


async def records(consumer: Consumer, count: int, timeout_s: float = 10) -> list[ConsumerRecord]:
    found: list[ConsumerRecord] = []
    async with asyncio.timeout(timeout_s):
        while len(found) < count:
            found += await consumer.getmany(count - len(found))
    return found


async def values(consumer: Consumer, count: int, timeout_s: float = 10) -> list[Any]:
    found = await records(consumer, count, timeout_s)
    return [record.value for record in found]


async def committed(connection: Connection, group: str) -> dict[TopicPartition, int]:
    return {partition: each.offset for partition, each in (await connection.engine.offsets.fetch(group)).items()}
