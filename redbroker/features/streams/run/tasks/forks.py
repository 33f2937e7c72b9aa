"""Where several operations read the same records, decides which of them get copies.

orders ─┬─► map(add_tax)    a copy: its function may change what the next branch reads
        ├─► sum(cents)      the same objects: no later branch reads the values
        └─► count           the same objects: it calls no function
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from enum import IntEnum
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from redbroker.features.streams.run.operators.branch import Branch
from redbroker.features.streams.state.values.value_copier import copy_column

if TYPE_CHECKING:
    from redbroker.features.streams.plan.nodes import Node
    from redbroker.features.streams.run.operator import Operator
    from redbroker.features.streams.state.records import Records

PASSING_OPERATIONS = frozenset(("merge", "table", "to_stream"))
"""They pass their records on, and call no function of the application."""


class Use(IntEnum):
    """The most that a branch may do with the objects in one column of its records."""

    NONE = 0
    READ = 1
    CHANGE = 2


class Uses(NamedTuple):
    """What a branch may do with each column."""

    keys: Use
    values: Use
    old: Use


class Link(NamedTuple):
    """The way to the method `port` of the operator of `child`, and the columns that are copied on it."""

    child: Node
    port: str
    copied_columns: tuple[str, ...]

    def copy(self, records: Records) -> Records:
        """Return the records that the child gets."""
        for name in self.copied_columns:
            column = getattr(records, name)
            if column is not None:
                records = records._replace(**{name: copy_column(column)})
        return records


def connect_forks(operators: Mapping[Node, Operator]) -> None:
    """Wrap those connections between operators that need copies. Others stay as they are."""
    for node, links in plan_links(operators, is_in_order=True).items():
        connections = operators[node].next
        for index, link in enumerate(links):
            if link.copied_columns:
                connections[index] = partial(_pass_copy, link, connections[index])


async def _pass_copy(link: Link, process: Callable[[Records], Awaitable[None]], records: Records) -> None:
    await process(link.copy(records))


def plan_links(operators: Mapping[Node, Operator], *, is_in_order: bool) -> dict[Node, list[Link]]:
    """Return the links from each node to its children. `operators` has parents before their children.

    `is_in_order` says that each branch is done with a batch before the next begins. In a mixed batch, all branches
    first get their records, and then run in any order.
    """
    links: dict[Node, list[Link]] = {}
    uses_behind: dict[Node, list[Uses]] = {}
    for node in reversed(list(operators)):
        children = _list_children(node, operators)
        uses = [_find_uses(child, port, uses_behind[child]) for child, port in children]
        uses_behind[node] = uses
        is_exclusive = isinstance(operators[node], Branch)  # each record goes to one child
        links[node] = []
        for index, (child, port) in enumerate(children):
            columns = () if is_exclusive else _choose_columns(uses, index, is_in_order=is_in_order)
            links[node].append(Link(child, port, columns))
    return links


def _choose_columns(branches: Sequence[Uses], index: int, *, is_in_order: bool) -> tuple[str, ...]:
    """Return the columns that the branch at `index` may change while another one still needs them."""
    columns = []
    for name in Uses._fields:
        uses = [getattr(branch, name) for branch in branches]
        is_needed_later = any(uses[index + 1 :])
        has_waiting_reader = not is_in_order and Use.READ in uses
        if uses[index] is Use.CHANGE and (is_needed_later or has_waiting_reader):
            columns.append(name)
    return tuple(columns)


def _find_uses(node: Node, port: str, children: Sequence[Uses]) -> Uses:
    """Return what a node and all behind it may do with the records that it gets at `port`."""
    if port == "ignore":  # a lookup reads its rows from the store
        return Uses(keys=Use.READ, values=Use.NONE, old=Use.NONE)
    has_fixed_topic = node.operation == "sink" and node.topic is not None
    if not has_fixed_topic and node.operation != "count" and node.operation not in PASSING_OPERATIONS:
        return Uses(keys=Use.CHANGE, values=Use.CHANGE, old=Use.CHANGE)
    keys = max([Use.READ, *(child.keys for child in children)])
    if node.operation == "count":
        has_late_topic = node.topic is not None
        return Uses(keys, values=Use.READ if has_late_topic else Use.NONE, old=Use.NONE)
    values = max([Use.READ, *(child.values for child in children)])
    old = max([Use.READ, *(child.old for child in children)])
    return Uses(keys, values, old=Use.NONE if node.operation == "to_stream" else old)


def _list_children(node: Node, nodes: Iterable[Node]) -> list[tuple[Node, str]]:
    """Return the nodes that get the records of `node`, each with its port. One can be there with two ports."""
    children = []
    for child in nodes:
        children += [(child, port) for parent, port in zip(child.parents, child.ports, strict=False) if parent is node]
    return children
