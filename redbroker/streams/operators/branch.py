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
        rest = records
        for test, forward in zip((*self._tests, None), self.next, strict=True):
            matches = [True] * len(rest.keys) if test is None else list(map(bool, test(rest)))
            if any(matches):
                await forward(rest.where(matches))
            rest = rest.where([not each for each in matches])
