"""Describes the stateful nodes of a topology: stores, internal topics, and joins of tables.

A description has what is needed to recognise the node in another version of the app: see `matches.py`.
"""

import re
from collections.abc import Iterable, Mapping
from hashlib import blake2b

from redbroker.features.streams.state.description import Application, Operation, StatefulNode, SubtopologyDescription

NUMBERED = re.compile(
    r"(count|reduce|aggregate|process|table|table_lookup|(foreign-)?join|repartition|merge)-\d+(-\w+)?"
)
KEY_MAKING_OPERATIONS = ("source", "select_key", "group_by", "refer")
TABLE_SENDING_OPERATIONS = ("group_by", "refer", "answer")
"""They send changes of a table to an internal topic. `refer` and `answer` are the two halves of a foreign-key join."""
UNKNOWN_HASH = ""
"""Stands for `StatefulNode.keys` if functions cannot be compared, because the version of Python has changed."""


def is_numbered(node: StatefulNode) -> bool:
    """Return whether a node has a generated name such as `count-1`, because the application has not named it."""
    return NUMBERED.fullmatch(node.name) is not None


def is_copy(node: Operation | StatefulNode) -> bool:
    """Return whether a node is part of a copy that the start has added: see `plan/layout/cycles.py`."""
    return "original" in node.arguments


def has_other_key_function(old: StatefulNode, new: StatefulNode) -> bool:
    """Return whether the function of a node has changed, or one that makes its keys or times.

    Operations that only get topics of one version do not count: they come and go with a join or a merge.
    """
    if old.keys == new.keys:
        return False
    common_topics = set(old.origins) & set(new.origins)

    def list_common_steps(node: StatefulNode) -> list[str]:
        return sorted(step for origins, step in node.key_steps if not common_topics.isdisjoint(origins))

    return list_common_steps(old) != list_common_steps(new)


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
            key_steps=self._describe_key_steps(operation),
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

    def _describe_key_steps(self, operation: Operation) -> list[tuple[list[str], str]]:
        """Return the origins and the description of an operation, and of those that make its keys and times.

        The table of a lookup makes neither.
        """
        parents = dict(self._parents)
        for name, step in self._operations.items():
            if step.operation == "table_lookup":
                parents[name] = parents[name][:1]
        names = [step.arguments.get("original", step.name) for step in self._collect(operation.name, parents)]
        steps = [self._operations[name] for name in dict.fromkeys(names) if name]
        return [
            (self._find_origins(step.name), self._describe_steps([step])[0])
            for step in steps
            if step.operation in ("source", "select_key", "group_by") or step is operation
        ]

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
