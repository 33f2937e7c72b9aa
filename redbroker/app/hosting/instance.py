"""One run of an app, from its start until its stop. A restart or a fork makes a new one.

start   template ─► connection ─► producer ─► topics ─► schedules ─► hooks of the process ─► runners
stop    the same in reverse
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Collection
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from redbroker.app.calls.supervisor import Supervisor
from redbroker.app.calls.threads import keep_context
from redbroker.app.declarations.typed_topic import DRAIN_S
from redbroker.app.handlers.orphaned_retries import warn_of_orphaned_retries
from redbroker.app.handlers.runner import SubscriptionRunner
from redbroker.app.hosting.restarts import Restarts
from redbroker.app.jobs.own_process import OwnProcesses
from redbroker.app.jobs.runner import QueueRunner
from redbroker.app.outbox.relay import Relay
from redbroker.app.topics.creation import AppTopics
from redbroker.base.earlier_names import logger_name
from redbroker.base.error_text import cause_of
from redbroker.base.errors import KafkaError
from redbroker.client.consumer.config import ConsumerConfig
from redbroker.client.producer.config import ProducerConfig
from redbroker.client.producer.producer import Producer
from redbroker.engine.interface import on_redis
from redbroker.engine.startup import wait_for_storage
from redbroker.engine.storage_url import is_kafka, storage_name
from redbroker.settings.config import SettingsError

if TYPE_CHECKING:
    from redbroker.app.calls.runner import Runner
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.app.jobs.options import QueueOptions
    from redbroker.app.jobs.worker import Worker
    from redbroker.app.streams.runner import StreamRunner
    from redbroker.client.connection import Connection
    from redbroker.client.types import ConsumerRecord


log = logging.getLogger(logger_name("redbroker.app.app"))

NO_STREAMS = (
    "The app has streams, which keep their state in Redis, but its URL begins with kafka://. Fix: use the URL of Redis,"
    " or move the streams into an app of their own."
)


class Instance:
    """Runs what is declared, once.

    is_shared     the caller has opened the connection, and closes it
    only_queues   those whose jobs it runs; None is all
    failures      within `app.test()`: the list for failed records and their exceptions
    """

    producer: Producer
    topics: AppTopics

    def __init__(
        self,
        declared: Declarations,
        connection: Connection,
        *,
        is_shared: bool = False,
        only_queues: Collection[str] | None = None,
        failures: list[tuple[ConsumerRecord, Exception]] | None = None,
    ) -> None:
        self._declared = declared
        self._sender = declared.sender
        self.connection = connection
        self.failures = failures
        self._is_shared = is_shared
        self._only_queues = only_queues
        self._processes = OwnProcesses(declared.hooks)
        self._stack: contextlib.AsyncExitStack | None = None
        self.supervisor = Supervisor()
        self._kept: list[Restarts] = []
        self.restarts = False  # of runners that fail. Otherwise the caller watches the supervisor
        self.on_prepared: Callable[[], object] = lambda: None  # topics and groups exist, and no hook has run
        self.on_work: Callable[[], object] = lambda: None  # hooks have run, and no runner has begun

    @property
    def is_running(self) -> bool:
        """Whether it has started, and has not begun to stop."""
        return self._stack is not None

    @property
    def under_test(self) -> bool:
        """Whether `app.test()` runs it."""
        return self.failures is not None

    @property
    def failure(self) -> BaseException | None:
        """What has stopped a runner, unless that works again."""
        return self.supervisor.failure or next((each.failure for each in self._kept if each.failure), None)

    @property
    def runners(self) -> list[Runner]:
        """All that run now."""
        return [each.runner for each in self._kept]

    @property
    def handlers(self) -> list[SubscriptionRunner]:
        """Those of subscriptions."""
        return [each for each in self.runners if isinstance(each, SubscriptionRunner)]

    @property
    def jobs(self) -> list[QueueRunner]:
        """Those of queues."""
        return [each for each in self.runners if isinstance(each, QueueRunner)]

    @property
    def streams(self) -> StreamRunner | None:
        """That of the streams."""
        return cast("StreamRunner", self.runners[-1]) if self._kept and self._declared.topology.nodes else None

    def forked(self) -> contextlib.AbstractAsyncContextManager[None]:
        """The template of child processes exists within this block. `start` enters it, too."""
        return self._processes.forked(self._workers)

    async def start(self, *, only_sends: bool, for_thread: bool) -> None:
        """Start in this event loop, which the caller has claimed. `for_thread`: try only once to reach Redis."""
        declared = self._declared
        sender = self._sender
        settings = self.connection.settings
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(sender.calls.stopped)
            if declared.topology.nodes and is_kafka(settings.storage_url) and not self.under_test:
                raise SettingsError(NO_STREAMS)
            if not (only_sends or self.under_test):
                await stack.enter_async_context(self.forked())
            sender.schemas.start(settings, under_test=self.under_test)
            if for_thread:
                settings = settings.model_copy(update={"storage_start_ms": 0})
            if not self._is_shared:
                await wait_for_storage(settings, lambda: stack.enter_async_context(self.connection))
            self.producer = await Producer(self.connection, **declared.config.given(ProducerConfig)).__aenter__()
            stack.callback(setattr, sender, "instance", None)
            stack.push_async_callback(self._finish_sending)
            queues = [each.options for each in declared.queues.values()]
            self.topics = AppTopics(self.connection.engine, declared.topics, declared.subscriptions, queues)
            sender.instance = self
            await wait_for_storage(settings, self._create_topics)
            if not only_sends:
                for queue in declared.queues.values():
                    await wait_for_storage(settings, queue.begin)
                with contextlib.suppress(KafkaError):  # no reason to stop: the check only logs warnings
                    subscribed = [(each.topic.name, each.group) for each in declared.subscriptions]
                    await warn_of_orphaned_retries(self.connection.engine, subscribed)
                self.on_prepared()
                if declared.hooks.process:
                    sender.calls.started()  # plain hooks can send
                    await stack.enter_async_context(declared.hooks.around_process())
                stack.push_async_callback(self._processes.end_children)
                stack.push_async_callback(self._stop_runners)
                self.on_work()
                self._start_runners()
                self._log_work()
            self._stack = stack.pop_all()
        sender.calls.started()

    async def stop(self) -> None:
        """Finish what has begun, commit, and leave the groups. It does nothing if the instance does not run."""
        stack = self._stack
        self._stack = None
        if stack is not None:
            await stack.aclose()

    def health(self) -> dict[str, Any]:
        """See `RedBroker.health`."""
        states = {each: each.health() for each in self.runners}
        running = self._sender.instance is self and self.failure is None
        return {
            "healthy": running and all(each["state"] not in ("stuck", "rejected") for each in states.values()),
            "failure": None if self.failure is None else str(self.failure),
            "subscriptions": [states[each] for each in self.handlers],
            "queues": [states[each] for each in self.jobs],
            "streams": None if self.streams is None else states[self.streams],
            "schema_waits": self._sender.schemas.problems(),
        } | next(({"outbox": state} for each, state in states.items() if isinstance(each, Relay)), {})

    def counts(self) -> tuple[dict[str, int], dict[str, int]]:
        """See `RedBroker.counts`."""
        return self.producer.counts() if self._sender.instance is self else ({}, {})

    # --- inside --------------------------------------------------------------------------------------------------

    @property
    def _workers(self) -> list[tuple[QueueOptions, Worker]]:
        """Those that this instance runs."""
        only = self._only_queues
        queues = [each for each in self._declared.queues.values() if only is None or each.name in only]
        return [(queue.options, worker) for queue in queues for worker in queue.workers]

    async def _create_topics(self) -> None:
        """Create the topics of the app and its streams that are missing, and the share groups of its queues.

        So commands and metrics show a queue whose workers have never run, and workers with a Kafka client also begin
        with its first job.
        """
        declared = self._declared
        engine = self.connection.engine
        if declared.topology.nodes:
            from redbroker.app.streams.topics import create_joined, prepare

            await create_joined(on_redis(engine), declared.topology, declared.topics)
        await self.topics.create()
        for queue in declared.queues.values():
            await queue.create()
        if declared.topology.nodes:
            await prepare(on_redis(engine), declared.application_id, declared.topology)

    def _start_runners(self) -> None:
        declared = self._declared
        sender = self._sender
        exclusive = asyncio.Lock()
        settings = declared.config.given(ConsumerConfig)
        if any(each.exactly_once for each in declared.subscriptions):
            keep_context(asyncio.get_running_loop())
        for topic in [each.topic for each in declared.subscriptions] + [queue.topic for queue, _ in self._workers]:
            declared.topics[topic.name].check_types()
        shared = settings, exclusive, declared.hooks.handler
        makers: list[Callable[[], Runner]] = [
            *(partial(SubscriptionRunner, each, self, sender, *shared, {}) for each in declared.subscriptions),
            *(partial(QueueRunner, *each, self, sender, declared.hooks.job, self._processes) for each in self._workers),
        ]
        if declared.relay is not None:
            makers.append(declared.relay)
        if declared.topology.nodes:
            from redbroker.app.streams.runner import StreamRunner

            makers.append(
                lambda: StreamRunner(
                    declared.topology,
                    declared.application_id,
                    self.connection,
                    sender.clock,
                    declared.config,
                    settings,
                    self._create_topics,
                )
            )
        self._kept = [Restarts(each) for each in makers]
        work = [((each if self.restarts else each.runner).run(), each.runner.failure_message) for each in self._kept]
        scheduled = [each for each in declared.queues.values() if each.schedules]
        work += [(each.keep_schedules(), each.options.failure_message) for each in scheduled]
        work += [(each(), "The inbox deletes no rows") for each in declared.inboxes if not self.under_test]
        work = [(each, f"{message} until the app restarts") for each, message in work]
        if self._processes.template is not None:
            work.append((self._processes.template.watch(), "The app stops"))
        for each, message in work:
            self.supervisor.start(each).add_done_callback(partial(log_failure, message))

    def _log_work(self) -> None:
        """Log what this process works on, and where."""
        queues = [each.queue.name for each in self.jobs]
        groups = [f"{each.group} ({each.topic.name})" for each in self._declared.subscriptions]
        work = [f"; {kind}: {', '.join(names)}" for kind, names in (("queues", queues), ("groups", groups)) if names]
        if work:
            log.info("Storage: %s%s", storage_name(self.connection.settings.storage_url), "".join(work))

    async def _stop_runners(self) -> None:
        await self.supervisor.stop()
        self.supervisor.failure = self.failure
        self._kept = []

    async def _finish_sending(self) -> None:
        """Let calls of other threads and records that are not stored finish within the longest `drain_s`."""
        drains_s = [each.drain_s for each in self._declared.subscriptions]
        calls = self._sender.calls
        drains_s += [worker.drain_s for queue in self._declared.queues.values() for worker in queue.workers]
        await self.producer.close(await calls.finish_calls(max(drains_s, default=DRAIN_S)))
        await calls.cancel_calls()


def log_failure(message: str, task: asyncio.Task[None]) -> None:
    """Log the error of a task that has ended, if it has one."""
    if not task.cancelled() and (error := task.exception()) is not None:
        log.error("%s: %s", message, cause_of(error), exc_info=error)
