"""Where the records of tiered partitions are. Redis knows it all, so this needs no access to the bucket."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.engine.health.status import AT_ONCE
from redbroker.engine.keys import PartitionKeys
from redbroker.engine.log.log import gather_results
from redbroker.engine.scripts import script
from redbroker.features.tier import LUA
from redbroker.features.tier.objects import LogObject

if TYPE_CHECKING:
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings


class TierOffsets(NamedTuple):
    """The first offset in Redis, the last one in the bucket (or -1), and the first one that is not copied yet.

    Each has its leader epoch.
    """

    local_start: int
    local_epoch: int
    copied_last: int
    copied_epoch: int
    waiting: int
    waiting_epoch: int


async def load_tier_offsets(
    storage: Storage, settings: Settings, partitions: Sequence[tuple[Topic, int]]
) -> list[TierOffsets | KafkaError]:
    """Return where the records of each partition begin in Redis and end in the bucket. Its log must be open."""

    async def load_one(topic: Topic, partition_index: int) -> TierOffsets:
        return TierOffsets._make(await _run_status_script("tier_offsets", storage, settings, topic, partition_index))

    return await gather_results(load_one(topic, index) for topic, index in partitions)


class TierStatus(NamedTuple):
    """What a tiered partition has in Redis, in the bucket, and what waits to be copied. Sizes are in bytes."""

    local_bytes: int
    objects: int
    bucket_bytes: int
    oldest: LogObject | None
    waiting_bytes: int
    waiting_s: float
    """How long the oldest record waits that is not in the bucket."""


async def load_tier_status(
    storage: Storage, settings: Settings, partitions: Sequence[tuple[Topic, int]]
) -> list[TierStatus | KafkaError]:
    """Return how much each partition has in Redis, in the bucket, and waiting to be copied. Its log must be open."""

    async def load_one(topic: Topic, partition_index: int) -> TierStatus:
        reply = await _run_status_script("tier_status", storage, settings, topic, partition_index)
        local_bytes, objects, bucket_bytes, oldest_name, waiting_bytes, waiting_ms = reply
        return TierStatus(
            local_bytes=local_bytes,
            objects=objects,
            bucket_bytes=bucket_bytes,
            oldest=LogObject.read(oldest_name.decode()),
            waiting_bytes=waiting_bytes,
            waiting_s=waiting_ms / 1000,
        )

    statuses: list[TierStatus | KafkaError] = []
    for chunk in split_into_chunks(partitions, AT_ONCE):
        statuses += await gather_results(load_one(topic, index) for topic, index in chunk)
    return statuses


class Overdue(NamedTuple):
    """What should be in the bucket already, and for how long."""

    nbytes: int
    seconds: float


def compute_overdue(status: TierStatus, topic: Topic, settings: Settings) -> Overdue:
    """Return how far copying is behind. This is Kafka's RemoteCopyLag: records that only wait for more do not count.

    An object is due when `tier_object_bytes` have collected, or after `compute_upload_ms`.
    """
    waiting_bytes = status.waiting_bytes
    waited_s = status.waiting_s
    object_bytes = settings.tier_object_bytes
    late_s = max(0.0, waited_s - compute_upload_ms(topic, settings) / 1000)
    if not topic.copying or (not late_s and waiting_bytes <= object_bytes):
        return Overdue(nbytes=0, seconds=0.0)
    if waiting_bytes > object_bytes:
        # If records have arrived at a steady rate, the first object was full after `object_bytes / waiting_bytes` of
        # the time. It has been due for the rest.
        late_s = max(late_s, waited_s * (1 - object_bytes / waiting_bytes))
    return Overdue(waiting_bytes, late_s)


def compute_upload_ms(topic: Topic, settings: Settings) -> int:
    """Return how long records may wait until they are copied: at most half the time that Redis keeps them."""
    local_ms = topic.local_retention_ms  # negative if Redis keeps them for ever
    return settings.tier_upload_ms if local_ms < 0 else min(settings.tier_upload_ms, local_ms // 2)


async def _run_status_script(
    script_name: str, storage: Storage, settings: Settings, topic: Topic, partition_index: int
) -> Any:
    """Run a script that reads the tiering state of a partition, and return its reply."""
    keys = PartitionKeys(settings.key_prefix, TopicPartition(topic.name, partition_index))
    return await storage.run(script(script_name, LUA), (keys.log, keys.state, keys.epochs, keys.objects), (topic.hex,))
