"""The `blocking` of topics, contexts and apps: the same calls for code without async.

If the app runs in this process, its event loop sends the records. Otherwise the first call starts it in a thread, see
`AppLoop`.
"""

from collections.abc import Callable, Coroutine
from datetime import datetime
from typing import TYPE_CHECKING, Any, Protocol

from redbroker.app.topics.declared import TopicOf
from redbroker.base.durations import Duration
from redbroker.client.types import Sent

if TYPE_CHECKING:
    from redbroker.app.sending.app_loop import AppLoop


class AsyncSender(Protocol):
    """The app, a topic, or the context of a handler."""

    @property
    def send(self) -> Callable[..., Coroutine[Any, Any, Sent]]: ...


class BlockingApp:
    """Sends to any topic, without async: `app.blocking` or `ctx.blocking`. Any thread can use it."""

    def __init__(self, calls: AppLoop, sender: AsyncSender) -> None:
        self._calls = calls
        self._sender = sender

    def start(self) -> None:
        """Start the app in a thread, as the first send does, so that its broadcast handlers run from now on.

        app.blocking.start()

        Call it in each process, after its fork. If the app runs, it returns at once, so each web request can call it.
        If Redis is away, it returns after about 2 s, and keeps trying. It raises other errors, as of a wrong password.
        """
        self._calls.start()

    def send[K = bytes, V = bytes](
        self,
        topic: str | TopicOf[K, V],
        value: V | None,
        *,
        key: K | None = None,
        headers: Any = (),
        delay: Duration | None = None,
        at: datetime | None = None,
    ) -> Sent:
        """Send a record to a topic of the app or to a name, block until it is stored, and return its position.

        app.blocking.send("invoices", invoice, key="42")

        The other arguments are those of a topic's `send`.

        If the app does not run in this process, the first call starts it in a thread, as `app.sending` would.

        Raises `SerializationError` if key or value cannot be encoded, `DeliveryError` if the record cannot be stored,
        and RuntimeError if the call would block the event loop of the app.
        """
        return self._calls.run(lambda: self._sender.send(topic, value, key=key, headers=headers, delay=delay, at=at))


class BlockingTopic[K = bytes, V = bytes]:
    """Sends to one topic, without async: `topic.blocking`. Any thread can use it."""

    def __init__(self, calls: AppLoop, topic: AsyncSender) -> None:
        self._calls = calls
        self._topic = topic

    def send(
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
        """Send one record, block until it is stored, and return its partition and offset.

        orders.blocking.send(Order(id=1), key="42")

        The other arguments are those of a topic's `send`.

        If the app does not run in this process, the first call starts it in a thread, as `app.sending` would.

        Raises `SerializationError` if key or value does not have its type, `DeliveryError` if the record cannot be
        stored, and RuntimeError if the call would block the event loop of the app.
        """
        fields = {"key": key, "headers": headers, "partition": partition, "timestamp_ms": timestamp_ms}
        return self._calls.run(lambda: self._topic.send(value, delay=delay, at=at, **fields))
