"""Numbers, times, sizes, names and errors as people read them."""

import re
from collections.abc import Iterable, Sequence

NAMES_MAX = 3
VARIABLE_WORD = re.compile(r"(?<!\w)(?![45]\d\d(?![\w.:/@-]))[\w.:/@-]*\d[\w:/@-]*")
"""A word with a digit, but not a status code of HTTP."""
CAUSE_LENGTH_MAX = 200


def format_duration(seconds: float) -> str:
    """Format a duration with its two largest units: `0.4 s`, `3 m 20 s`, `2 h 5 m`, `3 d 4 h`."""
    if seconds < 60:
        return f"{seconds:.1f} s" if seconds else "0 s"
    minutes, whole_seconds = divmod(int(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    if days:
        return f"{days} d {hours} h"
    if hours:
        return f"{hours} h {minutes} m"
    return f"{minutes} m {whole_seconds} s"


def format_duration_ms(time_ms: int) -> str:
    """Format milliseconds: 1 becomes `1 ms`, and 90,000 becomes `1 m 30 s`."""
    return f"{time_ms} ms" if 0 < time_ms < 1_000 else format_duration(time_ms / 1_000)


def format_size(nbytes: float) -> str:
    """Format bytes with a binary unit: `1536` becomes `1.5 KiB`."""
    amount = nbytes
    for unit in ("B", "KiB", "MiB", "GiB"):
        if abs(amount) < 1024:
            return f"{amount:.0f} {unit}" if unit == "B" else f"{amount:.1f} {unit}"
        amount /= 1024
    return f"{amount:.1f} TiB"


def format_rate(per_s: float | None) -> str:
    """Format a rate so that a slow reader differs from its writer: `0.03`, `9.6`, `10.4`, `1,160`, `12.4k`, `4.2M`.

    None becomes a dash. Only a rate without any traffic becomes `0`.
    """
    if per_s is None:
        return "–"
    if per_s >= 999_500:  # what would be rounded to 1000k
        return f"{per_s / 1e6:.3g}M"
    if per_s >= 10_000:
        return f"{per_s / 1e3:.3g}k"
    if per_s >= 100:
        return f"{per_s:,.0f}"
    return f"{max(round(per_s, 2), 0.01):.3g}" if per_s else "0"


def format_ranges(numbers: Iterable[int]) -> str:
    """Sort numbers, and join consecutive ones to ranges: `[0, 1, 2, 5]` becomes `0–2, 5`."""
    runs: list[list[int]] = []
    for number in sorted(numbers):
        if runs and runs[-1][-1] == number - 1:
            runs[-1].append(number)
        else:
            runs.append([number])
    return ", ".join(f"{run[0]}–{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)


def join_names(noun: str, names: Sequence[str]) -> str:
    """Return `service a`, or `services a and b`."""
    plural = "" if len(names) == 1 else "s"
    return f"{noun}{plural} {list_names(names)}"


def list_names(names: Sequence[str]) -> str:
    """Return `a`, `a, b and c`, or `a, b, c and 2 more`."""
    if len(names) > NAMES_MAX:
        names = [*names[:NAMES_MAX], f"{len(names) - NAMES_MAX:,} more"]
    *others, last = names
    return f"{', '.join(others)} and {last}" if others else last


def generalize_cause(cause: str) -> str:
    """Return the first line of a cause without what differs from record to record: `ValueError: no order …`.

    Each word with a digit is replaced, except the status codes of HTTP errors.
    """
    first_line, _, _ = cause.partition("\n")
    return VARIABLE_WORD.sub("…", first_line)[:CAUSE_LENGTH_MAX]
