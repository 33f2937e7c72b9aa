"""The option `fast_recovery`: decides which records share one commit after a member has died, instead of one each.

With `exactly_once`, each commit is a transaction, which takes as long as many quick handlers. So a backlog of quick
records is noted as running, as a batch is: one commit names the last offset of that range. This counts against no
record. If the process dies again, the next member counts the deliveries up to the end of the range.

That costs one more process if a record of the range is faulty. So the first records, slow ones, and those without a
backlog are still counted: there a range would save little.

No rule avoids that cost, which is why this is an option. A range does not show which of its records ended the member.
If that death counted against all of them, a record could become a dead letter after fewer deaths than `delivery_limit`.
"""

import contextlib
from collections.abc import Callable, Iterator

FIRST_RECORDS = 8
"""Records that are counted before the first range. A faulty record is usually close to the last commit."""
RANGE_OFFSETS_MIN = 8
RANGE_S = 1.0
"""Time that the handlers of a range may need together. The next member would run them one at a time."""


class RunningRange:
    """The records of one partition that a commit has noted as running, and how long its handlers take.

    interrupted_end  an earlier member may have died of a record before this offset. Those are in no range
    """

    def __init__(self, interrupted_end: int, now_s: Callable[[], float]) -> None:
        self.interrupted_end = interrupted_end
        self.end = 0
        """The records of the range lie before this offset."""
        self.committed_end = 0
        """The same for the last commit of the range that has ended. Its records may run at once."""
        self._now_s = now_s
        self._handled_count = 0
        self._handlers_s = 0.0

    def try_to_cover(self, offset: int, last_polled_offset: int) -> bool:
        """Return whether the record at `offset` is in the range. Extend the range if that saves enough commits.

        After a member has died, each delivery is committed before its handler runs. The records of the range share one
        such commit. It reaches as far as records are polled, and as handlers need about `RANGE_S` for them.
        """
        if offset < self.interrupted_end:  # it may have killed the earlier member, so it needs a count of its own
            return False
        if offset < self.end:
            return True
        if self._handled_count < FIRST_RECORDS:  # a faulty record is usually among the first
            return False
        covered_count = last_polled_offset - offset + 1
        mean_s = self._handlers_s / self._handled_count
        if covered_count * mean_s > RANGE_S:
            covered_count = int(RANGE_S / mean_s)
        if covered_count < RANGE_OFFSETS_MIN:
            return False
        self.end = offset + covered_count
        return True

    def note_committed(self, end: int) -> None:
        """Note that a commit has ended which began when the range had this `end`."""
        self.committed_end = max(self.committed_end, end)

    @contextlib.contextmanager
    def measure_handler(self) -> Iterator[None]:
        """Note how long the block takes to handle one record, unless it raises."""
        began_s = self._now_s()
        yield
        self._handlers_s += self._now_s() - began_s
        self._handled_count += 1
