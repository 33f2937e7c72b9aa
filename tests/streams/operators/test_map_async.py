"""The calls of `map_async` run together, and fail together."""

from __future__ import annotations

import pytest

from redbroker.streams.counts import Counts
from redbroker.streams.nodes import Node
from redbroker.streams.operator import Operator
from redbroker.streams.operators.map_async import MapAsync
from redbroker.streams.records import Records
from redbroker.streams.tombstones import NoneGuard, NoneRule
from redbroker.streams.topology import Topology


async def test_the_error_of_a_call_is_raised_as_it_is() -> None:
    async def invert(key: str, value: int) -> float:
        return 1 / value

    records = Records.from_rows([("a", value, 0, (), 0) for value in (1, 0, 2)])
    node = Node("invert", "map_async", parents=(), make=lambda task: Operator())
    guard = NoneGuard(NoneRule(Topology(), invert), node, Counts())
    with pytest.raises(ZeroDivisionError):
        await MapAsync(invert, concurrency=2, guard=guard).process(records)
