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


def size_of(values: Iterable[bytes | None]) -> int:
    """How many bytes some values have."""
    return sum(map(len, filter(None, values)))


class Ahead:
    """The records that one task has sent to these internal topics."""

    def __init__(self, topics: Set[str], tasks: int) -> None:
        """`tasks`: how many send to them."""
        self.topics = topics
        self._most = AHEAD_RECORDS // tasks
        self._sent: deque[tuple[int, int]] = deque()  # stream time after a commit, and its records
        self._records = 0

    def add(self, time_ms: int, records: int, nbytes: int = 0) -> None:
        """A commit sends some records, whose values have `nbytes`.

        `time_ms`: up to which all are sent now, as the others report it.
        """
        records += nbytes >> 10
        if records and self.topics:
            self._sent.append((time_ms, records))
            self._records += records

    def reached(self, slowest_ms: float) -> None:
        """The slowest of the other tasks has reached this time; infinite if all have processed everything."""
        while self._sent and self._sent[0][0] <= slowest_ms:
            self._records -= self._sent.popleft()[1]

    @property
    def is_large(self) -> bool:
        """Whether the task should find out how far the others are."""
        return self._records > self._most // 2

    @property
    def is_too_large(self) -> bool:
        """Whether the task must wait in a replay."""
        return self._records > self._most
