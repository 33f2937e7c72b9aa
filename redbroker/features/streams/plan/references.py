"""Finds the tables that can be reference data: events only look them up, and they declare no time of their own.

    planes ──► table ──► filter ─────────┐
                                         ▼
    flights ──► select_key ──► … ──► join ──► windows

The walk goes back from each operation that uses time. At a join it follows only the side of the events. The topics that
it reaches have events, and a topic without `timestamp=` that it does not reach has *rows*. Whether these are reference
data also depends on their timestamps: see `state/reference_data.py`.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING

from redbroker.features.streams.plan.lookups import list_in_task, list_sources
from redbroker.features.streams.plan.nodes import Node, Reference, Source

if TYPE_CHECKING:
    from redbroker.features.streams.plan.plan import Plan


def mark_references(plan: Plan) -> Plan:
    """Set `Node.has_only_rows`, `Source.later_references`, and `Source.reference` where rows meet events in a task."""
    time_users = [node for node in plan.nodes if node.depends_on_time or node.arguments.get("history")]
    event_nodes = _walk_back(plan, time_users, partial(_list_event_parents, plan))
    joins = [node for node in plan.nodes if node in event_nodes and _find_table_side(plan, node) is not None]
    tables = filter(None, (_find_table_side(plan, join) for join in joins))
    row_nodes = [node for node in _walk_back(plan, tables) if _has_only_rows(plan, node, event_nodes)]
    row_sources = [source for source in plan.sources.values() if source.node in row_nodes]
    sources = [replace(source, reference=_describe_reference(plan, source, joins)) for source in row_sources]
    senders = {rows.reference: _find_event_senders(plan, rows.reference) for rows in sources if rows.reference}
    for source in plan.sources.values():
        references = tuple(reference for reference, nodes in senders.items() if source.node in nodes)
        if references:
            sources.append(replace(source, later_references=references))
    return plan.with_changes(nodes=[replace(node, has_only_rows=True) for node in row_nodes], sources=sources)


def list_origins(plan: Plan, node: Node) -> list[Source]:
    """Return the topics of the application whose records cause the results of a node, through all tasks."""
    return _list_own_sources(plan, _walk_back(plan, [node]))


def _find_event_senders(plan: Plan, reference: Reference) -> set[Node]:
    """Return the nodes of earlier tasks through which events with `timestamp=` come to a table."""
    if not reference.events_have_timestamp:
        return set()
    sinks = [plan.internal[topic].sink for topic in reference.event_inputs if topic in plan.internal]
    return _walk_back(plan, sinks, partial(_list_event_parents, plan))


def _has_only_rows(plan: Plan, node: Node, event_nodes: set[Node]) -> bool:
    return all(source.timestamp is None and source.node not in event_nodes for source in list_origins(plan, node))


def _describe_reference(plan: Plan, source: Source, joins: Sequence[Node]) -> Reference | None:
    """Return where the rows of a source come from, and the events that join them in its task. None if none do."""
    event_parents: list[Node] = []
    for join in joins:
        table = _find_table_side(plan, join)
        if table is not None and source.node in list_in_task(table):
            event_parents += _list_event_parents(plan, join)
    event_nodes = _walk_back(plan, event_parents, partial(_list_event_parents, plan))
    events = _list_own_sources(plan, event_nodes)
    if not events:
        return None
    inputs = [event_input for parent in event_parents for event_input in list_sources(plan, parent)]
    return Reference(
        row_topics=tuple(origin.topic for origin in list_origins(plan, source.node)),
        event_topics=tuple(origin.topic for origin in events),
        events_have_timestamp=any(origin.timestamp is not None for origin in events),
        event_inputs=tuple(event_input.topic for event_input in inputs if event_input.node in event_nodes),
        is_passed_on=any(source.node in list_in_task(topic.sink) for topic in plan.internal.values()),
    )


def _find_table_side(plan: Plan, node: Node) -> Node | None:
    """Return the parent of a join in which the other parent's events look up rows. None if there is no such side.

    A join of tables by key treats its sides alike, so there only `timestamp=` distinguishes them.
    """
    if node.operation == "table_lookup":
        return node.parents[1]
    is_by_foreign_key = node.operation == "answer"
    is_by_key = node.ports == ("left", "right") and node.joined_key is None
    if not is_by_foreign_key and not is_by_key:
        return None
    left, right = node.parents
    if not _has_timestamp(plan, right):
        return right if is_by_foreign_key or _has_timestamp(plan, left) else None
    return left if is_by_key and not _has_timestamp(plan, left) else None


def _list_event_parents(plan: Plan, node: Node) -> Sequence[Node]:
    table = _find_table_side(plan, node)
    if table is None:
        return node.parents
    left, right = node.parents
    return [left] if table is right else [right]


def _has_timestamp(plan: Plan, node: Node) -> bool:
    return any(source.timestamp is not None for source in list_origins(plan, node))


def _list_own_sources(plan: Plan, nodes: set[Node]) -> list[Source]:
    return [source for source in plan.sources.values() if source.node in nodes and not source.internal]


def _walk_back(
    plan: Plan, starts: Iterable[Node], list_parents: Callable[[Node], Sequence[Node]] = attrgetter("causing_parents")
) -> set[Node]:
    """Return some nodes, and all that `list_parents` leads to from them, also through internal topics."""
    reached = set(starts)
    waiting = list(reached)
    while waiting:
        node = waiting.pop()
        senders = [plan.sinks_by_source[node]] if node in plan.sinks_by_source else list_parents(node)
        waiting += [sender for sender in senders if sender not in reached]
        reached.update(senders)
    return reached
