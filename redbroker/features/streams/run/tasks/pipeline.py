"""The operators of one task, connected as their nodes are."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import nullcontext
from functools import partial
from typing import TYPE_CHECKING

from redbroker.features.streams.advice.order_check import AgeCheck, OrderCheck
from redbroker.features.streams.plan.delays import compute_disorder_ms, compute_input_delays
from redbroker.features.streams.plan.groupings import list_groupings
from redbroker.features.streams.plan.lone_timers import find_lone_source
from redbroker.features.streams.plan.nodes import Delay
from redbroker.features.streams.run.operator import Transform
from redbroker.features.streams.run.operators.foreign_key import Referenced
from redbroker.features.streams.run.operators.process import Process as ProcessOperator
from redbroker.features.streams.run.operators.replacing import Replacing
from redbroker.features.streams.run.operators.sink import Sink
from redbroker.features.streams.run.operators.table_join import TableJoin
from redbroker.features.streams.run.tasks.diamonds import connect_diamonds
from redbroker.features.streams.run.tasks.due_order import DueOrder
from redbroker.features.streams.run.tasks.forks import connect_forks
from redbroker.features.streams.run.tasks.graces import Graces
from redbroker.features.streams.run.tasks.held_results import HeldResults
from redbroker.features.streams.run.tasks.mixed import MixedBatches

if TYPE_CHECKING:
    from redbroker.features.streams.plan.nodes import Node, Subtopology
    from redbroker.features.streams.run.context import TaskContext
    from redbroker.features.streams.run.key_examples import KeyExamples
    from redbroker.features.streams.run.operator import Operator
    from redbroker.features.streams.run.tasks.left_out import LeftOut
    from redbroker.features.streams.state.records import Records


Process = Callable[["Records"], Awaitable[None]]
STEPS_MAX = 1_000
"""Due times at which a jump of the stream time stops between two commits."""
STEP_RESULTS_MAX = 10_000
"""Results of all operations together, after which no further step is taken before a commit."""


class Pipeline:
    """The operators of a task.

    sources       the operators that get the records of each topic
    sink_delays   how far the records for each internal topic can be behind the stream time, in ms
    held_results  when the next delayed result for each internal topic is due
    due_order     where a jump of the stream time must stop, so that delayed results keep their order
    mixed         processes all topics and branches together, if that is possible
    idle_ms       after so long without records, the stream time goes on with the clock; infinite if no operator needs
                  it
    """

    def __init__(
        self, subtopology: Subtopology, task: TaskContext, overtakable: Collection[Node], examples: KeyExamples
    ) -> None:
        """Create and connect the operators, and work out how far the records of each can be behind the stream time.

        The operations in `overtakable` count the records that they get out of order.
        """
        self._task = task
        operators = _create_operators(subtopology, task, overtakable, examples)
        self._operators = operators
        self._delays: dict[Operator, int] = {}  # how far the input of each can be behind the stream time, in ms
        self.sink_delays: dict[str, int] = {}
        self._set_delays(operators)
        has_own_time = not all(source.is_awaited for source in subtopology.sources)
        self.held_results = HeldResults(operators, self._delays, has_own_time=has_own_time)
        self.due_order = DueOrder(operators, self._delays)
        self._shared_timers: Collection[ProcessOperator] = ()
        task.left_out.install_guards(operators)
        self.sources = {source.topic: operators[source.node] for source in subtopology.sources}
        has_timed_expiries = any(node.is_timed and node.arguments.get("ttl") for node in operators)
        # Within a mixed batch, no row would expire.
        self.mixed = None if has_timed_expiries else MixedBatches.create_if_possible(subtopology, operators, task)
        self.idle_ms = min((node.idle_ms for node in subtopology.nodes if node.idle_ms is not None), default=math.inf)

    def _set_delays(self, operators: Mapping[Node, Operator]) -> None:
        """Fill `_delays` and `sink_delays`, and configure the sinks of internal topics for these delays.

        `operators` must have parents before their children.
        """
        input_delays = compute_input_delays(operators)
        # The nodes whose results can come after results with later times: each one that holds records back, and those
        # downstream of it, up to but not including the next one with a state store.
        out_of_order: set[Node] = set()
        for node, operator in operators.items():
            delay = input_delays.get(node, Delay())
            self._delays[operator] = delay.max_ms
            operator.has_delayed_input = node in input_delays
            holds_back = bool(node.stores) and node.delay is not None and node.delay.max_ms > 0
            if holds_back or (not out_of_order.isdisjoint(node.parents) and not node.stores):
                out_of_order.add(node)
            if isinstance(operator, Sink) and operator.internal and node.topic is not None:
                self.sink_delays[node.topic] = delay.max_ms
                # The task that reads the topic must sort delayed results by their own time, not by the order of
                # sending. Its windows need them at that time.
                needs_time = node in out_of_order or (node.feeds_windows and delay.max_ms > 0)
                operator.keeps_order = not needs_time
                operator.sends_rows = bool(self._task.references.list_tables(node))
                operator.ahead_ms = compute_disorder_ms(delay) if node.feeds_windows else 0

    def create_graces(self, task_key: bytes, get_commit_number: Callable[[], int]) -> Graces:
        """Return the part of the task's state that keeps the closed windows of these operators closed."""
        return Graces(self._operators, self._delays, self._task.time, task_key, get_commit_number)

    def share_timers(self) -> None:
        """Let the timers that meet no window, join or `ttl` fire by the time of the fastest task (`timer_watch.py`)."""
        self._shared_timers = self.due_order.free_timers
        for operator in self._shared_timers:
            operator.shares_time = True

    @property
    def next_shared_timer_ms(self) -> float:
        """The time before which none of these timers is due."""
        return min((operator.next_due_ms for operator in self._shared_timers), default=math.inf)

    @property
    def next_due_ms(self) -> float:
        """The stream time before which no operator has work."""
        if self._task.time.sharing_ms >= 0:
            return -math.inf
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
        batch = self._task.batch
        result_limit = batch.result_count + STEP_RESULTS_MAX if self.due_order.has_steps else math.inf
        timers_ms = max(now_ms, self._task.time.sharing_ms)
        for _ in range(STEPS_MAX):
            step_ms = self.due_order.find_step_ms(timers_ms if self.due_order.are_steps_free else now_ms)
            if step_ms is None:
                return await self._take_last_step(now_ms, timers_ms, left_out)
            if await self._take_step(step_ms, left_out) or batch.result_count >= result_limit:
                break
        await asyncio.sleep(0)  # within a batch no commit follows, and the event loop must send heartbeats
        return True

    async def _take_step(self, step_ms: int, left_out: LeftOut | None) -> bool:
        """Do the work that is due at a time within a jump. Return True if a commit must come before the rest."""
        for operator, delay in self._delays.items():  # in the order of the topology
            watermark_ms = step_ms - delay
            if operator.next_due_ms > watermark_ms or operator in self.due_order.independent:
                continue
            with nullcontext() if left_out is None else left_out.guard_temporarily(operator):
                may_have_more = await operator.advance(watermark_ms)
            if may_have_more and operator.next_due_ms <= watermark_ms:
                return True
            # Failed results are recognized by their numbers. Those after a failure can differ in the next attempt.
            if left_out is not None and (left_out.results or not left_out.is_complete):
                return True
        return False

    async def _take_last_step(self, now_ms: int, timers_ms: int, left_out: LeftOut | None) -> bool:
        """Do the rest of what is due, also by the clock. Return True as soon as an operator may have more to do.

        The timers that go by the time of the fastest task are due up to `timers_ms`.
        """
        for operator, delay in self._delays.items():  # in the order of the topology
            watermark_ms = timers_ms if operator in self._shared_timers else now_ms - delay
            if operator.next_due_ms > watermark_ms and operator.next_due_clock_ms > self._task.clock_ms:
                continue
            with nullcontext() if left_out is None else left_out.guard_temporarily(operator):
                has_more = await operator.advance(watermark_ms)
                has_more |= await operator.advance_by_clock()
            if has_more:
                return True
        self._task.time.finish_sharing()
        return False


def _create_operators(
    subtopology: Subtopology, task: TaskContext, overtakable: Collection[Node], examples: KeyExamples
) -> dict[Node, Operator]:
    """Create the operator of each node, and connect it to its parents. In the result, parents come first."""
    operators: dict[Node, Operator] = {}
    children: dict[Node, list[Node]] = {node: [] for node in subtopology.nodes}
    groupings = list_groupings(subtopology.plan)
    for node in subtopology.nodes:
        operator = node.make(task)
        if node.operation == "source" and node.delay is not None:
            operator = Transform(partial(_set_back_stream_time, node.delay.max_ms))
        if node in overtakable:  # the method is replaced, because mixed batches call it without the parent
            operator.process = OrderCheck(task, node, operator.process).process  # type: ignore[method-assign]
        elif node.arguments.get("ttl"):
            operator.process = AgeCheck(task, node, operator.process).process  # type: ignore[method-assign]
        for grouping in groupings:
            if grouping.steps[0] is node:
                operator.process = examples.watch(grouping, operator.process)  # type: ignore[method-assign, assignment]
        if isinstance(operator, ProcessOperator):
            operator.lone_source = find_lone_source(node, subtopology)
        if isinstance(operator, Replacing):
            operator.references = task.references.list_tables(node)
        if isinstance(operator, TableJoin | Referenced):
            join = node.stores[0] if node.stores else node.name  # a join by foreign key is named after its store
            operator.count_unmatched = partial(task.counts.add, join, "unmatched")
        operators[node] = operator
        # A port is the name of the operator's method that receives the records of one parent.
        for parent, port in zip(node.parents, node.ports, strict=False):
            if parent.has_only_rows and not node.has_only_rows and node.operation in ("join", "answer"):
                setattr(operator, port, task.references.wrap_changes(parent, getattr(operator, port)))
            operators[parent].next.append(_wrap_with_counting(getattr(operator, port), node.name, task))
            children[parent].append(node)
    connect_forks(operators)
    connect_diamonds(operators, children)
    return operators


def _wrap_with_counting(process: Process, name: str, task: TaskContext) -> Process:
    """Wrap a method of the operator `name`, so that its records are counted, for metrics and the batch size."""
    counts = task.counts
    batch = task.batch

    async def count_and_process(records: Records) -> None:
        batch.expect_results(name, len(records.keys))
        counts.add(name, "records", len(records.keys))
        await process(records)

    return count_and_process


def _set_back_stream_time(delay_ms: int, records: Records) -> Records:
    """Return the records of a delayed topic with the stream time of that topic, which is behind that of the task.

    It is not set back before the time of a record, so that timers still come before the records that follow them.
    """
    now_ms = [
        max(task_ms - delay_ms, min(task_ms, time_ms))
        for task_ms, time_ms in zip(records.now_ms, records.times_ms, strict=True)
    ]
    return records._replace(now_ms=now_ms)
