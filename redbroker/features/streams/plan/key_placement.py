"""Finds the topics whose records meet records that the app has partitioned, by keys as it encodes them."""

from dataclasses import replace
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from redbroker.features.streams.plan.nodes import Node
    from redbroker.features.streams.plan.plan import Plan


def mark_met_sources(plan: Plan) -> Plan:
    """Set `Source.meets_own_keys`."""
    met_nodes = _find_met_sources(plan)
    sources = [source for source in plan.sources.values() if source.node in met_nodes]
    return plan.with_changes(sources=[replace(source, meets_own_keys=True) for source in sources])


def _find_met_sources(plan: Plan) -> set[Node]:
    """Return the source nodes whose records meet those of a partitioned internal topic, in a join or a store."""
    sinks = plan.sinks_by_source
    placed_by: dict[Node, set[Node]] = {}  # the sources whose partitions the records of each node are in
    met_sources: set[Node] = set()
    for node in plan.nodes:
        sink = sinks.get(node)
        if node.parents:
            placed_by[node] = {source for parent in node.parents for source in placed_by[parent]}
        elif sink is not None and sink.is_added:  # a copy keeps each record in its partition
            placed_by[node] = placed_by[sink]
        elif sink is not None and sink.parents[0].operation == "answer":
            placed_by[node] = set()  # the responses of a foreign-key join go to wherever their rows are
        else:
            placed_by[node] = {node}
        compares_keys = bool(node.stores) or node.operation in ("join", "table_lookup")
        if compares_keys and not placed_by[node].isdisjoint(sinks):
            met_sources |= placed_by[node]
    return met_sources.difference(sinks)
