"""Records from a clock that is ahead. They would move the stream time, and so make the records of others late.

    written   12:00   12:00   12:01        The second record counts in its own window, and a warning names it.
    time      12:00   12:59   12:01
    moves to  12:00   12:00   12:01

The log does not store when a record was written. But that was not after now, nor long after the timestamps of the
records behind it. And if the time is in the value, the record's own timestamp says it. A replay knows these two, too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from statistics import median_high
from typing import TYPE_CHECKING

from redbroker.base.types import record_name
from redbroker.streams.timestamps import time_text

if TYPE_CHECKING:
    from redbroker.base.types import ConsumerRecord
    from redbroker.streams.counts import Counts
    from redbroker.streams.stream_time import StreamTime
    from redbroker.streams.tasks.inputs import Input, Run


AHEAD_MS = 600_000
"""A record that is further ahead of both the stream time and the moment when it was written has a wrong time."""
NOTED_MS = 60_000
"""A warning also names a record that moves the stream time further beyond the clock."""
AFTER_MAX_MS = 3_600_000
"""The default of `timestamp_after_max_ms`. An app that allows more expects records from the future."""
WITNESSES = 9
"""So many records behind one say when it was written."""


class Clocks:
    """Decides for one task how far the records of the application's topics move its stream time.

    is_shared   its time reaches several partitions, through an internal topic. Otherwise each record moves it, as in
                Kafka Streams
    """

    def __init__(self, now_ms: Callable[[], int], after_max_ms: int, counts: Counts, *, is_shared: bool) -> None:
        self._now_ms = now_ms
        self._after_max_ms = after_max_ms
        self._counts = counts
        self._expects_future = after_max_ms > AFTER_MAX_MS
        self._is_shared = is_shared
        self._only_wrong_ms: int | None = None  # all records that were written since then had a wrong time

    def check(self, times_ms: Sequence[int]) -> None:
        """Raise ValueError if a record has no time, or one that is still far in the future."""
        if min(times_ms) < 0:
            raise ValueError(
                f"its timestamp is {min(times_ms)}. Fix: send records with a timestamp, or return it from the value:"
                " stream(…, timestamp=…)"
            )
        self._check(max(times_ms), self._now_ms())

    def moves(
        self, runs: Sequence[Run], records: Sequence[ConsumerRecord], times_ms: Sequence[int], seen_ms: int
    ) -> Sequence[int]:
        """The time to which some records of `runs` move the stream time. Raises ValueError as `check` did live."""
        jump_ms = min(AHEAD_MS, self._after_max_ms)
        noted_ms = self._now_ms() + NOTED_MS
        if max(times_ms) <= min(seen_ms + jump_ms, noted_ms):
            self._only_wrong_ms = None
            return times_ms
        moves = list(times_ms)
        for place, time_ms in enumerate(times_ms):
            if time_ms > seen_ms:
                if time_ms > seen_ms + jump_ms or time_ms > noted_ms:
                    source = next(each for each, _ in runs if each.source.topic == records[place].topic)
                    moves[place] = self._move(source, records[place], time_ms, seen_ms)
                seen_ms = max(seen_ms, moves[place])
            if moves[place] == time_ms:
                self._only_wrong_ms = None
        return moves

    def in_turn(self, time: StreamTime, source: Input, records: Iterable[ConsumerRecord]) -> Iterator[int]:
        """The times by which records take turns with other topics. -1 for one that will not move the stream time.

        Otherwise all behind it would wait until the other topics have reached its time, and then be late.
        """
        jump_ms = min(AHEAD_MS, self._after_max_ms)
        ignores = self._is_shared and not self._expects_future
        seen_ms = time.seen_ms
        for record in records:
            if (time_ms := source.time_ms(record)) > seen_ms + jump_ms:
                fails = time_ms > self._known_ms(source, record, seen_ms) + self._after_max_ms
                if fails or (ignores and time_ms > max(self._written_ms(source, record), seen_ms) + AHEAD_MS):
                    time_ms = -1
            seen_ms = time_ms if time_ms > seen_ms else seen_ms
            yield time_ms

    def _known_ms(self, source: Input, record: ConsumerRecord, seen_ms: int) -> int:
        """The time with which that of a record is compared, to decide whether it fails."""
        is_known = source.source.timestamp is not None and record.timestamp_ms > 0
        return min(self._now_ms(), max(record.timestamp_ms, seen_ms) if is_known else 1 << 62)

    def _written_ms(self, source: Input, record: ConsumerRecord) -> int:
        """By when a record was written."""
        if source.source.timestamp is not None and record.timestamp_ms > 0:
            return min(self._now_ms(), record.timestamp_ms)
        if len(later := source.behind(record, WITNESSES)) == WITNESSES:
            return min(self._now_ms(), median_high(each.timestamp_ms for each in later))
        return self._now_ms()

    def _move(self, source: Input, record: ConsumerRecord, time_ms: int, seen_ms: int) -> int:
        """The time to which a record moves the stream time, which is far before its own."""
        self._check(time_ms, self._known_ms(source, record, seen_ms))
        written_ms = self._written_ms(source, record)
        clock_ms = self._now_ms()
        is_wrong = time_ms > max(written_ms, seen_ms) + AHEAD_MS
        if self._expects_future or not (is_wrong or time_ms > clock_ms + NOTED_MS):
            return time_ms
        is_ignored = is_wrong and self._is_shared
        self._counts.warn(
            ("ahead", record.topic, is_ignored),
            "%s has the time %s, but was written by %s. %s Fix: correct the clock of its producer. In a test, call"
            " advance first.",
            record_name(record.topic, record.partition, record.offset),
            time_text(time_ms),
            time_text(written_ms),
            "It counts, but closes no windows." if is_ignored else "It can make the records after it late.",
        )
        if not is_ignored:
            return time_ms
        self._only_wrong_ms = self._only_wrong_ms or written_ms
        # Time goes on if all clocks are ahead. But one record does not move it: those around it can be old.
        return written_ms - AHEAD_MS if written_ms - AHEAD_MS >= self._only_wrong_ms else max(0, seen_ms)

    def _check(self, time_ms: int, written_ms: int) -> None:
        if time_ms > written_ms + self._after_max_ms:
            raise ValueError(
                f"its timestamp {time_ms} is too far in the future: it was written by {time_text(written_ms)}. It would"
                " make all later records late. Fix: correct the clock of the producer, or raise timestamp_after_max_ms"
            )
