"""Looks up offsets of partitions: where their logs begin and end, a time, or the end of a leader epoch."""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition

if TYPE_CHECKING:
    from redbroker.engine.interface import ClientEngine
    from redbroker.engine.log.log import Bounds
    from redbroker.engine.metadata.topic import Topic


async def load_bounds(engine: ClientEngine, partitions: Iterable[TopicPartition]) -> dict[TopicPartition, Bounds]:
    """Return where the log of each partition starts and ends. Raises the first error of a partition."""
    partitions = list(partitions)
    queries = []
    for partition in partitions:
        topic = await _require_topic(engine, partition)
        queries.append((topic, partition.partition))
    results = await engine.log.bounds(queries)
    return {partition: _unwrap(result) for partition, result in zip(partitions, results, strict=True)}


async def find_offsets_for_times(
    engine: ClientEngine, times: Mapping[TopicPartition, int]
) -> dict[TopicPartition, int | None]:
    """Return the offset of the first record at or after each time; None if there is none."""
    queries = []
    for partition, time_ms in times.items():
        topic = await _require_topic(engine, partition)
        queries.append((topic, partition.partition, time_ms))
    results = await engine.log.find_time(queries)
    offsets: dict[TopicPartition, int | None] = {}
    for partition, result in zip(times, results, strict=True):
        if result is None:
            offsets[partition] = None
        else:
            offset, _timestamp, _leader_epoch = _unwrap(result)
            offsets[partition] = offset
    return offsets


async def load_epoch_end_offset(engine: ClientEngine, partition: TopicPartition, leader_epoch: int) -> int | None:
    """Return the offset at which a leader epoch ends; None if the log does not know that epoch.

    A record that was read at or after this offset in that epoch is lost: a failover has truncated the log.
    """
    if leader_epoch < 0:
        return None
    topic = await _require_topic(engine, partition)
    [result] = await engine.log.epoch_end([(topic, partition.partition, leader_epoch)])
    end_offset = _unwrap(result).end_offset
    return end_offset if end_offset >= 0 else None


async def _require_topic(engine: ClientEngine, partition: TopicPartition) -> Topic:
    """Return the topic of a partition. Raises UNKNOWN_TOPIC_OR_PARTITION if either does not exist."""
    topic = await engine.topics.find(partition.topic)
    if topic is None or not 0 <= partition.partition < topic.partitions:
        raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"{partition} does not exist.")
    return topic


def _unwrap[T](result: T | KafkaError) -> T:
    """Return the result, or raise it if it is an error."""
    if isinstance(result, KafkaError):
        raise result
    return result
