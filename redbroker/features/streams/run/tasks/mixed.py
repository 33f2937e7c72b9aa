"""Batches of several topics, or of one whose records meet themselves. The results are those of one record at a time.

orders    3     5 6      9        The order of time changes the topic with almost each record. In batches of one
payments     4      7 8           topic, most would have one record. So each operator gets all its records together.

Each record has a position: when it would be processed, one by one. Its results have the same position, or one just
after it if an operation has several next ones. Where branches meet, records are sorted by position, and joins read
tables as they were there (`state/stores/journal.py`).
"""

import math
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from redbroker.features.streams.run.operator import Operator, Transform
from redbroker.features.streams.run.operators.aggregate import Aggregate
from redbroker.features.streams.run.operators.branch import Branch
from redbroker.features.streams.run.operators.diamond_join import DiamondJoin
from redbroker.features.streams.run.operators.map_async import MapAsync
from redbroker.features.streams.run.operators.replacing import Replacing
from redbroker.features.streams.run.operators.stream_join import StreamJoin
from redbroker.features.streams.run.operators.table_aggregate import TableAggregate
from redbroker.features.streams.run.operators.table_join import TableJoin
from redbroker.features.streams.run.operators.table_lookup import TableLookup
from redbroker.features.streams.run.operators.table_source import TableSource
from redbroker.features.streams.run.operators.time_windows import (
    FinalTimeWindows,
    TimeWindowAggregate,
    TimeWindowUpdates,
)
from redbroker.features.streams.run.tasks.forks import Link, plan_links
from redbroker.features.streams.state.records import Records
from redbroker.features.streams.state.stores.journal import Journal, JournalView, assign_positions, get_positions

if TYPE_CHECKING:
    from redbroker.features.streams.plan.nodes import Node, Subtopology
    from redbroker.features.streams.run.context import TaskContext
    from redbroker.features.streams.run.tasks.inputs import Input
    from redbroker.features.streams.state.stores.view import View


TABLE_OPERATORS = (Aggregate, TableAggregate, TableSource, TimeWindowUpdates)
"""They store one value for each result, in the same order."""
POSITION_KEEPING_OPERATORS = (
    *TABLE_OPERATORS,
    Operator,
    Transform,
    Branch,
    MapAsync,
    TableJoin,
    DiamondJoin,
    TableLookup,
    FinalTimeWindows,
)
"""Each result of a batch has the headers of its record, and so its position."""
PortRecords = tuple[str, Records]
"""Records, and the method of the operator that gets them."""


class Edge(NamedTuple):
    """Where results go: over `link`, with `shift` added to their positions."""

    link: Link
    shift: int


class MixedBatches:
    """Runs the operators of a task up to where its branches meet, with all topics in one batch.

    The operators after that get ordinary batches. `windows` are the time windows before branches meet.
    """

    def __init__(
        self, operators: Mapping[Node, Operator], before_meeting: set[Node], task: TaskContext, *, shares_topic: bool
    ) -> None:
        """Plan the positions of results, and let joins read their tables through a journal.

        before_meeting   the nodes whose results later meet those of another branch
        shares_topic     later branches can send to the same topic
        """
        self._shares_topic = shares_topic
        self._operators = operators
        self._task = task
        self._journal = Journal(task.reads)
        self._edges: dict[Node, list[Edge]] = {}
        # A position says when a record would be processed one by one. Then each child of a node would finish a record
        # before the next child gets it. So each child's positions are shifted by those that earlier children need.
        position_counts = dict.fromkeys(operators, 1)  # how many positions the results of one record need after a node
        links = plan_links(operators, is_in_order=False)
        for node in reversed(list(operators)):
            if node in before_meeting or len(node.parents) > 1:
                self._edges[node] = []
                used_positions = 0
                for link in links[node]:
                    self._edges[node].append(Edge(link, shift=used_positions if node in before_meeting else 0))
                    used_positions += position_counts[link.child]
                position_counts[node] = max(1, used_positions)
            operator = operators[node]
            if isinstance(operator, TableJoin):
                operator.views = [JournalView(view, self._journal) for view in operator.views]
            # A global table is not changed by this task, and a delayed record finds its row by time.
            elif isinstance(operator, TableLookup) and len(node.parents) > 1 and not operator.is_delayed:
                operator.rows = JournalView(cast("View", operator.rows), self._journal)
                operator.store_views = [JournalView(view, self._journal) for view in operator.store_views]
        self._positions_per_record = max(position_counts.values())
        early_operators = [operators[node] for node in before_meeting]
        self.windows = [operator.windows for operator in early_operators if isinstance(operator, TimeWindowAggregate)]

    @classmethod
    def create_if_possible(
        cls, subtopology: Subtopology, operators: Mapping[Node, Operator], task: TaskContext
    ) -> MixedBatches | None:
        """Return a `MixedBatches` for a task, or None if its topics cannot be processed together in one batch.

        That is so if no branches meet (no node has several parents), or if an operator up to that point needs records
        one by one, or if records could reach an output topic in another order than one by one.
        """
        before_meeting: set[Node] = set()
        for node in reversed(subtopology.nodes):
            operator = operators[node]
            if node in before_meeting or len(node.parents) > 1:
                before_meeting.update(node.parents)
                # An outer join (it has a delay) makes results from timers. These have no position in the batch, so they
                # cannot be merged with another branch later.
                is_usable_join = isinstance(operator, StreamJoin) and not (node.delay and node in before_meeting)
                if not is_usable_join and not _keeps_positions(operator):
                    return None
        if not before_meeting:
            return None
        nodes = subtopology.nodes
        output_topics = [node.topic for node in nodes if node.parents and (node.topic or node.operation == "sink")]
        # None is a sink that chooses the topic for each record, so it can choose that of another sink.
        may_repeat_topic = None in output_topics or len(set(output_topics)) < len(output_topics)
        shares_topic = len(output_topics) > 1 and may_repeat_topic
        if shares_topic:  # then the records must reach that topic in their order
            # The first nodes after the branches have met.
            first_after = {
                node for node in nodes if node not in before_meeting and not before_meeting.isdisjoint(node.parents)
            }
            if len(first_after) > 1 or any(node.topic and node.parents for node in before_meeting | first_after):
                return None
        return cls(operators, before_meeting, task, shares_topic=shares_topic)

    def find_chunk_end(self, now_ms: Sequence[int], start: int, next_due_ms: float) -> int:
        """Return the index of the first record after `start` before which a window can close, or the record count.

        Other branches could notice that, so a mixed batch ends there. `now_ms` has the stream time at each record, and
        `next_due_ms` is when the task's operators have work next.
        """
        if not self.windows:
            return len(now_ms)
        cap_due_time = self._task.time.cap_due_time
        until_ms = next_due_ms
        for windows in self.windows:  # the chunk itself can open a window
            earliest_accepted_ms = max(0, cap_due_time(now_ms[start]) - windows.grace_ms)
            starts, _ = windows.starts([earliest_accepted_ms])
            first_end_ms = min(map(windows.end_ms, starts), default=-math.inf)
            until_ms = min(until_ms, first_end_ms + windows.grace_ms)
        for index in range(start + 1, len(now_ms)):
            if now_ms[index] >= until_ms and cap_due_time(now_ms[index]) >= until_ms:
                return index
        return len(now_ms)

    async def process(self, order: Sequence[Input], batch: Records) -> None:
        """Process records of several topics as one batch, operator by operator.

        `order` has the input of each record. Each record gets a position: when it would be processed one by one. Its
        results keep this order where branches meet. `step` leaves room between records for the results of each branch.
        """
        waiting: defaultdict[Node, list[PortRecords]] = defaultdict(list)
        step = self._positions_per_record
        batch = assign_positions(batch, range(0, len(order) * step, step))
        for task_input in set(order):
            is_from_input = [record_input is task_input for record_input in order]
            waiting[task_input.source.node].append(("process", batch.select_where(is_from_input)))
        final_calls: list[tuple[Callable[[Records], Awaitable[None]], Records]] = []  # after the branches have met
        try:
            for node, operator in self._operators.items():  # in the order of the topology
                arrivals = waiting.pop(node, None)
                if not arrivals:
                    continue
                if node in self._edges:  # before the branches meet, or where they do
                    await self._run_operator(node, operator, arrivals, waiting)
                else:
                    records, _ = merge_by_position(arrivals)
                    records = records._replace(headers=[*map(tuple, records.headers)])  # without positions
                    port, _ = arrivals[0]
                    final_calls.append((getattr(operator, port), records))
            # If the branches send to one topic, they take turns with each record.
            chunks_by_call = [
                records.split_into_single() if self._shares_topic else [records] for _, records in final_calls
            ]
            for turn in zip(*chunks_by_call, strict=True):
                for (process, _), records in zip(final_calls, turn, strict=True):
                    await process(records)
        finally:
            self._journal.positions = []
            self._journal.written = []

    async def _run_operator(
        self, node: Node, operator: Operator, arrivals: list[PortRecords], waiting: dict[Node, list[PortRecords]]
    ) -> None:
        """Let an operator process the records that have arrived for it, and put its results into `waiting`.

        For this, its next operators are temporarily replaced by collectors. The writes of a table are recorded in the
        journal, so that joins can read the table as it was at each record. A port is the name of an operator's method.
        """

        def make_collector(edge: Edge) -> Callable[[Records], Awaitable[None]]:
            async def collect(records: Records) -> None:
                self._task.batch.expect_results(edge.link.child.name, len(records.keys))
                self._task.counts.add(edge.link.child.name, "records", len(records.keys))
                self._journal.record_writes(records)
                if shift := edge.shift:
                    records = assign_positions(records, [position + shift for position in get_positions(records)])
                waiting[edge.link.child].append((edge.link.port, edge.link.copy(records)))

            return collect

        original_next = operator.next
        operator.next = [make_collector(edge) for edge in self._edges[node]]
        left_out_rows = self._task.left_out.rows
        if node.row_serdes and left_out_rows.are_possible:
            operator.next.append(partial(left_out_rows.fail_if_left_out, node))
        try:
            if isinstance(operator, StreamJoin) and len(node.parents) > 1:
                records, ports = merge_by_position(arrivals)
                await operator.process_mixed(ports, records)
                return
            if isinstance(operator, DiamondJoin):
                await self._run_diamond_join(operator, arrivals)
                return
            if isinstance(operator, TableLookup):
                await _run_lookup(operator, arrivals)
                return
            for port in dict.fromkeys(port for port, _ in arrivals):
                # A list makes the stores record their writes in it, and None switches that off.
                self._task.reads.written = [] if isinstance(_unwrap(operator), TABLE_OPERATORS) else None
                records, _ = merge_by_position([arrival for arrival in arrivals if arrival[0] == port])
                await getattr(operator, port)(records)
        finally:
            operator.next = original_next
            self._task.reads.written = None

    async def _run_diamond_join(self, join: DiamondJoin, arrivals: list[PortRecords]) -> None:
        """Let a join process the changes of both its sides together, each with the record that has caused it.

        The results of a record have the position of its last change. A table that has not changed is read as it is
        after the whole record: before that, it can be half changed.
        """
        changes, ports = merge_by_position(arrivals)
        step = self._positions_per_record
        positions = get_positions(changes)
        causes = [position // step for position in positions]
        last_positions = dict(zip(causes, positions, strict=True))
        changes = assign_positions(changes, [last_positions[cause] for cause in causes])
        lookups = assign_positions(changes, [(cause + 1) * step - 1 for cause in causes])
        await join.join_together(ports, changes, causes, lookups)


async def _run_lookup(lookup: TableLookup, arrivals: list[PortRecords]) -> None:
    """Give a lookup the changes of its table and then its records, and check the order in which they have come."""
    for port, changes in arrivals:
        if port == "ignore":
            await lookup.ignore(changes)
    stream_arrivals = [(port, records) for port, records in arrivals if port == "process"]
    if not stream_arrivals:
        return
    records, _ = merge_by_position(stream_arrivals)
    await lookup.process(records)
    if lookup.missed is not None and not lookup.is_delayed:  # a delayed record has seen all changes of the batch
        lookup.missed.check_mixed_batch()


def _unwrap(operator: Operator) -> Operator:
    """Return the operator that makes the results of a node."""
    return operator.wrapped if isinstance(operator, Replacing) else operator


def _keeps_positions(operator: Operator) -> bool:
    """Return whether an operator has the same results in a mixed batch as one by one, each with its position."""
    # The journal knows no earlier rows, which a record that is out of order gets if they are kept for others.
    if (
        isinstance(operator, TableLookup)
        and not operator.is_delayed
        and any(view.horizon for view in operator.store_views)
    ):
        return False
    return type(_unwrap(operator)) in POSITION_KEEPING_OPERATORS


def merge_by_position(arrivals: Sequence[PortRecords]) -> tuple[Records, list[str]]:
    """Merge several batches into one, in the order of their records' positions. Also return the port of each record."""
    ports: list[str] = []
    for port, records in arrivals:
        ports += [port] * len(records.keys)
    batches = [records for _, records in arrivals]
    if len(batches) == 1:
        return batches[0], ports
    columns: list[Any] = []
    for pieces in zip(*batches, strict=True):
        column = None if None in pieces else list(chain.from_iterable(pieces))  # `old` can be None
        columns.append(column)
    all_records = Records(*columns)
    positions = get_positions(all_records)
    indexes = sorted(range(len(ports)), key=positions.__getitem__)
    return all_records.select_at(indexes), [ports[index] for index in indexes]
