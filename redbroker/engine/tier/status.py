"""Where the records of tiered partitions are. Redis knows it all, so this needs no access to the bucket."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.engine.health.status import AT_ONCE
from redbroker.engine.keys import PartitionKeys
from redbroker.engine.log.log import values
from redbroker.engine.scripts import script
from redbroker.engine.tier.objects import LogObject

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


async def tier_offsets(
    storage: Storage, settings: Settings, wanted: Sequence[tuple[Topic, int]]
) -> list[TierOffsets | KafkaError]:
    """The offsets of each partition. Its log must have been opened."""

    async def one(topic: Topic, number: int) -> TierOffsets:
        return TierOffsets._make(await _run("tier_offsets", storage, settings, topic, number))

    return await values(one(topic, number) for topic, number in wanted)


class TierStatus(NamedTuple):
    """What a tiered partition has in Redis, in the bucket, and what waits to be copied. Sizes are in bytes."""

    local_bytes: int
    objects: int
    bucket_bytes: int
    oldest: LogObject | None
    waiting_bytes: int
    waiting_s: float
    """How long the oldest record waits that is not in the bucket."""


async def tier_status(
    storage: Storage, settings: Settings, wanted: Sequence[tuple[Topic, int]]
) -> list[TierStatus | KafkaError]:
    """The status of each partition. Its log must have been opened."""

    async def one(topic: Topic, number: int) -> TierStatus:
        *sizes, oldest, waiting_bytes, waiting_ms = await _run("tier_status", storage, settings, topic, number)
        return TierStatus._make((*sizes, LogObject.read(oldest.decode()), waiting_bytes, waiting_ms / 1000))

    return [each for some in split_into_chunks(wanted, AT_ONCE) for each in await values(one(*each) for each in some)]


class Overdue(NamedTuple):
    """What should be in the bucket already, and for how long."""

    nbytes: int
    seconds: float


def overdue(status: TierStatus, topic: Topic, settings: Settings) -> Overdue:
    """How far copying is behind. This is Kafka's RemoteCopyLag: records that only wait for more do not count.

    An object is due when `tier_object_bytes` have collected, or after `upload_ms`.
    """
    waiting = status.waiting_bytes
    waited_s = status.waiting_s
    complete = settings.tier_object_bytes
    late_s = max(0.0, waited_s - upload_ms(topic, settings) / 1000)
    if not topic.copying or (not late_s and waiting <= complete):
        return Overdue(0, 0.0)
    if waiting > complete:  # the first object was complete when this share of the time was over
        late_s = max(late_s, waited_s * (1 - complete / waiting))
    return Overdue(waiting, late_s)


def upload_ms(topic: Topic, settings: Settings) -> int:
    """How long records may wait until they are copied: at most half the time that Redis keeps them."""
    local_ms = topic.local_retention_ms
    return settings.tier_upload_ms if local_ms < 0 else min(settings.tier_upload_ms, local_ms // 2)


async def _run(name: str, storage: Storage, settings: Settings, topic: Topic, number: int) -> Any:
    keys = PartitionKeys(settings.key_prefix, TopicPartition(topic.name, number))
    return await storage.run(script(name), (keys.log, keys.state, keys.epochs, keys.objects), (topic.hex,))
