"""A log without the rest of the engine, and one call for an append or a read."""

import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from redbroker.base.errors import KafkaError
from redbroker.engine.log.log import Append, Appended, Log, Read
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.redis.notifications import RedisNotifications
from redbroker.engine.redis.storage import RedisStorage
from redbroker.wire.records import Record, build_batch
from tests.support.servers import Server
from tests.support.storages import opened


@asynccontextmanager
async def log_on(storage: RedisStorage, **options: Any) -> AsyncIterator[Log]:
    """The logs as one worker sees them. `options` are those of `Log`."""
    notifications = RedisNotifications(storage, storage.settings)
    log = Log(storage, notifications, storage.settings, **options)
    try:
        yield log
    finally:
        await log.close()
        await notifications.close()


@asynccontextmanager
async def log_at(server: Any, copies: int = 1, **settings: Any) -> AsyncIterator[Log]:
    """The same with its own storage. With acks=all, it waits for so many copies."""
    async with opened(server.url, **settings) as storage, log_on(storage, copies=lambda topic, slot: copies) as log:
        yield log


def a_topic(name: str = "orders", partitions: int = 4) -> Topic:
    return Topic(name, uuid.uuid4(), partitions, {}, 1_700_000_000_000)


def a_batch(count: int = 1, *, size: int = 20, time: int = 1000, step: int = 1, **producer: Any) -> bytes:
    records = [Record(i, time + i * step, b"key%d" % i, bytes(size), []) for i in range(count)]
    return build_batch(records, **producer)


async def put(log: Log, topic: Topic, batch: bytes, partition: int = 0, acks: int = 1) -> Appended | KafkaError:
    [result] = await log.append([Append.of(topic, partition, batch)], acks=acks, timeout_ms=1000)
    return result


async def get(
    log: Log, topic: Topic, offset: int, max_bytes: int = 1 << 20, partition: int = 0, epoch: int = -1
) -> Any:
    [result] = await log.read([Read(topic, partition, offset, max_bytes, epoch)], max_bytes=max_bytes)
    return result


def calls(server: Server, command: str) -> int:
    """How many calls of a command a server has processed."""
    return int(server.info(f"cmdstat_{command}").partition("calls=")[2].partition(",")[0] or 0)


def with_configs(topic: Topic, configs: dict[str, str]) -> Topic:
    return Topic(topic.name, topic.id, topic.partitions, configs, topic.created_ms)


async def bounds_of(log: Log, topic: Topic, partition: int = 0) -> Any:
    [bounds] = await log.bounds([(topic, partition)])
    return bounds


def a_successor(topic: Topic) -> Topic:
    """A later topic with the same name."""
    return Topic(topic.name, uuid.uuid4(), topic.partitions, {}, topic.created_ms + 1)
