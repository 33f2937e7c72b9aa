"""Copies the records of tiered topics to the bucket. Each worker does this for the partitions that it leads.

    1. tier_begin.lua    take the lease; which records are next?
    2. XRANGE            read them, and build one object
    3. tier_write.lua    store its name, in case this process dies
    4. put, and read it back: soon it is the only copy
    5. tier_record.lua   record it. From now on, retention may remove these records from Redis

A worker can stop, or lose its lease, after each step. Then the next one begins again at the same record, and the object
that was not recorded is deleted later.

An object has records of one leader epoch. It is written when `tier_object_bytes` have collected, or `tier_upload_ms`
after the last one. While Redis fills up, smaller objects are written, and their records leave Redis at once.
"""

import asyncio
import logging
import math
import random
import secrets
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.background import wait_for_event
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.periodic import keep_running
from redbroker.engine.log.partitions import AbortedRange, parse_entry
from redbroker.engine.log.reading import parse_aborted
from redbroker.engine.scripts import script
from redbroker.features.tier import LUA
from redbroker.features.tier.log_object import HEAD_BYTES, ObjectWriter
from redbroker.features.tier.objects import LogObject, create_token, format_partition_path
from redbroker.features.tier.status import compute_upload_ms
from redbroker.wire.records import crc32c

if TYPE_CHECKING:
    from redbroker.engine.health.pressure import Pressure
    from redbroker.engine.log.partition import OwnPartitions, Partition
    from redbroker.engine.log.partitions import Partitions
    from redbroker.engine.storage import Storage
    from redbroker.features.tier.bucket import Bucket
    from redbroker.features.tier.stats import TierStats
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

CHECK_S = 5.0
CHECKS_PER_S = 200
FILLING_CHECK_S = 0.5
RETRY_S_MAX = 300.0
FILLING_DIVISOR = 32
"""While Redis fills up, `tier_object_bytes` is divided by this, so that smaller objects are written."""
AT_ONCE = 2
"""How many objects a worker writes at the same time. Each needs `tier_object_bytes` of memory."""
GONE = (ErrorCode.UNKNOWN_TOPIC_ID, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)
"""The topic was deleted just now, or the partition is not open yet."""
READ_BYTES = 262_144
VERIFIED_BYTES = 4 * 1024 * 1024
ABORTED_PAGE = 1_000


class CopyRange(NamedTuple):
    """The reply of tier_begin.lua if it has taken the lease: where the copy begins, and where it ends at most."""

    has_unconfirmed: int
    replication_id: bytes
    first_offset: int
    """The first offset that is not in the bucket."""
    first_written: int
    """The bytes that were ever appended before that offset."""
    end_offset: int
    """Replicas have all records before it, and their transactions have ended."""


class Copying:
    """Copies partitions to the bucket."""

    def __init__(
        self,
        storage: Storage,
        partitions: Partitions,
        bucket: Bucket,
        cluster_id: str,
        settings: Settings,
        pressure: Pressure,
        stats: TierStats,
        may_write: Callable[[], Awaitable[bool]],
        trim: Callable[[Iterable[Partition]], Awaitable[None]],
    ) -> None:
        self._storage = storage
        self._partitions = partitions
        self._bucket = bucket
        self._cluster_id = cluster_id
        self._settings = settings
        self._pressure = pressure
        self._stats = stats
        self._may_write = may_write
        self._trim = trim
        self._failures: dict[Partition, tuple[int, float]] = {}  # how many, and when to try again
        self._buffers: list[bytearray] = []  # of finished objects, for the next ones

    async def run(self, own_partitions: OwnPartitions) -> None:
        """Copy the tiered partitions that this process leads, at intervals. Never returns.

        While Redis fills up, the interval is shorter, and copied records are removed from Redis after each round.
        """
        await keep_running("The copying to the bucket", lambda: self._copy_and_wait(own_partitions))

    async def _copy_and_wait(self, own_partitions: OwnPartitions) -> None:
        """Copy what is due, and wait until the next check."""
        partitions = await own_partitions(lambda topic: topic.tiered and topic.copying)
        next_check_s = time.monotonic() + max(CHECK_S, len(partitions) / CHECKS_PER_S) * random.uniform(0.8, 1.2)
        await self.copy_all(partitions, next_check_s)
        if self._pressure.filling.is_set():
            await self._trim(partitions)
            next_check_s = min(next_check_s, time.monotonic() + FILLING_CHECK_S)
            await asyncio.sleep(next_check_s - time.monotonic())
        else:
            await wait_for_event(self._pressure.filling, max(0.0, next_check_s - time.monotonic()))

    async def copy_all(self, partitions: Iterable[Partition], end_s: float = math.inf) -> None:
        """Copy the records of these partitions that are due to the bucket, `AT_ONCE` objects at a time.

        After each object, its partition goes to the end of the queue, so that one partition cannot delay the others. No
        copy begins after the monotonic time `end_s`, because other partitions may be due by then.
        """
        queue = deque(partitions)

        async def copy_from_queue() -> None:
            while queue and time.monotonic() < end_s:
                partition = queue.popleft()
                if await self._copy_with_backoff(partition):
                    queue.append(partition)

        objects_before = self._stats.copied_objects
        await asyncio.gather(*(copy_from_queue() for _ in range(min(AT_ONCE, len(queue)))))
        if self._stats.copied_objects == objects_before:
            self._buffers.clear()  # an idle worker needs no buffers

    async def _copy_with_backoff(self, partition: Partition) -> bool:
        """Write the next object of a partition, unless it must wait after a failure. Return whether one was written.

        Errors are counted and logged, not raised.
        """
        failure_count, retry_at_s = self._failures.get(partition, (0, 0.0))
        if time.monotonic() < retry_at_s:
            return False
        try:
            has_written = await self.copy(partition)
        except KafkaError as error:
            if error.code in GONE:
                return False
            self._stats.note_failure("copy", error)
            log.warning("%s was not copied to the bucket, and will be soon: %s", partition.name, error)
        except Exception as error:
            self._stats.note_failure("copy", error)
            log.exception("%s was not copied to the bucket", partition.name)
        else:
            self._failures.pop(partition, None)
            return has_written
        # The first retry is at the next check. Later ones are rarer, because each may upload an object.
        delay_s = min(CHECK_S * 2**failure_count, RETRY_S_MAX) if failure_count else 0.0
        self._failures[partition] = (failure_count + 1, time.monotonic() + delay_s)
        return False

    async def copy(self, partition: Partition) -> bool:
        """Write the next object of a partition under a lease, if it is due. Return whether one was written.

        If Redis has lost the log, restore it instead. If records wait for replicas, ask these to confirm them.
        """
        keys = partition.keys
        topic = partition.topic
        lease_id = secrets.token_hex(16)
        bytes_min = self._settings.tier_object_bytes
        if self._pressure.filling.is_set():
            bytes_min //= FILLING_DIVISOR
        taken, *reply = await self._storage.run(
            script("tier_begin", LUA),
            (keys.state, keys.janitor, keys.waste, keys.objects, keys.log),
            (
                topic.hex,
                lease_id,
                self._settings.janitor_lease_ms,
                *self._partitions.get_watermark_arguments(partition),
                bytes_min,
                compute_upload_ms(topic, self._settings),
            ),
        )
        if not taken:
            obstacle = reply[0]  # 0 if too few records wait, or another worker has the lease
            if obstacle < 0:  # the log is missing
                await self._partitions.tier.restore(partition)
            elif obstacle > 0:  # there are records that replicas have not confirmed
                await self._partitions.confirm(partition)
            return False
        try:
            return await self._may_write() and await self._write_object(partition, lease_id, CopyRange._make(reply))
        finally:
            await self._storage.run(script("release_lease"), keys.compaction, (lease_id,))

    async def _write_object(self, partition: Partition, lease_id: str, copy_range: CopyRange) -> bool:
        """Build one object from the records in `copy_range`, upload it, read it back, and record it in Redis.

        Return False if there are no records, or if the lease with `lease_id` was lost.
        """
        topic = partition.topic
        keys = partition.keys
        first_offset = copy_range.first_offset
        started_s = time.monotonic()
        lease_args = (topic.hex, lease_id, self._settings.janitor_lease_ms, copy_range.replication_id)
        await self._partitions.load_epochs(partition, first_offset)
        epoch = partition.get_epoch(first_offset)
        # The operating system provides this memory only when it is used.
        buffer = self._buffers.pop() if self._buffers else bytearray(HEAD_BYTES + self._settings.tier_object_bytes)
        writer = ObjectWriter(topic.id, partition.name.partition, epoch, buffer)
        start_id = f"{epoch}-{first_offset}"
        end_id = f"{epoch}-{copy_range.end_offset - 1}"
        last_offset = await self._add_batches(partition, writer, start_id, end_id)
        if last_offset is None:
            log.warning("%s: Redis has no records from offset %d on to copy.", partition.name, first_offset)
            return False
        aborted = await self._load_aborted(partition, first_offset, last_offset)
        batches_bytes = writer.nbytes
        data, head = writer.finish(aborted)
        max_timestamp = max(block.max_timestamp for block in head.blocks)
        has_timestamps = max_timestamp >= 0
        log_object = LogObject(
            first_offset=first_offset,
            last_offset=last_offset,
            max_timestamp=max_timestamp if has_timestamps else int(time.time() * 1000),
            leader_epoch=epoch,
            written=copy_range.first_written + batches_bytes,
            token=create_token(),
            timed=has_timestamps,
        )
        name = str(log_object)
        path = format_partition_path(self._cluster_id, topic.id, partition.name.partition) + name
        # Store the name before the upload, so that the object is deleted later if this process dies.
        has_lease = await self._storage.run(script("tier_write", LUA), (keys.state, keys.janitor), (*lease_args, name))
        if not has_lease:
            return False
        await upload_object(self._bucket, path, data)
        data.release()
        # Reuse the buffer only after a success. After an error, a thread of the upload may still read from it.
        self._buffers.append(buffer)
        has_more_records = last_offset + 1 < copy_range.end_offset
        recorded = await self._storage.run(
            script("tier_record", LUA),
            (keys.state, keys.janitor, keys.objects),
            (*lease_args, name, first_offset, last_offset, log_object.written, int(has_more_records)),
        )
        if not recorded:
            # If the object was discarded, it may have records that are erased by now. So it is due at once.
            await self._storage.call(keys.waste, "ZADD", keys.waste, "XX", 0, name)
            log.warning("%s: another worker copies this partition, or its records were deleted.", partition.name)
            return False
        self._stats.copied_objects += 1
        self._stats.copied_bytes += batches_bytes
        self._stats.copy_seconds += time.monotonic() - started_s
        log.debug("%s: offsets %d to %d are in the bucket.", partition.name, first_offset, last_offset)
        return True

    async def _add_batches(self, partition: Partition, writer: ObjectWriter, start_id: str, end_id: str) -> int | None:
        """Add the batches between two stream IDs to `writer`, until it has `tier_object_bytes`.

        Return the last offset that was added, or None if there is no batch.
        """
        key = partition.keys.log
        last_offset = None
        while writer.nbytes < self._settings.tier_object_bytes:
            count = partition.estimate_entry_count(READ_BYTES, self._settings.read_overshoot_bytes, time.monotonic())
            entries = await self._storage.call(key, "XRANGE", key, start_id, end_id, "COUNT", count)
            if not entries:
                break
            for entry_id, fields in entries:
                stored_batch = parse_entry(entry_id, fields)
                writer.add(stored_batch.batch, stored_batch.base_offset, stored_batch.next_offset)
                last_offset = stored_batch.next_offset - 1
                start_id = f"({entry_id.decode()}"  # "(" excludes this ID
                if writer.nbytes >= self._settings.tier_object_bytes:
                    break
        return last_offset

    async def _load_aborted(self, partition: Partition, first_offset: int, last_offset: int) -> list[AbortedRange]:
        """Return the aborted transactions with records from `first_offset` to `last_offset`. All of them have ended."""
        ranges: list[AbortedRange] = []
        while page := parse_aborted(await self._partitions.request_aborted(partition, first_offset, ABORTED_PAGE)):
            for transaction in page:
                if transaction.first_offset > last_offset:
                    continue
                ranges.append(AbortedRange(transaction.producer_id, transaction.first_offset, transaction.marker))
            if page[-1].last_stable_offset > last_offset:
                break  # all later transactions begin after `last_offset`
            first_offset = page[-1].marker + 1
        return ranges


async def upload_object(bucket: Bucket, path: str, data: memoryview) -> None:
    """Write an object, and read it back from the bucket. Raise KafkaError if it differs from `data`."""
    await bucket.put(path, data)
    for start in range(0, len(data), VERIFIED_BYTES):
        read_back = await bucket.get(path, start, min(start + VERIFIED_BYTES, len(data)))
        if crc32c(read_back) != crc32c(data[start : start + VERIFIED_BYTES]):
            raise KafkaError(
                ErrorCode.KAFKA_STORAGE_ERROR, f"The bucket returned other bytes of {path} than were written."
            )
