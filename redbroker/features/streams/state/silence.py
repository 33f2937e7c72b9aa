"""When the stream time stops waiting for silent partitions. No I/O: see `run/tasks/silence_watch.py`.

The rule: a time is *overdue* when a partition has reached it a whole wait ago, unless earlier records are still coming
in. With a wait of 10 s:

    clock           0 s           8 s           10 s       18 s
    partition 0     9:00…21:00    ·             ·          ·
    partition 1     ·             9:00…20:00    ·          ·
    partition 2     ·             ·             ·          ·
    overdue         nothing       nothing       nothing    21:00

So a loader is awaited for as long as none of its pauses takes a whole wait, and so is a producer that is behind.
"""

import math
from collections import defaultdict, deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

Partition = tuple[str, int]


class Reading(NamedTuple):
    """How far a task has read one partition, also if it has not processed all these records.

    offset       after the last record
    time_ms      the largest time of the records
    resumed_ms   the time of the first record after the last pause
    good_end     the offset after the last record that has not failed. Those behind it do not end a silence
    """

    offset: int = 0
    time_ms: int = -1
    resumed_ms: int = -1
    good_end: float = math.inf


@dataclass
class Write:
    """The records that a partition has got between two looks.

    before_ms   the time of the partition before them
    first_ms    its time at the first of them; None until that is read
    """

    clock_ms: int
    offset: int
    before_ms: int = -1
    first_ms: int | None = None


class RecentWrites:
    """What one partition has got within the wait."""

    def __init__(self) -> None:
        self.writes: deque[Write] = deque()
        self.reading = Reading()
        self._end = 0

    def observe(self, reading: Reading, end: int, clock_ms: int, wait_ms: int) -> None:
        """Take in how far the partition is read, and where it ends."""
        if end < self._end:  # a failover has lost records, or the topic was created again
            self.writes.clear()
            self._end = 0
        if end > self._end:
            self.writes.append(Write(clock_ms, offset=self._end))
        while self.writes and self.writes[0].clock_ms + wait_ms <= clock_ms:
            self.writes.popleft()
        while self.writes and self.writes[-1].offset >= reading.good_end and reading.offset >= end:
            self.writes.pop()
        for write in reversed(self.writes):
            if write.first_ms is not None:
                break
            if write.offset < reading.offset:
                write.before_ms = self.reading.time_ms
                write.first_ms = max(write.before_ms, min(reading.resumed_ms, reading.time_ms))
        self.reading = reading
        self._end = end

    @property
    def has_backlog(self) -> bool:
        """Whether records from before the wait are unread."""
        return self.reading.offset < (self.writes[0].offset if self.writes else self._end)

    @property
    def reached_ms(self) -> int:
        """The time that the partition had reached a whole wait ago, as far as it is read."""
        if self.writes and self.writes[0].first_ms is not None:
            return self.writes[0].before_ms
        return self.reading.time_ms

    @property
    def active_ms(self) -> float:
        """The earliest time among its recent and its unread records; infinite if it has neither."""
        if self.writes and self.writes[0].first_ms is not None:
            return self.writes[0].first_ms
        return self.reading.time_ms if self.reading.offset < self._end else math.inf


class AgedTime:
    """Follows a time that changes, a whole wait later."""

    def __init__(self) -> None:
        self._aged_ms = -1
        self._recent: deque[tuple[int, int]] = deque()  # the clock, and the time that was new then

    def observe(self, time_ms: int, clock_ms: int, wait_ms: int) -> int:
        """Take in the current time. Return that of a whole wait ago; -1 if it was not observed then."""
        if time_ms != (self._recent[-1][1] if self._recent else self._aged_ms):
            self._recent.append((clock_ms, time_ms))
        while self._recent and self._recent[0][0] + wait_ms <= clock_ms:
            _, self._aged_ms = self._recent.popleft()
        return self._aged_ms


class Overdue(NamedTuple):
    """What follows from the silence of some partitions.

    time_ms         up to this time, the silent ones are not awaited any longer
    active          those that have got records within the wait
    is_all_silent   none has, and all are read
    has_backlog     `time_ms` will grow as fast as the partitions are read
    """

    time_ms: int = -1
    active: frozenset[Partition] = frozenset()
    is_all_silent: bool = False
    has_backlog: bool = False


class Silence:
    """Applies the rule for one length of the wait. What a partition has at its first look counts as written then."""

    def __init__(self, wait_ms: int) -> None:
        self.wait_ms = wait_ms
        self._partitions: defaultdict[Partition, RecentWrites] = defaultdict(RecentWrites)
        self._seen: defaultdict[str, AgedTime] = defaultdict(AgedTime)

    def observe(self, readings: Mapping[Partition, Reading], ends: Mapping[Partition, int], clock_ms: int) -> None:
        """Take in a look at some partitions. `ends` include open transactions, and were loaded after the readings."""
        for partition, end in ends.items():
            self._partitions[partition].observe(readings[partition], end, clock_ms, self.wait_ms)

    def observe_seen(self, subtopology: str, seen_ms: int, clock_ms: int) -> int:
        """Take in the largest time that the tasks of a subtopology have seen. Return that of a whole wait ago."""
        return self._seen[subtopology].observe(seen_ms, clock_ms, self.wait_ms)

    def restart(self) -> None:
        """Begin the wait again, because producers may have been unable to write."""
        self._partitions.clear()
        self._seen.clear()

    def find_overdue(self, partitions: Iterable[Partition]) -> Overdue:
        """Return what is overdue among some partitions of the last look."""
        recent = {partition: self._partitions[partition] for partition in partitions}
        reached_ms = max(writes.reached_ms for writes in recent.values())
        behind = [writes for writes in recent.values() if writes.active_ms < reached_ms]
        return Overdue(
            time_ms=min((writes.reached_ms for writes in behind), default=reached_ms),
            active=frozenset(partition for partition in recent if recent[partition].writes),
            is_all_silent=all(writes.active_ms == math.inf for writes in recent.values()),
            has_backlog=any(writes.has_backlog for writes in recent.values()),
        )
