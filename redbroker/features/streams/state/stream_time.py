"""The stream time of a task: the time up to which all its records have arrived.

Two limits hold it back. The first is for records that are written, but not processed yet. Several tasks send to an
internal topic, and some may be far behind. Neither records nor the time pass a sender that has more to process, or a
result that it holds back (`run/tasks/senders.py`):

    orders:0 ─► task 0, at 12:05 ─┐
    orders:1 ─► task 1, at 09:30 ─┼─► internal topic ─► this task takes records up to 09:30, although 12:05 is there
    orders:2 ─► task 2, at 08:00, and at its end ─┘

The second is for records that are not written yet. The time stays at 08:00 until `orders:2` goes on, or has been silent
for a whole wait (`run/tasks/partition_wait.py`).

Whether a record is late depends on the records before it in its partition, and on what is closed already. So a replay
drops no record that was in time in the live run.
"""

import math
from bisect import bisect_left
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.hidden_headers import HIDDEN_HEADERS
from redbroker.base.resent_header import CORRECTED_HEADER, RESENT_HEADER
from redbroker.base.types import format_record_position

if TYPE_CHECKING:
    from redbroker.base.types import ConsumerRecord
    from redbroker.features.streams.state.records import Headers
    from redbroker.features.streams.state.reference_data import RowLimit


STREAM_TIME_HEADER = "rb-now"
"""The header in which an internal topic has the stream time of a record. Missing if it is the record's timestamp.

The reader sorts by it. A record that must not pass an earlier one of its sender has it twice: first with its own time,
which decides whether it is late, then with the time of that earlier record.
"""
INTERNAL_HEADERS = frozenset((STREAM_TIME_HEADER, RESENT_HEADER, CORRECTED_HEADER, *HIDDEN_HEADERS))
IDLE_CAUSE = "the clock, because of idle="
QUIET_CAUSE = "the other partitions, while that of the record was silent"
"""Both causes are codes in the stored state of a task: never change them."""
SavedTime = tuple[int, int, int, Mapping[str, int], int, int]


class Held(NamedTuple):
    """The first of the results that tasks upstream hold back, such as those of open windows. Infinite without any.

    time_ms       up to this time, the task that will get them can still use all of them. So nothing after it is due
    release_ms    the first one is sent when a task that it meets has this time
    earliest_ms   none of them has an earlier time
    """

    time_ms: float = math.inf
    release_ms: float = math.inf
    earliest_ms: float = math.inf

    @staticmethod
    def find_first(all_held: Iterable[Held]) -> Held:
        """Return the earliest of each of the three times."""
        first = Held()
        for held in all_held:
            first = Held(*map(min, first, held))
        return first


class Passed(NamedTuple):
    """How far all partitions are whose events come through internal topics. Infinite if there are none.

    time_ms      no sender will send a record that needs an earlier stream time
    records_ms   records up to this time need not wait. It is later if they are results that the senders have held
    """

    time_ms: float = math.inf
    records_ms: float = math.inf

    def raise_to(self, other: Passed) -> Passed:
        """Return the later of each of the two times."""
        return Passed(*map(max, self, other))


class Limit(NamedTuple):
    """How far the tasks upstream, which send to this task's internal topics, were at one moment.

    It limits how far this task may move its stream time.

    slowest_ms   the stream time of the slowest task upstream that has more to process; infinite if there is none
    fastest_ms   the stream time of the fastest task upstream. This task may have got none of that task's records.
                 If this task must follow the shared time, and that is later, then it is that
    ends         the end offset of each internal topic at that moment, in this task's partition
    latest_ms    the latest time that this task had read or seen before that moment; -1 if there is none
    held         the results that they held back
    rows         the limits of topics with reference data: see `run/tasks/row_limits.py`
    passed       how far the partitions upstream were, also those that were read to their end
    """

    slowest_ms: float
    fastest_ms: int
    ends: Mapping[str, int]
    latest_ms: int = -1
    held: Held = Held()
    rows: Mapping[str, RowLimit] = MappingProxyType({})
    passed: Passed = Passed(-1, -1)


class StreamTime:
    """The stream time of one task, in ms; -1 before its first record.

    Tasks upstream are those that send to the internal topics that this task reads.

    now_ms        all timers and windows that are due up to this time are done. It never goes back
    reached_ms    where `now_ms` would be if the task did not wait for records that are not written yet
    seen_ms       the largest time of a record, of this task or of one upstream
    topic_ms      the largest time of a record in each event topic that the task reads itself
    limit_ms      all written records before this time have arrived. Infinite without tasks upstream
    complete_ms   no earlier records are expected to be written. Infinite if the task waits for no partitions
    overdue_ms    up to this time, silent partitions are not awaited any longer
    follow_ms     up to this time, the task may release what it holds, although its own partition has not reached it
    shared_ms     the time of the fastest task, up to which timers have fired here: see `run/tasks/timer_watch.py`
    sharing_ms    what `shared_ms` becomes when the timers up to it have fired, before the next record. Otherwise -1
    held_ms       the earliest time among the results that tasks upstream hold back (`held_upstream`), and the records
                  that must wait behind a later one to keep the order of their sender. Nothing after it is due
    postponed_ms  the earliest time among the latter, by topic
    wanted_ms     the task has a record with this time, which waits for results that are held back upstream. The senders
                  find it in the task's commit, and follow it
    causes        for messages: what has moved the stream time (here or upstream) to a time, by that time
    """

    def __init__(self, fields: Mapping[str, bytes], *, internal: bool) -> None:
        """Continue with the times in `fields`, the task's hash in Redis (see storage/keys.py).

        `internal` says that the task reads internal topics whose senders limit its stream time.
        """
        self.now_ms = int(fields.get("time", -1))
        self.seen_ms = int(fields.get("seen", -1))
        self.limit_ms = self.now_ms if internal else math.inf
        self.reached_ms = self.now_ms
        self.topic_ms: Mapping[str, int] = {}
        self._has_one_topic = False  # the task reads only one topic of the application
        self.complete_ms = math.inf
        self.passed_upstream = Passed()
        self.overdue_ms = -1
        self.follow_ms = -1
        self.shared_ms = int(fields.get("shared", -1))
        self.sharing_ms = -1
        self.senders_wait = False  # a task upstream can have gone on without the partition of a record
        self._missed_ms = -1  # the last closed time that a record has got, because its own partition was behind it
        self.held_ms = math.inf
        self.postponed_ms: Mapping[str, float] = {}
        self.held_upstream = Held()
        self.row_limits: dict[str, RowLimit] = {}  # the `rows` of the last limit
        self.wanted_ms = -1
        self._arrival_clock_ms = 0  # the clock when the last records arrived
        self._seen_clock_ms = 0  # the clock when `seen_ms` was up to date
        self.fastest_upstream_ms = -1  # the largest stream time of a task upstream
        self._pending_limit: Limit | None = None
        self.causes = read_cause(fields.get("cause"))
        self._last_batch: tuple[Sequence[int], Sequence[ConsumerRecord]] = (), ()

    def begin_waiting(self, topic_ms: Mapping[str, int], *, has_senders: bool, has_one_topic: bool) -> None:
        """Wait for the event topics that have these times, and with `has_senders` for those upstream."""
        self.topic_ms = topic_ms
        self._has_one_topic = has_one_topic
        self.complete_ms = self.now_ms
        self.overdue_ms = self.now_ms
        if has_senders:
            self.passed_upstream = Passed(self.now_ms, self.now_ms)

    def save(self) -> SavedTime:
        """Return what `restore` needs to undo a batch."""
        return self.now_ms, self.reached_ms, self.seen_ms, self.topic_ms, self.shared_ms, self.sharing_ms

    def restore(self, saved: SavedTime) -> None:
        """Go back to the time before a batch that has failed."""
        self.now_ms, self.reached_ms, self.seen_ms, self.topic_ms, self.shared_ms, self.sharing_ms = saved

    def observe_records(self, times_ms: Sequence[int], records: Sequence[ConsumerRecord] = ()) -> list[int]:
        """Move `seen_ms` over records of an application's topic, and return the stream time at each of them.

        The records are kept, so that `describe_cause` can name the one that has moved the time.
        """
        if self.seen_ms not in self.causes:  # save the cause of the current time before `_last_batch` is replaced
            self.causes = {self.seen_ms: self.describe_cause(self.seen_ms)}
        seen_ms = self.seen_ms
        stream_times_ms = []
        for time_ms in times_ms:  # this runs for each record, and `accumulate` with `max` takes twice as long
            if time_ms > seen_ms:
                seen_ms = time_ms
            stream_times_ms.append(seen_ms)
        self.seen_ms = seen_ms
        if self.topic_ms:
            stream_times_ms = self._observe_by_topic(times_ms, records, stream_times_ms)
        self._last_batch = (stream_times_ms, records)
        return stream_times_ms

    def _observe_by_topic(
        self, times_ms: Sequence[int], records: Sequence[ConsumerRecord], seen_times_ms: list[int]
    ) -> list[int]:
        """Move `topic_ms`, and return the stream time at each record, so that no topic makes another one late.

        That is the time of the record's own topic, unless a later one is closed. `seen_times_ms` has the largest time
        of all topics at each record.
        """
        topic_ms = dict(self.topic_ms)
        self.topic_ms = topic_ms
        if self._has_one_topic:
            [(topic, own_ms)] = topic_ms.items()
            if max(own_ms, times_ms[0]) == seen_times_ms[0]:  # the usual case, which needs no loop
                topic_ms[topic] = seen_times_ms[-1]
                return seen_times_ms
        complete_ms = int(self.complete_ms)
        stream_times_ms = []
        for time_ms, record, seen_ms in zip(times_ms, records, seen_times_ms, strict=True):
            own_ms = topic_ms.get(record.topic, seen_ms)
            if time_ms > own_ms:
                own_ms = time_ms
                topic_ms[record.topic] = time_ms
            if own_ms < seen_ms and own_ms < complete_ms:
                own_ms = min(seen_ms, complete_ms)
                self._missed_ms = own_ms
            stream_times_ms.append(own_ms)
        return stream_times_ms

    def complete_observed(self) -> None:
        """Raise `complete_ms` to the time that all event topics have passed with the observed records."""
        if self.topic_ms:
            self.complete_ms = max(self.complete_ms, min(*self.topic_ms.values(), self.passed_upstream.time_ms))

    def describe_cause(self, now_ms: int) -> str:
        """Return what has moved the stream time to `now_ms`: usually the name of a record. Empty if that is unknown.

        It is known for the current time, and for the times of the last batch.
        """
        stream_times_ms, records = self._last_batch
        index = bisect_left(stream_times_ms, now_ms)
        if now_ms in self.causes or index >= len(records) or stream_times_ms[index] != now_ms:
            return self.causes.get(now_ms, "")
        record = records[index]
        return format_record_position(record.topic, record.partition, record.offset)

    def explain_lateness(self, now_ms: int) -> str:
        """Return what has given a late record of this batch the stream time `now_ms`. Empty if that is unknown."""
        cause = self.describe_cause(now_ms)
        has_missed_wait = now_ms == self._missed_ms and self.complete_ms < math.inf
        return QUIET_CAUSE if has_missed_wait and cause != IDLE_CAUSE else cause

    def observe_internal_records(self, times_ms: Sequence[int], headers: Sequence[Headers]) -> list[int]:
        """Move `seen_ms` over records of an internal topic, and return the stream time at each of them.

        Normally, that is the stream time that the sending task had at the record. But a sender that had nothing more to
        process did not hold this task back, so this task may be further already. Then the record gets the time up to
        which this task has closed its windows, or will have closed them after the earlier records of this batch. So a
        window that has closed stays closed.
        """
        closed_until_ms = self.now_ms
        stream_times_ms = []
        for time_ms, record_headers in zip(times_ms, headers, strict=True):
            sender_ms = time_ms if not record_headers else read_sender_time(time_ms, record_headers)
            if sender_ms > closed_until_ms:
                closed_until_ms = max(closed_until_ms, self.cap_due_time(sender_ms))
            elif sender_ms < closed_until_ms:
                self._missed_ms = closed_until_ms
            stream_times_ms.append(max(closed_until_ms, sender_ms))
        self.seen_ms = max(self.seen_ms, *stream_times_ms)
        return stream_times_ms

    def cap_due_time(self, now_ms: int) -> int:
        """Return up to which time timers and windows are due before a record with the stream time `now_ms`.

        That is `now_ms`, unless records with earlier times may still be processed, or written.
        """
        if now_ms <= self.held_ms and now_ms <= self.limit_ms and now_ms <= self.complete_ms:
            return now_ms
        return int(min(self.limit_ms, self.held_ms, self.complete_ms))

    def cap_without_held_results(self, now_ms: int, topic: str) -> int:
        """Return what `cap_due_time` would for an internal topic if no other topic had results that are held back."""
        complete_ms = max(self.complete_ms, self.passed_upstream.records_ms)
        return int(min(now_ms, self.limit_ms, self.postponed_ms.get(topic, math.inf), complete_ms))

    def cap_reached_time(self, now_ms: int) -> int:
        """Return what `cap_due_time` would if the task did not wait for records that are not written yet."""
        return int(min(now_ms, self.limit_ms, self.held_ms))

    # --- silent inputs -------------------------------------------------------------------------------------------

    def note_arrival(self, clock_ms: int) -> None:
        """Note that records have arrived at this time of the clock. The wait for idle inputs begins again."""
        self._arrival_clock_ms = clock_ms
        self._seen_clock_ms = clock_ms

    def follow_others(self, due_ms: float, next_record_ms: float) -> None:
        """Move `seen_ms` to the time at which the next held result is due, if `follow_ms` allows that.

        It goes no further, so that as few records as possible are late if the producer was only stalled.
        """
        if self.seen_ms < due_ms <= min(self.follow_ms, next_record_ms):
            self.seen_ms = int(due_ms)
            self.overdue_ms = max(self.overdue_ms, self.seen_ms)
            self.causes = {self.seen_ms: QUIET_CAUSE}

    def finish_sharing(self) -> None:
        """Note that the timers up to `sharing_ms` have fired."""
        self.shared_ms = max(self.shared_ms, self.sharing_ms)
        self.sharing_ms = -1

    def note_followed(self, moved_ms: int, clock_ms: int) -> None:
        """Note that `seen_ms` has followed other tasks by `moved_ms`, so that `follow_clock` does not add that again.

        Otherwise the stream time would get ahead of the clock, and live records would be late.
        """
        self._seen_clock_ms = min(self._seen_clock_ms + moved_ms, clock_ms)

    def compute_idle_deadline(self, next_due_ms: float, idle_ms: float) -> float:
        """Return the wall-clock time at which to call `follow_clock` if no records arrive.

        By then, the inputs have been idle for `idle_ms`, and the clock has gone far enough to move the stream time to
        `next_due_ms`. The result is infinite if the task has not seen any record yet.
        """
        if self.seen_ms < 0:
            return math.inf
        idle_clock_ms = self._arrival_clock_ms + idle_ms
        due_clock_ms = self._seen_clock_ms + next_due_ms - self.seen_ms
        return max(idle_clock_ms, due_clock_ms)

    def follow_clock(self, clock_ms: int) -> None:
        """Move `seen_ms` forward by the clock time since its last update. Call it when all inputs are idle."""
        self.seen_ms += clock_ms - self._seen_clock_ms
        self._seen_clock_ms = clock_ms
        self.overdue_ms = max(self.overdue_ms, self.seen_ms)
        self.causes = {self.seen_ms: IDLE_CAUSE}

    # --- tasks upstream ------------------------------------------------------------------------------------------

    @property
    def has_pending_limit(self) -> bool:
        """Whether a report of the progress upstream is not applied yet, because records sent before it are unread."""
        return self._pending_limit is not None

    def set_limit(self, limit: Limit) -> bool:
        """Remember how far the tasks upstream were, if this changes what the task can do. Return whether it does.

        The limit is only pending at first. `apply_pending_limit` applies it when the records that were sent before it
        have been read.
        """
        # A record's time can be later than its sender's stream time, so `limit_ms` can be beyond all senders already.
        # If these then advance and have nothing more to process, our time can follow although `limit_ms` stays.
        is_upstream_later = limit.slowest_ms == math.inf and limit.fastest_ms > self.fastest_upstream_ms
        is_limit_later = self._compute_limit_ms(limit) > self.limit_ms
        is_limit_later |= limit.rows != self.row_limits
        is_limit_later |= self.passed_upstream.raise_to(limit.passed) != self.passed_upstream
        must_ask = limit.latest_ms >= limit.held.release_ms and limit.latest_ms > self.wanted_ms
        if must_ask:
            self.wanted_ms = limit.latest_ms
        if not (is_limit_later or is_upstream_later or must_ask or limit.held != self.held_upstream):
            return False
        self._pending_limit = limit
        return True

    def apply_pending_limit(self, read_to: Callable[[str], int]) -> None:
        """Raise `limit_ms` to the last reported progress upstream, once all records sent before that report are read.

        `read_to` returns the offset up to which a topic was read. If the tasks upstream had nothing more to process,
        the limit does not become infinite, because one of them may have fallen behind since. It only covers the times
        that are known so far.
        """
        limit = self._pending_limit
        if limit is None or any(read_to(topic) < end for topic, end in limit.ends.items()):
            return
        self.fastest_upstream_ms = max(self.fastest_upstream_ms, limit.fastest_ms)
        self.limit_ms = max(self.limit_ms, self._compute_limit_ms(limit))
        self.held_upstream = limit.held
        self.passed_upstream = self.passed_upstream.raise_to(limit.passed)
        self.row_limits = dict(limit.rows)
        self._pending_limit = None

    def _compute_limit_ms(self, limit: Limit) -> float:
        """Return the time before which all records have been sent, according to `limit`.

        That is the stream time of the slowest task upstream that has more to process. If there is no such task, it is 1
        ms after the latest time that was known here or upstream. It is never after the time that releases a result.
        """
        limit_ms = limit.slowest_ms
        if limit_ms == math.inf:
            limit_ms = max(limit.latest_ms, limit.fastest_ms) + 1
        return min(limit_ms, limit.held.release_ms)

    def advance(self, next_record_ms: float = math.inf) -> int:
        """Move `now_ms` as far as the tasks upstream allow, but not past the next record, and return it.

        `next_record_ms` is the earliest time that an unprocessed record can have. Even `seen_ms` can be later than
        that, in a stored task that has processed its records in log order, and not in the order of time.
        """
        upstream_ms = int(min(self.fastest_upstream_ms, self.limit_ms, next_record_ms))
        self.seen_ms = max(self.seen_ms, upstream_ms)
        reachable_ms = self.compute_reachable_ms(next_record_ms)
        self.reached_ms = max(self.reached_ms, reachable_ms)
        self.now_ms = max(self.now_ms, self.cap_due_time(reachable_ms))
        return self.now_ms

    def compute_reachable_ms(self, next_record_ms: float) -> int:
        """Return the time to which `advance` would move `now_ms` if that time was complete."""
        known_ms = max(self.seen_ms, self.fastest_upstream_ms)
        return max(self.now_ms, self.cap_reached_time(int(min(known_ms, next_record_ms))))


def read_cause(stored: bytes | None) -> dict[int, str]:
    """Decode the field `cause` of a stored task: a time, and what has moved the stream time there. Empty if unset."""
    time_ms, _, cause = (stored or b"").decode().partition(" ")
    return {int(time_ms): cause} if cause else {}


def read_sender_time(time_ms: int, headers: Headers) -> int:
    """Return the stream time that the sender had at a record of an internal topic.

    It is in the first `STREAM_TIME_HEADER`. Without one, it is the record's timestamp `time_ms`.
    """
    for name, value in headers:
        if name == STREAM_TIME_HEADER and value:
            return int(value)
    return time_ms


def add_time_headers(headers: Headers, time_ms: int, now_ms: int, sort_ms: int) -> Headers:
    """Return the headers of a record for an internal topic, plus the times that the reader cannot derive.

    time_ms   the timestamp of the record
    now_ms    the stream time of its sender. It needs no header if all three times are equal
    sort_ms   the time by which the reader sorts the record. It is later than `now_ms` if the record must not overtake
              an earlier one of its sender. Only then is it added, as a second header with the same name
    """
    if now_ms < sort_ms:
        return (*headers, (STREAM_TIME_HEADER, b"%d" % now_ms), (STREAM_TIME_HEADER, b"%d" % sort_ms))
    return headers if now_ms == time_ms else (*headers, (STREAM_TIME_HEADER, b"%d" % now_ms))


def remove_internal_headers(header_column: Sequence[Headers]) -> Sequence[Headers]:
    """Return the headers of each record without RedBroker's own: a producer must not set the time of later tasks."""
    if not any(header_column):
        return header_column
    cleaned_column: list[Headers] = []
    for headers in header_column:
        kept = tuple(header for header in headers if header[0] not in INTERNAL_HEADERS) if headers else ()
        cleaned_column.append(kept)
    return cleaned_column
