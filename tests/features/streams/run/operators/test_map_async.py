"""The calls of `map_async` run together, and fail together."""

import pytest

from redbroker.features.streams.plan.graph import Graph
from redbroker.features.streams.plan.nodes import Node
from redbroker.features.streams.plan.plan import Plan
from redbroker.features.streams.run.counts import Counts
from redbroker.features.streams.run.operator import Operator
from redbroker.features.streams.run.operators.map_async import MapAsync
from redbroker.features.streams.run.tombstones import NoneGuard, NoneRule
from redbroker.features.streams.state.records import Records


async def test_the_error_of_a_call_is_raised_as_it_is() -> None:
    async def invert(key: str, value: int) -> float:
        return 1 / value

    records = Records.from_rows([("a", value, 0, (), 0) for value in (1, 0, 2)])
    node = Node("invert", "map_async", parents=(), make=lambda task: Operator())
    guard = NoneGuard(NoneRule(invert), Plan.from_graph(Graph([node])), "invert", Counts())
    with pytest.raises(ZeroDivisionError):
        await MapAsync(invert, concurrency=2, guard=guard).process(records)
