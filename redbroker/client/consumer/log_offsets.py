"""Looks up offsets of partitions: where their logs begin and end, a time, or the end of a leader epoch."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, TypeVar

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition

if TYPE_CHECKING:
    from redbroker.engine.interface import ClientEngine
    from redbroker.engine.log.log import Bounds
    from redbroker.engine.metadata.topic import Topic


T = TypeVar("T")


async def bounds(engine: ClientEngine, partitions: Iterable[TopicPartition]) -> dict[TopicPartition, Bounds]:
    """Return log start offset and high watermark of each partition."""
    wanted = list(partitions)
    found = await engine.log.bounds([(await _topic(engine, each), each.partition) for each in wanted])
    return {each: _value(result) for each, result in zip(wanted, found, strict=True)}


async def offsets_for_times(
    engine: ClientEngine, times: Mapping[TopicPartition, int]
) -> dict[TopicPartition, int | None]:
    """Return the offset of the first record at or after each time; None if there is none."""
    wanted = [(await _topic(engine, each), each.partition, time_ms) for each, time_ms in times.items()]
    found = await engine.log.find_time(wanted)
    return {each: hit if hit is None else _value(hit)[0] for each, hit in zip(times, found, strict=True)}


async def epoch_end_offset(engine: ClientEngine, partition: TopicPartition, leader_epoch: int) -> int | None:
    """Return the offset at which a leader epoch ends; None if the log does not know that epoch.

    A record that was read at or after this offset in that epoch is lost: a failover has truncated the log.
    """
    if leader_epoch < 0:
        return None
    topic = await _topic(engine, partition)
    [result] = await engine.log.epoch_end([(topic, partition.partition, leader_epoch)])
    end_offset = _value(result).end_offset
    return end_offset if end_offset >= 0 else None


async def _topic(engine: ClientEngine, partition: TopicPartition) -> Topic:
    topic = await engine.topics.find(partition.topic)
    if topic is None or not 0 <= partition.partition < topic.partitions:
        raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"{partition} does not exist.")
    return topic


def _value(result: T | KafkaError) -> T:
    """Return the result, or raise it if it is an error."""
    if isinstance(result, KafkaError):
        raise result
    return result
