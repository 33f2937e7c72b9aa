"""Joins two streams: records with the same key meet if their times are within a window.

    left    A 12:00 ─────────────┐                         store:<NAME>-left:<start>    key → its records
    right            a 12:05 ────┴─► (A, a) at 12:05       store:<NAME>-right:<start>
    left    B 12:20 ── window and grace end: 12:31 ─► (B, None) at 12:20                  timers:<NAME>

What each record gives is the same as in Kafka Streams, also if it is late or out of order. But a result without a
partner comes out as soon as its window has closed. In Kafka Streams, it can wait for later records.
"""

from __future__ import annotations

import asyncio
import struct
from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from itertools import cycle, islice, repeat
from typing import TYPE_CHECKING, Any

from redbroker.streams.functions import CONSTANT
from redbroker.streams.operator import Operator
from redbroker.streams.operators.late import count_late
from redbroker.streams.records import Records
from redbroker.streams.stores import parts
from redbroker.streams.stores.parts import ENTRY, FLAG_AT, TO_VALUES
from redbroker.streams.stores.store import TIME

if TYPE_CHECKING:
    from redbroker.streams.context import TaskContext
    from redbroker.streams.joins import How, JoinWindow
    from redbroker.streams.records import Row
    from redbroker.streams.stores.window_store import Window, WindowStore
    from redbroker.streams.values.serdes import Serde


DUE_MAX = 1_000
"""Records without a partner that come out before the event loop can do something else."""
MEMBER = struct.Struct(">Q?")
"""A timer has this before its key: a time, and whether it is of the left side. So timers are in Kafka's order."""
Place = tuple[int, int]
"""The time of a stored record, and where it is."""


class KeyRecords:
    """The records of one key in one window, or a part of them: a field in Redis, which a batch reads and writes once.

    data         the field: an `ENTRY` for each record, whose flag says that it has had no partner yet
    is_changed   whether the batch must store it
    """

    __slots__ = ("_places", "data", "is_changed")

    def __init__(self, stored: bytes) -> None:
        self.data: bytes | bytearray = stored
        self.is_changed = False
        self._places: list[Place] | None = None  # in the order of time

    def add(self, entry: bytes, time_ms: int) -> None:
        """Add a record."""
        if self._places is not None:
            insort(self._places, (time_ms, len(self.data)))
        self._change().extend(entry)

    def between(self, first_ms: int, last_ms: int) -> list[Place]:
        """The records between two times, earliest first."""
        places = self._places
        if places is None:
            data = self.data
            at = 0
            places = self._places = []
            while at < len(data):
                time_ms, _, size = ENTRY.unpack_from(data, at)
                places.append((time_ms, at))
                at += ENTRY.size + size
            places.sort()
        if places and first_ms <= places[0][0] and places[-1][0] <= last_ms:
            return places
        return places[bisect_left(places, (first_ms,)) : bisect_left(places, (last_ms + 1,))]

    def value(self, at: int) -> bytes:
        """The value of a record."""
        _, _, size = ENTRY.unpack_from(self.data, at)
        at += ENTRY.size
        return bytes(self.data[at : at + size])

    def take_alone(self, at: int) -> bool:
        """Whether a record has had no partner yet. From now on, it counts as one that had."""
        if not self.data[at + FLAG_AT]:
            return False
        self._change()[at + FLAG_AT] = False
        return True

    def _change(self) -> bytearray:
        if not self.is_changed:
            self.data = bytearray(self.data)
            self.is_changed = True
        assert isinstance(self.data, bytearray)
        return self.data


class Side:
    """One of the two streams.

    before_ms, after_ms   where the partners of its records are
    is_outer              its records come out even if they have no partner
    join                  `join(key, own value, value of the other side)`
    latest_ms             the largest time of its records, but not after the stream time
    last_start            the start of the window that the batch has added to last
    divided               the starts of the windows in which a key has parts
    """

    def __init__(
        self,
        windows: WindowStore,
        value: Serde,
        before_ms: int,
        after_ms: int,
        is_outer: bool,
        is_left: bool,
        join: Callable[[Any, Any, Any], Any],
    ) -> None:
        self.windows = windows
        self.value = value
        self.join = join
        self.before_ms = before_ms
        self.after_ms = after_ms
        self.is_outer = is_outer
        self.is_left = is_left
        self.field = b"left" if is_left else b"right"
        self.latest_ms = -1
        self.last_start = -1
        self.divided: set[int] = set()


class StreamJoin(Operator):
    """Its methods `left` and `right` get the records of the two streams. `joiner` gets key, left and right value."""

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
        self._size_ms = window.stored_ms
        self._kept_ms = window.kept_ms
        self._needed_ms = max(self._kept_ms, max(window.before_ms, window.after_ms) + window.grace_ms + 1)
        self._reach_ms = {0, window.before_ms, window.after_ms, -window.before_ms, -window.after_ms}
        self._latest = task.store(name)
        self._alone = task.timers(name)
        self._left = Side(
            task.windows(f"{name}-left"), left, window.before_ms, window.after_ms, how != "inner", True, joiner
        )
        self._right = Side(
            task.windows(f"{name}-right"),
            right,
            window.after_ms,
            window.before_ms,
            how == "outer",
            False,
            lambda key, own, other: joiner(key, other, own),
        )
        self.delay_ms = 0 if how == "inner" else max(window.before_ms, window.after_ms) + window.grace_ms
        self._open: dict[tuple[Window, bytes], KeyRecords] = {}  # what the batch has used
        self._grown: dict[tuple[Side, int, bytes], tuple[bytes, int]] = {}  # by window and part: its key, and a time

    async def left(self, records: Records) -> None:
        """Process records of the left stream."""
        await self._process(repeat(self._left), records)

    async def right(self, records: Records) -> None:
        """Process records of the right stream."""
        await self._process(repeat(self._right), records)

    async def both(self, records: Records) -> None:
        """Process records of a stream that joins itself: each is first a left, then a right one."""
        columns: Any = records[:-1]
        twice = ([each for each in column for _ in range(2)] for column in columns)
        await self._process(cycle((self._left, self._right)), Records(*twice))

    async def process_mixed(self, ports: Iterable[str], records: Records) -> None:
        """Process records of both streams. `ports` has "left" or "right" for each of them."""
        await self._process([self._left if port == "left" else self._right for port in ports], records)

    async def _process(self, sides: Iterable[Side], records: Records) -> None:
        fields: list[Any] = list(map(self._key.encode, records.keys))
        sides = list(islice(sides, len(fields)))
        await self._load(sides, fields, records.times_ms)
        results = list["Row"]()
        late = list["Row"]()
        skipped = 0
        expect = self._task.batch.expect
        pause = DUE_MAX
        for this, field, key, value, time_ms, headers, now_ms in zip(
            sides, fields, records.keys, records.values, records.times_ms, records.headers, records.now_ms, strict=False
        ):
            if self._alone.next_ms <= (due_ms := self._task.time.due_at(now_ms)):
                while await self._close(due_ms, results):
                    pass
            if value is None or (key is None and not this.is_outer):
                skipped += 1
                continue
            data = this.value.encode(value) or b""
            is_constant = type(value) in CONSTANT
            if key is None:
                results.append((None, this.join(None, value, None), time_ms, headers, now_ms))
                continue
            other = self._right if this.is_left else self._left
            first_ms = time_ms - this.before_ms
            last_ms = time_ms + this.after_ms
            if first_ms < other.latest_ms - self._kept_ms or time_ms < this.latest_ms - self._kept_ms:
                late.append((key, value, time_ms, headers, now_ms))  # partners are forgotten, or will not find it
            found = self._partners(other, field, max(first_ms, other.latest_ms - self._kept_ms + 1), last_ms)
            if found:
                expect(self._name, len(found))
                if len(results) > pause:
                    pause = len(results) + DUE_MAX
                    await asyncio.sleep(0)
            for other_ms, partner in found:
                own = value if is_constant else this.value.decode(data)  # the joiner may change it
                joined = this.join(key, own, other.value.decode(partner))
                results.append((key, joined, max(time_ms, other_ms), headers, now_ms))
            is_alone = this.is_outer and not found
            if is_alone and last_ms < now_ms:
                own = value if is_constant else this.value.decode(data)
                results.append((key, this.join(key, own, None), time_ms, headers, now_ms))
                is_alone = False
            if time_ms > this.latest_ms:
                this.latest_ms = time_ms if time_ms <= now_ms else max(this.latest_ms, now_ms)
            if is_alone or time_ms > this.latest_ms - self._kept_ms:
                self._add(this, field, time_ms, is_alone, data)
        self._store_open()
        for (side, start, _), (field, time_ms) in self._grown.items():
            if parts.divide(side.windows.window(start), field, time_ms):
                side.divided.add(start)
        for side in self._left, self._right:
            self._store_latest(side)
        if skipped:
            self._task.counts.add(self._name, "skipped", skipped)
        if late:
            count_late(self._task, self._name, Records.of(late), [True] * len(late))
        await self.forward(Records.of(results))

    # --- stored records ------------------------------------------------------------------------------------------

    def _start(self, time_ms: int) -> int:
        """The start of the window in which records of this time are stored."""
        return time_ms - time_ms % self._size_ms if time_ms > 0 else 0

    async def _load(self, sides: Sequence[Side], fields: Sequence[Any], times_ms: Sequence[int]) -> None:
        """Read what the records of a batch need. Windows that this process has created need no request."""
        self._open.clear()  # a batch may have failed
        self._grown.clear()
        await self._load_latest()
        known = [field for field in fields if field is not None] if None in fields else fields
        size_ms = self._size_ms
        places = {(time_ms + distance_ms) // size_ms for distance_ms in self._reach_ms for time_ms in times_ms}
        for place in places:
            for side in self._left, self._right:
                window = await side.windows.load(start := max(0, place * size_ms), known)
                if start in side.divided:
                    oldest_ms = side.latest_ms - self._kept_ms + 1
                    await parts.load(
                        window,
                        [
                            (field, time_ms + 1, time_ms)
                            if this is side
                            else (field, max(time_ms - this.before_ms, oldest_ms), time_ms + this.after_ms)
                            for this, field, time_ms in zip(sides, fields, times_ms, strict=True)
                            if field is not None and parts.is_index(window.get(field))
                        ],
                    )

    async def _load_latest(self) -> None:
        """Read the largest time of each side. It hides older records, as in Kafka Streams."""
        await self._latest.load((b"left", b"right"))
        for side in self._left, self._right:
            latest_ms, *starts = (each for (each,) in TIME.iter_unpack(self._latest.get(side.field) or TIME.pack(-1)))
            side.latest_ms = latest_ms
            side.divided = set(starts)
            side.last_start = -1

    def _store_latest(self, side: Side) -> None:
        """Version 0.7 expects only the time. So it stops before its first record while a key has parts."""
        self._latest.put(side.field, b"".join(map(TIME.pack, (side.latest_ms, *side.divided))))

    def _partners(self, side: Side, field: bytes, first_ms: int, last_ms: int) -> list[tuple[int, bytes]]:
        """The times and values of a key between two times, earliest first. They are not alone any more."""
        found: list[tuple[int, bytes]] = []
        if first_ms > last_ms:  # the other side is so far ahead that no partner is left
            return found
        first = self._start(first_ms)
        last = self._start(last_ms)
        for start in (first,) if first == last else (first, last):
            window = side.windows.window(start)
            stored = window.get(field)
            if stored is None:
                continue
            for part in (field,) if stored[FLAG_AT] < TO_VALUES else parts.find(window, field, first_ms, last_ms):
                records = self._open.get((window, part)) or self._records(window, part)
                for time_ms, at in records.between(first_ms, last_ms):
                    found.append((time_ms, records.value(at)))
                    if side.is_outer and records.take_alone(at):
                        self._alone.put(MEMBER.pack(time_ms, side.is_left) + field, None)
        return found

    def _add(self, side: Side, field: bytes, time_ms: int, is_alone: bool, data: bytes) -> None:
        start = self._start(time_ms)
        window = side.windows.window(start)
        entry = ENTRY.pack(time_ms, is_alone, len(data)) + data
        stored = window.get(field)
        if stored is None:
            window.put(field, entry)
        else:
            part = field if stored[FLAG_AT] < TO_VALUES else parts.find(window, field, time_ms + 1, time_ms)[0]
            records = self._open.get((window, part)) or self._records(window, part)
            records.add(entry, time_ms)
            if len(records.data) > parts.PART_BYTES:
                self._grown[side, start, part] = field, time_ms
        if start != side.last_start:
            side.last_start = start
            side.windows.set_end(start, start + self._size_ms + self._needed_ms)
        if is_alone:
            due_ms = time_ms + side.after_ms + self._window.grace_ms + 1
            self._alone.put(MEMBER.pack(time_ms, side.is_left) + field, due_ms)

    def _records(self, window: Window, field: bytes) -> KeyRecords:
        """The records in a field that the batch has not used yet."""
        records = self._open[window, field] = KeyRecords(window.get(field) or b"")
        return records

    def _store_open(self) -> None:
        """Set the fields that the batch has changed."""
        for (window, field), records in self._open.items():
            if records.is_changed:
                window.put(field, bytes(records.data))
        self._open.clear()

    # --- what is due ---------------------------------------------------------------------------------------------

    @property
    def next_ms(self) -> float:
        """When the next window closes."""
        return min(self._alone.next_ms, self._left.windows.next_ms, self._right.windows.next_ms)

    async def advance(self, now_ms: int) -> bool:
        """Forward the records that have found no partner, and delete those that cannot find one any more."""
        results: list[Row] = []
        self._open.clear()
        more = await self._close(now_ms, results)
        self._store_open()
        await self.forward(Records.of(results))
        if more:
            return True
        await self._load_latest()
        for side in self._left, self._right:
            behind_ms = now_ms - side.latest_ms
            while (start := await side.windows.ended(now_ms)) is not None:
                end = start + self._size_ms + self._needed_ms
                if end + behind_ms <= now_ms:
                    side.windows.drop(start)
                    if start in side.divided:
                        side.divided.remove(start)
                        self._store_latest(side)
                else:  # its own side is behind, and late records of the other can still meet it
                    side.windows.set_end(start, now_ms + self._needed_ms)
        return False

    async def _close(self, now_ms: int, results: list[Row]) -> bool:
        """Add results for records without a partner, earliest first. False if none was due."""
        due = sorted(member for _, member in await self._alone.due(now_ms, DUE_MAX))
        self._task.batch.expect(self._name, len(due))
        places: list[tuple[int, Side, Window, bytes]] = []
        missing: defaultdict[Window, list[bytes]] = defaultdict(list)
        for member in due:
            time_ms, is_left = MEMBER.unpack_from(member)
            side = self._left if is_left else self._right
            field = member[MEMBER.size :]
            window = side.windows.window(self._start(time_ms))
            if not window.is_loaded(field):
                missing[window].append(field)
            places.append((time_ms, side, window, field))
        for window, fields in missing.items():
            await window.load(fields)
        for time_ms, side, window, field in places:
            if is_divided := parts.is_index(window.get(field)):
                await parts.load(window, [(field, time_ms, time_ms)])
            for part in parts.find(window, field, time_ms, time_ms) if is_divided else (field,):
                records = self._open.get((window, part)) or self._records(window, part)
                for _, at in records.between(time_ms, time_ms):
                    if records.take_alone(at):
                        key = self._key.decode(field)
                        value = side.join(key, side.value.decode(records.value(at)), None)
                        results.append((key, value, time_ms, (), time_ms))
        if len(due) == DUE_MAX:
            await asyncio.sleep(0)
        return bool(due)
