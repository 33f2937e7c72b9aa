"""The app: declares typed topics and handlers, and runs them.

app = RedBroker("redis://localhost:6379")
orders = app.topic("orders", key=str, value=Order)

@orders.subscribe(group="billing", parallel_by_key=16, retry=Retry(attempts=5), dlq="orders.dlq")
async def bill(order: Order, ctx: Context) -> None: ...

app.run()                                   # until SIGTERM or SIGINT: then finishes handlers, commits, and leaves
async with app: await orders.send(order)    # or in an event loop that runs already, as app.lifespan does
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from datetime import datetime
from types import TracebackType
from typing import TYPE_CHECKING, Any, Unpack, overload

from typing_extensions import TypeVar

from redbroker.app.calls.hooks import Hook
from redbroker.app.calls.log_fields import wrap_logging
from redbroker.app.config import AppConfig
from redbroker.app.declarations.stream_sources import StreamSources
from redbroker.app.declarations.typed_topic import TypedTopic
from redbroker.app.jobs.options import LOCK_MS_MIN, QueueOptions
from redbroker.app.jobs.queue import Queue
from redbroker.app.jobs.sent_job import SentJob
from redbroker.app.retries import Retry
from redbroker.app.sending.blocking_sends import BlockingApp
from redbroker.app.sending.handler_call import sends
from redbroker.app.topics.own_topics import FOR_WORK
from redbroker.app.values.encoding import Encoding
from redbroker.base.durations import Duration, in_ms
from redbroker.client.connection import Connection, configure_client
from redbroker.client.types import Sent
from redbroker.jobs.records import level_names
from redbroker.settings.config import SettingsError
from redbroker.streams.query import Query

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry
    from typing_extensions import TypeForm

    from redbroker.app.outbox.inbox import Inbox
    from redbroker.app.outbox.outbox import Outbox
    from redbroker.app.testing.app_test import AppTest
    from redbroker.client.keywords import AppSettings
    from redbroker.schemas.schema import Schema
    from redbroker.settings.kafka_configs.values import ConfigValue

__all__ = ["RedBroker", "TypedTopic"]

RETRY_JOBS = Retry()
H = TypeVar("H", bound=Callable[..., Any])
K = TypeVar("K", default=bytes)
V = TypeVar("V", default=bytes)


class RedBroker(StreamSources):
    """One service: its topics, handlers and connection.

    It accepts the settings of its producer, its consumers and the storage. `topic.subscribe` accepts settings for one
    consumer. Nothing connects before `async with`, `run` or `test`. Everything it can do:

        app = RedBroker("redis://localhost:6379", session_timeout_ms=10_000, application_id="shop")
        lines = app.topic("lines", value=str, partitions=4)
        app.metrics(CollectorRegistry())  # for Prometheus

        mails = app.queue("mails", value=str)  # see docs/guides/queues.md and docs/guides/jobs.md
        app.around_process(lambda: (yield))
        app.around_job(lambda job: (yield))
        app.around_handler(lambda ctx: (yield))

        clicks = app.stream("clicks", partitions=4)  # see docs/guides/streams.md
        clicks.join(app.table("users", partitions=4), lambda click, user: {**click, **user}).to("known-clicks")
        countries = app.global_table("countries")

        async with app.test() as t:  # without a server
            await t.send("lines", "first")

        async with app.sending():  # in a web server, if other processes have the handlers
            sent = await mails.send("ann", result=True)
            print(await app.job(sent.id).status())

        async with app.lifespan():  # in a web server that has them, too; a service calls app.run()
            await app.send("lines", "second")
            await app.send_bytes("lines", b"third", key=b"k")
            print(app.health()["healthy"], app.counts())
            print(await app.query("users").get("u42"))

        outbox, inbox = app.outbox("default"), app.inbox("default")  # before a start; see docs/guides/outbox.md

    `app.topics` and `app.queues` have what is declared, by name. `app.connection` is its connection to the storage.
    """

    queues: dict[str, Queue[Any]]

    def __init__(self, storage: str | Connection | None = None, **settings: Unpack[AppSettings]) -> None:
        from redbroker.app.hosting.host import Host  # a module that only names `RedBroker` needs no runners

        wrap_logging()
        self._host = Host(self, *configure_client(AppConfig, storage, None, settings))
        self._declared = self._host.declared
        self._calls = self._host.calls
        self._sender = self._host.declared.sender
        self.topics = self._declared.topics
        self.queues = self._declared.queues
        self.topology = self._declared.topology

    @property
    def connection(self) -> Connection:
        """The connection to the storage. While the app runs, other clients can share it."""
        return self._host.connection

    @connection.setter
    def connection(self, connection: Connection) -> None:
        self._host.connection = connection

    # --- topics -------------------------------------------------------------------------------------------------

    @overload
    def topic(
        self,
        name: str,
        *,
        key: type[K] = ...,
        value: type[V] = ...,
        partitions: int | None = None,
        configs: Mapping[str, ConfigValue] | None = None,
        key_serializer: Callable[[K], bytes | None] | None = None,
        key_deserializer: Callable[[bytes], K] | None = None,
        value_serializer: Callable[[V], bytes | None] | None = None,
        value_deserializer: Callable[[bytes], V] | None = None,
        key_schema: Schema | None = None,
        value_schema: Schema | None = None,
    ) -> TypedTopic[K, V]: ...
    @overload
    def topic(
        self,
        name: str,
        *,
        key: type[K] = ...,
        value: TypeForm[V],  # a union; earlier type checkers lack this
        partitions: int | None = None,
        configs: Mapping[str, ConfigValue] | None = None,
        key_serializer: Callable[[K], bytes | None] | None = None,
        key_deserializer: Callable[[bytes], K] | None = None,
        value_serializer: Callable[[V], bytes | None] | None = None,
        value_deserializer: Callable[[bytes], V] | None = None,
        key_schema: Schema | None = None,
        value_schema: Schema | None = None,
    ) -> TypedTopic[K, V]: ...
    def topic(
        self,
        name: str,
        *,
        key: type[K] = bytes,  # type: ignore[assignment]
        value: Any = bytes,
        partitions: int | None = None,
        configs: Mapping[str, ConfigValue] | None = None,
        key_serializer: Callable[[K], bytes | None] | None = None,
        key_deserializer: Callable[[bytes], K] | None = None,
        value_serializer: Callable[[V], bytes | None] | None = None,
        value_deserializer: Callable[[bytes], V] | None = None,
        key_schema: Schema | None = None,
        value_schema: Schema | None = None,
    ) -> TypedTopic[K, V]:
        """Declare a topic. If it does not exist, the app creates it at the start, with `partitions` and `configs`.

        An existing topic is not changed. If it differs, a warning names the command that changes it.
        `value_serializer` and `value_deserializer` or `value_schema` replace JSON; keys alike: docs/guides/schemas.md.

        orders = app.topic("orders", key=str, value=Order, partitions=12)
        """
        keys = Encoding(key_serializer, key_deserializer, key_schema)
        values = Encoding(value_serializer, value_deserializer, value_schema)
        topic = TypedTopic[K, V](self._declared, name, key, value, partitions, configs or {}, keys, values)
        self._declared.add_topic(topic)
        return topic

    def queue(
        self,
        name: str,
        *,
        value: type[V] = bytes,  # type: ignore[assignment]
        lock: Duration = "1m",
        retry: Retry = RETRY_JOBS,
        dlq: bool | str | None = True,
        keep: Duration = "1d",
        partitions: int | None = None,
        priorities: bool = False,
        concurrency: int | None = None,
        drain_s: Duration | None = None,
    ) -> Queue[V]:
        """Declare a job queue. Its jobs are records of a topic with this name, which the app creates at the start.

        value       the type of the jobs' values, as for `topic`. A queue with functions has none
        lock        how long a job is locked for one process. The app renews the locks of running jobs. If a process
                    dies, another one can run its jobs after this time
        retry       when to run a failed job again. An attempt also counts if the process died. Default: 5 attempts
        dlq         the dead-letter topic for jobs that failed for the last time. True: `<name>.dlq`. None: they are
                    logged and counted. The queue counts all letters in this topic as its own
        keep        how long finished jobs stay in the topic after they were sent. Others are never deleted
        partitions  of a new topic. Default: 1, which any number of processes can share. More are useful if a single
                    Redis master of a cluster cannot store so many jobs
        priorities  accept `send(priority="high")` and "low". These jobs are in topics of their own, `<name>.high` and
                    `<name>.low`
        concurrency, drain_s  for all its functions together, as for `Queue.worker`

        emails = app.queue("emails", value=Email, lock="2m", retry=Retry(attempts=3))
        """
        lock_ms = in_ms("lock", lock, least_ms=LOCK_MS_MIN)
        keep_ms = in_ms("keep", keep)
        levels = [
            TypedTopic(self._declared, each, bytes, value, partitions, FOR_WORK)
            for each in (level_names(name) if priorities else [name])
        ]
        for each in levels:
            each.new_partitions = partitions or 1
        topic = next(each for each in levels if each.name == name)
        dead_letters = f"{name}.dlq" if dlq is True else dlq or None
        options = QueueOptions(topic, tuple(levels), lock_ms, keep_ms, retry, dead_letters, value)
        queue = Queue[V](self._sender, options, concurrency, drain_s)
        for each in levels:
            self._declared.add_topic(each)
        self.queues[name] = queue
        return queue

    def job(self, id: str) -> SentJob[Any]:
        """Return a job that any process has sent with `result=True`, for `status`, `result` and `cancel`."""
        return SentJob(str(id), self._sender)

    def outbox(self, database: Any, *, poll: Duration = "20ms", lock: Duration = "10s") -> Outbox:
        """Declare the outbox, which sends events and jobs if a transaction commits: see docs/guides/outbox.md.

        database  an engine of SQLAlchemy, plain or async, or the alias of a database of Django, such as "default"
        poll      the pause of the relay while the table is empty
        lock      if the process that sends dies or hangs, another one continues after this time
        """
        from redbroker.app.outbox.outbox import Outbox

        return Outbox(self._declared, database, poll, lock)

    def inbox(self, database: Any, *, keep: Duration = "14d") -> Inbox:
        """Declare an inbox, with which handlers recognise an event that is repeated within `keep`. See `outbox`."""
        from redbroker.app.outbox.inbox import Inbox

        return Inbox(self._declared, database, keep)

    def around_job(self, hook: H) -> H:
        """Register a generator with one `yield` that runs around each attempt at a job, within `timeout_s`.

        If it raises, the attempt has failed. It cannot hide an exception of the function. The first hook is the
        outermost, but for a plain function, all async hooks are outside of the plain ones.
        """
        self._declared.check_not_running("a hook", "register it")
        self._declared.hooks.job.append(Hook(hook, "job"))
        return hook

    def around_handler(self, hook: H) -> H:
        """The same for each call of a subscription's handler. The hook can take its `Context` or `BatchContext`."""
        self._declared.check_not_running("a hook", "register it")
        self._declared.hooks.handler.append(Hook(hook, "ctx"))
        return hook

    def around_process(self, hook: H) -> H:
        """Register such a generator for the start and the end of a process that handles jobs or records.

        It can send. If it raises, the app does not start. A plain one runs in a thread. It has no time limit: after a
        signal during the start, or a second signal, the process ends without the code after `yield`.
        """
        self._declared.check_not_running("a hook", "register it")
        self._declared.hooks.process.append(Hook(hook))
        return hook

    def query(self, store: str) -> Query:
        """Read a store of the app, from any process that has its `application_id`. See `redbroker.streams.query`.

        total = await app.query("spend").get("u42")
        """
        if self._declared.config.application_id is None:
            raise SettingsError('A query needs the name of an app. Fix: RedBroker(…, application_id="fraud").')
        return Query(self._host.stores, store)

    # --- sending -------------------------------------------------------------------------------------------------

    @sends
    async def send(
        self,
        topic: str,
        value: Any,
        *,
        key: Any = None,
        headers: Any = (),
        partition: int | None = None,
        timestamp_ms: int | None = None,
    ) -> Sent:
        """Send a record and wait until it is stored. Raises `DeliveryError` if that fails.

        Key and value have the types that the app declares for the topic; for other topics they are bytes, text or JSON.
        """
        if topic in self._sender.schemas:
            await self._sender.schemas.register(topic)
        key_bytes, value_bytes = self._declared.to_bytes(topic, key, value)
        return await self._sender.store(topic, value_bytes, key_bytes, headers, partition, timestamp_ms)

    @sends
    async def send_bytes(
        self,
        topic: str,
        value: bytes | None,
        *,
        key: bytes | None = None,
        headers: Any = (),
        partition: int | None = None,
        timestamp_ms: int | None = None,
    ) -> Sent:
        """Send a record whose key and value are bytes."""
        return await self._sender.store(topic, value, key, headers, partition, timestamp_ms)

    @property
    def blocking(self) -> BlockingApp:
        """The app for code without async: `app.blocking.send("invoices", invoice)`."""
        return BlockingApp(self._calls, self)

    # --- running -------------------------------------------------------------------------------------------------

    async def __aenter__(self) -> RedBroker:
        instance = self._host.new_instance()
        instance.restarts = True
        await self._host.start(instance)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._host.instance.stop()

    def run(self, *, http: str | None = None, queues: Collection[str] | None = None) -> None:
        """Run until SIGTERM or SIGINT, then finish running handlers, commit, and leave the groups.

        If a subscription fails, the app stops and raises its error. In another thread than the main one, signals remain
        with the main thread.

        http     HOST:PORT for probes and metrics (docs/guides/services.md). Default: setting `app_http`. "": no port
        queues   run only the jobs of these queues. Default: all whose functions this process has imported

        At the start, it waits for Redis up to `storage_start_ms`. If Redis does not respond at the stop, it ends at
        most 10 s after `drain_s`. A second signal ends the process at once. In Jupyter, use `async with app:` instead.
        """
        from redbroker.app.hosting.run import run

        run(self._host, http, self._declared.known_queues(queues))

    @contextlib.asynccontextmanager
    async def lifespan(self, _: Any = None) -> AsyncIterator[None]:
        """For FastAPI and Starlette: `FastAPI(lifespan=app.lifespan)`. Within `app.test()`, the app runs already."""
        async with contextlib.nullcontext() if self._host.under_test else self:
            yield

    @contextlib.asynccontextmanager
    async def sending(self, _: Any = None) -> AsyncIterator[None]:
        """Run the app without its handlers, jobs and streams. So a web server can send what other processes handle.

        web = FastAPI(lifespan=app.sending)
        """
        async with contextlib.nullcontext() if self._host.under_test else self._host.only_sending():
            yield

    def health(self) -> dict[str, Any]:
        """Return the app's state for a probe: `healthy`, `failure`, `streams`, `schema_waits`, and one dictionary for
        each subscription and for each queue that it runs. With an outbox, it has `outbox`, too.
        """
        return self._host.instance.health()

    def counts(self) -> tuple[dict[str, int], dict[str, int]]:
        """Return two counts by topic: records stored, and records that could not be delivered."""
        return self._host.instance.counts()

    def metrics(self, registry: CollectorRegistry) -> None:
        """Register this app's metrics with a Prometheus registry. One app per registry."""
        from redbroker.app.hosting.metrics import AppMetrics

        registry.register(AppMetrics(self._host))

    def test(self, *others: RedBroker, start: datetime | None = None, queues: Collection[str] | None = None) -> AppTest:
        """Return a context manager that runs the app without a server: see `redbroker.app.testing.app_test`.

        `others` are apps that run in the same test, with the same storage and clock: `shop.test(billing)`.
        `start` is the first time of its clock, with a time zone. Default: 2026-01-01 in UTC. `queues`: as for `run`.
        """
        from redbroker.app.testing.app_test import AppTest

        if not all(isinstance(each, RedBroker) for each in others):
            raise TypeError("Only other apps need no keyword. Fix: app.test(other_app, start=…, queues=…).")
        hosts = [each._host for each in (self, *others)]
        return AppTest(hosts, start, self._declared.known_queues(queues, *(each._declared for each in others)))
