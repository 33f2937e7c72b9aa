"""Compaction: keeps only the newest record of each key. Kept records keep their offsets.

The kept batches are written to a second stream with the same IDs, which then replaces the log (`rewrite.py`):

    log        │ clean: compacted before │ dirty │ newest batches          │ ◄─ appends continue
                 1. read the dirty keys: key -> newest offset, as many as fit into compaction_keys_bytes_max
    compacted  │ 2. the kept batches of both    │ 3. copied inside Redis  │
                 4. compact_swap.lua copies the last batches and renames the stream, in one step

Readers and producers do not notice it: IDs, leader epochs, log start and log end stay. There is no WAIT: a replica
that has the result also has everything that was written before it.

A consumer must have `delete.retention.ms` to read a tombstone after the records that it deletes are gone. `horizons`
stores for that: "<first offset after the compacted part>:<time of the compaction>".

Compaction reads only batches that replicas have. Otherwise a failover could lose a record after an older one with the
same key was deleted. It also ends before the first open transaction. A batch that cannot be decoded is kept.

The last of these batches is compacted only after the partition has waited for `segment.ms`. Readers need an entry there
to reach the end of the log. So if none of its records stays, a filler takes its place.

Records of aborted transactions are removed, and so are the markers that end transactions. Committed records stay, and
consumers can read them without a marker.
"""

import asyncio
import logging
import time
from array import array
from bisect import bisect_left
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.errors import KafkaError
from redbroker.engine.janitor.aborted import AbortedTransactions
from redbroker.engine.janitor.rewrite import COPIES_MAX, COPY_BYTES, COPY_ENTRIES, THREAD_BYTES, LeaseLost, Rewrite
from redbroker.engine.scripts import script
from redbroker.wire.compression import NONE, decompress
from redbroker.wire.markers import build_filler_batch
from redbroker.wire.records import HEADER_BYTES, RECORDS_BYTES_MAX, BatchHeader, read_header
from redbroker.wire.slices import Slice, build_batch_from_slices, iter_slices

if TYPE_CHECKING:
    from redbroker.engine.janitor.stats import JanitorStats
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.log.partitions import Partitions
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

INDEX_BATCHES = 64
INDEX_BYTES = 1 << 20
INDEX_PAGE = 500
SLICE_RECORDS = 256
KEY_BYTES = 200
"""The memory of one key in the dictionary: its digest, its offset, and their overhead."""
DIGEST_BYTES = 16
HORIZONS_MAX = 64


class Horizon(NamedTuple):
    """Where an earlier compaction ended, and when. The tombstones before `offset` age from that time on."""

    offset: int
    time_ms: int


class IndexEntry(NamedTuple):
    """An entry of the new time index: the largest timestamp and the kept bytes, up to the batch at `last_offset`."""

    max_timestamp: int
    last_offset: int
    kept_bytes: int


def digest_key(key: bytes) -> bytes:
    """Return what stands for a record key in the dictionary: a short key itself, or a hash of 128 bits.

    A short key cannot be equal to a hash, because their lengths differ.
    """
    return key if len(key) < DIGEST_BYTES else blake2b(key, digest_size=DIGEST_BYTES).digest()


def parse_horizons(stored_horizons: bytes) -> list[Horizon]:
    """Parse the ends of earlier compactions, `<offset>:<time in ms> …`. The oldest is first."""
    horizons = []
    for word in stored_horizons.split():
        offset, _, time_ms = word.partition(b":")
        horizons.append(Horizon(int(offset), int(time_ms)))
    return horizons


def _build_placeholder(batch: bytes) -> bytes:
    """Return a batch without records for consumers, which takes the last offset of `batch`."""
    header = read_header(batch)
    # A reader that finds an entry at the offset of a transaction's marker takes it for that marker.
    return batch if header.control else build_filler_batch(header.max_timestamp)


class Compaction(Rewrite):
    """One compaction of one partition. Create it and await `run()`."""

    def __init__(
        self, storage: Storage, partitions: Partitions, partition: Partition, settings: Settings, stats: JanitorStats
    ) -> None:
        super().__init__(storage, partitions, partition, settings)
        self._stats = stats
        self._aborted = AbortedTransactions()
        # For each key: its newest offset times two, plus one for a tombstone. One integer needs the least memory.
        self._newest_by_key: dict[bytes, int] = {}
        self._kept_bytes = 0
        self._kept_batches = 0
        self._index: list[IndexEntry] = []
        self._max_timestamp = -1
        self._clean_tombstones = 0
        self._max_timestamp_kept = False
        self._ends_wait = False
        self._has_swapped = False

    async def run(self) -> bool:
        """Take the lease and compact once. Return True if not all keys fitted, so that another compaction must follow.

        Return False also if another process has the lease, or if it is lost. Raises KafkaError.
        """
        await self._partitions.confirm(self._partition)  # without readers, records with acks=1 may be unconfirmed
        if not await self._take_lease():
            return False
        self._stats.leases_taken += 1
        started_s = time.monotonic()
        try:
            return await self._compact()
        except LeaseLost:
            self._stats.leases_lost += 1
            log.warning("%s: the compaction has lost its lease and stops.", self._partition.name)
            return False
        finally:
            self._stats.compaction_seconds += time.monotonic() - started_s
            await self._release_lease()

    async def _compact(self) -> bool:
        """Read the dirty keys, write the kept batches to a second stream, and replace the log with it.

        Return whether dirty keys are left for another compaction. Raises LeaseLost.

        Records are dirty if no earlier compaction has read them. If none of them can be compacted yet, the log is still
        rewritten if tombstones have expired.
        """
        lease = self._lease
        first_dirty = max(lease.log_start_offset, lease.cleaned)
        end_offset_max = await self._aborted.load(
            self._partitions, self._partition, lease.log_start_offset, first_dirty, lease.last_stable_offset
        )
        end_offset, has_more_keys = await self._read_keys(first_dirty, end_offset_max)
        self._expired_tombstones_end = self._find_expired_tombstones_end()
        if end_offset <= first_dirty and not self._has_work_in_clean_part():
            return False
        end_offset = max(end_offset, first_dirty)
        # Each value is the newest offset of a key, shifted left by one bit that marks a tombstone.
        newest_offsets = array("q", sorted(packed >> 1 for packed in self._newest_by_key.values()))
        async for entry_id, last_offset, batch in self._read_entries(lease.log_start_offset, end_offset):
            self._last_read_id = entry_id
            kept_batch = await self._filter_batch(
                batch, last_offset, newest_offsets if last_offset >= first_dirty else None
            )
            if kept_batch is not None:
                # Note whether the record with the largest timestamp of the log stays: the swap must know if it is gone.
                if last_offset == lease.max_timestamp_offset:
                    self._max_timestamp_kept = read_header(kept_batch).max_timestamp == read_header(batch).max_timestamp
                await self._keep_batch(entry_id, last_offset, kept_batch)
            elif self._is_last_stable_batch(last_offset):
                # Readers need an entry at the last offset, or they would never reach the end of the log.
                await self._keep_batch(entry_id, last_offset, _build_placeholder(batch))
        await self._flush()
        # With this, the swap lets the wait of dirty records for `segment.ms` begin again.
        self._ends_wait = self._is_overdue and not has_more_keys
        await self._swap(end_offset)
        self._has_swapped = True
        self._stats.compactions += 1
        return has_more_keys

    def _has_work_in_clean_part(self) -> bool:
        """Return whether records may go that an earlier compaction has kept."""
        return self._expired_tombstones_end > 0

    @property
    def _is_overdue(self) -> bool:
        """Whether dirty batches have waited for `segment.ms` or `max.compaction.lag.ms`."""
        return self._lease.waited_ms >= self._partition.topic.dirty_wait_ms

    def _is_last_stable_batch(self, last_offset: int) -> bool:
        return last_offset >= self._lease.last_stable_offset - 1

    # --- 1: the dirty keys -----------------------------------------------------------------------------------------

    async def _read_keys(self, first_offset: int, end_offset_max: int) -> tuple[int, bool]:
        """Remember the newest offset of each key, from `first_offset` up to at most `end_offset_max`.

        Return the offset at which this compaction must end, and whether another one must follow because not all keys or
        aborted transactions fitted into memory.

        It ends before batches that are younger than `min.compaction.lag.ms`. It also leaves out the last stable batch
        until dirty records have waited for `segment.ms` or `max.compaction.lag.ms` (`_is_overdue`).
        """
        lag_ms = self._partition.topic.min_compaction_lag_ms
        newest_by_key = self._newest_by_key
        keys_max = self._settings.compaction_keys_bytes_max // KEY_BYTES
        end_offset = first_offset
        async for _, last_offset, batch in self._read_entries(first_offset, end_offset_max):
            header = read_header(batch)
            must_wait = self._is_last_stable_batch(last_offset) and not self._is_overdue
            has_young_timestamp = lag_ms and header.max_timestamp > self._lease.now_ms - lag_ms
            is_too_young = has_young_timestamp or last_offset >= self._lease.young_offset
            if must_wait or is_too_young:
                return end_offset, False
            base_offset = last_offset - header.last_offset_delta
            if header.control or self._aborted.has(header, base_offset):
                end_offset = last_offset + 1
                continue
            if len(newest_by_key) + header.count > keys_max and end_offset > first_offset:
                return end_offset, True
            for index, record in enumerate(await self._decode_records(header, batch)):
                if record.key is not None:
                    offset = base_offset + record.offset_delta
                    # The lowest bit marks a tombstone. One integer needs less memory than a tuple.
                    newest_by_key[digest_key(record.key)] = offset << 1 | record.is_tombstone
                if index % SLICE_RECORDS == 0:
                    await self._pacer.pause()
            end_offset = last_offset + 1
        # `end_offset_max` is below the last stable offset only if not all aborted transactions could be loaded.
        if end_offset_max == self._lease.last_stable_offset:
            return end_offset, False
        return end_offset_max, True

    async def _decode_records(self, header: BatchHeader, batch: bytes) -> list[Slice]:
        """Return the records of a batch, or none if it cannot be decoded, which is logged.

        The records refer to positions in the decompressed bytes, which stay in `_payload` until the next call.
        """
        try:
            self._payload = await decompress_records(header, batch)
            records = []
            for record in iter_slices(self._payload, header.count):
                records.append(record)
                if len(records) % SLICE_RECORDS == 0:
                    await self._pacer.pause()
            return records
        except KafkaError as error:
            log.warning("%s: a batch cannot be decoded and is kept: %s", self._partition.name, error)
            return []

    # --- 2: the kept records ---------------------------------------------------------------------------------------

    async def _filter_batch(self, batch: bytes, last_offset: int, newest_offsets: array[int] | None) -> bytes | None:
        """Return the batch with only the records that stay, or None if none does. An undecodable batch stays whole.

        For a dirty batch, `newest_offsets` has the newest offset of each key, sorted. It is None for a batch that was
        compacted before.
        """
        header = read_header(batch)
        base_offset = last_offset - header.last_offset_delta
        if header.control:
            return None
        if self._aborted.has(header, base_offset):
            self._stats.compacted_records += header.count
            return None
        if newest_offsets is not None:  # if all records stay, the batch need not be decoded again
            newest_count = bisect_left(newest_offsets, last_offset + 1) - bisect_left(newest_offsets, base_offset)
            if newest_count == header.count:
                self._stats.compacted_records += newest_count
                self._stats.kept_records += newest_count
                return batch
        records = await self._decode_records(header, batch)
        if not records:
            return batch
        self._stats.compacted_records += len(records)
        is_clean = newest_offsets is None
        kept_records = []
        for index, record in enumerate(records):
            if record.key is not None and self._should_keep(base_offset + record.offset_delta, record, is_clean):
                kept_records.append(record)
            if index % SLICE_RECORDS == 0:
                await self._pacer.pause()
        self._stats.kept_records += len(kept_records)
        if not kept_records:
            return None
        if len(kept_records) == len(records):
            return batch
        return build_batch_from_slices(header, self._payload, kept_records)

    def _should_keep(self, offset: int, record: Slice, is_clean: bool) -> bool:
        """Return whether a record stays: its key has no newer record, and it is not an expired tombstone.

        `is_clean` is True for a record that an earlier compaction has kept. Only such tombstones can expire. If one
        stays, this method counts it in `_clean_tombstones`.
        """
        assert record.key is not None
        newest_offset = self._newest_by_key.get(digest_key(record.key), 0) >> 1  # without the tombstone bit
        if newest_offset > offset:
            return False
        if is_clean and record.is_tombstone:
            if offset < self._expired_tombstones_end:
                return False
            self._clean_tombstones += 1
        return True

    def _find_expired_tombstones_end(self) -> int:
        """Return the offset before which tombstones have existed for longer than `delete.retention.ms`, or 0.

        The age of a tombstone counts from the first compaction that kept it. Each horizon is the end offset and the
        time of an earlier compaction.
        """
        cutoff_ms = self._lease.now_ms - self._partition.topic.delete_retention_ms
        horizons = parse_horizons(self._lease.horizons)
        return max((horizon.offset for horizon in horizons if horizon.time_ms <= cutoff_ms), default=0)

    async def _keep_batch(self, entry_id: bytes, last_offset: int, batch: bytes) -> None:
        """Add a batch to the second stream, and now and then to its time index. Writes are buffered until `_flush`.

        The second stream collects the kept batches, and replaces the log at the end of the compaction.
        """
        nbytes = len(batch)
        self._max_timestamp = max(self._max_timestamp, read_header(batch).max_timestamp)
        indexed_bytes = self._index[-1].kept_bytes if self._index else 0
        self._kept_bytes += nbytes
        self._kept_batches += 1
        if self._kept_batches % INDEX_BATCHES == 0 or self._kept_bytes - indexed_bytes >= INDEX_BYTES:
            self._index.append(IndexEntry(self._max_timestamp, last_offset, self._kept_bytes))
        await self._write(entry_id, batch)

    # --- 3 and 4: the newest batches, and the swap -------------------------------------------------------------------

    async def _swap(self, end_offset: int) -> None:
        """Finish the compaction: replace the log with the second stream, which has the kept batches.

        The batches from `end_offset` on are not compacted, and are first copied to that stream unchanged. Raises
        LeaseLost.
        """
        lease = self._lease
        keys = self._keys
        # Both values count the bytes ever appended: up to the end of the compacted part, and up to its beginning.
        cleaned_written = await self._copy_newest_batches()
        first_written = cleaned_written - self._kept_bytes
        indexed_offset = await self._copy_index(end_offset, first_written)
        max_timestamp_lost = lease.max_timestamp_offset < end_offset and not self._max_timestamp_kept
        dirty_tombstones = sum(packed & 1 for packed in self._newest_by_key.values())  # the lowest bit marks them
        new_state = (
            end_offset,
            cleaned_written,
            first_written,
            lease.max_timestamp_offset,
            int(max_timestamp_lost),
            self._clean_tombstones + dirty_tombstones,
            self._format_needed_horizons(),
            int(self._ends_wait),
        )
        script_keys = (keys.log, keys.state, keys.times, keys.aborted, *keys.compaction)
        for _ in range(COPIES_MAX):
            args = (*self._lease_arguments, self._last_written_id, indexed_offset, COPY_ENTRIES, COPY_BYTES, *new_state)
            outcome, self._last_written_id = await self._storage.run(script("compact_swap"), script_keys, args)
            if outcome == b"behind":  # producers have appended more than one call copies
                indexed_offset = await self._copy_index(indexed_offset + 1, first_written=None)
            elif outcome != b"more":  # "more": the log is replaced, but aborted transactions are left to remove
                break
        if outcome != b"done":
            raise LeaseLost
        saved_bytes = max(0, first_written - lease.trimmed)
        self._stats.saved_bytes += saved_bytes
        log.info(
            "%s is compacted up to offset %d: %d bytes saved, %d bytes kept.",
            self._partition.name,
            end_offset,
            saved_bytes,
            self._kept_bytes,
        )

    async def _copy_newest_batches(self) -> int:
        """Copy the batches after the compacted part to the second stream, inside Redis, up to the end of the log.

        Return how many bytes were ever appended to the log before these batches.
        """
        copied_bytes = 0
        written = -1
        for _ in range(COPIES_MAX):
            args = (self._last_written_id, self._last_read_id or "0-0", COPY_ENTRIES, COPY_BYTES)
            reply = await self._run_step("compact_copy", (self._keys.compacted,), args, reads_log=True)
            _has_lease, last_id, nbytes, written_at_end = reply
            self._last_written_id = last_id
            self._last_read_id = last_id
            copied_bytes += nbytes
            await self._pacer.pause()
            if written_at_end >= 0:  # the end of the log is reached
                written = written_at_end
                break
        return written - copied_bytes

    async def _copy_index(self, first_offset: int, first_written: int | None) -> int:
        """Copy the time index of the log from `first_offset` on to the new index. Return the last indexed offset.

        An entry has a timestamp as its score, and `<last offset>:<bytes ever appended>` as its member. If
        `first_written` is not None, the entries for the compacted part are added, too: it is the number of bytes ever
        appended before the first kept batch.
        """
        scores_and_members: list[Any] = []
        indexed_offset = first_offset - 1
        if first_written is not None:
            for max_timestamp, last_offset, kept_bytes in self._index:
                scores_and_members += (max_timestamp, f"{last_offset:016d}:{first_written + kept_bytes}")
        rank = 0
        key = self._keys.times
        while page := await self._storage.call(key, "ZRANGE", key, rank, rank + INDEX_PAGE - 1, "WITHSCORES"):
            for member, score in zip(page[::2], page[1::2], strict=True):
                last_offset = int(member.partition(b":")[0])
                if last_offset >= first_offset:
                    scores_and_members += (score, member)
                    indexed_offset = max(indexed_offset, last_offset)
            rank += INDEX_PAGE
            await self._pacer.pause()
        for start in range(0, len(scores_and_members), 2 * INDEX_PAGE):
            chunk = scores_and_members[start : start + 2 * INDEX_PAGE]
            await self._run_step("compact_index", (self._keys.compacted_times,), chunk)
        return indexed_offset

    def _format_needed_horizons(self) -> str:
        """Format the horizons that are still needed, for the state of the partition.

        A horizon is the end offset and the time of an earlier compaction, from which the tombstones before that offset
        age. Needed are the newest horizon whose tombstones have expired, and all later ones. The script that replaces
        the log adds the horizon of this compaction.
        """
        cutoff_ms = self._lease.now_ms - self._partition.topic.delete_retention_ms
        horizons = parse_horizons(self._lease.horizons)
        expired = [horizon for horizon in horizons if horizon.time_ms <= cutoff_ms]
        unexpired = [horizon for horizon in horizons if horizon.time_ms > cutoff_ms]
        needed = expired[-1:] + unexpired
        while len(needed) > HORIZONS_MAX:  # a missing one only means that some tombstones stay longer
            del needed[1::2]  # every second one
        return "".join(f"{offset}:{time_ms} " for offset, time_ms in needed)


async def decompress_records(header: BatchHeader, batch: bytes) -> bytes:
    """Return the decompressed records of a batch. A large batch is decompressed in a thread."""
    payload = memoryview(batch)[HEADER_BYTES : header.nbytes]
    if header.codec == NONE or len(payload) < THREAD_BYTES:
        return decompress(header.codec, payload, RECORDS_BYTES_MAX)
    return await asyncio.to_thread(decompress, header.codec, payload, RECORDS_BYTES_MAX)
