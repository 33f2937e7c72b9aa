"""A topic whose times are in its values (`timestamp=`), and its tombstones, which have no such time.

written   15:00   15:05   15:20        Among the records of other topics, a tombstone has its turn when it was written,
time      12:00   None    12:20        but not after the next record of its own topic. There it gets the stream time
turn              12:20                (decoding.py). So it closes no windows, and makes no record late.
"""

from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING

from redbroker.features.streams.run.tasks.inputs import Input

if TYPE_CHECKING:
    from redbroker.base.types import ConsumerRecord
    from redbroker.features.streams.plan.nodes import Source
    from redbroker.features.streams.run.operator import Operator

NO_VALUES = None, b"null"
"""The values that are decoded to None."""


class TimedInput(Input):
    """An input with a `timestamp=` function. It finds the turns of tombstones that this function cannot read.

    at_end   returns whether all records of a topic were read
    """

    __slots__ = ("_at_end", "_last_tombstones", "_turns_ms")

    def __init__(
        self, source: Source, operator: Operator, offset: int | None, one_by_one: bool, at_end: Callable[[str], bool]
    ) -> None:
        super().__init__(source, operator, offset, one_by_one)
        self._at_end = at_end
        # Both are by offset, for the tombstones that are not done.
        self._turns_ms: dict[int, int] = {}
        self._last_tombstones: dict[int, int] = {}  # when those were written that no record with a value follows yet

    def get_time_ms(self, record: ConsumerRecord) -> int:
        """Return the time that `timestamp=` finds in a record, or the turn of a tombstone, or else -1."""
        time_ms = Input.get_time_ms(self, record)
        if time_ms >= 0:
            return time_ms
        # If the next record is still to be read, it may be earlier than those of other topics. They must not pass it.
        if record.offset in self._last_tombstones and self._at_end(self.source.topic):
            return self._last_tombstones[record.offset]
        return self._turns_ms.get(record.offset, -1)

    def get_event_ms(self, record: ConsumerRecord) -> int:
        """Return the time that the partition has passed with a record. The turn of a tombstone says nothing of it."""
        return -1 if record.value in NO_VALUES else super().get_event_ms(record)

    def add(self, records: Sequence[ConsumerRecord]) -> None:
        """Add records that were read, and find the turns of the tombstones before them."""
        super().add(records)
        values = list(map(attrgetter("value"), records))
        if not self._last_tombstones and not any(value in values for value in NO_VALUES):
            return
        for record in records:
            if record.value in NO_VALUES:
                self._last_tombstones[record.offset] = record.timestamp_ms
            elif self._last_tombstones:
                following_ms = Input.get_time_ms(self, record)
                for offset, written_ms in self._last_tombstones.items():
                    self._turns_ms[offset] = min(written_ms, following_ms)
                self._last_tombstones.clear()

    def mark_done(self, records: Sequence[ConsumerRecord]) -> None:
        """Move the offset past `records`, and forget their turns."""
        super().mark_done(records)
        if self._turns_ms or self._last_tombstones:
            for record in records:
                self._turns_ms.pop(record.offset, None)
                self._last_tombstones.pop(record.offset, None)
