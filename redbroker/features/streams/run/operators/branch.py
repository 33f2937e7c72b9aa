"""Sends each record to one of several streams."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.features.streams.run.operator import Operator
from redbroker.features.streams.state.records import Records

if TYPE_CHECKING:
    from redbroker.features.streams.run.functions import BatchFunction
    from redbroker.features.streams.run.tombstones import NoneGuard

UNDECIDED = object()
"""Stands for the result of a test that cannot take a tombstone. It counts as true."""


class Branch(Operator):
    """The next operators get the records that match the first, second, … test, and the last one gets the rest."""

    def __init__(self, tests: Sequence[BatchFunction], guards: Sequence[NoneGuard]) -> None:
        super().__init__()
        self._tests = tests
        self._guards = guards

    async def process(self, records: Records) -> None:
        """Send each record to the branch of the first test that it matches, or else to the last branch.

        If a test cannot take a tombstone and a table follows, the deleted row may be in this branch or in a later one.
        So the tombstone goes to this branch, and is also tested for the next.
        """
        remaining = records
        *tested_branches, last_branch = self.next
        for test, guard, forward in zip(self._tests, self._guards, tested_branches, strict=True):
            remaining, results = guard.call(remaining, test(remaining), passing_result=UNDECIDED)
            matches = list(map(bool, results))
            if any(matches):
                await forward(remaining.select_where(matches))
            is_left = [not is_match or result is UNDECIDED for is_match, result in zip(matches, results, strict=True)]
            remaining = remaining.select_where(is_left)
        if remaining.keys:
            await last_branch(remaining)
