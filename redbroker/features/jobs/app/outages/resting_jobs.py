"""Counts the jobs that this process has put back for an outage. They are still part of the queue's lag."""

import math
from collections import Counter
from collections.abc import Collection

TICKS_PER_S = 20


class RestingJobs:
    """The jobs of one queue, summed up by the time at which they are due again."""

    def __init__(self) -> None:
        self.functions = dict[str, float]()
        """For each function with such jobs, when the last one is due."""
        self.added_count = 0
        self._counts = Counter[int]()  # by tick
        self._oldest_ms = dict[int, int]()

    def add(self, function: str, timestamp_ms: int, *, due_s: float) -> None:
        """Count a job until `due_s`."""
        self.functions[function] = max(self.functions.get(function, due_s), due_s)
        self.added_count += 1
        tick = math.floor(due_s * TICKS_PER_S)
        self._counts[tick] += 1
        self._oldest_ms[tick] = min(self._oldest_ms.get(tick, timestamp_ms), timestamp_ms)

    def measure(self, now_s: float) -> tuple[int, int | None]:
        """Return about how many jobs rest now, and the timestamp of the oldest."""
        ticks = [tick for tick in self._counts if tick > now_s * TICKS_PER_S]
        count = sum(self._counts[tick] for tick in ticks)
        return count, min((self._oldest_ms[tick] for tick in ticks), default=None)

    def forget_due(self, before_s: float, *, keep: Collection[str]) -> bool:
        """Forget the jobs that were due before a time, but no function in `keep`. Return whether a function is gone."""
        for tick in [tick for tick in self._counts if tick < before_s * TICKS_PER_S]:
            del self._counts[tick]
            del self._oldest_ms[tick]
        gone = [function for function, due_s in self.functions.items() if due_s < before_s and function not in keep]
        for function in gone:
            del self.functions[function]
        return bool(gone)
