"""Lets rows gather while many events arrive.

A round of the relay costs as much CPU time as dozens of its rows, and takes that from the handlers of its process. So
the time between two reads grows with the rate of the events, up to `GATHER_S_MAX` at `FULL_RATE`.
"""

from __future__ import annotations

import time
from collections import deque

GATHER_S_MAX = 0.1
MODEST_RATE = 100
"""Up to so many events a second, no row waits for others."""
FULL_RATE = 300
COUNTED_ROWS_MAX = 40
"""A read counts with at most so many rows, because one large transaction is no steady flow."""


class Pace:
    """Knows the reads of the last second."""

    def __init__(self) -> None:
        self._reads = deque[tuple[float, int]]()  # when each has begun, and its rows

    @property
    def is_high(self) -> bool:
        """Whether more events arrive than `MODEST_RATE`."""
        return self._compute_rate() > MODEST_RATE

    def note_read(self, began_s: float, row_count: int) -> None:
        """Note a read that has found rows."""
        self._reads.append((began_s, min(row_count, COUNTED_ROWS_MAX)))
        while self._reads[0][0] < began_s - 1:
            self._reads.popleft()

    def compute_delay_s(self) -> float:
        """Return how long the next read should wait."""
        rate = self._compute_rate()
        if rate <= MODEST_RATE:
            return 0
        last_read_s, _ = self._reads[-1]
        interval_s = GATHER_S_MAX * min(1, rate / FULL_RATE)
        return max(0, last_read_s + interval_s - time.monotonic())

    def _compute_rate(self) -> int:
        since_s = time.monotonic() - 1
        return sum(row_count for began_s, row_count in self._reads if began_s >= since_s)
