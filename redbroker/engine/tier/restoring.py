"""Creates the log of one partition again if Redis has lost it: from the names of its objects in the bucket.

No record is copied. Afterwards, all records are only in the bucket, and new ones follow.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple

import orjson

from redbroker.base.background import shielded, stop
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.engine.keys import PartitionKeys
from redbroker.engine.log.partitions import run_declaring
from redbroker.engine.scripts import script
from redbroker.engine.tier.chain import Chain, chain_of
from redbroker.engine.tier.objects import LogObject, partition_path
from redbroker.engine.tier.owner import EMPTY
from redbroker.engine.tier.snapshots import Logged

if TYPE_CHECKING:
    from uuid import UUID

    from redbroker.engine.log.partition import Partition
    from redbroker.engine.storage import Storage
    from redbroker.engine.tier.bucket import Bucket
    from redbroker.engine.tier.snapshots import Snapshots

log = logging.getLogger(__name__)

NAMES_AT_ONCE = 1_000
ATTEMPTS = 5
AT_ONCE = 8
"""So many partitions are restored at the same time."""
BATCH_BYTES = 16_384
"""The size of an average batch if no snapshot has it. Redis needs it to read the right number of batches."""
UNKNOWN = Logged(0, -1, BATCH_BYTES, 0)
SNAPSHOTS = 10
"""So many snapshots are searched for the last state of a lost partition. The newest ones may be from after the loss."""


class Restored(NamedTuple):
    """What the log of a partition is made of."""

    chain: Chain
    log_start: int
    log_end: int
    deleted: Sequence[LogObject] = ()
    """Objects of deleted records. The bucket still has them."""

    @property
    def epoch_starts(self) -> str:
        """The first offset of each leader epoch, for tier_restore.lua."""
        starts: dict[int, int] = {}
        for each in self.chain.objects:
            starts.setdefault(each.leader_epoch, each.first_offset)
        return " ".join(f"{epoch}:{first}" for epoch, first in starts.items())


def restored(found: Iterable[LogObject], before: Logged) -> Restored:
    """What to restore. `before` is the last known state of the log: what it had deleted stays deleted.

    Without an object, the log begins where the lost one ended, so no offset is used twice.
    """
    found = list(found)
    chain = chain_of(found)
    deleted = [each for each in found if each.last_offset < before.log_start]
    if chain.end > before.log_start:
        return Restored(chain.since(before.log_start), max(chain.start, before.log_start), chain.end, deleted)
    end = max(chain.end, before.log_start, before.log_end)
    return Restored(Chain((), chain.unused), end, end, deleted)


def first_written(objects: Sequence[LogObject]) -> int:
    """The counter `written` where the first object begins. Only its end is known, so the size is estimated."""
    if not objects or not objects[0].first_offset:
        return 0
    first = objects[0]
    last = objects[-1]
    records = last.last_offset - first.last_offset
    average = (last.written - first.written) / records if records else first.written / (first.last_offset + 1)
    return max(0, first.written - round(average * (first.last_offset + 1 - first.first_offset)))


def parse_names(paths: Sequence[str]) -> list[LogObject]:
    """The objects with these paths."""
    found = (LogObject.read(path.rpartition("/")[2]) for path in paths)
    return [each for each in found if each is not None]


async def store(
    storage: Storage,
    prefix: str,
    name: TopicPartition,
    topic_id: UUID,
    created_ms: int,
    what: Restored,
    before: Logged,
    older_end: int = -1,
) -> str:
    """Create the log in Redis. Returns a result of tier_restore.lua.

    `older_end`: the end of a log that Redis has from a backup. It is replaced if the one in the bucket continues it.
    """
    keys = PartitionKeys(prefix, name)
    objects = what.chain.objects
    listed = [*what.deleted, *objects]
    names = (keys.log, keys.state, keys.epochs, keys.producers, keys.times)
    newest = max(objects, key=lambda each: each.max_timestamp, default=None)
    written = objects[-1].written if objects else 0
    state = (
        first_written(objects),
        written,
        written // (before.batch_bytes or BATCH_BYTES),
        max(0, before.batch_bytes_max),
        newest.max_timestamp if newest else -1,
        newest.last_offset if newest else -1,
        what.epoch_starts,
    )
    shares = orjson.dumps(dict(before.shares))
    older_epoch = next((each.leader_epoch for each in objects if each.last_offset >= older_end - 1), -1)
    for _ in range(ATTEMPTS):
        added = 0
        result = b""
        for some in split_into_chunks(listed, NAMES_AT_ONCE) if listed else [()]:
            last = added + len(some) == len(listed)
            result = await run_declaring(
                storage,
                "tier_restore",
                (*names, *keys.compaction, *keys.transactional, *keys.tier, *keys.queue),
                (
                    topic_id.hex,
                    created_ms,
                    added,
                    what.log_start,
                    what.log_end if last else -1,
                    *state,
                    older_end,
                    older_epoch,
                    before.log_start,
                    shares,
                    *map(str, some),
                ),
            )
            added += len(some)
            if result != b"done":
                break
        if result != b"again":
            return result.decode()
    raise KafkaError(ErrorCode.KAFKA_STORAGE_ERROR, f"{name} is being restored by another process. Retry later.")


async def add_names(storage: Storage, partition: PartitionKeys, topic_id: UUID, found: Iterable[LogObject] = ()) -> int:
    """Add names that Redis has evicted, from all objects of a partition. Returns `missing` of tier_add_names.lua."""
    keys = partition.log, partition.state, partition.objects
    missing = int(await storage.run(script("tier_add_names"), keys, (topic_id.hex,)))
    chain = chain_of(each for each in found if each.last_offset < missing).objects
    for some in split_into_chunks(chain[::-1], NAMES_AT_ONCE):
        missing = int(await storage.run(script("tier_add_names"), keys, (topic_id.hex, *map(str, some))))
    return missing


class Restoring:
    """Restores single partitions for a worker, when a client needs them."""

    def __init__(self, storage: Storage, prefix: str, bucket: Bucket, cluster_id: str, snapshots: Snapshots) -> None:
        self._storage = storage
        self._prefix = prefix
        self._bucket = bucket
        self._cluster_id = cluster_id
        self._snapshots = snapshots
        self._running: dict[Partition, asyncio.Task[bool]] = {}
        self._free = asyncio.Semaphore(AT_ONCE)
        self._logs: dict[int, dict[str, list[Logged]]] = {}  # by the time of the snapshot, and the topic id

    async def restore(self, partition: Partition) -> bool:
        """Restore what Redis has lost of a partition: its log, or only the names of its objects.

        Returns False if the log is missing, and the bucket has nothing of it.

        All who need the same partition wait for the same task. It continues if one of them is cancelled.
        """
        task = self._running.get(partition)
        if task is None:
            task = self._running[partition] = asyncio.create_task(self._restore(partition))
            task.add_done_callback(lambda task: (self._running.pop(partition) and task.cancelled()) or task.exception())
        return await shielded(task)

    async def close(self) -> None:
        """Stop all tasks."""
        await stop(*self._running.values())

    async def _restore(self, partition: Partition) -> bool:
        async with self._free:
            return await self._restore_now(partition)

    async def _restore_now(self, partition: Partition) -> bool:
        topic = partition.topic
        name = partition.name
        folder = partition_path(self._cluster_id, topic.id, name.partition)
        missing = await add_names(self._storage, partition.keys, topic.id)
        if not missing:
            return True
        paths = [path async for page in self._bucket.list(folder) for path, _ in page]
        if missing > 0:
            still = await add_names(self._storage, partition.keys, topic.id, parse_names(paths))
            log.warning(
                "%s: Redis has lost the names of its objects in the bucket up to offset %d. %s",
                name,
                missing - 1,
                f"Those up to offset {still - 1} are not in the bucket." if still else "They are restored.",
            )
            return True
        if not paths:
            if await self._snapshots.owner.compare() == EMPTY:
                raise KafkaError(ErrorCode.KAFKA_STORAGE_ERROR, " ".join(self._snapshots.owner.reason(EMPTY)))
            return False
        started_s = time.monotonic()
        before = await self.last_known(topic.id.hex, name.partition)
        what = restored(parse_names(paths), before)
        result = await store(self._storage, self._prefix, name, topic.id, topic.created_ms, what, before)
        if result == "done":
            log.warning(
                "%s was missing in Redis. It is restored from the bucket, from offset %d to %d, in %.1f s. Later"
                " records are lost%s.",
                name,
                what.log_start,
                what.log_end,
                time.monotonic() - started_s,
                f": up to offset {before.log_end}, or more" if before.log_end > what.log_end else "",
            )
        return result in ("done", "exists")

    async def last_known(self, topic_id: str, number: int) -> Logged:
        """The state of a log before Redis lost it."""
        times = await self._snapshots.find()
        self._logs = {time_ms: logs for time_ms, logs in self._logs.items() if time_ms in times}
        for time_ms in list(times)[:SNAPSHOTS]:
            if time_ms not in self._logs:
                try:
                    self._logs[time_ms] = (await self._snapshots.read(time_ms, times[time_ms])).logs
                except KafkaError as error:
                    log.warning("A snapshot is ignored: %s", error)
                    self._logs[time_ms] = {}
            logs = self._logs[time_ms].get(topic_id, ())
            if number < len(logs) and logs[number].log_end >= 0:
                return logs[number]
        return UNKNOWN
