"""All that a program has declared for one app. It stays when the app stops, and a child process inherits it."""

from collections.abc import Callable, Collection
from itertools import chain
from typing import TYPE_CHECKING, Any, Protocol

from redbroker.app.calls.after_set import add_after_set_header
from redbroker.app.calls.hooks import Hooks
from redbroker.app.sending.sender import Sender
from redbroker.app.values.encoding import as_bytes, encode_parts
from redbroker.base.client_names import UNNAMED
from redbroker.settings.config import SettingsError

if TYPE_CHECKING:
    from redbroker.app.calls.probes import DatabaseProbe
    from redbroker.app.calls.runner import Runner
    from redbroker.app.config import AppConfig
    from redbroker.app.declarations.features import DeclaredQueue, Queues, Streams
    from redbroker.app.declarations.typed_topic import TypedTopic
    from redbroker.app.handlers.subscription import Subscription
    from redbroker.app.sending.app_loop import AppLoop


class JobFinder(Protocol):
    """Finds jobs that are still in the outbox: the part of `UnsentJobs` that the app uses."""

    def get_job(self, job_id: str) -> Any: ...
    def start(self) -> None: ...
    async def close(self) -> None: ...


class Declarations:
    """The topics, subscriptions, queues, hooks and streams of `app`, and the sender that they share."""

    def __init__(self, app: Any, config: AppConfig, calls: AppLoop) -> None:
        self.config = config
        self.module_name = UNNAMED  # the module that a command has loaded the app from, or else that has created it
        self.topics: dict[str, TypedTopic[Any, Any]] = {}
        self.subscriptions: list[Subscription] = []
        self.broadcasts: dict[str, list[Subscription]] = {}  # the handlers without a group, by topic
        self.queues: dict[str, DeclaredQueue] = {}
        self.jobs: Queues | None = None  # runs the `queues`; None until the first one is declared
        self.streams: Streams | None = None  # None until the app first uses its topology
        self.relay: Callable[[], Runner] | None = None  # creates the relay; None if the app has no outbox
        self.unsent_jobs: JobFinder | None = None  # None if the app has no outbox
        self.outbox: Any = None  # the `Outbox`, if the app has one
        self.inboxes: list[Any] = []  # each `Inbox` of the app
        self.databases: list[Any] = []  # the `Database` of each inbox and of the outbox
        self.create_database_probe: Callable[[], DatabaseProbe | None] = lambda: None  # for all of `databases`
        self.hooks = Hooks()
        self.sender = Sender(
            app,
            config,
            calls,
            topics=self.topics,
            queues=self.queues,
            to_bytes=self.to_bytes,
            add_headers=add_after_set_header,
        )

    @property
    def has_streams(self) -> bool:
        """Whether a stream or a table is declared."""
        return self.streams is not None and self.streams.node_count > 0

    def choose_inboxes(self) -> None:
        """Give each subscription without `inbox=` the inbox whose `is_new` it may call, if all share one database."""
        if len({inbox._database.source for inbox in self.inboxes}) != 1:
            return
        most_forgetful = min(self.inboxes, key=lambda inbox: inbox._keep_ms)
        for subscription in self.subscriptions:
            if subscription.options["inbox"] is None and not subscription.options["exactly_once"]:
                subscription.inbox = most_forgetful

    def add_topic(self, topic: TypedTopic[Any, Any]) -> None:
        """Add a topic, also while the app runs. Raises ValueError if its name is declared already."""
        name = topic.name
        if name in self.topics:
            attribute = "queues" if name in self.queues else "topics"
            lookup = f"app.{attribute}[{name!r}]"
            raise ValueError(f"Topic {name!r} is declared twice. Fix: declare it once, and use {lookup}.")
        self.sender.schemas.add(name, topic.schemas)
        self.topics[name] = topic
        if self.streams is not None:
            self.streams.add_types(*topic.types)

    def add_subscription(self, subscription: Subscription) -> None:
        """Add a subscription. Raises RuntimeError if the app runs, or ValueError if its group has one for the topic."""
        self.check_not_running("a handler", "subscribe")
        topic = subscription.topic
        group = subscription.group
        if any((other.topic, other.group) == (topic, group) for other in self.subscriptions):
            raise ValueError(f"Group {group!r} has a handler for topic {topic.name!r} already. Fix: use another group.")
        for other in self.subscriptions:
            shared_names = set(other.group_names) & set(subscription.group_names)
            if other.topic == topic and shared_names:
                raise ValueError(
                    f"The groups {other.group!r} and {group!r} would both continue the work of {min(shared_names)!r} in"
                    f" {topic.name}. Fix: remove formerly from one that is meant as a new group."
                )
        for other in self.subscriptions:
            if other.topic == topic:
                other.add_other_groups(subscription.group_names)
                subscription.add_other_groups(other.group_names)
        self.subscriptions.append(subscription)
        subscription.note_declared()

    def add_broadcast(self, subscription: Subscription) -> None:
        """Add a subscription without a group. Raises RuntimeError if the app runs."""
        self.check_not_running("a handler", "subscribe")
        self.broadcasts.setdefault(subscription.topic.name, []).append(subscription)

    def list_handlers(self) -> list[Subscription]:
        """Return the subscriptions with a group, and then those without one."""
        return [*self.subscriptions, *chain.from_iterable(self.broadcasts.values())]

    def check_not_running(self, addition: str, fix: str) -> None:
        """Raise RuntimeError if the app runs, because then it is too late to declare something.

        The message says what cannot be added, such as `addition="a hook"`, and what to do before the start, such as
        `fix="register it"`.
        """
        if self.sender.is_running:
            raise RuntimeError(f"The app is running, so it cannot add {addition}. Fix: {fix} before it starts.")

    @property
    def has_work(self) -> bool:
        """Whether the app has a handler, a job function, a schedule, a stream or an outbox."""
        has_jobs = any(queue.workers or queue.schedules for queue in self.queues.values())
        return bool(has_jobs or self.list_handlers() or self.has_streams or self.relay)

    def list_drain_times_s(self) -> list[float]:
        """Return the `drain_s` of each subscription, and of each worker of a queue."""
        drain_times_s = [subscription.drain_s for subscription in self.list_handlers()]
        for queue in self.queues.values():
            drain_times_s += [worker.drain_s for worker in queue.workers]
        return drain_times_s

    def check_queue_names(self, names: Collection[str] | None, *others: Declarations) -> Collection[str] | None:
        """Check the argument `queues` of `run` and `test`, and return it. A single string becomes a list.

        Raises ValueError if neither this app nor one of `others` has functions for one of these queues.
        """
        if isinstance(names, str):
            names = [names]
        runnable_names: list[str] = []
        for declarations in (self, *others):
            runnable_names += [name for name, queue in declarations.queues.items() if queue.workers]
        for name in names or ():
            if name not in runnable_names:
                choices = ", ".join(runnable_names) or "none"
                raise ValueError(
                    f"This process has no functions for the queue {name!r}, only for: {choices}. Fix: import them."
                )
        return names

    def to_bytes(self, topic: str, key: Any, value: Any) -> tuple[bytes | None, bytes | None]:
        """Encode key and value with the declared types of a topic, or by their own types if it is not declared.

        Raises `SerializationError` if one of them cannot be encoded.
        """
        typed_topic = self.topics.get(topic)
        if typed_topic is not None:
            return typed_topic.encode(key, value)
        return encode_parts(topic, key, value, encode_key=as_bytes, encode_value=as_bytes)

    @property
    def application_id(self) -> str:
        """The setting `application_id`. Raises `SettingsError` if it is missing."""
        if self.config.application_id is None:
            raise SettingsError('An app with streams needs a name. Fix: RedBroker(…, application_id="fraud").')
        return self.config.application_id
