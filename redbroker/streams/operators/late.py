"""What happens to records that are too late for a window."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.streams.operators.sink import Sink
from redbroker.streams.records import Records

if TYPE_CHECKING:
    from redbroker.streams.context import TaskContext
    from redbroker.streams.operators.aggregation import Aggregation


class LateRecords:
    """Counts late records, and sends them to the topic for them, if there is one."""

    def __init__(self, task: TaskContext, of: Aggregation) -> None:
        self._counts, self._operation = task.counts, of.store
        self._sink = None if of.late is None else Sink(task, of.late, of.key.for_others(), of.value.for_others())

    async def add(self, records: Records, late: Sequence[bool]) -> None:
        """Add the records that are `late`, unchanged."""
        self._counts.add(self._operation, "late", sum(late))
        if self._sink is not None:
            await self._sink.process(records.where(late))
