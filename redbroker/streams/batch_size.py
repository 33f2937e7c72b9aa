"""Chooses how many records a task processes together, so that no batch needs much memory or blocks the event loop.

One record can have thousands of results: partners in a join, or hopping windows. The task learns it from the batches
before. If there are far more results than expected, the batch is undone, and processed in parts.
"""

from __future__ import annotations

import asyncio
from collections import Counter

BATCH_RECORDS = 2_000
FIRST_RECORDS = 16
"""Size of the first batch. Even if functions need 2 s per record, a session does not expire meanwhile."""
BATCH_S = 0.5
"""If functions of the application need longer for a batch, the next one has fewer records.

They block the event loop, and without heartbeats the group gives the task to another process.
"""
COMMIT_BYTES = 8 << 20
"""If the commits of a batch are larger, the next batch has fewer records."""
RESULTS_MAX = 50_000
"""Results of one operation from which on a batch is divided. It takes about half a second to make them."""


class TooManyResults(Exception):
    """The batch must be processed in parts."""


class Turns:
    """Lets the tasks of a process begin their batches one after another.

    Between two of them, the event loop does other work, such as heartbeats. Otherwise 100 tasks could block it together
    for 100 times as long as one.
    """

    def __init__(self) -> None:
        self._lock = asyncio.Lock()

    async def wait(self) -> None:
        """Wait until no other task begins a batch in this iteration of the event loop."""
        async with self._lock:
            await asyncio.sleep(0)


class BatchSize:
    """The size of the next batch. The first one is small, and the next ones grow if it was fast.

    most        how many records it may have
    nbytes      what was committed since `choose`
    """

    def __init__(self) -> None:
        self.most = FIRST_RECORDS
        self.nbytes = 0
        self._largest = 0  # results of one operation since `choose`
        self._results: Counter[str] = Counter()  # of this batch, by operation
        self._can_divide = False

    def begin(self, *, can_divide: bool) -> None:
        """Begin a batch, or a part of it."""
        self._results.clear()
        self._can_divide = can_divide

    def expect(self, operation: str, results: int) -> None:
        """Call it before an operation makes results. Raises TooManyResults if the batch can be divided."""
        self._results[operation] = found = self._results[operation] + results
        if found > self._largest:
            self._largest = found
        if found > RESULTS_MAX and self._can_divide:
            raise TooManyResults

    def choose(self, count: int, duration_s: float) -> None:
        """Choose the size of the next batch. The last one had `count` records, and was processed in `duration_s`."""
        if count:
            excess = max(self.nbytes / COMMIT_BYTES, self._largest / RESULTS_MAX, duration_s / BATCH_S)
            self.most = max(1, min(BATCH_RECORDS, 2 * self.most, int(count / max(excess, 1 / BATCH_RECORDS))))
        self.nbytes = 0
        self._largest = 0
