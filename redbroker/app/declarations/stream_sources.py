"""The part of the app that declares streams and tables."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from datetime import datetime
from typing import TYPE_CHECKING, Any, TypedDict, Unpack, overload

from typing_extensions import TypeVar

from redbroker.app.declarations.typed_topic import TypedTopic
from redbroker.app.streams.failures import check_failures
from redbroker.base.durations import Span
from redbroker.engine.metadata.topic import check_topic_argument
from redbroker.streams.declare.flow import add_source
from redbroker.streams.declare.global_table import GlobalTable
from redbroker.streams.declare.stream import Stream
from redbroker.streams.declare.table import Table, add_table, add_versioned_table
from redbroker.streams.declare.topology import Topology
from redbroker.streams.plan.durations import parse_duration_ms
from redbroker.streams.plan.nodes import OnFailure, build_topology_error
from redbroker.streams.state.values.encodings import detect_encoding
from redbroker.streams.state.values.passed_on import adapt_to_passed_on
from redbroker.streams.state.values.stored_fields import add_class_check

if TYPE_CHECKING:
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.settings.kafka_configs.values import ConfigValue
    from redbroker.streams.state.values.serdes import Serde


Key = TypeVar("Key", default=str)
Value = TypeVar("Value", default=Any)


class StreamOptions(TypedDict, total=False):
    """Further arguments of `RedBroker.stream`, which describes them."""

    timestamp: Callable[[Any], int | datetime] | None
    partitions: int | None
    on_failure: OnFailure | None
    dlq: str | None


class GlobalTableOptions(StreamOptions, total=False):
    """Further arguments of `RedBroker.global_table`, which describes them."""

    store: str | None


class TableOptions(GlobalTableOptions, total=False):
    """Further arguments of `RedBroker.table`, which describes them."""

    ttl: Span | None
    history: Span | None


class StreamSources(ABC):
    """The methods of `RedBroker` that declare streams and tables. `RedBroker` sets the fields that they use."""

    topics: dict[str, TypedTopic[Any, Any]]
    topology: Topology
    _declared: Declarations

    @abstractmethod
    def topic(
        self, name: str, *, key: Any, value: Any, partitions: int | None, configs: Mapping[str, ConfigValue] | None
    ) -> TypedTopic[Any, Any]:
        """Declare a topic."""

    @overload
    def stream(
        self, topic: str, *, key: type[Key] = ..., value: type[Value] = ..., **options: Unpack[StreamOptions]
    ) -> Stream[Key, Value]: ...
    @overload
    def stream(
        self, topic: str, *, key: Any = ..., value: Any = ..., **options: Unpack[StreamOptions]
    ) -> Stream[Any, Any]: ...
    def stream(
        self,
        topic: str,
        *,
        key: Any = str,
        value: Any = Any,
        timestamp: Callable[[Any], int | datetime] | None = None,
        partitions: int | None = None,
        on_failure: OnFailure | None = None,
        dlq: str | None = None,
    ) -> Stream[Any, Any]:
        """Return the records of a topic as a stream, for `filter`, `group_by`, joins and more.

        key, value  their types, unless the topic is declared already. Default: string keys, and JSON or string values
        partitions  the number of partitions, if the app creates the topic
        timestamp   a function that returns the time of a value: ms since 1970, or a datetime with a time zone. Default:
                    the time of the record
        on_failure  what happens to a record that cannot be decoded, or for which a function raises: `raise` (stops the
                    app), `skip` (counted) or `dead-letter`, the default with a `dlq`. It changes no state
        dlq         the dead-letter topic for such records

        orders = app.stream("orders", timestamp=lambda order: order["created_ms"])

        To find a clock that is ahead, a replay compares the time in a value with the timestamp of its record. Without
        `timestamp`, it compares a record with the next nine, and none fails. Such a record is processed at once.

        The app needs an `application_id` to run streams: without one, its start raises `SettingsError`.
        """
        return self._declare_source(
            topic, key=key, value=value, partitions=partitions, timestamp=timestamp, on_failure=on_failure, dlq=dlq
        )

    @overload
    def table(
        self, topic: str, *, key: type[Key] = ..., value: type[Value] = ..., **options: Unpack[TableOptions]
    ) -> Table[Key, Value]: ...
    @overload
    def table(
        self, topic: str, *, key: Any = ..., value: Any = ..., **options: Unpack[TableOptions]
    ) -> Table[Any, Any]: ...
    def table(
        self,
        topic: str,
        *,
        key: Any = str,
        value: Any = Any,
        store: str | None = None,
        timestamp: Callable[[Any], int | datetime] | None = None,
        partitions: int | None = None,
        on_failure: OnFailure | None = None,
        dlq: str | None = None,
        ttl: Span | None = None,
        history: Span | None = None,
    ) -> Table[Any, Any]:
        """Return the latest value of each key of a topic, for joins, `filter`, `group_by` and more.

        A record whose value is None deletes its key. If the topic does not exist, it is created as a compacted one.
        Its `min.compaction.lag.ms` is then the `history`.

        store       the name of the state in Redis. Default: the topic
        ttl         delete keys that get no record for so long, in stream time
        history     keep earlier values for so long, so that a late record of a joined stream gets the row of its time
        key, value  their types, unless the topic is declared already. Default: string keys, and JSON or string values
        partitions  the number of partitions, if the app creates the topic
        timestamp   a function that returns the time of a value. Default: the time of the record
        on_failure  what happens to a record that fails: `raise`, `skip` or `dead-letter`, the default with a `dlq`
        dlq         the dead-letter topic for such records

        Raises `KafkaError` if `ttl` and `history` are both set.

        users = app.table("users")
        """
        history_ms = None if history is None else parse_duration_ms("history", history)
        records = self._declare_source(
            topic,
            key=key,
            value=value,
            partitions=partitions,
            timestamp=timestamp,
            on_failure=on_failure,
            dlq=dlq,
            is_table=True,
            history_ms=history_ms,
        )
        # With a custom key encoding, a key has other bytes in the state, so it belongs to another partition there.
        if self.topics[topic].has_own_keys:
            records = records.repartition(name=f"{store or topic}-keys")
        if history_ms is None:
            return add_table(records, store or topic, ttl=ttl)
        if ttl is not None:
            raise build_topology_error("ttl= and history= cannot be combined. Fix: remove one of them")
        return add_versioned_table(records, store or topic, history_ms)

    @overload
    def global_table(
        self, topic: str, *, key: type[Key] = ..., value: type[Value] = ..., **options: Unpack[GlobalTableOptions]
    ) -> GlobalTable[Key, Value]: ...
    @overload
    def global_table(
        self, topic: str, *, key: Any = ..., value: Any = ..., **options: Unpack[GlobalTableOptions]
    ) -> GlobalTable[Any, Any]: ...
    def global_table(
        self,
        topic: str,
        *,
        key: Any = str,
        value: Any = Any,
        store: str | None = None,
        timestamp: Callable[[Any], int | datetime] | None = None,
        partitions: int | None = None,
        on_failure: OnFailure | None = None,
        dlq: str | None = None,
    ) -> GlobalTable[Any, Any]:
        """Return a table that streams can join with any key, not only their own.

        It has the latest value of each key of a topic. If the topic does not exist, it is created as a compacted one.

        key, value  their types, unless the topic is declared already. Default: string keys, and JSON or string values
        store       the name of the state in Redis. Default: the topic
        partitions  the number of partitions, if the app creates the topic
        timestamp   a function that returns the time of a value. Default: the time of the record
        on_failure  what happens to a record that fails: `raise`, `skip` or `dead-letter`, the default with a `dlq`
        dlq         the dead-letter topic for such records

        countries = app.global_table("countries")
        orders.join(countries, lambda order, country: {**order, **country}, on=lambda order: order["country"])
        """
        records = self._declare_source(
            topic,
            key=key,
            value=value,
            partitions=partitions,
            timestamp=timestamp,
            on_failure=on_failure,
            dlq=dlq,
            is_table=True,
            is_global=True,
        )
        add_table(records, store or topic)
        return GlobalTable(topic, store or topic)

    def _declare_source(
        self,
        topic: str,
        *,
        key: Any,
        value: Any,
        partitions: int | None,
        timestamp: Callable[[Any], int | datetime] | None,
        on_failure: OnFailure | None,
        dlq: str | None,
        is_table: bool = False,
        is_global: bool = False,
        history_ms: int | None = None,
    ) -> Stream[Any, Any]:
        """Return the records of a topic as a stream. Declare the topic and its source node, unless they exist."""
        # Import these modules now, so that the start need not. Apps without streams never load them.
        from redbroker.app.streams import runner, topics  # noqa: F401

        check_topic_argument("topic", topic)
        failure_policy = check_failures(topic, on_failure, dlq)
        if topic not in self.topics:
            configs = {"cleanup.policy": "compact"} if is_table else None
            if configs is not None and history_ms:  # an app that has lag, or is reset, still needs the earlier rows
                configs["min.compaction.lag.ms"] = str(history_ms)
            new_topic = self.topic(topic, key=key, value=value, partitions=partitions, configs=configs)
            new_topic._has_declared_configs = False
        typed_topic = self.topics[topic]
        source = self.topology.sources.get(topic)
        if source is not None:
            source.add_second_reader(is_table, is_global, timestamp=timestamp, on_failure=on_failure, dlq=dlq)
        else:
            key_serde, value_serde = typed_topic.serdes
            add_source(
                self._declared, topic, key_serde, value_serde, name=topic, timestamp=timestamp, is_table=is_table
            )
            source = self.topology.sources[topic]
            source.on_failure = failure_policy
            source.dlq = dlq
            source.is_global = is_global
        key_serde, value_serde = self._choose_state_serdes(typed_topic)
        # With a custom key encoding, a key has other bytes in the state than in the topic, so it hashes to another
        # partition. `rekeyed` makes the stream repartition before it uses state.
        return Stream(self._declared, source.node, key_serde, value_serde, rekeyed=typed_topic.has_own_keys)

    def _choose_state_serdes(self, topic: TypedTopic[Any, Any]) -> tuple[Serde, Serde]:
        """Return how stores and internal topics encode the keys and the values that come from this topic."""
        key_serde, value_serde = topic.state_serdes
        if detect_encoding(key_serde) == "json":
            key_serde = add_class_check(key_serde, f"key of {topic.name}")
        if topic.is_untyped:
            value_serde = self.topology.types.value
        elif topic.value_type not in (str, bytes, dict, list):
            value_serde = add_class_check(value_serde, f"value of {topic.name}")
        if topic.value_type not in (str, bytes):
            value_serde = adapt_to_passed_on(value_serde)
        return key_serde, value_serde

    @property
    def application_id(self) -> str:
        """The setting `application_id`. Raises `SettingsError` if it is missing."""
        return self._declared.application_id
