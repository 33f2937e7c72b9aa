"""The `blocking` of topics, contexts and apps: the same calls for code without async.

If the app runs in this process, its event loop sends the records. Otherwise the first call starts it in a thread, see
`AppLoop`.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Generic, Protocol

from typing_extensions import TypeVar

from redbroker.client.types import Sent

if TYPE_CHECKING:
    from redbroker.app.sending.app_loop import LoopedApp

__all__ = ["BlockingApp", "BlockingTopic"]

K = TypeVar("K", default=bytes)
V = TypeVar("V", default=bytes)


class Sender(Protocol):
    """The app, or the context of a handler."""

    @property
    def send(self) -> Callable[..., Coroutine[Any, Any, Sent]]: ...


class AsyncTopic(Protocol):
    """The part of `TypedTopic` that this module uses."""

    @property
    def app(self) -> LoopedApp: ...
    @property
    def send(self) -> Callable[..., Coroutine[Any, Any, Sent]]: ...


class BlockingApp:
    """Sends to topics by name, without async. Any thread can use it."""

    def __init__(self, app: LoopedApp, sender: Sender) -> None:
        self._app, self._sender = app, sender

    def send(self, topic: str, value: Any, *, key: Any = None, headers: Any = ()) -> Sent:
        """Send a record, and return when it is stored. See `send` of the object that has this `blocking`."""
        return self._app.calls.run(lambda: self._sender.send(topic, value, key=key, headers=headers))


class BlockingTopic(Generic[K, V]):
    """A topic without async. Any thread can use it."""

    def __init__(self, topic: AsyncTopic) -> None:
        self._topic = topic

    def send(
        self, value: V | None, *, key: K | None = None, headers: Any = (), partition: int | None = None,
        timestamp_ms: int | None = None,
    ) -> Sent:  # fmt: skip
        """Send a record, and return when it is stored; see `TypedTopic.send`."""
        fields = {"key": key, "headers": headers, "partition": partition, "timestamp_ms": timestamp_ms}
        return self._topic.app.calls.run(lambda: self._topic.send(value, **fields))
