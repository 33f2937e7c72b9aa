"""Finds the topics whose records meet records that the app has partitioned, by keys as it encodes them."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from redbroker.streams.plan.nodes import Node


def find_met_sources(nodes: Sequence[Node], sinks: Mapping[Node, Node], copies: Collection[Node]) -> set[Node]:
    """Return the source nodes whose records meet those of a partitioned internal topic, in a join or a store.

    nodes    all nodes, each after those that send it records
    sinks    by the node that reads each internal topic, the node that writes it
    copies   the nodes of copies, which keep each record in its partition
    """
    placed_by: dict[Node, set[Node]] = {}  # the sources whose partitions the records of each node are in
    met_sources: set[Node] = set()
    for node in nodes:
        sink = sinks.get(node)
        if node.parents:
            placed_by[node] = {source for parent in node.parents for source in placed_by[parent]}
        elif sink is not None and sink in copies:
            placed_by[node] = placed_by[sink]
        elif sink is not None and sink.parents[0].operation == "answer":
            placed_by[node] = set()  # the responses of a foreign-key join go to wherever their rows are
        else:
            placed_by[node] = {node}
        compares_keys = bool(node.stores) or node.operation in ("join", "table_lookup")
        if compares_keys and not placed_by[node].isdisjoint(sinks):
            met_sources |= placed_by[node]
    return met_sources.difference(sinks)
