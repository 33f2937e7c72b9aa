"""The checks of a share group's configs (KIP-932, KIP-1191)."""

import re

from redbroker.base.units import parse_iso_duration_ms

BY_DURATION = "by_duration:"
TOPIC = re.compile(r"(?!__|\.{1,2}$)[A-Za-z0-9._-]{1,249}", re.ASCII)


def check_auto_offset_reset(value: str) -> str:
    """Return the value if it is `earliest`, `latest` or `by_duration:PnDTnHnMn.nS`. Raises ValueError otherwise."""
    if value not in ("earliest", "latest"):
        parse_by_duration_ms(value)
    return value


def parse_by_duration_ms(value: str) -> int:
    """Parse `by_duration:PnDTnHnMn.nS` to milliseconds: how far back a share group starts. Raises ValueError."""
    duration_ms = parse_iso_duration_ms(value.removeprefix(BY_DURATION))
    if not value.startswith(BY_DURATION) or duration_ms is None:
        raise ValueError("expected earliest, latest or by_duration:PnDTnHnMn.nS, for example by_duration:PT2H30M")
    return duration_ms


def check_dead_letter_topic(value: str) -> str:
    """Return the value if a dead-letter topic can have this name, or if it is empty. Raises ValueError otherwise."""
    if value and not TOPIC.fullmatch(value):
        raise ValueError("expected the name of a topic that does not begin with __")
    return value
