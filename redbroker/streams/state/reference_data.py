"""Decides whether the timestamps of a table's rows can be compared with the times of the events that join it.

    flights  ├──────┤                  The planes have the time of their loading. Taken by time, they would come after
    planes                  ├┤         all flights, and then close the windows of flights that are still to come.

    sales    ├───────────────┤         The prices are on the clock of the sales. Each sale gets the price of its time,
    prices      ├──────────┤           and the first sales get none.

Only a table without `timestamp=`, `history=` and `ttl=` is judged (`plan/references.py`). No I/O: the facts come from
`run/time_spans.py`, and `run/references.py` applies the verdict. Decision 53 has the reasons.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import NamedTuple

MINUTE_MS = 60_000
HOUR_MS = 3_600_000
HEAD_START_MAX_MS = 6 * HOUR_MS
"""So long before a table on their clock can events begin, if they do not show that they were imported."""


class TimeSpan(NamedTuple):
    """The times of the first and the last record of some topics.

    written_ms   the record timestamp of the first one. Without `timestamp=`, that is `first_ms`
    """

    first_ms: int
    last_ms: int
    written_ms: int


class Verdict(NamedTuple):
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


def judge_table(first_row_ms: int, events: TimeSpan, next_event_ms: float, *, events_have_timestamp: bool) -> Verdict:
    """Return how to treat a table whose first row has this time.

    next_event_ms           the time of the first event from an hour before that row on; infinite if there is none
    events_have_timestamp   stands for `timestamp=`
    """
    head_start_ms = first_row_ms - events.first_ms
    is_after_history = head_start_ms > HOUR_MS and next_event_ms >= max(first_row_ms + 1, events.written_ms)
    age_ms = events.written_ms - events.first_ms
    is_long_after_start = head_start_ms > (age_ms / 2 if age_ms > MINUTE_MS else HEAD_START_MAX_MS)
    if is_after_history or is_long_after_start:
        return Verdict(is_reference=True, loaded_ms=first_row_ms)
    if events_have_timestamp:
        return Verdict(is_reference=True, dated_until_ms=events.written_ms - HOUR_MS)
    return Verdict()
