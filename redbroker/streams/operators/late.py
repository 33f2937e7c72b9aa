"""What happens to records that are too late for a window."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.base.units import counted
from redbroker.streams.operators.sink import Sink
from redbroker.streams.records import Records
from redbroker.streams.timestamps import time_text

if TYPE_CHECKING:
    from redbroker.streams.context import TaskContext
    from redbroker.streams.operators.aggregation import Aggregation


def count_late(task: TaskContext, operation: str, records: Records, late: Sequence[bool]) -> None:
    """Count the records that are `late`, and log the first of them with what has made it so."""
    if not any(late):
        return
    place = late.index(True)
    count = sum(late)
    now_ms = records.now_ms[place]
    task.counts.add(operation, "late", count)
    task.counts.warn(
        ("late", operation),
        "%s came too late for %s in partition %d. The first has the time %s, and the stream time was moved to %s by %s."
        " Fix: correct the clock of its producer, or allow more time with grace= or history=.",
        counted(count, "record"),
        operation,
        task.partition,
        time_text(records.times_ms[place]),
        time_text(now_ms),
        task.time.cause(now_ms) or "a record with that time",
    )


class LateRecords:
    """Counts late records, and sends them to the topic for them, if there is one."""

    def __init__(self, task: TaskContext, of: Aggregation) -> None:
        self._task = task
        self._operation = of.store
        self._sink = None if of.late is None else Sink(task, of.late, of.key.for_others(), of.value.for_others())

    async def add(self, records: Records, late: Sequence[bool]) -> None:
        """Add the records that are `late`, unchanged."""
        count_late(self._task, self._operation, records, late)
        if self._sink is not None:
            await self._sink.process(records.where(late))
