"""Reads records from the bucket, for one worker.

    object   │ head │ block | block | · · · | block │ block | · · · | block │ · · ·      a block has about 256 KiB
             └ read first   └──── part 0 ─────────┘ └──── part 1 ─────────┘

A part is what one request to the bucket returns: neighbouring blocks, about 4 MiB. `read` returns records that are in
memory at once. Otherwise it loads their part, which others that need it share. So a consumer gets nothing in its first
Fetch, and the records in a later one, even if loading takes longer than its client waits.

A reader that continues finds the next parts in memory, because they are loaded ahead. The parts that were not used for
the longest time are deleted first. A small object has a single part, which the first request returns, too.
"""

import asyncio
import logging
import time
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.log.partitions import TierRecords
from redbroker.features.tier.bucket import MissingObject
from redbroker.features.tier.listing import Listing
from redbroker.features.tier.loads import Loads
from redbroker.features.tier.log_object import DamagedObject, Head, check_blocks, read_head
from redbroker.features.tier.lru_cache import LruCache
from redbroker.features.tier.objects import LogObject, format_partition_path
from redbroker.features.tier.parts import Part, build_part, find_part_index, get_part_blocks
from redbroker.features.tier.searching import SearchedTier

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from redbroker.engine.log.partition import ObjectsVersion, Partition
    from redbroker.engine.storage import Storage
    from redbroker.features.tier.bucket import Bucket
    from redbroker.features.tier.restoring import Restoring
    from redbroker.features.tier.stats import TierStats
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

AHEAD_BYTES = 8 * 1024 * 1024
"""How much is loaded ahead of each reader."""
REQUESTS_MAX = 8
"""Requests to the bucket at the same time."""
LOADING_MAX = 1_000
"""Readers beyond this number must retry later."""
FIRST_BYTES = 262_144
"""The first request for an object returns its head, and the records of a small one."""
HEADS_MAX = 100_000
"""How many blocks and aborted transactions the heads in memory can have together: about 20 MB."""
ATTEMPTS = 2
RENAMES_MAX = 5
"""So often, one load follows an object to another name."""
WARN_AGAIN_S = 60.0


class TierReader(SearchedTier):
    """Reads objects, and keeps their parts in `tier_cache_bytes` of memory."""

    def __init__(
        self,
        storage: Storage,
        bucket: Bucket,
        cluster_id: str,
        settings: Settings,
        stats: TierStats,
        restoring: Restoring,
    ) -> None:
        self._storage = storage
        self._bucket = bucket
        self._cluster_id = cluster_id
        self._stats = stats
        self._restoring = restoring
        self._listing = Listing(storage, restoring.restore)
        self._heads: LruCache[str, Head] = LruCache(HEADS_MAX, lambda head: len(head.blocks) + len(head.aborted))
        self._parts: LruCache[tuple[str, int], Part] = LruCache(
            settings.tier_cache_bytes, lambda part: memoryview(part.data.obj).nbytes
        )
        # By partition, version of its objects, and the offset that a reader needs.
        self._offset_loads: Loads[tuple[Partition, ObjectsVersion, int], Part] = Loads()
        self._part_requests: Loads[tuple[str, int], Part] = Loads()  # by path and index of the part
        self._head_requests: Loads[str, Head] = Loads()
        self._request_slots = asyncio.Semaphore(REQUESTS_MAX)
        self._warned_s: dict[Partition, float] = {}

    @property
    def nbytes(self) -> int:
        """The bytes of the records from the bucket that are cached in memory."""
        return self._parts.weight

    async def close(self) -> None:
        """Stop all requests."""
        await self._restoring.close()
        await self._offset_loads.close()
        await self._part_requests.close()
        await self._head_requests.close()

    async def restore(self, partition: Partition) -> bool:
        """Restore what Redis has lost of a partition. Return False if neither Redis nor the bucket has its log."""
        return await self._restoring.restore(partition)

    # --- for readers ---------------------------------------------------------------------------------------------

    def read(self, partition: Partition, offset: int, nbytes: int) -> TierRecords | asyncio.Future[None] | KafkaError:
        """Return the records from `offset` on if they are in memory: up to `nbytes`, but at least one batch.

        Otherwise begin to load them, and return a future that ends when the next call will have a result. The error of
        a failed load is returned, not raised.
        """
        key = partition, partition.objects_version, offset
        loaded = self._offset_loads.get_outcome(key)
        if isinstance(loaded, KafkaError):
            return loaded
        part = self._find_cached_part(partition, offset) or loaded
        if part is not None:
            self._stats.cache_hits += 1
            if nbytes > 1:  # otherwise the reader wants a single record
                self._read_ahead(partition, part.next_offset)
            return TierRecords(part.read(offset, nbytes), part.head.aborted)
        if key not in self._offset_loads:
            if self._offset_loads.running >= LOADING_MAX:
                return KafkaError(ErrorCode.REQUEST_TIMED_OUT, "Too many readers need records from the bucket.")
            self._stats.cache_misses += 1
            self._offset_loads.start(key, self._load(partition, offset))
        return self._offset_loads.watch_end(key)

    def _find_cached_part(self, partition: Partition, offset: int) -> Part | None:
        """Return the part with this offset if it is in memory; otherwise None."""
        log_object = self._listing.find(partition, offset)
        if log_object is None:
            return None
        path = self._format_path(partition, log_object)
        head = self._heads.use(path)
        if head is None:
            return None
        return self._parts.use((path, find_part_index(head, offset)))

    def _read_ahead(self, partition: Partition, offset: int) -> None:
        """Begin to load about `AHEAD_BYTES` of records from `offset` on, before the reader asks for them.

        Records are loaded in parts: pieces of an object of about 4 MiB. This stops when `REQUESTS_MAX` loads are
        running, or when it is unknown at which offset the next part begins.
        """
        bytes_left = AHEAD_BYTES
        while bytes_left > 0 and offset < partition.local_start_offset and self._offset_loads.running < REQUESTS_MAX:
            part = self._find_cached_part(partition, offset)
            if part is not None:
                bytes_left -= len(part.data)
                offset = part.next_offset
                continue
            key = partition, partition.objects_version, offset
            if key not in self._offset_loads:
                self._offset_loads.start(key, self._load(partition, offset))
            log_object = self._listing.find(partition, offset)
            if log_object is None or log_object.first_offset != offset:
                return
            # Where the next part begins is only known if this is a small object. Then the next object follows.
            previous = self._listing.find(partition, offset - 1)
            if previous is None:  # the size of the object is unknown
                return
            object_bytes = log_object.written - previous.written  # `written` is a running total of bytes
            if object_bytes > FIRST_BYTES:  # too large for the first request, so it may have several parts
                return
            bytes_left -= object_bytes
            offset = log_object.last_offset + 1

    # --- loading -------------------------------------------------------------------------------------------------

    async def _load(self, partition: Partition, offset: int) -> Part:
        """Load and return the part (a piece of an object, of about 4 MiB) that has this offset.

        If the bucket lacks the object, its name may be outdated: in the cache, after retention or an erasure; or in
        Redis, if that has lost the result of an erasure. A KafkaError is counted and logged before it is raised.
        """
        try:
            log_object = self._listing.find(partition, offset) or await self._listing.look_up(partition, offset)
            for _ in range(RENAMES_MAX):
                try:
                    return await self._load_part_of_object(self._format_path(partition, log_object), offset)
                except MissingObject:
                    missing_object = log_object
                    log_object = await self._listing.look_up(partition, offset)
                    if log_object == missing_object:
                        await self._restoring.restore_name(partition, missing_object)
                        log_object = await self._listing.look_up(partition, offset)
                    if log_object == missing_object:
                        raise
            return await self._load_part_of_object(self._format_path(partition, log_object), offset)
        except KafkaError as error:
            self._stats.note_failure("read", error)
            self._warn(partition, offset, error)
            raise

    def _warn(self, partition: Partition, offset: int, error: KafkaError) -> None:
        """Log that a partition cannot be read from the bucket, at most once in `WARN_AGAIN_S`."""
        now_s = time.monotonic()
        last_warned_s = self._warned_s.get(partition, -WARN_AGAIN_S)  # the default always counts as long enough ago
        if now_s - last_warned_s >= WARN_AGAIN_S:
            # Drop the old entries, so that the dictionary stays small.
            self._warned_s = {
                other: warned_s for other, warned_s in self._warned_s.items() if now_s - warned_s < WARN_AGAIN_S
            }
            self._warned_s[partition] = now_s
            log.warning(
                "%s: offset %d cannot be read from the bucket, so its consumers wait: %s",
                partition.name,
                offset,
                error.message,
            )

    async def _load_part_of_object(self, path: str, offset: int) -> Part:
        """Return the part of an object with this offset. Load what is not in memory; readers share these requests."""
        head = self._heads.use(path)
        if head is None:
            if path not in self._head_requests:
                self._head_requests.start(path, self._fetch_head(path))
            head = await self._head_requests.wait_for_result(path)
        part_index = find_part_index(head, offset)
        key = (path, part_index)
        part = self._parts.use(key)
        if part is not None:
            return part
        if key not in self._part_requests:
            self._part_requests.start(key, self._fetch_part(path, head, part_index))
        return await self._part_requests.wait_for_result(key)

    async def _fetch_head(self, path: str) -> Head:
        """Load and cache the head of an object, and also its records if the same request has returned them all."""
        head, data = await load_head(self._fetch_bytes, path, FIRST_BYTES)
        has_one_part = len(get_part_blocks(head, part_index=0)) == len(head.blocks)
        if has_one_part and head.blocks[-1].end <= len(data):
            records = data[head.blocks[0].position :]
            check_blocks(head.blocks, records)
            self._parts.keep((path, 0), build_part(head, part_index=0, data=records))
        return self._heads.keep(path, head)

    async def _fetch_part(self, path: str, head: Head, part_index: int) -> Part:
        """Load a part, check it, and cache it. If it is damaged, load it once more before raising KafkaError."""
        blocks = get_part_blocks(head, part_index)
        for attempt in range(ATTEMPTS):
            data = await self._fetch_bytes(path, blocks[0].position, blocks[-1].end)
            try:
                check_blocks(blocks, data)
                break
            except KafkaError as error:
                if attempt == ATTEMPTS - 1:
                    raise KafkaError(error.code, f"{path}: {error.message}") from None
        return self._parts.keep((path, part_index), build_part(head, part_index, data))

    async def _fetch_bytes(self, path: str, start: int, end: int) -> memoryview:
        """Read a range of bytes from the bucket when a request slot is free, and count it in the statistics."""
        async with self._request_slots:
            started_s = time.monotonic()
            data = await self._bucket.get(path, start, end)
            self._stats.fetches += 1
            self._stats.fetch_seconds += time.monotonic() - started_s
            self._stats.fetched_bytes += len(data)
            return data

    def _format_path(self, partition: Partition, log_object: LogObject) -> str:
        folder = format_partition_path(self._cluster_id, partition.topic.id, partition.name.partition)
        return f"{folder}{log_object}"


async def load_head(
    get: Callable[[str, int, int], Awaitable[memoryview]], path: str, nbytes: int
) -> tuple[Head, memoryview]:
    """Return the head of an object, and the first bytes that were read for it: `nbytes`, or more for a long head.

    Raises DamagedObject if the object ends in its head.
    """
    data = await get(path, 0, nbytes)
    head = read_head(data)
    if isinstance(head, int):  # the number of bytes that the head needs
        data = await get(path, 0, head)
        head = read_head(data)
    if isinstance(head, int):
        raise DamagedObject("it ends in its head")
    return head, data
