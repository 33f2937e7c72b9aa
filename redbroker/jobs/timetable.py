"""The times of a schedule: as cron writes them, or every so often.

next_ms("0 3 * * *", "Europe/Berlin", now_ms)       each day at 3:00 there
next_ms("15m", "UTC", now_ms)                       0:00, 0:15, 0:30, …
"""

from __future__ import annotations

from redbroker.base.arguments import zone
from redbroker.base.durations import Duration, in_ms
from redbroker.base.units import time_ms

INTERVAL_MS_MIN = 1_000


def text_of(every: Duration, tz: str) -> str:
    """How a schedule is stored. Raises ValueError if `every` or `tz` is wrong."""
    is_cron = isinstance(every, str) and " " in every.strip() and time_ms(every) is None
    text = str(every) if is_cron else f"{in_ms('every', every)}ms"
    next_ms(text, tz, 0)
    return f"{tz} {text}"


def times_of(text: str) -> tuple[str, str]:
    """`every` and `tz` of a stored schedule."""
    tz, _, every = text.partition(" ")
    return every, tz


def next_ms(every: str, tz: str, after_ms: int) -> int:
    """The first time of a schedule after another time, in ms since 1970. It is always later.

    Raises ValueError if there is none.
    """
    if " " not in every:
        interval_ms = in_ms("every", every, least_ms=INTERVAL_MS_MIN)
        return (after_ms // interval_ms + 1) * interval_ms
    from cronsim import CronSimError

    from redbroker.jobs.local_times import next_time

    try:
        return next_time(every, zone(tz), after_ms // 1000) * 1000
    except (CronSimError, StopIteration) as error:
        reason = str(error) or "there is no such day"
        raise ValueError(
            f'every = {every!r} is wrong: {reason}. Write it as for cron: every="0 3 * * *" is each day at 3:00.'
        ) from None
