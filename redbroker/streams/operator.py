"""What every operator has in common. An operator is one node of the topology in one task."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable

from redbroker.streams.records import Records


class Operator:
    """Receives records and forwards others. The methods in `next` receive what it forwards.

    delay_ms   how far results of `advance` can be behind the stream time. The operators after this one are called later
    """

    delay_ms = 0

    def __init__(self) -> None:
        self.next: list[Callable[[Records], Awaitable[None]]] = []

    async def process(self, records: Records) -> None:
        """Process some records in order."""
        await self.forward(records)

    @property
    def next_ms(self) -> float:
        """Nothing is due before this stream time: then `advance` is called. -infinity: before the next record."""
        return math.inf

    @property
    def next_clock_ms(self) -> float:
        """The same by the clock. `advance` compares it with the `clock_ms` of the task."""
        return math.inf

    async def advance(self, now_ms: int) -> bool:
        """Do what is due at this stream time. Returns True if there is more: it follows after a commit."""
        return False

    async def forward(self, records: Records) -> None:
        """Pass records to the next operators."""
        if records.keys:
            for each in self.next:
                await each(records)


class Transform(Operator):
    """Forwards what a function makes of the records. It has no state."""

    def __init__(self, function: Callable[[Records], Records]) -> None:
        super().__init__()
        self._function = function

    async def process(self, records: Records) -> None:
        await self.forward(self._function(records))
