"""The app: declares typed topics and handlers, and runs them.

app = RedBroker("redis://localhost:6379")
orders = app.topic("orders", key=str, value=Order)

@orders.subscribe(group="billing")
async def bill(order: Order, ctx: Context) -> None: ...

app.run()                                   # until SIGTERM or SIGINT: then finishes handlers, commits, and leaves
async with app: await orders.send(order)    # or in an event loop that runs already, as app.lifespan does
"""

import contextlib
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from datetime import datetime
from functools import cached_property
from importlib import import_module
from types import TracebackType
from typing import TYPE_CHECKING, Any, Unpack, cast, overload

from redbroker.app.calls.hooks import Hook
from redbroker.app.calls.labels import find_calling_module
from redbroker.app.calls.log_fields import wrap_logging
from redbroker.app.config import AppConfig
from redbroker.app.declarations.stream_sources import StreamSources
from redbroker.app.declarations.typed_topic import TypedTopic
from redbroker.app.retries import Retry
from redbroker.app.sending.blocking_sends import BlockingApp
from redbroker.app.sending.handler_call import runs_in_app_loop
from redbroker.app.sending.thread_pools import watch_started_threads, wrap_thread_pools
from redbroker.app.topics.declared import TopicOf, get_topic_name
from redbroker.app.values.encoding import Encoding
from redbroker.app.wiring.connection import Connection
from redbroker.base.durations import Duration, parse_event_start
from redbroker.base.late_module import LateModule
from redbroker.base.secret import hide_locals
from redbroker.client.connection import configure_client
from redbroker.client.keywords import AppSettings
from redbroker.client.types import Sent
from redbroker.settings.config import SettingsError
from redbroker.settings.kafka_configs.values import ConfigValue

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry
    from typing_extensions import TypeForm

    from redbroker.app.testing.app_test import AppTest
    from redbroker.features.jobs.app import declarations as jobs
    from redbroker.features.jobs.app.sets import job_set as sets
    from redbroker.features.outbox.inbox import Inbox
    from redbroker.features.outbox.outbox import Outbox
    from redbroker.features.schemas.schema import Schema
    from redbroker.features.streams.app import declarations as streams
else:
    jobs = LateModule("redbroker.features.jobs.app.declarations")
    sets = LateModule("redbroker.features.jobs.app.sets.job_set")
    streams = LateModule("redbroker.features.streams.app.declarations")

__all__ = ["RedBroker", "TypedTopic"]


class DefaultLock(str):
    """The type of the default of `lock`, so that an explicit "1m" differs from it."""


DEFAULT_LOCK = DefaultLock("1m")
DEFAULT_JOB_RETRY = Retry()


class RedBroker(StreamSources):
    """One service: you declare its topics, handlers, job queues and streams on this object, and then run it.

    `storage` is the URL of Redis, a `kafka://` URL, or a `Connection` to share. Without it, the app uses
    `REDBROKER_STORAGE_URL`. `embedded:./data` needs no Redis. Of the optional keywords, most apps need only these:

    - `service_name`: the name of the service in the console. Give each service its own
    - `application_id`: the name of a stream application and its state. An app with streams needs it
    - `auto_offset_reset`: where a new group starts: "earliest" (the default), "latest", or "by_duration:1h"
    - `session_timeout_ms`: how long a group waits for a silent process, before others get its partitions
    - `delivery_timeout_ms`: how long `send` tries to store a record before it raises. Default: "2m"
    - `max_block_ms`: how long `send` waits before that, to find the topic or room in the buffer. Default: "1m"
    - `app_http`: the address on which `run` serves probes and metrics, such as "0.0.0.0:8080"
    - `key_prefix`: the prefix of all Redis keys. Apps that share topics need the same one. Default: "rb"
    - `storage_password_file`: the file with the Redis password
    - `storage_tls_ca_file`: the file with the CA certificates for `rediss://`
    - `storage_start_ms`: how long the start waits for Redis. Default: "1m". Web servers and outboxes do not wait
    - `schema_registry_url`: the schema registry, for topics with a schema

    docs/reference/sdk-settings.md lists the other keywords by subject. An unknown or invalid one raises
    `SettingsError`. `topic.subscribe` accepts settings for one consumer.

    Nothing connects before `async with`, `run` or `test`. Everything an app can do:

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
            print(await app.job_set("an unknown id").status())  # see docs/guides/jobs.md#job-sets

        async with app.lifespan():  # in a web server that has them, too; a service calls app.run()
            await app.send("lines", "second")
            await app.send_bytes("lines", b"third", key=b"k")
            print(app.health()["healthy"], app.counts())
            print(await app.query("users").get("u42"))

        outbox, inbox = app.outbox("default"), app.inbox("default")  # before a start; see docs/guides/outbox.md

    `app.topics` and `app.queues` have what is declared, by name. `app.connection` is its connection to the storage.
    """

    queues: dict[str, jobs.Queue[Any]]

    @hide_locals
    def __init__(self, storage: str | Connection | None = None, **settings: Unpack[AppSettings]) -> None:
        from redbroker.app.hosting.host import Host  # a module that only names `RedBroker` needs no clients

        wrap_logging()
        wrap_thread_pools()
        watch_started_threads()
        config, connection, is_shared = configure_client(AppConfig, Connection, storage, None, settings)
        self._host = Host(self, config, connection, is_shared)
        self._declared = self._host.declared
        self._declared.module_name = find_calling_module()
        self._calls = self._host.calls
        self._sender = self._host.declared.sender
        self.topics = self._declared.topics
        self.queues = cast("dict[str, jobs.Queue[Any]]", self._declared.queues)
        if config.application_id is not None:
            # Otherwise the first query would block a running app.
            import_module("redbroker.features.streams.app.declarations")

    @property
    def connection(self) -> Connection:
        """The connection to the storage. While the app runs, other clients can share it."""
        return self._host.connection

    @connection.setter
    def connection(self, connection: Connection) -> None:
        self._host.connection = connection

    # --- topics -------------------------------------------------------------------------------------------------

    @overload
    def topic[K = bytes, V = bytes](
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
    def topic[K = bytes, V = bytes](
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
    def topic[K = bytes, V = bytes](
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
        key_schema: "Schema | None" = None,
        value_schema: "Schema | None" = None,
    ) -> TypedTopic[K, V]:
        """Declare a topic with the types of its keys and values, and return it for `send` and `subscribe`.

        orders = app.topic("orders", key=str, value=Order, partitions=12)

        key, value  their types. `bytes` are stored unchanged, a `str` as UTF-8, and other types as JSON
        partitions  the number of partitions, if the app creates the topic. Default: the setting of the cluster
        configs     the configs of the topic, if the app creates it, such as `{"retention.ms": "7d"}`

        If the topic does not exist, the app creates it at the start. An existing topic is not changed. If it differs
        from its declaration, a warning names the command that changes it.

        To replace JSON, pass either `value_serializer` and `value_deserializer`, or `value_schema`. The arguments that
        begin with `key_` do this for keys. See docs/guides/schemas.md.

        Raises `KafkaError` if the name is invalid, and ValueError if it is already declared. Raises TypeError if a type
        cannot be encoded, or if keys or values have both a schema and serializers.
        """
        topic = TypedTopic[K, V](
            self._declared,
            name,
            key=key,
            value=value,
            partitions=partitions,
            configs=configs or {},
            key_encoding=Encoding(key_serializer, key_deserializer, key_schema),
            value_encoding=Encoding(value_serializer, value_deserializer, value_schema),
        )
        self._declared.add_topic(topic)
        return topic

    def queue[V = bytes](
        self,
        name: str,
        *,
        value: type[V] = bytes,  # type: ignore[assignment]
        lock: Duration = DEFAULT_LOCK,
        retry: Retry = DEFAULT_JOB_RETRY,
        dlq: bool | str | None = True,
        keep: Duration = "1d",
        partitions: int | None = None,
        priorities: bool = False,
        concurrency: int | None = None,
        drain_s: Duration | None = None,
        rate: str | None = None,
        max_running: int | None = None,
        max_running_per_key: int | None = None,
        on_failure: jobs.OnFailure | None = None,
        timeout_s: Duration | None = None,
        soft_timeout_s: Duration | None = None,
        own_process: bool = False,
        result: bool | Duration = False,
        expires: Duration | None = None,
        answers: tuple[type[Exception], ...] = (),
    ) -> jobs.Queue[V]:
        """Declare a job queue, and return it. Its jobs are records of a topic with this name.

        emails = app.queue("emails", value=Email, lock="2m", retry=Retry(attempts=3))

        value        the type of the jobs' values, such as a dataclass. A queue with functions has none
        lock         how long a job is locked for one process. The app renews the locks of running jobs. If a process
                     hangs or its machine vanishes, another one can run its jobs after this time. If you set it, that
                     also holds if the process crashes or loses its connection
        retry        when to run a failed job again. An attempt also counts if the process died. Default: 5 attempts
        dlq          the dead-letter topic for jobs that failed for the last time. True: `<name>.dlq`. None: they are
                     logged and counted. The queue counts all dead letters in this topic as its own
        keep         how long finished jobs stay in the topic after they were sent; longer if another group has
                     not read them. Unfinished jobs are never deleted
        partitions   of a new topic. Default: 1, which any number of processes can share. More are useful if a single
                     Redis master of a cluster cannot store so many jobs
        priorities   accept `send(priority="high")` and "low". These jobs are in topics of their own, `<name>.high` and
                     `<name>.low`
        concurrency  how many jobs run at once in this process, for all functions of the queue together. Default: 16
        drain_s      how long running jobs of these functions may continue when the app stops
        rate         how many attempts may start within any span of this length, in all processes together: "5/s",
                     "100/m", "1000/h", "1/d" or "10/5m". They can all start at once. The span is at most 31 days.
                     Above 100 starts in a span, up to 1 % of them stays unused. A job that a process has locked uses
                     a start even if it then turns out to be cancelled
        max_running  how many jobs may run at once, in all processes together. Up to 200 functions of the queue can
                     also have limits of their own
        max_running_per_key  how many jobs with the same `key` may run at once, in all processes and functions
                     together. Each job then needs a key
        on_failure   is called as `on_failure(job, arguments, error)` when a job has failed for good, unless its
                     function has an `on_failure` of its own
        timeout_s, soft_timeout_s, own_process  the defaults for its functions or its worker: see `Queue.worker`. Async
                     functions inherit only `timeout_s`, and stay in the event loop
        result, expires  the defaults for the jobs that this process sends: see `Queue.send`
        answers      the exceptions that are replies to a `Queue.request`, and no failures, such as an unknown product.
                     The caller and the worker both declare them. For jobs of `send`, they are errors like any other

        The app creates the topics at the start. Raises ValueError if the name is already declared as a topic or a
        queue, `KafkaError` if it or `dlq` is no valid topic name, and ValueError or TypeError for other arguments.
        """
        queue = jobs.declare_queue(
            self._declared,
            name,
            value=value,
            lock=lock,
            has_explicit_lock=lock is not DEFAULT_LOCK,
            retry=retry,
            dlq=dlq,
            keep=keep,
            partitions=partitions,
            priorities=priorities,
            concurrency=concurrency,
            drain_s=drain_s,
            rate=rate,
            max_running=max_running,
            max_running_per_key=max_running_per_key,
            on_failure=on_failure,
            timeout_s=timeout_s,
            soft_timeout_s=soft_timeout_s,
            own_process=own_process,
            result=result,
            expires=expires,
            answers=answers,
        )
        jobs.preload_queue_stores(self.connection.settings.storage_url)
        return queue

    def job(self, id: str) -> jobs.SentJob[Any]:
        """Return the job with this id, for its `status`, `result` and `cancel`. This call sends no request.

        status = await app.job(job_id).status()

        Any process may have sent the job, but it must have done so with `result=True`. If this app has an
        outbox, the job can also be a committed row of it.
        """
        if self._declared.unsent_jobs is not None:
            job: jobs.SentJob[Any] = self._declared.unsent_jobs.get_job(str(id))
            return job
        return jobs.SentJob(str(id), self._sender)

    def job_set(self, id: str) -> sets.JobSet:
        """Return the job set with this id, for its `status`, `members` and `cancel`. This call sends no request.

        status = await app.job_set(set_id).status()
        """
        return sets.JobSet(self._sender, str(id))

    def outbox(self, database: Any, *, poll: Duration | None = "auto", lock: Duration = "10s") -> "Outbox":
        """Declare the outbox, which sends events and jobs only if a transaction of your database commits.

        outbox = app.outbox(engine)
        outbox.add(session, orders, Order(id=1), key="42")  # within a transaction

        database  an engine of SQLAlchemy, synchronous or async, or the alias of a Django database, such as "default"
        poll      how long the relay, which sends the stored rows, waits while the table is empty. With None, an idle
                  relay on PostgreSQL waits for a notification instead, on one more connection. "auto" does so if a
                  connection is spare, and otherwise waits 20 ms; on PostgreSQL, 500 ms after a minute without events.
                  Above 100 events a second, it lets rows gather for up to 20 ms, or 100 ms in a busy process
        lock      if the process that sends dies or hangs, another one continues after this time

        Raises RuntimeError if the app is running, ValueError if it has an outbox already, and `SettingsError` with
        `acks=0` or `acks=1`. Raises TypeError or ValueError for an unsupported `database`. See docs/guides/outbox.md.
        """
        from redbroker.features.outbox.outbox import Outbox

        outbox = Outbox(self._declared, database, poll, lock)
        self._declared.outbox = outbox
        return outbox

    def inbox(self, database: Any, *, keep: Duration = "14d", replay: str | None = None) -> "Inbox":
        """Declare an inbox, with which handlers recognise an event or job that is delivered again.

        inbox = app.inbox(engine)

        @orders.subscribe(group="billing", inbox=inbox)
        def bill(order: Order, ctx: Context) -> None:
            ctx.db.add(Invoice(order.id))

        database  an engine of SQLAlchemy, synchronous or async, or the alias of a Django database, such as "default"
        keep      how long the inbox remembers an event
        replay    a name, such as "tax-fix". Events that were not handled under this name are new once more

        Raises RuntimeError if the app is running, and TypeError or ValueError for an unsupported `database`. See
        docs/guides/inbox.md.
        """
        from redbroker.features.outbox.inbox import Inbox

        return Inbox(self._declared, database, keep, replay)

    def around_job[H: Callable[..., Any]](self, hook: H) -> H:
        """Register a generator with one `yield` that runs around each attempt at a job, within its `timeout_s`.

        @app.around_job
        def log_attempt(job: Job):
            print("attempt", job.attempt)
            yield

        If the hook raises, the attempt has failed. It cannot hide an exception of the job's function. The first hook is
        the outermost, but for a synchronous function, all async hooks are outside of the synchronous ones.

        Raises RuntimeError if the app is running.
        """
        self._declared.check_not_running("a hook", "register it")
        self._declared.hooks.job.append(Hook(hook, "job"))
        return hook

    def around_handler[H: Callable[..., Any]](self, hook: H) -> H:
        """Register a generator with one `yield` that runs around each call of a handler, within its `timeout_s`.

        @app.around_handler
        async def log_key(ctx: Context):
            print("handles", ctx.key)
            yield

        The hook can take the handler's `Context` or `BatchContext`. If it raises, the attempt has failed. It cannot
        hide an exception of the handler. The first hook is the outermost, but for a synchronous handler, all async
        hooks are outside of the synchronous ones.

        Raises RuntimeError if the app is running.
        """
        self._declared.check_not_running("a hook", "register it")
        self._declared.hooks.handler.append(Hook(hook, "ctx"))
        return hook

    def around_process[H: Callable[..., Any]](self, hook: H) -> H:
        """Register a generator with one `yield` for the start and the end of a process that handles jobs or records.

        @app.around_process
        async def database():
            await pool.open()
            yield
            await pool.close()

        The hook can send. If it raises, the app does not start. A synchronous hook runs in a thread. It has no time
        limit: after a signal during the start, or a second signal, the process ends without the code after `yield`.

        Raises RuntimeError if the app is running.
        """
        self._declared.check_not_running("a hook", "register it")
        self._declared.hooks.process.append(Hook(hook))
        return hook

    def query(self, store: str, *, key: Any = None, value: Any = None) -> streams.Query:
        """Return a reader for a store of the app's streams. Any process with the same `application_id` can use it.

        key, value   the types as which it returns keys and values, such as a dataclass. Without them, a process that
                     does not declare the streams gets the objects of your classes as strings and dicts

        total = await app.query("spend").get("u42")
        total = app.query("spend").blocking.get("u42")  # without async

        Raises `SettingsError` if the app has no `application_id`, and TypeError if `key` or `value` is not a type.
        """
        if self._declared.config.application_id is None:
            raise SettingsError('A query needs the name of an app. Fix: RedBroker(…, application_id="fraud").')
        types = streams.QueryTypes(self.topology.types, key, value)
        return streams.Query(self._stores.get_reader, store, types=types, calls=self._host.calls)

    @cached_property
    def _stores(self) -> streams.AppStores:
        return streams.AppStores(self._host, self.topology)

    # --- sending -------------------------------------------------------------------------------------------------

    @runs_in_app_loop
    async def send[K = bytes, V = bytes](
        self,
        topic: str | TopicOf[K, V],
        value: V | None,
        *,
        key: K | None = None,
        headers: Any = (),
        partition: int | None = None,
        timestamp_ms: int | None = None,
        delay: Duration | None = None,
        at: datetime | None = None,
    ) -> Sent:
        """Send a record to a topic of the app or to a name, wait until it is stored, and return its position.

        sent = await app.send("orders", Order(id=1), key="42")

        Key and value have the types that the app declares for the topic. For other topics, bytes are stored unchanged,
        a string as UTF-8, and anything else as JSON. The other arguments are those of a topic's `send`.

        Raises `SerializationError` if key or value cannot be encoded, `DeliveryError` if the record cannot be stored,
        and RuntimeError if the app is not running.
        """
        name = get_topic_name(topic, self)
        start = parse_event_start(delay, at, timestamp_ms)
        if name in self._sender.schemas:
            await self._sender.schemas.register(name)
        key_bytes, value_bytes = self._declared.to_bytes(name, key, value)
        return await self._sender.store(
            name, value_bytes, key_bytes, headers, partition=partition, timestamp_ms=timestamp_ms, start=start
        )

    @runs_in_app_loop
    async def send_bytes(
        self,
        topic: str,
        value: bytes | None,
        *,
        key: bytes | None = None,
        headers: Any = (),
        partition: int | None = None,
        timestamp_ms: int | None = None,
        delay: Duration | None = None,
        at: datetime | None = None,
    ) -> Sent:
        """Send a record whose key and value are encoded already, wait until it is stored, and return where it is.

        The declared types and schemas of the topic are ignored. Raises `DeliveryError` if the record cannot be stored,
        and RuntimeError if the app is not running.
        """
        start = parse_event_start(delay, at, timestamp_ms)
        return await self._sender.store(
            topic, value, key, headers, partition=partition, timestamp_ms=timestamp_ms, start=start
        )

    @property
    def blocking(self) -> BlockingApp:
        """The app for code without async: `app.blocking.send("invoices", invoice)`."""
        return BlockingApp(self._calls, self)

    # --- running -------------------------------------------------------------------------------------------------

    async def __aenter__(self) -> RedBroker:
        instance = self._host.new_instance()
        instance.restarts_failed_runners = True
        await self._host.start(instance)
        return self

    async def __aexit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if error is None:
                await self._host.instance.catch_up()
        finally:
            await self._host.instance.stop(error)

    def run(self, *, http: str | None = None, queues: Collection[str] | None = None) -> None:
        """Run the app until SIGTERM or SIGINT, then finish running handlers, commit, and leave the groups.

        app.run(http="127.0.0.1:8080")

        A record that fails does not stop the app. If another error stops it, this call raises that error. If you call
        this in another thread than the main one, signals remain with the main thread. With DJANGO_SETTINGS_MODULE, it
        first sets up Django.

        http     HOST:PORT for probes and metrics (docs/guides/services.md). Default: setting `app_http`. "": no port
        queues   run only the jobs of these queues. Default: all whose functions this process has imported

        At the start, it waits for Redis up to `storage_start_ms`, or with an outbox without a limit. If Redis does not
        respond at the stop, it waits `drain_s` for running calls, about 10 s for its groups, and `drain_s` for unsent
        records. A second signal ends the process at once.

        Raises RuntimeError if the app runs already, or if an event loop runs in this thread: in Jupyter, use
        `async with app:` instead. Raises ValueError if this process has no functions for one of `queues`, and
        `SettingsError` if the port cannot be opened.
        """
        from redbroker.app.hosting.run import run

        run(self._host, http, queues)

    @contextlib.asynccontextmanager
    async def lifespan(self, _: Any = None) -> AsyncIterator[None]:
        """Run the app with its handlers, jobs and streams during an `async with`, as FastAPI and Starlette expect.

        web = FastAPI(lifespan=app.lifespan)

        If Redis is away, the block begins without it, and the app's work begins later.

        Within `app.test()`, it does nothing, because the app runs already. Otherwise a second start raises
        RuntimeError.
        """
        running = contextlib.nullcontext() if self._host.under_test else self
        with self._host.in_lifespan():
            async with running:
                yield

    @contextlib.asynccontextmanager
    async def sending(self, _: Any = None) -> AsyncIterator[None]:
        """Run the app without its groups, jobs and streams. So a web server can send what other processes handle.

        web = FastAPI(lifespan=app.sending)

        Handlers with `broadcast=True` do run. If Redis is away, a web server starts without it, and its sends wait.

        Within `app.test()`, it does nothing, because the app runs already. Otherwise a second start raises
        RuntimeError.
        """
        running = contextlib.nullcontext() if self._host.under_test else self._host.only_sending()
        with contextlib.nullcontext() if _ is None else self._host.in_lifespan():
            async with running:
                yield

    def health(self) -> dict[str, Any]:
        """Return the state of the app for a probe, as a dictionary. It sends no request.

        healthy        whether the app runs, no part has failed or is stuck, and no stream has its commits rejected
        progressing    whether the app runs, and no part of it has failed, waits, or has `stalls` or an `outage`
        failure        the message of the error that has stopped a part of the app, or None
        waiting        the `seconds` and the `reason` while the app runs but has not connected, or None
        sending        the `stalls` of the records that the app sends
        subscriptions  a dictionary for each subscription, with its state, lag, counts, `stalls` and `reruns`. While
                       records wait for an outage, `outage` has its `since_ms`, `seconds` and `reason`, and the number
                       of `unfinished_records`
        queues         a dictionary for each queue whose jobs this process runs
        streams        the state of the streams, or None
        schema_waits   why records wait for the schema registry, by topic
        outbox         the state, the backlog and the `stalls` of the outbox. Only an app that runs one has this key

        Each subscription and queue has `timed_out_calls`, for synchronous functions whose threads still run after
        `timeout_s`. An entry has the `function`, the number that is `still_running`, and the `fix`. Of the `running`
        jobs of a queue, `awaiting_results` wait for the result of another job.
        """
        return self._host.instance.health()

    def counts(self) -> tuple[dict[str, int], dict[str, int]]:
        """Return two dictionaries with counts by topic: records that the app has stored, and those it could not."""
        return self._host.instance.counts()

    def metrics(self, registry: "CollectorRegistry") -> None:
        """Register this app's metrics with a Prometheus registry. Use one registry for each app.

        app.metrics(prometheus_client.REGISTRY)
        """
        from redbroker.app.hosting.metrics import AppMetrics

        registry.register(AppMetrics(self._host))

    def test(
        self, *others: RedBroker, start: datetime | None = None, queues: Collection[str] | None = None
    ) -> "AppTest":
        """Return a context manager that runs the app in memory, without a server, with a clock that the test moves.

        async with app.test() as t:
            await t.send("orders", Order(id=1), key="42")  # returns when the handlers have finished
            assert await t.sent("invoices") == [Invoice(order=1)]

        others  apps that run in the same test, with the same storage and clock: `shop.test(billing)`
        start   the first time of the clock, with a time zone. Default: 2026-01-01 in UTC
        queues  run only the jobs of these queues. Default: all whose functions this process has imported

        In a test without async, write `with app.test() as t`, and leave out `await`. See docs/guides/testing.md.

        Raises TypeError if one of `others` is not an app. Raises ValueError if `start` has no time zone, if no app has
        functions for one of `queues`, or if the apps have different values of `key_prefix`.
        """
        from redbroker.app.testing.app_test import AppTest

        if not all(isinstance(other, RedBroker) for other in others):
            raise TypeError("Only other apps need no keyword. Fix: app.test(other_app, start=…, queues=…).")
        hosts = [app._host for app in (self, *others)]
        other_declarations = [other._declared for other in others]
        queue_names = self._declared.check_queue_names(queues, *other_declarations)
        return AppTest(hosts, start, queue_names)
