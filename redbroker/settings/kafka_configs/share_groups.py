"""The checks of a share group's configs (KIP-932, KIP-1191)."""

import re

BY_DURATION = "by_duration:"
DURATION = re.compile(
    r"P(?:(\d{1,9})D)?(?:T(?=\d)(?:(\d{1,9})H)?(?:(\d{1,9})M)?(?:(\d{1,9}(?:\.\d{1,9})?)S)?)?", re.ASCII
)
"""An ISO 8601 duration, as Java's Duration.parse reads it: PnDTnHnMn.nS."""
TOPIC = re.compile(r"(?!__|\.{1,2}$)[A-Za-z0-9._-]{1,249}", re.ASCII)


def check_auto_offset_reset(value: str) -> str:
    """Return the value if it is `earliest`, `latest` or `by_duration:PnDTnHnMn.nS`. Raises ValueError otherwise."""
    if value not in ("earliest", "latest"):
        parse_by_duration_ms(value)
    return value


def parse_by_duration_ms(value: str) -> int:
    """Parse `by_duration:PnDTnHnMn.nS` to milliseconds: how far back a share group starts. Raises ValueError."""
    match = DURATION.fullmatch(value.removeprefix(BY_DURATION).upper())
    if not value.startswith(BY_DURATION) or match is None or not any(match.groups()):
        raise ValueError("expected earliest, latest or by_duration:PnDTnHnMn.nS, for example by_duration:PT2H30M")
    days, hours, minutes, seconds = (float(part or 0) for part in match.groups())
    total_hours = days * 24 + hours
    total_minutes = total_hours * 60 + minutes
    return round(total_minutes * 60_000 + seconds * 1_000)


def check_dead_letter_topic(value: str) -> str:
    """Return the value if a dead-letter topic can have this name, or if it is empty. Raises ValueError otherwise."""
    if value and not TOPIC.fullmatch(value):
        raise ValueError("expected the name of a topic that does not begin with __")
    return value
