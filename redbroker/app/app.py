"""The app: declares typed topics and handlers, and runs them.

app = RedBroker("redis://localhost:6379")
orders = app.topic("orders", key=str, value=Order)

@orders.subscribe(group="billing", parallel_by_key=16, retry=Retry(attempts=5), dlq="orders.dlq")
async def bill(order: Order, ctx: Context) -> None: ...

app.run()                                   # until SIGTERM or SIGINT: then finishes handlers, commits, and leaves
async with app: await orders.send(order)    # or in an event loop that runs already, as app.lifespan does
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import gc
import inspect
import logging
import threading
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from datetime import datetime
from types import TracebackType
from typing import TYPE_CHECKING, Any, Unpack

from typing_extensions import TypeVar

from redbroker.app.calls.hooks import Hook, Hooks
from redbroker.app.calls.runner import Runner
from redbroker.app.calls.threads import keep_context
from redbroker.app.config import AppConfig
from redbroker.app.declarations.stream_sources import StreamSources
from redbroker.app.declarations.typed_topic import DRAIN_S, TypedTopic
from redbroker.app.handlers.orphaned_retries import warn_of_orphaned_retries
from redbroker.app.handlers.runner import SubscriptionRunner
from redbroker.app.handlers.subscription import Subscription
from redbroker.app.hosting.probes import with_probes
from redbroker.app.jobs.options import LOCK_MS_MIN, QueueOptions, level_names
from redbroker.app.jobs.own_process import OwnProcesses
from redbroker.app.jobs.queue import Queue
from redbroker.app.jobs.runner import QueueRunner
from redbroker.app.jobs.sent_job import SentJob
from redbroker.app.retries import Retry
from redbroker.app.sending.app_loop import NOT_RUNNING, AppLoop
from redbroker.app.sending.blocking_sends import BlockingApp
from redbroker.app.sending.handler_call import CURRENT, sends
from redbroker.app.sending.outbox import Results
from redbroker.app.streams.runner import StreamRunner
from redbroker.app.streams.topics import create_joined, prepare
from redbroker.app.topics.app_schemas import AppSchemas
from redbroker.app.topics.creation import AppTopics
from redbroker.app.topics.own_topics import FOR_WORK
from redbroker.app.values.encoding import Encoding, as_bytes, cached_serializer, encode_parts
from redbroker.base.background import stop
from redbroker.base.durations import Duration, in_ms
from redbroker.base.earlier_names import logger_name
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.stop_signals import stop_signals
from redbroker.client.clock import Clock
from redbroker.client.connection import Connection, configure_client
from redbroker.client.consumer.config import ConsumerConfig
from redbroker.client.errors import DeliveryError, UndeclaredTypeError
from redbroker.client.producer.config import ProducerConfig
from redbroker.client.producer.producer import Producer
from redbroker.client.types import Sent
from redbroker.engine.startup import wait_for_storage
from redbroker.engine.storage_url import storage_name
from redbroker.streams.topology import Topology
from redbroker.streams.values.any_value import reads_as_text
from redbroker.streams.values.own_types import Types

if TYPE_CHECKING:
    from prometheus_client import CollectorRegistry

    from redbroker.app.jobs.worker import Worker
    from redbroker.app.testing.app_test import AppTest
    from redbroker.client.keywords import AppSettings
    from redbroker.client.producer.transactions import EncodedRecord
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.schemas.schema import Schema
    from redbroker.settings.kafka_configs.values import ConfigValue

__all__ = ["RedBroker", "TypedTopic"]

log = logging.getLogger(logger_name(__name__))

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

        mails = app.queue("mails", value=str)  # see docs/queues.md and docs/jobs.md
        app.around_process(lambda: (yield))
        app.around_job(lambda job: (yield))

        clicks = app.stream("clicks", partitions=4)  # see docs/streams.md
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
    """

    def __init__(self, storage: str | Connection | None = None, **settings: Unpack[AppSettings]) -> None:
        self.config, self.connection, shared = configure_client(AppConfig, storage, None, settings)
        self._shared = self.connection if shared else None  # opened by the caller
        self.clock = Clock()
        self.topics: dict[str, TypedTopic[Any, Any]] = {}
        self.schemas = AppSchemas(self.config.max_block_ms / 1000)
        self.subscriptions: list[Subscription] = []
        self.running: list[SubscriptionRunner] = []
        self.queues: dict[str, Queue[Any]] = {}
        self.working: list[QueueRunner] = []
        self.only_queues: Collection[str] | None = None
        """The queues whose jobs this process runs; None is all."""
        self.hooks = Hooks()
        self._processes = OwnProcesses(self.hooks)
        self.failure: BaseException | None = None
        patient = "max_block_ms" in self.config.model_fields_set
        self.calls = AppLoop(self, self.config.max_block_ms / 1000 if patient else None)
        """Those of other threads."""
        self.topology = Topology(types=Types(cached_serializer))
        self.streams: StreamRunner | None = None
        self._producer: Producer | None = None
        self._topics: AppTopics | None = None
        self._stack: contextlib.AsyncExitStack | None = None
        self._ended = asyncio.Event()
        self.thread: Any = None  # of `calls`
        self.under_test = False

    # --- topics -------------------------------------------------------------------------------------------------

    def topic(
        self, name: str, *, key: type[K] = bytes, value: type[V] = bytes,  # type: ignore[assignment]
        partitions: int | None = None, configs: Mapping[str, ConfigValue] | None = None,
        key_serializer: Callable[[K], bytes | None] | None = None, key_deserializer: Callable[[bytes], K] | None = None,
        value_serializer: Callable[[V], bytes | None] | None = None,
        value_deserializer: Callable[[bytes], V] | None = None,
        key_schema: Schema | None = None, value_schema: Schema | None = None,
    ) -> TypedTopic[K, V]:  # fmt: skip
        """Declare a topic. If it does not exist, the app creates it at the start, with `partitions` and `configs`.

        An existing topic is not changed. If it differs, a warning names the command that changes it.
        `value_serializer` and `value_deserializer`, or `value_schema`, replace JSON; and so for keys: docs/schemas.md.

        orders = app.topic("orders", key=str, value=Order, partitions=12)
        """
        keys = Encoding(key_serializer, key_deserializer, key_schema)
        values = Encoding(value_serializer, value_deserializer, value_schema)
        topic = TypedTopic(self, name, key, value, partitions, configs or {}, keys, values)
        self._declare(topic)
        return topic

    def _declare(self, topic: TypedTopic[Any, Any]) -> None:
        name = topic.name
        if name in self.topics:
            found = f"app.{'queues' if name in self.queues else 'topics'}[{name!r}]"
            raise ValueError(f"Topic {name!r} is declared twice. Fix: declare it once, and use {found}.")
        self.schemas.add(name, topic.schemas)
        self.topics[name] = topic
        self.topology.types.declare(*topic.types)

    def add(self, subscription: Subscription) -> None:
        """Register a subscription. `topic.subscribe` calls this."""
        self._check_not_running("a handler", "subscribe")
        topic, group = subscription.topic, subscription.group
        if any((each.topic, each.group) == (topic, group) for each in self.subscriptions):
            raise ValueError(f"Group {group!r} has a handler for topic {topic.name!r} already. Fix: use another group.")
        self.subscriptions.append(subscription)

    def _check_not_running(self, what: str, fix: str) -> None:
        if self._stack is not None:
            raise RuntimeError(f"The app is running, so it cannot add {what}. Fix: {fix} before it starts.")

    @property
    def engine(self) -> Engine:
        """The engine of the running app."""
        if self._producer is None:
            raise RuntimeError(NOT_RUNNING)
        return self.connection.engine

    @property
    def loop(self) -> asyncio.AbstractEventLoop | None:
        """The event loop in which the app runs; None while it does not run."""
        return self.calls.loop

    @property
    def runners(self) -> list[Runner]:
        """All that run now: those of subscriptions, queues and streams."""
        return [*self.running, *self.working, *([self.streams] if self.streams else [])]

    @property
    def is_running(self) -> bool:
        """Whether the app has started."""
        return self._stack is not None

    def queue(
        self, name: str, *, value: type[V] = bytes, lock: Duration = "1m",  # type: ignore[assignment]
        retry: Retry = RETRY_JOBS, dlq: bool | str | None = True, keep: Duration = "1d",
        partitions: int | None = None, priorities: bool = False, concurrency: int | None = None,
        drain_s: Duration | None = None,
    ) -> Queue[V]:  # fmt: skip
        """Declare a job queue. Its jobs are records of a topic with this name, which the app creates at the start.

        value       the type of the jobs' values, as for `topic`. A queue with functions has none
        lock        how long a job is locked for one process. The app renews the locks of running jobs. If a process
                    dies, another one can run its jobs after this time
        retry       when to run a failed job again. An attempt also counts if the process died. Default: 5 attempts
        dlq         the dead-letter topic for jobs that failed for the last time. True: `<name>.dlq`. None: they are
                    logged and counted
        keep        how long finished jobs stay in the topic after they were sent. Others are never deleted
        partitions  of a new topic. Default: 1, which any number of processes can share. More are useful if a single
                    Redis master of a cluster cannot store so many jobs
        priorities  accept `send(priority="high")` and "low". These jobs are in topics of their own, `<name>.high` and
                    `<name>.low`
        concurrency, drain_s  for all its functions together, as for `Queue.worker`

        emails = app.queue("emails", value=Email, lock="2m", retry=Retry(attempts=3))
        """
        lock_ms, keep_ms = in_ms("lock", lock, least_ms=LOCK_MS_MIN), in_ms("keep", keep)
        levels = [
            TypedTopic(self, each, bytes, value, partitions, FOR_WORK)
            for each in (level_names(name) if priorities else [name])
        ]
        for each in levels:
            each.new_partitions = partitions or 1
        topic = next(each for each in levels if each.name == name)
        dead_letters = f"{name}.dlq" if dlq is True else dlq or None
        options = QueueOptions(topic, tuple(levels), lock_ms, keep_ms, retry, dead_letters, value)
        queue = Queue[V](self, options, concurrency, drain_s)
        for each in levels:
            self._declare(each)
        self.queues[name] = queue
        return queue

    def job(self, id: str) -> SentJob[Any]:
        """Return a job that any process has sent with `result=True`, for `status`, `result` and `cancel`."""
        return SentJob(str(id), self)

    def around_job(self, hook: H) -> H:
        """Register a generator that runs around each job of this process: see `redbroker.app.calls.hooks`."""
        self._check_not_running("a hook", "register it")
        self.hooks.job.append(Hook(hook, "job"))
        return hook

    def around_process(self, hook: H) -> H:
        """The same for the start and the end of a process that handles jobs or records."""
        self._check_not_running("a hook", "register it")
        self.hooks.process.append(Hook(hook))
        return hook

    # --- sending -------------------------------------------------------------------------------------------------

    @sends
    async def send(
        self, topic: str, value: Any, *, key: Any = None, headers: Any = (), partition: int | None = None,
        timestamp_ms: int | None = None,
    ) -> Sent:  # fmt: skip
        """Send a record and wait until it is stored. Raises `DeliveryError` if that fails.

        Key and value have the types that the app declares for the topic; for other topics they are bytes, text or JSON.
        """
        if topic in self.schemas:
            await self.schemas.register(topic)
        key_bytes, value_bytes = self.to_bytes(topic, key, value)
        return await self.store(topic, value_bytes, key_bytes, headers, partition, timestamp_ms)

    @sends
    async def send_bytes(
        self, topic: str, value: bytes | None, *, key: bytes | None = None, headers: Any = (),
        partition: int | None = None, timestamp_ms: int | None = None,
    ) -> Sent:  # fmt: skip
        """Send a record whose key and value are bytes."""
        return await self.store(topic, value, key, headers, partition, timestamp_ms)

    async def store(
        self, topic: str, value: bytes | None, key: bytes | None, headers: Any, partition: int | None = None,
        timestamp_ms: int | None = None,
    ) -> Sent:  # fmt: skip
        """Send a record, or add it to the transaction of the handler that runs."""
        if (results := self.results) is not None:
            return await results.add(await self.encode_bytes(topic, value, key, headers, partition, timestamp_ms))
        producer = await self._producer_for(topic)
        stamp = self.clock.timestamp_ms() if timestamp_ms is None else timestamp_ms
        fields = {"key": key, "headers": headers, "partition": partition, "timestamp_ms": stamp}
        try:
            return await producer.send(topic, value, **fields)
        except DeliveryError as error:
            if error.code is not ErrorCode.UNKNOWN_TOPIC_OR_PARTITION or self.engine.topics.get(topic) is not None:
                raise
        producer = await self._producer_for(topic)  # the topic was deleted, which the app has learned only now
        return await producer.send(topic, value, **fields)

    @property
    def results(self) -> Results | None:
        """The results of the `exactly_once` handler that runs, if the app can store records in its transaction."""
        call = CURRENT.get()
        if call is None or call.results is None or self._producer is None:
            return None
        of_handler, engine = call.results.engine, self.engine
        same = of_handler is engine or (not self.under_test and of_handler.cluster_id == engine.cluster_id)
        return call.results if same else None

    async def encode(self, topic: str, value: Any, *, key: Any = None, headers: Any = ()) -> EncodedRecord:
        """Encode a record as `send` does, to store it later. Raises `DeliveryError` if the topic rejects it."""
        if topic in self.schemas:
            await self.schemas.register(topic, patient=True)
        key_bytes, value_bytes = self.to_bytes(topic, key, value)
        return await self.encode_bytes(topic, value_bytes, key_bytes, headers)

    async def encode_bytes(
        self, topic: str, value: bytes | None, key: bytes | None = None, headers: Any = (),
        partition: int | None = None, timestamp_ms: int | None = None,
    ) -> EncodedRecord:  # fmt: skip
        """The same with bytes."""
        producer = await self._producer_for(topic)
        stamp = self.clock.timestamp_ms() if timestamp_ms is None else timestamp_ms
        return await producer.sessions.check(topic, value, key, headers, partition, stamp)

    def to_bytes(self, topic: str, key: Any, value: Any, *, plain: bool = False) -> tuple[bytes | None, bytes | None]:
        """Encode key and value as the app declares them for a topic.

        plain   text for a topic without a declared type is not JSON, as from other clients
        """
        declared = self.topics.get(topic)
        if plain and declared is not None and declared.is_untyped and type(value) is str and reads_as_text(value):
            return declared.encode(key, None)[0], value.encode()
        if declared is not None:
            return declared.encode(key, value)
        return encode_parts(topic, key, value, as_bytes, as_bytes, UndeclaredTypeError)

    async def _producer_for(self, topic: str) -> Producer:
        """The app's producer. If the topic was deleted, it is created as declared."""
        if self._producer is None or self._topics is None:
            raise RuntimeError(NOT_RUNNING)
        if self.connection.engine.topics.get(topic) is None:
            await self._topics.create_again(topic)
        return self._producer

    async def existing_topic(self, name: str) -> Topic:
        """A topic of this app. If it was deleted, or Redis has lost its data, it is created as declared."""
        await self._producer_for(name)
        topic = self.engine.topics.get(name)
        if topic is None:
            message = f"The topic {name} was deleted. Fix: restart the app, which creates it."
            raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, message)
        return topic

    @property
    def blocking(self) -> BlockingApp:
        """The app for code without async: `app.blocking.send("invoices", invoice)`."""
        return BlockingApp(self, self)

    # --- running -------------------------------------------------------------------------------------------------

    async def __aenter__(self) -> RedBroker:
        return await self._start()

    async def _start(self, *, only_sends: bool = False, for_thread: bool = False) -> RedBroker:
        """Start in this event loop. `for_thread`: see `only_sending`."""
        if for_thread and self.under_test:
            raise RuntimeError(
                "A child process cannot send within `app.test()`, which stores all in the memory of its process. Fix:"
                " test it with a real server, as the pytest fixture `redbroker_storage` starts one."
            )
        await self.calls.claim(for_thread=for_thread)
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(self.calls.stopped)
            self.failure, self._ended = None, asyncio.Event()
            if not (only_sends or self.under_test):
                await stack.enter_async_context(self._processes.forked(self._workers))
            settings = self.connection.settings
            self.schemas.start(settings, under_test=self.under_test)
            if for_thread:
                settings = settings.model_copy(update={"storage_start_ms": 0})
                if self._shared is not None:  # it belongs to the event loop of the caller
                    stack.callback(setattr, self, "connection", self._shared)
                    self.connection = Connection(self._shared.settings)
            if self.connection is not self._shared:
                await wait_for_storage(settings, lambda: stack.enter_async_context(self.connection))
            stack.callback(setattr, self, "_producer", None)
            self._producer = await Producer(self.connection, **self.config.given(ProducerConfig)).__aenter__()
            stack.push_async_callback(self._finish_sending, self._producer)
            queues = [each.options for each in self.queues.values()]
            self._topics = AppTopics(self.connection.engine, self.topics, [*self.subscriptions, *queues])
            await wait_for_storage(settings, self._create_topics)
            if not only_sends:
                for queue in self.queues.values():
                    await queue.begin()
                with contextlib.suppress(KafkaError):  # no reason to stop: the check only logs warnings
                    subscribed = [(each.topic.name, each.group) for each in self.subscriptions]
                    await warn_of_orphaned_retries(self.connection.engine, subscribed)
                if self.hooks.process:
                    self.calls.started()  # plain hooks can send
                    await stack.enter_async_context(self.hooks.around_process())
                stack.push_async_callback(self._processes.end_children)
                stack.push_async_callback(self._stop, self._begin(self._producer))
                self._log_work()
            self._stack = stack.pop_all()
        self.calls.started()
        return self

    def _log_work(self) -> None:
        """Log what this process works on, and where."""
        queues = [each.queue.name for each in self.working]
        groups = [f"{each.group} ({each.topic.name})" for each in self.subscriptions]
        work = [f"; {kind}: {', '.join(names)}" for kind, names in (("queues", queues), ("groups", groups)) if names]
        if work:
            log.info("Storage: %s%s", storage_name(self.connection.settings.storage_url), "".join(work))

    @property
    def _workers(self) -> list[tuple[QueueOptions, Worker]]:
        """Those that this process runs."""
        queues = [each for each in self.queues.values() if self.only_queues is None or each.name in self.only_queues]
        return [(queue.options, worker) for queue in queues for worker in queue.workers]

    def _begin(self, producer: Producer) -> list[asyncio.Task[None]]:
        """Begin to handle records and jobs."""
        engine, settings, exclusive = self.connection.engine, self.config.given(ConsumerConfig), asyncio.Lock()
        if any(each.exactly_once for each in self.subscriptions):
            keep_context(asyncio.get_running_loop())
        self.running = [
            SubscriptionRunner(each, self.connection, self.clock, self, settings, exclusive, producer)
            for each in self.subscriptions
        ]
        self.working = [
            QueueRunner(queue, worker, engine, self.clock, self, self.config, self.hooks.job, self._processes)
            for queue, worker in self._workers
        ]
        if self.topology.nodes:
            self.streams = StreamRunner(
                self.topology, self.application_id, self.connection, self.clock, self.config, settings,
                self._create_topics,
            )  # fmt: skip
        work = [(each.run(), each.failure_message) for each in self.runners]
        scheduled = [each for each in self.queues.values() if each.schedules]
        work += [(each.keep_schedules(), each.options.failure_message) for each in scheduled]
        if self._processes.template is not None:
            work.append((self._processes.template.watch(), "The app stops"))
        tasks = [asyncio.create_task(each) for each, _ in work]
        for task, (_, message) in zip(tasks, work, strict=True):
            task.add_done_callback(functools.partial(self._work_ended, message))
        return tasks

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        stack, self._stack = self._stack, None
        if stack is not None:
            await stack.aclose()

    async def _create_topics(self) -> None:
        """Create the topics of the app and its streams that are missing, and the share groups of its queues.

        So commands and metrics show a queue whose workers have never run, and workers with a Kafka client also begin
        with its first job.
        """
        assert self._topics is not None
        await create_joined(self.connection.engine, self.topology, self.topics)
        await self._topics.create()
        for queue in self.queues.values():
            await self.connection.engine.share_offsets.create(queue.name, queue.options.topics)
        if self.topology.nodes:
            await prepare(self.connection.engine, self.application_id, self.topology)

    def _work_ended(self, message: str, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()):
            self.failure = self.failure or error
            log.error("%s: %s", message, error, exc_info=error)
            self._ended.set()

    async def _finish_sending(self, producer: Producer) -> None:
        """Let calls of other threads and records that are not stored finish within the longest `drain_s`."""
        drains_s = [each.drain_s for each in self.subscriptions]
        drains_s += [worker.drain_s for queue in self.queues.values() for worker in queue.workers]
        await producer.close(await self.calls.finish_calls(max(drains_s, default=DRAIN_S)))
        await self.calls.cancel_calls()

    async def _stop(self, tasks: list[asyncio.Task[None]]) -> None:
        await stop(*tasks)
        self.running, self.working, self.streams = [], [], None

    def _known_queues(self, names: Collection[str] | None) -> Collection[str] | None:
        """The argument `queues`. Raises ValueError if this process cannot work on one of them."""
        for name in [names] if isinstance(names, str) else names or ():
            if name not in self.queues or not self.queues[name].workers:
                known = ", ".join(each.name for each in self.queues.values() if each.workers) or "none"
                raise ValueError(
                    f"This process has no functions for the queue {name!r}, only for: {known}. Fix: import them."
                )
        return [names] if isinstance(names, str) else names

    def run(self, *, http: str | None = None, queues: Collection[str] | None = None) -> None:
        """Run until SIGTERM or SIGINT, then finish running handlers, commit, and leave the groups.

        If a subscription fails, the app stops and raises its error. In another thread than the main one, signals remain
        with the main thread.

        http     HOST:PORT for probes and metrics (docs/services.md). Default: the setting `app_http`. "": no port
        queues   run only the jobs of these queues. Default: all whose functions this process has imported
        """
        self.only_queues = self._known_queues(queues)
        main = self._run_with_probes(http)
        try:
            asyncio.run(main)
        except RuntimeError:
            if inspect.getcoroutinestate(main) != inspect.CORO_CREATED:
                raise
            main.close()
            raise RuntimeError(
                "An event loop runs in this thread already, as in Jupyter. Fix: `async with app:`, or run the app in"
                " another thread with threading.Thread(target=app.run).start()."
            ) from None

    async def _run_with_probes(self, http: str | None) -> None:
        async with self._processes.forked(self._workers):  # before the port has its thread
            await with_probes(self, http, self._run)

    async def _run(self) -> None:
        await self._start()
        if threading.current_thread() is threading.main_thread():
            gc.collect()
            gc.freeze()  # what the program has imported lives until the end: to look at it would take 50 ms each time
        with stop_signals(self._ended.set):
            try:
                await self._ended.wait()
            finally:
                await self.__aexit__(None, None, None)
        if self.failure is not None:
            raise self.failure

    @contextlib.asynccontextmanager
    async def lifespan(self, _: Any = None) -> AsyncIterator[None]:
        """For FastAPI and Starlette: `FastAPI(lifespan=app.lifespan)`. Within `app.test()`, the app runs already."""
        async with contextlib.nullcontext() if self.under_test else self:
            yield

    @contextlib.asynccontextmanager
    async def sending(self, _: Any = None) -> AsyncIterator[None]:
        """Run the app without its handlers, workers and streams. So a web server can send what other processes handle.

        web = FastAPI(lifespan=app.sending)
        """
        async with contextlib.nullcontext() if self.under_test else self.only_sending():
            yield

    @contextlib.asynccontextmanager
    async def only_sending(self, *, for_thread: bool = False) -> AsyncIterator[None]:
        """The same, also for `AppLoop`: then other threads wait, and try again if Redis is unreachable."""
        await self._start(only_sends=True, for_thread=for_thread)
        try:
            yield
        finally:
            await self.__aexit__(None, None, None)

    def forget_parent(self) -> Any:
        """In a child process after a fork: the app does not run here. Returns what must not be deleted."""
        before = self.connection, self._shared, self._stack, self._producer, self.runners
        self.connection, self._shared = Connection(self.connection.settings), None
        self._stack = self._producer = self.streams = None
        self.running, self.working = [], []
        return before

    def health(self) -> dict[str, Any]:
        """Return the app's state for a probe: `healthy`, `failure`, `streams`, `schema_waits`, and one dictionary for
        each subscription and for each queue with a worker.
        """
        states = {each: each.health() for each in self.runners}
        running = self._producer is not None and self.failure is None
        return {
            "healthy": running and all(each["state"] != "stuck" for each in states.values()),
            "failure": None if self.failure is None else str(self.failure),
            "subscriptions": [states[each] for each in self.running],
            "queues": [states[each] for each in self.working],
            "streams": None if self.streams is None else states[self.streams],
            "schema_waits": self.schemas.problems(),
        }

    def counts(self) -> tuple[dict[str, int], dict[str, int]]:
        """Return two counts by topic: records stored, and records that could not be delivered."""
        return ({}, {}) if self._producer is None else self._producer.counts()

    def metrics(self, registry: CollectorRegistry) -> None:
        """Register this app's metrics with a Prometheus registry. One app per registry."""
        from redbroker.app.hosting.metrics import AppMetrics

        registry.register(AppMetrics(self))

    def test(self, *, start: datetime | None = None, queues: Collection[str] | None = None) -> AppTest:
        """Return a context manager that runs the app without a server: see `redbroker.app.testing.app_test`.

        `start` is the first time of its clock, with a time zone. Default: 2026-01-01 in UTC. `queues`: as for `run`.
        """
        from redbroker.app.testing.app_test import AppTest

        return AppTest(self, start, self._known_queues(queues))
