"""Says at the start when each declared schedule runs, and refuses one that may be meant in Django's time zone."""

import logging
import sys
from datetime import datetime
from typing import TYPE_CHECKING

from redbroker.base.arguments import load_time_zone
from redbroker.features.jobs.rules.timetable import encode_timetable, find_next_time_ms, split_timetable
from redbroker.settings.config import NotGiven

if TYPE_CHECKING:
    from redbroker.base.durations import Duration

log = logging.getLogger(__name__)

DEFAULT_ZONE = NotGiven("UTC")
SAMPLES = 24
SAMPLE_STEP_MS = (15 * 24 + 1) * 3_600_000
"""With this step, the samples cover each hour of the day, each weekday, and each month."""


def log_schedule(queue: str, name: str, every: Duration, tz: str, now_ms: int) -> None:
    """Log the next time of a schedule."""
    times, _ = split_timetable(encode_timetable(every, tz))
    is_cron = " " in times
    zone = tz if is_cron else "UTC"
    next_ms = find_next_time_ms(times, zone, now_ms)
    next_time = datetime.fromtimestamp(next_ms / 1000, load_time_zone(zone))
    log.info("Queue %s: the next time of the schedule %s is %s %s.", queue, name, f"{next_time:%Y-%m-%d %T}", zone)


def check_zone(queue: str, name: str, every: Duration, tz: str, now_ms: int) -> None:
    """Raise ValueError if a schedule has no `tz`, and would have other times in Django's zone than in UTC."""
    times, _ = split_timetable(encode_timetable(every, tz))
    is_cron = " " in times
    if not (is_cron and tz is DEFAULT_ZONE):
        return
    django_zone = _get_django_zone()
    if django_zone and _differs_from_utc(times, django_zone, now_ms):
        raise ValueError(
            f"Queue {queue}: the schedule {name} ({times}) would run in UTC, but Django's TIME_ZONE is {django_zone}."
            ' Fix: pass tz=settings.TIME_ZONE, or tz="UTC".'
        )


def _get_django_zone() -> str | None:
    """Return Django's TIME_ZONE, or None unless the process has Django settings that name one."""
    if "django.conf" not in sys.modules:
        return None
    from django.conf import settings

    if not settings.configured or not settings.is_overridden("TIME_ZONE"):
        return None
    zone: str | None = settings.TIME_ZONE
    return zone


def _differs_from_utc(cron: str, zone: str, now_ms: int) -> bool:
    """Return whether a cron line has other times in this zone than in UTC. One such as `*/15 * * * *` has not."""
    for sample in range(SAMPLES):
        after_ms = now_ms + sample * SAMPLE_STEP_MS
        try:
            if find_next_time_ms(cron, zone, after_ms) != find_next_time_ms(cron, "UTC", after_ms):
                return True
        except ValueError:  # this machine does not know the zone
            return False
    return False
