"""The earlier values of a table. What is decoded of them is shared by all operators of a task.

store:<NAME>-history   =u1 → its versions: 12:00 Rome, 12:30 deleted, 12:40 Oslo
                       latest → the largest time that the table has seen, and how many rows have parts, if any
"""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from redbroker.features.streams.state.stores import parts
from redbroker.features.streams.state.stores.parts import ENTRY_HEADER, FLAG_OFFSET
from redbroker.features.streams.state.stores.store import TIME, Store

if TYPE_CHECKING:
    from redbroker.features.streams.state.records import Records
    from redbroker.features.streams.state.stores.horizon import Horizon
    from redbroker.features.streams.state.stream_time import StreamTime


LATEST_FIELD = b"latest"
ROW_PREFIX = b"="
"""The field of a row is this and its key, so that it cannot be `LATEST_FIELD`."""
DECODED_BYTES = 8 << 20
"""From so much memory on, only the rows of the current batch stay decoded."""
ROW_BYTES = 400
VERSION_BYTES = 80
"""What Python needs for a decoded row, and for each version, besides its bytes."""
NO_HORIZON_MS = 1 << 62


def pack_version(time_ms: int, data: bytes | None) -> bytes:
    """Encode one version of a row for Redis: a header with its time, a flag and its length, and then `data`.

    `data` is None if the row is deleted in this version. The flag is set if the row exists.
    """
    return ENTRY_HEADER.pack(time_ms, data is not None, len(data or b"")) + (data or b"")


class Versions:
    """The versions of a row, or a part of them, earliest first: a field in Redis, which a batch reads and writes once.

    stored     the field
    times_ms   from when each version is valid
    """

    __slots__ = ("_packed", "stored", "times_ms")

    def __init__(self, stored: bytes | None) -> None:
        self.stored = stored
        self.times_ms: list[int] = []
        self._packed: list[bytes] = []
        position = 0
        data = stored or b""
        while position < len(data):
            time_ms, _, size = ENTRY_HEADER.unpack_from(data, position)
            end = position + ENTRY_HEADER.size + size
            self.times_ms.append(time_ms)
            self._packed.append(data[position:end])
            position = end

    @property
    def nbytes(self) -> int:
        """About how much memory this needs."""
        return ROW_BYTES + VERSION_BYTES * len(self.times_ms) + len(self.stored or b"")

    def get_value(self, index: int) -> bytes | None:
        """Return the value of the version at this index, or None if the row was deleted then."""
        packed = self._packed[index]
        return packed[ENTRY_HEADER.size :] if packed[FLAG_OFFSET] else None

    def set(self, time_ms: int, data: bytes | None) -> bool:
        """Add a version, or replace the one of this time. Return whether it is the latest one."""
        packed = pack_version(time_ms, data)
        if not self.times_ms or time_ms > self.times_ms[-1]:
            self.times_ms.append(time_ms)
            self._packed.append(packed)
            return True
        index = bisect_left(self.times_ms, time_ms)
        is_replaced = self.times_ms[index] == time_ms
        end = index + 1 if is_replaced else index
        self.times_ms[index:end] = [time_ms]
        self._packed[index:end] = [packed]
        return index == len(self.times_ms) - 1

    def delete_oldest(self, count: int) -> None:
        """Delete the `count` oldest versions."""
        del self.times_ms[:count], self._packed[:count]

    def encode(self) -> bytes | None:
        """Encode the versions as the value of their hash field, set `stored` to it, and return it.

        The value is None if there are no versions.
        """
        self.stored = b"".join(self._packed) or None
        return self.stored


class History:
    """The versions of all rows of a table, which are kept for `kept_ms`.

    `latest_ms` is the largest record time that the table has seen. `kept_ms` counts back from it, or from the stream
    time if tasks upstream are behind: their records may still ask for earlier versions.

    `horizon` says how far back delayed records can still ask. These versions are kept, too, whatever `kept_ms` is.

    `watchers` has a function for each lookup, by its name. The table calls them with the records that it has added.
    """

    def __init__(self, store: Store, kept_ms: int, time: StreamTime, horizon: Horizon | None = None) -> None:
        self.horizon = horizon
        self.watchers: dict[str, Callable[[Records], None]] = {}
        self._horizon_ms = NO_HORIZON_MS if horizon is None else -1  # versions before it may have been deleted
        self._store = store
        self._kept_ms = kept_ms
        self._time = time
        self.latest_ms = -1
        self._split_row_count = 0
        self._decoded: dict[bytes, Versions] = {}  # by field
        self._decoded_bytes = 0  # an upper bound for the memory of `_decoded`
        self._changed: dict[bytes, tuple[bytes, int]] = {}  # by field: its row, and one of its times

    @property
    def _cutoff_ms(self) -> int:
        """The oldest time for which the history is kept. Versions that were replaced before it are deleted."""
        return min(self._oldest_change_ms, self._horizon_ms)

    @property
    def _oldest_change_ms(self) -> int:
        """The oldest time for which a version can be added.

        If tasks upstream or event topics are behind, their records may have older times, so the stream time limits it.
        """
        may_be_behind = self._time.limit_ms < math.inf or self._time.complete_ms < self.latest_ms
        reached_ms = min(self.latest_ms, self._time.now_ms) if may_be_behind else self.latest_ms
        return reached_ms - self._kept_ms

    async def load(self, fields: Sequence[bytes | None], times_ms: Sequence[int]) -> None:
        """Read from Redis what is needed to use each row of `fields` at the time with the same index in `times_ms`.

        Call it before the other methods, and `save` after them. It drops what a failed batch has changed, and shrinks
        the cache of decoded rows if that is too large.
        """
        row_fields = {ROW_PREFIX + field for field in set(fields) if field is not None}
        for field in self._changed:  # by a batch that has failed
            del self._decoded[field]
        self._changed.clear()
        if self._decoded_bytes > DECODED_BYTES:
            self._decoded = {field: self._decoded[field] for field in self._decoded.keys() & row_fields}
            self._decoded_bytes = sum(versions.nbytes for versions in self._decoded.values())
        await self._store.load([LATEST_FIELD, *row_fields])
        # This field has the latest time, and the number of rows whose versions are split into several fields (parts).
        stored = self._store.get(LATEST_FIELD) or TIME.pack(-1)
        [self.latest_ms] = TIME.unpack_from(stored)
        self._split_row_count = int(stored[TIME.size :] or 0)
        if not self._split_row_count:
            return
        # The fields of the split rows, by their key without `ROW_PREFIX`.
        split_rows = {row[1:]: row for row in row_fields if parts.is_index(self._store.get(row))}
        if not split_rows:
            return
        # Each range is (row, first time, last time). A range whose first time is after its last one selects exactly one
        # part: that in which a version with the last time belongs.
        ranges: list[tuple[bytes, float, float]] = []
        for row_key, time_ms in zip(fields, times_ms, strict=True):
            if row_key in split_rows:
                ranges.append((split_rows[row_key], time_ms + 1, time_ms))
        # Also load the part with the latest version of each row: it is the one that covers an infinite time.
        ranges += [(row, math.inf, math.inf) for row in split_rows.values()]
        await parts.load_parts(self._store, ranges)

    def move_horizon(self) -> None:
        """Let the next changes delete the versions that delayed records no longer need. Call it after `load`.

        Only changes move the horizon, and only by the time of those before them. So after a jump of the table's time,
        the windows that this jump closes still find their rows.
        """
        if self.horizon is not None:
            self._horizon_ms = self.horizon.compute_ms(self._time.now_ms, self.latest_ms, self._held_ms)

    def _compute_outdated_ms(self) -> int:
        """Return the time before which no delayed record asks for versions, also if the table does not change."""
        if self.horizon is None:
            return NO_HORIZON_MS
        return max(self._horizon_ms, self.horizon.compute_ms(self._time.now_ms, table_ms=-1, held_ms=self._held_ms))

    @property
    def _held_ms(self) -> float:
        """The time of the earliest result that tasks upstream hold back."""
        return self._time.held_upstream.earliest_ms

    def _find_part(self, row: bytes, time_ms: float = math.inf) -> bytes:
        """Return the field with the version of a row at a time; by default, with its latest version."""
        # This reversed range selects exactly one field: the row's own, or one of its parts if the row is split.
        return parts.find_parts(self._store, row, time_ms + 1, time_ms)[0]

    def _get_versions(self, field: bytes) -> Versions:
        """Return the decoded versions in a loaded field. They are cached until the stored value changes."""
        stored = self._store.get(field)
        versions = self._decoded.get(field)
        if versions is None or versions.stored is not stored:
            versions = Versions(stored)
            self._decoded[field] = versions
            self._decoded_bytes += versions.nbytes
        return versions

    def get_value_at(self, field: bytes, time_ms: int) -> bytes | None:
        """Return the value of a row at a time. None if it did not exist then, or if that is too long ago.

        The latest version is returned however old it is.
        """
        row = ROW_PREFIX + field
        is_too_old = time_ms < self._cutoff_ms
        part = row
        if self._split_row_count:
            part = self._find_part(row, math.inf if is_too_old else time_ms)
        versions = self._get_versions(part)
        index = bisect_right(versions.times_ms, time_ms) - 1
        is_latest = index == len(versions.times_ms) - 1
        if index < 0 or (is_too_old and not is_latest):
            return None
        return versions.get_value(index)

    def get_latest_time(self, field: bytes) -> int | None:
        """Return the time of the latest version of a row; None if it has no versions."""
        times_ms = self._get_versions(self._find_part(ROW_PREFIX + field)).times_ms
        return times_ms[-1] if times_ms else None

    def is_forgotten(self, field: bytes, time_ms: int) -> bool:
        """Return whether a time is too long ago for the history, and the row has changed since."""
        return time_ms < self._cutoff_ms and (self.get_latest_time(field) or 0) > time_ms

    def add(self, field: bytes, time_ms: int, data: bytes | None, now_ms: int) -> bool | None:
        """Add a version of a row at the stream time `now_ms`, and delete its versions that are too old.

        Return whether it is the latest version; or None, without adding it, if it is too old itself.
        """
        if time_ms < self._oldest_change_ms:
            return None
        return self.insert(field, time_ms, data, now_ms)

    def insert(self, field: bytes, time_ms: int, data: bytes | None, now_ms: int) -> bool:
        """Add a version of a row, however old it is, and return whether it is the latest one."""
        if time_ms > self.latest_ms and now_ms > self.latest_ms:
            self.latest_ms = min(time_ms, now_ms)  # a record from the future must not make the others too old
        row = ROW_PREFIX + field
        if row not in self._decoded and self._store.get(row) is None:  # the first version of this row
            self._store.put(row, pack_version(time_ms, data))
            return True
        # The versions of a busy row are split into several fields, its parts. Any other row is its own only part.
        part = self._find_part(row, time_ms) if self._split_row_count else row
        versions = self._get_versions(part)
        is_latest_in_part = versions.set(time_ms, data)
        is_latest = is_latest_in_part and (part is row or part == self._find_part(row))
        index_at_cutoff = bisect_right(versions.times_ms, self._cutoff_ms) - 1  # this version is still needed
        versions.delete_oldest(max(0, index_at_cutoff))
        self._decoded_bytes += VERSION_BYTES + len(data or b"")
        self._changed[part] = row, time_ms
        return is_latest

    async def forget_deleted(self, field: bytes) -> bool:
        """Remove all versions of a row if its latest version is a deletion.

        Return False if they must stay for now, because delayed records can still ask for them.
        """
        versions = self._get_versions(self._find_part(ROW_PREFIX + field))
        if not versions.times_ms or versions.get_value(-1) is not None:
            return True
        if versions.times_ms[-1] > self._compute_outdated_ms():
            return False
        await self.forget(field)
        return True

    async def forget(self, field: bytes) -> None:
        """Remove all versions of a row."""
        row = ROW_PREFIX + field
        await self._delete_parts_before(row, math.inf)
        self._store.put(row, None)

    async def _delete_parts_before(self, row: bytes, time_ms: float) -> None:
        """Delete the parts of a row that come before the part with `time_ms`, if the row is split into parts.

        If only one part is left, the row is stored in a single field again, and no longer counts as split.
        """
        if parts.is_index(self._store.get(row)):
            await parts.delete_parts_before(self._store, row, time_ms)
            if not parts.is_index(self._store.get(row)):
                self._split_row_count -= 1

    async def save(self) -> None:
        """Write the changed rows to the store, split those that are too large, and delete their outdated parts."""
        large_rows = set()
        for part, (row, time_ms) in self._changed.items():
            encoded = self._decoded[part].encode()
            self._store.put(part, encoded)
            was_split = part != row
            if encoded and (len(encoded) > parts.WHOLE_BYTES or was_split):
                is_split = parts.split_if_large(self._store, row, time_ms)
                if is_split and not was_split:
                    self._split_row_count += 1
                large_rows.add(row)
        self._changed.clear()
        for row in large_rows:
            await self._delete_parts_before(row, self._cutoff_ms)
        summary = TIME.pack(self.latest_ms)
        if self._split_row_count:
            summary += b"%d" % self._split_row_count
        stored_summary = self._store.get(LATEST_FIELD) or TIME.pack(-1)
        if summary != stored_summary:
            self._store.put(LATEST_FIELD, summary)
