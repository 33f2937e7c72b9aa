"""Warns if records that fail keep `idle=` from closing windows, although they move no time themselves.

They still count as arrivals. Otherwise their windows would close, and they would be late when they are sent again.
"""

from typing import TYPE_CHECKING

from redbroker.base.advice import Advice

if TYPE_CHECKING:
    from redbroker.features.streams.advice.task import BatchReport

ONLY_FAILING_RECORDS = Advice(
    __name__,
    "For {seconds:.0f} s, partition {partition} of {topic} has got only records that fail. They move no time,"
    " and idle= does not either while they come, so windows and timers wait.",
    fix="correct these records, or their producer.",
)


class BlockedIdle:
    """Follows for how long a task has got only records that fail, while its stream time stands still."""

    def __init__(self, idle_ms: float, counts: BatchReport, partition: int) -> None:
        self._idle_ms = idle_ms
        self._counts = counts
        self._partition = partition
        self._first_failure_ms = 0
        self._stuck_at_ms: int | None = None  # the stream time at that failure

    def note_success(self) -> None:
        """Note that a record was processed."""
        self._stuck_at_ms = None

    def note_failure(self, topic: str, clock_ms: int, seen_ms: int) -> None:
        """Note that a record has failed at the stream time `seen_ms`. Warn if that has not moved for `idle_ms`."""
        if seen_ms != self._stuck_at_ms:
            self._stuck_at_ms = seen_ms
            self._first_failure_ms = clock_ms
        failing_ms = clock_ms - self._first_failure_ms
        if failing_ms >= self._idle_ms:
            finding = ONLY_FAILING_RECORDS.about(seconds=failing_ms / 1000, partition=self._partition, topic=topic)
            self._counts.warn(("blocked idle", topic), finding)
