"""Compaction: keeps only the newest record of each key. Kept records keep their offsets.

Redis cannot change entries inside a stream. So the kept batches are written to a second stream with the same IDs, which
then replaces the log:

    log        │ clean: compacted before │ dirty │ newest batches          │ ◄─ appends continue
                 1. read the dirty keys: key -> newest offset, as many as fit into compaction_keys_bytes_max
    compacted  │ 2. the kept batches of both    │ 3. copied inside Redis  │
                 4. compact_swap.lua copies the last batches and renames the stream, in one step

Readers and producers do not notice it: IDs, leader epochs, log start and log end stay. Before step 4 the log does not
change. If a worker stops earlier, the next one deletes the second stream.

Each step checks the lease and the replication id of the master. So after a pause or a failover, nothing is written.
There is no WAIT: a replica that has the result also has everything that was written before it.

A consumer must have `delete.retention.ms` to read a tombstone after the records that it deletes are gone. `horizons`
stores for that: "<first offset after the compacted part>:<time of the compaction>".

Compaction ends before the last batch that replicas have. Otherwise a failover could lose a record after an older one
with the same key was deleted. It also ends before the first open transaction. A batch that cannot be decoded is kept.

Records of aborted transactions are removed, and so are the markers that end transactions. Committed records stay, and
consumers can read them without a marker.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from array import array
from bisect import bisect_left
from collections.abc import AsyncIterator
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.errors import KafkaError
from redbroker.engine.janitor.aborted import AbortedTransactions
from redbroker.engine.log.partitions import stored
from redbroker.engine.scripts import script
from redbroker.wire.compression import NONE, decompress
from redbroker.wire.records import HEADER_BYTES, RECORDS_BYTES_MAX, BatchHeader, read_header
from redbroker.wire.slices import Slice, keep_slices, slices

if TYPE_CHECKING:
    from redbroker.engine.janitor.stats import JanitorStats
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.log.partitions import Partitions
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

READ_BYTES = 262_144
WRITE_BYTES = 262_144
WRITE_BATCHES = 128
COPY_BYTES = 524_288
COPY_ENTRIES = 200
INDEX_BATCHES = 64
INDEX_BYTES = 1 << 20
INDEX_PAGE = 500
COPIES_MAX = 1_000_000
SLICE_S = 0.001
SLICE_RECORDS = 256
KEY_BYTES = 200
"""The memory of one key in the dictionary: its digest, its offset, and their overhead."""
DIGEST_BYTES = 16
HORIZONS_MAX = 64
THREAD_BYTES = 65_536
"""A compressed batch larger than this is decompressed in a thread."""


class LeaseLost(Exception):
    """Another worker has the lease, or Redis failed over: nothing more may be written."""


class Lease(NamedTuple):
    """The reply of take_lease.lua: the state of the partition when the compaction starts."""

    now_ms: int
    replication_id: bytes
    log_start_offset: int
    last_stable_offset: int
    written: int
    trimmed: int
    cleaned: int
    cleaned_written: int
    horizons: bytes
    max_timestamp_offset: int


class Pacer:
    """Limits a long computation to a share of the event loop's time, in slices of a millisecond."""

    def __init__(self, share: float) -> None:
        self._rest = (1 - share) / share
        self._started_s = time.perf_counter()

    async def pause(self) -> None:
        """Let other tasks run if the slice is over."""
        worked_s = time.perf_counter() - self._started_s
        if worked_s > SLICE_S:
            await asyncio.sleep(worked_s * self._rest)
            self._started_s = time.perf_counter()


def digest(key: bytes) -> bytes:
    """A short key itself, or a hash of 128 bits. They cannot be equal, because their lengths differ."""
    return key if len(key) < DIGEST_BYTES else blake2b(key, digest_size=DIGEST_BYTES).digest()


def parse_horizons(horizons: bytes) -> list[tuple[int, int]]:
    """`horizons` as (first offset after the compacted part, time in ms), oldest first."""
    return [(int(offset), int(ms)) for offset, _, ms in (word.partition(b":") for word in horizons.split())]


class Compaction:
    """One compaction of one partition. Create it and await `run()`."""

    def __init__(
        self, storage: Storage, partitions: Partitions, partition: Partition, settings: Settings, stats: JanitorStats
    ) -> None:
        self._storage = storage
        self._partitions = partitions
        self._partition = partition
        self._settings = settings
        self._stats = stats
        self._keys = partition.keys
        self._holder = secrets.token_hex(16)
        self._pacer = Pacer(settings.compaction_cpu_share)
        self._aborted = AbortedTransactions()
        self._newest: dict[bytes, int] = {}  # key -> its newest offset times two, plus one for a tombstone
        self._last_written = b""  # the last ID of the second stream
        self._last_read = b""  # the last ID of the log that was processed
        self._unwritten: list[Any] = []  # ID, batch, ID, batch …
        self._unwritten_bytes = 0
        self._kept_bytes = 0
        self._kept_batches = 0
        self._index: list[tuple[int, int, int]] = []  # (largest timestamp, last offset, kept bytes) up to a batch
        self._max_timestamp = -1
        self._tombstones = 0
        self._max_timestamp_kept = False
        self._renewed_s = 0.0

    async def run(self) -> bool:
        """Compact once. Returns True if not all keys fitted, so that another compaction must follow."""
        keys = self._keys
        topic = self._partition.topic
        await self._partitions.confirm(self._partition)  # without readers, records with acks=1 may be unconfirmed
        args = (topic.hex, self._holder, self._lease_ms, *self._partitions.watermark(self._partition))
        reply = await self._storage.run(script("take_lease"), (keys.state, *keys.compaction), args)
        if not reply[0]:
            return False
        self._stats.leases_taken += 1
        started_s = self._renewed_s = time.monotonic()
        self._lease = Lease._make(reply[1:])
        try:
            return await self._compact()
        except LeaseLost:
            self._stats.leases_lost += 1
            log.warning("%s: the compaction has lost its lease and stops.", self._partition.name)
            return False
        finally:
            self._stats.compaction_seconds += time.monotonic() - started_s
            await self._release()

    async def _compact(self) -> bool:
        lease = self._lease
        first_dirty = max(lease.log_start_offset, lease.cleaned)
        limit = await self._aborted.load(
            self._partitions, self._partition, lease.log_start_offset, first_dirty, lease.last_stable_offset
        )
        end, more = await self._read_keys(first_dirty, limit)
        self._expired_before = self._tombstones_expired_before()
        if end <= first_dirty and not self._expired_before:
            return False
        end = max(end, first_dirty)
        newest = array("q", sorted(value >> 1 for value in self._newest.values()))
        async for id_, last, batch in self._entries(lease.log_start_offset, end):
            self._last_read = id_
            kept = await self._filter(batch, last, newest if last >= first_dirty else None)
            if kept is not None:
                if last == lease.max_timestamp_offset:
                    self._max_timestamp_kept = read_header(kept).max_timestamp == read_header(batch).max_timestamp
                await self._keep(id_, last, kept)
        await self._flush()
        await self._swap(end)
        self._stats.compactions += 1
        return more

    # --- 1: the dirty keys -----------------------------------------------------------------------------------------

    async def _read_keys(self, first: int, limit: int) -> tuple[int, bool]:
        """Read the newest offset of each dirty key before `limit`.

        Returns where to stop, and whether there are more keys.
        """
        lag_ms = self._partition.topic.min_compaction_lag_ms
        newest = self._newest
        keys_max = self._settings.compaction_keys_bytes_max // KEY_BYTES
        end = first
        async for _, last, batch in self._entries(first, limit):
            header = read_header(batch)
            young = lag_ms and header.max_timestamp > self._lease.now_ms - lag_ms
            if last >= self._lease.last_stable_offset - 1 or young:
                return end, False
            base = last - header.last_offset_delta
            if header.control or self._aborted.has(header, base):
                end = last + 1
                continue
            if len(newest) + header.count > keys_max and end > first:
                return end, True
            for number, record in enumerate(await self._records(header, batch)):
                if record.key is not None:
                    newest[digest(record.key)] = (base + record.delta) << 1 | record.tombstone
                if number % SLICE_RECORDS == 0:
                    await self._pacer.pause()
            end = last + 1
        return (end, False) if limit == self._lease.last_stable_offset else (limit, True)

    async def _records(self, header: BatchHeader, batch: bytes) -> list[Slice]:
        """The records of a batch; none if it cannot be decoded."""
        try:
            self._payload = await decompressed(header, batch)
            records = []
            for record in slices(self._payload, header.count):
                records.append(record)
                if len(records) % SLICE_RECORDS == 0:
                    await self._pacer.pause()
            return records
        except KafkaError as error:
            log.warning("%s: a batch cannot be decoded and is kept: %s", self._partition.name, error)
            return []

    # --- 2: the kept records ---------------------------------------------------------------------------------------

    async def _filter(self, batch: bytes, last: int, newest: array[int] | None) -> bytes | None:
        """The batch with its kept records, or None without any. `newest`: for a dirty batch, all newest offsets."""
        header = read_header(batch)
        base = last - header.last_offset_delta
        if header.control:
            return None
        if self._aborted.has(header, base):
            self._stats.compacted_records += header.count
            return None
        if newest is not None:  # if all records stay, the batch need not be decoded again
            count = bisect_left(newest, last + 1) - bisect_left(newest, base)
            if count == header.count:
                self._stats.compacted_records += count
                self._stats.kept_records += count
                return batch
        records = await self._records(header, batch)
        if not records:
            return batch
        self._stats.compacted_records += len(records)
        kept = []
        for number, record in enumerate(records):
            if record.key is not None and self._is_kept(base + record.delta, record, newest is None):
                kept.append(record)
            if number % SLICE_RECORDS == 0:
                await self._pacer.pause()
        self._stats.kept_records += len(kept)
        if not kept or len(kept) == len(records):
            return batch if kept else None
        return keep_slices(header, self._payload, kept)

    def _is_kept(self, offset: int, record: Slice, clean: bool) -> bool:
        assert record.key is not None
        if self._newest.get(digest(record.key), 0) >> 1 > offset:
            return False
        if clean and record.tombstone:
            if offset < self._expired_before:
                return False
            self._tombstones += 1
        return True

    def _tombstones_expired_before(self) -> int:
        """Tombstones before this offset have existed for longer than `delete.retention.ms`."""
        old_ms = self._lease.now_ms - self._partition.topic.delete_retention_ms
        return max((offset for offset, ms in parse_horizons(self._lease.horizons) if ms <= old_ms), default=0)

    async def _keep(self, id_: bytes, last: int, batch: bytes) -> None:
        nbytes = len(batch)
        self._max_timestamp = max(self._max_timestamp, read_header(batch).max_timestamp)
        indexed = self._index[-1][2] if self._index else 0
        self._kept_bytes += nbytes
        self._kept_batches += 1
        if self._kept_batches % INDEX_BATCHES == 0 or self._kept_bytes - indexed >= INDEX_BYTES:
            self._index.append((self._max_timestamp, last, self._kept_bytes))
        self._unwritten += (id_, batch)
        self._unwritten_bytes += nbytes
        if self._unwritten_bytes >= WRITE_BYTES or len(self._unwritten) >= 2 * WRITE_BATCHES:
            await self._flush()

    async def _flush(self) -> None:
        if self._unwritten:
            await self._step("compact_write", (self._keys.compacted,), (self._last_written, *self._unwritten))
            self._last_written = self._unwritten[-2]
            self._unwritten = []
            self._unwritten_bytes = 0

    # --- 3 and 4: the newest batches, and the swap -------------------------------------------------------------------

    async def _swap(self, end: int) -> None:
        """Copy the batches from `end` on, and replace the log."""
        lease = self._lease
        keys = self._keys
        copied_bytes = 0
        written = -1
        for _ in range(COPIES_MAX):
            limits: tuple[Any, ...] = (self._last_written, self._last_read or "0-0", COPY_ENTRIES, COPY_BYTES)
            reply = await self._step("compact_copy", (keys.compacted,), limits, log=True)
            self._last_written = self._last_read = reply[1]
            copied_bytes += reply[2]
            await self._pacer.pause()
            if reply[3] >= 0:  # the end of the log is reached
                written = reply[3]
                break
        cleaned_written = written - copied_bytes
        base = cleaned_written - self._kept_bytes
        indexed = await self._copy_index(end, base)
        max_timestamp_lost = lease.max_timestamp_offset < end and not self._max_timestamp_kept
        tombstones = self._tombstones + sum(value & 1 for value in self._newest.values())
        args = (
            end,
            cleaned_written,
            base,
            lease.max_timestamp_offset,
            int(max_timestamp_lost),
            tombstones,
            self._horizons(),
        )
        names = (keys.log, keys.state, keys.times, keys.aborted, *keys.compaction)
        for _ in range(COPIES_MAX):
            limits = (self._last_written, indexed, COPY_ENTRIES, COPY_BYTES)
            outcome, self._last_written = await self._storage.run(
                script("compact_swap"), names, (*self._fence, *limits, *args)
            )
            if outcome == b"behind":
                indexed = await self._copy_index(indexed + 1, None)
            elif outcome != b"more":
                break
        if outcome != b"done":
            raise LeaseLost
        saved = max(0, base - lease.trimmed)
        self._stats.saved_bytes += saved
        log.info(
            "%s is compacted up to offset %d: %d bytes saved, %d bytes kept.",
            self._partition.name,
            end,
            saved,
            self._kept_bytes,
        )

    async def _copy_index(self, first: int, base: int | None) -> int:
        """Write the index of the kept batches (if `base` is given), and copy the entries from offset `first` on.

        Returns the last offset in the index.
        """
        args: list[Any] = []
        indexed = first - 1
        if base is not None:
            for max_timestamp, last, kept in self._index:
                args += (max_timestamp, f"{last:016d}:{base + kept}")
        at = 0
        times = self._keys.times
        while page := await self._storage.call(times, "ZRANGE", times, at, at + INDEX_PAGE - 1, "WITHSCORES"):
            for entry, score in zip(page[::2], page[1::2], strict=True):
                last = int(entry.partition(b":")[0])
                if last >= first:
                    args += (score, entry)
                    indexed = max(indexed, last)
            at += INDEX_PAGE
            await self._pacer.pause()
        for start in range(0, len(args), 2 * INDEX_PAGE):
            await self._step("compact_index", (self._keys.compacted_times,), args[start : start + 2 * INDEX_PAGE])
        return indexed

    def _horizons(self) -> str:
        """The horizons that are still needed. The swap adds a new one."""
        old_ms = self._lease.now_ms - self._partition.topic.delete_retention_ms
        horizons = parse_horizons(self._lease.horizons)
        expired = [each for each in horizons if each[1] <= old_ms]
        kept = expired[-1:] + [each for each in horizons if each[1] > old_ms]
        while len(kept) > HORIZONS_MAX:  # a missing one only means that some tombstones stay longer
            del kept[1::2]
        return "".join(f"{offset}:{ms} " for offset, ms in kept)

    # --- Redis -----------------------------------------------------------------------------------------------------

    @property
    def _lease_ms(self) -> int:
        return self._settings.janitor_lease_ms

    @property
    def _fence(self) -> tuple[Any, ...]:
        """The first arguments of each step, by which the script checks the lease."""
        return self._partition.topic.hex, self._holder, self._lease_ms, self._lease.replication_id

    async def _step(self, name: str, target: tuple[bytes, ...], args: Any, *, log: bool = False) -> Any:
        """Run a script that checks and renews the lease."""
        keys = self._keys
        names = (*((keys.log,) if log else ()), keys.state, keys.janitor, *target)
        reply = await self._storage.run(script(name), names, (*self._fence, *args))
        if not (reply[0] if isinstance(reply, list) else reply):
            raise LeaseLost
        self._renewed_s = time.monotonic()
        return reply

    async def _entries(self, first: int, end: int) -> AsyncIterator[tuple[bytes, int, bytes]]:
        """(ID, last offset, batch) of the log, from the batch with offset `first` to the last one before `end`."""
        partition = self._partition
        log_key = self._keys.log
        await self._partitions.load_epochs(partition, first)
        at: bytes | str = partition.first_id(first)
        while True:
            count = partition.entry_count(READ_BYTES, self._settings.read_overshoot_bytes, time.monotonic())
            entries = await self._storage.call(log_key, "XRANGE", log_key, at, "+", "COUNT", count)
            for id_, fields in entries:
                last = int(id_.partition(b"-")[2])
                if last >= end:
                    return
                yield id_, last, stored(id_, fields).batch
                await self._pacer.pause()
                if time.monotonic() - self._renewed_s > self._lease_ms / 3000:
                    await self._step("compact_write", (self._keys.compacted,), (self._last_written,))
            if not entries:
                return
            at = b"(" + entries[-1][0]

    async def _release(self) -> None:
        keys = self._keys
        try:
            await self._storage.run(script("release_lease"), keys.compaction, (self._holder,))
        except KafkaError as error:
            log.debug("%s: the lease could not be released and will expire: %s", self._partition.name, error)


async def decompressed(header: BatchHeader, batch: bytes) -> bytes:
    """The records of a batch, decompressed. A large batch is decompressed in a thread."""
    payload = memoryview(batch)[HEADER_BYTES : header.nbytes]
    if header.codec == NONE or len(payload) < THREAD_BYTES:
        return decompress(header.codec, payload, RECORDS_BYTES_MAX)
    return await asyncio.to_thread(decompress, header.codec, payload, RECORDS_BYTES_MAX)
