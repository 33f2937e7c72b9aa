"""Deletes the repairs that a group has finished, before the group loses its offsets.

A repair is a record that a user has sent to one group. It stays in its topic when it is finished, because a trace needs
it. Only the offset of the group says that it is finished, so without that offset the group would run it again.
"""

from collections.abc import Collection
from typing import TYPE_CHECKING

from redbroker.base.errors import value_or_raise
from redbroker.base.retry_topics import RERUN_SUFFIX, is_rerun_topic

if TYPE_CHECKING:
    from redbroker.base.types import TopicPartition
    from redbroker.engine.groups.offsets import Committed, Offsets
    from redbroker.engine.log.log import Log
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.metadata.topics import Topics


async def delete_finished_repairs(
    log: Log, topics: Topics, offsets: Offsets, group: str, partitions: Collection[TopicPartition] | None
) -> None:
    """Delete the repairs that a group has finished in these partitions, or in all. Raises `KafkaError`.

    A repair is a record that a user has sent to this group alone, through its rerun topic. Call this before the group
    loses its offsets: without them, it would run the finished repairs again.
    """
    if partitions is not None and not any(partition.topic.endswith(RERUN_SUFFIX) for partition in partitions):
        return
    commits = await offsets.fetch(group)
    for partition, commit in commits.items():
        topic = topics.get(partition.topic)
        is_selected = partitions is None or partition in partitions
        if topic and is_selected and commit.offset > 0 and is_rerun_topic(topic.name, group, topics.all()):
            end_offset = await find_finished_end(log, topic, partition.partition, commit)
            [result] = await log.trim([(topic, partition.partition, end_offset)])
            value_or_raise(result)


async def find_finished_end(log: Log, topic: Topic, partition: int, commit: Committed) -> int:
    """Return the committed offset, or less if a failover has truncated the log: what was appended since is not done."""
    [bounds] = await log.bounds([(topic, partition)])
    end_offset = min(commit.offset, value_or_raise(bounds).high_watermark)
    if commit.leader_epoch < 0:
        return end_offset
    [epoch_end] = await log.epoch_end([(topic, partition, commit.leader_epoch)])
    epoch_end_offset = value_or_raise(epoch_end).end_offset
    return end_offset if epoch_end_offset < 0 else min(end_offset, epoch_end_offset)
