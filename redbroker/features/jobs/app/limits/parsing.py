"""The arguments `rate`, `max_running` and `max_running_per_key` of a queue or a function."""

import re
from fractions import Fraction

from redbroker.base.arguments import check_whole_number
from redbroker.base.durations import to_ms
from redbroker.features.jobs.storage.limits import SPAN_UNITS_MS, Limit
from redbroker.features.jobs.storage.store import LIMIT_MAX, SPAN_MS_MAX

RATE = re.compile(r"\s*([0-9][0-9_]{0,19})\s*/\s*(.+?)\s*")
DECIMAL_RATE = re.compile(r"\s*([0-9]{0,9}\.[0-9]{1,9})\s*/\s*([smhd])\s*")


def parse_limit(rate: str | None, max_running: int | None, max_running_per_key: int | None = None) -> Limit:
    """Return the limit that the arguments declare. Raises TypeError or ValueError if one of them is wrong."""
    starts_max, span_ms = (0, 0) if rate is None else parse_rate(rate)
    running_max = _parse_job_count("max_running", max_running)
    per_key_max = _parse_job_count("max_running_per_key", max_running_per_key)
    return Limit(starts_max, span_ms, running_max, per_key_max)


def _parse_job_count(argument: str, value: int | None) -> int:
    """Return how many jobs an argument lets run at once, or 0 for no limit."""
    if value is None:
        return 0
    if isinstance(value, bool):
        raise TypeError(f"{argument} = {value!r} is wrong: it is a whole number, as in {argument}=5.")
    job_count = check_whole_number(argument, value)
    if not 1 <= job_count <= LIMIT_MAX:
        raise ValueError(f"{argument} = {value!r} is wrong: 1 to {LIMIT_MAX:,}, or None for no limit.")
    return job_count


def parse_rate(rate: str) -> tuple[int, int]:
    """Return the number of starts and the span in ms of a rate such as `100/m` or `10/5m`."""
    message = (
        f"rate = {rate!r} is wrong: it is a whole number from 1 to {LIMIT_MAX:,}, and a span of up to"
        f' {SPAN_MS_MAX // SPAN_UNITS_MS["d"]} days, as in "5/s", "100/m", "1000/h", "1/d" or "10/5m".'
    )
    if not isinstance(rate, str):
        raise TypeError(message)
    match = RATE.fullmatch(rate)
    if match is None or not match[2][-1].isalpha():  # a span needs its unit
        raise ValueError(message + _suggest_whole_rate(rate))
    count, span = match.groups()
    try:
        starts_max = int(count)
        span_ms = SPAN_UNITS_MS.get(span) or to_ms("rate", span, min_ms=1, max_ms=SPAN_MS_MAX)
    except ValueError:
        raise ValueError(message) from None
    if not 1 <= starts_max <= LIMIT_MAX or span_ms < 1:
        raise ValueError(message)
    return starts_max, span_ms


def _suggest_whole_rate(rate: str) -> str:
    """Return advice for a rate with a decimal point: `1/2s` for `0.5/s`. It is empty if there is no such rate."""
    match = DECIMAL_RATE.fullmatch(rate)
    if match is None:
        return ""
    starts_max, unit_count = Fraction(match[1]).as_integer_ratio()
    span_ms = unit_count * SPAN_UNITS_MS[match[2]]
    if not 1 <= starts_max <= LIMIT_MAX or span_ms > SPAN_MS_MAX:
        return ""
    return f' Fix: rate="{Limit(starts_max, span_ms).rate}".'
