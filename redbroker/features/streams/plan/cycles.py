"""Finds where subtopologies send to themselves, and which connections to cut so that they do not.

The graph of nodes has no cycles. But connected nodes share a task, and a task cannot wait for its own results:

    orders ─► table ─┬─► refer ─► … ─► response topic ─┬─► join      one subtopology reads what it has caused
                     └─────────────────────────────────┘

    orders ─► table ─┬─► refer ─► … ─► response topic ─┬─► join      after the cut, the join is in another one,
                     └─► copy topic ─► stored copy ────┘             and waits for both topics
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import permutations

from redbroker.features.streams.plan.groups import Groups, HasParents, connect, list_shared_sources


@dataclass
class Layout[N: HasParents]:
    """What the stored state of an app fixes of its groups and copies. It is empty for a new app.

    stored_groups the name of the stored group of each source, join and store that has one
    copies        by parent, child and the name of a stored group: the stored copies of the parent in that group
    incomplete    the connections (parent, child) in which a new copy would lack rows
    fetchable     those of them in which a new copy can fetch these rows from its table. It is then a partial copy
    uncopyable    the sources of the messages between two steps of one operation: subscriptions, responses and changes
                  of groups. A copy cannot carry these, so their reader is always in their group
    partial       the names of the stored copies that are partial
    taken_names   the names that a new copy must not get
    """

    stored_groups: dict[N, str] = field(default_factory=dict)
    copies: dict[tuple[N, N, str], list[str]] = field(default_factory=dict)
    incomplete: set[tuple[N, N]] = field(default_factory=set)
    fetchable: set[tuple[N, N]] = field(default_factory=set)
    uncopyable: set[N] = field(default_factory=set)
    partial: set[str] = field(default_factory=set)
    taken_names: set[str] = field(default_factory=set)

    def translate(self, nodes: Mapping[N, N]) -> Layout[N]:
        """Return this layout for a duplicate of its graph. `nodes` has the duplicate of each node."""
        return replace(
            self,
            stored_groups={nodes[node]: stored_group for node, stored_group in self.stored_groups.items()},
            copies={
                (nodes[parent], nodes[child], stored_group): names
                for (parent, child, stored_group), names in self.copies.items()
            },
            incomplete={(nodes[parent], nodes[child]) for parent, child in self.incomplete},
            fetchable={(nodes[parent], nodes[child]) for parent, child in self.fetchable},
            uncopyable={nodes[node] for node in self.uncopyable},
        )

    def rate_new_copy(self, parent: N, child: N) -> int:
        """Return 2 if a new copy of `parent` has all that `child` needs, 1 if it can fetch the rest, or else 0."""
        if (parent, child) not in self.incomplete:
            return 2
        return 1 if (parent, child) in self.fetchable else 0

    def find_stored_group(self, group: frozenset[N]) -> str:
        """Return the name of the stored group that has read the topics of a group, or "" if these are new."""
        return min(
            (self.stored_groups[node] for node in group if node in self.stored_groups and not node.parents), default=""
        )


def find_cyclic[N: HasParents](
    nodes: Sequence[N], topics: Sequence[tuple[N, N]], layout: Layout[N], upstream_of: Collection[N]
) -> set[N]:
    """Return the nodes of each group that sends to itself, if it has or reaches one of the nodes `upstream_of`."""
    groups = connect(nodes, layout.stored_groups, topics)
    cyclic: set[N] = set()
    for group in groups.list_all():
        downstream = groups.find_downstream(next(iter(group)))
        if group <= downstream and not downstream.isdisjoint(upstream_of):
            cyclic |= group
    return cyclic


def plan_cuts[N: HasParents](
    nodes: Sequence[N], topics: Sequence[tuple[N, N]], cyclic: Collection[N], layout: Layout[N]
) -> Mapping[frozenset[N], Sequence[tuple[N, N]]]:
    """Return the connections (parent, child) that must go through a topic, so that no `cyclic` node is in a cycle.

    They are listed by the group in which the child then is. `nodes` must have parents before their children.

    A cycle closes where a node would merge the group of one parent with a group that this one reaches. That parent is
    cut off. The remaining parents reach none of the others, so merging their groups closes no cycle.
    """
    groups = Groups(nodes, topics)
    for sources in list_shared_sources(layout.stored_groups):
        groups.merge(*sources)
    cuts: list[tuple[N, N]] = []
    for node in nodes:
        cut_parents = _choose_cut_parents(node, groups, layout, is_cyclic=node in cyclic)
        if not layout.uncopyable.isdisjoint(node.parents):
            if cut_parents:  # the node stays with its messages, so only its table can be copied
                cut_parents = [parent for parent in node.parents if parent not in layout.uncopyable]
        elif (sender := _find_sender_in_stored_group(node, cuts, groups, layout)) is not None:
            cut_parents = list(node.parents)
            groups.merge(node, sender)
        groups.merge(node, *(parent for parent in node.parents if parent not in cut_parents))
        for parent in cut_parents:
            cuts.append((parent, node))
            groups.topics.append((parent, node))
    cuts_by_group: dict[frozenset[N], list[tuple[N, N]]] = {}
    for parent, child in cuts:
        if parent not in groups.get(child):  # a later join that is not cut can have brought them together again
            cuts_by_group.setdefault(groups.get(child), []).append((parent, child))
    return cuts_by_group


def _find_sender_in_stored_group[N: HasParents](
    node: N, cuts: Sequence[tuple[N, N]], groups: Groups[N], layout: Layout[N]
) -> N | None:
    """Return a node in the stored group of a store, if one of the `cuts` has led the store's records out of that group.

    A store cannot move, so its records must come back through another copy.
    """
    if len(node.parents) != 1 or node not in layout.stored_groups:
        return None
    [parent] = node.parents
    parent_group = groups.get(parent)
    if layout.find_stored_group(parent_group) == layout.stored_groups[node] or (parent, node) in layout.incomplete:
        return None
    senders = (sender for sender, reader in cuts if reader in parent_group)
    return next(
        (sender for sender in senders if layout.find_stored_group(groups.get(sender)) == layout.stored_groups[node]),
        None,
    )


def _choose_cut_parents[N: HasParents](node: N, groups: Groups[N], layout: Layout[N], *, is_cyclic: bool) -> list[N]:
    """Return the parents whose records a node gets through a copy. At least one parent remains.

    A stored copy stays. Where a new one would lack rows, the cycle is left as it is. Two stored groups cannot merge, so
    between them the parent with the better copy is cut: a complete one, or else one that fetches the rows it lacks.
    If neither is possible, `plan/continuation.py` refuses the start.
    """
    parents = list(dict.fromkeys(node.parents))
    for parent, other in permutations(parents, 2):
        has_better_copy = layout.rate_new_copy(other, node) > layout.rate_new_copy(parent, node)
        if has_better_copy and _is_out_of_reach(parent, other, node, groups, layout):
            return [other]
    cut_parents: list[N] = []
    for parent in parents:
        others = [other for other in parents if other not in groups.get(parent) and other not in cut_parents]
        if not others:
            continue
        stored_group = layout.find_stored_group(groups.get(parent))
        if stored_group == layout.stored_groups.get(node):  # the node stays where it was
            continue
        other_stored_groups = {layout.find_stored_group(groups.get(other)) for other in others} - {""}
        has_stored_copy = any(
            (parent, node, other_stored_group) in layout.copies for other_stored_group in other_stored_groups
        )
        cannot_merge = bool(stored_group and other_stored_groups)
        wants_copy = cannot_merge or (is_cyclic and (parent, node) not in layout.incomplete)
        was_cut = cannot_merge and layout.stored_groups.get(node) in other_stored_groups
        if has_stored_copy or was_cut or (wants_copy and not groups.find_downstream(parent).isdisjoint(others)):
            cut_parents.append(parent)
    parent_stored_groups = {
        parent: stored_group for parent in parents if (stored_group := layout.find_stored_group(groups.get(parent)))
    }
    stored_groups = list(dict.fromkeys(parent_stored_groups.values()))
    if not cut_parents and len(stored_groups) > 1:  # several stored groups, of which none sends to another
        kept_stored_group = (
            layout.stored_groups[node] if layout.stored_groups.get(node) in stored_groups else stored_groups[0]
        )
        return [parent for parent, stored_group in parent_stored_groups.items() if stored_group != kept_stored_group]
    return cut_parents


def _is_out_of_reach[N: HasParents](table: N, other: N, join: N, groups: Groups[N], layout: Layout[N]) -> bool:
    """Return whether the `other` parent of a join is in another stored group, which cannot get all rows of `table`."""
    stored_group = layout.find_stored_group(groups.get(table))
    other_stored_group = layout.find_stored_group(groups.get(other))
    if not stored_group or not other_stored_group or stored_group == other_stored_group:
        return False
    return (table, join) in layout.incomplete and (table, join, other_stored_group) not in layout.copies
