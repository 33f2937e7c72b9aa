"""Decides whether the timestamps of a table's rows can be compared with the times of the events that join it.

    flights  ├──────┤                  The planes have the time of their loading. Taken by time, they would come after
    planes                  ├┤         all flights, and then close the windows of flights that are still to come.

    sales    ├───────────────┤         The prices are on the clock of the sales. Each sale gets the price of its time,
    prices      ├──────────┤           and the first sales get none.

Only a table without `timestamp=`, `history=` and `ttl=` is judged (`plan/references.py`). No I/O: the facts come from
`run/time_spans.py`, and `run/references.py` applies the role. Decision 53 has the reasons.
"""

from collections.abc import Mapping
from types import MappingProxyType
from typing import NamedTuple

MINUTE_MS = 60_000
HOUR_MS = 3_600_000
NEARNESS = 10
"""Two topics were written together if the time between them is less than the age of the events, divided by this."""


class TimeSpan(NamedTuple):
    """The times of the first and the last record of some topics.

    written_ms   the record timestamp of the first one. Without `timestamp=`, that is `first_ms`
    """

    first_ms: int
    last_ms: int
    written_ms: int

    @property
    def is_delayed(self) -> bool:
        """Whether the first record shows that it was written well after its time, as in an import."""
        return self.written_ms - self.first_ms > MINUTE_MS


class TableRole(NamedTuple):
    """How a task treats a table. The default is that for a table on the clock of the events.

    is_reference     its changes do not move the stream time
    loaded_ms        the time of its first row if it was loaded after the events happened, otherwise -1. Its timestamps
                     then say when the rows were sent, and an event gets those that were sent before it
    dated_until_ms   for other reference data: earlier rows are too old to have the time of their writing. So they have
                     event times, and an event that misses the row of its time is late
    """

    is_reference: bool = False
    loaded_ms: int = -1
    dated_until_ms: int = -1

    @property
    def is_loaded_later(self) -> bool:
        """Whether the table was loaded after the events happened."""
        return self.loaded_ms >= 0


class RowLimit(NamedTuple):
    """The times before which rows that move no time need not wait for tasks upstream.

    in_turn_ms   if they take turns with the events
    first_ms     if they come before the events
    event_ends   by topic: all rows have arrived that were stored before the events up to this offset. None if events do
                 not wait for that
    """

    in_turn_ms: float = -1
    first_ms: float = -1
    event_ends: Mapping[str, int] | None = MappingProxyType({})


def judge_table(
    first_row_ms: int, events: TimeSpan, *, events_have_timestamp: bool, clock_ms: int, processed_ms: int = -1
) -> TableRole:
    """Return how to treat a table whose first row has this time.

    events_have_timestamp   stands for `timestamp=`
    processed_ms            the time up to which the task has already processed events; -1 if it has processed none
    """
    if _was_loaded_later(first_row_ms, events, clock_ms, processed_ms):
        return TableRole(is_reference=True, loaded_ms=first_row_ms)
    if events_have_timestamp:
        return TableRole(is_reference=True, dated_until_ms=events.written_ms - HOUR_MS)
    return TableRole()


def _was_loaded_later(first_row_ms: int, events: TimeSpan, clock_ms: int, processed_ms: int) -> bool:
    """Return whether the table begins long after the last event, or was written while old events were sent.

    A table that merely begins later than its events is not: these may be orders from before the first customer.
    """
    if first_row_ms - events.last_ms > HOUR_MS:
        return True
    if events.is_delayed:
        # The events are written with a delay, so some from before the first row can still be written after it.
        is_loaded_meanwhile = events.written_ms <= first_row_ms and 0 <= processed_ms < first_row_ms
        return is_loaded_meanwhile or _are_written_together(first_row_ms, events.first_ms, events.written_ms)
    if first_row_ms - processed_ms <= HOUR_MS:
        return False  # the app runs live: the table was empty so far, or compaction has removed its earlier rows
    # The events do not say when they were written, so it may have been just now.
    return clock_ms - events.first_ms > HOUR_MS and _are_written_together(first_row_ms, events.first_ms, clock_ms)


def _are_written_together(row_ms: int, event_ms: int, written_ms: int) -> bool:
    """Return whether a row is near the time at which an event was written, compared with the age of that event."""
    return abs(row_ms - written_ms) < min((written_ms - event_ms) / NEARNESS, HOUR_MS)
