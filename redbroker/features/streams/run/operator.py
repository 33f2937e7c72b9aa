"""What every operator has in common. An operator is one node of the topology in one task."""

import math
from collections.abc import Awaitable, Callable, Sequence

from redbroker.features.streams.state.records import Records


class Operator:
    """Receives batches of records, and forwards its results to the next operators.

    next                the methods of the next operators that receive the results
    has_delayed_input   records can still come that are older than the stream time at the current one (`delays.py`)
    floor_ms            a record with an earlier stream time finds the windows closed that are closed at this one. It
                        is -1 unless the grace or the delay of the operator has grown (`tasks/graces.py`)
    """

    has_delayed_input = False
    convert_results: Callable[[Records], Records] | None = None
    """Converts what the operator forwards, if its state is more than the application sees: see `summaries.py`."""
    floor_ms = -1

    def __init__(self) -> None:
        self.next: list[Callable[[Records], Awaitable[None]]] = []

    async def process(self, records: Records) -> None:
        """Process a batch in order. This base class forwards it unchanged."""
        await self.forward(records)

    @property
    def next_due_ms(self) -> float:
        """The earliest stream time at which `advance` may have work.

        Infinity means that nothing is due. Minus infinity means that `advance` must run before the next record.
        """
        return math.inf

    @property
    def next_result_ms(self) -> float:
        """Like `next_due_ms`, but without work that has no results. Other tasks do not wait for such work."""
        return self.next_due_ms

    @property
    def next_due_clock_ms(self) -> float:
        """The earliest wall-clock time at which `advance_by_clock` may have work; infinite if there is none.

        It is compared with the task's `clock_ms`, and not with the stream time.
        """
        return math.inf

    async def advance(self, now_ms: int) -> bool:
        """Do the work that is due at the watermark `now_ms`, such as closing windows or firing timers.

        Return True if some of it is left. The task then commits, and calls this again.
        """
        return False

    async def advance_by_clock(self) -> bool:
        """Do the work that is due at the task's `clock_ms`. Return True if some of it may be left."""
        return False

    async def keep_closed(self, floor_ms: int, raised_ms: int) -> None:
        """Set the floor, before the first record. The grace has grown by `raised_ms` since the last commit."""
        self.floor_ms = floor_ms

    def apply_floor(self, now_ms: Sequence[int]) -> Sequence[int]:
        """Return the stream times that decide which windows are closed for records with the stream times `now_ms`."""
        if self.floor_ms < 0 or min(now_ms, default=self.floor_ms) >= self.floor_ms:
            return now_ms
        return [max(stream_ms, self.floor_ms) for stream_ms in now_ms]

    async def forward(self, records: Records) -> None:
        """Pass records to each of the next operators. An empty batch is not passed on."""
        if self.convert_results is not None:
            records = self.convert_results(records)
        if records.keys:
            for process_next in self.next:
                await process_next(records)


class Transform(Operator):
    """Forwards what a function makes of the records. It has no state."""

    def __init__(self, function: Callable[[Records], Records]) -> None:
        super().__init__()
        self._function = function

    async def process(self, records: Records) -> None:
        await self.forward(self._function(records))
