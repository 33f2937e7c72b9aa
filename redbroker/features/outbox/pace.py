"""Lets rows gather while many events arrive.

A round of the relay costs as much CPU time as dozens of its rows. So at a high rate, the relay reads no more often than
it polls. If its process is busy, it reads still less often, because it takes that time from the handlers.
"""

import time
from collections import deque
from typing import NamedTuple

MODEST_RATE = 100
"""Up to so many events a second, no row waits for others."""
BUSY_SHARE = 0.6
"""A process is busy if it uses more than this share of a core."""
BUSY_INTERVAL_S = 0.1
COUNTED_ROWS_MAX = 40
"""A read counts with at most so many rows, because one large transaction is no steady flow."""


class Read(NamedTuple):
    """A read that has found rows. `cpu_s` is the CPU time that the process had used by then."""

    began_s: float
    cpu_s: float
    row_count: int


class Pace:
    """Knows the reads of the last second."""

    def __init__(self, poll_s: float) -> None:
        self._poll_s = poll_s
        self._reads = deque[Read]()

    @property
    def is_high(self) -> bool:
        """Whether more events arrive than `MODEST_RATE`."""
        since_s = time.monotonic() - 1
        return sum(read.row_count for read in self._reads if read.began_s >= since_s) > MODEST_RATE

    def note_read(self, began_s: float, row_count: int) -> None:
        """Note a read that has found rows."""
        self._reads.append(Read(began_s, time.process_time(), min(row_count, COUNTED_ROWS_MAX)))
        while self._reads[0].began_s < began_s - 1:
            self._reads.popleft()

    def compute_delay_s(self) -> float:
        """Return how long the next read should wait."""
        if not self.is_high:
            return 0
        first = self._reads[0]
        last = self._reads[-1]
        # Of a whole second, so that the relay's own quick rounds at the start of a flow do not make the process busy.
        is_busy = last.cpu_s - first.cpu_s > BUSY_SHARE
        interval_s = BUSY_INTERVAL_S if is_busy else self._poll_s
        return max(0, last.began_s + interval_s - time.monotonic())
