"""The operators of one task, connected as their nodes are."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from typing import TYPE_CHECKING

from redbroker.streams.operators.sink import Sink
from redbroker.streams.operators.stream_join import StreamJoin
from redbroker.streams.tasks.mixed import MixedBatches

if TYPE_CHECKING:
    from redbroker.streams.context import TaskContext
    from redbroker.streams.operator import Operator
    from redbroker.streams.records import Records
    from redbroker.streams.tasks.left_out import LeftOut
    from redbroker.streams.topology import Subtopology


Process = Callable[["Records"], Awaitable[None]]


class Pipeline:
    """The operators of a task.

    sources       the operators that get the records of each topic
    sink_delays   how far the records for each internal topic can be behind the stream time, in ms
    mixed         processes all topics and branches together, if that is possible
    idle_ms       after so long without records, the stream time goes on with the clock; infinite if no operator needs
                  it
    """

    def __init__(self, subtopology: Subtopology, task: TaskContext) -> None:
        """Create and connect the operators, and work out how far the records of each can be behind the stream time."""
        self._task = task
        self._delays: dict[Operator, int] = {}  # how far its records can be behind the stream time
        self.sink_delays: dict[str, int] = {}
        operators = {}
        # Operators whose results can follow results with later times, and have not passed a store since that delay.
        delayed: set[Operator] = set()
        min_delays: dict[Operator, int] = {}  # the smallest delay of its records: a join sends pairs at once
        for node in subtopology.nodes:
            operator = node.make(task)
            operators[node] = operator
            parents = [operators[parent] for parent in node.parents]
            for parent, port in zip(parents, node.ports, strict=False):
                parent.next.append(_wrap_with_counting(getattr(operator, port), node.name, task))
            self._delays[operator] = max((self._delays[parent] + parent.delay_ms for parent in parents), default=0)
            min_delays[operator] = min((min_delays[parent] + _get_min_delay(parent) for parent in parents), default=0)
            if operator.delay_ms or (not node.stores and not delayed.isdisjoint(parents)):
                delayed.add(operator)
            if isinstance(operator, Sink) and operator.internal and node.topic is not None:
                self.sink_delays[node.topic] = self._delays[operator]
                # The reader must sort delayed results by their own time, not by the order of sending: windows need
                # them at that time, and version 0.7 would otherwise drop them as late.
                needs_time = operator in delayed or (node.feeds_windows and self._delays[operator] > 0)
                operator.keeps_order = not needs_time
                operator.ahead_ms = self._delays[operator] - min_delays[operator] if node.feeds_windows else 0
        task.left_out.install_guards(operators)
        self.sources = {source.topic: operators[source.node] for source in subtopology.sources}
        self.mixed = MixedBatches.create_if_possible(subtopology, operators, task)
        self.idle_ms = min((node.idle_ms for node in subtopology.nodes if node.idle_ms is not None), default=math.inf)

    @property
    def next_due_ms(self) -> float:
        """The stream time before which no operator has work."""
        return min(operator.next_due_ms + delay for operator, delay in self._delays.items())

    @property
    def next_due_clock_ms(self) -> float:
        """The time of the clock before which no operator has work."""
        return min(operator.next_due_clock_ms for operator in self._delays)

    async def advance(self, now_ms: int, left_out: LeftOut | None = None) -> bool:
        """Let each operator do what is due at this stream time, such as closing windows and calling timers.

        Return True as soon as an operator may have more to do. The caller then commits, and calls this again. The
        operators after that one must wait, because they do not have all records of this time yet.

        With `left_out`, results are passed on one by one, without those that have failed.
        """
        for operator, delay in self._delays.items():  # in the order of the topology
            if operator.next_due_ms > now_ms - delay and operator.next_due_clock_ms > self._task.clock_ms:
                continue
            with nullcontext() if left_out is None else left_out.guard_temporarily(operator):
                if await operator.advance(now_ms - delay):
                    return True
        return False


def _wrap_with_counting(process: Process, name: str, task: TaskContext) -> Process:
    """Wrap a method of the operator `name`, so that its records are counted, for metrics and the batch size."""
    counts = task.counts
    batch = task.batch

    async def count_and_process(records: Records) -> None:
        batch.expect_results(name, len(records.keys))
        counts.add(name, "records", len(records.keys))
        await process(records)

    return count_and_process


def _get_min_delay(operator: Operator) -> int:
    """Return the smallest delay, in stream time, between an operator's input and its results.

    A join of streams delays only records without a partner, and forwards pairs at once.
    """
    return 0 if isinstance(operator, StreamJoin) else operator.delay_ms
