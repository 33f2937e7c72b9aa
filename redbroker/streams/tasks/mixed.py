"""Batches of several topics, or of one whose records meet themselves. The results are those of one record at a time.

orders    3     5 6      9        The order of time changes the topic with almost each record. In batches of one
payments     4      7 8           topic, most would have one record. So each operator gets all its records together.

Each record has a place: when it would be processed, one by one. Its results have the same place, or one just after it
if an operation has several next ones. Where branches meet, records are sorted by place, and joins read tables as they
were there (`stores/journal.py`).
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any, cast

from redbroker.streams.operator import Operator, Transform
from redbroker.streams.operators.aggregate import Aggregate
from redbroker.streams.operators.branch import Branch
from redbroker.streams.operators.map_async import MapAsync
from redbroker.streams.operators.stream_join import StreamJoin
from redbroker.streams.operators.table_aggregate import TableAggregate
from redbroker.streams.operators.table_join import TableJoin
from redbroker.streams.operators.table_lookup import TableLookup
from redbroker.streams.operators.table_source import TableSource
from redbroker.streams.operators.time_windows import FinalTimeWindows, TimeWindowAggregate, TimeWindowUpdates
from redbroker.streams.records import Records
from redbroker.streams.stores.journal import Journal, JournalView, placed, places_of

if TYPE_CHECKING:
    from redbroker.streams.context import TaskContext
    from redbroker.streams.stores.view import View
    from redbroker.streams.tasks.inputs import Input
    from redbroker.streams.topology import Node, Subtopology


TABLES = (Aggregate, TableAggregate, TableSource, TimeWindowUpdates)
"""They store one value for each result, in the same order."""
KEEP_PLACES = (*TABLES, Operator, Transform, Branch, MapAsync, TableJoin, TableLookup, FinalTimeWindows)
"""Each result of a batch has the headers of its record, and so its place."""
Part = tuple[str, Records]
"""Records, and the method of the operator that gets them."""


class Mixed:
    """The operators of a task up to where its branches meet. Those after them get ordinary batches."""

    def __init__(
        self, operators: Mapping[Node, Operator], before: set[Node], task: TaskContext, is_shared: bool
    ) -> None:
        """`before`: the nodes whose results meet others. `is_shared`: later branches meet in a topic."""
        self._is_shared = is_shared
        self._operators = operators
        self._task = task
        self._journal = Journal(task.reads)
        self._next: dict[Node, list[tuple[Node, str, int]]] = {}  # node, port, and the distance of its places
        ways = dict.fromkeys(operators, 1)
        for node in reversed(list(operators)):
            if node in before or len(node.parents) > 1:
                self._next[node] = []
                ways[node] = 0
                for other in operators:
                    for port in (port for each, port in zip(other.parents, other.ports, strict=False) if each is node):
                        self._next[node].append((other, port, ways[node] if node in before else 0))
                        ways[node] += ways[other]
                ways[node] = max(1, ways[node])
            if isinstance(join := operators[node], TableJoin):
                join.views = [JournalView(each, self._journal) for each in join.views]
            elif isinstance(join, TableLookup) and len(node.parents) > 1:  # not a global table
                join.rows = JournalView(cast("View", join.rows), self._journal)
        self._ways = max(ways.values())
        self.windows = [each.windows for node in before if isinstance(each := operators[node], TimeWindowAggregate)]

    @classmethod
    def find(cls, subtopology: Subtopology, operators: Mapping[Node, Operator], task: TaskContext) -> Mixed | None:
        """None if no branches meet, or if an operation before that needs records one by one."""
        before: set[Node] = set()
        for node in reversed(subtopology.nodes):
            operator = operators[node]
            if node in before or len(node.parents) > 1:
                before.update(node.parents)
                is_join = isinstance(operator, StreamJoin) and not (operator.delay_ms and node in before)
                if not is_join and type(operator) not in KEEP_PLACES:
                    return None
        topics = [each.topic for each in subtopology.nodes if each.parents and (each.topic or each.operation == "sink")]
        is_shared = len(topics) > 1 and (None in topics or len(set(topics)) < len(topics))  # branches meet in a topic
        last = {each for each in subtopology.nodes if each not in before and not before.isdisjoint(each.parents)}
        if is_shared and (len(last) > 1 or any(each.topic and each.parents for each in before | last)):
            return None
        return cls(operators, before, task, is_shared) if before else None

    def end_of_part(self, now_ms: Sequence[int], first: int, next_ms: float) -> int:
        """Up to which record nothing is due that other branches could notice. `next_ms`: see `Pipeline`."""
        if not self.windows:
            return len(now_ms)
        due_at = self._task.time.due_at
        until_ms = next_ms
        for each in self.windows:  # the part itself can open a window
            starts, _ = each.starts([max(0, due_at(now_ms[first]) - each.grace_ms)])
            until_ms = min(until_ms, min(map(each.end_ms, starts), default=-math.inf) + each.grace_ms)
        later = (at for at in range(first + 1, len(now_ms)) if now_ms[at] >= until_ms <= due_at(now_ms[at]))
        return next(later, len(now_ms))

    async def process(self, order: Sequence[Input], batch: Records) -> None:
        """Process all records as one batch. `order` has the topic of each."""
        waiting: defaultdict[Node, list[Part]] = defaultdict(list)
        batch = placed(batch, range(0, len(order) * self._ways, self._ways))
        for source in set(order):
            waiting[source.source.node].append(("process", batch.where([each is source for each in order])))
        later: list[tuple[Callable[[Records], Awaitable[None]], Records]] = []
        try:
            for node, operator in self._operators.items():  # in the order of the topology
                if parts := waiting.pop(node, None):
                    if node in self._next:
                        await self._collect(node, operator, parts, waiting)
                    else:
                        records, _ = merged(parts)
                        records = records._replace(headers=[*map(tuple, records.headers)])
                        later.append((getattr(operator, parts[0][0]), records))
            for turn in zip(*(each.one_by_one() if self._is_shared else [each] for _, each in later), strict=True):
                for (process, _), records in zip(later, turn, strict=True):
                    await process(records)
        finally:
            self._journal.places = []
            self._journal.written = []

    async def _collect(
        self, node: Node, operator: Operator, parts: list[Part], waiting: dict[Node, list[Part]]
    ) -> None:
        """Let an operator process its records. Its results wait for the next ones."""

        def to(other: Node, port: str, distance: int) -> Callable[[Records], Awaitable[None]]:
            async def keep(records: Records) -> None:
                self._task.batch.expect(other.name, len(records.keys))
                self._task.counts.add(other.name, "records", len(records.keys))
                self._journal.results(records)
                if distance:
                    records = placed(records, [each + distance for each in places_of(records)])
                waiting[other].append((port, records))

            return keep

        before = operator.next
        operator.next = [to(*each) for each in self._next[node]]
        if node.rows and (rows := self._task.left_out.rows).are_possible:
            operator.next.append(partial(rows.expect_none, node))
        try:
            if isinstance(operator, StreamJoin) and len(node.parents) > 1:
                records, ports = merged(parts)
                await operator.process_mixed(ports, records)
                return
            for port in dict.fromkeys(port for port, _ in parts):
                self._task.reads.written = [] if isinstance(operator, TABLES) else None
                await getattr(operator, port)(merged([each for each in parts if each[0] == port])[0])
        finally:
            operator.next = before
            self._task.reads.written = None


def merged(parts: Sequence[Part]) -> tuple[Records, list[str]]:
    """All records in the order of their places, and the port of each."""
    ports = list(chain.from_iterable([port] * len(records.keys) for port, records in parts))
    if len(parts) == 1:
        return parts[0][1], ports
    columns: Any = zip(*(records for _, records in parts), strict=True)
    records = Records(*(None if None in each else list(chain.from_iterable(each)) for each in columns))  # type: ignore[arg-type]
    order = sorted(range(len(ports)), key=places_of(records).__getitem__)
    return records.at(order), [ports[each] for each in order]
