"""Adds the copies that `cycles.py` has planned to the draft of a plan, and names them."""

import re
from collections.abc import Sequence
from dataclasses import replace
from itertools import count
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from redbroker.features.streams.plan.cycles import Layout
    from redbroker.features.streams.plan.graph import Graph
    from redbroker.features.streams.plan.nodes import Node

READER_NAME_MAX = 60
"""How many characters of its reader's name a copy gets. The name of a topic has a limit."""


def add_copies(draft: Graph, connections: Sequence[tuple[Node, Node]], layout: Layout[Node], stored_group: str) -> None:
    """Lead connections (parent, child) through copies. All children are in one subtopology, and share these.

    `stored_group` is the stored name of that subtopology, or "" if it is new.
    """
    sharing: dict[Node, list[tuple[Node, Node]]] = {}  # by the node that is copied
    for parent, child in connections:
        if child.add_own_copy is None:
            sharing.setdefault(parent.get_underived(), []).append((parent, child))
        else:
            copy = child.add_own_copy(draft, _choose_name(draft, [(parent, child)], layout, stored_group))
            copy.arguments |= {"copy_of": _list_origin_names(parent), "join": child.name}
            _replace_parent(child, parent, copy)
    for original, readers in sharing.items():
        assert original.add_copy is not None
        name = _choose_name(draft, readers, layout, stored_group)
        copy = original.add_copy(draft, name)
        copy.original = original
        if stored_group:  # the copy may be all that a store is connected with
            layout.stored_groups[_find_source(copy)] = stored_group
        if original.is_table:
            copy.arguments |= {"copy_of": _list_origin_names(original), "join": None}
        if _is_partial(name, readers, layout, stored_group):
            copy.arguments["is_partial"] = True
        copies = {original: copy}
        for parent, child in readers:
            _replace_parent(child, parent, _derive(draft, parent, copies))


def _choose_name(draft: Graph, connections: list[tuple[Node, Node]], layout: Layout[Node], stored_group: str) -> str:
    """Return the name of the stored copy for these connections. A new copy is named after a join that reads it."""
    current_names = {node.name.removesuffix("-source").removesuffix("-sink") for node in draft.nodes}
    for parent, child in connections:
        for name in layout.copies.get((parent, child, stored_group), []):
            if name not in current_names:
                return name
    reader = min(child.state_name for _, child in connections)
    prefix = re.sub(r"[^\w.-]", "_", reader[:READER_NAME_MAX], flags=re.ASCII)  # it becomes part of a topic's name
    taken_names = current_names | layout.taken_names
    names = (f"{prefix}-copy" if number == 1 else f"{prefix}-copy-{number}" for number in count(1))
    return next(name for name in names if name not in taken_names)


def _is_partial(name: str, connections: list[tuple[Node, Node]], layout: Layout[Node], stored_group: str) -> bool:
    """Return whether a copy lacks rows, and may fetch them for all these connections.

    If it lacks rows and one of them does not allow that, `plan/continuation.py` refuses the start.
    """
    incomplete = layout.incomplete.intersection(connections)
    is_stored = name in layout.taken_names
    lacks_rows = name in layout.partial if is_stored else bool(incomplete)
    others = incomplete - layout.fetchable
    return lacks_rows and all(name in layout.copies.get((parent, child, stored_group), []) for parent, child in others)


def _find_source(copy: Node) -> Node:
    return _find_source(copy.parents[0]) if copy.parents else copy


def _list_origin_names(table: Node) -> list[str]:
    return sorted(node.state_name for node in table.list_row_origins())


def _replace_parent(child: Node, parent: Node, copy: Node) -> None:
    child.parents = tuple(copy if node is parent else node for node in child.parents)


def _derive(draft: Graph, node: Node, copies: dict[Node, Node]) -> Node:
    """Return the copy of a node from `copies`. If that of a derived table is missing, add it there and to the draft.

    A derived table is computed again from the copy of its parent. So its rows need not be encoded, and it keeps the
    `history` and `ttl` of that parent.
    """
    if node not in copies:
        parent = _derive(draft, node.parents[0], copies)
        copies[node] = draft.add(replace(node, name=f"{parent.name}-{node.name}", parents=(parent,), original=node))
    return copies[node]
