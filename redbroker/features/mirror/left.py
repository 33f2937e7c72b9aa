"""Counts the records that only Kafka has."""

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING

from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.features.mirror.partition_copy import count_uncopied

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.features.mirror.source import Source


PARTITIONS_AT_ONCE = 500


def list_partitions(partition_counts: Mapping[str, int]) -> list[TopicPartition]:
    """Return all partitions of these topics, which are given with their numbers of partitions."""
    return [TopicPartition(name, partition) for name, count in partition_counts.items() for partition in range(count)]


async def count_records_left(
    engine: Engine, source: Source, partition_counts: Mapping[str, int]
) -> dict[TopicPartition, int | None]:
    """Count the records of each partition in Kafka that are not copied. None means that Kafka cannot say at the moment.

    `partition_counts` has mirrored or finished topics, with their numbers of partitions in Kafka. If a topic was
    created again in Kafka, or has more partitions there, all records in those partitions are counted.
    """
    if not partition_counts:
        return {}
    topics = engine.topics.all()
    kafka_ids = await source.load_topic_ids(partition_counts)
    partitions = list_partitions(partition_counts)
    starts = await source.load_start_offsets(partitions)
    ends = await source.load_end_offsets(partitions)

    async def count_partition(topic_partition: TopicPartition) -> int | None:
        if topic_partition not in starts or topic_partition not in ends:
            return None
        name, partition = topic_partition
        start = starts[topic_partition]
        end = ends[topic_partition]
        topic = topics.get(name)
        # Only a partition that exists here, in a copy of this very Kafka topic, can have copied records.
        if topic is not None and partition < topic.partitions and topic.mirrored_id == kafka_ids[name]:
            return await count_uncopied(engine, topic, partition, start, end)
        return end - start

    counts: dict[TopicPartition, int | None] = {}
    for chunk in split_into_chunks(partitions, PARTITIONS_AT_ONCE):
        chunk_counts = await asyncio.gather(*map(count_partition, chunk))
        counts.update(zip(chunk, chunk_counts, strict=True))
    return counts
