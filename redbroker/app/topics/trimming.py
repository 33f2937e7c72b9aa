"""Deletes the finished records of topics that have no retention."""

import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition

if TYPE_CHECKING:
    from redbroker.engine.interface import ClientEngine

log = logging.getLogger(__name__)


async def delete_before(engine: ClientEngine, offsets: Mapping[TopicPartition, int]) -> dict[TopicPartition, int]:
    """Delete the records before these offsets, and return the offsets for which that has succeeded.

    Errors are only logged, because the next round repeats what fails.
    """
    requests = []
    for partition, offset in offsets.items():
        topic = engine.topics.get(partition.topic)
        if topic is not None:
            requests.append((topic, partition.partition, offset))
    results = await engine.log.trim(requests)
    deleted = {}
    for (topic, partition_number, offset), result in zip(requests, results, strict=True):
        if isinstance(result, KafkaError):
            level = logging.WARNING if result.code is ErrorCode.TOPIC_AUTHORIZATION_FAILED else logging.DEBUG
            log.log(level, "%s:%d could not be purged: %s", topic.name, partition_number, result)
        else:
            deleted[TopicPartition(topic.name, partition_number)] = offset
    return deleted
