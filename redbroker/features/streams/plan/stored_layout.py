"""Finds the subtopologies and copies of the previous version of an app in its current topology.

Stores cannot move to another subtopology. So each topic stays in the subtopology that has read it, and a join that has
read a copy goes on with it, in whatever order the application now declares its operations.
"""

from typing import TYPE_CHECKING

from redbroker.client.values.windowed_key import WindowedSerde
from redbroker.features.streams.plan.continuation import match_topics
from redbroker.features.streams.plan.cycles import Layout
from redbroker.features.streams.plan.describing import describe_plan
from redbroker.features.streams.plan.matches import match_nodes
from redbroker.features.streams.plan.stateful_nodes import is_copy, list_stateful_nodes

if TYPE_CHECKING:
    from redbroker.features.streams.plan.nodes import Node
    from redbroker.features.streams.plan.plan import Plan
    from redbroker.features.streams.state.description import Application, Operation, StatefulNode


def find_stored_layout(plan: Plan, previous: Application) -> Layout[Node] | None:
    """Return what the `previous`, stored description fixes of the layout of a plan that has no copies yet.

    Return None if the app has run and has never had copies. Then it gets none.
    """
    if not previous.parts:
        return Layout()
    if any(map(is_copy, previous.operations())) or any(map(is_copy, previous.unused)):
        return _Comparison(plan, previous).build_layout()
    return None


class _Comparison:
    """Compares a plan that has no copies yet with the previous description."""

    def __init__(self, plan: Plan, previous: Application) -> None:
        self._plan = plan
        self._previous = previous
        self._current = describe_plan(plan, previous.id)
        self._operations = {operation.name: operation for operation in previous.operations()}
        self._parts = {operation.name: part.name for part in previous.parts for operation in part.operations}
        old_app = _prepare_for_matching(previous)
        new_app = _prepare_for_matching(self._current)
        self._old_nodes = list_stateful_nodes(old_app, new_app)
        new_nodes = [node for node in list_stateful_nodes(new_app, old_app) if node.kind != "topic"]
        self._names_with_state: set[str] = set()  # also with that of a still earlier version
        self._resumed: dict[str, str] = {}  # the former name of each store that only a still earlier version had
        self._continued: dict[tuple[str, bool], StatefulNode] = {}  # by name, and by whether it has a store
        for old, new in match_nodes(self._old_nodes, previous.unused, new_nodes):
            if old is not None and old.has_state:
                self._names_with_state.add(new.name)
            if old is not None and old in self._old_nodes:
                self._continued[new.name, new.has_state] = old
            elif old is not None:
                self._resumed[new.name] = old.name

    def build_layout(self) -> Layout[Node]:
        """Return what the stored state fixes of the layout."""
        stored_nodes = [*self._old_nodes, *self._previous.unused]
        layout: Layout[Node] = Layout(
            uncopyable={source.node for source in self._plan.sources.values() if source.has_row_changes},
            partial={node.name for node in stored_nodes if node.arguments.get("is_partial")},
            taken_names={node.name for node in stored_nodes},
        )
        resumed_parts = set()
        needs_old_rows = self._find_readers_of_old_rows()
        for child in self._plan.nodes:
            if len(child.parents) < 2 and not child.stores:
                continue
            old_child = self._find_old_operation(child)
            if old_child is not None:
                layout.stored_groups[child] = self._parts[old_child.name]
            for parent in child.parents:
                for copy in self._list_stored_copies(parent, child, old_child):
                    if copy.name in layout.partial and child in needs_old_rows and not self._reads(old_child, copy):
                        continue
                    names = layout.copies.setdefault((parent, child, self._parts[copy.name]), [])
                    names.append(copy.name if copy.stores else copy.name.removesuffix("-source"))
                for unused_copy in self._list_unused_copies(parent, child):
                    part = unused_copy.form[0]
                    layout.copies.setdefault((parent, child, part), []).append(unused_copy.name)
                    resumed_parts.add(part)
                if self._would_lack_rows(parent, child):
                    layout.incomplete.add((parent, child))
                    if child not in needs_old_rows and _can_be_fetched(parent):
                        layout.fetchable.add((parent, child))
        self._place_new_joins(layout)
        layout.stored_groups |= self._find_stored_groups_of_sources(resumed_parts)
        return layout

    def _find_readers_of_old_rows(self) -> set[Node]:
        """Return the nodes that need the true previous row with each change, because stored state depends on it.

        A partial copy can miss the changes that processes of the previous version make. Such state would stay wrong.
        """
        sinks = self._plan.sinks_by_source
        feeding_state: set[Node] = set()
        readers: set[Node] = set()
        for node in reversed(self._plan.nodes):
            if node.operation in ("table_lookup", "to_stream"):
                continue
            senders = [sinks[node]] if node in sinks else node.parents
            if node in feeding_state or node.state_name in self._names_with_state:
                feeding_state.update(senders)
                if node in readers or node.operation not in ("table", "map"):
                    readers.update(senders)
                if node.operation == "answer" or node.add_own_copy is not None:
                    readers.add(node)
        return readers

    def _reads(self, operation: Operation | None, copy: Operation) -> bool:
        """Return whether an operation of the previous version gets the changes of a copy within its task."""
        if operation is None:
            return False
        return operation is copy or any(self._reads(self._operations[name], copy) for name in operation.parents)

    def _place_new_joins(self, layout: Layout[Node]) -> None:
        """Give each new join of two tables with rows the stored group of the stores behind it, which cannot move."""
        stored_groups = {node: stored_group for node, stored_group in layout.stored_groups.items() if node.stores}
        for node in reversed(self._plan.nodes):
            if node not in stored_groups:
                continue
            stored_groups = dict.fromkeys(node.parents, stored_groups[node]) | stored_groups
            if len(node.parents) > 1 and all((parent, node) in layout.incomplete for parent in node.parents):
                layout.stored_groups.setdefault(node, stored_groups[node])

    def _find_stored_groups_of_sources(self, resumed_parts: set[str]) -> dict[Node, str]:
        """Return the stored subtopology of each source that has one.

        An internal topic that the previous version did not use has none, because a new topic can take its place.
        The exception is a topic of the `resumed_parts`, whose copies are used again.
        """
        internal_topics = {topic.name: topic.stored_as for _, topic in match_topics(self._previous, self._current)}
        used_topics = {operation.topic for operation in self._operations.values()}
        parts = {topic: part.name for part in self._previous.parts for topic in part.topics}
        stored_groups = {}
        for source in self._plan.sources.values():
            topic = internal_topics[source.node.name.removesuffix("-source")] if source.internal else source.topic
            if topic in parts and (topic in used_topics or not source.internal or parts[topic] in resumed_parts):
                stored_groups[source.node] = parts[topic]
        return stored_groups

    def _find_old_operation(self, node: Node) -> Operation | None:
        """Return the operation of the previous version that a join, merge or store continues.

        A join by foreign key continues the join whose subscriptions it has. Their store has the name of the join.
        """
        has_store = bool(node.stores)
        old = self._continued.get((node.state_name, has_store))
        if node.add_own_copy is not None:
            old = self._continued.get((node.name, True), old)
        if old is None:
            return None
        for operation in self._operations.values():
            if (operation.named or operation.name) == old.name and bool(operation.stores) == has_store:
                return operation
        return None

    def _list_stored_copies(self, parent: Node, child: Node, old_child: Operation | None) -> list[Operation]:
        """Return the stored copies from which `child` could get the records of `parent`, the most likely one first.

        The copy of a table is found with that table. Any other copy is found with the operation that reads it.
        """
        if parent.is_table and child.add_own_copy is None:
            old_names = self._find_old_names(parent)
            arguments = {"copy_of": old_names, "join": None}
            return [copy for copy in self._operations.values() if arguments.items() <= copy.arguments.items()]
        if old_child is None:
            return []
        position = child.parents.index(parent)
        names = old_child.parents[position:] + old_child.parents[:position]
        copies = [self._operations[name] for name in names if is_copy(self._operations[name])]
        if child.add_own_copy is not None:
            return copies if parent is child.parents[1] else []
        return [copy for copy in copies if copy.operation == "source"]

    def _list_unused_copies(self, parent: Node, child: Node) -> list[StatefulNode]:
        """Return the copies of the table `parent` with which a join that comes back can go on, the latest one first.

        A join by foreign key goes on with its own copy, which lacks the same changes as its other stores. Any other
        join needs a copy that lacks none, because its table was removed together with it.
        """
        copies = [node for node in reversed(self._previous.unused) if "copy_of" in node.arguments]
        if child.add_own_copy is not None:
            if parent is not child.parents[1] or child.name not in self._resumed:
                return []
            return [copy for copy in copies if copy.arguments["join"] == self._resumed[child.name]]
        if not parent.is_table:
            return []
        old_names = sorted(self._resumed.get(node.state_name, "") for node in parent.list_row_origins())
        arguments = {"copy_of": old_names, "join": None}
        complete_copies = [copy for copy in copies if not copy.arguments.get("is_outdated")]
        return [copy for copy in complete_copies if arguments.items() <= copy.arguments.items()]

    def _find_old_names(self, table: Node) -> list[str]:
        """Return the names that the origins of a table's rows had in the previous version, or "" for new ones."""
        old_nodes = [self._continued.get((node.state_name, bool(node.stores))) for node in table.list_row_origins()]
        return sorted("" if old is None else old.name for old in old_nodes)

    def _would_lack_rows(self, parent: Node, child: Node) -> bool:
        """Return whether a new copy of `parent` would lack rows that `child` needs.

        A join by foreign key needs only the rows that have changed since it began.
        """
        if child.add_own_copy is not None:
            return child.name in self._names_with_state
        return parent.is_table and any(node.state_name in self._names_with_state for node in parent.list_row_origins())


def _can_be_fetched(table: Node) -> bool:
    """Return whether a copy needs nothing of a table but the current row of each key: no history and no windows."""
    formats = [node.format for node in table.list_row_origins() if node.format is not None]
    has_windows = any(store.window or isinstance(store.key, WindowedSerde) for store in formats)
    return not has_windows and table.get_underived().arguments.get("history") is None


def _prepare_for_matching(application: Application) -> Application:
    """Return a description whose nodes can be matched before the layout is known, and whose merges count as joins."""
    prepared = application.model_copy(deep=True)
    for part in prepared.parts:
        part.name = ""
        for operation in part.operations:
            if operation.operation == "merge":
                operation.operation = "join"
    return prepared
