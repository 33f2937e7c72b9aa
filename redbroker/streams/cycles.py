"""Finds where subtopologies send to themselves, and which connections to cut so that they do not.

The graph of nodes has no cycles. But connected nodes share a task, and a task cannot wait for its own results:

    orders ─► table ─┬─► refer ─► … ─► response topic ─┬─► join      one subtopology reads what it has caused
                     └─────────────────────────────────┘

    orders ─► table ─┬─► refer ─► … ─► response topic ─┬─► join      after the cut, the join is in another one,
                     └─► copy topic ─► stored copy ────┘             and waits for both topics
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Generic, Protocol, Self, TypeVar


class HasParents(Protocol):
    """A node of a graph."""

    @property
    def parents(self) -> tuple[Self, ...]:
        """The nodes whose records it gets within a task."""


N = TypeVar("N", bound=HasParents)


class Groups(Generic[N]):
    """Groups of connected nodes, and the internal topics between them. At first, each node is a group of its own.

    topics   for each internal topic: a node in the group that writes it, and one in the group that reads it
    """

    def __init__(self, nodes: Iterable[N], topics: Iterable[tuple[N, N]] = ()) -> None:
        self._groups = {node: frozenset([node]) for node in nodes}
        self.topics = list(topics)

    def get(self, node: N) -> frozenset[N]:
        """Return the group of a node."""
        return self._groups[node]

    def list_all(self) -> list[frozenset[N]]:
        """Return each group once."""
        return list(dict.fromkeys(self._groups.values()))

    def merge(self, *nodes: N) -> None:
        """Make one group of the groups of these nodes."""
        merged = frozenset[N]().union(*map(self.get, nodes))
        self._groups |= dict.fromkeys(merged, merged)

    def find_downstream(self, node: N) -> set[N]:
        """Return the nodes of all groups that the group of `node` reaches through at least one internal topic."""
        downstream: set[N] = set()
        senders = [self.get(node)]
        for group in senders:  # the loop appends the groups that it has yet to visit
            for writer, reader in self.topics:
                if writer in group and reader not in downstream:
                    downstream |= self.get(reader)
                    senders.append(self.get(reader))
        return downstream


def connect(nodes: Sequence[N], topics: Iterable[tuple[N, N]] = ()) -> Groups[N]:
    """Return the groups in which each node is together with all its parents."""
    groups = Groups(nodes, topics)
    for node in nodes:
        groups.merge(node, *node.parents)
    return groups


def find_cyclic(nodes: Sequence[N], topics: Sequence[tuple[N, N]], upstream_of: Collection[N]) -> set[N]:
    """Return the nodes of each group that sends to itself, if it has or reaches one of the nodes `upstream_of`."""
    groups = connect(nodes, topics)
    cyclic: set[N] = set()
    for group in groups.list_all():
        downstream = groups.find_downstream(next(iter(group)))
        if group <= downstream and not downstream.isdisjoint(upstream_of):
            cyclic |= group
    return cyclic


def plan_cuts(
    nodes: Sequence[N], topics: Sequence[tuple[N, N]], cyclic: Collection[N]
) -> Mapping[frozenset[N], Sequence[tuple[N, N]]]:
    """Return the connections (parent, child) that must go through a topic, so that no `cyclic` node is in a cycle.

    They are listed by the group in which the child then is. `nodes` must have parents before their children.

    A cycle closes where a node would merge the group of one parent with a group that this one reaches. That parent is
    cut off. The remaining parents reach none of the others, so merging their groups closes no cycle.
    """
    groups = Groups(nodes, topics)
    cuts: list[tuple[N, N]] = []
    for node in nodes:
        cut_parents = []
        if node in cyclic:
            parents = dict.fromkeys(node.parents)
            cut_parents = [parent for parent in parents if not groups.find_downstream(parent).isdisjoint(parents)]
        groups.merge(node, *(parent for parent in node.parents if parent not in cut_parents))
        for parent in cut_parents:
            cuts.append((parent, node))
            groups.topics.append((parent, node))
    cuts_by_group: dict[frozenset[N], list[tuple[N, N]]] = {}
    for parent, child in cuts:
        cuts_by_group.setdefault(groups.get(child), []).append((parent, child))
    return cuts_by_group
