"""The records of an internal topic, in the order of time.

Several tasks send to an internal topic, each as fast as it can. In a replay, one of them can be hours ahead:

    log      12:00 a   12:01 a   09:30 b   12:02 a   09:31 b
    order    09:30 b   09:31 b   12:00 a   …

So the records are sorted by the stream time that their sender had. Those that are ahead wait here. A position in the
log is then not enough: after a restart, 09:30 and 09:31 are done, and 12:00 is not. So a commit also stores where the
order was. Everything up to there is done. After a restart, nothing is taken until all these records are here again.

However many records wait, none passes an earlier one: the latest are parked in the log (`parked_records.py`).
"""

import math
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from heapq import heapify, heappop, heappush
from itertools import chain
from operator import itemgetter
from typing import TYPE_CHECKING

from redbroker.features.streams.run.outputs.ahead import count_bytes
from redbroker.features.streams.run.tasks.inputs import Input
from redbroker.features.streams.run.tasks.parked_records import Chunk, Entry, ParkedRecords, get_sort_ms, list_postponed

if TYPE_CHECKING:
    from redbroker.base.types import ConsumerRecord
    from redbroker.features.streams.plan.nodes import Source
    from redbroker.features.streams.run.operator import Operator


WAITING_MAX = 250_000
"""So many waiting records are kept in memory. Each KiB of their values counts as another one."""
Heap = list[tuple[int, tuple[int, int]]]


class SortedInput(Input):
    """An internal topic of a task. Its records are taken in the order of time."""

    __slots__ = (
        "_catch_up_end",
        "_done_since_search",
        "_entries",
        "_first_waiting",
        "_last_done",
        "_overtaken",
        "_parked",
        "_postponed",
        "_reached_ms",
        "_read_end",
        "_start_offset",
        "_taken",
        "_value_bytes",
    )

    def __init__(
        self, source: Source, operator: Operator, offset: int | None, one_by_one: bool = False, order: str = ""
    ) -> None:
        """Continue after the last commit. `order` is what `encode_order` returned for it."""
        super().__init__(source, operator, offset, one_by_one)
        self._entries: list[Entry] = []
        self._value_bytes = 0  # of the values in `_entries`
        self._parked = ParkedRecords()  # they wait, too, and all come after `_entries`
        self._taken: deque[Entry] = deque()  # taken, but not processed yet
        # A heap of the records that wait behind a later one: their own time, and what they are sorted by.
        self._postponed: Heap = []
        self._overtaken: Heap = []  # the same for each chunk with records that have arrived after later ones were taken
        # The time and offset of the last processed record, and how far the log had been read; -1 if there is none.
        done_ms, done_offset, catch_up_end = map(int, order.split()[:3]) if order else (-1, -1, -1)
        self._last_done = done_ms, done_offset
        self._reached_ms = done_ms  # of the last record taken
        self._start_offset = offset or 0
        self._catch_up_end = catch_up_end  # records from `_start_offset` up to here can be done already
        self._read_end = offset or 0  # after the last record added
        self._first_waiting = self._read_end  # no record before this offset waits
        self._done_since_search = 0  # how many records were done since `_first_waiting` was searched

    def __len__(self) -> int:
        return len(self._entries) + self._parked.summary.size

    @property
    def max_take(self) -> float:
        """How many records can be taken before `reload`. The last one in memory stays, to show what comes next."""
        return len(self._entries) - 1 if self._parked.summary.size else math.inf

    @property
    def is_catching_up(self) -> bool:
        """Whether the log is not read again yet up to where the last commit was. Until then, no record is taken."""
        return self._read_end < self._catch_up_end

    @property
    def held_ms(self) -> float:
        """The earliest stream time of the records that are sorted behind a later one; infinite if there is none.

        A record is sorted like that if it must not pass an earlier record of its sender.
        """
        return min(self._find_first_unprocessed_ms(self._postponed), self._parked.summary.held_ms)

    @property
    def earliest_ms(self) -> float:
        """The earliest time of the unprocessed records; infinite if there are none."""
        entries = self._taken or self._entries
        first_ms = entries[0][0] if entries else math.inf
        return min(first_ms, self._find_first_unprocessed_ms(self._overtaken))

    def _find_first_unprocessed_ms(self, heap: Heap) -> float:
        """Remove processed records from the top of a heap, and return its first time; infinite if none is left."""
        while heap:
            own_ms, sort_key = heap[0]
            if sort_key > self._last_done:
                return own_ms
            heappop(heap)
        return math.inf

    def get_time_ms(self, record: ConsumerRecord) -> int:
        """Return the time by which a record is sorted: that of its last `STREAM_TIME_HEADER`, or else its timestamp."""
        return get_sort_ms(record)

    def add(self, records: Sequence[ConsumerRecord]) -> None:
        """Sort records that were read in among the waiting ones. Those that were done before a restart are dropped."""
        reached_ms = self._reached_ms
        self._read_end = records[-1].offset + 1
        # Before `_catch_up_end`, the last commit includes all records that sort up to `_last_done`: (time, offset).
        if records[0].offset < self._catch_up_end:
            if records[0].offset < self._start_offset:  # the topic was created again
                self._catch_up_end = -1
            records = [
                record
                for record in records
                if record.offset >= self._catch_up_end or (get_sort_ms(record), record.offset) > self._last_done
            ]
        entries = [(get_sort_ms(record), record.offset, record) for record in records]
        earliest_ms = min(map(itemgetter(0), entries), default=reached_ms)
        if earliest_ms < reached_ms:  # such records are sorted in at the time that was reached, so they come next
            last_offset = max(offset for time_ms, offset, _ in entries if time_ms < reached_ms)
            self._find_first_unprocessed_ms(self._overtaken)  # keeps the heap small
            heappush(self._overtaken, (earliest_ms, (reached_ms, last_offset)))
            entries = [(max(time_ms, reached_ms), offset, record) for time_ms, offset, record in entries]
        self._insert(entries)

    def _insert(self, entries: list[Entry]) -> None:
        """Add waiting records. Those in memory stay the earliest ones, and at most `WAITING_MAX`."""
        if self._parked.summary.size:
            first_parked = self._parked.summary.first
            self._parked.add([entry for entry in entries if entry[:2] > first_parked])
            entries = [entry for entry in entries if entry[:2] <= first_parked]
        self._value_bytes += count_bytes(record.value for _, _, record in entries)
        for postponed in list_postponed(entries):
            heappush(self._postponed, postponed)
        self._entries += entries
        self._entries.sort()
        while len(self._entries) > 2 and len(self._entries) + (self._value_bytes >> 10) > WAITING_MAX:
            self._park_latest()

    def _park_latest(self) -> None:
        """Park the latest eighth of the records in memory. More at once would block the event loop for too long."""
        kept_count = len(self._entries) * 7 // 8
        latest = self._entries[kept_count:]
        del self._entries[kept_count:]
        self._value_bytes -= count_bytes(record.value for _, _, record in latest)
        self._parked.add(latest)
        self._postponed = [(own_ms, key) for own_ms, key in self._postponed if key < self._parked.summary.first]
        heapify(self._postponed)

    async def reload(self, read: Callable[[Chunk], Awaitable[list[ConsumerRecord]]]) -> None:
        """Bring the earliest parked records back with `read`, until one can be taken."""
        while self.max_take < 1:
            chunks = self._parked.list_first_chunks(min_weight=WAITING_MAX // 4)
            records = []
            for chunk in chunks:
                records += await read(chunk)
            entries = [(max(get_sort_ms(record), self._reached_ms), record.offset, record) for record in records]
            self._insert(entries + self._parked.remove(chunks))

    @property
    def remembered_end(self) -> int:
        """The offset after all records that the task has read, as far as its commits remember them."""
        return max(self._read_end, self._catch_up_end)

    def rewind(self, end: int) -> None:
        """Forget the offsets from `end` on, because the log has lost their records. No record may have been added."""
        super().rewind(end)
        self._start_offset = min(self._start_offset, end)
        self._catch_up_end = min(self._catch_up_end, end)
        self._read_end = min(self._read_end, end)
        self._first_waiting = self._read_end

    def note_log_end(self, log_end: int) -> None:
        """Stop waiting for records from `log_end` on: a failover has lost them."""
        self._catch_up_end = min(self._catch_up_end, log_end)

    def get_first_ms(self) -> int:
        """Return the time by which the earliest waiting record is sorted. A record must be waiting."""
        return self._entries[0][0]

    def get_first_record(self) -> ConsumerRecord:
        """Return the earliest waiting record without taking it. A record must be waiting."""
        return self._entries[0][2]

    def iter_times_ms(self) -> Iterator[int]:
        """Iterate over the times by which the records in memory are sorted, earliest first."""
        return map(itemgetter(0), self._entries)

    def iter_records(self) -> Iterator[ConsumerRecord]:
        """Iterate over the records in memory, earliest first."""
        return map(itemgetter(2), self._entries)

    def get_latest_ms(self) -> int:
        """Return the time by which the last waiting record is sorted. A record must be waiting."""
        return max(self._entries[-1][0], self._parked.summary.latest_ms)

    def count_ready(self, limit_ms: float) -> int:
        """Return how many records in memory are before `limit_ms`."""
        return bisect_left(self._entries, (limit_ms,))

    def take(self, max_count: int, until_ms: float) -> Sequence[ConsumerRecord]:
        """Remove and return the earliest records: at least one, at most `max_count`.

        Records whose time is after `until_ms` stay, but the very first record is always taken.
        """
        entries = self._entries
        ready_count = len(entries)
        if until_ms != math.inf:
            ready_count = max(1, bisect_right(entries, (until_ms, math.inf)))
        count = min(max_count, ready_count)
        taken = entries[:count]
        del entries[:count]
        self._taken += taken
        self._value_bytes -= count_bytes(record.value for _, _, record in taken)
        self._reached_ms = taken[-1][0]
        return [record for _, _, record in taken]

    def mark_done(self, records: Sequence[ConsumerRecord]) -> None:
        """Note that `records`, the next ones of those that were taken, are processed, and update the offset."""
        for _ in range(len(records) - 1):
            self._taken.popleft()
        last_time_ms, last_offset, _ = self._taken.popleft()
        self._last_done = last_time_ms, last_offset
        self._done_since_search += len(records)
        self.offset = self._find_safe_offset()

    def skip_to(self, end: int) -> None:
        """Note that the log has no unread records before `end`. The offset stays at the first record that waits."""
        self._read_end = max(self._read_end, end)
        self.offset = self._find_safe_offset()

    def make_offset_exact(self) -> bool:
        """Move `offset` exactly to the first waiting record, and return whether it has changed.

        Normally the offset can lag behind, because the search for that record takes time. But a task that rests
        must store the exact one: its lag, and the tasks that wait for it, depend on that.
        """
        if not self._done_since_search:
            return False
        old_offset = self.offset
        self._done_since_search = len(self._entries) + len(self._taken)  # forces a search
        self.offset = self._find_safe_offset()
        return self.offset != old_offset

    def _find_safe_offset(self) -> int:
        """Return an offset before which no record waits. It can be smaller than necessary.

        Finding the smallest offset means looking at all waiting records. To keep the cost per record constant, that is
        repeated only after as many records were processed as are waiting.
        """
        if not self._entries and not self._taken:
            self._first_waiting = self._read_end
        elif self._done_since_search >= len(self._entries) + len(self._taken):
            first_in_memory = min(offset for _, offset, _ in chain(self._taken, self._entries))
            self._first_waiting = int(min(first_in_memory, self._parked.summary.first_offset))
            self._done_since_search = 0
        return self._first_waiting

    def encode_order(self) -> str:
        """Return "<time> <offset> <end>" for a commit, which says what records to skip after a restart.

        (time, offset) belongs to the last processed record. A record is skipped if it sorts at or before that one, and
        its offset is below `end`. Normally, `end` is how far the log was read. But a late record that still waits also
        sorts before the last processed one, so `end` is lowered to its offset. "-1 -1 -1" skips nothing.
        """
        done_ms, done_offset = self._last_done
        end_offset = int(min(self.remembered_end, self._parked.summary.late_offset))
        for sort_ms, offset, record in chain(self._taken, self._entries):
            if sort_ms > self._reached_ms:
                break  # late records are sorted in at the time that was reached, so none follows
            is_late = (self.get_time_ms(record), offset) <= self._last_done
            if is_late:
                end_offset = min(end_offset, offset)
        return f"{done_ms} {done_offset} {end_offset}"
