"""The checks of a share group's configs (KIP-932, KIP-1191)."""

from __future__ import annotations

import re

BY_DURATION = "by_duration:"
DURATION = re.compile(
    r"P(?:(\d{1,9})D)?(?:T(?=\d)(?:(\d{1,9})H)?(?:(\d{1,9})M)?(?:(\d{1,9}(?:\.\d{1,9})?)S)?)?", re.ASCII
)
"""An ISO 8601 duration, as Java's Duration.parse reads it: PnDTnHnMn.nS."""
TOPIC = re.compile(r"(?!__|\.{1,2}$)[A-Za-z0-9._-]{1,249}", re.ASCII)


def auto_offset_reset(value: str) -> str:
    """Accept where a share group can start: `earliest`, `latest` or `by_duration:PnDTnHnMn.nS`."""
    if value not in ("earliest", "latest"):
        by_duration_ms(value)
    return value


def by_duration_ms(value: str) -> int:
    """Return how old the first records can be if a share group starts `by_duration:…`, in ms. Raises ValueError."""
    found = DURATION.fullmatch(value.removeprefix(BY_DURATION).upper())
    if not value.startswith(BY_DURATION) or found is None or not any(found.groups()):
        raise ValueError("expected earliest, latest or by_duration:PnDTnHnMn.nS, for example by_duration:PT2H30M")
    days, hours, minutes, seconds = (float(part or 0) for part in found.groups())
    return round(((days * 24 + hours) * 60 + minutes) * 60_000 + seconds * 1_000)


def dead_letter_topic(value: str) -> str:
    """Accept the name of a topic for dead letters. Empty: there is none."""
    if value and not TOPIC.fullmatch(value):
        raise ValueError("expected the name of a topic that does not begin with __")
    return value
