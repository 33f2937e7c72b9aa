"""Deletes the records of internal topics that their tasks have processed, as Kafka Streams does every 30 s.

So internal topics need memory only for the records that are on their way.
"""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from redbroker.app.topics.trimming import delete_before
from redbroker.base.periodic import repeat
from redbroker.base.types import TopicPartition

if TYPE_CHECKING:
    from redbroker.engine.interface import ClientEngine
    from redbroker.features.streams.run.tasks.task import Task


PURGE_S = 30.0
"""Kafka's default of `repartition.purge.interval.ms`."""


async def purge_regularly(engine: ClientEngine, tasks: Mapping[Any, Task]) -> None:
    """Delete processed records until cancelled.

    A failover can lose the newest commits. Therefore a record stays for one interval after the commit that contains it.
    """
    previous_offsets: Mapping[TopicPartition, int] = {}

    async def purge() -> None:
        nonlocal previous_offsets
        offsets = _get_committed_offsets(tasks.values())
        # After a truncation, the present offset is the lower one, and new records are behind it.
        safe_offsets = {
            partition: min(previous_offsets[partition], offsets[partition])
            for partition in previous_offsets.keys() & offsets
        }
        await delete_before(engine, safe_offsets)
        previous_offsets = offsets

    await repeat("The purge of internal topics", purge, PURGE_S)


def _get_committed_offsets(tasks: Iterable[Task]) -> dict[TopicPartition, int]:
    """Return where the last commits of these tasks end in their internal topics."""
    offsets = {}
    for task in tasks:
        for source in task.subtopology.sources:
            if source.internal and source.topic in task.commits.positions:
                offsets[TopicPartition(source.topic, task.partition)] = task.commits.positions[source.topic].offset
    return offsets
