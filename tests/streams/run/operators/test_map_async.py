"""The calls of `map_async` run together, and fail together."""

from __future__ import annotations

import pytest

from redbroker.streams.plan.graph import Graph
from redbroker.streams.plan.nodes import Node
from redbroker.streams.plan.plan import Plan
from redbroker.streams.run.counts import Counts
from redbroker.streams.run.operator import Operator
from redbroker.streams.run.operators.map_async import MapAsync
from redbroker.streams.run.tombstones import NoneGuard, NoneRule
from redbroker.streams.state.records import Records


async def test_the_error_of_a_call_is_raised_as_it_is() -> None:
    async def invert(key: str, value: int) -> float:
        return 1 / value

    records = Records.from_rows([("a", value, 0, (), 0) for value in (1, 0, 2)])
    node = Node("invert", "map_async", parents=(), make=lambda task: Operator())
    guard = NoneGuard(NoneRule(invert), Plan.from_graph(Graph([node])), "invert", Counts())
    with pytest.raises(ZeroDivisionError):
        await MapAsync(invert, concurrency=2, guard=guard).process(records)
