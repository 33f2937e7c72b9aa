"""The warnings about the times of records: those that are late, ahead of the clock, missing or unlikely."""

from collections.abc import Sequence
from typing import Any

from redbroker.base.advice import Advice

LIKELY_SECONDS = range(10**9, 10**10)
"""As seconds, these are the years from 2001 to 2286. As ms, they are in the first months of 1970."""

LATE_RECORDS = Advice(
    __name__,
    "A {noun} came too late for {operation} in partition {partition}. It has the time {time}, and the stream time was"
    " moved to {stream_time} by {cause}. So it is {distance} behind. There can be more:"
    " `redbroker streams describe {application}` has the total.",
    fix="{fix}.",
    leaves_past=True,
)
BESIDE_CLOSED_SESSION = Advice(
    __name__,
    "A record with the time {time} came too late for {operation} in partition {partition}. It is aggregated,"
    " but a session within its gap may have closed. That one stays as it is, so there can be two sessions in"
    " place of one. The stream time was moved to {stream_time} by {cause}.",
    fix="{fix}.",
    leaves_past=True,
)
ROW_NOT_KEPT = Advice(
    __name__,
    "A record with the time {time} came too late for {lookup}: its row had changed, and the row of its time"
    " was not kept. Such records are joined with what the table has, and counted as late.",
    fix="keep earlier rows for longer, with app.table(…, history=…) and without ttl=. To add history=, reset the app.",
    needs_reset=True,
    leaves_past=True,
)
UNTIMED_DELETION = Advice(
    __name__,
    "{record} deletes its key, but timestamp= has no time for None. So it gets the stream time, and records"
    " near it may see the wrong row.",
    fix="if that matters, omit timestamp=, and send each record with its time. If windows or a join of two streams"
    " follow, reset the app, too.",
    needs_reset=True,
)
TIME_AHEAD = Advice(
    __name__,
    "{record} has the time {time}, but was written by {written}. {effect}",
    fix="correct the clock of its producer, or raise timestamp_after_max_ms if the time is right. In a test, call"
    " advance first.",
)
UNLIKELY_TIME = Advice(
    __name__,
    "timestamp= of {topic} returned {problem}, which is taken as a time in 1970.",
    fix="return ms since 1970, or a datetime with a time zone",
)


def warn_of_unlikely_times(topic: str, times: Sequence[Any], times_ms: Sequence[int]) -> None:
    """Warn if `timestamp=` has returned a bool, or seconds. `times_ms` has the converted `times`."""
    earliest_ms = min(times_ms)
    if earliest_ms <= 1 and bool in map(type, times):
        problem = "True or False"
    elif earliest_ms in LIKELY_SECONDS or times_ms[-1] in LIKELY_SECONDS:
        problem = "a number that looks like seconds"
    else:
        return
    UNLIKELY_TIME.about(topic=topic, problem=problem).remind()
