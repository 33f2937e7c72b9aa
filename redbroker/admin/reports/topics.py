"""Reports about a topic. A list has one item for each partition. They raise UNKNOWN_TOPIC_OR_PARTITION."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from redbroker.admin.reports.applications import applications_with
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.log.offset_ranges import load_resent
from redbroker.settings.kafka_configs.tables import TOPIC_CONFIGS
from redbroker.settings.kafka_configs.values import static_configs

if TYPE_CHECKING:
    from redbroker.admin.reports import Question
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic

COUNT_CALLS_MAX = 200
"""Calls for each partition with transactions. So about 100,000 batches are exact, and the rest counts by offsets."""


async def bounds(engine: Engine, asked: Question) -> list[dict[str, Any]]:
    """The fields of `Bounds`, or {error_code, error_message}."""
    topic = await known_topic(engine, asked)
    return [
        {"error_code": each.code, "error_message": asked.shown(each.message)}
        if isinstance(each, KafkaError)
        else each._asdict()
        for each in await engine.log.bounds([(topic, number) for number in range(topic.partitions)])
    ]


async def counts(engine: Engine, asked: Question) -> list[int]:
    """The number of records in each of the ranges, which are in different partitions."""
    topic = await known_topic(engine, asked)
    require_ranges(topic, asked)
    return await records_in_ranges(engine, topic, asked.ranges)


def require_ranges(topic: Topic, asked: Question) -> None:
    """Raise INVALID_REQUEST unless the ranges are in different partitions of the topic."""
    valid = {number for number, start, _ in asked.ranges if 0 <= number < topic.partitions and start >= 0}
    if len(valid) != len(asked.ranges):
        raise KafkaError(ErrorCode.INVALID_REQUEST, f"Each range must be in another partition of {topic.name}.")


async def records_in_ranges(
    engine: Engine, topic: Topic, ranges: Sequence[tuple[int, int, int]], calls_max: int = COUNT_CALLS_MAX
) -> list[int]:
    """The records that consumers receive in each (partition, start, end). If it cannot be read, its offsets."""
    wanted = [(topic, number, start, max(start, end)) for number, start, end in ranges]
    return [
        end - start if found is None else found.records
        for (_, _, start, end), found in zip(wanted, await engine.status.count(wanted, calls_max), strict=True)
    ]


async def bucket_bytes(engine: Engine, asked: Question) -> list[int] | None:
    """The bytes in the bucket; None if the topic is not tiered. Redis can have the newest of these records, too."""
    topic = await known_topic(engine, asked)
    if not topic.tiered:
        return None
    states = await engine.status.partitions([(topic, number) for number in range(topic.partitions)])
    return [each.bucket_bytes if each else 0 for each in states]


async def partitions(engine: Engine, asked: Question) -> list[dict[str, Any]]:
    """{leader, memory}: the node id of the worker, or None without any, and the bytes in Redis, or None."""
    topic = await known_topic(engine, asked)
    workers = engine.workers
    try:
        sizes: Sequence[int | None] = await engine.log.memory(topic)
    except KafkaError as error:
        if error.retriable:
            raise
        sizes = [None] * topic.partitions  # some providers refuse MEMORY USAGE
    return [
        {
            "leader": workers.leader(topic.name, number, asked.listener).node_id if workers.live() else None,
            "memory": memory,
        }
        for number, memory in enumerate(sizes)
    ]


async def resent(engine: Engine, asked: Question) -> list[str]:
    """The offsets of the dead letters that were sent again, as `OffsetRanges` writes them."""
    topic = await known_topic(engine, asked)
    logs = [engine.log.partitions.get(topic, number) for number in range(topic.partitions)]
    return [*map(str, await asyncio.gather(*(load_resent(engine.storage, each) for each in logs)))]


async def configs(engine: Engine, asked: Question) -> dict[str, Any]:
    """{own, dynamic, static, copies}: the arguments of `describe_topic`, and the result of `default_copies`."""
    synonyms = {each.name for config in TOPIC_CONFIGS.values() for each in config.synonyms}

    def defaults(broker: Mapping[str, str]) -> dict[str, str]:
        return {name: value for name, value in broker.items() if name in synonyms}

    return {
        "own": dict((await known_topic(engine, asked)).configs),
        "dynamic": defaults(engine.topics.configs.broker),
        "static": defaults(static_configs(engine.settings)),
        "copies": default_copies(engine),
    }


def default_copies(engine: Engine) -> str:
    """What acks=all waits for without min.insync.replicas. Kafka's default is 1, but here it is all copies."""
    durability = engine.durability
    return f"all copies (now {durability.replication_factor})" if durability.waits_for_all else str(durability)


async def applications(engine: Engine, asked: Question) -> list[dict[str, Any]]:
    """{id, has_state} of each stream application that reads the topic. `id` is None if it is not visible."""
    return [
        {
            "id": each.id if asked.sees_group(each.id) else None,
            "has_state": any(asked.name in part.topics and part.stores for part in each.parts),
        }
        for each in await applications_with(engine, asked.name)
    ]


async def known_topic(engine: Engine, asked: Question) -> Topic:
    """The topic of a report."""
    topic = await engine.topics.find(asked.name)
    if topic is None:
        raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"there is no topic {asked.name}")
    return topic
