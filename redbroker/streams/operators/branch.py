"""Sends each record to one of several streams."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from redbroker.streams.operator import Operator
from redbroker.streams.records import Records


class Branch(Operator):
    """The next operators get the records that match the first, second, … test, and the last one gets the rest."""

    def __init__(self, tests: Sequence[Callable[[Records], Iterable[Any]]]) -> None:
        super().__init__()
        self._tests = tests

    async def process(self, records: Records) -> None:
        """Send each record to the branch of the first test that it matches, or else to the last branch."""
        remaining = records
        # The last branch has no test (None): it gets all records that are left.
        for test, forward in zip((*self._tests, None), self.next, strict=True):
            matches = [True] * len(remaining.keys) if test is None else list(map(bool, test(remaining)))
            if any(matches):
                await forward(remaining.select_where(matches))
            remaining = remaining.select_where([not is_match for is_match in matches])
