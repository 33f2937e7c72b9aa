"""The records of an internal topic, in the order of time.

Several tasks send to an internal topic, each as fast as it can. In a replay, one of them can be hours ahead:

    log      12:00 a   12:01 a   09:30 b   12:02 a   09:31 b
    order    09:30 b   09:31 b   12:00 a   …

So the records are sorted by the stream time that their sender had. Those that are ahead wait here. A position in the
log is then not enough: after a restart, 09:30 and 09:31 are done, and 12:00 is not. So a commit also stores where the
order was. Everything up to there is done. After a restart, nothing is taken until all these records are here again.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Iterator, Sequence
from heapq import heappop, heappush
from itertools import chain
from operator import itemgetter
from typing import TYPE_CHECKING

from redbroker.streams.outputs.ahead import size_of
from redbroker.streams.stream_time import NOW, own_ms
from redbroker.streams.tasks.inputs import WAITING_MAX, Input

if TYPE_CHECKING:
    from redbroker.base.types import ConsumerRecord
    from redbroker.streams.operator import Operator
    from redbroker.streams.topology import Source


Entry = tuple[int, int, "ConsumerRecord"]
"""The place of a record in the order: its time, then its offset. A late record comes at once: it has the time that the
task has reached."""


class SortedInput(Input):
    """An internal topic of a task. Its records are taken in the order of time."""

    __slots__ = (
        "_done",
        "_end",
        "_entries",
        "_first",
        "_held",
        "_is_sorted",
        "_nbytes",
        "_reached_ms",
        "_repeated",
        "_since_first",
        "_start",
        "_taken",
    )

    def __init__(
        self, source: Source, operator: Operator, offset: int | None, one_by_one: bool = False, order: str = ""
    ) -> None:
        """`order`: what `order` returned at the last commit."""
        super().__init__(source, operator, offset, one_by_one)
        self._entries: list[Entry] = []
        self._is_sorted = True
        self._nbytes = 0  # of the values in `_entries`
        self._taken: deque[Entry] = deque()  # and not processed yet
        self._held: list[tuple[int, tuple[int, int]]] = []  # a heap: own time and place of those behind a later one
        time_ms, last, until = map(int, order.split()[:3]) if order else (-1, -1, -1)
        self._done = time_ms, last
        self._reached_ms = time_ms  # of the last record taken
        # records between them can be done already
        self._start = offset or 0
        self._repeated = until
        self._end = offset or 0  # after the last record added
        self._first, self._since_first = self._end, 0  # no earlier record waits; records done since this was found

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def is_full(self) -> bool:
        return len(self._entries) + (self._nbytes >> 10) > WAITING_MAX

    @property
    def repeats(self) -> bool:
        return self._end < self._repeated

    @property
    def held_ms(self) -> float:
        while self._held and self._held[0][1] <= self._done:
            heappop(self._held)
        return self._held[0][0] if self._held else math.inf

    def time_ms(self, record: ConsumerRecord) -> int:
        """The stream time that the sender had; see `NOW`."""
        return record.timestamp_ms if not record.headers else int(dict(record.headers).get(NOW) or record.timestamp_ms)

    def add(self, records: Sequence[ConsumerRecord]) -> None:
        time_ms = self.time_ms
        reached_ms = self._reached_ms
        if records[0].offset < self._repeated:
            if records[0].offset < self._start:  # the topic was created again
                self._repeated = -1
            self._end = records[-1].offset + 1
            records = [
                each for each in records if each.offset >= self._repeated or (time_ms(each), each.offset) > self._done
            ]
        else:
            self._end = records[-1].offset + 1
        self._nbytes += size_of(each.value for each in records)
        entries = [(max(time_ms(each), reached_ms), each.offset, each) for each in records]
        for place_ms, offset, each in entries:
            if len(each.headers) > 1 and each.headers[-2][0] == NOW:
                heappush(self._held, (own_ms(each.timestamp_ms, each.headers), (place_ms, offset)))
        self._entries += entries
        self._entries.sort()

    def ends_at(self, log_end: int) -> None:
        self._repeated = min(self._repeated, log_end)

    def first_ms(self) -> int:
        return self._entries[0][0]

    def times_ms(self) -> Iterator[int]:
        return map(itemgetter(0), self._entries)

    def latest_ms(self) -> int:
        return self._entries[-1][0]

    def count(self, limit_ms: float) -> int:
        return bisect_left(self._entries, (limit_ms,))

    def middle_ms(self) -> int:
        return self._entries[len(self._entries) // 2][0]

    def take(self, most: int, until_ms: float) -> Sequence[ConsumerRecord]:
        entries = self._entries
        count = min(most, len(entries) if until_ms == math.inf else max(1, bisect_right(entries, (until_ms, math.inf))))
        taken = entries[:count]
        del entries[:count]
        self._taken += taken
        self._nbytes -= size_of(record.value for _, _, record in taken)
        self._reached_ms = taken[-1][0]
        return [record for _, _, record in taken]

    def done(self, records: Sequence[ConsumerRecord]) -> None:
        for _ in records:
            time_ms, offset, _ = self._taken.popleft()
        self._done = time_ms, offset
        self._since_first += len(records)
        self.offset = self._offset()

    def skip_to(self, end: int) -> None:
        self._end = max(self._end, end)
        self.offset = self._offset()

    def close(self) -> bool:
        if not self._since_first:
            return False
        before = self.offset
        self._since_first = len(self._entries) + len(self._taken)
        self.offset = self._offset()
        return self.offset != before

    def left_out(self) -> Sequence[ConsumerRecord]:
        """Take the records that wait although later ones of the log are done. Without them, the offset says all."""
        waiting = sorted(chain(self._taken, self._entries))
        offsets = {offset for _, offset, _ in waiting}
        last = self._end - 1
        while last in offsets:
            last -= 1
        self._taken = deque(each for each in waiting if each[1] < last)
        self._entries = [each for each in waiting if each[1] > last]
        self._is_sorted = False
        return [record for _, _, record in self._taken]

    def _offset(self) -> int:
        """No record before this offset waits. To find it takes time, so it can be smaller than necessary."""
        if not self._entries and not self._taken:
            self._first = self._end
        elif self._since_first >= len(self._entries) + len(self._taken):
            self._first = min(offset for _, offset, _ in chain(self._taken, self._entries))
            self._since_first = 0
        return self._first

    def order(self) -> str:
        """Up to where the records are done: a time, an offset, and the offset before which this holds.

        Late records come after that offset, because they wait although their time has passed.
        """
        if not self._is_sorted:
            return "-1 -1 -1"
        time_ms, last = self._done
        until = max(self._end, self._repeated)
        for reached_ms, offset, record in chain(self._taken, self._entries):
            if reached_ms > self._reached_ms:
                break
            if (self.time_ms(record), offset) <= self._done:
                until = min(until, offset)
        return f"{time_ms} {last} {until}"
