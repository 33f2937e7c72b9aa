"""The records of one partition that are read and not done, and which of them the order of their keys lets start.

    lines   for each key, its records that have not started
    ready   the first record of each line whose key neither runs nor is held, the oldest first

A partition that makes one call at a time needs no lines until a key is held: all its records are in `ready`.
There is no clock and no I/O here.
"""

from bisect import bisect_left, insort
from collections.abc import Sequence
from dataclasses import dataclass
from operator import attrgetter

from redbroker.app.handlers.order.record_loader import leave_in_log
from redbroker.client.types import ConsumerRecord

NO_OFFSET = -1
"""Is below every offset, so no record is at or before it."""
HELD_BYTES_MAX = 8 * 1024 * 1024
"""So much of the records that must wait stays in memory. The others are read again when it is their turn."""
OBJECTS_BYTES = 300
"""The memory of a record besides its key, value and headers."""

Key = bytes | int | None
"""What orders a record: its key, or its offset if it has no order."""

by_offset = attrgetter("offset")


@dataclass(slots=True, eq=False)
class Item:
    """A record that is not done. `held_bytes` is what it counts for `HELD_BYTES_MAX`, once it has had to wait."""

    offset: int
    key: Key
    record: ConsumerRecord
    arrived_s: float = 0.0
    held_bytes: int | None = None


class Backlog:
    """`is_parallel` says whether several calls run at once, so that a key must be locked while its record runs."""

    def __init__(self, *, is_parallel: bool) -> None:
        self.is_parallel = is_parallel
        self.lines: dict[Key, list[Item]] = {}
        self.ready: list[Item] = []
        self.running_keys: set[Key] = set()
        """Without `is_parallel`, it has only held keys."""
        self.held_keys: set[Key] = set()
        self.held_count = 0
        """The number of records in the lines of `held_keys`."""
        self.has_held = False
        """Whether a record was put back or held since all records were last done."""
        self.has_ever_held = False
        self.unfinished: list[int] = []
        """The offsets of all records that are not done, ascending."""
        self.read_end = NO_OFFSET
        self.done_end = NO_OFFSET
        """The offset after the newest record that is done."""
        self.done_count = 0
        self.noted_end = NO_OFFSET
        self.done_since_note: set[int] = set()
        """The records before `noted_end` that are done, until a journal has them."""
        self.overtaken: dict[int, Key] = {}
        """The keys of the records that are not done, although the next record of their key may be, by offset."""
        self._first_offset = NO_OFFSET
        self._held_bytes = 0

    @property
    def committable(self) -> int:
        """The offset to commit: everything below it is done. `NO_OFFSET` until the first record is done."""
        offset = self.first_unfinished
        return NO_OFFSET if offset == self._first_offset else offset

    @property
    def first_unfinished(self) -> int:
        """The offset of the oldest record that is not done, or else of the next one."""
        return self.unfinished[0] if self.unfinished else self.read_end

    def is_done(self, offset: int) -> bool:
        """Return whether a record that was added is done."""
        index = bisect_left(self.unfinished, offset)
        return self.unfinished[index : index + 1] != [offset]

    def stop_noting(self) -> None:
        """Keep `done_since_note` empty from now on."""
        self.noted_end = NO_OFFSET
        self.done_since_note.clear()

    def count_records(self, key: Key) -> int:
        """Return how many records a key has whose first one has failed, including that one if it runs."""
        return max(1, len(self.lines.get(key, ())) + int(key in self.running_keys))

    def add(self, item: Item, end_offset: int) -> None:
        """Add a record that ends before `end_offset`. Offsets must increase."""
        if self.read_end == NO_OFFSET:
            self._first_offset = item.offset
        self.read_end = end_offset
        self.unfinished.append(item.offset)
        if self.is_parallel or self.lines or self.held_keys:
            self._add_to_line(item)
        else:
            self.ready.append(item)

    def pass_over(self, end_offset: int) -> None:
        """Note that the next record, which ends before `end_offset`, was done by an earlier owner."""
        self.read_end = end_offset
        self.done_end = end_offset
        self.done_count += 1

    def take(self, item: Item) -> None:
        """Start a record of `ready`, or the first one of a held key. Call `unlock` when its call has ended."""
        if not self.lines:
            self.ready.remove(item)
            return
        key = item.key
        self._withdraw(key)
        if self.is_parallel or key in self.held_keys:
            self.running_keys.add(key)
        del self.lines[key][0]
        if not self.lines[key]:
            del self.lines[key]
        self._offer(key)

    def take_batch(self, size: int, *, has_gaps: bool) -> list[Item]:
        """Start up to `size` of the oldest ready records. Only with `has_gaps` may others wait between them."""
        if not self.lines:
            batch = self.ready[:size]
            del self.ready[:size]
            return batch
        batch = []
        first_index = bisect_left(self.unfinished, self.ready[0].offset)
        while self.ready and len(batch) < size:
            item = self.ready[0]
            if not has_gaps and item.offset != self.unfinished[first_index + len(batch)]:
                break
            self.take(item)
            batch.append(item)
        return batch

    def unlock(self, key: Key) -> None:
        """Note that no record of this key runs any more."""
        if key in self.running_keys:
            self._withdraw(key)
            self.running_keys.remove(key)
            self._offer(key)

    def finish(self, items: Sequence[Item]) -> None:
        """Note that these records are done. They are in the order of their offsets."""
        unfinished = self.unfinished
        last_offset = items[-1].offset
        if unfinished[len(items) - 1] == last_offset:
            del unfinished[: len(items)]
        else:
            for item in items:
                del unfinished[bisect_left(unfinished, item.offset)]
        self.done_end = max(self.done_end, last_offset + 1)
        self.done_count += len(items)
        if items[0].offset < self.noted_end:
            self.done_since_note.update(item.offset for item in items if item.offset < self.noted_end)
        if self.overtaken:
            self.overtaken.pop(last_offset, None)
        if self.has_held:
            self._held_bytes -= sum(item.held_bytes or 0 for item in items)
            self.has_held = bool(unfinished)

    def put_back(self, item: Item) -> None:
        """Return a record that was started, and is not done, to its place."""
        self.has_held = True
        self.has_ever_held = True
        self._make_lines()
        self._withdraw(item.key)
        insort(self.lines.setdefault(item.key, []), item, key=by_offset)
        self._offer(item.key)

    def hold(self, key: Key) -> None:
        """Keep the records of a key, which has a line, out of `ready`, until `let_go`."""
        self._withdraw(key)
        self.held_keys.add(key)
        self._offer(key)
        self.has_held = True
        line = self.lines[key]
        self.limit_memory(line[0])
        for item in reversed(line):
            if item.held_bytes is not None:  # it has waited before, and so have the earlier ones
                break
            self.limit_memory(item)

    def let_go(self, key: Key) -> None:
        """Let the records of a key start again, if it is held."""
        if key in self.held_keys:
            self._withdraw(key)
            self.held_keys.remove(key)
            self._offer(key)

    def limit_memory(self, item: Item) -> None:
        """Count a record that must wait. If there is no room for it, keep only what is needed to read it again."""
        if item.held_bytes:
            return
        if self._held_bytes < HELD_BYTES_MAX:
            item.held_bytes = measure_record(item.record)
            self._held_bytes += item.held_bytes
        else:
            item.held_bytes = 0
            item.record = leave_in_log(item.record)

    # --- inside --------------------------------------------------------------------------------------------------

    def _make_lines(self) -> None:
        """Sort the records by their keys, unless they are already."""
        if not self.lines:
            items = self.ready
            self.ready = []
            for item in items:
                self._add_to_line(item)

    def _add_to_line(self, item: Item) -> None:
        key = item.key
        line = self.lines.setdefault(key, [])
        line.append(item)
        if key in self.held_keys:
            self.held_count += 1
            self.limit_memory(item)
        elif len(line) == 1 and key not in self.running_keys:
            self.ready.append(item)

    def _withdraw(self, key: Key) -> None:
        """Take a line out of `ready` and `held_count`, before it or the state of its key changes."""
        line = self.lines.get(key, ())
        if key in self.held_keys:
            self.held_count -= len(line)
        elif line and key not in self.running_keys:
            del self.ready[bisect_left(self.ready, line[0].offset, key=by_offset)]

    def _offer(self, key: Key) -> None:
        """Undo `_withdraw`, after the change."""
        line = self.lines.get(key, ())
        if key in self.held_keys:
            self.held_count += len(line)
        elif line and key not in self.running_keys:
            insort(self.ready, line[0], key=by_offset)


def measure_record(record: ConsumerRecord) -> int:
    """Return about how much memory a record takes that is not decoded."""
    parts = [record.key, record.value, *(value for _, value in record.headers)]
    return OBJECTS_BYTES + sum(len(part) for part in parts if isinstance(part, bytes))
