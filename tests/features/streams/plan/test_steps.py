"""Planning changes nothing that it is given, and the same declaration always has the same plan."""

import random
from collections.abc import Mapping
from dataclasses import FrozenInstanceError, fields, replace
from typing import Any

import pytest

from redbroker import KafkaError, RedBroker
from redbroker.features.streams.declare.topology import find_plan
from redbroker.features.streams.plan.graph import Graph
from redbroker.features.streams.plan.nodes import Node, TableStore
from redbroker.features.streams.plan.plan import Plan
from redbroker.features.streams.plan.steps import adopt_state, make_plan
from redbroker.features.streams.state.description import Application
from tests.features.streams.plan.test_stored_layout import build_table_operations, draw_table_operations
from tests.features.streams.results.drawing import Limits, draw_program
from tests.features.streams.results.memory import create_app
from tests.support.repetitions import seeds


def make_comparable(value: Any) -> Any:
    """Return a deep copy of a field, with names in place of nodes, and without functions: each copy has its own."""
    if isinstance(value, Node):
        return value.name
    if isinstance(value, TableStore):
        return dict(value.delays_ms)
    if isinstance(value, Mapping):
        return {key: make_comparable(item) for key, item in value.items()}
    if isinstance(value, tuple | list):
        return [make_comparable(item) for item in value]
    return "a function" if callable(value) else repr(value)


def take_snapshot(graph: Graph | Plan) -> list[Any]:
    """Return each field of each node and source, also those that are added after this test was written."""
    parts = [*graph.nodes, *graph.sources.values()]
    values = [{field.name: getattr(part, field.name) for field in fields(part)} for part in parts]
    return [make_comparable(graph.internal), list(graph.sources), make_comparable(values)]


def deploy(app: RedBroker, previous: Application) -> Plan:
    return adopt_state(make_plan(app.topology, previous), previous, partition_counts={})


def check_planning(app: RedBroker, previous: Application) -> Application:
    """Check that no other use of the topology changes the plan after `previous`. Return the description to store."""
    declared = take_snapshot(app.topology)
    described = app.topology.describe()
    first = deploy(app, previous.model_copy(deep=True))
    planned = take_snapshot(first)
    deploy(app, first.stored.model_copy(deep=True))  # a restart
    assert app.topology.describe() == described
    second = deploy(app, previous.model_copy(deep=True))
    assert take_snapshot(second) == planned
    assert second.stored == first.stored
    assert take_snapshot(first) == planned
    assert take_snapshot(app.topology) == declared
    return first.stored


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(quick=5, total=100))
def test_planning_leaves_a_drawn_program_as_it_is_declared(seed: int) -> None:
    app = create_app(draw_program(seed, Limits(records=8)))
    check_planning(app, Application(id="drawn"))


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(quick=1, total=20))
def test_planning_after_other_versions_leaves_the_declaration_as_it_is(seed: int) -> None:
    generator = random.Random(seed)
    stored = Application(id="shop")
    for _ in range(3):
        app = build_table_operations(draw_table_operations(generator), has_names=True)
        try:
            deploy(app, stored.model_copy(deep=True))
        except KafkaError:  # this version cannot follow the previous one
            continue
        stored = check_planning(app, stored)
    assert "partners-copy" in stored.stored_as()


async def test_a_start_leaves_the_declaration_as_it_is() -> None:
    app = build_table_operations(["fab+"], has_names=True)
    declared = take_snapshot(app.topology)
    async with app.test():
        assert "partners-copy" in app.topology.stored.stored_as()
        assert find_plan(app.topology) is find_plan(app.topology)
    assert take_snapshot(app.topology) == declared
    app.stream("later").to("seen-later")
    assert "[later] ─► [seen-later]" in str(app.topology.describe())


def test_a_plan_cannot_be_changed_but_returns_a_changed_one() -> None:
    app = RedBroker(application_id="shop")
    app.table("users").to("seen")
    plan = make_plan(app.topology)
    table = plan.get_node("users")
    with pytest.raises(FrozenInstanceError):
        table.is_timed = True
    with pytest.raises(FrozenInstanceError):
        plan.sources["users"].priority = 1
    with pytest.raises(TypeError):
        table.arguments["ttl"] = 1
    changed = plan.with_changes(nodes=[replace(table, is_timed=True)])
    assert [parent.is_timed for parent in changed.get_node("to_stream-1").parents] == [True]
    assert [parent.is_timed for parent in plan.get_node("to_stream-1").parents] == [False]
