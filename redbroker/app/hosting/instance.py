"""One run of an app, from its start until its stop. A restart or a fork makes a new one.

start   template ─► connection ─► producer ─► topics ─► schedules ─► hooks of the process ─► runners
stop    the same in reverse

Queues and streams take part in these steps as a `Part`: see `declarations/features.py`.
Without Redis, a web server or an app with an outbox runs its hooks first, and the rest later: `late_start.py`.
"""

import asyncio
import contextlib
import logging
import time
from collections import Counter
from collections.abc import Callable, Collection, Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from redbroker.app.calls.django_connections import SHARED_CONNECTIONS, uses_django
from redbroker.app.calls.supervisor import Supervisor
from redbroker.app.declarations.features import Feature, Part
from redbroker.app.declarations.result_keys import check_result_keys
from redbroker.app.declarations.typed_topic import DRAIN_S
from redbroker.app.hosting.disabled_loggers import enable_own_loggers
from redbroker.app.hosting.service_counters import ServiceCounters
from redbroker.app.hosting.stalls import StallWatch
from redbroker.app.hosting.storage_outage import StorageOutage
from redbroker.app.hosting.waiting_health import describe_waiting_subscriptions
from redbroker.app.sending.late_start import LateStart, is_server_process
from redbroker.app.topics.creation import AppTopics
from redbroker.base.background import cancel_and_wait, start_own_task
from redbroker.base.error_text import format_error
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.late_module import IMPORT_LOCK
from redbroker.base.types import BROADCAST
from redbroker.client.connection import preload_for_reading
from redbroker.client.consumer.config import ConsumerConfig
from redbroker.client.producer.config import ProducerConfig
from redbroker.client.producer.producer import Producer
from redbroker.engine.health.outage import Outage
from redbroker.engine.reports.service_reporter import Counters
from redbroker.engine.reports.service_reports import PENDING, Flow
from redbroker.engine.startup import LossyStorageError, wait_for_storage
from redbroker.engine.storage_url import format_storage_name, is_embedded, is_kafka
from redbroker.settings.config import NotGivenNumber, Settings

if TYPE_CHECKING:
    from redbroker.app.calls.probes import Probes
    from redbroker.app.calls.runner import Runner
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.app.handlers.runner import SubscriptionRunner
    from redbroker.app.hosting.broadcasts import Broadcasts
    from redbroker.app.hosting.declarer import Declarer
    from redbroker.app.hosting.restarts import RestartableRunner
    from redbroker.app.noted_failures import NotedFailures
    from redbroker.app.wiring.connection import Connection
    from redbroker.base.progress import DueStep


log = logging.getLogger(__name__)

NO_PART = Part()
NO_LIMIT_MS = 365 * 24 * 3_600_000
LAST_CHECK_S = 0.5
"""How long a stop waits to find out whether records that the app has sent are lost."""
SLOW_STOP_S = 1.0
"""After so long, a stop checks the storage, and waits as long again for its response."""


class Instance:
    """One run of what an app has declared: it connects, creates topics, and runs handlers, jobs and streams.

    is_shared     the caller has opened the connection, and closes it
    only_queues   the names of the queues whose jobs it runs; None is all
    failures      within `app.test()`: the list for failed records and their exceptions
    """

    producer: Producer
    call_producer: Producer
    topics: AppTopics

    def __init__(
        self,
        declared: Declarations,
        connection: Connection,
        *,
        is_shared: bool = False,
        only_queues: Collection[str] | None = None,
        failures: NotedFailures | None = None,
    ) -> None:
        self._declared = declared
        self._sender = declared.sender
        self.connection = connection
        self.failures = failures
        self._is_shared = is_shared
        self.only_queues = only_queues
        self._parts_by_feature: dict[Feature, Part] = {}
        self.owns_event_loop = False  # true in `app.run()`
        self._stack: contextlib.AsyncExitStack | None = None
        self.supervisor = Supervisor()
        self._restartable_runners: list[RestartableRunner] = []
        self._stopped_runners: list[Runner] = []  # for the last report to the map of services
        self._storage_outage = StorageOutage(lambda: self.connection.engine)
        self._sending_watch = StallWatch("The app", self._list_due_sends, self._storage_outage, connection._troubles)
        self.stream_defaults: dict[str, Any] = {}  # for the consumer of the streams, unless the app has these settings
        self.only_sends = False
        self.is_lifespan = False  # of a web framework
        self._started_s = 0.0
        self._stored_by_children = Counter[str]()
        self._failed_in_children = Counter[str]()
        self._has_begun_work = False
        self._broadcasts: Broadcasts | None = None  # None without such handlers
        self._declarer: Declarer | None = None
        self._may_declare_types = False
        self.restarts_failed_runners = False  # otherwise the caller watches the supervisor
        self.on_prepared: Callable[[], object] = lambda: None  # topics and groups exist, and no hook has run
        self.on_work: Callable[[], object] = lambda: None  # hooks have run, and no runner has begun

    @property
    def service_name(self) -> str:
        """The name in the labels of its members: the setting, or else the application id, or else the app's module."""
        config = self._declared.config
        return config.service_name or config.application_id or self._declared.module_name

    @property
    def is_running(self) -> bool:
        """Whether it has started, and has not begun to stop."""
        return self._stack is not None

    @property
    def is_connected(self) -> bool:
        """Whether it has an engine. After a start without Redis, it runs without one."""
        return self._sender.instance is self

    @property
    def under_test(self) -> bool:
        """Whether `app.test()` runs it."""
        return self.failures is not None

    @property
    def failure(self) -> BaseException | None:
        """The error that has stopped a runner, unless that runner works again."""
        runner_failures = (restartable.failure for restartable in self._restartable_runners if restartable.failure)
        return self.supervisor.failure or next(runner_failures, None)

    @property
    def runners(self) -> list[Runner]:
        """The current runners: of subscriptions, queues, the outbox and the streams, in this order."""
        return [restartable.runner for restartable in self._restartable_runners]

    @property
    def handlers(self) -> list[SubscriptionRunner]:
        """The runners of the subscriptions."""
        return [cast("SubscriptionRunner", runner) for runner in self.runners if runner.kind == "subscription"]

    @property
    def jobs(self) -> list[Runner]:
        """The runners of the queues."""
        return [runner for runner in self.runners if runner.kind == "queue"]

    @property
    def streams(self) -> Runner | None:
        """The runner of the streams; None if the app has none, or does not run them."""
        return next((runner for runner in self.runners if runner.kind == "streams"), None)

    def forked(self) -> contextlib.AbstractAsyncContextManager[None]:
        """Return a context manager within which the processes exist that are forked before the start.

        `start` enters it itself. A caller enters it earlier if the fork must happen before it starts a thread.
        """
        return self._queue_part.forked()

    async def start(self, *, only_sends: bool, for_thread: bool) -> None:
        """Connect, create the topics, and start the runners, in this event loop, which the caller has claimed.

        The caller claims the loop with `AppLoop.claim`. If a step fails, the earlier ones are undone. In a web server
        or with an outbox, this also returns if Redis is away, and the remaining steps follow when it is back.

        only_sends  start no runners, except those of broadcast handlers
        for_thread  a blocking call starts the app in a background thread. Try only once to reach Redis, because that
                    call repeats the start itself
        """
        sender = self._sender
        settings = self.connection.settings
        self.only_sends = only_sends
        enable_own_loggers()
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(sender.calls.mark_stopped)
            for part in self._parts:  # the queues and the streams
                part.check_storage()
            self._check_databases()
            if uses_django() and not (self.under_test or settings.storage_disposable):
                from redbroker.app.hosting.django_caches import check_caches  # it imports Django

                check_caches(settings.storage_url)
            if self._declared.broadcasts:
                self._broadcasts = self._create_broadcasts()
            if not only_sends:
                self._import_runners()
                stack.push_async_callback(SHARED_CONNECTIONS.close_all)
                self._check_names()
            if not (only_sends or self.under_test):
                await stack.enter_async_context(self.forked())
            sender.schemas.start(settings, self.connection._troubles, under_test=self.under_test)
            if for_thread:
                settings = settings.model_copy(update={"storage_start_ms": 0})
            storage_stack = await stack.enter_async_context(contextlib.AsyncExitStack())
            prepare = partial(self._prepare, storage_stack, settings)
            # `LateStart` prepares in a task, which continues in the background if Redis is away.
            if self._may_start_without_storage(settings):
                late_start = LateStart(prepare, settings.storage_start_ms)
                stack.push_async_callback(late_start.cancel)
                is_prepared = await late_start.wait_unless_away(self._is_reachable)
            else:
                await prepare()
                is_prepared = True
            if is_prepared:
                await self._run_hooks(stack)
                await self._check_after_hooks()
                self.on_work()
                self._start_work(stack)
            else:
                await self._start_without_storage(stack, late_start)
            self._stack = stack.pop_all()
        self._started_s = time.monotonic()
        sender.calls.mark_started()  # accept calls from other threads

    async def catch_up(self) -> None:
        """Wait for Redis if a script ends without it, and then work for as long as the script has taken.

        So the script has the result that it would have had if its start had waited. A server is not held up, because
        someone waits for its stop.
        `late_start` is set only while an app that has started without Redis has not connected.
        """
        late_start = self._sender.late_start
        if late_start is None or self._is_in_server:
            return
        missed_s = time.monotonic() - self._started_s
        await late_start.wait_until_deadline()
        if late_start.health() is not None:  # it still waits
            log.warning("The program ends without having reached the storage. Its events stay in the outbox.")
        elif self.failure is None and not self.only_sends:
            await asyncio.sleep(missed_s)

    async def stop(self, error: BaseException | None = None) -> None:
        """Finish what has begun, commit, and leave the groups. It does nothing if the instance does not run.

        `error` is the exception that ends the app, for its last report to the map of services.
        """
        stack = self._stack
        self._stack = None
        if stack is None:
            return
        if self.is_connected:
            self._counters.note_end(error)
        explaining = start_own_task(self._explain_slow_stop())
        try:
            await stack.aclose()
        finally:
            await cancel_and_wait(explaining)

    def start_runners(self) -> None:
        """Check the types of the topics that the app reads. Then start all runners and background tasks."""
        declared = self._declared
        self._check_types()
        self._run_runners(self._list_runner_factories())
        for part in self._parts:
            for work, failure_message in part.list_background_work():
                self._supervise(work, failure_message)
        if not self.under_test:
            # Only if no other async code runs, as in a web server or an async hook. It would share Django's
            # connections, and may have a cursor or a lock in them at any time.
            if uses_django() and self.owns_event_loop and not declared.hooks.has_async:
                self._supervise(SHARED_CONNECTIONS.keep_closing_old(), "Django's connections are not closed")
            for inbox in declared.inboxes:
                self._supervise(inbox._clean(self.connection), "The inbox deletes no rows until the app restarts")

    async def stop_runners(self) -> None:
        """Stop all runners. The supervisor keeps their failure, so `failure` still has it afterwards."""
        await self.supervisor.stop()
        self.supervisor.failure = self.failure
        self._stopped_runners = self.runners or self._stopped_runners
        self._restartable_runners = []

    def health(self) -> dict[str, Any]:
        """Return the result of `app.health()`: whether all is well, and the state of each runner."""
        states: dict[Runner, dict[str, Any]] = {}
        for restartable in self._restartable_runners:
            runner = restartable.runner
            if runner.kind == "outbox":  # it counts its backlog also while it is stalled, and counts no reruns
                states[runner] = {**runner.health(), "stalls": [stall._asdict() for stall in restartable.watch.stalls]}
            else:
                states[runner] = restartable.health()
        is_working = (self.is_connected or self.is_running) and self.failure is None
        late_start = self._sender.late_start
        send_stalls = [stall._asdict() for stall in self._sending_watch.stalls]
        is_stalled = bool(send_stalls) or any(state.get("stalls") or state.get("outage") for state in states.values())
        health = {
            "healthy": is_working and all(state["state"] not in ("stuck", "rejected") for state in states.values()),
            "progressing": is_working and not is_stalled and late_start is None,
            "failure": None if self.failure is None else str(self.failure) or type(self.failure).__name__,
            "waiting": None if late_start is None else late_start.health(),
            "sending": {"stalls": send_stalls},
            "subscriptions": [states[runner] for runner in (*self.handlers, *self._broadcast_runners)],
            "queues": [states[runner] for runner in self.jobs],
            "streams": None if self.streams is None else states[self.streams],
            "schema_waits": self._sender.schemas.problems(),
        }
        if self.is_running and not self._has_begun_work:  # it has started without Redis
            health |= self._describe_waiting_runners()
        for runner, state in states.items():
            if runner.kind == "outbox":
                health["outbox"] = state
        return health

    def counts(self) -> tuple[dict[str, int], dict[str, int]]:
        """Return the stored and the undeliverable records by topic. Both are empty if this instance does not run."""
        if not self.is_connected:
            return {}, {}
        stored, failed = map(Counter, self.producer.counts())
        stored.update(self._stored_by_children)
        failed.update(self._failed_in_children)
        return dict(stored), dict(failed)

    def add_counts(self, stored: Counter[str], failed: Counter[str]) -> None:
        """Add the records of a child process to `counts`."""
        self._stored_by_children.update(stored)
        self._failed_in_children.update(failed)

    async def create_topics(self, *, only_sends: bool = False) -> None:
        """Create the topics that are missing, and what the queues and streams (the parts) need beside them."""
        for part in self._parts:
            await part.before_topics()
        await self.topics.create()
        for part in self._parts:
            await part.after_topics(only_sends=only_sends)

    def create_probes(self) -> Probes:
        """Return the probes with which a runner distinguishes an outage from a wrong record."""
        from redbroker.app.calls.probes import Probes  # the runner has imported it, and a sender needs none

        storage_probe = None if self.under_test else self._storage_outage
        return Probes(self._declared.create_database_probe(), storage_probe)

    # --- inside --------------------------------------------------------------------------------------------------

    @property
    def _is_in_server(self) -> bool:
        """Whether the program serves until it is asked to stop, unlike a script."""
        return self.is_lifespan or is_server_process()

    @property
    def _is_in_web_server(self) -> bool:
        """Whether the program serves something else than this app, which `app.run()` does not."""
        return self._is_in_server and not self.owns_event_loop

    @property
    def _is_service(self) -> bool:
        """Whether an end without a stop is a crash. A program that only sends may simply exit."""
        return not self.only_sends and (self._declared.has_work or self.owns_event_loop)

    @property
    def _broadcast_runners(self) -> list[Runner]:
        return [runner for runner in self.runners if runner.kind == "broadcast"]

    def _describe_waiting_runners(self) -> dict[str, Any]:
        """Return the entries of `health` for the runners that do not exist yet."""
        waited_s = round(time.monotonic() - self._started_s, 1)
        subscriptions = [first for first, *_ in self._declared.broadcasts.values()]  # a topic has one runner
        health: dict[str, Any] = {}
        if not self.only_sends:
            subscriptions = [*self._declared.subscriptions, *subscriptions]
            for part in self._parts:
                health |= part.describe_waiting(waited_s)
        return health | {"subscriptions": describe_waiting_subscriptions(subscriptions, waited_s)}

    @property
    def _queue_part(self) -> Part:
        return self._get_part(self._declared.jobs)

    @property
    def _stream_part(self) -> Part:
        return self._get_part(self._declared.streams if self._declared.has_streams else None)

    @property
    def _parts(self) -> tuple[Part, Part]:
        return self._queue_part, self._stream_part

    def _get_part(self, feature: Feature | None) -> Part:
        """Return a feature's part in this run. It is created late, because a running app can declare a queue."""
        if feature is None:
            return NO_PART
        if feature not in self._parts_by_feature:
            self._parts_by_feature[feature] = feature.create_part(self)
        return self._parts_by_feature[feature]

    async def _prepare(
        self, stack: contextlib.AsyncExitStack, settings: Settings, outage: Outage | None = None
    ) -> None:
        """Connect, open the producer, create the topics, and store the schedules and configs of the queues.

        The callbacks that undo all this are pushed on `stack`. `outage` is for `wait_for_storage`.
        """
        declared = self._declared
        sender = self._sender
        wait_for = partial(wait_for_storage, settings, outage=outage)
        has_runners = bool(self._list_declared_reads() or declared.relay) and not self.only_sends
        if has_runners or declared.broadcasts or declared.config.application_id is not None:
            preload_for_reading()
        if not self._is_shared:
            await wait_for(lambda: stack.enter_async_context(self.connection))
        self.producer = Producer(self.connection, **declared.config.explicit_settings_for(ProducerConfig))
        await wait_for(partial(self._open_producer, can_go_on=outage is not None))
        await wait_for(self._open_call_producer)
        self.connection._service_name = self.service_name
        self._counters = ServiceCounters(self.service_name, sender, self.producer)
        self.producer._reporter.read_counters = self._read_counters
        stack.callback(setattr, sender, "instance", None)
        if declared.unsent_jobs is not None:
            declared.unsent_jobs.start()
            stack.push_async_callback(declared.unsent_jobs.close)
        stack.callback(sender.relayed_ids.clear)
        stack.push_async_callback(self._finish_sending)
        if self._is_service:
            self._counters.begin_run(self._list_declared_reads())
            stack.push(lambda _type, error, _trace: self._counters.note_end(error))
        stack.push_async_callback(cancel_and_wait, start_own_task(self._sending_watch.run()))
        stack.push_async_callback(cancel_and_wait, start_own_task(self._storage_outage.run()))
        queues = [queue.options for queue in declared.queues.values()]
        self.topics = AppTopics(self.connection.engine, declared.topics, declared.subscriptions, queues)
        self.producer._state.find_or_create_topic = self.topics.find_or_create
        self.call_producer._state.find_or_create_topic = self.topics.find_or_create
        self.producer._state.is_sent_again = sender.is_relayed  # a failed outbox event is not reported as lost
        sender.instance = self  # from now on, the app can send
        if self._is_service:
            self.connection._bookkeeping.add(self.producer._reporter.report_start, key=self)
        await wait_for(partial(self.create_topics, only_sends=self.only_sends))
        if is_kafka(settings.storage_url) and settings.storage_start_ms:
            # A worker lists its topics also while its Redis is away, so wait for a request that needs Redis.
            with contextlib.suppress(KafkaError):  # no reason to stop: the runners wait as in any outage
                await wait_for(self.connection.engine.load_renames)
        if self._broadcasts is not None:  # before the hooks and the program, which may fill a cache
            await wait_for(self._broadcasts.find_positions)
        if not self.only_sends:
            self._check_result_keys()
            for part in self._parts:
                await part.begin(wait_for)
            if declared.subscriptions:
                await self._check_retry_topics()
            self.on_prepared()
        sender.late_start = None  # after a start without Redis, sends need not wait any more
        if self._is_service:  # a program that only sends does this with its first report
            self._declare_types()
        self._may_declare_types = True

    def _read_counters(self) -> Counters:
        """Return what the process reports about itself. That is also the occasion to declare its types.

        So a script that ends before its first report declares nothing, and does not import the code for that.
        """
        counters = self._counters.read(self.runners or self._stopped_runners)
        if self._may_declare_types:
            self._declare_types(counters.records)
        return counters._replace(version=PENDING if self._declarer is None else self._declarer.version)

    def _declare_types(self, flows: Collection[Flow] = ()) -> None:
        """Store in the background which topics and types the app sends and reads, if that has changed or is old.

        `flows` are the topics that it has used so far. The first call creates the `Declarer`, with the groups in which
        this process reads.
        """
        if self.under_test:
            return
        if self._declarer is None:
            with IMPORT_LOCK:
                from redbroker.app.hosting.declarer import Declarer
            groups = {flow.group for flow in self._list_declared_reads()}
            if self._declared.has_streams:
                groups.add(self._declared.application_id)
            if self.only_sends:
                groups &= {BROADCAST}
            reporter = self.producer._reporter
            self._declarer = Declarer(self._declared, self.connection, reporter, self.service_name, groups)
        self._declarer.store_if_due(flows)

    def _list_declared_reads(self) -> list[Flow]:
        """Return what the handlers and jobs of this instance will read."""
        flows: list[Flow] = []
        for part in self._parts:
            flows += part.list_reads()
        flows += [
            Flow(handler.topic.name, handler.group, handler.dlq or "") for handler in self._declared.subscriptions
        ]
        flows += [Flow(topic, BROADCAST) for topic in self._declared.broadcasts]
        return flows

    async def _open_producer(self, *, can_go_on: bool) -> None:
        """Open the producer, which refuses a Redis that is known to lose data.

        `can_go_on` means that the program may run before this succeeds. If it runs already, or is a web server with an
        outbox, a refusal is raised as a temporary error, so that the app waits until Redis is fixed.
        """
        try:
            await self.producer.__aenter__()
        except LossyStorageError as refusal:
            has_gone_on = self._sender.late_start is not None
            serves_with_outbox = self._is_in_web_server and self._declared.relay is not None
            if can_go_on and (has_gone_on or serves_with_outbox):
                raise KafkaError(ErrorCode.BROKER_NOT_AVAILABLE, refusal.message) from None
            raise

    async def _open_call_producer(self) -> None:
        """Open the producer for the sends of handlers and jobs. It has no time limits, so an outage fails none.

        To send a record again after each time limit would store duplicates, if Redis only fails to confirm it.
        """
        settings = self._declared.config.explicit_settings_for(ProducerConfig)
        no_limits = {"delivery_timeout_ms": NO_LIMIT_MS, "max_block_ms": NO_LIMIT_MS}
        self.call_producer = Producer(self.connection, settings | no_limits)
        await self.call_producer.__aenter__()
        await self.call_producer._count_in(self.producer)

    def _list_due_sends(self) -> list[DueStep]:
        """Return a step for each partition with records that are not stored yet."""
        steps = self.producer._list_due_steps() + self.call_producer._list_due_steps()
        return list({step.partition: step for step in steps}.values())

    async def _run_hooks(self, stack: contextlib.AsyncExitStack) -> None:
        """Run the `around_process` hooks up to their `yield`, unless the instance only sends. `stack` ends them."""
        if self._declared.hooks.process and not self.only_sends:
            # A hook can kill the process at once. That counts as a crash only if the start is reported.
            await self.connection._bookkeeping.wait_for(self)
            self._sender.calls.mark_started()  # synchronous hooks can send
            await stack.enter_async_context(self._declared.hooks.around_process())

    async def _check_after_hooks(self) -> None:
        """Call `after_hooks` of each part, if hooks have run. The storage is prepared."""
        if self._declared.hooks.process and not self.only_sends:
            self._check_databases()  # a hook may have given Django its settings
            for part in self._parts:
                await wait_for_storage(self.connection.settings, part.after_hooks)

    def _start_work(self, stack: contextlib.AsyncExitStack) -> None:
        """Start the runners that this instance has, and log what it works on. `stack` stops them."""
        if not self.only_sends:
            from redbroker.app.hosting.restarts import wait_for_positions

            for part in self._parts:
                stack.push_async_callback(part.after_runners)
            stack.push_async_callback(self.stop_runners)
            self.start_runners()
            stack.push_async_callback(wait_for_positions, self._restartable_runners)
        elif self._broadcasts is not None:
            stack.push_async_callback(self.stop_runners)
            self._run_runners(self._broadcasts.list_runner_factories())
        self._has_begun_work = True
        self._log_work(only_sends=self.only_sends)

    # --- a start without the storage -----------------------------------------------------------------------------

    def _may_start_without_storage(self, settings: Settings) -> bool:
        """Return whether the program is of use without its server, and has no limit for its wait from the user."""
        has_own_server_connection = not (self._is_shared or is_embedded(settings.storage_url))
        has_limit = not isinstance(settings.storage_start_ms, NotGivenNumber)
        is_of_use = self._declared.relay is not None or self._is_in_web_server
        return is_of_use and has_own_server_connection and not has_limit

    async def _is_reachable(self) -> bool:
        return self.is_connected and await self.connection.engine.is_reachable()

    async def _start_without_storage(self, stack: contextlib.AsyncExitStack, late_start: LateStart) -> None:
        """Run the hooks, and leave the rest of the start to a task, which `stack` stops. Raises the error of a hook.

        The hooks come first, because they may open what the web server needs. If one of them needs Redis, this
        waits for it only until `storage_start_ms` has passed.
        """
        if not self.only_sends:
            self._check_types()
        self._sender.late_start = late_start
        stack.callback(setattr, self._sender, "late_start", None)
        self.connection._wait_for_owner = partial(self._sender.wait_for_start, timeout_s=0)
        stack.callback(setattr, self.connection, "_wait_for_owner", None)
        stack.push_async_callback(self.stop_runners)
        working = start_own_task(self._work_late(late_start))
        stack.push_async_callback(self._stop_late_work, late_start, working)
        await late_start.is_released.wait()  # until the hooks have run or failed, or one has waited too long
        self.supervisor.raise_if_failed()
        self.on_work()
        if not (self.only_sends or self._has_begun_work) and self._declared.relay is not None:
            self._run_runners([self._declared.relay])  # even without Redis, it counts the events in the outbox

    async def _work_late(self, late_start: LateStart) -> None:
        """Run the hooks, and the runners from when the storage is prepared, until cancelled. Then stop them.

        One task does all of it, because a hook may need to end in the task in which it has begun.
        """
        task = asyncio.current_task()
        assert task is not None
        async with contextlib.AsyncExitStack() as stack:
            try:
                await self._complete_start(stack, late_start)
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                task.uncancel()  # the hooks end as at any other stop

    async def _complete_start(self, stack: contextlib.AsyncExitStack, late_start: LateStart) -> None:
        """Run the hooks, wait for the storage, and start the runners. An error becomes the failure of the app."""
        try:
            await self._run_hooks(stack)
            stack.push_async_callback(self.stop_runners)
            # If Redis is still away, let `start` return now. Otherwise a hook has waited for it, and `start` returns
            # as usual, when the runners have begun.
            if late_start.health() is not None:
                late_start.is_released.set()
            await late_start.wait()
            await self._check_after_hooks()
            await self.stop_runners()  # the outbox's relay, which has run alone meanwhile
            self._start_work(stack)
            late_start.is_released.set()
        except Exception as error:
            if late_start.is_released.is_set():  # otherwise the start raises it
                log.exception("The app cannot complete its start until it restarts: %s", format_error(error))
            self.supervisor.fail(error)
            late_start.is_released.set()

    async def _stop_late_work(self, late_start: LateStart, working: asyncio.Task[None]) -> None:
        """Stop waiting for the storage, and end the task of `_work_late`. Raises the error of a hook that ends."""
        if late_start.health() is not None:  # it still waits
            log.info("The app stops while it waits for the storage. Events in an outbox are sent later.")
        working.cancel()
        await late_start.cancel()
        await asyncio.wait([working])
        if not working.cancelled():
            working.result()

    # --- steps of each start and stop ----------------------------------------------------------------------------

    def _create_broadcasts(self) -> Broadcasts:
        """Check the types that the broadcast handlers read, and return their part. It imports, as `_import_runners`."""
        with IMPORT_LOCK:
            from redbroker.app.hosting import restarts  # noqa: F401
            from redbroker.app.hosting.broadcasts import Broadcasts
            from redbroker.app.sending import forwarded_ids  # noqa: F401
        for name in self._declared.broadcasts:
            self._declared.topics[name].check_types(drops_undecodable=True)
        return Broadcasts(self._declared, self)

    def _import_runners(self) -> None:
        """Import the runners of the handlers and jobs that this instance has. A process that only sends needs none.

        An import blocks the event loop, so call this before the first connection and its timeouts. Streams and the
        outbox import their runners when they are declared.
        """
        with IMPORT_LOCK:
            from redbroker.app.hosting import restarts  # noqa: F401
            from redbroker.app.sending import forwarded_ids  # noqa: F401

            if self._is_service and not self.under_test:
                from redbroker.app.hosting import declarer  # noqa: F401
        if self._declared.subscriptions:
            from redbroker.app.handlers import runner  # noqa: F401
            from redbroker.app.handlers.start import orphaned_retries  # noqa: F401

            if not is_kafka(self.connection.settings.storage_url):
                import re2  # noqa: F401 - the engine finds the retry topics of each handler with a pattern
        for part in self._parts:
            part.import_runners()

    def _check_databases(self) -> None:
        """Raise ValueError if the database of the outbox or of an inbox is not supported. This does not connect."""
        for database in self._declared.databases:
            database.check_supported()

    def _check_names(self) -> None:
        """Raise ValueError if two runners would have one group. Call it before the first connection: it imports."""
        from redbroker.app.declarations.name_collisions import check_names  # a process that only sends needs no check

        check_names(self._declared, running_queues=[flow.group for flow in self._queue_part.list_reads()])

    def _check_types(self) -> None:
        """Check the types of the topics that the app reads: see `TypedTopic.check_types`."""
        declared = self._declared
        for subscription in declared.subscriptions:
            skips = subscription.undecodable_policy == "skip"
            declared.topics[subscription.topic.name].check_types(drops_undecodable=skips)
        for part in self._parts:
            part.check_types()

    def _run_runners(self, factories: list[Callable[[], Runner]]) -> None:
        """Create a runner with each factory, and run it and its watch for stalls."""
        from redbroker.app.hosting.restarts import RestartableRunner

        self._restartable_runners = [
            RestartableRunner(make_runner, self._storage_outage, self.connection._troubles) for make_runner in factories
        ]
        for restartable in self._restartable_runners:
            work = restartable.run() if self.restarts_failed_runners else restartable.run_until_failure()
            self._supervise(work, f"{restartable.runner.failure_message} until the app restarts")
            self._supervise(restartable.watch.run(), "Stalls are not reported until the app restarts")

    def _check_result_keys(self) -> None:
        """Warn if a handler's results go to a topic (`to=`) that cannot take the keys of the topic that it reads."""
        topics = self._declared.topics
        for subscription in self._declared.subscriptions:
            source = topics[subscription.topic.name]
            target = topics.get(subscription.options["to"] or "")
            if target is not None:
                check_result_keys(source, target)

    async def _check_retry_topics(self) -> None:
        """Log the records in the retry topics of the subscribed topics that no service reads."""
        from redbroker.app.handlers.start.orphaned_retries import log_orphaned_retries

        subscribed = []
        for subscription in self._declared.subscriptions:
            subscribed += [(subscription.topic.name, group) for group in subscription.group_names]
        with contextlib.suppress(KafkaError):  # no reason to stop: the check only logs
            await log_orphaned_retries(self.connection.engine, subscribed)

    def _list_runner_factories(self) -> list[Callable[[], Runner]]:
        """Return a function for each runner that creates it, at the start and for each restart. Streams come last."""
        declared = self._declared
        sender = self._sender
        redelivery_lock = asyncio.Lock()
        consumer_settings = declared.config.explicit_settings_for(ConsumerConfig)
        declared.choose_inboxes()
        factories: list[Callable[[], Runner]] = []
        for subscription in declared.subscriptions:
            from redbroker.app.handlers.runner import SubscriptionRunner

            make_runner = partial(
                SubscriptionRunner,
                subscription,
                instance=self,
                sender=sender,
                settings=consumer_settings,
                redelivery_lock=redelivery_lock,
                hooks=declared.hooks.handler,
                restart_positions={},  # the same dict for each restart of this runner
                create_probes=self.create_probes,
            )
            factories.append(make_runner)
        if self._broadcasts is not None:
            factories += self._broadcasts.list_runner_factories()
        factories += self._queue_part.list_runner_factories()
        if declared.relay is not None:
            factories.append(declared.relay)
        return factories + self._stream_part.list_runner_factories()

    def _supervise(self, work: Coroutine[Any, Any, None], failure_message: str) -> None:
        """Run `work` as a task of the supervisor. If it fails, log its error after `failure_message`."""
        task = self.supervisor.start(work)
        task.add_done_callback(partial(log_failure, failure_message))

    def _log_work(self, *, only_sends: bool) -> None:
        """Log the storage, and the queues and groups that this process works on."""
        queues = [runner.describe() for runner in self.jobs]
        groups = [f"{subscription.group} ({subscription.topic.name})" for subscription in self._declared.subscriptions]
        work = ""
        if queues:
            work += f"; queues: {', '.join(queues)}"
        if groups and not only_sends:
            work += f"; groups: {', '.join(groups)}"
        if self._declared.broadcasts:
            work += f"; broadcast: {', '.join(self._declared.broadcasts)}"
        log.info("Storage: %s%s", format_storage_name(self.connection.settings.storage_url), work)

    async def _explain_slow_stop(self) -> None:
        """Log a warning if the stop takes long, and the storage does not respond.

        If the event loop was blocked during the check, its timeout proves nothing, and nothing is logged.
        """
        await asyncio.sleep(SLOW_STOP_S)
        if not self.is_connected:
            return
        engine = self.connection.engine
        began_s = asyncio.get_running_loop().time()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SLOW_STOP_S):
                if await engine.is_reachable():
                    return
        if self.is_connected and not engine.pauses.was_blocked_since(began_s):
            log.warning(
                "The app stops, but its storage does not respond. It waits up to drain_s for its unsent records, and"
                " some seconds for its last commits."
            )

    async def _finish_sending(self) -> None:
        """Let calls of other threads and unsent records finish within the longest `drain_s`, and close the producer."""
        calls = self._sender.calls
        left_s = await calls.finish_calls(max(self._declared.list_drain_times_s(), default=DRAIN_S))
        self._may_declare_types = False  # `Declarer.stop` below stores them for the last time
        await self.connection._bookkeeping.finish()  # the report of the start must precede that of the stop
        await asyncio.gather(self.call_producer._close(left_s), self.producer._close(left_s))  # failures are logged
        await calls.cancel_calls()
        if self._declarer is not None:
            await self._declarer.stop(self._counters.read([]).records)
        await self._check_sent_records()

    async def _check_sent_records(self) -> None:
        """Report sent records that are lost. If that is not known within `LAST_CHECK_S`, log that instead."""
        engine = self.connection.engine
        is_checked = False
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LAST_CHECK_S):
                is_checked = await engine.lost_writes.check()
        if not is_checked:
            log.info(
                "The app stops without knowing whether %s still has the records that it has sent last."
                " `redbroker doctor` shows all known losses.",
                engine.server,
            )


def log_failure(message: str, task: asyncio.Task[None]) -> None:
    """Log the error of a task that has ended, if it has one."""
    error = None if task.cancelled() else task.exception()
    if error is not None:
        log.error("%s: %s", message, format_error(error), exc_info=error)
