"""Times and sizes as people write them: `7d`, `1.5 hours`, `1h30m`, `PT1H`, `512MiB`, `10 GB`.

This is the one parser for them: settings, flags, configs and the arguments of the SDK (`durations.py`) all use it.
The standard library has none. pydantic's `timedelta` rejects `30s`, `15m`, `12h`, `2w` and `1h30m`, and would add
0.07 s of CPU time and 8 MB to the start of a worker.
"""

import re
from collections.abc import Mapping
from functools import lru_cache

TIME_EXAMPLES = "30s, 15m, 12h, 7d or 2w"
SIZE_EXAMPLES = "500kB, 64MiB or 1.5GB"
"""Examples for errors."""


def _index_by_name(units: Mapping[str, int]) -> dict[str, int]:
    """Give each spelling of a unit its own entry: `{"d day": n}` becomes `{"d": n, "day": n}`."""
    size_by_name = {}
    for names, size in units.items():
        size_by_name.update(dict.fromkeys(names.split(), size))
    return size_by_name


MS_BY_UNIT = _index_by_name(
    {
        "ms millis millisecond milliseconds": 1,
        "s sec secs second seconds": 1_000,
        "m min mins minute minutes": 60_000,
        "h hr hrs hour hours": 3_600_000,
        "d day days": 86_400_000,
        "w week weeks": 604_800_000,
    }
)
"""The milliseconds of each unit of time."""
BYTES_BY_UNIT = _index_by_name(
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
"""The bytes of each unit of size."""
NUMBER_AND_UNIT = r"(\d{1,18}(?:\.\d{1,9})?)\s?([A-Za-z]{1,12})"
CASE_SENSITIVE_UNIT = re.compile("M|[KMGTP]b")
"""Units whose case matters: M could be months, and Mb are megabits."""
ISO_DURATION = r"P(?:(\d{1,9})D)?(?:T(?=\d)(?:(\d{1,9})H)?(?:(\d{1,9})M)?(?:(\d{1,9}(?:\.\d{1,9})?)S)?)?"
"""An ISO 8601 duration, as Java's Duration.parse and thus Kafka read it: PnDTnHnMn.nS."""


def parse_time_ms(string: str) -> int | None:
    """Parse a time such as `1h30m`, and round it to milliseconds. Return None if it is not a time with a unit."""
    ms = parse_exact_ms(string)
    return None if ms is None else round(ms)


@lru_cache(maxsize=256)  # each request has a `timeout`
def parse_exact_ms(string: str) -> float | None:
    """Parse a time such as `1.5ms` to milliseconds, without rounding. Return None if it is not a time with a unit."""
    return _parse_amount(string, MS_BY_UNIT)


def parse_iso_duration_ms(string: str) -> int | None:
    """Parse a time such as `PT1H30M`, in any case, and round it to milliseconds. Return None for other strings."""
    match = re.fullmatch(ISO_DURATION, string.upper(), re.ASCII)
    if match is None:
        return None
    parts = [f"{number}{unit}" for number, unit in zip(match.groups(), "dhms", strict=True) if number]
    return parse_time_ms(" ".join(parts))


def parse_size_bytes(string: str) -> int | None:
    """Parse a size such as `64MiB`, and round it to bytes. Return None if it is not a size with a unit."""
    nbytes = _parse_amount(string, BYTES_BY_UNIT)
    return None if nbytes is None else round(nbytes)


def is_bare_number(value: object) -> bool:
    """Return whether a value is a string with a number and no unit."""
    return isinstance(value, str) and bool(re.fullmatch(r"\s*[+-]?\d[\d_.]*\s*", value))


def _parse_amount(string: str, units: Mapping[str, int]) -> float | None:
    """Add up the parts of a string such as `1h30m`, each multiplied by the size of its unit in `units`.

    The result is an int if it is whole. Return None if the string is malformed, or has an unknown unit.
    """
    string = " ".join(string.split())  # also replaces non-breaking spaces, as in text copied from web pages
    if len(string) > 100 or not re.fullmatch(rf"(?:{NUMBER_AND_UNIT}\s?)+", string, re.ASCII):
        return None
    # The sum is an int, in billionths. With floats, 1.1 s would not be a whole number of milliseconds.
    billionths = 0
    for number, unit_name in re.findall(NUMBER_AND_UNIT, string, re.ASCII):
        # Case is ignored, except where it changes the meaning: M could be months, and Mb are megabits.
        keeps_case = unit_name in units or CASE_SENSITIVE_UNIT.fullmatch(unit_name)
        unit_size = units.get(unit_name if keeps_case else unit_name.lower())
        if unit_size is None:
            return None
        whole, _, fraction = number.partition(".")
        number_billionths = int(whole + fraction.ljust(9, "0"))  # "1.5" becomes 1_500_000_000
        billionths += number_billionths * unit_size
    return billionths / 10**9 if billionths % 10**9 else billionths // 10**9


def format_count(count: int, noun: str) -> str:
    """Format a count with its noun in singular or plural: `1 record`, `2,000 records`."""
    plural = "" if count == 1 else "s"
    return f"{count:,} {noun}{plural}"


class AtMost(int):
    """An upper limit of a count. For programs, it is a number like any other.

    Formatted for people, with `:,`, it reads "at most 1,200". A sum with it is an upper limit, too, and so is what
    remains of it. So the code between the count and the page needs no flag.
    """

    __slots__ = ()

    def __add__(self, other: int) -> int:
        return _keep_limit(super().__add__(other))

    __radd__ = __add__

    def __sub__(self, other: int) -> int:
        return _keep_limit(super().__sub__(other))

    def __format__(self, spec: str) -> str:
        number = super().__format__(spec)
        return f"at most {number}" if self > 0 and spec.startswith(",") else number


def _keep_limit(result: int) -> int:
    return result if result is NotImplemented else AtMost(result)  # with a float, Python then asks the float
