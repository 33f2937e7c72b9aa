"""Thinning: deletes the expired records behind an owed one, so that one waiting key does not fill Redis.

    log   ↻ ✓ ✓ ✓ ↻ ✓ ✓ ✓ ✓ ↻ ✓ ✓ │ ✓ ✓ ↻ new …
          expired: only ↻ stays   │ younger than retention.ms

The log start cannot pass an owed record, so this is a compaction (`compaction.py`), and readers see the same gaps. It
copies all that stays. So it waits until it frees `GAIN_MIN` of the partition, which keeps its cost in proportion to the
traffic.

The log start does not show this loss, so the field `thinned` of the partition's state does (`admin/history.py`).

Tiered topics need none: their old records leave Redis for the bucket.
"""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, NamedTuple

from redbroker.engine.janitor.compaction import Compaction, IndexEntry, parse_horizons
from redbroker.engine.janitor.owed import OPEN_LETTERS
from redbroker.engine.log.partitions import parse_last_offset
from redbroker.engine.rules.ranges import Range, clip_ranges, count_offsets, subtract_ranges
from redbroker.wire.records import read_header
from redbroker.wire.slices import build_batch_from_slices

if TYPE_CHECKING:
    from array import array

    from redbroker.engine.janitor.owed import Holds
    from redbroker.engine.janitor.retention import Held
    from redbroker.engine.janitor.stats import JanitorStats
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.log.partitions import Partitions
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings

GAIN_MIN = 0.2
GAIN_MIN_IF_FULL = 0.95
"""While Redis rejects records, only 5 % of its memory are left for the copy."""
LETTERS_PAUSE_MS = 86_400_000
"""Dead letters are thinned so often, whatever it frees: there may be a duty to erase those that are not kept."""
STATE_FIELDS = ("start", "next", "written", "trimmed", "cleaned", "cleaned_written")


class HoldsChanged(Exception):
    """A group has joined or has moved back during a thinning."""


class Thinned(NamedTuple):
    """The offset after the last record that thinning has deleted, and the largest timestamp of those records."""

    end: int = 0
    time_ms: int = 0

    def extend(self, other: Thinned) -> Thinned:
        return Thinned(max(self.end, other.end), max(self.time_ms, other.time_ms))


async def load_thinned(storage: Storage, partition: Partition) -> Thinned:
    """Return how far a partition was thinned. Its `end` is 0 if it never was."""
    key = partition.keys.state
    stored = await storage.call(key, "HGET", key, "thinned")
    return Thinned(*map(int, stored.split(b":"))) if stored else Thinned()


async def find_due_range(
    storage: Storage, partition: Partition, held: Held, *, now_ms: int, is_full: bool
) -> Range | None:
    """Return the offsets that a thinning would pass for the first time, if it is worth its cost now. Otherwise None.

    They end with the last done record. The gain is estimated from the commits, so no record is read. Records that an
    earlier thinning has kept may be done by now, which no estimate shows. So another is due after the retention time.
    """
    key = partition.keys.state
    *numbers, horizons, bucket_start = await storage.call(key, "HMGET", key, *STATE_FIELDS, "horizons", "first")
    start, end, written, trimmed, cleaned, cleaned_written = (int(number or 0) for number in numbers)
    done_ranges = _list_maybe_done(held.holds, start, held.expired_end)
    if partition.topic.tiered or bucket_start is not None or not done_ranges:
        return None
    _, done_end = done_ranges[-1]
    first_dirty = max(start, cleaned)
    done_count = count_offsets(clip_ranges(done_ranges, first_dirty, done_end))
    dirty_bytes = written - max(trimmed, cleaned_written)
    gain_bytes = dirty_bytes * done_count / max(1, end - first_dirty)
    gain_min = GAIN_MIN_IF_FULL if is_full else GAIN_MIN
    thinned_ms = parse_horizons(horizons)[-1].time_ms if cleaned > start else None
    if OPEN_LETTERS in held.holds:
        is_overdue = thinned_ms is None or now_ms - thinned_ms > LETTERS_PAUSE_MS
    else:
        is_overdue = thinned_ms is not None and now_ms - thinned_ms > partition.topic.retention_ms
    if gain_bytes >= gain_min * (written - trimmed) or (is_overdue and not is_full):
        return min(first_dirty, done_end), done_end
    return None


def _list_maybe_done(holds: Holds, start: int, end: int) -> list[Range]:
    """Return the offsets from `start` to before `end` that all holds are done with, unless their key waits."""
    ranges = [(start, end)]
    for position in holds.values():
        if position.done is None:
            ranges = clip_ranges(ranges, start, position.offset)
        else:
            ranges = clip_ranges(ranges, start, max(position.offset, position.done.end))
            ranges = subtract_ranges(ranges, position.done.open_ranges)
    return ranges


class Thinning(Compaction):
    """Removes the records before `expired_end` that are not owed. In a compacted topic, it also compacts as usual.

    `load_holds` is called under the lease, because a failover can make a done record owed again.
    """

    def __init__(
        self,
        storage: Storage,
        partitions: Partitions,
        partition: Partition,
        settings: Settings,
        stats: JanitorStats,
        *,
        expired_end: int,
        load_holds: Callable[[], Awaitable[Holds]],
    ) -> None:
        super().__init__(storage, partitions, partition, settings, stats)
        self._compacts_keys = partition.topic.compacted
        self._expired_end = expired_end
        self._load_holds = load_holds
        self._holds: Holds = {}
        self._thinned = Thinned()

    @property
    def has_removed(self) -> bool:
        """Whether `run` has deleted expired records."""
        return self._thinned.end > 0 and self._has_swapped

    async def _compact(self) -> bool:
        try:
            return await super()._compact()
        except HoldsChanged:  # the log stays as it is, and the next round of retention decides again
            return False

    async def _read_keys(self, first_offset: int, end_offset_max: int) -> tuple[int, bool]:
        """Load what is owed. Return the offset at which the compaction ends, and whether another one must follow."""
        self._holds = await self._load_holds()
        if self._compacts_keys:
            return await super()._read_keys(first_offset, end_offset_max)
        return min(self._expired_end, end_offset_max), False

    def _has_work_in_clean_part(self) -> bool:
        return not self._compacts_keys or super()._has_work_in_clean_part()

    async def _swap(self, end_offset: int) -> None:
        """Replace the log, with an entry of the time index at the last kept batch.

        While the log start cannot move, retention sees only the batches that follow closely on an entry.
        """
        if self._thinned.end:
            await self._announce()
        if self._last_written_id:
            last_offset = parse_last_offset(self._last_written_id)
            self._index.append(IndexEntry(self._max_timestamp, last_offset, self._kept_bytes))
        await super()._swap(end_offset)

    async def _announce(self) -> None:
        """Store what is about to be deleted. Raises `HoldsChanged` if a group has come to need older records meanwhile.

        A group first joins and then reads this field, and here the order is the reverse. So one sees the other.
        """
        earlier = await load_thinned(self._storage, self._partition)
        await self._store_thinned(earlier.extend(self._thinned))
        for name, position in (await self._load_holds()).items():
            if name not in self._holds or position.offset < self._holds[name].offset:
                await self._store_thinned(earlier)
                raise HoldsChanged

    async def _store_thinned(self, thinned: Thinned) -> None:
        await self._run_step("mark_thinned", (), (f"{thinned.end}:{thinned.time_ms}",))

    async def _filter_batch(self, batch: bytes, last_offset: int, newest_offsets: array[int] | None) -> bytes | None:
        """Return the batch with only the records that stay, or None if none does. An undecodable batch stays whole."""
        header = read_header(batch)
        if self._compacts_keys:
            compacted_batch = await super()._filter_batch(batch, last_offset, newest_offsets)
            return compacted_batch and await self._remove_done(compacted_batch, last_offset)
        if header.control or self._aborted.has(header, last_offset - header.last_offset_delta):
            return None
        return await self._remove_done(batch, last_offset)

    async def _remove_done(self, batch: bytes, last_offset: int) -> bytes | None:
        """Return a batch without its expired records that all holds are done with, or None if no record is left."""
        header = read_header(batch)
        retention_ms = self._partition.topic.retention_ms
        # After a failover, young records can have the offsets of expired ones.
        is_expired = last_offset < self._expired_end and header.max_timestamp < self._lease.now_ms - retention_ms
        if not is_expired or not self._holds:  # without holds, the next round of retention decides
            return batch
        base_offset = last_offset - header.last_offset_delta
        records = await self._decode_records(header, batch)
        owed_records = []
        for record in records:
            offset = base_offset + record.offset_delta
            if not all(position.is_done(offset, record.key) for position in self._holds.values()):
                owed_records.append(record)
            else:
                self._thinned = self._thinned.extend(Thinned(offset + 1, header.max_timestamp))
            await self._pacer.pause()
        if len(owed_records) == len(records):
            return batch
        return build_batch_from_slices(header, self._payload, owed_records) if owed_records else None
