"""All that a program has declared for one app. It stays when the app stops, and a child process inherits it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Coroutine
from typing import TYPE_CHECKING, Any

from redbroker.app.calls.hooks import Hooks
from redbroker.app.sending.sender import Sender
from redbroker.app.values.encoding import as_bytes, cached_serializer, encode_parts, undeclared_serdes
from redbroker.client.errors import UndeclaredTypeError
from redbroker.settings.config import SettingsError
from redbroker.streams.topology import Topology
from redbroker.streams.values.own_types import Types

if TYPE_CHECKING:
    from redbroker.app.calls.runner import Runner
    from redbroker.app.config import AppConfig
    from redbroker.app.declarations.typed_topic import TypedTopic
    from redbroker.app.handlers.subscription import Subscription
    from redbroker.app.jobs.queue import Queue
    from redbroker.app.sending.app_loop import AppLoop
    from redbroker.streams.values.serdes import Serde


class Declarations:
    """The topics, subscriptions, queues, hooks and streams of `app`, and the sender that they share."""

    def __init__(self, app: Any, config: AppConfig, calls: AppLoop) -> None:
        self.config = config
        self.topics: dict[str, TypedTopic[Any, Any]] = {}
        self.subscriptions: list[Subscription] = []
        self.queues: dict[str, Queue[Any]] = {}
        self.relay: Callable[[], Runner] | None = None  # makes that of the outbox
        self.inboxes: list[Callable[[], Coroutine[Any, Any, None]]] = []  # each deletes the old rows of one
        self.hooks = Hooks()
        self.topology = Topology(types=Types(cached_serializer))
        self.sender = Sender(app, config, calls, self.topics, self.queues, self.to_bytes)

    def add_topic(self, topic: TypedTopic[Any, Any]) -> None:
        """Add a topic, also while the app runs."""
        name = topic.name
        if name in self.topics:
            found = f"app.{'queues' if name in self.queues else 'topics'}[{name!r}]"
            raise ValueError(f"Topic {name!r} is declared twice. Fix: declare it once, and use {found}.")
        self.sender.schemas.add(name, topic.schemas)
        self.topics[name] = topic
        self.topology.types.declare(*topic.types)

    def add_subscription(self, subscription: Subscription) -> None:
        """Add a handler."""
        self.check_not_running("a handler", "subscribe")
        topic = subscription.topic
        group = subscription.group
        if any((each.topic, each.group) == (topic, group) for each in self.subscriptions):
            raise ValueError(f"Group {group!r} has a handler for topic {topic.name!r} already. Fix: use another group.")
        self.subscriptions.append(subscription)

    def check_not_running(self, what: str, fix: str) -> None:
        """Raise RuntimeError if it is too late to add `what`."""
        if self.sender.is_running:
            raise RuntimeError(f"The app is running, so it cannot add {what}. Fix: {fix} before it starts.")

    def known_queues(self, names: Collection[str] | None, *others: Declarations) -> Collection[str] | None:
        """The argument `queues` of `run` and `test`. Raises ValueError if this process cannot work on one of them."""
        names = [names] if isinstance(names, str) else names
        worked = [name for each in (self, *others) for name, queue in each.queues.items() if queue.workers]
        for name in names or ():
            if name not in worked:
                known = ", ".join(worked) or "none"
                raise ValueError(
                    f"This process has no functions for the queue {name!r}, only for: {known}. Fix: import them."
                )
        return names

    def to_bytes(self, topic: str, key: Any, value: Any) -> tuple[bytes | None, bytes | None]:
        """Encode key and value as the app declares them for a topic."""
        declared = self.topics.get(topic)
        if declared is not None:
            return declared.encode(key, value)
        return encode_parts(topic, key, value, as_bytes, as_bytes, UndeclaredTypeError)

    @property
    def application_id(self) -> str:
        """The setting `application_id`. Raises if it is missing."""
        if self.config.application_id is None:
            raise SettingsError('An app with streams needs a name. Fix: RedBroker(…, application_id="fraud").')
        return self.config.application_id

    def serdes(self, topic: str) -> tuple[Serde, Serde]:
        """How `Stream.to` encodes keys and values for a topic."""
        declared = self.topics.get(topic)
        results = self.topology.types.value.for_others()
        if declared is None:
            return undeclared_serdes(results)
        key, value = declared.serdes
        return key, results if declared.is_untyped else value
