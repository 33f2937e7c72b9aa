"""Counts the records that only Kafka has."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING

from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.operations.mirror.partition_copy import not_copied

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.operations.mirror.source import Source


AT_ONCE = 500


async def records_left(engine: Engine, source: Source, topics: Mapping[str, int]) -> dict[TopicPartition, int | None]:
    """How many records of each partition in Kafka are not copied.

    `topics` are mirrored or finished ones, with their numbers of partitions in Kafka. If a topic was created again in
    Kafka, or has more partitions there, all records in those partitions are counted. None means that Kafka cannot
    answer at the moment.
    """
    if not topics:
        return {}
    known = engine.topics.all()
    ids = await source.topic_ids(topics)
    partitions = [TopicPartition(name, number) for name, count in topics.items() for number in range(count)]
    starts = await source.starts(partitions)
    ends = await source.ends(partitions)

    async def count(at: TopicPartition) -> int | None:
        if at not in starts or at not in ends:
            return None
        topic = known.get(at.topic)
        if topic is not None and at.partition < topic.partitions and topic.mirrored_id == ids[at.topic]:
            return await not_copied(engine, topic, at.partition, starts[at], ends[at])
        return ends[at] - starts[at]

    found: dict[TopicPartition, int | None] = {}
    for some in split_into_chunks(partitions, AT_ONCE):
        found.update(zip(some, await asyncio.gather(*map(count, some)), strict=True))
    return found
