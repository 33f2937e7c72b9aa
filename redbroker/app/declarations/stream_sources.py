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
from redbroker.streams.flow import add_source
from redbroker.streams.global_table import GlobalTable
from redbroker.streams.stream import Stream
from redbroker.streams.table import Table, to_table, versioned_table
from redbroker.streams.topology import OnFailure, Topology, checked_ms, encoding, wrong
from redbroker.streams.values.stored_fields import checked

if TYPE_CHECKING:
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.settings.kafka_configs.values import ConfigValue


Key = TypeVar("Key", default=str)
Value = TypeVar("Value", default=Any)


class StreamOptions(TypedDict, total=False):
    """Further arguments of `RedBroker.stream`, which describes them."""

    timestamp: Callable[[Any], int | datetime] | None
    partitions: int | None
    on_failure: OnFailure | None
    dlq: str | None


class GlobalTableOptions(StreamOptions, total=False):
    """The same for `RedBroker.global_table`."""

    store: str | None


class TableOptions(GlobalTableOptions, total=False):
    """The same for `RedBroker.table`."""

    ttl: Span | None
    history: Span | None


class StreamSources(ABC):
    """The base of `RedBroker`, which sets these fields."""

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

        key, value  their types, as for `topic`. Default: keys are text, and values JSON or text
        timestamp   a function that returns the time of a value: ms since 1970, or a datetime with a time zone. Default:
                    the time of the record
        on_failure  what happens to a record that cannot be decoded, or for which a function raises: `raise` (stops the
                    app), `skip` (counted) or `dead-letter`, the default with a `dlq`. It changes no state
        dlq         the dead-letter topic for such records

        orders = app.stream("orders", timestamp=lambda order: order["created_ms"])

        To find a clock that is ahead, a replay compares the time in a value with the timestamp of its record. Without
        `timestamp`, it compares a record with the next nine, and none fails. Such a record is processed at once.
        """
        return self._source(topic, key, value, partitions, timestamp, on_failure, dlq)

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

        store       the name of the state in Redis. Default: the topic
        ttl         delete keys that get no record for so long, in stream time
        history     keep earlier values for so long, so that a late record of a joined stream gets the row of its time
        timestamp, on_failure, dlq  as for `stream`

        users = app.table("users")
        """
        records = self._source(topic, key, value, partitions, timestamp, on_failure, dlq, is_table=True)
        if self.topics[topic].has_own_keys:
            records = records.repartition(name=f"{store or topic}-keys")
        if history is None:
            return to_table(records, store or topic, ttl=ttl)
        if ttl is not None:
            raise wrong("ttl= and history= cannot be combined. Fix: remove one of them")
        return versioned_table(records, store or topic, checked_ms("history", history))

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
        """Return a table that streams can join with any key, not only their own. The arguments are those of `table`.

        countries = app.global_table("countries")
        orders.join(countries, lambda order, country: {**order, **country}, on=lambda order: order["country"])
        """
        records = self._source(topic, key, value, partitions, timestamp, on_failure, dlq, is_table=True, is_global=True)
        to_table(records, store or topic)
        return GlobalTable(topic, store or topic)

    def _source(
        self,
        topic: str,
        key: Any,
        value: Any,
        partitions: int | None,
        timestamp: Callable[[Any], int | datetime] | None,
        on_failure: OnFailure | None,
        dlq: str | None,
        *,
        is_table: bool = False,
        is_global: bool = False,
    ) -> Stream[Any, Any]:
        from redbroker.app.streams import runner, topics  # noqa: F401 - only apps with streams, and before their start

        failures = check_failures(topic, on_failure, dlq)
        if topic not in self.topics:
            configs = {"cleanup.policy": "compact"} if is_table else None
            self.topic(topic, key=key, value=value, partitions=partitions, configs=configs)
        declared = self.topics[topic]
        key, value = declared.serdes
        if (source := self.topology.sources.get(topic)) is not None:
            source.read_again(is_table, is_global, timestamp=timestamp, on_failure=on_failure, dlq=dlq)
        else:
            add_source(self._declared, topic, key, value, name=topic, timestamp=timestamp, is_table=is_table)
            source = self.topology.sources[topic]
            source.on_failure = failures
            source.dlq = dlq
            source.is_global = is_global
        key, value = declared.state_serdes  # if these keys have other bytes, they belong to other partitions
        key = checked(key, f"key of {topic}") if encoding(key) == "json" else key
        if declared.is_untyped:
            value = self.topology.types.value
        elif declared.value_type not in (str, bytes, dict, list):
            value = checked(value, f"value of {topic}")
        return Stream(self._declared, source.node, key, value, rekeyed=declared.has_own_keys)

    @property
    def application_id(self) -> str:
        """The setting `application_id`. Raises if it is missing."""
        return self._declared.application_id
