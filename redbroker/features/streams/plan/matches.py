"""Finds the stateful nodes of a topology again in another version of it: stores, internal topics, and joins of tables.

A given name shows which is which. A number does not: `count-1` can be `count-2` now, or `spend`. Then the operations
around it do. What is found keeps its name in Redis. So nothing is moved, and processes of both versions use the same
state.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from redbroker.features.streams.plan.changes import find_broken_rule
from redbroker.features.streams.plan.stateful_nodes import KEY_MAKING_OPERATIONS, UNKNOWN_HASH, is_copy, is_numbered
from redbroker.features.streams.state.description import StatefulNode


class Likeness(NamedTuple):
    """A criterion for deciding that a node of the old topology and one of the new topology are the same node.

    get_sign   returns what must be equal in both nodes. A false value means that the criterion cannot judge the node
    is_weak    whether the criterion is too weak for a store that the application has named
    """

    get_sign: Callable[[StatefulNode], object]
    is_weak: bool = False


LIKENESSES = (
    Likeness(lambda node: (node.before, node.ends)),  # the same operations before it, and the same destinations
    Likeness(lambda node: any(node.ends) and node.ends, is_weak=True),  # the same destinations, if one is named
    Likeness(lambda node: node.before),  # the same operations before it
    Likeness(lambda node: [node.keys]),  # the same functions. In a list, even `UNKNOWN_HASH` is a true value
    Likeness(lambda node: True, is_weak=True),  # only what all criteria need: see `_group_by_likeness`
)
"""The best sign comes first."""


def has_other_records(old: StatefulNode, new: StatefulNode) -> bool:
    """Return whether an internal topic gets other records in the `new` topology than in the `old` one.

    That is so if another kind of operation writes it. It is also so if the operations upstream have changed, and the
    topic no longer feeds any of its old destinations (`ends`: topics and stores).
    """
    feeds_numbered_node = "" in old.ends  # "" stands for the destinations with generated names, such as `count-1`
    # `keys` is a hash of only the functions that make keys and times. `before` lists all operations upstream.
    is_changed = old.keys != new.keys if feeds_numbered_node else old.before != new.before
    return old.operation != new.operation or (is_changed and set(old.ends).isdisjoint(new.ends))


def match_nodes(
    used: list[StatefulNode], unused: list[StatefulNode], current: list[StatefulNode]
) -> list[tuple[StatefulNode | None, StatefulNode]]:
    """Return (old node or None, node) for each node of the `current` topology, and set its `stored_as` and `rivals`.

    `used` are the nodes of the previous topology, and `unused` those that only earlier ones had. Nodes are matched
    first by the names that the application has given them, then by the operations around them, and last by generated
    names such as `count-1`. A copy that continues has got its previous name from `plan/stored_layout.py`.

    `stored_as` is a node's name in Redis. Its `rivals` are the old nodes that it may have been, if that is ambiguous.
    """
    old_declared = [node for node in used if not is_copy(node)]
    earlier_declared = [node for node in unused if not is_copy(node)]
    declared = [node for node in current if not is_copy(node)]
    matches = _match_with_inputs(old_declared, earlier_declared, declared)
    copies = _Matches([node for node in current if is_copy(node)])
    copies.match_by_name([*used, *reversed(unused)], fits=lambda old, new: is_copy(old))  # the latest one first
    old_names = {new.name: old.name for new in declared if (old := matches.get_old(new))}
    pairs = []
    for node in current:
        old = matches.get_old(node) or copies.get_old(node)
        pairs.append((None if old is None or _copies_other_table(old, node, old_names) else old, node))
    _assign_stored_names(pairs, taken={(node.kind, node.stored_as) for node in (*used, *unused)})
    return pairs


class _Mismatch(NamedTuple):
    """Two stores that look alike, but have different inputs."""

    old: StatefulNode
    new: StatefulNode
    lost_inputs: list[str]


def _match_with_inputs(used: list[StatefulNode], unused: list[StatefulNode], current: list[StatefulNode]) -> _Matches:
    """Match nodes that are no copies, and set the `lost_inputs` of stores that look like one with other inputs.

    Such a store continues only if neither of the two has a better match, as it does after a changed function. The store
    for the results of a join by foreign key never does: a reader would get the rows of another join.
    """
    # Inputs can be compared only once they are matched. Each round excludes one more pair, so the loop ends.
    mismatches: list[_Mismatch] = []
    while True:
        matches = _match_declared(used, unused, current, mismatches)
        mismatch = matches.find_first_mismatch()
        if mismatch is None:
            break
        mismatches.append(mismatch)
    excluded = []
    for mismatch in mismatches:
        is_only_match = mismatch.old in matches.select_unmatched(used) and matches.get_old(mismatch.new) is None
        if is_only_match:
            mismatch.new.lost_inputs = mismatch.lost_inputs
        if not is_only_match or mismatch.old.join or mismatch.new.join:
            excluded.append(mismatch)
    return _match_declared(used, unused, current, excluded)


def _match_declared(
    used: list[StatefulNode], unused: list[StatefulNode], current: list[StatefulNode], excluded: list[_Mismatch]
) -> _Matches:
    """Match nodes that are no copies, without making the `excluded` pairs. Set the `rivals` of the `current` ones."""
    matches = _Matches(current, excluded)
    matches.match_by_name([*used, *unused], fits=lambda old, new: not is_numbered(new))
    for likeness in LIKENESSES:
        matches.match_by_likeness(used, likeness)
    for node in current:
        node.rivals = []
    for node in matches.select_unmatched(current):
        node.rivals = _find_rivals(node, matches.select_unmatched(used), matches.select_unmatched(current))
    matches.match_by_name(used, fits=_has_data_to_take_over)
    matches.match_by_name(unused, fits=_may_have_same_keys)
    return matches


def _find_lost_inputs(old: StatefulNode, new: StatefulNode, stored_names: Mapping[str, str]) -> list[str]:
    """Return the inputs of the store `old` that `new` has exchanged for others. Then these are two different stores.

    An input that is only added, removed or renamed does not count. It is no rename if one version has both names.
    The results of a join by foreign key belong to that join alone.

    `stored_names` has the name in Redis of each current store, or "" if it is new.
    """
    if old.inputs is None or new.inputs is None:
        return []
    inputs = {stored_names.get(name, name) for name in new.inputs}
    bystanders = {stored_names.get(name, name) for name in new.bystanders}
    lost = set(old.inputs) - inputs
    gained = inputs - set(old.inputs)
    if old.join or new.join:
        return sorted(lost or old.inputs or old.origins) if lost or gained else []
    is_exchanged = not lost.isdisjoint(bystanders) or not gained.isdisjoint(old.bystanders)
    return sorted(lost) if gained and is_exchanged else []


def _copies_other_table(old: StatefulNode, new: StatefulNode, old_names: Mapping[str, str]) -> bool:
    """Return whether two nodes store copies of tables that have nothing in common. The new one then begins empty.

    `old_names` has the previous name of each node that continues.
    """
    if "copy_of" not in new.arguments:
        return False
    return {old_names.get(name) for name in new.arguments["copy_of"]}.isdisjoint(old.arguments["copy_of"])


def _has_data_to_take_over(old: StatefulNode, new: StatefulNode) -> bool:
    """Return whether `old` has something for `new`: state, or an internal topic that still has the same purpose."""
    if new.kind == "topic":
        return not has_other_records(old, new)
    return old.has_state


def _may_have_same_keys(old: StatefulNode, new: StatefulNode) -> bool:
    """Return whether two nodes have the same functions for their keys and values, or these cannot be compared."""
    return old.keys == new.keys or UNKNOWN_HASH in (old.keys, new.keys)


class _Matches:
    """Records which old node each node of the current topology continues.

    Two different nodes can compare equal, so nodes are identified by `id()`.
    """

    def __init__(self, current: list[StatefulNode], excluded: Iterable[_Mismatch] = ()) -> None:
        self._current = current
        self._excluded_ids = {(id(mismatch.old), id(mismatch.new)) for mismatch in excluded}
        self._old_by_id: dict[int, StatefulNode] = {}

    def get_old(self, node: StatefulNode) -> StatefulNode | None:
        """Return the old node that a current one was matched with, if any."""
        return self._old_by_id.get(id(node))

    def select_unmatched(self, nodes: list[StatefulNode]) -> list[StatefulNode]:
        """Return those of some old or current nodes that are in no match yet."""
        matched_ids = {*self._old_by_id, *map(id, self._old_by_id.values())}
        return [node for node in nodes if id(node) not in matched_ids]

    def find_first_mismatch(self) -> _Mismatch | None:
        """Return the first store that is matched with one of other inputs, although no given name says so."""
        stored_names: dict[str, str] = {}
        stores = [(self.get_old(node), node) for node in self._current if node.has_state]
        for old, new in stores:
            stored_names[new.name] = "" if old is None else old.stored_as
        for old, new in stores:
            if old is None or (old.name == new.name and not is_numbered(new)):
                continue
            if lost_inputs := _find_lost_inputs(old, new, stored_names):
                return _Mismatch(old, new, lost_inputs)
        return None

    def _is_allowed(self, old: StatefulNode, new: StatefulNode) -> bool:
        return (id(old), id(new)) not in self._excluded_ids

    def match_by_name(self, old_nodes: list[StatefulNode], fits: Callable[[StatefulNode, StatefulNode], bool]) -> None:
        """Match each remaining node with the first free old one of its kind and name for which `fits(old, new)`."""
        for new in self.select_unmatched(self._current):
            for old in self.select_unmatched(old_nodes):
                if (old.kind, old.name) == (new.kind, new.name) and fits(old, new) and self._is_allowed(old, new):
                    self._old_by_id[id(new)] = old
                    break

    def match_by_likeness(self, old_nodes: list[StatefulNode], likeness: Likeness) -> None:
        """Match the remaining nodes that look alike, where there are as many old as current ones.

        They are paired by name if both have the same names, and otherwise in the order of their declaration.
        """
        unmatched_old = self.select_unmatched(old_nodes)
        unmatched_new = self.select_unmatched(self._current)
        old_groups = _group_by_likeness(unmatched_old, likeness)
        new_groups = _group_by_likeness(unmatched_new, likeness)
        for description, old_group in old_groups.items():
            new_group = new_groups.get(description, [])
            if len(old_group) != len(new_group):
                continue
            if {node.name for node in old_group} == {node.name for node in new_group}:
                old_group.sort(key=lambda node: node.name)
                new_group.sort(key=lambda node: node.name)
            for old, new in zip(old_group, new_group, strict=True):
                if _are_different_joins(old, new, unmatched_old, unmatched_new):
                    continue
                if _continues_state(old, new) and self._is_allowed(old, new):
                    self._old_by_id[id(new)] = old


def _are_different_joins(
    old: StatefulNode, new: StatefulNode, old_nodes: list[StatefulNode], new_nodes: list[StatefulNode]
) -> bool:
    """Return whether two nodes belong to joins by different foreign keys, and both versions have both joins.

    Then no function has changed, even if one join now has the destinations of the other.
    """
    if new.operation not in ("refer", "answer") or old.keys == new.keys:
        return False
    return any(node.keys == old.keys for node in new_nodes) and any(node.keys == new.keys for node in old_nodes)


def _group_by_likeness(nodes: list[StatefulNode], likeness: Likeness) -> dict[str, list[StatefulNode]]:
    """Group the nodes that look alike: by kind, operation, state layout, origin topics, and the criterion `likeness`.

    A node is omitted if the criterion cannot judge it, or if the criterion is weak and the node is a named store.
    """
    groups: defaultdict[str, list[StatefulNode]] = defaultdict(list)
    for node in nodes:
        sign = likeness.get_sign(node)
        is_named_store = node.kind == "store" and not is_numbered(node)
        if sign and not (likeness.is_weak and is_named_store):
            groups[repr((node.kind, node.operation, node.form, node.origins, sign))].append(node)
    return groups


def _assign_stored_names(pairs: list[tuple[StatefulNode | None, StatefulNode]], taken: set[tuple[str, str]]) -> None:
    """Set `stored_as`, the name in Redis, of the new node in each (old, new) pair.

    A node that continues an old one takes over its name. Any other node keeps its own name, with a number appended if
    its (kind, name) is in `taken`. The assigned names are added to `taken`.
    """
    for old, new in pairs:
        if old is not None:
            new.stored_as = old.stored_as
        else:
            preferred_name = new.stored_as
            suffix = 1
            while (new.kind, new.stored_as) in taken:
                suffix += 1
                new.stored_as = f"{preferred_name}-{suffix}"
        taken.add((new.kind, new.stored_as))


def may_be_renamed(old: StatefulNode, new: StatefulNode) -> bool:
    """Return whether `new` may be the store `old`, which the application has both named and changed otherwise.

    For that, `old` must have had a generated name such as `count-1`, and `new` must be able to use its state.
    """
    old_key_steps = [step for step in old.before if step.startswith(KEY_MAKING_OPERATIONS)]
    new_key_steps = [step for step in new.before if step.startswith(KEY_MAKING_OPERATIONS)]
    has_same_layout = old.form[1:] == new.form[1:]  # windows and encodings; the first item is the subtopology
    is_alike = old.operation == new.operation and has_same_layout and old_key_steps == new_key_steps
    has_got_name = is_numbered(old) and not is_numbered(new)
    return is_alike and old.has_state and not is_copy(old) and has_got_name and find_broken_rule(old, new) is None


def _continues_state(old: StatefulNode, new: StatefulNode) -> bool:
    """Return whether `new` continues with what `old`, which looks alike, has stored.

    If the application replaces a store's name by another one of its own choice, the store starts empty. The exception
    is a store that is correct only with all records of its topics (`is_whole`), such as a topic's table.
    """
    if new.kind == "rows":  # a join of tables, which has no store of its own
        # With two given names and no common destination, a refused change rather shows that these are two joins.
        is_unrelated = not is_numbered(old) and not is_numbered(new) and set(old.ends).isdisjoint(new.ends)
        return not is_unrelated or find_broken_rule(old, new) is None
    if new.kind != "store":  # an internal topic
        return not has_other_records(old, new)
    if is_numbered(old) and is_numbered(new):
        return True
    may_continue = is_numbered(old) or is_numbered(new) or new.is_whole
    return may_continue and find_broken_rule(old, new) is None


def _find_rivals(new: StatefulNode, old_nodes: list[StatefulNode], current_nodes: list[StatefulNode]) -> list[str]:
    """Return the names of the old nodes that `new` may have been, if generated names can have shifted.

    For example, `count-2` becomes `count-1` if the count before it is removed. A shift is possible if `new` has a
    generated name, and the number of similar unnamed nodes that have or feed state has changed.
    """

    def is_rival(node: StatefulNode) -> bool:
        # The first item of `form` is the subtopology. In `ends`, "" stands for the stores with generated names.
        is_alike = (node.kind, node.operation, node.form[:1]) == (new.kind, new.operation, new.form[:1])
        leads_to_state = node.has_state or (node.kind == "topic" and "" in node.ends)
        shares_origin = not set(node.origins).isdisjoint(new.origins)
        return is_alike and is_numbered(node) and leads_to_state and shares_origin

    old_names = [node.name for node in old_nodes if is_rival(node)]
    current_names = [node.name for node in current_nodes if is_rival(node)]
    return old_names if new.name in current_names and len(old_names) != len(current_names) else []
