"""Deletes the objects in the bucket that nothing needs any more.

    rb:{orders:0}:waste   names of objects; the worker that leads the partition deletes them
    rb:{meta}:waste       deleted topics; one worker deletes all their objects

An entry is due an hour after the log has stopped using the object. Until then, clients may still read it, and Redis may
restart without its last seconds. Before an object is deleted, replicas must confirm that the log does not use it.
Otherwise a failover could bring it back.

An upload can end after its topic was deleted. So the entry of a topic stays until a worker finds no object of it.
"""

import asyncio
import logging
import random
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TYPE_CHECKING
from uuid import UUID

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.periodic import repeat
from redbroker.base.types import split_into_chunks
from redbroker.engine.scripts import script
from redbroker.features.tier import LUA
from redbroker.features.tier.objects import format_partition_path, format_topic_path

if TYPE_CHECKING:
    from redbroker.engine.keys import MetaKeys
    from redbroker.engine.log.partition import OwnPartitions, Partition
    from redbroker.engine.metadata.durability import Durability
    from redbroker.engine.storage import Storage
    from redbroker.features.tier.bucket import Bucket
    from redbroker.features.tier.stats import TierStats

log = logging.getLogger(__name__)

CHECK_S = 60.0
CHECKS_PER_S = 200
CHECKED_AT_ONCE = 100
UNTIERED_SHARE = 0.1
"""In this share of the rounds, partitions that are not tiered are checked, too: they may have been tiered before."""
DELETED_AT_ONCE = 500
TOPICS_AT_ONCE = 100
FAILURES_MAX = 3
"""After this number of errors, a round ends: the bucket may be unreachable."""
CLOCK_SKEW_MS_MAX = 60_000
"""How much the clocks of Redis and of this worker may differ. If one of them is wrong, objects may be due too early."""
LOOK_AGAIN_MS = 3_600_000


class Cleaning:
    """Deletes objects, for the partitions that this worker leads and for deleted topics."""

    def __init__(
        self,
        storage: Storage,
        keys: MetaKeys,
        durability: Durability,
        bucket: Bucket,
        cluster_id: str,
        stats: TierStats,
        may_write: Callable[[], Awaitable[bool]],
        now_s: Callable[[], float] = time.time,
    ) -> None:
        self._storage = storage
        self._keys = keys
        self._durability = durability
        self._may_write = may_write
        self._bucket = bucket
        self._cluster_id = cluster_id
        self._stats = stats
        self._now_s = now_s

    async def run(self, own_partitions: OwnPartitions, is_controller: Callable[[], bool]) -> None:
        """Delete the objects that are no longer needed and whose time has come, about once a minute. Never returns.

        Each worker does this for the partitions that it leads. Only the controller deletes the objects of deleted
        topics.
        """
        interval_s = CHECK_S

        async def clean() -> None:
            nonlocal interval_s
            # Now and then, check the other partitions, too: their topics may have been tiered before.
            includes_untiered = random.random() < UNTIERED_SHARE
            if includes_untiered:
                partitions = await own_partitions(lambda _: True)
            else:
                partitions = await own_partitions(lambda topic: topic.tiered)
            await self._try_deletion(self.clean_all(partitions))
            if is_controller():
                await self._try_deletion(self.clean_topics())
            interval_s = max(CHECK_S, len(partitions) / CHECKS_PER_S) * random.uniform(0.8, 1.2)

        await repeat("The cleaning of the bucket", clean, lambda: interval_s, first_s=0)

    async def _try_deletion(self, deletion: Awaitable[None]) -> None:
        """Await a deletion. If it fails, count and log the error instead of raising it."""
        try:
            await deletion
        except KafkaError as error:
            self._stats.note_failure("delete", error)
            log.warning("Old objects were not deleted from the bucket, and will be later: %s", error)
        except Exception as error:
            self._stats.note_failure("delete", error)
            log.exception("Old objects were not deleted from the bucket")

    async def clean_all(self, partitions: Iterable[Partition]) -> None:
        """Delete the objects of these partitions whose time for deletion has come.

        An error of one partition does not stop the others, until there are `FAILURES_MAX` errors. The last error is
        raised at the end.
        """
        shuffled = list(partitions)
        random.shuffle(shuffled)  # errors of some partitions must not stop the others for ever
        queue: deque[Partition] = deque()
        for chunk in split_into_chunks(shuffled, CHECKED_AT_ONCE):
            queue += await self._select_due(chunk)
        failures: list[KafkaError] = []
        while queue and len(failures) < FAILURES_MAX and await self._may_write():
            partition = queue.popleft()
            try:
                if await self.clean(partition):
                    queue.append(partition)
            except KafkaError as error:
                failures.append(error)
        if failures:
            raise failures[-1]

    async def _select_due(self, partitions: Sequence[Partition]) -> list[Partition]:
        """Return the partitions that have at least one object whose deletion is due."""
        calls = []
        for partition in partitions:
            keys = (partition.keys.state, *partition.keys.tier)
            names_max = 1
            calls.append(self._storage.run(script("tier_due", LUA), keys, (partition.topic.hex, names_max)))
        replies = await asyncio.gather(*calls, return_exceptions=True)
        due_partitions = []
        for partition, reply in zip(partitions, replies, strict=True):
            if isinstance(reply, list):  # otherwise an error: the topic may be new, or deleted just now
                _, due_names = reply
                if due_names:
                    due_partitions.append(partition)
        return due_partitions

    async def clean(self, partition: Partition) -> bool:
        """Delete up to `DELETED_AT_ONCE` objects of a partition that are due. Returns whether there may be more."""
        keys = partition.keys
        topic = partition.topic
        # Wait for the replicas: if they still used one of these objects, a failover could bring it back into the log.
        now_ms, names = await self._durability.write(
            self._storage, "tier_due", (keys.state, *keys.tier), (topic.hex, DELETED_AT_ONCE), folder=LUA, required=True
        )
        if names:
            self._check_clock(now_ms)
            path = format_partition_path(self._cluster_id, topic.id, partition.name.partition)
            await self._bucket.delete([path + name.decode() for name in names])
            self._stats.deleted_objects += len(names)
            await self._storage.call(keys.waste, "ZREM", keys.waste, *names)
        return len(names) == DELETED_AT_ONCE

    async def clean_topics(self) -> None:
        """Delete the objects of the deleted topics that are due, after replicas have confirmed their deletion."""
        keys = (self._keys.waste, self._keys.topics)
        args = (TOPICS_AT_ONCE,)
        while True:
            # First look without waiting for replicas. Only if something is due, repeat the call and wait for them.
            _, due_entries = await self._storage.run(script("tier_due_topics", LUA), keys, args)
            if not due_entries or not await self._may_write():
                return
            now_ms, entries = await self._durability.write(
                self._storage, "tier_due_topics", keys, args, folder=LUA, required=True
            )
            self._check_clock(now_ms)
            random.shuffle(entries)  # errors of some topics must not stop the others for ever
            for entry in entries:
                await self._clean_topic(entry, now_ms)

    async def _clean_topic(self, entry: bytes, now_ms: int) -> None:
        """Delete the objects of a deleted topic. `entry` is `<topic id> <name>`, from the sorted set of such topics.

        An upload can end after its topic was deleted. So if there were objects, the entry is scheduled for another look
        later. It is removed only when no object is found.
        """
        key = self._keys.waste
        topic_id, _, name = entry.decode().partition(" ")
        deleted_count = await self._bucket.delete_folder(format_topic_path(self._cluster_id, UUID(topic_id)))
        if deleted_count:
            self._stats.deleted_objects += deleted_count
            log.info("The %d objects of the deleted topic %s were deleted from the bucket.", deleted_count, name)
            await self._storage.call(key, "ZADD", key, "XX", now_ms + LOOK_AGAIN_MS, entry)
        else:
            await self._storage.call(key, "ZREM", key, entry)

    def _check_clock(self, redis_now_ms: int) -> None:
        """Raise KafkaError if the time of Redis differs from this worker's by more than `CLOCK_SKEW_MS_MAX`."""
        ahead_s = redis_now_ms / 1000 - self._now_s()
        if abs(ahead_s) * 1000 > CLOCK_SKEW_MS_MAX:
            raise KafkaError(
                ErrorCode.KAFKA_STORAGE_ERROR,
                f"The clocks of Redis and of this worker differ by {abs(ahead_s):.0f} s; fix: synchronize them, for"
                " example with chrony.",
            )
