"""Groups of connected nodes. Each group of a plan is a subtopology."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Protocol, Self


class HasParents(Protocol):
    """A node of a graph."""

    @property
    def parents(self) -> tuple[Self, ...]:
        """The nodes whose records it gets within a task."""


class Groups[N: HasParents]:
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


def list_shared_sources[N: HasParents](stored_groups: Mapping[N, str]) -> list[list[N]]:
    """Return the sources of each stored group. They stay together, even if nothing joins them any more."""
    sources: dict[str, list[N]] = {}
    for node, stored_group in stored_groups.items():
        if not node.parents:
            sources.setdefault(stored_group, []).append(node)
    return list(sources.values())


def connect[N: HasParents](
    nodes: Sequence[N], stored_groups: Mapping[N, str], topics: Iterable[tuple[N, N]] = ()
) -> Groups[N]:
    """Return the groups in which each node is with all its parents, and each source with those of its stored group.

    `stored_groups` has the name of the stored group of each node that has one.
    """
    groups = Groups(nodes, topics)
    for sources in list_shared_sources(stored_groups):
        groups.merge(*sources)
    for node in nodes:
        groups.merge(node, *node.parents)
    return groups
