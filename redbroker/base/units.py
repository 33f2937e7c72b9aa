"""Times and sizes as people write them: `7d`, `1.5 hours`, `1h30m`, `512MiB`, `10 GB`."""

from __future__ import annotations

import re
from collections.abc import Mapping

__all__ = ["SIZES", "TIMES", "size_bytes", "time_ms"]

TIMES = "30s, 15m, 12h, 7d or 2w"
SIZES = "500kB, 64MiB or 1.5GB"
"""Examples for errors."""


def _by_name(units: Mapping[str, int]) -> dict[str, int]:
    return {name: value for names, value in units.items() for name in names.split()}


MS = _by_name(
    {
        "ms millis millisecond milliseconds": 1,
        "s sec secs second seconds": 1_000,
        "m min mins minute minutes": 60_000,
        "h hr hrs hour hours": 3_600_000,
        "d day days": 86_400_000,
        "w week weeks": 604_800_000,
    }
)
BYTES = _by_name(
    {
        "b byte bytes": 1, "k kb": 10**3, "m M mb": 10**6, "g gb": 10**9, "t tb": 10**12, "p pb": 10**15,
        "ki kib": 1 << 10, "mi mib": 1 << 20, "gi gib": 1 << 30, "ti tib": 1 << 40, "pi pib": 1 << 50,
    }
)  # fmt: skip
PART = r"(\d{1,18}(?:\.\d{1,9})?)\s?([A-Za-z]{1,12})"
UNCLEAR = re.compile("M|[KMGTP]b")
"""Units whose case matters: M could be months, and Mb are megabits."""


def time_ms(text: str) -> int | None:
    """Return a time in milliseconds, or None if the text is no time with a unit."""
    return _sum(text, MS)


def size_bytes(text: str) -> int | None:
    """Return a size in bytes, or None if the text is no size with a unit."""
    return _sum(text, BYTES)


def _sum(text: str, units: Mapping[str, int]) -> int | None:
    text = " ".join(text.split())  # web pages have other spaces before units
    if len(text) > 100 or not re.fullmatch(rf"(?:{PART}\s?)+", text, re.ASCII):
        return None
    total = 0
    for number, name in re.findall(PART, text, re.ASCII):
        unit = units.get(name if name in units or UNCLEAR.fullmatch(name) else name.lower())
        if unit is None:
            return None
        total += round(float(number) * unit) if "." in number else int(number) * unit
    return total
