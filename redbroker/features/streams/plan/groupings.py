"""Finds the stores whose keys a function of the application makes. They cannot continue if it makes other keys.

stream   source ─► filter ─► map ─►│ select_key ──────────────────────►│ internal topic ─► store
table    stored or joined table ──►│ filter ─► map ─► group_by or on= ─►│ internal topic ─► store
          the input                  the steps
"""

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from redbroker.features.streams.plan.nodes import Node, Source
    from redbroker.features.streams.plan.plan import Plan


class Grouping(NamedTuple):
    """The way of records or rows to their keys in one store.

    store         the node that has the store
    stored_as     the name of the store in Redis
    steps         the nodes that make a key of an input. For a table, they also get the row that a change replaces
    source        for a stream: the topic from which its inputs can be read again. None for a table
    before        for a stream: the nodes between the source and the steps
    fingerprint   for a stream: that of its key function. For a table: that of what makes its rows
    """

    store: Node
    stored_as: str
    steps: tuple[Node, ...]
    source: Source | None
    before: tuple[Node, ...]
    fingerprint: str


def list_groupings(plan: Plan) -> list[Grouping]:
    """Return the groupings of a plan, except those of streams whose records cannot be read again."""
    stored_as = plan.stored.stored_as()
    codes = {operation.name: operation.code for operation in plan.stored.operations()}
    groupings = []
    for node in plan.nodes:
        sink = plan.sinks_by_source.get(node.parents[0]) if node.stores else None
        if sink is None or sink.is_added or (node.format is None and node.operation != "answer"):
            continue
        name = stored_as.get(node.stores[0], node.stores[0])
        key_maker = sink.parents[0]
        path = _list_path(key_maker)
        if key_maker.operation in ("group_by", "refer"):
            origin = _describe_origin(path[0].parents[0], stored_as, codes)
            groupings.append(Grouping(node, name, steps=path, source=None, before=(), fingerprint=origin))
        elif key_maker.operation == "select_key" and (source := _find_source(plan, path[0].parents[0])):
            code = codes.get(key_maker.name, "")
            groupings.append(Grouping(node, name, steps=path[-1:], source=source, before=path[:-1], fingerprint=code))
    return groupings


def _list_path(last: Node) -> tuple[Node, ...]:
    """Return a node, after those before it that only call a function for each record."""
    path = [last]
    while path[0].parents and path[0].parents[0].step is not None:
        path.insert(0, path[0].parents[0])
    return tuple(path)


def _find_source(plan: Plan, node: Node) -> Source | None:
    """Return the topic of the application that a node reads; None if it is another node."""
    return next((source for source in plan.sources.values() if source.node is node and not source.internal), None)


def _describe_origin(table: Node, stored_as: dict[str, str], codes: dict[str, str]) -> str:
    """Return a string that stays the same while a table keeps its rows: its stores, and the code that joins them."""
    if table.stores:
        return stored_as.get(table.stores[0], table.stores[0])
    parents = [_describe_origin(parent, stored_as, codes) for parent in table.parents]
    return f"{codes.get(table.name)}({','.join(parents)})"
