"""Batches of two topics, for joins that get the records of both and nothing else.

orders    3     5 6      9        The order of time changes the topic with almost each record. In batches of one
payments     4      7 8           topic, most would have one record. So the join gets 3 4 5 6 7 8 9 together.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from redbroker.streams.operators.stream_join import StreamJoin
from redbroker.streams.records import Records

if TYPE_CHECKING:
    from redbroker.streams.counts import Counts
    from redbroker.streams.operator import Operator
    from redbroker.streams.tasks.inputs import Run
    from redbroker.streams.topology import Node, Subtopology


class Mixed:
    """The join of a task whose topics have no other operation."""

    def __init__(self, node: Node, join: StreamJoin, ports: Mapping[Node, str], counts: Counts) -> None:
        self._name, self._join, self._ports, self._counts = node.name, join, ports, counts

    @classmethod
    def find(cls, subtopology: Subtopology, operators: Mapping[Node, Operator], counts: Counts) -> Mixed | None:
        """The join, if the topology has this form."""
        sources = {source.node for source in subtopology.sources}
        behind = [
            node for node in subtopology.nodes if any(source.node in node.parents for source in subtopology.sources)
        ]
        kinds = {source.internal for source in subtopology.sources}
        if len(behind) != 1 or len(sources) != 2 or len(kinds) != 1 or set(behind[0].parents) != sources:
            return None
        join = operators[behind[0]]
        ports = dict(zip(behind[0].parents, behind[0].ports, strict=True))
        return cls(behind[0], join, ports, counts) if isinstance(join, StreamJoin) else None

    async def process(self, runs: Sequence[Run], batch: Records) -> None:
        """Process all records as one batch. `runs` has their topics."""
        self._counts.add(self._name, "records", len(batch.keys))
        await self._join.process_mixed([self._ports[each.source.node] for each, some in runs for _ in some], batch)
