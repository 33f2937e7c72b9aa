"""Finds the stateful nodes of a topology again in another version of it: stores, internal topics, and joins of tables.

A given name shows which is which. A number does not: `count-1` can be `count-2` now, or `spend`. Then the operations
around it do. What is found keeps its name in Redis. So nothing is moved, and processes of both versions use the same
state.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from hashlib import blake2b
from typing import NamedTuple

from redbroker.streams.changes import find_broken_rule
from redbroker.streams.description import Application, Operation, StatefulNode, SubtopologyDescription

NUMBERED = re.compile(
    r"(count|reduce|aggregate|process|table|table_lookup|(foreign-)?join|repartition|merge)-\d+(-\w+)?"
)
KEY_MAKING_OPERATIONS = ("source", "select_key", "group_by", "refer")
TABLE_SENDING_OPERATIONS = ("group_by", "refer", "answer")
"""They send changes of a table to an internal topic. `refer` and `answer` are the two halves of a foreign-key join."""
UNKNOWN_HASH = ""
"""Stands for `StatefulNode.keys` if functions cannot be compared, because the version of Python has changed."""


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


def is_numbered(node: StatefulNode) -> bool:
    """Return whether a node has a generated name such as `count-1`, because the application has not named it."""
    return NUMBERED.fullmatch(node.name) is not None


def is_copy(node: Operation | StatefulNode) -> bool:
    """Return whether a node is part of a copy that the start has added: see `layout/cycles.py`."""
    return "original" in node.arguments


# --- describing --------------------------------------------------------------------------------------------------


def list_stateful_nodes(app: Application, other: Application) -> list[StatefulNode]:
    """Describe the stateful nodes of `app` for a comparison with `other`, in the order of their declaration.

    The hashes of functions count only if both descriptions come from the same version of Python.
    """
    graph = _Graph(app, other)
    sortable = []
    for part in app.parts:
        for operation in part.operations:
            is_topic = graph.is_internal_sink(operation)
            if is_topic or operation.stores or operation.operation in ("join", "table_lookup"):
                node = graph.describe_node(operation, part)
                # `place` is the position in the declaration, which old descriptions lack. Their topics are sorted by
                # name instead, shorter names first, so that `repartition-9` comes before `repartition-10`.
                tie_breaker = (len(node.name), node.name) if is_topic else ()
                sortable.append(((operation.place, tie_breaker), node))
    sortable.sort(key=lambda pair: pair[0])
    return [node for _, node in sortable]


class _Graph:
    """The operations of an application by name, connected also through its internal topics."""

    def __init__(self, app: Application, other: Application) -> None:
        self._internal_topics = {topic for part in app.parts for topic in part.internal}
        self._operations = {operation.name: operation for operation in app.operations()}
        self._sinks: dict[str | None, str] = {}  # by internal topic
        for name, operation in self._operations.items():
            if operation.operation == "sink" and operation.topic in self._internal_topics:
                self._sinks[operation.topic] = name
        self._parents: dict[str, list[str]] = {}
        for name, operation in self._operations.items():
            if not operation.parents and operation.topic in self._sinks:
                self._parents[name] = [self._sinks[operation.topic]]
            else:
                self._parents[name] = operation.parents
        self._children: dict[str, list[str]] = {}
        for name in self._operations:
            self._children[name] = [child for child in self._operations if name in self._parents[child]]
        all_operations = [*self._operations.values(), *other.operations()]
        # `code` is "<version of Python> <hash of bytecode>". Hashes of different versions cannot be compared.
        python_versions = {operation.code.partition(" ")[0] for operation in all_operations}
        self._compares_code = len(python_versions) == 1
        answers = [operation for operation in app.operations() if operation.operation == "answer"]
        self._foreign_join_stores = {answer.named or answer.stores[0]: answer.stores[0] for answer in answers}

    def is_internal_sink(self, operation: Operation) -> bool:
        """Return whether an operation writes an internal topic."""
        return operation.name in self._sinks.values()

    def describe_node(self, operation: Operation, part: SubtopologyDescription) -> StatefulNode:
        """Describe a stateful operation of the subtopology `part`, so that another version can recognise its state.

        The operation writes an internal topic, has a store, or is a join that only reads the stores of tables.
        `StatefulNode` explains the fields of the result.
        """
        first_parent = self._operations[operation.parents[0]] if operation.parents else operation
        upstream = self._collect_upstream(operation.name)
        downstream = [step for step in self._collect(operation.name, self._children) if not is_copy(step)]
        operation_type = operation.operation
        form = []  # how its state is laid out: subtopology, windows and encodings
        if self.is_internal_sink(operation):
            kind = "topic"
            name = operation.name.removesuffix("-sink")
            stored_as = str(operation.topic)
            if first_parent.operation in TABLE_SENDING_OPERATIONS:
                operation_type = first_parent.operation
        elif operation.stores:
            kind = "store"
            stored_as = operation.stores[0]
            name = operation.named or stored_as
            store = part.stores[stored_as]
            form = [part.name, store.window, store.key, store.value]
        else:
            # No store of its own: a join of two tables ("rows"), or a lookup, which has a store only with `grace`.
            kind = "rows" if operation.operation == "join" else "store"
            name = operation.named or operation.name
            stored_as = name
            form = [part.name]
        derived_arguments = {
            "timestamp": {step.topic: step.arguments.get("timestamp") for step in upstream if not step.parents},
            "feeds_windows": any("grace" in step.arguments for step in downstream if step is not operation),
        }
        is_table_of_topic = operation.operation == "table" and len(upstream) == 2  # itself and its source
        needs_all_records = operation.operation == "answer" or is_table_of_topic
        senders = [step for step in upstream if step is not operation]
        stores_foreign_join = operation.operation == "table" and senders[0].name in self._foreign_join_stores
        inputs = self._identify(senders[:1] if stores_foreign_join else senders)
        return StatefulNode(
            kind=kind,
            name=name,
            origins=self._find_origins(operation.name),
            stored_as=stored_as,
            has_state=bool(operation.stores),
            operation=operation_type,
            form=form,
            is_whole=needs_all_records,
            before=self._describe_steps(upstream),
            after=self._describe_steps(downstream),
            ends=list_destinations(downstream),
            rows=self._find_grouped_stores(first_parent),
            keys=self._hash_key_makers(operation, upstream),
            sides=[self._describe_input(parent) for parent in operation.parents],
            arguments=operation.arguments | derived_arguments,
            join=senders[0].name if stores_foreign_join else "",
            inputs=sorted(inputs),
            bystanders=sorted(self._identify(self._operations.values()) - self._identify(upstream)),
        )

    def _identify(self, operations: Iterable[Operation]) -> set[str]:
        """Return the names by which other versions know these operations: that of a store in Redis, or a given one.

        Sources, copies and operations that have neither are left out.
        """
        names = set()
        for operation in operations:
            if not operation.parents or is_copy(operation) or self.is_internal_sink(operation):
                continue
            if operation.stores:
                names.add(operation.stores[0])
            elif operation.name in self._foreign_join_stores:
                names.add(self._foreign_join_stores[operation.name])
            elif _has_given_name(operation):
                names.add(operation.name)
        return names

    def _hash_key_makers(self, operation: Operation, upstream: list[Operation]) -> str:
        """Return a hash of an operation and of those `upstream` that make its keys and times, or `UNKNOWN_HASH`."""
        if not self._compares_code:
            return UNKNOWN_HASH
        key_makers = [step for step in upstream if step.operation in KEY_MAKING_OPERATIONS or step is operation]
        return _hash_steps(self._describe_steps(key_makers))

    def _describe_input(self, parent: str) -> tuple[list[str], str]:
        """Return the topics whose records reach the operation `parent`, and a hash of the operations on their way."""
        steps = self._describe_steps(self._collect_upstream(parent))
        return self._find_origins(parent), _hash_steps(steps)

    def _collect_upstream(self, name: str) -> list[Operation]:
        """Return the operation `name` and all that lead to it, with the originals in the place of copies."""
        names = [step.arguments.get("original", step.name) for step in self._collect(name, self._parents)]
        return [self._operations[declared] for declared in dict.fromkeys(names) if declared]

    def _collect(self, name: str, edges: Mapping[str, list[str]]) -> list[Operation]:
        """Return the operation `name` and all that `edges` lead to from it, directly or indirectly.

        `edges` has the parents or the children of each operation. The search passes through internal topics, but their
        sinks and sources are left out of the result.
        """
        names = [name]
        for current in names:  # the loop appends to the list
            names += [neighbour for neighbour in edges[current] if neighbour not in names]
        operations = [self._operations[reached] for reached in names]
        return [operation for operation in operations if operation.topic not in self._internal_topics]

    def _describe_steps(self, operations: Iterable[Operation]) -> list[str]:
        """Return one string per operation, sorted, that stays the same if the operation gets another name."""
        steps = []
        for operation in operations:
            source_topic = "" if operation.parents else operation.topic
            code = operation.code if self._compares_code else ""
            branch_index = ""
            if operation.operation == "branch":
                children = self._children[operation.parents[0]]
                siblings = [child for child in children if not is_copy(self._operations[child])]
                branch_index = str(siblings.index(operation.name))
            steps.append(f"{operation.operation} {source_topic} {code} {branch_index}")
        return sorted(steps)

    def _find_origins(self, name: str) -> list[str]:
        """Return the topics of the application whose records reach an operation, sorted."""
        upstream = self._collect(name, self._parents)
        return sorted(str(operation.topic) for operation in upstream if not operation.parents)

    def _find_grouped_stores(self, source: Operation) -> list[str]:
        """Return the stores that have the rows of a grouped table, if `source` reads the changes of that table.

        `Table.group_by` sends these changes through an internal topic. The result is the nearest stores upstream of
        that `group_by`. It is empty if `source` does not read such a topic.
        """
        if source.topic not in self._sinks:
            return []
        sink = self._sinks[source.topic]
        sender = self._parents[sink][0]
        if self._operations[sender].operation != "group_by":
            return []
        parents_until_stores = {
            name: [] if operation.stores else self._parents[name] for name, operation in self._operations.items()
        }
        upstream = self._collect(sender, parents_until_stores)
        return [operation.named or operation.stores[0] for operation in upstream if operation.stores]


def _has_given_name(operation: Operation) -> bool:
    """Return whether the application has named an operation, which otherwise has a name such as `filter-1`."""
    is_named_after_type = re.fullmatch(rf"{operation.operation}-\d+", operation.name)
    return not is_named_after_type and not NUMBERED.fullmatch(operation.name)


def _hash_steps(steps: list[str]) -> str:
    """Return a short hash of described operations. It is stored, so it must stay the same in all versions."""
    return blake2b(repr(steps).encode(), digest_size=6).hexdigest()


def list_destinations(operations: Iterable[Operation]) -> list[str]:
    """Return the names of the topics and stores that these operations write, sorted.

    Generated names such as `count-1` can shift between versions, so they are all replaced by one empty string.
    """
    names = set()
    for operation in operations:
        if operation.operation == "sink":
            name = operation.topic
        else:
            name = operation.named or next(iter(operation.stores), None)
        if name and not is_copy(operation):
            names.add("" if NUMBERED.fullmatch(name) else name)
    return sorted(names)


# --- matching ----------------------------------------------------------------------------------------------------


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
    names such as `count-1`. A copy that continues has got its previous name from `stored_layout.py`.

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
