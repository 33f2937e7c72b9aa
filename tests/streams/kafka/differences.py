"""Where our answers differ from Kafka's on purpose. Only windows do."""

from __future__ import annotations

from itertools import compress, groupby
from typing import Any

WINDOWS = {"hopping", "session", "sliding", "tumbling"}


def is_compared(topology: str) -> bool:
    """Kafka's `suppress` closes sessions and sliding windows 1 ms earlier than `emitStrategy`, and some twice."""
    return not (topology.startswith(("session", "sliding")) and "emit=suppress" in topology)


def adjusted(topology: str, records: list[Any], expected: list[Any]) -> tuple[list[Any], list[Any]]:
    """Records and what they put out, without these differences."""
    kind = topology.split()[0]
    if kind in WINDOWS:
        # Stream time belongs to the task here. In Kafka, records that an operation skips do not change its time.
        kept = [key is not None and (kind != "sliding" or value is not None) for _, key, value, _ in records]
        records = list(compress(records, kept))
        expected = list(compress(expected, kept))
    if kind == "sliding":
        # A window that begins after one record and ends at another comes out twice.
        expected = [[output for output, _ in groupby(step)] for step in expected]
    if kind == "session" and "emit=close" in topology:
        # Final results are in the order of time, then key. Kafka compares the start before the key.
        expected = [sorted(step, key=lambda output: (output[0][2], output[0][0])) for step in expected]
        size = _first_reopened(expected)
        records = records[:size]
        expected = expected[:size]
    return records, expected


def _first_reopened(expected: list[Any]) -> int:
    """The first step with a session that contains another one. Kafka can continue one whose final result is out.

    So it counts some records twice. Here a closed session stays closed.
    """
    seen: list[Any] = []
    for number, step in enumerate(expected):
        for (key, start, end), _, _ in step:
            if any(key == other and start <= first and last <= end for other, first, last in seen):
                return number
            seen.append((key, start, end))
    return len(expected)
