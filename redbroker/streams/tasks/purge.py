"""Deletes the records of internal topics that their tasks have processed, as Kafka Streams does every 30 s.

So internal topics need memory only for the records that are on their way.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from redbroker.base.earlier_names import logger_name
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition

if TYPE_CHECKING:
    from redbroker.engine.interface import ClientEngine
    from redbroker.streams.tasks.task import Task


log = logging.getLogger(logger_name(__name__))

PURGE_S = 30.0
"""Kafka's default of `repartition.purge.interval.ms`."""


async def purge_regularly(engine: ClientEngine, tasks: Mapping[Any, Task]) -> None:
    """Delete processed records until cancelled.

    A failover can lose the newest commits. Therefore a record stays for one interval after the commit that contains it.
    """
    before: Mapping[TopicPartition, int] = {}
    while True:
        await asyncio.sleep(PURGE_S)
        now = {
            TopicPartition(source.topic, task.partition): task.commits.positions[source.topic].offset
            for task in tasks.values()
            for source in task.subtopology.sources
            if source.internal and source.topic in task.commits.positions
        }
        await delete_before(engine, {partition: offset for partition, offset in before.items() if partition in now})
        before = now


async def delete_before(engine: ClientEngine, before: Mapping[TopicPartition, int]) -> dict[TopicPartition, int]:
    """Delete the records before these offsets, and return those that succeed. The next round repeats what fails."""
    wanted = [
        (topic, partition.partition, offset)
        for partition, offset in before.items()
        if (topic := engine.topics.get(partition.topic)) is not None
    ]
    done = {}
    for (topic, number, offset), result in zip(wanted, await engine.log.trim(wanted), strict=True):
        if isinstance(result, KafkaError):
            level = logging.WARNING if result.code is ErrorCode.TOPIC_AUTHORIZATION_FAILED else logging.DEBUG
            log.log(level, "%s:%d could not be purged: %s", topic.name, number, result)
        else:
            done[TopicPartition(topic.name, number)] = offset
    return done
