"""A topic that an app declares: it sends values of its types, and registers handlers."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Generic, Protocol, Unpack, overload

from typing_extensions import TypeVar

from redbroker.app.handlers.event_group import EventGroup
from redbroker.app.handlers.subscription import Subscription, Undecodable
from redbroker.app.retries import NEVER, Retry
from redbroker.app.sending.blocking_sends import BlockingTopic
from redbroker.app.sending.handler_call import sends
from redbroker.app.values.encoding import BY_TYPE, Encoding, encode_parts, serdes_of
from redbroker.app.values.value_types import missing_name
from redbroker.base.arguments import whole_number
from redbroker.base.durations import Duration, in_ms, in_seconds, time_left_s, time_limit_s
from redbroker.client.errors import SerializationError
from redbroker.client.serializers import decode_record
from redbroker.client.types import ConsumerRecord, Sent
from redbroker.engine.metadata.topic import check_topic_argument
from redbroker.settings.kafka_configs.values import without_units
from redbroker.streams.values.any_value import ANY
from redbroker.streams.values.serdes import OwnSerde, with_text

if TYPE_CHECKING:
    from redbroker.app.calls.context import Context
    from redbroker.app.calls.handler_types import BatchDecorator, Decorator
    from redbroker.app.handlers.batch_context import BatchContext
    from redbroker.app.sending.sender import Sender
    from redbroker.client.keywords import SubscriptionSettings
    from redbroker.settings.kafka_configs.values import ConfigValue

    class Options(SubscriptionSettings, total=False):
        """Further arguments of `TypedTopic.subscribe`, which describes them."""

        parallel_by_key: int
        concurrency: int | None
        timeout_s: Duration | None
        retry: Retry
        dlq: str | None
        delivery_limit: int
        undecodable: Undecodable | None
        to: str | None
        drain_s: Duration
        stuck_after_s: Duration
        exactly_once: bool


DRAIN_S = 10.0
K = TypeVar("K", default=bytes)
V = TypeVar("V", default=bytes)
H = TypeVar("H", bound=Callable[..., Any])


class Owner(Protocol):
    """The part of `Declarations` that a topic uses."""

    sender: Sender

    def add_subscription(self, subscription: Subscription) -> None: ...
    def check_not_running(self, what: str, fix: str) -> None: ...


def keywords_only(usage: str) -> Callable[[H], H]:
    """Make a method name its correct usage if it is used as a decorator without parentheses."""

    def decorate(method: H) -> H:
        @functools.wraps(method)
        def checked(self: Any, *handler: Any, **arguments: Any) -> Any:
            if handler:
                raise TypeError(f"{method.__name__}() takes only keyword arguments. Fix: {usage}.")
            return method(self, **arguments)

        return checked  # type: ignore[return-value]

    return decorate


class TypedTopic(Generic[K, V]):
    """A topic with the types of its keys and values.

    `RedBroker.topic` creates it. Everything it can do:

        orders = RedBroker("redis://localhost:6379").topic("orders", key=str, value=dict)

        @orders.subscribe(group="billing")
        async def bill(order: dict) -> None:
            print(order["id"])

        async with orders.app:
            await orders.send({"id": 1}, key="ann")
            await orders.register_schemas()  # if it has schemas, `encode` needs this before it
            await orders.load_schemas([])  # and `decode` this
        key, value = orders.encode("ann", {"id": 1})  # the bytes that `send` stores
        orders.decode(ConsumerRecord("orders", 0, 0, 0, key, value))  # the record that a handler receives

        from dataclasses import dataclass
        from typing import Literal

        @dataclass
        class Refunded:
            type: Literal["refunded"]

        refunds = orders.app.topic("refunds", value=Refunded)
        refunds.group("mails").on(Refunded)(print)  # a handler for one type of event
    """

    def __init__(
        self,
        owner: Owner,
        name: str,
        key: type[K],
        value: Any,
        partitions: int | None,
        configs: Mapping[str, ConfigValue],
        key_encoding: Encoding = BY_TYPE,
        value_encoding: Encoding = BY_TYPE,
    ) -> None:
        check_topic_argument("name", name)
        partitions = None if partitions is None else whole_number("partitions", partitions)
        self._owner = owner
        self._sender = owner.sender
        self._calls = owner.sender.calls
        self.app = owner.sender.app
        self.name = name
        self.partitions = partitions
        self.configs = without_units(configs)
        self.new_partitions = partitions  # if the app creates the topic. None: as the settings say
        self.types = key, value
        is_unknown = value is bytes and (value_encoding.deserializer or value_encoding.schema)  # `value` is not set
        self.value_type: Any = Any if is_unknown else value  # what handlers receive
        keys = serdes_of(name, "key", key, key_encoding)
        values = serdes_of(name, "value", value, value_encoding)
        self._key = keys.in_topic
        self._value = values.in_topic
        self.schemas = [each.schema for each in (keys, values) if each.schema is not None]
        self._encodings = key_encoding, value_encoding
        self.has_schemas = bool(self.schemas)
        self.has_own_keys = isinstance(self._key, OwnSerde)
        self.is_untyped = value is Any and not isinstance(self._value, OwnSerde)  # JSON, or text
        if self.is_untyped:
            self._value = self._value._replace(decode=ANY.decode)
        in_state = with_text(keys.in_state) if key is bytes else keys.in_state
        self.serdes = self._key if self.has_own_keys else in_state, ANY if self.is_untyped else self._value
        self.state_serdes = in_state, values.in_state  # of streams: for stores and internal topics

    def check_types(self) -> None:
        """Raise TypeError if no record could be decoded. Only at the start are all classes of the program defined."""
        for kind, serde in zip(self.types, (self._key, self._value), strict=True):
            if not isinstance(serde, OwnSerde) and (name := missing_name(kind)):
                raise TypeError(f"A field of {kind} needs {name}. Fix: import it, and not under TYPE_CHECKING.")

    @sends
    async def send(
        self,
        value: V | None,
        *,
        key: K | None = None,
        headers: Any = (),
        partition: int | None = None,
        timestamp_ms: int | None = None,
    ) -> Sent:
        """Send one record, wait until it is stored, and return its offset. Raises DeliveryError if that fails.

        sent = await orders.send(Order(id=1), key="42")

        Raises SerializationError if JSON would change the value: NaN, infinite numbers, a masked `SecretStr`, bytes
        that are not UTF-8 (unless a pydantic model sets `ser_json_bytes` and `val_json_bytes`), a datetime or a tuple
        in a plain `dict`. In topics that the app does not declare, the last two become text and lists. Datetimes, sets,
        tuples, enums and `Decimal` work in fields that declare their type. Fields are stored with their aliases.
        Integers are exact at any size.
        """
        if self.has_schemas:
            await self._sender.schemas.register(self.name)
        key_bytes, value_bytes = self.encode(key, value)
        return await self._sender.store(self.name, value_bytes, key_bytes, headers, partition, timestamp_ms)

    @property
    def blocking(self) -> BlockingTopic[K, V]:
        """The topic for code without async, such as plain functions, Django and Flask.

        orders.blocking.send(Order(id=1), key="42")
        """
        return BlockingTopic(self._calls, self)

    @sends
    async def register_schemas(self) -> None:
        """Register the schemas of the topic now, not with its first record. Raises what `send` would raise for them."""
        await self._sender.schemas.register(self.name)

    async def load_schemas(self, records: Sequence[ConsumerRecord]) -> None:
        """Wait for the schemas that `decode` needs for these records, also while the registry is unavailable."""
        for each in self.schemas:
            await each.load(records)

    def encode(self, key: K | None, value: V | None) -> tuple[bytes | None, bytes | None]:
        """Return key and value as bytes. Raises `SerializationError` if one of them does not have its type."""
        return encode_parts(self.name, key, value, self._key.encode, self._value.encode, SerializationError)

    def decode(self, record: ConsumerRecord) -> ConsumerRecord:
        """Return the record with key and value of the declared types. Raises `DeserializationError` if that fails."""
        return decode_record(record, self._key, self._value)

    def group(self, name: str, **options: Unpack[Options]) -> EventGroup:
        """Declare a group with a handler for each type of event. The options are those of `subscribe`, without `batch`.

        billing = orders.group("billing", dlq="orders.dlq")  # then: @billing.on(Paid)
        """
        from redbroker.app.values.event_types import EventTypes

        if "batch" in options:
            raise TypeError("A batch has events of all types. Fix: use subscribe(group=…, batch=…).")
        subscribe: Callable[[Any], Any] = self.subscribe(group=name, **options)

        def before_handler(group: EventGroup) -> None:
            self._owner.check_not_running("a handler", "subscribe")
            if not group._handlers:  # a process without handlers must not join the group: it would pass over all events
                subscribe(group)

        schema = next((each for each in self.schemas if each.part == "value"), None)
        is_own = self._encodings[1].deserializer is not None
        return EventGroup(EventTypes(self.value_type, self.decode, schema, is_own), before_handler)

    @overload
    def subscribe(self, *, group: str, batch: None = None, **options: Unpack[Options]) -> Decorator[V, Context]: ...
    @overload
    def subscribe(
        self, *, group: str, batch: int, batch_wait: Duration | None = None, **options: Unpack[Options]
    ) -> BatchDecorator[V, BatchContext]: ...
    @keywords_only("@topic.subscribe(group=…)")
    def subscribe(
        self,
        *,
        group: str,
        parallel_by_key: int = 1,
        concurrency: int | None = None,
        timeout_s: Duration | None = None,
        retry: Retry = NEVER,
        dlq: str | None = None,
        delivery_limit: int = 5,
        undecodable: Undecodable | None = None,
        to: str | None = None,
        drain_s: Duration = DRAIN_S,
        stuck_after_s: Duration = 300.0,
        exactly_once: bool = False,
        batch: int | None = None,
        batch_wait: Duration | None = None,
        **settings: Unpack[SubscriptionSettings],
    ) -> Callable[[H], H]:
        """Register a handler for this topic's records. It is called with the value, and with a `Context` if it has one.

        parallel_by_key  handlers that run at once per partition, in order per key. 1: the partition is in order
        concurrency      handlers that run at once over all partitions of this process. Default: 16, or
                         `parallel_by_key` if that is larger
        timeout_s        time limit of a handler. After it, the handler is cancelled and fails with a TimeoutError
        retry, dlq       when to handle a failed record again, and the dead-letter topic for its last failure. Without
                         both, a failure stops the app
        undecodable      `raise` (stops the app), `skip` (counted) or `dead-letter`, the default with a `dlq`
        delivery_limit   a record goes to the `dlq` after so many members in a row died or lost its partition
        to               topic for the handler's results. None as a result sends nothing
        drain_s          time limit for running handlers when a partition is revoked or the app stops. Then they are
                         cancelled, and their records are handled again. Records sent but not stored get as long again
        stuck_after_s    the app is unhealthy if a handler runs for longer than this
        exactly_once     store what the handler returns and sends, its retries and its dead letters in one transaction
                         with the offset of the record. So each record has its results once, whatever fails. What else
                         the handler does, such as a request to another service, may happen more than once.
                         `ctx.send` returns the offset -1
        batch            call the handler with a list of up to so many values of one partition, and a `BatchContext`.
                         `concurrency` and `timeout_s` then apply to calls. For `to`, it returns one result per value
        batch_wait       how long a record waits for a full batch, as "1s". Default: not at all

        Further settings are those of the consumer. Functions that are not async run in threads. Threads cannot be
        cancelled, and do not delay the end of the process.

        - A second parameter without annotation and default gets the `Context`, too. A handler that needs more
          arguments, or is a generator, is rejected.
        - After `timeout_s`, a thread continues during the next attempt. With 200 such threads, the app stops.
        - For a damaged batch, the dead letter contains the whole batch.
        - If a retry or dead letter is rejected, the app stops with this error. If a handler raises KeyboardInterrupt,
          the process ends. In both cases, the record is not committed.
        - If a partition has moved while this process was blocked, its handler is cancelled, and its commit is rejected.
          The log names the cause. No other record starts until the group has responded.
        - After a process has died, the records that it had run one at a time, to find the one that kills it. The app
          commits before each of the next 1,000 records of the partition, which is several times slower.
        """

        def register(handler: H) -> H:
            self._owner.add_subscription(
                Subscription(
                    self,
                    group,
                    handler,
                    parallel_by_key,
                    concurrency,
                    time_limit_s(timeout_s),
                    retry,
                    dlq,
                    delivery_limit,
                    undecodable,
                    to,
                    time_left_s("drain_s", drain_s),
                    in_seconds("stuck_after_s", stuck_after_s, above_zero=True),
                    exactly_once,
                    batch,
                    None if batch_wait is None else in_ms("batch_wait", batch_wait),
                    settings,
                )
            )
            return handler

        return register
