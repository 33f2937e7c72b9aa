"""The operators of one task, connected as their nodes are."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from typing import TYPE_CHECKING

from redbroker.streams.operators.sink import Sink
from redbroker.streams.operators.stream_join import StreamJoin
from redbroker.streams.tasks.mixed import Mixed

if TYPE_CHECKING:
    from redbroker.streams.context import TaskContext
    from redbroker.streams.operator import Operator
    from redbroker.streams.records import Records
    from redbroker.streams.tasks.left_out import LeftOut
    from redbroker.streams.topology import Subtopology


Process = Callable[["Records"], Awaitable[None]]


class Pipeline:
    """The operators of a task.

    sources    the operators that get the records of each topic
    sinks      how far the records for each internal topic can be behind the stream time, in ms
    mixed      processes all topics and branches together, if that is possible
    idle_ms    after so long without records, the stream time goes on with the clock; infinite if no operator needs it
    """

    def __init__(self, subtopology: Subtopology, task: TaskContext) -> None:
        self._task = task
        self._delays: dict[Operator, int] = {}  # how far its records can be behind the stream time
        self.sinks: dict[str, int] = {}
        built = {}
        delayed: set[Operator] = set()  # their records come after later ones, and no store has seen that order
        least: dict[Operator, int] = {}  # the delay of its promptest records: pairs of a join have none
        for node in subtopology.nodes:
            operator = built[node] = node.make(task)
            before = [built[parent] for parent in node.parents]
            for parent, port in zip(before, node.ports, strict=False):
                parent.next.append(_counted(getattr(operator, port), node.name, task))
            self._delays[operator] = max((self._delays[each] + each.delay_ms for each in before), default=0)
            least[operator] = min(
                (least[each] + (0 if isinstance(each, StreamJoin) else each.delay_ms) for each in before), default=0
            )
            if operator.delay_ms or (not node.stores and not delayed.isdisjoint(before)):
                delayed.add(operator)
            if isinstance(operator, Sink) and operator.internal and node.topic is not None:
                self.sinks[node.topic] = self._delays[operator]
                # Windows need delayed results at their own time. Version 0.7 would drop them as late at another one.
                needs_time = operator in delayed or (node.feeds_windows and self._delays[operator] > 0)
                operator.keeps_order = not needs_time
                operator.ahead_ms = self._delays[operator] - least[operator] if node.feeds_windows else 0
        task.left_out.watch(built)
        self.sources = {source.topic: built[source.node] for source in subtopology.sources}
        self.mixed = Mixed.find(subtopology, built, task)
        self.idle_ms = min((node.idle_ms for node in subtopology.nodes if node.idle_ms is not None), default=math.inf)

    @property
    def next_ms(self) -> float:
        """Nothing is due before this stream time."""
        return min(operator.next_ms + delay for operator, delay in self._delays.items())

    @property
    def next_clock_ms(self) -> float:
        """Nothing is due before this time of the clock."""
        return min(operator.next_clock_ms for operator in self._delays)

    async def advance(self, now_ms: int, results: LeftOut | None = None) -> bool:
        """Do what is due. Returns True if there may be more: it follows after a commit.

        The operators after one that has more must wait, because they do not have all records of this time yet.
        `results` are passed on one by one.
        """
        for operator, delay in self._delays.items():  # in the order of the topology
            if operator.next_ms > now_ms - delay and operator.next_clock_ms > self._task.clock_ms:
                continue
            with nullcontext() if results is None else results.of(operator):
                if await operator.advance(now_ms - delay):
                    return True
        return False


def _counted(process: Process, name: str, task: TaskContext) -> Process:
    """The same method, which also counts the records."""
    counts = task.counts
    batch = task.batch

    async def count(records: Records) -> None:
        batch.expect(name, len(records.keys))
        counts.add(name, "records", len(records.keys))
        await process(records)

    return count
