"""Numbers, times and sizes as people read them."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import groupby

from redbroker.base.units import counted as counted


def age(seconds: float) -> str:
    """`0.4 s`, `3 m 20 s`, `2 h 5 m`, `3 d 4 h`."""
    if seconds < 60:
        return f"{seconds:.1f} s" if seconds else "0 s"
    whole = int(seconds)
    for unit, next_unit, size, part in (("d", "h", 86_400, 3_600), ("h", "m", 3_600, 60), ("m", "s", 60, 1)):
        if whole >= size:
            return f"{whole // size} {unit} {whole % size // part} {next_unit}"
    return f"{whole} s"


def size(nbytes: float) -> str:
    """`1536` -> `1.5 KiB`."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if abs(nbytes) < 1024:
            return f"{nbytes:.0f} {unit}" if unit == "B" else f"{nbytes:.1f} {unit}"
        nbytes /= 1024
    return f"{nbytes:.1f} TiB"


def ranges(numbers: Iterable[int]) -> str:
    """`[0, 1, 2, 5]` -> `0–2, 5`."""
    runs = [list(run) for _, run in groupby(enumerate(sorted(numbers)), key=lambda each: each[1] - each[0])]
    return ", ".join(f"{run[0][1]}–{run[-1][1]}" if len(run) > 1 else str(run[0][1]) for run in runs)
