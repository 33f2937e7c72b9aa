"""Creates the log of one partition again if Redis has lost it: from the names of its objects in the bucket.

No record is copied. Afterwards, all records are only in the bucket, and new ones follow.
"""

import asyncio
import logging
import time
from collections.abc import Iterable, Sequence
from contextlib import aclosing
from typing import TYPE_CHECKING, NamedTuple

import orjson

from redbroker.base.background import await_shielded, cancel_and_wait, start_own_task
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.engine.keys import PartitionKeys
from redbroker.engine.log.partitions import run_with_share_keys
from redbroker.engine.scripts import script
from redbroker.features.tier import LUA
from redbroker.features.tier.chain import Chain, build_chain
from redbroker.features.tier.objects import LogObject, format_partition_path
from redbroker.features.tier.owner import EMPTY
from redbroker.features.tier.snapshots import SavedLog

if TYPE_CHECKING:
    from uuid import UUID

    from redbroker.engine.log.partition import Partition
    from redbroker.engine.storage import Storage
    from redbroker.features.tier.bucket import Bucket, Page
    from redbroker.features.tier.snapshots import Snapshots

log = logging.getLogger(__name__)

NAMES_AT_ONCE = 1_000
ATTEMPTS = 5
AT_ONCE = 8
"""So many partitions are restored at the same time."""
BATCH_BYTES = 16_384
"""The size of an average batch if no snapshot has it. Redis needs it to read the right number of batches."""
UNKNOWN_LOG = SavedLog(log_start=0, log_end=-1, batch_bytes=BATCH_BYTES, batch_bytes_max=0)
"""The state of a log that no snapshot has."""
NO_OLDER_LOG = -1
SEARCHED_SNAPSHOTS_MAX = 10
"""So many snapshots are searched for the last state of a lost partition. The newest ones may be from after the loss."""


class RestoredLog(NamedTuple):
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
        for log_object in self.chain.objects:
            starts.setdefault(log_object.leader_epoch, log_object.first_offset)
        return " ".join(f"{epoch}:{first}" for epoch, first in starts.items())


def plan_restore(objects: Iterable[LogObject], last_known: SavedLog) -> RestoredLog:
    """Decide which log to restore from the objects of a partition.

    `last_known` is the state of the log in a snapshot. Records before its log start offset had been deleted, and stay
    deleted.

    If no object has records after that offset, the restored log is empty. It then begins where the lost log ended, so
    that no offset is used twice.
    """
    objects = list(objects)
    chain = build_chain(objects)
    deleted = [log_object for log_object in objects if log_object.last_offset < last_known.log_start]
    if chain.end > last_known.log_start:
        log_start = max(chain.start, last_known.log_start)
        return RestoredLog(chain.since(last_known.log_start), log_start, chain.end, deleted)
    end = max(chain.end, last_known.log_start, last_known.log_end)
    return RestoredLog(Chain(objects=(), unused=chain.unused), log_start=end, log_end=end, deleted=deleted)


def estimate_first_written(objects: Sequence[LogObject]) -> int:
    """Estimate how many bytes were ever appended to the log before its first object.

    An object knows this total (`written`) only for its end. So the size of the first object is estimated from the
    average size of a record, and subtracted.
    """
    if not objects or not objects[0].first_offset:
        return 0
    first = objects[0]
    last = objects[-1]
    later_records = last.last_offset - first.last_offset
    if later_records:
        record_bytes = (last.written - first.written) / later_records
    else:
        record_bytes = first.written / (first.last_offset + 1)
    first_records = first.last_offset + 1 - first.first_offset
    return max(0, first.written - round(record_bytes * first_records))


def parse_names(paths: Sequence[str]) -> list[LogObject]:
    """Parse the names at the end of these paths. Paths of other objects are left out."""
    objects = (LogObject.read(path.rpartition("/")[2]) for path in paths)
    return [log_object for log_object in objects if log_object is not None]


def _build_state_arguments(plan: RestoredLog, last_known: SavedLog) -> tuple[int | str, ...]:
    """Return the counters, timestamps and leader epochs of a restored log, as arguments of tier_restore.lua."""
    objects = plan.chain.objects
    newest = max(objects, key=lambda log_object: log_object.max_timestamp, default=None)
    written = objects[-1].written if objects else 0
    batch_count = written // (last_known.batch_bytes or BATCH_BYTES)
    batch_bytes_max = max(0, last_known.batch_bytes_max)
    max_timestamp = newest.max_timestamp if newest else -1
    max_timestamp_offset = newest.last_offset if newest else -1
    return (
        estimate_first_written(objects),
        written,
        batch_count,
        batch_bytes_max,
        max_timestamp,
        max_timestamp_offset,
        plan.epoch_starts,
    )


async def store_restored_log(
    storage: Storage,
    prefix: str,
    name: TopicPartition,
    topic_id: UUID,
    created_ms: int,
    plan: RestoredLog,
    last_known: SavedLog,
    older_end: int = NO_OLDER_LOG,
) -> str:
    """Create the log of a partition in Redis. Return the result of tier_restore.lua, such as `done` or `exists`.

    `older_end` is the end of a log that Redis has from a backup. That log is replaced if the one in the bucket
    continues it. Raises KafkaError if another process keeps restoring the partition at the same time.
    """
    keys = PartitionKeys(prefix, name)
    log_keys = (keys.log, keys.state, keys.epochs, keys.producers, keys.times)
    script_keys = (*log_keys, *keys.compaction, *keys.transactional, *keys.tier, *keys.queue)
    state_args = _build_state_arguments(plan, last_known)
    share_progress = orjson.dumps(dict(last_known.shares))
    older_epoch = -1  # the leader epoch that the bucket has for the last record of the older log
    for log_object in plan.chain.objects:
        if log_object.last_offset >= older_end - 1:
            older_epoch = log_object.leader_epoch
            break
    all_objects = [*plan.deleted, *plan.chain.objects]
    chunks = list(split_into_chunks(all_objects, NAMES_AT_ONCE)) or [[]]  # an empty log needs one call, too
    # The names are sent in several calls. "again" means that another process has begun the same: start over.
    for _ in range(ATTEMPTS):
        added_count = 0
        result = b""
        for chunk in chunks:
            is_last_chunk = added_count + len(chunk) == len(all_objects)
            log_end = plan.log_end if is_last_chunk else -1  # only the last call creates the log
            args = (
                topic_id.hex,
                created_ms,
                added_count,
                plan.log_start,
                log_end,
                *state_args,
                older_end,
                older_epoch,
                last_known.log_start,
                share_progress,
                *map(str, chunk),
            )
            result = await run_with_share_keys(storage, script("tier_restore", LUA), script_keys, args)
            added_count += len(chunk)
            if result != b"done":
                break
        if result != b"again":
            return result.decode()
    raise KafkaError(ErrorCode.KAFKA_STORAGE_ERROR, f"{name} is being restored by another process. Retry later.")


async def add_names(storage: Storage, keys: PartitionKeys, topic_id: UUID, objects: Iterable[LogObject] = ()) -> int:
    """Store the names of those `objects` again that Redis has evicted. Without objects, only check.

    Return the offset before which names are still missing: 0 if none is missing, and -1 if Redis has lost the whole
    log.
    """
    script_keys = (keys.log, keys.state, keys.objects)
    missing_before = int(await storage.run(script("tier_add_names", LUA), script_keys, (topic_id.hex,)))
    chain = build_chain(log_object for log_object in objects if log_object.last_offset < missing_before)
    newest_first = chain.objects[::-1]
    for chunk in split_into_chunks(newest_first, NAMES_AT_ONCE):
        args = (topic_id.hex, *map(str, chunk))
        missing_before = int(await storage.run(script("tier_add_names", LUA), script_keys, args))
    return missing_before


async def adopt_rewritten(
    storage: Storage, keys: PartitionKeys, topic_id: UUID, missing: Iterable[LogObject], listed: Iterable[LogObject]
) -> None:
    """Let the log use a `listed` object in place of each `missing` one whose name differs only in the token.

    An erasure has replaced such an object, and Redis has lost that: in a restart, or because it is from a backup.
    """
    listed_by_content = {log_object._replace(token=""): log_object for log_object in listed}
    for log_object in missing:
        rewritten = listed_by_content.get(log_object._replace(token=""), log_object)
        if rewritten != log_object:
            args = (topic_id.hex, str(log_object), str(rewritten))
            await storage.run(script("tier_adopt", LUA), (keys.state, keys.objects), args)


class Restoring:
    """Restores single partitions for a worker, when a client needs them."""

    def __init__(self, storage: Storage, prefix: str, bucket: Bucket, cluster_id: str, snapshots: Snapshots) -> None:
        self._storage = storage
        self._prefix = prefix
        self._bucket = bucket
        self._cluster_id = cluster_id
        self._snapshots = snapshots
        self._running: dict[Partition, asyncio.Task[bool]] = {}
        self._restore_slots = asyncio.Semaphore(AT_ONCE)
        self._snapshot_logs: dict[int, dict[str, list[SavedLog]]] = {}  # by the time of the snapshot, and the topic id

    async def restore(self, partition: Partition) -> bool:
        """Restore what Redis has lost of a partition: its log, or only the names of its objects.

        Returns False if the log is missing, and the bucket has nothing of it.

        All who need the same partition wait for the same task. It continues if one of them is cancelled.
        """
        task = self._running.get(partition)
        if task is None:
            task = start_own_task(self._restore_in_turn(partition))
            self._running[partition] = task
            task.add_done_callback(lambda task: self._forget_task(partition, task))
        return await await_shielded(task)

    async def restore_name(self, partition: Partition, missing: LogObject) -> None:
        """If an erasure has replaced an object that the log still uses, let the log use the new one."""
        folder = format_partition_path(self._cluster_id, partition.topic.id, partition.name.partition)
        name_without_token = str(missing._replace(token=""))
        async with aclosing(self._bucket.list(folder, after=folder + name_without_token)) as pages:
            first_page: Page = await anext(pages, [])
        listed = parse_names([path for path, _ in first_page])
        await adopt_rewritten(self._storage, partition.keys, partition.topic.id, [missing], listed)

    def _forget_task(self, partition: Partition, task: asyncio.Task[bool]) -> None:
        """Remove a task that has ended. Retrieve its error, or asyncio would log it if no caller waits any more."""
        self._running.pop(partition)
        if not task.cancelled():
            task.exception()

    async def close(self) -> None:
        """Stop all tasks."""
        await cancel_and_wait(*self._running.values())

    async def _restore_in_turn(self, partition: Partition) -> bool:
        async with self._restore_slots:
            return await self._restore_now(partition)

    async def _restore_now(self, partition: Partition) -> bool:
        """Restore the names of a partition's objects if only these are missing, or else its whole log. Log the loss.

        Return False if the log is missing and cannot be restored, for example because the bucket has nothing of it.
        Raises KafkaError if the whole bucket is empty, although it had records.
        """
        topic = partition.topic
        name = partition.name
        folder = format_partition_path(self._cluster_id, topic.id, name.partition)
        missing_before = await add_names(self._storage, partition.keys, topic.id)
        if missing_before == 0:  # nothing is missing
            return True
        paths = list(await self._bucket.list_sizes(folder))
        if missing_before > 0:  # the log exists, but the names of its objects before this offset are lost
            still_missing_before = await add_names(self._storage, partition.keys, topic.id, parse_names(paths))
            outcome = "They are restored."
            if still_missing_before:
                outcome = f"Those up to offset {still_missing_before - 1} are not in the bucket."
            log.warning(
                "%s: Redis has lost the names of its objects in the bucket up to offset %d. %s",
                name,
                missing_before - 1,
                outcome,
            )
            return True
        # Redis has lost the whole log.
        if not paths:
            if await self._snapshots.owner.compare() == EMPTY:
                raise KafkaError(ErrorCode.KAFKA_STORAGE_ERROR, " ".join(self._snapshots.owner.explain(EMPTY)))
            return False
        started_s = time.monotonic()
        last_known = await self.find_last_known_state(topic.id.hex, name.partition)
        plan = plan_restore(parse_names(paths), last_known)
        result = await store_restored_log(
            self._storage, self._prefix, name, topic.id, topic.created_ms, plan=plan, last_known=last_known
        )
        if result == "done":
            log.warning(
                "%s was missing in Redis. It is restored from the bucket, from offset %d to %d, in %.1f s. Later"
                " records are lost%s.",
                name,
                plan.log_start,
                plan.log_end,
                time.monotonic() - started_s,
                f": up to offset {last_known.log_end}, or more" if last_known.log_end > plan.log_end else "",
            )
        return result in ("done", "exists")

    async def find_last_known_state(self, topic_id: str, partition_index: int) -> SavedLog:
        """Return the state of a log in the newest usable snapshot that has it, or `UNKNOWN_LOG`."""
        sizes_by_time = await self._snapshots.find()
        self._snapshot_logs = {
            time_ms: logs for time_ms, logs in self._snapshot_logs.items() if time_ms in sizes_by_time
        }
        for time_ms in list(sizes_by_time)[:SEARCHED_SNAPSHOTS_MAX]:
            if time_ms not in self._snapshot_logs:
                try:
                    snapshot = await self._snapshots.read(time_ms, sizes_by_time[time_ms])
                    self._snapshot_logs[time_ms] = snapshot.logs
                except KafkaError as error:
                    log.warning("A snapshot is ignored: %s", error)
                    self._snapshot_logs[time_ms] = {}
            logs = self._snapshot_logs[time_ms].get(topic_id, ())
            if partition_index < len(logs) and logs[partition_index].log_end >= 0:  # -1: Redis had no log then
                return logs[partition_index]
        return UNKNOWN_LOG
