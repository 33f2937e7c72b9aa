"""What streams and tables have in common."""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypeVar

from redbroker.client.values.serdes import JSON, TEXT, Serde
from redbroker.features.streams.plan.graph import Graph, find_node
from redbroker.features.streams.plan.nodes import InternalTopic, Node, Source, StoreFormat, build_topology_error
from redbroker.features.streams.run.operator import Operator
from redbroker.features.streams.run.operators.copy_sink import CopySink
from redbroker.features.streams.run.operators.sink import Sink
from redbroker.features.streams.state.values.encodings import detect_encoding
from redbroker.features.streams.state.values.own_types import Types

if TYPE_CHECKING:
    from redbroker.features.streams.run.context import TaskContext


# Brackets cannot declare a variance. With them, a `Stream[str, Paid]` would be no `Stream[str, Event]`.
K = TypeVar("K", covariant=True, default=Any)
V = TypeVar("V", covariant=True, default=Any)

type Result[New] = New | dict[str, Any] | list[Any] | None
"""What a function of the application returns. JSON and None say nothing about the next values, so these are Any."""

MakeOperator = Callable[["TaskContext"], Operator]
"""Creates the operator of a node for one task."""


class App(Protocol):
    """What streams and tables need of the app."""

    @property
    def topology(self) -> Graph:
        """The graph to which they add their nodes."""

    @property
    def application_id(self) -> str:
        """The name of the application."""

    def serdes(self, topic: str) -> tuple[Serde, Serde]:
        """Return the serdes with which `to` encodes keys and values for a topic."""


@dataclass(frozen=True)
class DraftApp:
    """Stands in for an app, so that the nodes of a copy go to the draft of a plan, and not to the declaration."""

    app: App
    topology: Graph

    @property
    def application_id(self) -> str:
        """The name of the application."""
        return self.app.application_id

    def serdes(self, topic: str) -> tuple[Serde, Serde]:
        """Return the serdes with which `to` encodes keys and values for a topic."""
        return self.app.serdes(topic)


class Flow(Generic[K, V]):
    """The base class of streams and tables: the records that come out of one node of the topology.

    node         the operation whose results these records are
    key, value   the serdes with which their keys and values are stored
    rekeyed      whether an operation has changed the keys, so that equal keys may be in different partitions
    """

    _regroup: Callable[[str | None], Any] | None = None
    """Groups these results for `top`, through an internal topic with this name. None if they cannot be ranked."""

    def __init__(self, app: App, node: Node, key: Serde = TEXT, value: Serde = JSON, rekeyed: bool = False) -> None:
        self._app = app
        self._node = node
        self._key = key
        self._value = value
        self._rekeyed = rekeyed
        if node.add_copy is None:  # the first flow of a node is the stream or table of its results
            node.add_copy = self._add_copy

    @property
    def _types(self) -> Types:
        return self._app.topology.types

    def _add_node(
        self,
        operation: str,
        make_operator: MakeOperator,
        *,
        name: str | None = None,
        other_parents: tuple[Node, ...] = (),
        ports: tuple[str, ...] = ("process",),
        stores: tuple[str, ...] = (),
        topic: str | None = None,
        format: StoreFormat | None = None,
    ) -> Node:
        """Add an operation to the topology that gets the records of this flow and of `other_parents`. Return its node.

        Without `name`, it gets a generated one. `ports` names the method of the operator that gets the records of each
        parent. `Node` describes the other arguments. Raises STREAMS_INVALID_TOPOLOGY if the name or a store is taken.
        """
        topology = self._app.topology
        label = name or topology.new_name(operation)
        parents = (self._node, *other_parents)
        node = Node(label, operation, parents, make_operator, ports=ports, stores=stores, topic=topic, format=format)
        return topology.add(node)

    def _send_to_internal_topic(
        self,
        label: str,
        key: Serde,
        value: Serde,
        *,
        partitions: int | Node | None = None,
        sink: Callable[..., Operator] = Sink,
    ) -> str:
        """Add a sink that sends all records to a new internal topic, and return the topic's name.

        `partitions` is the topic's number of partitions, or a node with whose records the topic must be co-partitioned.
        With None, the number is chosen when the app starts.
        """
        topic = f"{self._app.application_id}-{label}"  # the plan can have the topic of an earlier version instead
        node: Node = self._add_node(
            "sink",
            lambda task: sink(task, str(task.plan.get_node(node.name).topic), key, value, internal=True),
            name=f"{label}-sink",
            topic=topic,
        )
        node.arguments = {"topic": topic, "encodings": [detect_encoding(key), detect_encoding(value)]}
        self._app.topology.internal[topic] = InternalTopic(node, partitions)
        return topic

    def _in_draft(self, draft: Graph) -> Flow[K, V]:
        """Return the flow of these records in the draft of a plan. Operations that are added to it go there."""
        return Flow(DraftApp(self._app, draft), find_node(draft, self._node.name), self._key, self._value)

    def _add_copy(self, draft: Graph, label: str) -> Node:
        """Add the nodes that bring these records to another subtopology, and return the last one: `Node.add_copy`."""
        return self._in_draft(draft)._send_to_copy_topic(label, is_table=False)

    def _send_to_copy_topic(self, label: str, *, is_table: bool, sink: Callable[..., Operator] = CopySink) -> Node:
        """Add an internal topic that gets all records in the partitions that they have now. Return its source node."""
        topic = self._send_to_internal_topic(label, self._key, self._value, partitions=self._node, sink=sink)
        return add_source(self._app, topic, self._key, self._value, name=label, internal=True, is_table=is_table)


def add_source(
    app: App,
    topic: str,
    key: Serde,
    value: Serde,
    *,
    name: str,
    timestamp: Callable[[Any], int | datetime] | None = None,
    internal: bool = False,
    is_table: bool = False,
) -> Node:
    """Add a node that reads a topic to the app's topology, and return it.

    `is_table` says that the topic is read as a table. Its records are then processed before those of streams with the
    same timestamp. Raises STREAMS_INVALID_TOPOLOGY if `timestamp` is not a function.
    """
    if timestamp is not None and not callable(timestamp):
        raise build_topology_error(f"timestamp={timestamp!r} is not a function. Fix: timestamp=lambda value: value[…]")
    node = app.topology.add(Node(f"{name}-source", "source", parents=(), make=lambda task: Operator(), topic=topic))
    source = Source(topic, node, key, value, timestamp=timestamp, internal=internal, is_table=is_table)
    app.topology.sources[topic] = source
    if internal:
        sink, _ = app.topology.internal[topic]
        # These operations send changes of rows: `group_by` of a table, and the two halves of a foreign-key join.
        source.has_row_changes = sink.parents[0].operation in ("group_by", "refer", "answer")
    return node
