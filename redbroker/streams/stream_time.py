"""The stream time of a task: the time up to which all its records have arrived.

A task that reads topics of the application goes by the timestamps: its time is the largest one that it has processed.

Behind an internal topic this would be wrong, because several tasks send to it, and some may be far behind the others,
for example when an application processes the records of last year. So there, neither records nor the time can pass a
task upstream which has more to process:

    orders:0 ─► task 0, at 12:05 ─┐
    orders:1 ─► task 1, at 09:30 ─┼─► internal topic ─► this task: 09:30, although 12:05 is there
    orders:2 ─► task 2, at its end ─┘

Whether a record is late depends on the task upstream that first read it, and on what is closed already. So a replay
drops no record that was in time in the live run.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.types import record_name
from redbroker.streams.marks import MARKS

if TYPE_CHECKING:
    from redbroker.base.types import ConsumerRecord
    from redbroker.streams.records import Headers


NOW = "rb-now"
"""The header in which an internal topic has the stream time of a record. Missing if it is the record's timestamp.

The reader sorts by it. A record that must not pass an earlier one of its sender has it twice: first with its own time,
which decides whether it is late, then with the time of that earlier record.
"""
OWN = frozenset((NOW, *MARKS))


class Limit(NamedTuple):
    """How far the tasks upstream were at one moment.

    slowest_ms   the stream time of the slowest of those that have more to process; infinite if there is none
    fastest_ms   that of the fastest one. The task behind them may have got none of its records
    ends         up to where internal topics had records then
    latest_ms    the latest time of a record that the task had read before
    """

    slowest_ms: float
    fastest_ms: int
    ends: Mapping[str, int]
    latest_ms: int = -1


class StreamTime:
    """The stream time of one task, in ms; -1 before its first record.

    now_ms     everything that is due up to this time is done. It never goes back
    seen_ms    the largest time of a record, of this task or of one upstream
    limit_ms   all records before this time have arrived, as far as the tasks upstream know. Infinite without them
    held_ms    the earliest own time of the records that wait behind a later one. Nothing after it is due before them
    causes     what has moved the time of this task, or of those upstream, to where it is: by that time
    """

    def __init__(self, fields: Mapping[str, bytes], *, internal: bool) -> None:
        """`fields`: of the stored task, see keys.py. `internal`: it reads an internal topic."""
        self.now_ms = int(fields.get("time", -1))
        self.seen_ms = int(fields.get("seen", -1))
        self.limit_ms = self.now_ms if internal else math.inf
        self.held_ms = math.inf
        # the clock at the last records, and when `seen_ms` was right
        self._arrived_ms = 0
        self._seen_at_ms = 0
        self.sent_ms = -1  # the largest stream time of a task upstream
        self._next: Limit | None = None
        self.causes = read_cause(fields.get("cause"))
        self._batch: tuple[Sequence[int], Sequence[ConsumerRecord]] = (), ()

    def of_records(self, times_ms: Sequence[int], records: Sequence[ConsumerRecord] = ()) -> list[int]:
        """The stream time at each record of a topic."""
        if self.seen_ms not in self.causes:
            self.causes = {self.seen_ms: self.cause(self.seen_ms)}
        now_ms = list(accumulate(times_ms, max, initial=self.seen_ms))[1:]
        self.seen_ms = now_ms[-1]
        self._batch = (times_ms, records)
        return now_ms

    def cause(self, now_ms: int) -> str:
        """What has moved the stream time to where it is, or was in the last batch. Empty if that is unknown."""
        times_ms, records = self._batch
        if now_ms in self.causes or not records or now_ms not in times_ms:
            return self.causes.get(now_ms, "")
        return record_name(*records[times_ms.index(now_ms)][:3])

    def of_internal_records(self, times_ms: Sequence[int], headers: Sequence[Headers]) -> list[int]:
        """The stream time at each record of an internal topic, in the task that first read it.

        That task may have been at its end, and so did not hold back this one. Then what is done here counts, also
        before earlier records of the same batch: a window that has closed stays closed.
        """
        done_ms = self.now_ms
        found = []
        for time_ms, each in zip(times_ms, headers, strict=True):
            now_ms = time_ms if not each else own_ms(time_ms, each)
            if now_ms > done_ms:
                done_ms = max(done_ms, self.due_at(now_ms))
            found.append(max(done_ms, now_ms))
        self.seen_ms = max(self.seen_ms, *found)
        return found

    def due_at(self, now_ms: int) -> int:
        """Up to which time everything is due before a record with this stream time."""
        return now_ms if self.held_ms >= now_ms <= self.limit_ms else int(min(self.limit_ms, self.held_ms))

    # --- idle inputs ---------------------------------------------------------------------------------------------

    def arrived(self, clock_ms: int) -> None:
        """Records have arrived at this time of the clock."""
        self._arrived_ms = clock_ms
        self._seen_at_ms = clock_ms

    def due_ms(self, next_ms: float, idle_ms: float) -> float:
        """When to call `go_on`, by the clock, if no records arrive: when something is due that waits for `next_ms`."""
        if self.seen_ms < 0:
            return math.inf
        return max(self._arrived_ms + idle_ms, self._seen_at_ms + next_ms - self.seen_ms)

    def go_on(self, clock_ms: int) -> None:
        """All inputs are idle: the stream time has gone on with the clock."""
        self.seen_ms += clock_ms - self._seen_at_ms
        self._seen_at_ms = clock_ms
        self.causes = {self.seen_ms: "the clock, because of idle="}

    # --- tasks upstream ------------------------------------------------------------------------------------------

    @property
    def has_next_limit(self) -> bool:
        """Whether a limit waits for records to be read."""
        return self._next is not None

    def set_limit(self, limit: Limit) -> bool:
        """Set how far the tasks upstream were at one moment. Returns whether this task can go on now."""
        is_later = limit.slowest_ms == math.inf and limit.fastest_ms > self.sent_ms  # records can be ahead of it
        if self._after(limit) <= self.limit_ms and not is_later:
            return False
        self._next = limit
        return True

    def read(self, read_to: Callable[[str], int]) -> None:
        """Apply the next limit if all records that were sent before are here. `read_to`: up to where a topic was read.

        If the tasks upstream had processed everything, it applies to what was here at that moment. One of them may have
        fallen behind since.
        """
        if self._next is None or not all(read_to(topic) >= end for topic, end in self._next.ends.items()):
            return
        self.sent_ms = max(self.sent_ms, self._next.fastest_ms)
        self.limit_ms = max(self.limit_ms, self._after(self._next))
        self._next = None

    def _after(self, limit: Limit) -> float:
        """The time that the limit means for this task."""
        if limit.slowest_ms < math.inf:
            return limit.slowest_ms
        return max(limit.latest_ms, limit.fastest_ms, self.seen_ms) + 1

    def advance(self, first_ms: float = math.inf) -> int:
        """Move `now_ms` as far as possible, and return it. `first_ms`: the time of the next record that is here.

        `seen_ms` can be later than this record: earlier versions did not process records in the order of time.
        """
        self.seen_ms = max(self.seen_ms, int(min(self.sent_ms, self.limit_ms, first_ms)))
        self.now_ms = max(self.now_ms, self.due_at(int(min(self.seen_ms, first_ms))))
        return self.now_ms


def read_cause(stored: bytes | None) -> dict[int, str]:
    """The field `cause` of a task: a time, and what has moved the stream time there."""
    time_ms, _, cause = (stored or b"").decode().partition(" ")
    return {int(time_ms): cause} if cause else {}


def own_ms(time_ms: int, headers: Headers) -> int:
    """The stream time that the sender had at a record of an internal topic, whose timestamp is `time_ms`."""
    for name, value in headers:
        if name == NOW and value:
            return int(value)
    return time_ms


def with_time(headers: Headers, time_ms: int, now_ms: int, place_ms: int) -> Headers:
    """The headers of a record in an internal topic. `place_ms`: by which the reader sorts it."""
    if now_ms < place_ms:
        return (*headers, (NOW, b"%d" % now_ms), (NOW, b"%d" % place_ms))
    return headers if now_ms == time_ms else (*headers, (NOW, b"%d" % now_ms))


def without_time(headers: Sequence[Headers]) -> Sequence[Headers]:
    """The headers that belong to the application. Those of a producer must not set the time of later tasks."""
    if not any(headers):
        return headers
    return [tuple(each for each in some if each[0] not in OWN) if some else () for some in headers]
