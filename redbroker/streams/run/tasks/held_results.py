"""When a task sends the next result that it holds back for an internal topic. The readers wait for it: senders.py."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING

from redbroker.streams.plan.timing import has_timers
from redbroker.streams.run.operators.sink import Sink

if TYPE_CHECKING:
    from redbroker.streams.plan.nodes import Node
    from redbroker.streams.run.operator import Operator


class HeldResults:
    """The operators of one task that send results to internal topics when the stream time reaches some value."""

    def __init__(self, operators: Mapping[Node, Operator], delays: Mapping[Operator, int]) -> None:
        """`operators` has parents before their children. `delays` says how far each is behind the stream time."""
        self._delays = delays
        self._holders_by_topic: dict[str, set[Operator]] = {}
        holders_by_node: dict[Node, set[Operator]] = {}  # the node's own operator, and those before it
        for node, operator in operators.items():
            holders = {holder for parent in node.parents for holder in holders_by_node[parent]}
            if (node.delay is not None and node.stores) or has_timers(node):
                holders.add(operator)
            holders_by_node[node] = holders
            if isinstance(operator, Sink) and operator.internal and (holders or delays[operator]):
                self._holders_by_topic[operator.topic] = holders

    def compute_due_ms(self) -> dict[str, float]:
        """Return the stream time before which no result is due, for each internal topic that gets delayed results."""
        return {
            topic: min((holder.next_result_ms + self._delays[holder] for holder in holders), default=math.inf)
            for topic, holders in self._holders_by_topic.items()
        }
