"""Numbers, times and sizes as people read them."""

from __future__ import annotations

from collections.abc import Iterable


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


def format_size(nbytes: float) -> str:
    """Format bytes with a binary unit: `1536` becomes `1.5 KiB`."""
    amount = nbytes
    for unit in ("B", "KiB", "MiB", "GiB"):
        if abs(amount) < 1024:
            return f"{amount:.0f} {unit}" if unit == "B" else f"{amount:.1f} {unit}"
        amount /= 1024
    return f"{amount:.1f} TiB"


def format_ranges(numbers: Iterable[int]) -> str:
    """Sort numbers, and join consecutive ones to ranges: `[0, 1, 2, 5]` becomes `0–2, 5`."""
    runs: list[list[int]] = []
    for number in sorted(numbers):
        if runs and runs[-1][-1] == number - 1:
            runs[-1].append(number)
        else:
            runs.append([number])
    return ", ".join(f"{run[0]}–{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)
