"""The part of the app that declares streams and tables."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from datetime import datetime
from functools import cached_property
from typing import TYPE_CHECKING, Any, TypedDict, Unpack, overload

from redbroker.app.declarations.typed_topic import TypedTopic
from redbroker.base.durations import Span
from redbroker.base.late_module import LateModule
from redbroker.engine.metadata.topic import check_topic_argument

if TYPE_CHECKING:
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.features.streams.app import declarations as streams
    from redbroker.settings.kafka_configs.values import ConfigValue
else:
    streams = LateModule("redbroker.features.streams.app.declarations")


class StreamOptions(TypedDict, total=False):
    """Further arguments of `RedBroker.stream`, which describes them."""

    timestamp: Callable[[Any], int | datetime] | None
    partitions: int | None
    on_failure: "streams.OnFailure | None"  # a TypedDict evaluates it at once, which would load streams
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
    _declared: Declarations

    @abstractmethod
    def topic(
        self, name: str, *, key: Any, value: Any, partitions: int | None, configs: Mapping[str, ConfigValue] | None
    ) -> TypedTopic[Any, Any]:
        """Declare a topic."""

    @overload
    def stream[Key = str, Value = Any](
        self, topic: str, *, key: type[Key] = ..., value: type[Value] = ..., **options: Unpack[StreamOptions]
    ) -> streams.Stream[Key, Value]: ...
    @overload
    def stream(
        self, topic: str, *, key: Any = ..., value: Any = ..., **options: Unpack[StreamOptions]
    ) -> streams.Stream[Any, Any]: ...
    def stream(
        self,
        topic: str,
        *,
        key: Any = str,
        value: Any = Any,
        timestamp: Callable[[Any], int | datetime] | None = None,
        partitions: int | None = None,
        on_failure: streams.OnFailure | None = None,
        dlq: str | None = None,
    ) -> streams.Stream[Any, Any]:
        """Return the records of a topic as a stream, for `filter`, `group_by`, joins and more.

        key, value  their types, unless the topic is declared already. Default: string keys, and JSON or string values
        partitions  the number of partitions, if the app creates the topic
        timestamp   a function that returns the time of a value: ms since 1970, or a datetime with a time zone. Default:
                    the time of the record
        on_failure  what happens to a record that cannot be decoded, or for which a function raises: `raise` (its task
                    waits, and tries it again until it succeeds), `skip` (counted) or `dead-letter`. Default: `raise`,
                    or `dead-letter` with a `dlq`. A failed record changes no state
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
    def table[Key = str, Value = Any](
        self, topic: str, *, key: type[Key] = ..., value: type[Value] = ..., **options: Unpack[TableOptions]
    ) -> streams.Table[Key, Value]: ...
    @overload
    def table(
        self, topic: str, *, key: Any = ..., value: Any = ..., **options: Unpack[TableOptions]
    ) -> streams.Table[Any, Any]: ...
    def table(
        self,
        topic: str,
        *,
        key: Any = str,
        value: Any = Any,
        store: str | None = None,
        timestamp: Callable[[Any], int | datetime] | None = None,
        partitions: int | None = None,
        on_failure: streams.OnFailure | None = None,
        dlq: str | None = None,
        ttl: Span | None = None,
        history: Span | None = None,
    ) -> streams.Table[Any, Any]:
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
        history_ms = None if history is None else streams.parse_duration_ms("history", history)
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
            return streams.add_table(records, store or topic, ttl=ttl)
        if ttl is not None:
            raise streams.build_topology_error("ttl= and history= cannot be combined. Fix: remove one of them")
        return streams.add_versioned_table(records, store or topic, history_ms)

    @overload
    def global_table[Key = str, Value = Any](
        self, topic: str, *, key: type[Key] = ..., value: type[Value] = ..., **options: Unpack[GlobalTableOptions]
    ) -> streams.GlobalTable[Key, Value]: ...
    @overload
    def global_table(
        self, topic: str, *, key: Any = ..., value: Any = ..., **options: Unpack[GlobalTableOptions]
    ) -> streams.GlobalTable[Any, Any]: ...
    def global_table(
        self,
        topic: str,
        *,
        key: Any = str,
        value: Any = Any,
        store: str | None = None,
        timestamp: Callable[[Any], int | datetime] | None = None,
        partitions: int | None = None,
        on_failure: streams.OnFailure | None = None,
        dlq: str | None = None,
    ) -> streams.GlobalTable[Any, Any]:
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
        streams.add_table(records, store or topic)
        return streams.GlobalTable(topic, store or topic)

    def _declare_source(
        self,
        topic: str,
        *,
        key: Any,
        value: Any,
        partitions: int | None,
        timestamp: Callable[[Any], int | datetime] | None,
        on_failure: streams.OnFailure | None,
        dlq: str | None,
        is_table: bool = False,
        is_global: bool = False,
        history_ms: int | None = None,
    ) -> streams.Stream[Any, Any]:
        """Return the records of a topic as a stream. Declare the topic and its source node, unless they exist."""
        check_topic_argument("topic", topic)
        failure_policy = streams.check_failures(topic, on_failure, dlq)
        if topic not in self.topics:
            configs = {"cleanup.policy": "compact"} if is_table else None
            if configs is not None and history_ms:  # an app that has lag, or is reset, still needs the earlier rows
                configs["min.compaction.lag.ms"] = str(history_ms)
            new_topic = self.topic(topic, key=key, value=value, partitions=partitions, configs=configs)
            new_topic._has_declared_configs = False  # so an existing topic may differ without a warning
        return streams.read_topic(
            self._streams,
            topic,
            timestamp=timestamp,
            on_failure=on_failure,
            failure_policy=failure_policy,
            dlq=dlq,
            is_table=is_table,
            is_global=is_global,
        )

    @cached_property
    def _streams(self) -> streams.DeclaredStreams:
        """The streams of the app. The first use imports their modules."""
        declared_streams = streams.DeclaredStreams(self._declared)
        self._declared.streams = declared_streams
        return declared_streams

    @cached_property
    def topology(self) -> streams.Topology:
        return self._streams.topology

    @property
    def application_id(self) -> str:
        """The setting `application_id`. Raises `SettingsError` if it is missing."""
        return self._declared.application_id
