"""What an application processes: a graph of operations, from source topics to others.

    source ──► filter ──► group_by ──► repartition topic ──► source ──► count ──► sink
    └────────── subtopology `orders` ─────────┘              └─ subtopology `spend-repartition` ─┘

Nodes that are connected form a subtopology. A task is one partition of it: it reads this partition of all its source
topics, and has its own state. Only internal topics connect subtopologies.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import TYPE_CHECKING, Any, Literal

from redbroker.base.durations import DurationError, Span, span_ms
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.metadata.topic import check_topic_argument
from redbroker.streams.description import Application, Operation, StoredState, SubtopologyDescription
from redbroker.streams.fingerprint import fingerprint
from redbroker.streams.values.own_types import Types
from redbroker.streams.values.serdes import Serde
from redbroker.streams.values.windowed_key import WindowedSerde

if TYPE_CHECKING:
    from redbroker.streams.context import TaskContext
    from redbroker.streams.operator import Operator


OnFailure = Literal["raise", "skip", "dead-letter"]


@dataclass(frozen=True)
class StoreFormat:
    """What other processes need to read a store, for `app.query`.

    kind     `values`: one value per key. Others are listed in `query.py`
    window   what the windows depend on, such as their size. With another one, the stored state is not usable
    """

    key: Serde
    value: Serde
    kind: str = "values"
    window: str = ""


@dataclass(eq=False)
class Node:
    """One operation. `make` returns its operator for one task.

    ports    the method of the operator that gets the records of each parent
    stores   the names of its stores
    format   of its first store, if queries can read it
    idle_ms  after so long without records, the stream time goes on with the clock
    is_timed what is due there must not see later records, also if these are of other topics
    feeds_windows   a sink whose records next reach the state of windows, or of a join. `Topology.subtopologies` sets it
    """

    name: str
    operation: str
    parents: tuple[Node, ...]
    make: Callable[[TaskContext], Operator]
    ports: tuple[str, ...] = ("process",)
    stores: tuple[str, ...] = ()
    topic: str | None = None  # of a source or sink; for other operations, a topic for late records
    format: StoreFormat | None = None
    idle_ms: int | None = None
    is_timed: bool = False
    feeds_windows: bool = False
    table: str | None = None  # the store that a global join reads
    arguments: dict[str, Any] = field(default_factory=dict)  # those that `changes.py` compares
    joined_key: Serde | None = None  # of the windows in which a join of streams keeps its sides
    rows: tuple[Serde, Serde] | None = None  # of keys and values, if single changes can be left out: see left_out.py

    @property
    def named_by(self) -> str:
        """The argument with which the application names the operation."""
        return "name" if self.format is None else "store"


@dataclass(eq=False)
class Source:
    """A topic that the application reads. `timestamp` returns the time of a value in ms; None: of the record.

    awaited           its senders hold back the stream time of the tasks that read it. `Topology.subtopologies` sets it
    on_failure, dlq   what happens to a record that cannot be processed, see `RedBroker.stream`
    is_global         of a global table. Joins wait for it, so their tasks must not read the topic
    """

    topic: str
    node: Node
    key: Serde
    value: Serde
    timestamp: Callable[[Any], int | datetime] | None = None
    internal: bool = False
    is_table: bool = False
    awaited: bool = False
    on_failure: OnFailure = "raise"
    dlq: str | None = None
    is_global: bool = False
    is_read_twice: bool = False  # as a stream and as a table
    of_rows: bool = False  # an internal topic with changes of groups, or with the messages of a foreign-key join

    def read_again(self, is_table: bool, is_global: bool, **options: Any) -> None:
        """Let the app use the same records twice, as a stream and as a table. Raises if that is not possible."""
        if is_global or self.is_global:
            raise wrong(
                f"{self.topic} is a global table, and read a second time. Fix: send the records to another topic, and"
                f' use app.global_table("{self.topic}-copy")'
            )
        for name, value in options.items():
            if value is not None and value != getattr(self, name):
                raise wrong(f"{self.topic} is read twice. Fix: pass {name}= where it is read first")
        self.is_read_twice |= is_table != self.is_table
        self.is_table |= is_table


@dataclass(frozen=True, eq=False)
class Subtopology:
    """Connected nodes, each after its parents. `name` is part of its keys in Redis."""

    name: str
    sources: tuple[Source, ...]
    nodes: tuple[Node, ...]
    stored_as: dict[str, str] = field(default_factory=dict)  # the names of its stores in Redis

    def reaches_windows(self, source: Source) -> bool:
        """Whether a first state that the records of a source reach is that of windows, or of a join."""
        stateless = {source.node}
        for node in self.nodes:
            if stateless.isdisjoint(node.parents):
                continue
            if not node.stores:
                stateless.add(node)
            elif node.operation == "join" or (node.format is not None and node.format.window):
                return True
        return False

    def needs_keys(self, source: Source) -> bool:
        """Whether the records of a source reach state: then all records of a key must be in one partition."""
        reached = {source.node}
        for node in self.nodes:
            if not reached.isdisjoint(node.parents):
                reached.add(node)
        return any(node.stores or node.operation == "table_lookup" for node in reached)

    def is_one_by_one(self, source: Source) -> bool:
        """Whether each record of a source must have all its effects before the next one.

        That is so if it can reach an operation, or a topic, in two ways: in a self-join, for example. A sink without a
        topic can reach all.
        """
        if any(node.is_timed for node in self.nodes):
            return True
        reached: set[Node | str] = {source.node}
        sinks: list[str | None] = []
        for node in self.nodes:
            ways = sum(parent in reached for parent in node.parents)
            if ways > 1 or (ways and node.topic in reached):
                return True
            if ways:
                reached.update([node] if node.topic is None else [node, node.topic])
                sinks += [node.topic] if node.operation == "sink" else []
                if len(sinks) > 1 and None in sinks:
                    return True
        return False


@dataclass(eq=False)
class Topology:
    """All nodes, in the order in which the application declares them. So parents come first."""

    nodes: list[Node] = field(default_factory=list)
    types: Types = field(default_factory=Types)
    sources: dict[str, Source] = field(default_factory=dict)
    internal: dict[str, tuple[Node, int | Node | None]] = field(default_factory=dict)
    """Internal topics: the node whose records they get, and their number of partitions if it is set.

    It can be another node, whose records must be in the same partitions.
    """
    names: dict[str, str] = field(default_factory=dict)
    """The names of subtopologies in Redis, if they are not their first topics in alphabetical order.

    A subtopology keeps its name when it gets another topic. See `continuation.py`.
    """
    stored: Application = field(default_factory=Application)
    """The description that Redis has since the app started."""

    def add(self, node: Node) -> Node:
        """Add a node. Raises if its name or one of its stores exists, or if its parents belong to another app."""
        for argument, value in (*(("store", each) for each in node.stores), ("name", node.name)):
            if not isinstance(value, str):
                raise wrong(f'{argument}={value!r} is not a text. Fix: {argument}="spend"')
        if node.topic is not None:
            check_topic_argument("topic", node.topic)
        if not set(node.parents) <= set(self.nodes):
            raise wrong(f"{node.name} combines streams or tables of two apps. Fix: declare all of them with one app")
        for other in self.nodes:
            if shared := set(other.stores) & set(node.stores):
                raise wrong(f"the store {min(shared)!r} is used twice. Fix: use another {node.named_by}=…")
            if other.name == node.name:
                name = node.name.removesuffix("-source").removesuffix("-sink")
                raise wrong(
                    f"two operations, or an operation and a topic, are named {name!r}. Fix: use another"
                    f" {node.named_by}=…"
                )
        self.nodes.append(node)
        return node

    def new_name(self, operation: str) -> str:
        """A name for an operation that the application does not name."""
        taken = {each.name.removesuffix("-source").removesuffix("-sink") for each in self.nodes}
        return next(name for number in range(1, 1 << 30) if (name := f"{operation}-{number}") not in taken)

    def move_topics(self, topics: Mapping[str, str]) -> None:
        """Use other internal topics. `topics`: by the name that each one has in the topology."""
        moved = {topic: topics[sink.name.removesuffix("-sink")] for topic, (sink, _) in self.internal.items()}
        users: list[Any] = [*self.nodes, *self.sources.values()]
        for each in users:
            each.topic = moved.get(each.topic, each.topic)
        self.sources = {each.topic: each for each in self.sources.values()}
        self.internal = {moved[topic]: each for topic, each in self.internal.items()}

    def subtopologies(self) -> list[Subtopology]:
        """Group connected nodes. Sets `Source.awaited`."""
        groups: dict[Node, list[Node]] = {}
        for node in self.nodes:
            joined = list({id(group): group for parent in node.parents for group in [groups[parent]]}.values())
            merged = [node] if not joined else joined[0]
            for other in joined[1:]:
                merged += other
            if joined:
                merged.append(node)
            for each in merged:
                groups[each] = merged
        found = sorted(self._subtopologies(groups), key=lambda each: each.name)
        self._choose_awaited(found)
        return found

    def _choose_awaited(self, subtopologies: list[Subtopology]) -> None:
        """Await internal topics, but not in circles, such as those of foreign-key joins: no task waits for itself."""
        of_node = {node: each for each in subtopologies for node in each.nodes}

        def senders(subtopology: Subtopology) -> list[Subtopology]:
            return [of_node[self.internal[each.topic][0]] for each in subtopology.sources if each.internal]

        for reader in subtopologies:
            for source in reader.sources:
                if source.internal:
                    before = [of_node[self.internal[source.topic][0]]]
                    for each in before:  # grows
                        before += [other for other in senders(each) if other not in before]
                    source.awaited = reader not in before
                    self.internal[source.topic][0].feeds_windows = reader.reaches_windows(source)

    def uncertain(self) -> list[str]:
        """Internal topics whose order is not certain in a replay: the tasks that read them also send to them.

        Foreign-key joins do not depend on the order.
        """
        return [
            source.topic
            for each in self.subtopologies()
            for source in each.sources
            if source.internal
            and not source.awaited
            and self.internal[source.topic][0].parents[0].operation not in ("refer", "answer")
        ]

    def _subtopologies(self, groups: dict[Node, list[Node]]) -> Iterator[Subtopology]:
        place = {node: number for number, node in enumerate(self.nodes)}
        for group in {id(group): group for group in groups.values()}.values():
            nodes = sorted(group, key=place.__getitem__)
            sources = tuple(each for each in self.sources.values() if each.node in group)
            first = min(each.topic for each in sources)
            yield Subtopology(self.names.get(first, first), sources, tuple(nodes), self.stored.stored_as())

    # --- description ---------------------------------------------------------------------------------------------

    def describe(self, application_id: str = "", partitions: Mapping[str, int] | None = None) -> Application:
        """Describe the topology, also before the app runs: `print(app.topology.describe())`.

        `partitions`: how many its topics have, if that is known.
        """
        origins = self._origins()
        times = {each.node: each.timestamp for each in self.sources.values()}
        parts = []
        for each in self.subtopologies():
            topics = sorted(source.topic for source in each.sources)
            parts.append(
                SubtopologyDescription(
                    name=each.name,
                    topics=topics,
                    internal=[topic for topic in topics if topic in self.internal],
                    partitions=max((partitions or {}).get(topic, 0) for topic in topics),
                    operations=[
                        Operation(
                            name=node.name,
                            operation=node.operation,
                            parents=[parent.name for parent in node.parents],
                            topic=node.topic,
                            stores=list(node.stores),
                            table=node.table,
                            named="".join(node.stores[:1]),
                            place=self.nodes.index(node),
                            code=fingerprint(times.get(node, node.make)),
                            arguments={"timestamp": times[node] is not None} if node in times else node.arguments,
                        )
                        for node in each.nodes
                    ],
                    stores={
                        name: _described(node, place, origins[node])
                        for node in each.nodes
                        for place, name in enumerate(node.stores)
                    },
                )
            )
        return Application(id=application_id, parts=parts, orders=self.types.orders())

    def _origins(self) -> dict[Node, set[str]]:
        """The topics from which the records of each node come. Internal topics are followed to theirs."""
        found: dict[Node, set[str]] = {}
        for node in self.nodes:
            origins = {topic for parent in node.parents for topic in found[parent]}
            if not node.parents and node.topic is not None:
                sink, _ = self.internal.get(node.topic, (None, None))
                origins = {node.topic} if sink is None else found.get(sink, {node.topic})
            found[node] = origins
        return found


def _described(node: Node, place: int, origins: set[str]) -> StoredState:
    """Describe one of the stores of a node."""
    store = StoredState(operation=node.operation, origins=sorted(origins))
    if node.format is None or place:
        return store
    key = encoding(node.format.key)
    value = encoding(node.format.value)
    return store.model_copy(update={"kind": node.format.kind, "key": key, "value": value, "window": node.format.window})


def encoding(serde: Serde) -> str:
    """How values are stored: `"x"` in quotes is itself as text and as bytes, and something else as JSON."""
    if isinstance(serde, WindowedSerde):
        return f"windows of {encoding(Serde(serde.encode, lambda key: serde.decode((key or b'') + b'@0/1').key))}"
    try:
        decoded = serde.decode(b'"x"')
    except Exception:  # a type that JSON text does not have
        return "json"
    return {b'"x"': "bytes", '"x"': "text"}.get(decoded, "json") if isinstance(decoded, str | bytes) else "json"


def checked_ms(name: str, span: Span, *, least: int = 0) -> int:
    """Return a duration of a topology in ms. Raises if it is wrong, or less than `least` ms."""
    try:
        return span_ms(name, span, least_ms=least)
    except DurationError as error:
        raise KafkaError(ErrorCode.STREAMS_INVALID_TOPOLOGY, str(error)) from None


def wrong(problem: str) -> KafkaError:
    """The error of a topology that cannot run."""
    return KafkaError(ErrorCode.STREAMS_INVALID_TOPOLOGY, f"The topology is wrong: {problem}.")
