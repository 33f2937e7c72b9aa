"""Reads records from the bucket, for one worker.

    object   │ head │ block | block | · · · | block │ block | · · · | block │ · · ·      a block has about 256 KiB
             └ read first   └──── part 0 ─────────┘ └──── part 1 ─────────┘

A part is what one request to the bucket returns: neighbouring blocks, about 4 MiB. `read` returns records that are in
memory at once. Otherwise it loads their part, which others that need it share. So a consumer gets nothing in its first
Fetch, and the records in a later one, even if loading takes longer than its client waits.

Who reads on finds the next parts in memory, because they are loaded ahead. The parts that were not used for the longest
time are deleted first. A small object has a single part, which the first request returns, too.
"""

from __future__ import annotations

import asyncio
import logging
import time
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.log.partitions import TierRecords
from redbroker.engine.tier.bucket import MissingObject
from redbroker.engine.tier.listing import Listing
from redbroker.engine.tier.loads import Loads
from redbroker.engine.tier.objects import LogObject, partition_path
from redbroker.engine.tier.parts import Part, blocks_of, number_of, part_of
from redbroker.engine.tier.recently import Recently
from redbroker.engine.tier.searching import SearchedTier
from redbroker.wire.log_object import DamagedObject, Head, check_blocks, read_head

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from redbroker.engine.log.partition import Partition
    from redbroker.engine.storage import Storage
    from redbroker.engine.tier.bucket import Bucket
    from redbroker.engine.tier.restoring import Restoring
    from redbroker.engine.tier.stats import TierStats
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
        self._heads: Recently[str, Head] = Recently(HEADS_MAX, lambda head: len(head.blocks) + len(head.aborted))
        self._parts: Recently[tuple[str, int], Part] = Recently(
            settings.tier_cache_bytes, lambda part: memoryview(part.data.obj).nbytes
        )
        # By partition, leader epoch and the offset that a reader needs; and by path and number of the part.
        self._loading: Loads[tuple[Partition, int, int], Part] = Loads()
        self._requests: Loads[tuple[str, int], Part] = Loads()
        self._head_requests: Loads[str, Head] = Loads()
        self._free = asyncio.Semaphore(REQUESTS_MAX)
        self._warned_s: dict[Partition, float] = {}

    @property
    def nbytes(self) -> int:
        """The memory for parts."""
        return self._parts.weight

    async def close(self) -> None:
        """Stop all requests."""
        await self._restoring.close()
        await self._loading.close()
        await self._requests.close()
        await self._head_requests.close()

    async def restore(self, partition: Partition) -> bool:
        """See `Tier.restore`."""
        return await self._restoring.restore(partition)

    # --- for readers ---------------------------------------------------------------------------------------------

    def read(self, partition: Partition, offset: int, nbytes: int) -> TierRecords | asyncio.Future[None] | KafkaError:
        """See `Tier.read`."""
        key = partition, partition.leader_epoch, offset
        loaded = self._loading.outcome(key)
        if isinstance(loaded, KafkaError):
            return loaded
        part = self._find(partition, offset) or loaded
        if part is not None:
            self._stats.cache_hits += 1
            if nbytes > 1:  # otherwise the reader wants a single record
                self._read_ahead(partition, part.next_offset)
            return TierRecords(part.read(offset, nbytes), part.head.aborted)
        if key not in self._loading:
            if self._loading.running >= LOADING_MAX:
                return KafkaError(ErrorCode.REQUEST_TIMED_OUT, "Too many readers need records from the bucket.")
            self._stats.cache_misses += 1
            self._loading.start(key, self._load(partition, offset))
        return self._loading.ended(key)

    def _find(self, partition: Partition, offset: int) -> Part | None:
        """The part with this offset, if it is in memory."""
        found = self._listing.find(partition, offset)
        path = self._path(partition, found) if found is not None else ""
        head = self._heads.use(path)
        return self._parts.use((path, number_of(head, offset))) if head is not None else None

    def _read_ahead(self, partition: Partition, offset: int) -> None:
        """Load the records from this offset on, unless other readers use all requests."""
        missing = AHEAD_BYTES
        while missing > 0 and offset < partition.local_start_offset and self._loading.running < REQUESTS_MAX:
            part = self._find(partition, offset)
            if part is not None:
                missing = missing - len(part.data)
                offset = part.next_offset
                continue
            key = partition, partition.leader_epoch, offset
            if key not in self._loading:
                self._loading.start(key, self._load(partition, offset))
            found = self._listing.find(partition, offset)
            if found is None or found.first_offset != offset:
                return
            # Where the next part begins is only known if this is a small object. Then the next object follows.
            before = self._listing.find(partition, offset - 1)
            nbytes = found.written - before.written if before is not None else AHEAD_BYTES
            if nbytes > FIRST_BYTES:
                return
            missing = missing - nbytes
            offset = found.last_offset + 1

    # --- loading -------------------------------------------------------------------------------------------------

    async def _load(self, partition: Partition, offset: int) -> Part:
        """Load the part with this offset. If its object is missing, retention may have deleted it: look again once."""
        try:
            found = self._listing.find(partition, offset) or await self._listing.look_up(partition, offset)
            try:
                return await self._part_of(self._path(partition, found), offset)
            except MissingObject:
                found = await self._listing.look_up(partition, offset)
                return await self._part_of(self._path(partition, found), offset)
        except KafkaError as error:
            self._stats.failed("read", error)
            self._warn(partition, offset, error)
            raise

    def _warn(self, partition: Partition, offset: int, error: KafkaError) -> None:
        now_s = time.monotonic()
        if now_s - self._warned_s.get(partition, -WARN_AGAIN_S) >= WARN_AGAIN_S:
            self._warned_s = {each: at for each, at in self._warned_s.items() if now_s - at < WARN_AGAIN_S}
            self._warned_s[partition] = now_s
            log.warning(
                "%s: offset %d cannot be read from the bucket, so its consumers wait: %s",
                partition.name,
                offset,
                error.message,
            )

    async def _part_of(self, path: str, offset: int) -> Part:
        head = self._heads.use(path)
        if head is None:
            if path not in self._head_requests:
                self._head_requests.start(path, self._head(path))
            head = await self._head_requests.result(path)
        number = number_of(head, offset)
        if (part := self._parts.use((path, number))) is not None:
            return part
        if (path, number) not in self._requests:
            self._requests.start((path, number), self._request(path, head, number))
        return await self._requests.result((path, number))

    async def _head(self, path: str) -> Head:
        """Load the head of an object, and also its records if it is small."""
        head, data = await load_head(self._get, path, FIRST_BYTES)
        if len(blocks_of(head, 0)) == len(head.blocks) and head.blocks[-1].end <= len(data):
            records = data[head.blocks[0].position :]
            check_blocks(head.blocks, records)
            self._parts.keep((path, 0), part_of(head, 0, records))
        return self._heads.keep(path, head)

    async def _request(self, path: str, head: Head, number: int) -> Part:
        """Load a part and check it. If it is damaged, load it once more."""
        blocks = blocks_of(head, number)
        for attempt in range(ATTEMPTS):
            data = await self._get(path, blocks[0].position, blocks[-1].end)
            try:
                check_blocks(blocks, data)
                break
            except KafkaError as error:
                if attempt == ATTEMPTS - 1:
                    raise KafkaError(error.code, f"{path}: {error.message}") from None
        return self._parts.keep((path, number), part_of(head, number, data))

    async def _get(self, path: str, start: int, end: int) -> memoryview:
        async with self._free:
            started_s = time.monotonic()
            data = await self._bucket.get(path, start, end)
            self._stats.fetches += 1
            self._stats.fetch_seconds += time.monotonic() - started_s
            self._stats.fetched_bytes += len(data)
            return data

    def _path(self, partition: Partition, found: LogObject) -> str:
        return f"{partition_path(self._cluster_id, partition.topic.id, partition.name.partition)}{found}"


async def load_head(
    get: Callable[[str, int, int], Awaitable[memoryview]], path: str, nbytes: int
) -> tuple[Head, memoryview]:
    """The head of an object, and the first bytes that were read for it: usually `nbytes`."""
    data = await get(path, 0, nbytes)
    head = read_head(data)
    if isinstance(head, int):
        data = await get(path, 0, head)
        head = read_head(data)
    if isinstance(head, int):
        raise DamagedObject("it ends in its head")
    return head, data
