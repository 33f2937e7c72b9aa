"""The steps of retention for partitions that have records in the bucket. They need no access to the bucket."""

import logging
from typing import TYPE_CHECKING

from redbroker.engine.janitor.retention import FOREVER, SCAN_BATCHES
from redbroker.engine.log.partitions import STEP_BYTES, STEP_ENTRIES
from redbroker.engine.scripts import script
from redbroker.features.tier import LUA

if TYPE_CHECKING:
    from redbroker.engine.health.pressure import Pressure
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.log.partitions import Partitions
    from redbroker.engine.storage import Storage

log = logging.getLogger(__name__)


class TieredRetention:
    """Deletes batches from Redis, and marks objects in the bucket as unneeded. The engine's `Retention` calls it."""

    def __init__(self, storage: Storage, partitions: Partitions, pressure: Pressure) -> None:
        self._storage = storage
        self._partitions = partitions
        self._pressure = pressure

    async def delete_expired(self, partition: Partition, *, by_age: bool, start_max: int, owed_from: int) -> list[int]:
        """Delete some expired batches of a partition that has records in the bucket. Return the script's reply.

        If Redis fills up, records that the bucket has already are removed from Redis before their time.
        """
        topic = partition.topic
        keys = partition.keys
        script_keys = (keys.log, keys.state, keys.epochs, keys.times, keys.aborted, *keys.tier)
        retention_ms = topic.retention_ms if topic.deleting and by_age else FOREVER
        retention_bytes = topic.retention_bytes if topic.deleting else FOREVER
        local_retention_ms = topic.local_retention_ms if topic.tiered and by_age else FOREVER
        local_retention_bytes = topic.local_retention_bytes if topic.tiered else FOREVER
        bytes_to_free = min(STEP_BYTES, self._pressure.get_excess_bytes(keys.log))
        args = (
            topic.hex,
            retention_ms,
            retention_bytes,
            local_retention_ms,
            local_retention_bytes,
            bytes_to_free,
            SCAN_BATCHES,
            STEP_ENTRIES,
            STEP_BYTES,
            *self._partitions.get_watermark_arguments(partition),
            start_max,
            owed_from,
        )
        reply: list[int] = await self._storage.run(script("tier_retain", LUA), script_keys, args)
        _, _, removed_bytes, *_ = reply
        self._pressure.note_freed(keys.log, removed_bytes)
        return reply

    async def leave_bucket(self, partition: Partition, copied_end_offset: int) -> None:
        """Give up all records of a partition in the bucket. `copied_end_offset` is the first offset after them."""
        keys = (partition.keys.state, *partition.keys.tier)
        topic_id = partition.topic.hex
        while await self._storage.run(script("tier_leave", LUA), keys, (topic_id, copied_end_offset)):
            copied_end_offset = 0  # more objects remain, and the first call has removed this offset from the state
        log.info("%s is not tiered any more. Its records in the bucket will be deleted in an hour.", partition.name)
