"""How far a task is ahead of the others that send to the same internal topics.

    sent      2,000 until 10:00   2,000 until 11:00   2,000 until 12:00
    slowest   10:30 ─► 4,000 records are ahead. The task behind cannot process them yet

In a replay, a task that is far ahead waits. Otherwise internal topics would grow with the difference. Live records
are sent all the same, unless a failure holds a task that is connected with this one through internal topics. That can
last for days.
"""

from collections import deque
from collections.abc import Iterable, Set

AHEAD_RECORDS = 120_000
"""How many records all tasks together can be ahead. Each KiB of their values counts as another one."""


def count_bytes(values: Iterable[bytes | None]) -> int:
    """Return the total size of these values. None has no bytes."""
    return sum(map(len, filter(None, values)))


class SentAhead:
    """Counts the records that one task has sent to internal `topics`, and that their readers cannot process yet.

    A reader waits for the slowest task that sends to its topic. Records with a later stream time than that task's are
    "ahead", and pile up in the topic. In a replay, a task that has sent too many of them must wait.
    """

    def __init__(self, topics: Set[str], sender_count: int) -> None:
        """Limit this task to an equal share of `AHEAD_RECORDS` among the `sender_count` senders to `topics`."""
        self.topics = topics
        self.awaits_held_task = False
        """Whether a failure held a task that is connected with this one, when that was last looked at."""
        self._max_records = AHEAD_RECORDS // sender_count
        self._sent: deque[tuple[int, int]] = deque()  # for each commit: the stream time after it, and its record count
        self._record_count = 0

    def add(self, time_ms: int, record_count: int, value_bytes: int = 0) -> None:
        """Count the records that a commit has sent, until the slowest other sender has reached their stream time.

        `time_ms` is the stream time up to which this task has now sent all records, as the other tasks see it. Each KiB
        of `value_bytes` counts as one more record.
        """
        weight = record_count + value_bytes // 1024
        if weight and self.topics:
            self._sent.append((time_ms, weight))
            self._record_count += weight

    def release_until(self, slowest_ms: float) -> None:
        """Stop counting the records up to the stream time `slowest_ms`, because their readers can process them now.

        `slowest_ms` is the time of the slowest other sender. It is infinite if no other sender has more to process.
        """
        while self._sent:
            time_ms, weight = self._sent[0]
            if time_ms > slowest_ms:
                break
            self._sent.popleft()
            self._record_count -= weight

    @property
    def is_large(self) -> bool:
        """Whether the task is ahead by over half its limit of records, so it should check the other senders."""
        return self._record_count > self._max_records // 2

    @property
    def is_too_large(self) -> bool:
        """Whether the task is too many records ahead of the slowest sender, so that it must wait in a replay."""
        return self._record_count > self._max_records

    @property
    def is_paused(self) -> bool:
        """Whether the task must send no more until a failure has ended, not even live records."""
        return self.awaits_held_task and self.is_too_large
