"""Records from a clock that is ahead. They would move the stream time, and so make the records of others late.

    written   12:00   12:00   12:01        The second record counts in its own window, and a warning names it.
    time      12:00   12:59   12:01
    moves to  12:00   12:00   12:01

The log does not store when a record was written. But that was not after now, nor long after the timestamps of the
records behind it. And if the time is in the value, the record's own timestamp says it. A replay knows these two, too.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from statistics import median_high
from typing import TYPE_CHECKING

from redbroker.base.types import format_record_position
from redbroker.features.streams.advice.times import TIME_AHEAD, UNTIMED_DELETION
from redbroker.features.streams.state.timestamps import format_time

if TYPE_CHECKING:
    from redbroker.base.types import ConsumerRecord
    from redbroker.features.streams.run.counts import Counts
    from redbroker.features.streams.run.tasks.inputs import Input, Run
    from redbroker.features.streams.state.stream_time import StreamTime


AHEAD_MS = 600_000
"""A record that is further ahead of both the stream time and the moment when it was written has a wrong time."""
WARN_AHEAD_MS = 60_000
"""A warning also names a record that moves the stream time further beyond the clock."""
AFTER_MAX_MS = 3_600_000
"""The default of `timestamp_after_max_ms`. An app that allows more expects records from the future."""
LATER_RECORD_COUNT = 9
"""So many records behind one say when it was written."""


class TimestampGuard:
    """Decides for one task how far the records of the application's topics move its stream time.

    `is_shared` says that the task's stream time reaches several partitions, through an internal topic. Only then is the
    time of a record from a wrong clock ignored. Otherwise each record moves the stream time, as in Kafka Streams.
    """

    def __init__(self, now_ms: Callable[[], int], after_max_ms: int, counts: Counts, *, is_shared: bool) -> None:
        self._now_ms = now_ms
        self._after_max_ms = after_max_ms
        self._counts = counts
        self._expects_future = after_max_ms > AFTER_MAX_MS
        self._is_shared = is_shared
        self._all_wrong_since_ms: int | None = None  # all records that were written since then had a wrong time

    @property
    def clock_ms(self) -> int:
        """The time of the clock."""
        return self._now_ms()

    def check(self, times_ms: Sequence[int]) -> None:
        """Raise ValueError if one of these record times is negative, or more than `after_max_ms` ahead of the clock."""
        if min(times_ms) < 0:
            raise ValueError(
                f"its timestamp is {min(times_ms)}. Fix: send records with a timestamp, or return it from the value:"
                " stream(…, timestamp=…)"
            )
        self._check_not_in_future(max(times_ms), self._now_ms())

    def warn_of_untimed(self, tombstone: ConsumerRecord, runs: Sequence[Run]) -> None:
        """Warn that `timestamp=` has no time for a tombstone of these runs, if a result can depend on that time."""
        source = next(task_input.source for task_input, _ in runs if task_input.source.topic == tombstone.topic)
        if source.is_table and source.depends_on_time:
            finding = UNTIMED_DELETION.about(
                record=format_record_position(tombstone.topic, tombstone.partition, tombstone.offset)
            )
            self._counts.warn(("untimed", tombstone.topic), finding)

    def compute_effective_times(
        self, runs: Sequence[Run], records: Sequence[ConsumerRecord], times_ms: Sequence[int], seen_ms: int
    ) -> Sequence[int]:
        """Return the time to which each record moves the stream time: its own, unless that comes from a wrong clock.

        `seen_ms` is the stream time before the records, and `runs` has their inputs. Raises ValueError for a record
        that was too far in the future when it was written. So a replay rejects the records that `check` rejected when
        they were new.
        """
        max_jump_ms = min(AHEAD_MS, self._after_max_ms)
        warn_after_ms = self._now_ms() + WARN_AHEAD_MS
        if max(times_ms) <= min(seen_ms + max_jump_ms, warn_after_ms):  # the usual case: no time is suspicious
            self._all_wrong_since_ms = None
            return times_ms
        effective_ms = list(times_ms)
        for index, time_ms in enumerate(times_ms):
            if time_ms > seen_ms:
                if time_ms > seen_ms + max_jump_ms or time_ms > warn_after_ms:
                    record = records[index]
                    task_input = next(run_input for run_input, _ in runs if run_input.source.topic == record.topic)
                    effective_ms[index] = self._judge_jump(task_input, record, time_ms, seen_ms)
                seen_ms = max(seen_ms, effective_ms[index])
            if effective_ms[index] == time_ms:  # a trusted time ends a series of wrong ones
                self._all_wrong_since_ms = None
        return effective_ms

    def iter_turn_times(self, time: StreamTime, task_input: Input, records: Iterable[ConsumerRecord]) -> Iterator[int]:
        """Yield for each record the time by which it is ordered among the records of the task's other topics.

        That is normally the record's own time. It is -1, so that the record comes at once, if its time is so far ahead
        that it will fail, or will not move the stream time. Otherwise all records behind it would wait until the other
        topics have reached that time, and would then be late.
        """
        max_jump_ms = min(AHEAD_MS, self._after_max_ms)
        ignores_wrong_times = self._is_shared and not self._expects_future
        seen_ms = time.seen_ms
        for record in records:
            time_ms = task_input.get_time_ms(record)
            if time_ms > seen_ms + max_jump_ms:
                reference_ms = self._get_reference_ms(task_input, record, time_ms, seen_ms)
                will_fail = time_ms > reference_ms + self._after_max_ms
                if will_fail:
                    time_ms = -1
                elif ignores_wrong_times:
                    written_ms = self._estimate_written_ms(task_input, record)
                    if time_ms > max(written_ms, seen_ms) + AHEAD_MS:
                        time_ms = -1
            if time_ms > seen_ms:
                seen_ms = time_ms
            yield time_ms

    def _get_reference_ms(self, task_input: Input, record: ConsumerRecord, time_ms: int, seen_ms: int) -> int:
        """Return the time with which a record's time is compared, to decide whether it is too far in the future.

        Normally that is the clock. If the source takes times from the values (`timestamp=`), the Kafka timestamp shows
        when the record was written. Then the reference is the later of that timestamp and the stream time `seen_ms`,
        but never after the clock.

        A time can also rightly be far after the Kafka timestamp. So once that time has come, a source whose failures
        hold their task accepts the record, unless it is as far ahead of the records behind it.
        """
        now_ms = self._now_ms()
        if task_input.source.timestamp is None or record.timestamp_ms <= 0:
            return now_ms
        reference_ms = min(now_ms, max(record.timestamp_ms, seen_ms))
        would_hold = task_input.source.on_failure == "raise" and time_ms > reference_ms + self._after_max_ms
        if would_hold and not self._is_ahead_of_later_records(task_input, record, time_ms):
            return now_ms
        return reference_ms

    def _is_ahead_of_later_records(self, task_input: Input, record: ConsumerRecord, time_ms: int) -> bool:
        """Return whether a record's time is more than `after_max_ms` after most of those that were read behind it."""
        later_records = task_input.get_records_after(record, LATER_RECORD_COUNT)
        later_times_ms = [later_ms for later_ms in map(task_input.get_time_ms, later_records) if later_ms >= 0]
        return bool(later_times_ms) and time_ms > median_high(later_times_ms) + self._after_max_ms

    def _estimate_written_ms(self, task_input: Input, record: ConsumerRecord) -> int:
        """Estimate the latest time at which a record can have been written. The result is never after the clock.

        If the source takes times from the values (`timestamp=`), the estimate is the record's Kafka timestamp.
        Otherwise that timestamp is the one in doubt, so the median timestamp of the next records is used, or the clock
        if too few follow.
        """
        if task_input.source.timestamp is not None and record.timestamp_ms > 0:
            return min(self._now_ms(), record.timestamp_ms)
        later_records = task_input.get_records_after(record, LATER_RECORD_COUNT)
        if len(later_records) == LATER_RECORD_COUNT:
            return min(self._now_ms(), median_high(later.timestamp_ms for later in later_records))
        return self._now_ms()

    def _judge_jump(self, task_input: Input, record: ConsumerRecord, time_ms: int, seen_ms: int) -> int:
        """Return the time to which a record moves the stream time, for a record far ahead of that or of the clock.

        Its time counts as wrong if it is more than `AHEAD_MS` after both the stream time `seen_ms` and the moment when
        the record was written. That is logged, and so is a time well ahead of the clock. A wrong time is ignored only
        if this task's stream time reaches other partitions. Raises ValueError if the time is too far in the future.
        """
        self._check_not_in_future(time_ms, self._get_reference_ms(task_input, record, time_ms, seen_ms))
        written_ms = self._estimate_written_ms(task_input, record)
        clock_ms = self._now_ms()
        is_wrong = time_ms > max(written_ms, seen_ms) + AHEAD_MS
        is_suspicious = is_wrong or time_ms > clock_ms + WARN_AHEAD_MS
        if self._expects_future or not is_suspicious:
            return time_ms
        is_ignored = is_wrong and self._is_shared
        finding = TIME_AHEAD.about(
            record=format_record_position(record.topic, record.partition, record.offset),
            time=format_time(time_ms),
            written=format_time(written_ms),
            effect="It counts, but closes no windows." if is_ignored else "It can make the records after it late.",
        )
        self._counts.warn(("ahead", record.topic, is_ignored), finding)
        if not is_ignored:
            return time_ms
        self._all_wrong_since_ms = self._all_wrong_since_ms or written_ms
        # If all producers have wrong clocks, the stream time must still go on. So once all records have been wrong for
        # `AHEAD_MS`, it follows the time of writing at that distance. A single wrong record does not move it, because
        # the records around it can be old.
        safe_ms = written_ms - AHEAD_MS
        return safe_ms if safe_ms >= self._all_wrong_since_ms else max(0, seen_ms)

    def _check_not_in_future(self, time_ms: int, written_ms: int) -> None:
        """Raise ValueError if a record's time is more than `after_max_ms` after the time when it was written."""
        if time_ms > written_ms + self._after_max_ms:
            raise ValueError(
                f"its timestamp {time_ms} is too far in the future: it was written by {format_time(written_ms)}."
                " It would make all later records late. Fix: correct the clock of the producer, or raise"
                " timestamp_after_max_ms"
            )
