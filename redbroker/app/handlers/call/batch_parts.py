"""Finds the records of a batch for which its handler raises, by calling it with halves.

    0 1 2 3 4 5 6 7   raises
    0 1 2 3           returns
            4 5 6 7   raises
            4 5       raises
            4         returns
              5       raises: the only dead letter
                6 7   returns

The parts run in the order of their records, so that an older value of a key never replaces a newer one.
"""

from collections import deque

from redbroker.client.types import ConsumerRecord

FAILED_CALLS_MAX = 20
"""After so many in a row, the records are probably not the cause. The largest batch needs 15 to find one record."""


class BatchParts:
    """The parts of a batch with which its handler must still be called.

    After `FAILED_CALLS_MAX`, no part is split until a call returns. The parts that are left still get one call each,
    because they may lie behind a run of bad records. Their sizes double, so there are few of them.
    """

    def __init__(self) -> None:
        self.remaining: deque[list[ConsumerRecord]] = deque()
        self._failed_call_count = 0

    def note_call(self, *, has_raised: bool) -> None:
        """Count how many calls of the handler in a row have raised."""
        self._failed_call_count = self._failed_call_count + 1 if has_raised else 0

    @property
    def may_split(self) -> bool:
        """Whether a failed part may be halved: fewer than `FAILED_CALLS_MAX` calls in a row have raised."""
        return self._failed_call_count < FAILED_CALLS_MAX

    def repeat(self, records: list[ConsumerRecord]) -> None:
        """Let the next call have these records, if there are any."""
        if records:
            self.remaining.appendleft(records)

    def split(self, records: list[ConsumerRecord]) -> None:
        """Let the next calls have the halves of these records."""
        middle = len(records) // 2
        self.repeat(records[middle:])
        self.repeat(records[:middle])
