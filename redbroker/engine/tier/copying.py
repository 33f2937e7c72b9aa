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

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import random
import secrets
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.timeouts import timeout
from redbroker.engine.log.partitions import stored
from redbroker.engine.log.reading import parse_aborted
from redbroker.engine.scripts import script
from redbroker.engine.tier.objects import LogObject, new_token, partition_path
from redbroker.engine.tier.status import upload_ms
from redbroker.wire.log_object import HEAD_BYTES, AbortedRange, ObjectWriter
from redbroker.wire.records import crc32c

if TYPE_CHECKING:
    from redbroker.engine.health.pressure import Pressure
    from redbroker.engine.log.partition import OwnPartitions, Partition
    from redbroker.engine.log.partitions import Partitions
    from redbroker.engine.storage import Storage
    from redbroker.engine.tier.bucket import Bucket
    from redbroker.engine.tier.stats import TierStats
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

CHECK_S = 5.0
CHECKS_PER_S = 200
FILLING_CHECK_S = 0.5
RETRY_S_MAX = 300.0
FILLING_PART = 32
"""While Redis fills up, this part of `tier_object_bytes` is enough for an object."""
AT_ONCE = 2
"""How many objects a worker writes at the same time. Each needs `tier_object_bytes` of memory."""
GONE = (ErrorCode.UNKNOWN_TOPIC_ID, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)
"""The topic was deleted just now, or the partition is not open yet."""
READ_BYTES = 262_144
VERIFIED_BYTES = 4 * 1024 * 1024
ABORTED_PAGE = 1_000


class Begun(NamedTuple):
    """The reply of tier_begin.lua: where to begin, and where to end at most."""

    held: int
    replication_id: bytes
    copied: int
    copied_written: int
    ready: int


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
        """Check the partitions that this process leads, again and again. Never returns."""
        while True:
            due = await own_partitions(lambda topic: topic.tiered and topic.copying)
            next_check_s = time.monotonic() + max(CHECK_S, len(due) / CHECKS_PER_S) * random.uniform(0.8, 1.2)
            await self.copy_all(due, next_check_s)
            if self._pressure.filling.is_set():
                await self._trim(due)
                next_check_s = min(next_check_s, time.monotonic() + FILLING_CHECK_S)
                await asyncio.sleep(next_check_s - time.monotonic())
            else:
                with contextlib.suppress(TimeoutError):
                    async with timeout(max(0.0, next_check_s - time.monotonic())):
                        await self._pressure.filling.wait()

    async def copy_all(self, partitions: Iterable[Partition], end_s: float = math.inf) -> None:
        """Copy what is due in these partitions. The next object of a partition waits for those of the others.

        No copy begins after `end_s`, because other partitions may be due by then.
        """
        due = deque(partitions)

        async def copy_next() -> None:
            while due and time.monotonic() < end_s:
                partition = due.popleft()
                failures, again_s = self._failures.get(partition, (0, 0.0))
                if time.monotonic() < again_s:
                    continue
                try:
                    if await self.copy(partition):
                        due.append(partition)
                    self._failures.pop(partition, None)
                    continue
                except KafkaError as error:
                    if error.code in GONE:
                        continue
                    self._stats.failed("copy", error)
                    log.warning("%s was not copied to the bucket, and will be soon: %s", partition.name, error)
                except Exception as error:
                    self._stats.failed("copy", error)
                    log.exception("%s was not copied to the bucket", partition.name)
                # The first retry is at the next check. Later ones are rarer, because each may upload an object.
                delay_s = min(CHECK_S * 2**failures, RETRY_S_MAX) if failures else 0.0
                self._failures[partition] = failures + 1, time.monotonic() + delay_s

        written = self._stats.copied_objects
        await asyncio.gather(*(copy_next() for _ in range(min(AT_ONCE, len(due)))))
        if written == self._stats.copied_objects:
            self._buffers.clear()

    async def copy(self, partition: Partition) -> bool:
        """Write the next object if it is due. Returns whether it did."""
        keys = partition.keys
        topic = partition.topic
        holder = secrets.token_hex(16)
        smaller = FILLING_PART if self._pressure.filling.is_set() else 1
        taken, *reply = await self._storage.run(
            script("tier_begin"),
            (keys.state, keys.janitor, keys.waste, keys.objects, keys.log),
            (
                topic.hex,
                holder,
                self._settings.janitor_lease_ms,
                *self._partitions.watermark(partition),
                self._settings.tier_object_bytes // smaller,
                upload_ms(topic, self._settings),
            ),
        )
        if not taken:
            if reply[0] < 0:
                await self._partitions.tier.restore(partition)
            elif reply[0]:
                await self._partitions.confirm(partition)
            return False
        try:
            return await self._may_write() and await self._copy(partition, holder, Begun._make(reply))
        finally:
            await self._storage.run(script("release_lease"), keys.compaction, (holder,))

    async def _copy(self, partition: Partition, holder: str, begun: Begun) -> bool:
        topic = partition.topic
        keys = partition.keys
        started_s = time.monotonic()
        fence = (topic.hex, holder, self._settings.janitor_lease_ms, begun.replication_id)
        await self._partitions.load_epochs(partition, begun.copied)
        epoch = partition.epoch_of(begun.copied)
        # The operating system provides this memory only when it is used.
        buffer = self._buffers.pop() if self._buffers else bytearray(HEAD_BYTES + self._settings.tier_object_bytes)
        writer = ObjectWriter(topic.id, partition.name.partition, epoch, buffer)
        last = await self._read(partition, writer, f"{epoch}-{begun.copied}", f"{epoch}-{begun.ready - 1}")
        if last < 0:
            log.warning("%s: Redis has no records from offset %d on to copy.", partition.name, begun.copied)
            return False
        aborted = await self._aborted(partition, begun.copied, last)
        batches_bytes = writer.nbytes
        data, head = writer.finish(aborted)
        newest_ms = max(block.max_timestamp for block in head.blocks)
        written = LogObject(
            begun.copied,
            last,
            newest_ms if newest_ms >= 0 else int(time.time() * 1000),
            epoch,
            begun.copied_written + batches_bytes,
            new_token(),
            newest_ms >= 0,
        )
        name = str(written)
        path = partition_path(self._cluster_id, topic.id, partition.name.partition) + name
        if not await self._storage.run(script("tier_write"), (keys.state, keys.janitor), (*fence, name)):
            return False
        await self._bucket.put(path, data)
        await self._verify(path, data)
        data.release()
        self._buffers.append(buffer)  # not after an error: the upload may still use it
        recorded = await self._storage.run(
            script("tier_record"),
            (keys.state, keys.janitor, keys.objects),
            (*fence, name, written.first_offset, last, written.written, int(last + 1 < begun.ready)),
        )
        if not recorded:
            log.warning("%s: another worker copies this partition, or its records were deleted.", partition.name)
            return False
        self._stats.copied_objects += 1
        self._stats.copied_bytes += batches_bytes
        self._stats.copy_seconds += time.monotonic() - started_s
        log.debug("%s: offsets %d to %d are in the bucket.", partition.name, written.first_offset, last)
        return True

    async def _read(self, partition: Partition, writer: ObjectWriter, start: str, end: str) -> int:
        """Add batches up to `tier_object_bytes`. Returns the last offset, or -1 without any."""
        key = partition.keys.log
        last = -1
        while writer.nbytes < self._settings.tier_object_bytes:
            count = partition.entry_count(READ_BYTES, self._settings.read_overshoot_bytes, time.monotonic())
            entries = await self._storage.call(key, "XRANGE", key, start, end, "COUNT", count)
            if not entries:
                break
            for id_, fields in entries:
                each = stored(id_, fields)
                writer.add(each.batch, each.base_offset, each.next_offset)
                last = each.next_offset - 1
                start = f"({id_.decode()}"
                if writer.nbytes >= self._settings.tier_object_bytes:
                    break
        return last

    async def _aborted(self, partition: Partition, first: int, last: int) -> list[AbortedRange]:
        """The aborted transactions with records from `first` to `last`. All of them have ended."""
        found: list[AbortedRange] = []
        while page := parse_aborted(await self._partitions.aborted(partition, first, ABORTED_PAGE)):
            found += [AbortedRange(*each[:3]) for each in page if each.first_offset <= last]
            if page[-1].last_stable_offset > last:
                break
            first = page[-1].marker + 1
        return found

    async def _verify(self, path: str, data: memoryview) -> None:
        """Read the object back, and compare it."""
        for start in range(0, len(data), VERIFIED_BYTES):
            found = await self._bucket.get(path, start, min(start + VERIFIED_BYTES, len(data)))
            if crc32c(found) != crc32c(data[start : start + VERIFIED_BYTES]):
                raise KafkaError(
                    ErrorCode.KAFKA_STORAGE_ERROR, f"The bucket returned other bytes of {path} than were written."
                )
