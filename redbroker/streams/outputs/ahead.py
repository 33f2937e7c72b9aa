"""How far a task is ahead of the others that send to the same internal topics.

    sent      2,000 until 10:00   2,000 until 11:00   2,000 until 12:00
    slowest   10:30 ─► 4,000 records are ahead. The task behind cannot process them yet

In a replay, a task that is far ahead waits. Otherwise internal topics would grow with the difference, and so would the
memory of the tasks that read them. Live records are always sent.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Set

AHEAD_RECORDS = 120_000
"""How many records all tasks together can be ahead. Each KiB of their values counts as another one."""


def count_bytes(values: Iterable[bytes | None]) -> int:
    """Return the total size of these values. None has no bytes."""
    return sum(map(len, filter(None, values)))


class SentAhead:
    """Counts the records that one task has sent to internal `topics`, and that are ahead of the slowest sender."""

    def __init__(self, topics: Set[str], sender_count: int) -> None:
        """Give this task an equal share of `AHEAD_RECORDS` among the `sender_count` tasks that send to the topics."""
        self.topics = topics
        self._max_records = AHEAD_RECORDS // sender_count
        self._sent: deque[tuple[int, int]] = deque()  # stream time after a commit, and its records
        self._record_count = 0

    def add(self, time_ms: int, record_count: int, value_bytes: int = 0) -> None:
        """Count the records of a commit as ahead. Each KiB of their values counts as another record.

        `time_ms` is the stream time up to which all records are sent now, as the other tasks report it.
        """
        weight = record_count + value_bytes // 1024
        if weight and self.topics:
            self._sent.append((time_ms, weight))
            self._record_count += weight

    def release_until(self, slowest_ms: float) -> None:
        """Stop counting the commits up to the time of the slowest other task, which is infinite if all are done."""
        while self._sent and self._sent[0][0] <= slowest_ms:
            self._record_count -= self._sent.popleft()[1]

    @property
    def is_large(self) -> bool:
        """Whether the task should find out how far the others are."""
        return self._record_count > self._max_records // 2

    @property
    def is_too_large(self) -> bool:
        """Whether the task must wait in a replay."""
        return self._record_count > self._max_records
