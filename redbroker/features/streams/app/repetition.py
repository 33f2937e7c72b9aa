"""Proves from the topology what a failed record would repeat if it were sent to its topic again.

Only the operations that are named here count as harmless. So a new operation is unsafe until it is added.
"""

from collections import defaultdict
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from redbroker.features.streams.plan.nodes import Node, Source
    from redbroker.features.streams.plan.plan import Plan
    from redbroker.features.streams.run.failures import Repetition

ONE_TO_ONE = (
    "source",
    "sink",
    "filter",
    "map",
    "map_async",
    "peek",
    "select_key",
    "merge",
    "branch",
    "table",
    "table_lookup",
    "global_join",
    "to_stream",
    "group_by",
    "number",
)
"""Operations that have at most one result for each record, and count nothing.

`group_by` is that of a table. It also removes a row from its old group, but not when the same row comes again.
"""
ROW_CARRIERS = ("source", "table", "to_stream", "group_by", "refer", "answer", "number")
"""Operations that only store a row or pass it on."""


def find_repetition(plan: Plan, origin: Source, failed: Node) -> Repetition:
    """Return what is repeated if a record of `origin` is sent again, after the node `failed` has dropped its result."""
    children = _map_children(plan)
    way = [node for node in _list_reached(children, [origin.node]) if failed in _list_reached(children, [node])]
    steps = [node for node in way if node is not failed]
    if _is_single(way, children):
        # The record has ended at `failed`. So it has had results only in the tables on its way, and beside its way.
        forks = [node for node in steps if not _is_split(node)]
        beside = [child for node in forks for child in children[node] if child not in way]
        repeated = [node for node in steps if node.is_table] + _list_reached(children, beside)
    else:
        repeated = _list_reached(children, [origin.node])
    if not repeated:
        return "nothing"
    if origin.is_table and all(_is_idempotent(plan, node) for node in repeated):
        return "row"
    return "results"


def _map_children(plan: Plan) -> Mapping[Node, list[Node]]:
    """Return for each node those in which its records cause results, also through a topic that the app reads."""
    children: defaultdict[Node, list[Node]] = defaultdict(list)
    for node in plan.nodes:
        for parent in node.causing_parents:
            children[parent].append(node)
        if node.operation == "sink" and node.topic is not None and node.topic in plan.sources:
            children[node].append(plan.sources[node.topic].node)
    return children


def _list_reached(children: Mapping[Node, list[Node]], starts: Collection[Node]) -> list[Node]:
    """Return some nodes, and all that are downstream of them."""
    reached = list(starts)
    for node in reached:  # the loop appends the nodes that it has yet to visit
        reached += [child for child in children[node] if child not in reached]
    return reached


def _is_single(way: Collection[Node], children: Mapping[Node, list[Node]]) -> bool:
    """Return whether a record gets at most once from the first node of a way to its last one."""
    for node in way:
        is_join_by_key = node.operation == "join" and node.row_serdes is not None
        next_count = sum(child in way for child in children[node])
        if next_count > 0 and node.operation not in ONE_TO_ONE and not is_join_by_key:
            return False
        if next_count > 1 and not _is_split(node):
            return False
    return bool(way)


def _is_split(node: Node) -> bool:
    """Return whether a node gives each record to only one child. These children are also `branch` operations."""
    return node.operation == "branch" and not _is_split(node.parents[0])


def _is_idempotent(plan: Plan, node: Node) -> bool:
    """Return whether a node keeps its results if it gets a row again, and all nodes before it do so, too."""
    if node.operation == "sink":
        is_table_output = node.parents[0].operation == "to_stream"
        return is_table_output or node.topic in plan.internal
    if node.operation in ROW_CARRIERS:
        return True
    row_sources = [source.node for source in plan.sources.values() if source.has_row_changes]
    return node.is_table and all(parent.is_table or parent in row_sources or parent.original for parent in node.parents)
