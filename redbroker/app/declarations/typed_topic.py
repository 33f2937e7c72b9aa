"""A topic that an app declares: it sends values of its types, and registers handlers."""

import functools
import inspect
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Any, Literal, Protocol, Unpack, overload

from redbroker.app.declarations.result_keys import describe_key_mismatch
from redbroker.app.retries import Retry
from redbroker.app.sending.blocking_sends import BlockingTopic
from redbroker.app.sending.handler_call import runs_in_app_loop
from redbroker.app.topics.declared import get_topic_name
from redbroker.app.values.encoding import BY_TYPE, Encoding, build_serdes, encode_parts
from redbroker.app.values.value_types import find_undefined_name
from redbroker.base.arguments import check_whole_number
from redbroker.base.durations import Duration, parse_event_start
from redbroker.base.late_module import LateModule
from redbroker.base.type_aliases import resolve_aliases
from redbroker.base.types import BROADCAST
from redbroker.client.config import warn_once
from redbroker.client.keywords import SubscriptionSettings
from redbroker.client.serializers import decode_record
from redbroker.client.types import ConsumerRecord, Sent
from redbroker.client.values.any_value import ANY
from redbroker.client.values.serdes import CustomSerde, add_string_encoding
from redbroker.engine.metadata.topic import check_topic_argument
from redbroker.settings.kafka_configs.values import without_units

if TYPE_CHECKING:
    from redbroker.app.calls.context import Context
    from redbroker.app.calls.handler_types import (
        BatchDecorator,
        BatchDecoratorWithResults,
        Decorator,
        DecoratorWithResult,
    )
    from redbroker.app.handlers import subscription as handlers
    from redbroker.app.handlers.batch_context import BatchContext
    from redbroker.app.sending.sender import Sender
    from redbroker.settings.kafka_configs.values import ConfigValue

    class Options(handlers.CommonOptions, SubscriptionSettings, total=False):
        """The keywords that `subscribe` and `group` share, except `to`: options, and settings of the consumer."""

else:
    handlers = LateModule("redbroker.app.handlers.subscription")


DRAIN_S = 10.0


class Owner(Protocol):
    """The part of `Declarations` that a topic uses."""

    sender: Sender

    def add_subscription(self, subscription: handlers.Subscription) -> None: ...
    def add_broadcast(self, subscription: handlers.Subscription) -> None: ...
    def check_not_running(self, addition: str, fix: str) -> None: ...


def keywords_only[H: Callable[..., Any]](usage: str) -> Callable[[H], H]:
    """Make a method raise a TypeError that shows its `usage` if it is used as a decorator without parentheses."""

    def decorate(method: H) -> H:
        @functools.wraps(method)
        def checked_method(self: Any, *positional: Any, **arguments: Any) -> Any:
            if positional:
                raise TypeError(f"{method.__name__}() takes only keyword arguments. Fix: {usage}.")
            return method(self, **arguments)

        return checked_method  # type: ignore[return-value]

    return decorate


class TypedTopic[K = bytes, V = bytes]:
    """A topic with the types of its keys and values: it sends such records, and registers handlers for them.

    `app.topic(…)` returns it. Everything it can do:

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
        partitions = None if partitions is None else check_whole_number("partitions", partitions)
        key = resolve_aliases(key)
        value = resolve_aliases(value)
        self._owner = owner
        self._sender = owner.sender
        self._calls = owner.sender.calls
        self.app = owner.sender.app
        self.name = name
        self.partitions = partitions
        self.configs = without_units(configs)
        self._has_declared_configs = True  # False if they are only defaults for a topic that the app creates
        self.new_partitions = partitions  # if the app creates the topic. None: as the settings say
        self.types = key, value
        # `bytes` is the default of `value`. With a deserializer or a schema, it means that no type was declared.
        is_type_unknown = value is bytes and (value_encoding.deserializer or value_encoding.schema)
        self.value_type: Any = Any if is_type_unknown else value  # what handlers receive
        key_serdes = build_serdes(name, "key", key, key_encoding)
        value_serdes = build_serdes(name, "value", value, value_encoding)
        self._key_serde = key_serdes.in_topic
        self._value_serde = value_serdes.in_topic
        self.schemas = [schema for schema in (key_serdes.schema, value_serdes.schema) if schema is not None]
        self._encodings = key_encoding, value_encoding
        self.has_schemas = bool(self.schemas)
        self.has_own_keys = isinstance(self._key_serde, CustomSerde)  # functions of the user encode the keys
        self.is_untyped = value is Any and not isinstance(self._value_serde, CustomSerde)  # JSON, or a string
        if self.is_untyped:
            self._value_serde = self._value_serde._replace(decode=ANY.decode)
        state_key_serde = add_string_encoding(key_serdes.in_state) if key is bytes else key_serdes.in_state
        stream_key_serde = self._key_serde if self.has_own_keys else state_key_serde
        stream_value_serde = ANY if self.is_untyped else self._value_serde
        self.serdes = stream_key_serde, stream_value_serde  # how streams read and write this topic
        self.state_serdes = state_key_serde, value_serdes.in_state  # for their stores and internal topics

    def check_types(self, *, drops_undecodable: bool) -> None:
        """Log a warning if a field of the key or value type names an undefined class: no record can be decoded.

        Raises TypeError instead if the reader `drops_undecodable` records, because it would lose them all.
        The app calls this at its start, because only then are all classes of the program defined.
        """
        for declared_type, serde in zip(self.types, (self._key_serde, self._value_serde), strict=True):
            if isinstance(serde, CustomSerde):
                continue
            name = find_undefined_name(declared_type)
            if name is None:
                continue
            message = (
                f"No record of {self.name} can be decoded: a field of {declared_type} needs {name}. Fix: import it, and"
                " not under TYPE_CHECKING."
            )
            if drops_undecodable:
                raise TypeError(message)
            warn_once(message)

    @runs_in_app_loop
    async def send(
        self,
        value: V | None,
        *,
        key: K | None = None,
        headers: Any = (),
        partition: int | None = None,
        timestamp_ms: int | None = None,
        delay: Duration | None = None,
        at: datetime | None = None,
    ) -> Sent:
        """Send one record, wait until it is stored, and return its partition and offset.

        sent = await orders.send(Order(id=1), key="42")

        key           records with the same key go to the same partition, and stay in order
        headers       pairs of name and value
        partition     overrides the partition that the key selects
        timestamp_ms  the time of the record, in ms since 1970. Default: now
        delay         append the record to its partition only after this duration, as "15m". It is stored now, and
                      cannot be cancelled. The result has the offset -1, and the due time as its timestamp
        at            as `delay`, with a datetime that has a time zone. A time in the past means now

        Raises `DeliveryError` if the record cannot be stored, and RuntimeError if the app is not running. Raises
        ValueError for a negative `delay`, an `at` without a time zone, or more than one of `delay`, `at` and
        `timestamp_ms`.

        Raises `SerializationError` if key or value does not have its type, or if JSON would change it: NaN, infinite
        numbers, a masked `SecretStr`, bytes that are not UTF-8 (unless a pydantic model sets `ser_json_bytes` and
        `val_json_bytes`), a datetime or a tuple in a plain `dict`. In topics that the app does not declare, the last
        two become strings and lists. Datetimes, sets, tuples, enums and `Decimal` work in fields that declare their
        type. Fields are stored with their aliases. Integers are exact at any size.
        """
        start = parse_event_start(delay, at, timestamp_ms)
        if self.has_schemas:
            await self._sender.schemas.register(self.name)
        key_bytes, value_bytes = self.encode(key, value)
        return await self._sender.store(
            self.name, value_bytes, key_bytes, headers, partition=partition, timestamp_ms=timestamp_ms, start=start
        )

    @property
    def blocking(self) -> BlockingTopic[K, V]:
        """The topic for code without async, such as synchronous handlers, Django and Flask.

        orders.blocking.send(Order(id=1), key="42")
        """
        return BlockingTopic(self._calls, self)

    @runs_in_app_loop
    async def register_schemas(self) -> None:
        """Register the schemas of the topic in the schema registry now, not with its first record.

        Raises `SerializationError` if the registry rejects one, and `DeliveryError` if it does not respond within
        `max_block_ms`.
        """
        await self._sender.schemas.register(self.name)

    async def load_schemas(self, records: Sequence[ConsumerRecord]) -> None:
        """Load the schemas that `decode` needs for these records. While the registry is unavailable, this waits."""
        for schema in self.schemas:
            await schema.load(records)

    def encode(self, key: K | None, value: V | None) -> tuple[bytes | None, bytes | None]:
        """Return key and value as bytes. Raises `SerializationError` if one of them does not have its type."""
        return encode_parts(
            self.name,
            key,
            value,
            encode_key=self._key_serde.encode,
            encode_value=self._value_serde.encode,
        )

    def decode(self, record: ConsumerRecord) -> ConsumerRecord:
        """Return the record with key and value of the declared types. Raises `DeserializationError` if that fails."""
        return decode_record(record, self._key_serde, self._value_serde)

    def group(
        self, name: str, *, to: str | TypedTopic[Any, Any] | None = None, **options: "Unpack[Options]"
    ) -> handlers.EventGroup:
        """Declare a consumer group with a handler for each type of event in this topic. Add handlers with its `on`.

        billing = orders.group("billing")

        @billing.on(Paid)
        async def bill(event: Paid) -> None: ...

        The options, such as `retry`, `dlq` and `parallel_by_key`, are those of `subscribe`, and apply to all handlers
        of the group. Raises TypeError for `batch`, or if a record would not show which of the topic's types it has.
        """
        from redbroker.app.values.event_types import EventTypes

        if "batch" in options:
            raise TypeError("A batch has events of all types. Fix: use subscribe(group=…, batch=…).")
        subscribe: Callable[[Any], Any] = self.subscribe(group=name, to=to, **options)

        def before_handler(group: handlers.EventGroup, function: Callable[..., Any]) -> None:
            """Subscribe when the first handler is added. A member without handlers would commit events unhandled."""
            self._owner.check_not_running("a handler", "subscribe")
            inbox = options.get("inbox")
            if inbox is not None:
                inbox._wrap_handler(function, None)  # raises if the function does not fit its database
            if not group._handlers:
                subscribe(group)

        value_schema = next((schema for schema in self.schemas if schema.part == "value"), None)
        _, value_encoding = self._encodings
        has_deserializer = value_encoding.deserializer is not None
        event_types = EventTypes(self.value_type, self.decode, value_schema, has_deserializer)
        return handlers.EventGroup(event_types, before_handler)

    @overload
    def subscribe(
        self, *, group: str, to: str | None = None, batch: None = None, **options: "Unpack[Options]"
    ) -> Decorator[V, Context]: ...
    @overload
    def subscribe[R](
        self, *, group: str, to: TypedTopic[Any, R], batch: None = None, **options: "Unpack[Options]"
    ) -> DecoratorWithResult[V, Context, R]: ...
    @overload
    def subscribe(
        self,
        *,
        group: str,
        to: str | None = None,
        batch: int,
        batch_wait: Duration | None = None,
        **options: Unpack[Options],
    ) -> BatchDecorator[V, BatchContext]: ...
    @overload
    def subscribe[R](
        self,
        *,
        group: str,
        to: TypedTopic[Any, R],
        batch: int,
        batch_wait: Duration | None = None,
        **options: Unpack[Options],
    ) -> BatchDecoratorWithResults[V, BatchContext, R]: ...
    @overload
    def subscribe(
        self,
        *,
        broadcast: Literal[True],
        timeout_s: Duration | None = None,
        drain_s: Duration = DRAIN_S,
        stuck_after_s: Duration = 300.0,
    ) -> Decorator[V, Context]: ...
    @keywords_only("@topic.subscribe(group=…)")
    def subscribe[H: Callable[..., Any]](
        self,
        *,
        group: str | None = None,
        broadcast: bool = False,
        formerly: str | Literal[False] | None = None,
        whole_history: bool = False,
        parallel_by_key: int = 1,
        concurrency: int | None = None,
        timeout_s: Duration | None = None,
        retry: Retry | None = None,
        dlq: str | None = None,
        delivery_limit: int | None = None,
        fast_recovery: bool = False,
        undecodable: handlers.Undecodable | None = None,
        to: str | TypedTopic[Any, Any] | None = None,
        drain_s: Duration = DRAIN_S,
        stuck_after_s: Duration = 300.0,
        exactly_once: bool = False,
        inbox: handlers.HandlerInbox | None = None,
        batch: int | None = None,
        batch_wait: Duration | None = None,
        **settings: Unpack[SubscriptionSettings],
    ) -> Callable[[H], H]:
        """Return a decorator that registers a handler for this topic's records.

        @orders.subscribe(group="billing")
        async def bill(order: Order, ctx: Context) -> None: ...

        The handler is called with the value of each record, and with a `Context` if it has a parameter for one. If it
        raises, the record is tried again until it succeeds. Later records with its key wait, and all others go on.

        group            the consumer group. Its processes share the partitions; each group gets every record
        broadcast        True, in place of a group: each process gets every record from its start on, also under
                         `app.sending`; with Django or Flask, call `app.blocking.start()`. A record that fails is logged
                         and skipped. What the handler sends is sent by each process. Its only options are `timeout_s`,
                         `drain_s` and `stuck_after_s`
        formerly         the last name of the group, after you have changed `group`. It takes over the offsets, retries,
                         dead letters and inbox rows of that name, as soon as no process reads this topic under it.
                         Without it, a renamed group does not start. False: the group is meant as a new one, as for a
                         rebuild. See docs/guides/groups.md
        whole_history    the group needs every record since the topic was created, as for a read model. If one that it
                         has not handled was deleted, it does not start, or stops. See docs/guides/read-models.md
        parallel_by_key  handlers that run at once per partition, in order per key. 1: the partition is in order,
                         except for keys that wait
        concurrency      handlers that run at once over all partitions of this process. Default: 16, or
                         `parallel_by_key` if that is larger
        timeout_s        time limit of a handler. After it, the handler is cancelled and fails with a TimeoutError.
                         If it catches the CancelledError and returns, that counts as a success
        retry            when to handle a failed record again, and how often. Default: until it succeeds, after 1 s and
                         then twice as long each time, up to five minutes. With `dlq`: never
        dlq              the topic for dead letters. With it, a record that fails becomes one, after the attempts of
                         `retry`. Default: `GROUP.dlq`, which is created when it is first needed
        undecodable      for a record that cannot be decoded: `raise` (it waits for a fix), `skip` (counted) or
                         `dead-letter`. Default: `dead-letter` if the attempts are limited, otherwise `raise`
        delivery_limit   a record becomes a dead letter after so many members in a row died or lost its partition.
                         Default: 5 with `dlq`, otherwise no limit
        fast_recovery    handle a backlog after a kill at almost the usual rate. In return, a record that kills its
                         process may kill one more before it becomes a dead letter. It needs `exactly_once`, and `dlq`
                         or `delivery_limit`. It cannot be combined with `batch`
        to               topic for the handler's results, or its name. They get the key of their record. None as a
                         result sends nothing. With a topic, type checkers report a wrong result
        drain_s          time limit for running handlers when a partition is revoked or the app stops. Then they are
                         cancelled, and their records are handled again. Records sent but not stored get as long again
        stuck_after_s    the app is unhealthy if a handler runs for longer than this
        exactly_once     store what the handler returns and sends, its retries and its dead letters in one transaction
                         with the offset of the record. So each record has its results once, whatever fails. What else
                         the handler does, such as a request to another service, may happen more than once.
                         `ctx.send` returns the offset -1
        inbox            from `app.inbox(…)`. Each call is one transaction of its database, which is `ctx.db`. An event
                         that the group has handled before is skipped. All that the handler returns and sends goes into
                         the outbox in that transaction. A batch has only the new events. See docs/guides/inbox.md
        batch            call the handler with a list of up to so many values of one partition, and a `BatchContext`.
                         `concurrency` and `timeout_s` then apply to calls. For `to`, it returns one result per value
        batch_wait       how long a record waits for a full batch, as "1s". Default: not at all

        Further settings are those of the consumer. Functions that are not async run in threads. Threads cannot be
        cancelled, and do not delay the end of the process.

        The decorator raises ValueError or TypeError for an invalid option or handler, ValueError if the group has a
        handler for this topic already, `SettingsError` for a wrong setting, `KafkaError` for an invalid name of a group
        or topic, and RuntimeError if the app is running.

        - A second parameter without annotation and default gets the `Context`, too. A handler that needs more
          arguments, or is a generator, is rejected.
        - If `to` is a topic, and the declared `key` of this topic cannot fit it, TypeError is raised. Otherwise records
          may have no keys, so the start only warns of types that differ. It raises if one of the topics is compacted.
        - After `timeout_s`, a thread continues during the next attempt. With 200 such threads, the app stops.
        - A damaged batch that waits holds up its whole partition. Its dead letter contains the whole batch.
        - If a handler raises KeyboardInterrupt, the process ends, and the record is not committed.
        - If a partition has moved while this process was blocked, its handler is cancelled, and its commit is rejected.
          The log names the cause. No other record starts until the group has responded.
        - With a `delivery_limit`, the records of a process that has died run one at a time, to find the one that kills
          it. The app commits before each of the next 1,000 records of the partition. That is several times slower.
          With `fast_recovery`, a backlog of quick records shares one such commit. If one of them kills the process,
          they run one at a time, and only then does `delivery_limit` count.
        """
        options = handlers.SubscribeOptions(
            formerly=formerly,
            whole_history=whole_history,
            parallel_by_key=parallel_by_key,
            concurrency=concurrency,
            timeout_s=timeout_s,
            retry=retry,
            dlq=dlq,
            delivery_limit=delivery_limit,
            fast_recovery=fast_recovery,
            undecodable=undecodable,
            to=self._check_result_topic(to),
            drain_s=drain_s,
            stuck_after_s=stuck_after_s,
            exactly_once=exactly_once,
            inbox=inbox,
        )
        if broadcast:
            arguments = {"group": group, **options, "batch": batch, "batch_wait": batch_wait, **settings}
            handlers.check_broadcast(arguments, defaults=inspect.unwrap(TypedTopic.subscribe).__kwdefaults__)
            group = BROADCAST
        elif group is None or group == BROADCAST:
            raise TypeError('A handler needs a group. Fix: add group="billing", or for each process, broadcast=True.')
        if inbox is not None:
            if not isinstance(inbox, handlers.HandlerInbox):
                raise TypeError(f"inbox = {inbox!r} is wrong: it is what app.inbox(…) returns.")
            inbox._check_subscription(self.app, options["to"])

        def register(handler: H) -> H:
            subscription = handlers.Subscription(
                self, group, handler, options=options, batch=batch, batch_wait=batch_wait, settings=settings
            )
            if broadcast:
                self._owner.add_broadcast(subscription)
            else:
                self._owner.add_subscription(subscription)
            return handler

        return register

    def _check_result_topic(self, to: str | TypedTopic[Any, Any] | None) -> str | None:
        """Return the name of the topic `to`. Raises if it is a topic of another app, or if the keys cannot fit it."""
        if not isinstance(to, TypedTopic):
            return to
        name = get_topic_name(to, self.app)
        key_type, _ = self.types
        mismatch = describe_key_mismatch(self, to)
        if mismatch is not None and key_type is not bytes:  # with the default type, the records may have no keys
            raise TypeError(mismatch)
        return name
