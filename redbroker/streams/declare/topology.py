"""What an application processes: a graph of operations, from source topics to others.

    source ──► filter ──► group_by ──► repartition topic ──► source ──► count ──► sink
    └────────── subtopology `orders` ─────────┘              └─ subtopology `spend-repartition` ─┘

Nodes that are connected form a subtopology. A task is one partition of it: it reads this partition of all its source
topics, and has its own state. Only internal topics connect subtopologies. Where these would form a cycle, and results
depend on time, the start adds copies that cut it: see `layout/cycles.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from redbroker.engine.metadata.topic import check_topic_argument
from redbroker.streams.plan.delays import set_source_delays
from redbroker.streams.plan.fingerprint import compute_fingerprint
from redbroker.streams.plan.key_placement import find_met_sources
from redbroker.streams.plan.layout.copies import add_copies
from redbroker.streams.plan.layout.cycles import Layout, connect, find_cyclic, plan_cuts
from redbroker.streams.plan.layout.expiry_order import find_timed_expiries
from redbroker.streams.plan.nodes import Node, Source, Subtopology, build_topology_error
from redbroker.streams.plan.timing import Timing
from redbroker.streams.state.description import Application, Operation, StoredState, SubtopologyDescription
from redbroker.streams.state.values.own_types import Types
from redbroker.streams.state.values.serdes import Serde
from redbroker.streams.state.values.windowed_key import WindowedSerde

if TYPE_CHECKING:
    pass


@dataclass(eq=False)
class Topology:
    """The graph of all stream operations of an app: `app.topology`. `describe` returns it for people and tools.

    nodes   in the order in which the application declares them. So parents come first
    """

    nodes: list[Node] = field(default_factory=list)
    types: Types = field(default_factory=Types)
    sources: dict[str, Source] = field(default_factory=dict)
    internal: dict[str, tuple[Node, int | Node | None]] = field(default_factory=dict)
    """For each internal topic: the sink that writes it, and what decides its number of partitions.

    That is the number itself, a node with whose records the topic must be co-partitioned, or None for the default.
    """
    names: dict[str, str] = field(default_factory=dict)
    """The names of subtopologies in Redis, if they are not their first topics in alphabetical order.

    A subtopology keeps its name when it gets another topic. See `continuation.py`.
    """
    stored: Application = field(default_factory=Application)
    """The description that Redis has since the app started."""
    _copies: set[Node] = field(default_factory=set, init=False)
    """The nodes that `_lay_out` has added."""
    _layout: Layout[Node] = field(default_factory=Layout, init=False)
    """What the stored state has fixed of the subtopologies."""
    _planners: set[Callable[[Topology], None]] = field(default_factory=set, init=False)
    """The functions that `_lay_out` calls once it is certain which task has each operation."""
    _is_laid_out: bool = field(default=False, init=False)

    def add(self, node: Node) -> Node:
        """Add a node and return it.

        Raises STREAMS_INVALID_TOPOLOGY if its name or one of its stores exists, or if its parents belong to another
        app.
        """
        names = [("store", store) for store in node.stores]
        names.append(("name", node.name))
        for argument, value in names:
            if not isinstance(value, str):
                raise build_topology_error(f'{argument}={value!r} is not a string. Fix: {argument}="spend"')
        if node.topic is not None:
            check_topic_argument("topic", node.topic)
        if not set(node.parents) <= set(self.nodes):
            raise build_topology_error(
                f"{node.name} combines streams or tables of two apps. Fix: declare all of them with one app"
            )
        for other in self.nodes:
            if shared := set(other.stores) & set(node.stores):
                raise build_topology_error(
                    f"the store {min(shared)!r} is used twice. Fix: use another {node.naming_argument}=…"
                )
            if other.name == node.name:
                name = node.name.removesuffix("-source").removesuffix("-sink")
                raise build_topology_error(
                    f"two operations, or an operation and a topic, are named {name!r}. Fix: use another"
                    f" {node.naming_argument}=…"
                )
        self.nodes.append(node)
        self._is_laid_out = False
        return node

    def new_name(self, operation: str) -> str:
        """Return the first free name such as `count-1`, for an operation that the application does not name."""
        taken = {node.name.removesuffix("-source").removesuffix("-sink") for node in self.nodes}
        suffix = 1
        while f"{operation}-{suffix}" in taken:
            suffix += 1
        return f"{operation}-{suffix}"

    def move_topics(self, topics: Mapping[str, str]) -> None:
        """Point the sinks and sources of all internal topics to the topics that the app really uses.

        `topics` has the actual topic for each internal topic's name in the topology, such as `repartition-1`. After a
        change of the topology, that can be a topic that an earlier version has created under another name.
        """
        moved = {topic: topics[sink.name.removesuffix("-sink")] for topic, (sink, _) in self.internal.items()}
        for node in self.nodes:
            if node.topic in moved:
                node.topic = moved[node.topic]
        for source in self.sources.values():
            source.topic = moved.get(source.topic, source.topic)
        self.sources = {source.topic: source for source in self.sources.values()}
        self.internal = {moved[topic]: entry for topic, entry in self.internal.items()}

    def subtopologies(self) -> list[Subtopology]:
        """Return the groups of connected nodes, sorted by name. Sets `Source.is_awaited` and `Node.feeds_windows`.

        If the app has not started yet, this first adds the copies that it would get without stored state.
        """
        if not self._is_laid_out:
            self._lay_out(Layout())
        groups = connect(self.nodes, self._layout).list_all()
        subtopologies = sorted(map(self._build_subtopology, groups), key=lambda subtopology: subtopology.name)
        self._choose_awaited(subtopologies)
        set_source_delays(self.nodes, subtopologies, self._get_sinks_by_source())
        Timing(subtopologies).mark_sources()
        met_sources = find_met_sources(self.nodes, self._get_sinks_by_source(), self._copies)
        for source in self.sources.values():
            source.meets_own_keys = source.node in met_sources
        return subtopologies

    def _choose_awaited(self, subtopologies: list[Subtopology]) -> None:
        """Set `is_awaited` for the source of each internal topic, and `feeds_windows` for its sink.

        A topic is awaited if its readers keep their stream time behind that of its senders. That is the normal case.
        The exception is a cycle that is not cut: the reader is upstream of itself, and would wait for itself.
        """
        subtopology_of = {node: subtopology for subtopology in subtopologies for node in subtopology.nodes}

        def get_sender(source: Source) -> Subtopology:
            return subtopology_of[self._get_sink(source.topic)]

        for reader in subtopologies:
            for source in reader.sources:
                if not source.internal:
                    continue
                upstream = [get_sender(source)]
                for subtopology in upstream:  # the loop appends to the list, until it has all indirect senders
                    senders = [get_sender(earlier) for earlier in subtopology.sources if earlier.internal]
                    upstream += [sender for sender in senders if sender not in upstream]
                source.is_awaited = reader not in upstream
                self._get_sink(source.topic).feeds_windows = reader.reaches_windows(source)

    def _get_sink(self, internal_topic: str) -> Node:
        """Return the node that writes an internal topic."""
        sink, _ = self.internal[internal_topic]
        return sink

    def _get_sinks_by_source(self) -> dict[Node, Node]:
        """Return, by the node that reads each internal topic, the node that writes it."""
        return {source.node: self._get_sink(source.topic) for source in self.sources.values() if source.internal}

    def uncertain(self) -> list[str]:
        """Return the internal topics whose records may be processed in another order in a replay, where that matters.

        These topics are part of a cycle that was not cut, so their readers cannot wait for their senders.
        """
        sources = [source for subtopology in self.subtopologies() for source in subtopology.sources]
        cyclic = self._find_cyclic(self._list_time_dependent())
        return [
            source.topic for source in sources if source.internal and not source.is_awaited and source.node in cyclic
        ]

    def _build_subtopology(self, group: frozenset[Node]) -> Subtopology:
        """Make a subtopology of connected nodes. It is named after its first topic, unless Redis has another name."""
        nodes = tuple(node for node in self.nodes if node in group)
        sources = tuple(source for source in self.sources.values() if source.node in group)
        first_topic = min(source.topic for source in sources)
        return Subtopology(self.names.get(first_topic, first_topic), sources, nodes, self.stored.stored_as())

    def _list_joined_topics(self) -> list[list[str]]:
        """Return the groups of topics that need equal numbers of partitions.

        A subtopology reads the same partition of all its topics, and a copy keeps each record in its partition.
        """
        groups = connect(self.nodes, self._layout)
        for sink, source in self._list_internal_topics():
            if sink in self._copies:
                groups.merge(sink, source)
        return [
            [topic for topic, source in self.sources.items() if source.node in group] for group in groups.list_all()
        ]

    # --- cycles --------------------------------------------------------------------------------------------------

    def _lay_out(self, layout: Layout[Node] | None) -> None:
        """Cut cycles with copies, after removing those of an earlier call. Declared nodes keep their names.

        `layout` is what the stored state fixes. With None, nothing is cut.
        """
        self._remove_copies()
        declared_nodes = list(self.nodes)
        self._layout = layout or Layout()
        cyclic = set() if layout is None else self._find_cyclic(self._list_time_dependent())
        plan = plan_cuts(declared_nodes, self._list_internal_topics(), cyclic, self._layout)
        groups = connect(declared_nodes, self._layout)
        divided = cyclic.union(*(groups.get(node) for group in plan for node in group))
        for node in declared_nodes:
            if node.arguments.get("ttl"):  # other tasks must get its tombstones before the changes that follow them
                node.is_timed = node in divided
        for group, connections in plan.items():
            add_copies(self, connections, self._layout, self._layout.find_home(group))
        self._copies = set(self.nodes) - set(declared_nodes)
        self._sort_nodes()
        for node in find_timed_expiries(self.nodes, self._get_sinks_by_source()):
            node.is_timed = True
        for plan_operations in self._planners:
            plan_operations(self)
        self._is_laid_out = True

    def _sort_nodes(self) -> None:
        """Move each node before the first one that gets its records, if it is not there yet."""
        sinks = self._get_sinks_by_source()
        sorted_nodes: dict[Node, None] = {}

        def insert(node: Node) -> None:
            if node not in sorted_nodes:
                for sender in [sinks[node]] if node in sinks else node.parents:
                    insert(sender)
                sorted_nodes[node] = None

        for node in self.nodes:
            insert(node)
        self.nodes = list(sorted_nodes)

    def _remove_copies(self) -> None:
        """Make the topology what the application has declared."""
        self.nodes = [node for node in self.nodes if node not in self._copies]
        for node in self.nodes:
            node.parents = tuple(parent.get_declared() for parent in node.parents)
        self.sources = {topic: source for topic, source in self.sources.items() if source.node not in self._copies}
        self.internal = {topic: entry for topic, entry in self.internal.items() if topic in self.sources}
        self._copies = set()

    def _list_internal_topics(self) -> list[tuple[Node, Node]]:
        """Return the sink and the source node of each internal topic."""
        return [(sink, source) for source, sink in self._get_sinks_by_source().items()]

    def _list_time_dependent(self) -> list[Node]:
        """Return the nodes whose results can depend on when records arrive. Those of other nodes end up the same.

        Besides those that use the time, these are the stores behind `merge` and `to_stream`, where order matters.
        """
        sinks = self._get_sinks_by_source()
        order_sensitive: set[Node] = set()
        for node in self.nodes:
            senders = [sinks[node]] if node in sinks else node.parents
            if node.operation in ("merge", "to_stream") or not order_sensitive.isdisjoint(senders):
                order_sensitive.add(node)
        return [node for node in self.nodes if node.depends_on_time or (node.stores and node in order_sensitive)]

    def _find_cyclic(self, upstream_of: list[Node]) -> set[Node]:
        """Return the nodes of each subtopology that is in a cycle, and has or reaches one of these nodes."""
        return find_cyclic(self.nodes, self._list_internal_topics(), self._layout, upstream_of)

    def _list_uncut_joins(self) -> list[str]:
        """Return the names of the operations that close the cycles of the `uncertain` topics."""
        cyclic = self._find_cyclic(self._list_time_dependent())
        plan = plan_cuts(self.nodes, self._list_internal_topics(), cyclic, Layout())
        children = {child for connections in plan.values() for _, child in connections}
        if not children:  # the cycle passes topics that only the stored state keeps in one subtopology
            children = {node for node in cyclic if len(node.parents) > 1}
        # The name of a foreign-key join is that of the store of its step `answer`.
        names = (node.stores[0] if node.operation == "answer" else node.name for node in children)
        return sorted(set(names))

    # --- description ---------------------------------------------------------------------------------------------

    def describe(self, application_id: str = "", partitions: Mapping[str, int] | None = None) -> Application:
        """Return a description of all operations, topics and stores. It needs no connection, so the app need not run.

        application_id   the `id` of the description
        partitions       the number of partitions of each topic, if known. Then the description shows the number of
                         tasks

        print(app.topology.describe())
        """
        subtopologies = self.subtopologies()  # first, because it can add copies
        origins = self._find_origins()
        partition_counts = partitions or {}
        parts = []
        for subtopology in subtopologies:
            topics = sorted(source.topic for source in subtopology.sources)
            stores = {}
            for node in subtopology.nodes:
                for index, name in enumerate(node.stores):
                    stores[name] = _describe_store(node, index, origins[node])
            part = SubtopologyDescription(
                name=subtopology.name,
                topics=topics,
                internal=[topic for topic in topics if topic in self.internal],
                partitions=max(partition_counts.get(topic, 0) for topic in topics),
                operations=[self._describe_operation(node) for node in subtopology.nodes],
                stores=stores,
            )
            parts.append(part)
        return Application(id=application_id, parts=parts, orders=self.types.get_field_orders())

    def _describe_operation(self, node: Node) -> Operation:
        """Describe one node, with a hash of the application's functions in it: for a source, of `timestamp=`."""
        source = next((source for source in self.sources.values() if source.node is node), None)
        if source is None:
            code = compute_fingerprint(node.make)
            arguments = node.arguments
        else:
            code = compute_fingerprint(source.timestamp)
            arguments = {"timestamp": source.timestamp is not None}
        if node in self._copies:  # "" if it only transports the records
            arguments = arguments | {"original": "" if node.original is None else node.get_declared().name}
        return Operation(
            name=node.name,
            operation=node.operation,
            parents=[parent.name for parent in node.parents],
            topic=node.topic,
            stores=list(node.stores),
            table=node.table,
            named=node.stores[0] if node.stores else "",
            place=self.nodes.index(node),
            code=code,
            arguments=arguments,
        )

    def _find_origins(self) -> dict[Node, set[str]]:
        """Return the topics from which the records of each node come. Internal topics are followed to their origins."""
        origins_by_node: dict[Node, set[str]] = {}
        for node in self.nodes:
            origins = {topic for parent in node.parents for topic in origins_by_node[parent]}
            if not node.parents and node.topic is not None:  # a source; it has a sink only if its topic is internal
                sink, _ = self.internal.get(node.topic, (None, None))
                origins = {node.topic} if sink is None else origins_by_node.get(sink, {node.topic})
            origins_by_node[node] = origins
        return origins_by_node


def _describe_store(node: Node, index: int, origins: set[str]) -> StoredState:
    """Describe the store `node.stores[index]`. Only the first store of a node with a `format` can be queried."""
    store = StoredState(operation=node.operation, origins=sorted(origins))
    if node.format is None or index > 0:
        return store
    key = detect_encoding(node.format.key)
    value = detect_encoding(node.format.value)
    return store.model_copy(update={"kind": node.format.kind, "key": key, "value": value, "window": node.format.window})


def detect_encoding(serde: Serde) -> str:
    """Return how a serde stores values: "text", "bytes" or "json", or "windows of" one of these.

    It finds out by decoding the sample `"x"`, including its quotes. A serde for text or bytes keeps the quotes, and one
    for JSON removes them or fails.
    """
    if isinstance(serde, WindowedSerde):

        def decode_key(key: bytes | None) -> Any:
            return serde.decode((key or b"") + b"@0/1").key  # append any window, as in `key@start/end`

        return f"windows of {detect_encoding(Serde(serde.encode, decode_key))}"
    try:
        decoded = serde.decode(b'"x"')
    except Exception:  # the serde expects JSON of another type than a string
        return "json"
    if isinstance(decoded, bytes) and decoded == b'"x"':
        return "bytes"
    if isinstance(decoded, str) and decoded == '"x"':
        return "text"
    return "json"
