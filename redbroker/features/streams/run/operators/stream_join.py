"""Joins two streams: records with the same key meet if their times are within a window.

    left    A 12:00 ─────────────┐                         store:<NAME>-left:<start>    key → its records
    right            a 12:05 ────┴─► (A, a) at 12:05       store:<NAME>-right:<start>
    left    B 12:20 ── window and grace end: 12:31 ─► (B, None) at 12:20                  timers:<NAME>

For records within the grace, the results are those of SQL's interval join. A later record still meets the partners that
Kafka Streams would keep for it. It is counted as late if a result can be missing or wrong because of its delay.
"""

import asyncio
import struct
from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from itertools import cycle, islice, repeat
from typing import TYPE_CHECKING, Any

from redbroker.features.streams.run.functions import IMMUTABLE_TYPES
from redbroker.features.streams.run.operator import Operator
from redbroker.features.streams.run.operators.late import count_late
from redbroker.features.streams.state.records import Records
from redbroker.features.streams.state.stores import parts
from redbroker.features.streams.state.stores.parts import ENTRY_HEADER, FLAG_OFFSET, TO_VALUES
from redbroker.features.streams.state.stores.store import TIME
from redbroker.features.streams.state.values.value_copier import copy_data

if TYPE_CHECKING:
    from redbroker.client.values.serdes import Serde
    from redbroker.features.streams.plan.joins import How, JoinWindow
    from redbroker.features.streams.run.context import TaskContext
    from redbroker.features.streams.state.records import Row
    from redbroker.features.streams.state.stores.window_store import Window, WindowStore


DUE_MAX = 1_000
"""Records without a partner that come out before the event loop can do something else."""
TIMER_PREFIX = struct.Struct(">Q?")
"""A timer has this before its key: a time, and whether it is of the left side. So timers are in Kafka's order."""
TimeAndPosition = tuple[int, int]
"""The time of a stored record, and the position of its entry in the field."""


class KeyRecords:
    """The records of one key in one window, or a part of them: a field in Redis, which a batch reads and writes once.

    data         the field: an `ENTRY_HEADER` for each record, whose flag says that it has had no partner yet
    is_changed   whether the batch must store it
    """

    __slots__ = ("_positions", "data", "is_changed")

    def __init__(self, stored: bytes) -> None:
        self.data: bytes | bytearray = stored
        self.is_changed = False
        self._positions: list[TimeAndPosition] | None = None  # in the order of time

    def add(self, entry: bytes, time_ms: int) -> None:
        """Append an encoded record with this time."""
        if self._positions is not None:
            insort(self._positions, (time_ms, len(self.data)))
        self._get_writable().extend(entry)

    def find_between(self, first_ms: int, last_ms: int) -> list[TimeAndPosition]:
        """Return (time, position) of the records from `first_ms` to `last_ms`, both inclusive, earliest first."""
        positions = self._positions
        if positions is None:  # the first search in this batch
            positions = []
            data = self.data
            position = 0
            while position < len(data):
                time_ms, _, size = ENTRY_HEADER.unpack_from(data, position)
                positions.append((time_ms, position))
                position += ENTRY_HEADER.size + size
            positions.sort()
            self._positions = positions
        if positions and first_ms <= positions[0][0] and positions[-1][0] <= last_ms:
            return positions  # all are in the range
        start = bisect_left(positions, (first_ms,))
        end = bisect_left(positions, (last_ms + 1,))
        return positions[start:end]

    def get_value(self, position: int) -> bytes:
        """Return the encoded value of the record at this position."""
        _, _, size = ENTRY_HEADER.unpack_from(self.data, position)
        start = position + ENTRY_HEADER.size
        return bytes(self.data[start : start + size])

    def clear_unmatched_flag(self, position: int) -> bool:
        """Clear the flag that the record at this position has had no partner yet. Return whether it was set."""
        if not self.data[position + FLAG_OFFSET]:
            return False
        self._get_writable()[position + FLAG_OFFSET] = False
        return True

    def _get_writable(self) -> bytearray:
        """Return `data` as a bytearray that can be changed, and note that the batch must store it."""
        if not self.is_changed:
            self.data = bytearray(self.data)
            self.is_changed = True
        assert isinstance(self.data, bytearray)
        return self.data


class Side:
    """One of the two streams.

    before_ms, after_ms   how long before and after one of its records a partner can be
    open_ms               how long after its time a record waits for partners that are within the grace
    is_outer              its records have a result even if they find no partner
    join                  `join(key, own value, value of the other side)`
    latest_ms             the largest time of its records, but not after the stream time
    last_start            the start of the window that the batch has added to last
    split_starts          the starts of the windows in which the records of a key are split into several fields
    """

    def __init__(
        self,
        windows: WindowStore,
        value: Serde,
        before_ms: int,
        after_ms: int,
        grace_ms: int,
        is_outer: bool,
        is_left: bool,
        join: Callable[[Any, Any, Any], Any],
    ) -> None:
        self.windows = windows
        self.value = value
        self.join = join
        self.before_ms = before_ms
        self.after_ms = after_ms
        self.open_ms = max(after_ms, 0) + grace_ms
        self.is_outer = is_outer
        self.is_left = is_left
        self.field = b"left" if is_left else b"right"
        self.latest_ms = -1
        self.last_start = -1
        self.split_starts: set[int] = set()


class StreamJoin(Operator):
    """Joins two streams within a window.

    Its methods `left` and `right` get their records. `joiner` gets the key, the left and the right value.
    """

    def __init__(
        self,
        task: TaskContext,
        name: str,
        key: Serde,
        left: Serde,
        right: Serde,
        joiner: Callable[[Any, Any, Any], Any],
        window: JoinWindow,
        how: How,
    ) -> None:
        super().__init__()
        self._task = task
        self._name = name
        self._key = key
        self._window = window
        # The description has the size of the windows in which records were stored, perhaps with another grace.
        described = task.plan.stored.find_operation(name)
        self._size_ms: int = window.storage_window_ms if described is None else described.arguments["within"][2]
        self._kept_ms = window.kept_ms
        # How long after its end a stored window can still be needed.
        self._needed_ms = max(self._kept_ms, max(window.before_ms, window.after_ms) + window.grace_ms + 1)
        # The distances from a record's time at which it can use stored windows, on either side.
        self._reach_ms = {0, window.before_ms, window.after_ms, -window.before_ms, -window.after_ms}
        self._latest_times = task.state.get_store(name)
        self._unmatched_timers = task.state.get_timers(name)
        self._left = Side(
            task.state.get_windows(f"{name}-left"),
            left,
            before_ms=window.before_ms,
            after_ms=window.after_ms,
            grace_ms=window.grace_ms,
            is_outer=how != "inner",
            is_left=True,
            join=joiner,
        )
        self._right = Side(
            task.state.get_windows(f"{name}-right"),
            right,
            before_ms=window.after_ms,
            after_ms=window.before_ms,
            grace_ms=window.grace_ms,
            is_outer=how == "outer",
            is_left=False,
            join=lambda key, right_value, left_value: joiner(key, left_value, right_value),
        )
        self._used_records: dict[tuple[Window, bytes], KeyRecords] = {}  # what the batch has used
        # By side, window and part that may be too large now: its key, and a time in it.
        self._grown_parts: dict[tuple[Side, int, bytes], tuple[bytes, int]] = {}

    async def keep_closed(self, floor_ms: int, raised_ms: int) -> None:
        """Set the floor, and let the stored records without a partner wait for the present grace.

        The largest time of each side grows with the grace, so that partners that are deleted still count as missing.
        """
        await super().keep_closed(floor_ms, raised_ms)
        self._unmatched_timers.postpone_to(self._compute_unmatched_due_ms)
        await self._load_latest()
        for side in self._left, self._right:
            if raised_ms and 0 <= side.latest_ms < floor_ms:
                side.latest_ms = min(side.latest_ms + raised_ms, floor_ms)
                self._store_latest(side)

    def _compute_unmatched_due_ms(self, member: bytes) -> int:
        """Return when the record of a timer has waited long enough for a partner."""
        time_ms, is_left = TIMER_PREFIX.unpack_from(member)
        side = self._left if is_left else self._right
        return int(time_ms + side.after_ms + self._window.grace_ms + 1)

    async def left(self, records: Records) -> None:
        """Process records of the left stream."""
        await self._process(repeat(self._left), records)

    async def right(self, records: Records) -> None:
        """Process records of the right stream."""
        await self._process(repeat(self._right), records)

    async def both(self, records: Records) -> None:
        """Process records of a stream that joins itself: each is first a left, then a right one."""
        indexes = [index // 2 for index in range(2 * len(records.keys))]  # 0, 0, 1, 1, …
        doubled = records.select_at(indexes)
        await self._process(cycle((self._left, self._right)), doubled)

    async def process_mixed(self, ports: Iterable[str], records: Records) -> None:
        """Process records of both streams. `ports` has "left" or "right" for each of them."""
        await self._process([self._left if port == "left" else self._right for port in ports], records)

    async def _process(self, sides: Iterable[Side], records: Records) -> None:
        """Join each record with those stored on the other side, store it for later partners, and forward the results.

        `sides` has the side of each record. If a record of an outer side finds no partner, it is joined with None: at
        once if its window and grace are over, and otherwise when its timer is due. The loop runs for each record, so it
        makes few calls.
        """
        fields: list[Any] = list(map(self._key.encode, records.keys))
        sides = list(islice(sides, len(fields)))
        await self._load(sides, fields, records.times_ms)
        results = list["Row"]()
        late = list["Row"]()
        skipped_count = 0
        expect_results = self._task.batch.expect_results
        timers = self._unmatched_timers
        kept_ms = self._kept_ms
        grace_ms = self._window.grace_ms
        floor_ms = self.floor_ms
        next_yield_count = DUE_MAX  # the number of results after which the event loop may run other tasks
        for side, field, key, value, time_ms, headers, now_ms in zip(
            sides, fields, records.keys, records.values, records.times_ms, records.headers, records.now_ms, strict=False
        ):
            # With a delayed input, partners can still be on their way. Then only `advance` knows what is due.
            if timers.next_due_ms <= now_ms and not self.has_delayed_input:
                due_ms = self._task.time.cap_due_time(now_ms)
                while await self._emit_unmatched(due_ms, results):
                    pass
            if value is None or (key is None and not side.is_outer):
                skipped_count += 1
                continue
            data = side.value.encode(value) or b""
            is_immutable = type(value) in IMMUTABLE_TYPES
            if key is None:
                results.append((None, side.join(None, copy_data(value), None), time_ms, headers, now_ms))
                continue
            other = self._right if side.is_left else self._left
            first_ms = time_ms - side.before_ms
            last_ms = time_ms + side.after_ms
            is_late = False
            is_kept = True
            closing_ms = now_ms if now_ms > floor_ms else floor_ms  # `max`, without a call
            is_beyond_grace = time_ms + grace_ms < closing_ms
            if is_beyond_grace:
                oldest_partner_ms = min(other.latest_ms - kept_ms + 1, closing_ms - other.open_ms)
                is_kept = time_ms >= min(side.latest_ms - kept_ms + 1, closing_ms - side.open_ms)
                is_late = first_ms < oldest_partner_ms or not is_kept
                first_ms = max(first_ms, oldest_partner_ms)
            partners = self._match_partners(other, field, first_ms, last_ms)
            if partners:
                expect_results(self._name, len(partners))
                if len(results) > next_yield_count:
                    next_yield_count = len(results) + DUE_MAX
                    await asyncio.sleep(0)
            for other_ms, partner in partners:
                own_value = value if is_immutable else side.value.decode(data)  # the joiner may change it
                joined = side.join(copy_data(key), own_value, other.value.decode(partner))
                results.append((key, joined, max(time_ms, other_ms), headers, now_ms))
            is_unmatched = side.is_outer and not partners
            if is_unmatched and time_ms + side.open_ms < closing_ms:
                own_value = value if is_immutable else side.value.decode(data)
                results.append((key, side.join(key, own_value, None), time_ms, headers, now_ms))
                is_unmatched = False
                is_late = True
            # The partner of a record beyond the grace may have come out alone already.
            if is_late or (is_beyond_grace and partners and other.is_outer):
                late.append((key, value, time_ms, headers, now_ms))
            if time_ms > side.latest_ms:  # move `latest_ms` forward, but not beyond the stream time
                side.latest_ms = time_ms if time_ms <= now_ms else max(side.latest_ms, now_ms)
            if is_kept:
                self._store_record(side, field, time_ms, is_unmatched, data)
        self._finish_batch()
        if skipped_count:
            self._task.counts.add(self._name, "skipped", skipped_count)
        if late:
            count_late(self._task, self._name, Records.from_rows(late), [True] * len(late))
        await self.forward(Records.from_rows(results))

    def _finish_batch(self) -> None:
        """Write what the batch has changed to the stores, and split the keys that have become too large."""
        self._write_used_records()
        for (side, start, _), (field, time_ms) in self._grown_parts.items():
            if parts.split_if_large(side.windows.get_window(start), field, time_ms):
                side.split_starts.add(start)
        for side in self._left, self._right:
            self._store_latest(side)

    # --- stored records ------------------------------------------------------------------------------------------

    def _compute_window_start(self, time_ms: int) -> int:
        """Return the start of the window in which records of this time are stored."""
        return time_ms - time_ms % self._size_ms if time_ms > 0 else 0

    async def _load(self, sides: Sequence[Side], fields: Sequence[Any], times_ms: Sequence[int]) -> None:
        """Read the stored records of both sides that a batch can meet or change.

        Records are stored in fixed windows of `_size_ms`. `_reach_ms` has the distances from a record's time at which
        it can use one. Windows that this process has created are in memory already, and need no request to Redis.
        """
        self._used_records.clear()  # a batch may have failed
        self._grown_parts.clear()
        await self._load_latest()
        key_fields = [field for field in fields if field is not None] if None in fields else fields
        size_ms = self._size_ms
        window_numbers: set[int] = set()
        for distance_ms in self._reach_ms:
            window_numbers.update([(time_ms + distance_ms) // size_ms for time_ms in times_ms])
        for window_number in window_numbers:
            start = max(0, window_number * size_ms)
            for side in self._left, self._right:
                window = await side.windows.load(start, key_fields)
                if start in side.split_starts:
                    await self._load_parts(side, window, zip(sides, fields, times_ms, strict=True))

    async def _load_parts(self, side: Side, window: Window, batch: Iterable[tuple[Side, Any, int]]) -> None:
        """Read from Redis the parts of busy keys that a batch needs in one window of `side`.

        The records of a busy key are split by time into several fields, its parts. `batch` has (side, field, time) for
        each record. A record of this side needs the part that it is added to. A record of the other side needs the
        parts that can have its partners.
        """
        ranges = []
        for record_side, field, time_ms in batch:
            if field is None or not parts.is_index(window.get(field)):
                continue
            if record_side is side:
                ranges.append((field, time_ms + 1, time_ms))  # this reversed range selects the part for a new entry
            else:
                ranges.append((field, time_ms - record_side.before_ms, time_ms + record_side.after_ms))
        await parts.load_parts(window, ranges)

    async def _load_latest(self) -> None:
        """Set `latest_ms` and `split_starts` of both sides from the store.

        The stored value is the largest record time of the side (-1 before its first record), followed by the starts of
        its windows with split keys. A record beyond the grace meets no partners that are too far behind this
        largest time.
        """
        await self._latest_times.load((b"left", b"right"))
        for side in self._left, self._right:
            stored = self._latest_times.get(side.field) or TIME.pack(-1)
            latest_ms, *starts = (time_ms for (time_ms,) in TIME.iter_unpack(stored))
            side.latest_ms = latest_ms
            side.split_starts = set(starts)
            side.last_start = -1

    def _store_latest(self, side: Side) -> None:
        """Store the largest time of a side, followed by the starts of its windows with split keys."""
        self._latest_times.put(side.field, b"".join(map(TIME.pack, (side.latest_ms, *side.split_starts))))

    def _match_partners(self, side: Side, field: bytes, first_ms: int, last_ms: int) -> list[tuple[int, bytes]]:
        """Return (time, encoded value) of a key's records on one side between two times, earliest first.

        They count as matched from now on, so their timers for a result without a partner are removed.
        """
        partners: list[tuple[int, bytes]] = []
        if first_ms > last_ms:  # the other side is so far ahead that no partner is left
            return partners
        first_start = self._compute_window_start(first_ms)
        last_start = self._compute_window_start(last_ms)
        starts = (first_start,) if first_start == last_start else (first_start, last_start)
        for start in starts:
            window = side.windows.get_window(start)
            stored = window.get(field)
            if stored is None:
                continue
            is_split = stored[FLAG_OFFSET] >= TO_VALUES  # `is_index`, without a call
            part_fields = parts.find_parts(window, field, first_ms, last_ms) if is_split else (field,)
            for part in part_fields:
                records = self._used_records.get((window, part)) or self._open_records(window, part)
                for time_ms, position in records.find_between(first_ms, last_ms):
                    partners.append((time_ms, records.get_value(position)))
                    if side.is_outer and records.clear_unmatched_flag(position):
                        self._unmatched_timers.put(TIMER_PREFIX.pack(time_ms, side.is_left) + field, None)
        return partners

    def _store_record(self, side: Side, field: bytes, time_ms: int, is_unmatched: bool, data: bytes) -> None:
        """Store a record for later partners, and set when its window can be deleted.

        If it `is_unmatched`, it also gets a timer for its result without a partner.

        Records are stored in fixed windows, in one hash field per key. The field of a busy key is an index, which
        points to several fields with the records: its parts.
        """
        start = self._compute_window_start(time_ms)
        window = side.windows.get_window(start)
        entry = ENTRY_HEADER.pack(time_ms, is_unmatched, len(data)) + data
        stored = window.get(field)
        if stored is None:
            window.put(field, entry)
        else:
            part = field
            if stored[FLAG_OFFSET] >= TO_VALUES:  # `is_index`, without a call
                # This reversed range selects the one part in which a new entry belongs.
                part = parts.find_parts(window, field, time_ms + 1, time_ms)[0]
            records = self._used_records.get((window, part)) or self._open_records(window, part)
            records.add(entry, time_ms)
            if len(records.data) > parts.PART_BYTES:
                self._grown_parts[side, start, part] = field, time_ms
        if start != side.last_start:
            side.last_start = start
            side.windows.set_due_time(start, start + self._size_ms + self._needed_ms)
        if is_unmatched:
            due_ms = time_ms + side.after_ms + self._window.grace_ms + 1
            self._unmatched_timers.put(TIMER_PREFIX.pack(time_ms, side.is_left) + field, due_ms)

    def _open_records(self, window: Window, field: bytes) -> KeyRecords:
        """Return the records in a field that the batch has not used yet, and keep them for `_write_used_records`."""
        records = KeyRecords(window.get(field) or b"")
        self._used_records[window, field] = records
        return records

    def _write_used_records(self) -> None:
        """Write the fields that the batch has changed to their windows, and forget all that it has used."""
        for (window, field), records in self._used_records.items():
            if records.is_changed:
                window.put(field, bytes(records.data))
        self._used_records.clear()

    # --- what is due ---------------------------------------------------------------------------------------------

    @property
    def next_due_ms(self) -> float:
        """The stream time at which the next result without a partner is due, or a stored window can be deleted."""
        due_ms = self._unmatched_timers.next_due_ms
        for side in self._left, self._right:
            # Only a record of its own side lets a window expire, so waiting for it would wake an idle task in vain.
            if side.windows.next_due_ms <= side.latest_ms:
                due_ms = min(due_ms, side.windows.next_due_ms)
        return due_ms

    @property
    def next_result_ms(self) -> float:
        """The stream time at which the next result without a partner is due."""
        return self._unmatched_timers.next_due_ms

    async def advance(self, now_ms: int) -> bool:
        """Forward records that have found no partner in time, and return True if there were some.

        Otherwise delete the windows whose records cannot find a partner any more.
        """
        results: list[Row] = []
        self._used_records.clear()
        has_emitted = await self._emit_unmatched(now_ms, results)
        self._write_used_records()
        await self.forward(Records.from_rows(results))
        if has_emitted:
            return True
        await self._load_latest()
        for side in self._left, self._right:
            # While a side is behind, late records of the other can still meet its windows.
            reached_ms = min(now_ms, side.latest_ms)
            while (start := await side.windows.pop_due_start(reached_ms)) is not None:
                expiry_ms = start + self._size_ms + self._needed_ms
                if expiry_ms <= reached_ms:
                    side.windows.drop(start)
                    if start in side.split_starts:
                        side.split_starts.remove(start)
                        self._store_latest(side)
                else:  # the window was due earlier when it was stored
                    side.windows.set_due_time(start, expiry_ms)
        return False

    async def _emit_unmatched(self, now_ms: int, results: list[Row]) -> bool:
        """Join up to `DUE_MAX` records with None, because their wait for a partner has ended, earliest first.

        The results are added to `results`. Return whether any timer was due. The member of a timer has the time, side
        and key of its record, by which the record is found in the stored windows.
        """
        due_timers = await self._unmatched_timers.pop_due(now_ms, DUE_MAX)
        due_members = sorted(member for _, member in due_timers)
        self._task.batch.expect_results(self._name, len(due_members))
        due_records: list[tuple[int, Side, Window, bytes]] = []
        missing: defaultdict[Window, list[bytes]] = defaultdict(list)
        for member in due_members:
            time_ms, is_left = TIMER_PREFIX.unpack_from(member)
            side = self._left if is_left else self._right
            field = member[TIMER_PREFIX.size :]
            window = side.windows.get_window(self._compute_window_start(time_ms))
            if not window.is_loaded(field):
                missing[window].append(field)
            due_records.append((time_ms, side, window, field))
        for window, fields in missing.items():
            await window.load(fields)
        for time_ms, side, window, field in due_records:
            part_fields = [field]
            if parts.is_index(window.get(field)):
                await parts.load_parts(window, [(field, time_ms, time_ms)])
                part_fields = parts.find_parts(window, field, time_ms, time_ms)
            for part in part_fields:
                records = self._used_records.get((window, part)) or self._open_records(window, part)
                for _, position in records.find_between(time_ms, time_ms):
                    if records.clear_unmatched_flag(position):
                        key = self._key.decode(field)
                        value = side.join(key, side.value.decode(records.get_value(position)), None)
                        results.append((key, value, time_ms, (), time_ms))
        if len(due_members) == DUE_MAX:
            await asyncio.sleep(0)
        return bool(due_members)
