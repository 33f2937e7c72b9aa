"""Chooses how many records a task processes together, so that no batch needs much memory or blocks the event loop.

One record can have thousands of results: partners in a join, or hopping windows. The task learns it from the batches
before. If there are far more results than expected, the batch is undone, and processed in parts.
"""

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
    """An operation would make too many results at once, so the task must undo its batch and process it in parts."""


class Turns:
    """Lets the stream tasks of a process begin their batches one after another.

    Processing a batch blocks the event loop. Between the starts of two batches, the loop can do other work, such as
    heartbeats. Otherwise 100 tasks could block it for 100 times as long as one.
    """

    def __init__(self) -> None:
        self._lock = asyncio.Lock()

    async def wait(self) -> None:
        """Wait for an iteration of the event loop in which no other task begins a batch."""
        async with self._lock:
            await asyncio.sleep(0)


class BatchSize:
    """The size of the next batch. The first one is small, and the next ones grow if it was fast.

    max_records       how many records the next batch may have
    committed_bytes   how much was committed since the last call of `choose_next`
    """

    def __init__(self) -> None:
        self.max_records = FIRST_RECORDS
        self.committed_bytes = 0
        self._peak_result_count = 0  # results of one operation since `choose_next`
        self._result_counts: Counter[str] = Counter()  # of this batch, by operation
        self._can_divide = False

    @property
    def result_count(self) -> int:
        """The results of all operations in the current batch."""
        return self._result_counts.total()

    def begin(self, *, can_divide: bool) -> None:
        """Reset the result counts for a new batch. With `can_divide`, `expect_results` may raise TooManyResults."""
        self._result_counts.clear()
        self._can_divide = can_divide

    def expect_results(self, operation: str, count: int) -> None:
        """Count the results that an operation is about to make.

        Raises TooManyResults if the operation then has more than `RESULTS_MAX` results in the current batch, and the
        batch can be divided.
        """
        total = self._result_counts[operation] + count
        self._result_counts[operation] = total
        if total > self._peak_result_count:
            self._peak_result_count = total
        if total > RESULTS_MAX and self._can_divide:
            raise TooManyResults

    def choose_next(self, record_count: int, duration_s: float) -> None:
        """Set `max_records` after a batch of `record_count` records that took `duration_s`, and reset the measurements.

        The next batch should just reach the tightest of the limits for commit size, results and duration. The size at
        most doubles.
        """
        if record_count:
            load_factor = max(  # 1 means that the batch has reached a limit exactly
                self.committed_bytes / COMMIT_BYTES,
                self._peak_result_count / RESULTS_MAX,
                duration_s / BATCH_S,
                1 / BATCH_RECORDS,  # a lower bound, which prevents a division by zero
            )
            fitting_records = int(record_count / load_factor)
            self.max_records = max(1, min(BATCH_RECORDS, 2 * self.max_records, fitting_records))
        self.committed_bytes = 0
        self._peak_result_count = 0
