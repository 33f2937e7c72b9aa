"""Answers the special timestamps of ListOffsets that ask where the records of a tiered partition are."""

from collections.abc import Sequence

from redbroker.base.errors import KafkaError
from redbroker.broker.api.list_offsets import EARLIEST_LOCAL, LATEST_TIERED, FoundOffset
from redbroker.engine import Engine
from redbroker.engine.metadata.topic import Topic
from redbroker.features.tier.status import TierOffsets, load_tier_offsets


async def find_offsets(engine: Engine, lookups: Sequence[tuple[Topic, int, int]]) -> list[FoundOffset | KafkaError]:
    """Return the offset or the error for each (topic, partition, special timestamp)."""
    partitions = [(topic, partition) for topic, partition, _ in lookups]
    all_offsets = await load_tier_offsets(engine.storage, engine.settings, partitions)
    return [
        select_tier_offset(offsets, timestamp) for (_, _, timestamp), offsets in zip(lookups, all_offsets, strict=True)
    ]


def select_tier_offset(offsets: TierOffsets | KafkaError, timestamp: int) -> FoundOffset | KafkaError:
    """Return the offset and the leader epoch that a special timestamp for tiered storage asks for.

    If `offsets` is an error, return that error.
    """
    if isinstance(offsets, KafkaError):
        return offsets
    if timestamp == EARLIEST_LOCAL:
        return FoundOffset(offsets.local_start, leader_epoch=offsets.local_epoch)
    if timestamp == LATEST_TIERED:
        return FoundOffset(offsets.copied_last, leader_epoch=offsets.copied_epoch)
    # EARLIEST_PENDING_UPLOAD: the first offset that is not in the bucket yet.
    return FoundOffset(offsets.waiting, leader_epoch=offsets.waiting_epoch)
