"""The context of a handler: the record, the number of the attempt, and a method to send."""

from collections.abc import Awaitable, Callable, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, Any

from redbroker.app.sending.blocking_sends import BlockingApp
from redbroker.app.sending.handler_call import get_app_loop, runs_in_app_loop
from redbroker.app.topics.declared import TopicOf, get_topic_name
from redbroker.base.durations import Duration
from redbroker.base.resent_header import remove_resent_header
from redbroker.client.failure_headers import History
from redbroker.client.types import ConsumerRecord, Sent

if TYPE_CHECKING:
    from redbroker.app.sending.app_loop import AppLoop

__all__ = ["Context", "SendingContext"]


class SendingContext:
    """The base class of the contexts of single records and of batches. `app` is the `RedBroker`, or None."""

    __slots__ = ("_db", "_send", "app", "group")

    def __init__(self, group: str, send: Callable[..., Awaitable[Sent]], app: Any) -> None:
        self.group = group
        self._send = send
        self.app = app
        self._db: Any = None

    @property
    def db(self) -> Any:
        """The database transaction of a handler with `inbox=`: a `Session`, an `AsyncSession`, or Django's connection.

        It commits when the handler returns, and rolls back if it raises. Raises RuntimeError in other handlers.
        """
        if self._db is None:
            raise RuntimeError("No transaction is open. Fix: add inbox= to subscribe, and use ctx.db in the handler.")
        return self._db

    @property
    def _calls(self) -> AppLoop | None:
        """The app's event loop, to which `send` passes calls from other threads; None if the context has no app."""
        return None if self.app is None else get_app_loop(self.app)

    @runs_in_app_loop
    async def send[K, V](
        self,
        topic: str | TopicOf[K, V],
        value: V | None,
        *,
        key: K | None = None,
        headers: Any = (),
        delay: Duration | None = None,
        at: datetime | None = None,
    ) -> Sent:
        """Send a record, wait until it is stored, and return its position. Raises `DeliveryError` if that fails.

            await ctx.send(invoices, Invoice(order.id), key=ctx.key)

        `topic` is a topic of this app, or a name. With a topic, type checkers report a wrong key or value.

        Key and value have the types that the app declares for the topic; for other topics they are bytes, strings or
        JSON. With `delay` or `at`, it is appended to its partition at that time, as in a topic's `send`.

        If an earlier attempt has stored an equal record, a retry only returns its position. After a restart, the next
        attempt sends it again.

        With `exactly_once`, the record is stored later, together with the offset of the handled one, or not at all. The
        returned offset is -1. With `inbox`, the same holds for the handler's database transaction. With `exactly_once`,
        a `delay` begins when the record is stored, so the returned timestamp is -1, too.

        A `Producer` of your own is not part of the transaction. A task that continues after the handler cannot send in
        it. Jobs with `delay=`, `at=` or `unique=` are stored right before it. If the process dies in between, the next
        attempt recognises them, unless they have been due for two minutes: then they run twice. They also stay stored
        if a broker then rejects another job or record of the handler, which fails the handled record.
        """
        name = get_topic_name(topic) if self.app is None else get_topic_name(topic, self.app)
        if delay is None and at is None:  # the `send` of a context that a test has created need not know them
            return await self._send(name, value, key=key, headers=headers)
        return await self._send(name, value, key=key, headers=headers, delay=delay, at=at)

    @property
    def blocking(self) -> BlockingApp:
        """This context with a synchronous `send`, for a handler that is not async.

        Use it as in `ctx.blocking.send("invoices", invoice, key=ctx.key)`. Raises RuntimeError if the context was
        created without an app.
        """
        calls = self._calls
        if calls is None:
            raise RuntimeError("This context belongs to no app. Fix: test the handler with app.test().")
        return BlockingApp(calls, self)


class Context(SendingContext):
    """One attempt of a handler at one record. A handler gets it if it has a parameter of this type.

    record     the record; key and value have the topic's types
    attempt    1 the first time
    origin     where the record was first sent: `topic`, `partition`, `offset`, `timestamp_ms`. In a retry this differs
               from `record`. Its field `attempts` counts the attempts that have failed
    group      the subscription's group

        async def bill(order: Order, ctx: Context) -> None:
            await ctx.send("invoices", Invoice(order.id), key=ctx.key)

    A test that calls a handler itself can create a context without `app`: then only `send` is called.
    """

    __slots__ = ("_stored", "_topic", "attempt", "origin", "record")

    def __init__(
        self,
        record: ConsumerRecord,
        origin: History,
        group: str,
        send: Callable[..., Awaitable[Sent]],
        app: Any = None,
    ) -> None:
        SendingContext.__init__(self, group, send, app)
        self.record = record
        self.origin = origin
        self.attempt = origin.attempts + 1
        self._stored = record  # for the inbox: the record as bytes
        self._topic = origin.topic  # for the inbox: the subscription's topic

    @property
    def key(self) -> Any:
        """The record's key, with the key type of its topic; None without one."""
        return self.record.key

    @property
    def headers(self) -> Sequence[tuple[str, bytes | None]]:
        """The record's headers, in order. A name may appear more than once."""
        return remove_resent_header(self.record.headers)
