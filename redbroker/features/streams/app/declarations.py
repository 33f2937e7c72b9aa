"""What an app needs to declare and query streams. Only an app with streams or an `application_id` imports this."""

from collections.abc import Callable
from datetime import datetime
from typing import TYPE_CHECKING, Any

from redbroker.app.values.encoding import cached_serializer
from redbroker.features.streams.app.app_stores import AppStores
from redbroker.features.streams.app.failures import check_failures
from redbroker.features.streams.app.undeclared_topics import undeclared_serdes
from redbroker.features.streams.declare.flow import add_source
from redbroker.features.streams.declare.global_table import GlobalTable
from redbroker.features.streams.declare.stream import Stream
from redbroker.features.streams.declare.table import Table, add_table, add_versioned_table
from redbroker.features.streams.declare.topology import Topology
from redbroker.features.streams.plan.durations import parse_duration_ms
from redbroker.features.streams.plan.nodes import OnFailure, build_topology_error
from redbroker.features.streams.run.query import Query
from redbroker.features.streams.state.values.encodings import detect_encoding
from redbroker.features.streams.state.values.own_types import Types
from redbroker.features.streams.state.values.passed_on import adapt_to_passed_on
from redbroker.features.streams.state.values.query_types import QueryTypes
from redbroker.features.streams.state.values.stored_fields import add_class_check

if TYPE_CHECKING:
    from redbroker.app.declarations.asyncapi import Document
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.app.declarations.features import Part
    from redbroker.app.declarations.typed_topic import TypedTopic
    from redbroker.app.hosting.instance import Instance
    from redbroker.client.values.serdes import Serde

__all__ = [
    "AppStores",
    "DeclaredStreams",
    "GlobalTable",
    "OnFailure",
    "Query",
    "QueryTypes",
    "Stream",
    "Table",
    "Topology",
    "add_table",
    "add_versioned_table",
    "build_topology_error",
    "check_failures",
    "parse_duration_ms",
    "read_topic",
]


class DeclaredStreams:
    """The streams and tables of one app: their graph, and how they encode the app's topics."""

    def __init__(self, declared: Declarations) -> None:
        self._declared = declared
        self.topics = declared.topics
        self.topology = Topology(types=Types(cached_serializer))
        for topic in declared.topics.values():
            self.add_types(*topic.types)

    @property
    def application_id(self) -> str:
        """The setting `application_id`. Raises `SettingsError` if it is missing."""
        return self._declared.application_id

    @property
    def node_count(self) -> int:
        """How many operations are declared."""
        return len(self.topology.nodes)

    def add_types(self, key_type: Any, value_type: Any) -> None:
        """Let stores and internal topics encode the types of a declared topic."""
        self.topology.types.declare(key_type, value_type)

    def has_source(self, topic: str) -> bool:
        """Return whether a stream or a table reads this topic."""
        return topic in self.topology.sources

    def list_outer_topics(self) -> tuple[list[str], list[str]]:
        """Return the topics that streams read, and those that they write, without their internal topics."""
        topology = self.topology
        sources = [source.topic for source in topology.sources.values() if not source.internal]
        written_topics = [node.topic for node in topology.nodes if node.parents and node.topic]
        return sources, [topic for topic in written_topics if topic not in topology.internal]

    def serdes(self, topic: str) -> tuple[Serde, Serde]:
        """Return the serdes (pairs of encoder and decoder) with which `Stream.to` writes keys and values to a topic.

        If the topic declares no type for its values, they are written as plain JSON that other apps can read.
        """
        typed_topic = self.topics.get(topic)
        result_serde = self.topology.types.output
        if typed_topic is None:
            return undeclared_serdes(result_serde)
        key_serde, value_serde = typed_topic.serdes
        if typed_topic.is_untyped:
            return key_serde, result_serde
        return key_serde, value_serde

    def create_part(self, instance: Instance) -> Part:
        """Return what the streams do in one run of the app. `read_topic` has imported its module."""
        from redbroker.features.streams.app.part import StreamsPart

        return StreamsPart(instance, self._declared, self.topology)

    def add_to_api(self, document: Document) -> None:
        """Add an operation for each topic that streams read or write, except for their internal topics."""
        topology = self.topology
        for source in topology.sources.values():
            if not source.internal:
                document.add_receive(source.topic, self.application_id, selector=Any, function=None)
                document.add_sends(source.dlq)
        for node in topology.nodes:
            if node.parents and node.topic not in topology.internal:
                document.add_sends(node.topic)


def read_topic(
    declared: DeclaredStreams,
    topic: str,
    *,
    timestamp: Callable[[Any], int | datetime] | None,
    on_failure: OnFailure | None,
    failure_policy: OnFailure,
    dlq: str | None,
    is_table: bool,
    is_global: bool,
) -> Stream[Any, Any]:
    """Return the records of a declared topic as a stream. Add its source node, unless that exists.

    `on_failure` is the user's argument, and `failure_policy` is what `check_failures` has made of it.
    """
    # Import the runner now, so that the start need not. Apps that only query never load it.
    from redbroker.features.streams.app import part  # noqa: F401

    typed_topic = declared.topics[topic]
    source = declared.topology.sources.get(topic)
    if source is not None:
        source.add_second_reader(is_table, is_global, timestamp=timestamp, on_failure=on_failure, dlq=dlq)
    else:
        key_serde, value_serde = typed_topic.serdes
        add_source(declared, topic, key_serde, value_serde, name=topic, timestamp=timestamp, is_table=is_table)
        source = declared.topology.sources[topic]
        source.on_failure = failure_policy
        source.dlq = dlq
        source.is_global = is_global
    key_serde, value_serde = _choose_state_serdes(declared, typed_topic)
    # With a custom key encoding, a key has other bytes in the state than in the topic, so it hashes to another
    # partition. `rekeyed` makes the stream repartition before it uses state.
    return Stream(declared, source.node, key_serde, value_serde, rekeyed=typed_topic.has_own_keys)


def _choose_state_serdes(declared: DeclaredStreams, topic: TypedTopic[Any, Any]) -> tuple[Serde, Serde]:
    """Return how stores and internal topics encode the keys and the values that come from this topic."""
    key_serde, value_serde = topic.state_serdes
    if detect_encoding(key_serde) == "json":
        key_serde = add_class_check(key_serde, f"key of {topic.name}")
    if topic.is_untyped:
        value_serde = declared.topology.types.value
    elif topic.value_type not in (str, bytes, dict, list):
        value_serde = add_class_check(value_serde, f"value of {topic.name}")
    if topic.value_type not in (str, bytes):
        value_serde = adapt_to_passed_on(value_serde)
    return key_serde, value_serde
