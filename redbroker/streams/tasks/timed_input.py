"""A topic whose times are in its values (`timestamp=`), and the times of its records that have no value.

written   15:00   15:05   15:20        Such a record is as long after the record before it as it was written
time      12:00   None    12:20        after it. Its own timestamp would be hours ahead if old data is loaded,
gets              12:05                and would make the next records late.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter
from typing import TYPE_CHECKING

from redbroker.streams.tasks.inputs import Input

if TYPE_CHECKING:
    from redbroker.base.types import ConsumerRecord
    from redbroker.streams.nodes import Source
    from redbroker.streams.operator import Operator

NO_VALUES = None, b"null"
"""The values that are decoded to None."""


class TimedInput(Input):
    """An input with a `timestamp=` function. It estimates the times of tombstones that this function cannot read."""

    __slots__ = ("_estimates_ms", "_previous")

    def __init__(self, source: Source, operator: Operator, offset: int | None, one_by_one: bool = False) -> None:
        super().__init__(source, operator, offset, one_by_one)
        self._estimates_ms: dict[int, int] = {}  # by offset, for the tombstones that are not done
        self._previous: ConsumerRecord | None = None  # the last record with a value

    def get_time_ms(self, record: ConsumerRecord) -> int:
        """Return the time that `timestamp=` finds in a record, or the estimate for a tombstone, or else -1."""
        time_ms = Input.get_time_ms(self, record)
        return time_ms if time_ms >= 0 else self._estimates_ms.get(record.offset, -1)

    def add(self, records: Sequence[ConsumerRecord]) -> None:
        """Add records that were read, and estimate the times of the tombstones among them."""
        super().add(records)
        values = list(map(attrgetter("value"), records))
        if not any(value in values for value in NO_VALUES):
            self._previous = records[-1]
            return
        tombstones: list[ConsumerRecord] = []
        for record in records:
            if record.value in NO_VALUES:
                tombstones.append(record)
                continue
            if tombstones:
                self._estimate(tombstones, following=record)
                tombstones = []
            self._previous = record
        self._estimate(tombstones, following=None)

    def _estimate(self, tombstones: Sequence[ConsumerRecord], following: ConsumerRecord | None) -> None:
        """Note the times of consecutive tombstones. None of them is after the `following` record, if that was read.

        At the start of a task, the record before them is unknown. Then they are measured from the following one.
        """
        reference = self._previous or following
        reference_ms = -1 if reference is None else Input.get_time_ms(self, reference)
        if reference is None or reference_ms < 0:
            return
        following_ms = -1 if following is None else Input.get_time_ms(self, following)
        for tombstone in tombstones:
            time_ms = reference_ms + tombstone.timestamp_ms - reference.timestamp_ms
            if following_ms >= 0:
                time_ms = min(time_ms, following_ms)
            self._estimates_ms[tombstone.offset] = max(0, time_ms)

    def mark_done(self, records: Sequence[ConsumerRecord]) -> None:
        """Move the offset past `records`, and forget their estimates."""
        super().mark_done(records)
        if self._estimates_ms:
            for record in records:
                self._estimates_ms.pop(record.offset, None)
