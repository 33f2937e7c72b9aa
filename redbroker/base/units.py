"""Times and sizes as people write them: `7d`, `1.5 hours`, `1h30m`, `512MiB`, `10 GB`."""

from __future__ import annotations

import re
from collections.abc import Mapping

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
        "b byte bytes": 1,
        "k kb": 10**3,
        "m M mb": 10**6,
        "g gb": 10**9,
        "t tb": 10**12,
        "p pb": 10**15,
        "ki kib": 1 << 10,
        "mi mib": 1 << 20,
        "gi gib": 1 << 30,
        "ti tib": 1 << 40,
        "pi pib": 1 << 50,
    }
)
PART = r"(\d{1,18}(?:\.\d{1,9})?)\s?([A-Za-z]{1,12})"
UNCLEAR = re.compile("M|[KMGTP]b")
"""Units whose case matters: M could be months, and Mb are megabits."""


def time_ms(text: str) -> int | None:
    """Return a time in milliseconds, or None if the text is no time with a unit."""
    ms = exact_ms(text)
    return None if ms is None else round(ms)


def exact_ms(text: str) -> float | None:
    """The same with fractions of a millisecond."""
    return _sum(text, MS)


def size_bytes(text: str) -> int | None:
    """Return a size in bytes, or None if the text is no size with a unit."""
    nbytes = _sum(text, BYTES)
    return None if nbytes is None else round(nbytes)


def is_bare_number(value: object) -> bool:
    """Whether a value is a text with a number and no unit."""
    return isinstance(value, str) and bool(re.fullmatch(r"\s*[+-]?\d[\d_.]*\s*", value))


def _sum(text: str, units: Mapping[str, int]) -> float | None:
    text = " ".join(text.split())  # web pages have other spaces before units
    if len(text) > 100 or not re.fullmatch(rf"(?:{PART}\s?)+", text, re.ASCII):
        return None
    billionths = 0  # with floats, 1.1 s would not be a whole number of ms
    for number, name in re.findall(PART, text, re.ASCII):
        unit = units.get(name if name in units or UNCLEAR.fullmatch(name) else name.lower())
        if unit is None:
            return None
        whole, _, fraction = number.partition(".")
        billionths += int(whole + fraction.ljust(9, "0")) * unit
    return billionths / 10**9 if billionths % 10**9 else billionths // 10**9


def counted(count: int, noun: str) -> str:
    """`1 record`, `2,000 records`."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"
