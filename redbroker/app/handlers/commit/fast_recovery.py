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

from redbroker.app.handlers.order.backlog import NO_OFFSET

FIRST_RECORDS = 8
"""Records that are counted before the first range. A faulty record is usually close to the last commit."""
RANGE_OFFSETS_MIN = 8
RANGE_S = 1.0
"""Time that the handlers of a range may need together. The next member would run them one at a time."""


class RunningRange:
    """The records of one partition that a commit has noted as running, and how long its handlers take.

    last_suspect_offset  the last offset that an earlier member may have died of. Records up to it are in no range
    """

    def __init__(self, last_suspect_offset: int, now_s: Callable[[], float]) -> None:
        self.last_suspect_offset = last_suspect_offset
        self.end = NO_OFFSET
        """The last offset of the range."""
        self.committed_end = NO_OFFSET
        """The last offset of the range whose commit has ended. Records up to it may run at once."""
        self._now_s = now_s
        self._handled_count = 0
        self._handlers_s = 0.0

    def try_to_cover(self, offset: int, last_polled_offset: int) -> bool:
        """Return whether the record at `offset` is in the range. Extend the range if that saves enough commits."""
        if offset <= self.last_suspect_offset:
            return False
        if offset <= self.end:
            return True
        if self._handled_count < FIRST_RECORDS:
            return False
        covered_count = last_polled_offset - offset + 1
        mean_s = self._handlers_s / self._handled_count
        if covered_count * mean_s > RANGE_S:
            covered_count = int(RANGE_S / mean_s)
        if covered_count < RANGE_OFFSETS_MIN:
            return False
        self.end = offset + covered_count - 1
        return True

    @contextlib.contextmanager
    def measure_handler(self) -> Iterator[None]:
        """Note how long the block takes to handle one record, unless it raises."""
        began_s = self._now_s()
        yield
        self._handlers_s += self._now_s() - began_s
        self._handled_count += 1
