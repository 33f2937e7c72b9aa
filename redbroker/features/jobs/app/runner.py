"""Runs the worker of one queue: creates its parts, starts their tasks, and stops them in the right order.

    JobFetcher ──► Dispatcher: start, hold or give back ──► JobExecutor ──► JobProcessor ──► finished
        ▲                                                                                       │
        └───────────────────────────────── room for more jobs ◄─────────────────────────────────┘

Meanwhile, `JobLocks` renews the locks of the waiting and running jobs, and `Replier` runs requests in the same slots.
"""

import asyncio
import contextlib
import functools
import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from redbroker.app.calls.chain import Chain
from redbroker.app.calls.failures import Failures
from redbroker.app.calls.labels import build_own_label, format_function_names
from redbroker.app.calls.outage_reporter import OutageReporter
from redbroker.app.calls.runner import Runner
from redbroker.base.background import cancel_and_wait
from redbroker.base.errors import KafkaError
from redbroker.base.progress import DueStep, RerunCause
from redbroker.base.troubles import Owner
from redbroker.engine.interface import require_redis
from redbroker.engine.reports.outage_reports import ReportedOutage
from redbroker.engine.reports.service_reports import Flow
from redbroker.features.jobs.app.asking.redis_clock import RedisClock
from redbroker.features.jobs.app.dead_jobs import DeadJobs
from redbroker.features.jobs.app.dispatcher import Dispatcher
from redbroker.features.jobs.app.executor import JobExecutor
from redbroker.features.jobs.app.fetcher import JobFetcher
from redbroker.features.jobs.app.finished_jobs import FinishedJobs
from redbroker.features.jobs.app.held_jobs import HeldJobs
from redbroker.features.jobs.app.job_processor import JobProcessor
from redbroker.features.jobs.app.lending.awaited_jobs import AwaitedJobs
from redbroker.features.jobs.app.lending.deadlocks import DeadlockWatch
from redbroker.features.jobs.app.lending.lent_slots import Demand, LentSlots
from redbroker.features.jobs.app.lending.search_pace import SearchPace
from redbroker.features.jobs.app.limits.key_limits import KeyLimits
from redbroker.features.jobs.app.limits.key_lines import KeyLines
from redbroker.features.jobs.app.limits.key_names import KeyNames
from redbroker.features.jobs.app.limits.last_permits import keep_last_permits
from redbroker.features.jobs.app.limits.limiter import Limiter
from redbroker.features.jobs.app.limits.parked_jobs import ParkedJobs, RemovedLimits
from redbroker.features.jobs.app.locks import FirmLocks, JobLocks
from redbroker.features.jobs.app.membership import ShareMembership
from redbroker.features.jobs.app.outages.job_outages import JobOutages
from redbroker.features.jobs.app.records import BatchDecoder, JobLog
from redbroker.features.jobs.app.replying.replier import Replier
from redbroker.features.jobs.app.replying.request_calls import RequestCalls
from redbroker.features.jobs.app.reporter import LimitReporter, Reporter
from redbroker.features.jobs.app.scheduler import Scheduler
from redbroker.features.jobs.app.stores import get_queue_store
from redbroker.features.jobs.app.worker import ONLY, InboxWatch, JobInbox
from redbroker.features.jobs.rules.records import RESERVED_HEADERS
from redbroker.features.jobs.storage.limits import WHOLE_QUEUE, Limit
from redbroker.features.jobs.storage.parts import JobParts

if TYPE_CHECKING:
    from redbroker.app.calls.hooks import Hook
    from redbroker.app.calls.probes import Probes
    from redbroker.app.sending.sender import RunningInstance, Sender
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.jobs.app.options import QueueOptions
    from redbroker.features.jobs.app.own_process import OwnProcesses
    from redbroker.features.jobs.app.worker import Worker


log = logging.getLogger(__name__)

LAST_CALLS_S = 5.0
"""Time limit for the last calls at a stop. If they fail, the locks end by themselves."""
SEND_LIMIT_S = 30.0
"""Longer than the limit of the app's own step `send`, whose line has the error."""
SENDS_WAIT = "its jobs wait in a send, for example for memory in Redis or in the buffer of the producer"
ALREADY_DUE = 0
"""A due time that is always in the past."""


class QueueRunner(Runner):
    """Runs the worker of one queue until it is cancelled or fails."""

    kind = "queue"
    lag_keys = ("waiting", "oldest_waiting_s")

    def __init__(
        self,
        queue: QueueOptions,
        worker: Worker,
        instance: RunningInstance,
        sender: Sender,
        hooks: Sequence[Hook],
        processes: OwnProcesses,
        demands: defaultdict[str, Demand],
        create_probes: Callable[[], Probes],
    ) -> None:
        super().__init__()
        engine = instance.connection.engine
        engine.start_reading()
        store = get_queue_store(sender, queue.name)
        self.queue = queue
        self.name = f"Queue {queue.name}"
        self.queue_name = queue.name
        self.first_job: asyncio.Event | None = None
        """In a test, the runner begins only when this event is set: most tests use few of the queues."""
        self._worker = worker
        self._engine = engine
        self._store = store
        self._settings = instance.connection.settings
        self._clock = sender.clock
        # In memory, a jump of the clock is no outage.
        self._has_real_redis = engine.presence_link is not None and not store.has_only_kafka_apis
        self.failed_work: Failures = Failures(
            Owner(queue.name, queue.name), instance.connection._troubles, self._clock.now_s
        )
        self._jobs = HeldJobs()
        self._has_room = asyncio.Event()  # see `Dispatcher`
        self._log_ineffective_options()

        # Each step uses the parts of those before it. A part that needs a later one gets a method of this class.
        self._set_up_membership(sender.config.client_id, instance.service_name)
        self._set_up_outages(create_probes())
        self._set_up_inbox_watches(instance)
        self._set_up_processor(instance, sender, hooks, processes)
        decoder = BatchDecoder(sender.config.batch_bytes_max)
        job_log = JobLog(engine.log, decoder)
        self._set_up_limits(job_log)
        self._set_up_lending(sender, demands)
        self._set_up_dispatcher()
        self._set_up_replier()
        self._set_up_locks()
        self._set_up_fetcher(decoder, job_log)
        self._set_up_upkeep()

    # --- creating the parts --------------------------------------------------------------------------------------

    def _log_ineffective_options(self) -> None:
        """Log an annotation of the worker that does not fit the queue, and options that the broker cannot support."""
        name = self.queue.name
        if annotation_problem := self._worker.check_annotation(self.queue.value_type):
            log.error("Queue %r: %s", name, annotation_problem)
        if self._store.has_only_kafka_apis and any(target.retry.outage_on for target in self._worker.targets.values()):
            log.warning("Queue %s: outage_on has no effect, because Apache Kafka counts each delivery.", name)

    def _set_up_membership(self, client_id: str, service_name: str) -> None:
        """Create the member of the share group, and the report of its attempts for operators."""
        targets = self._worker.targets
        function_names = format_function_names(target.function for target in targets.values())
        self._shown_names = {name: name or function_names for name in targets}
        self._membership = ShareMembership(
            self._engine,
            self._store,
            group=self.queue.name,
            topics=self.queue.topics,
            client_id=client_id,
            label=build_own_label(service_name, function_names),
            on_partitions_changed=self._use_new_partitions,
            on_return=self._confirm_work,
        )
        self.reporter = Reporter(
            self._store,
            self._clock,
            queue=self.queue.name,
            member_id=self._membership.member_id,
            functions=targets,
            running=self._jobs.running,
            is_busy=self._jobs.has_any,
        )

    def _set_up_outages(self, probes: Probes) -> None:
        """Create the parts that let jobs wait for the end of an outage, and report it."""
        member_id = self._membership.member_id
        self._outage_reporter = OutageReporter(
            self._engine, self.queue.name, get_member_id=lambda: member_id, list_outages=self._list_outages
        )
        self._job_outages = JobOutages(
            self.name,
            self._clock,
            probes,
            functions=self._worker.targets,
            can_return=not self._store.has_only_kafka_apis,
            on_change=self._outage_reporter.wake,
            on_room=self._has_room.set,
            troubles=self.failed_work.troubles,
            owner=self.failed_work.owner,
        )

    def _set_up_inbox_watches(self, instance: RunningInstance) -> None:
        """Create the parts that notice a restore. The Redis of a test is always new, and Apache Kafka has no stamps."""
        self._inbox_watches: dict[JobInbox | None, InboxWatch] = {}
        if instance.under_test or self._store.has_only_kafka_apis:
            return
        for inbox in {target.inbox for target in self._worker.targets.values() if target.inbox is not None}:
            self._inbox_watches[inbox] = inbox._watch_queue(self.queue.name, instance.connection, self._store)

    def _set_up_processor(
        self, instance: RunningInstance, sender: Sender, hooks: Sequence[Hook], processes: OwnProcesses
    ) -> None:
        """Create the parts that call the function of one job, and decide what happens if it fails."""
        self._chain = Chain(
            topic=self.queue.name,
            group=self.queue.name,
            clock=self._clock,
            is_cancelled=self._jobs.is_current_task_cancelled,
            failures=instance.failures,
            hooks=hooks,
            storage_url=self._settings.storage_url,
            own_headers=RESERVED_HEADERS,
        )
        self.threads = self._chain.threads
        self._processor = JobProcessor(
            self.queue,
            self._worker,
            sender,
            self._store,
            chain=self._chain,
            processes=processes,
            reporter=self.reporter,
            outages=self._job_outages,
            failures=self.failed_work,
            shown_names=self._shown_names,
            inbox_watches=self._inbox_watches,
        )
        self._request_calls = RequestCalls(
            self.queue.name,
            self._processor,
            RedisClock(self._clock),
            chain=self._chain,
            reporter=self.reporter,
            failures=self.failed_work,
            shown_names=self._shown_names,
        )

    def _set_up_limits(self, job_log: JobLog) -> None:
        """Create the parts for `rate`, `max_running` and `max_running_per_key`. Those that are not needed are None."""
        limits = self._worker.collect_limits(self.queue.limit)
        self._limiter: Limiter | None = None
        self._limit_reporter: LimitReporter | None = None
        if limits:
            self._limit_reporter = LimitReporter(self._store, self.queue.name, self._membership.member_id, limits)
            self._limiter = Limiter(
                self.queue,
                self._store,
                self._clock,
                membership=self._membership,
                limits=limits,
                keys=self._create_key_limits(limits, job_log),
                concurrency=self._worker.concurrency,
                waiting=self._jobs.waiting,
                find_function=self._processor.find_function,
                on_room=self._has_room.set,
                troubles=self.failed_work.troubles,
                on_refused=lambda jobs: self._dispatcher.note_refused(jobs),
            )
        self._removed_limits = self._create_removed_limits(limits)

    def _create_key_limits(self, limits: Mapping[str, Limit], job_log: JobLog) -> KeyLimits | None:
        """Return the part of the limiter for `max_running_per_key`, or None if nothing has that option."""
        if not any(limit.per_key_max for limit in limits.values()):
            return None
        targets = self._worker.targets
        templates = {name: target.key for name, target in targets.items() if target.key}
        retries = {name: target.retry for name, target in targets.items()}
        names = KeyNames(retries, limits, templates, self._processor.find_function)
        parked = ParkedJobs(self.queue, self._store, self._membership, functions=())
        lines = KeyLines(
            self._store,
            parked,
            job_log,
            member_id=self._membership.member_id,
            lock_ms=self.queue.lock_ms,
            take_jobs=lambda *arguments: self._fetcher.take_jobs(*arguments),
            names=names,
        )
        return KeyLimits(names, lines, parked, self._clock)

    def _create_removed_limits(self, limits: Mapping[str, Limit]) -> RemovedLimits | None:
        """Return the part that wakes jobs which are parked for a limit that is gone, or None if none can be."""
        targets = self._worker.targets
        unlimited_functions = [name for name in targets if name != WHOLE_QUEUE and name not in limits]
        keyless_functions = {WHOLE_QUEUE, *targets} - {name for name in limits if limits[name].per_key_max}
        if not keyless_functions or self._store.has_only_kafka_apis:
            return None
        return RemovedLimits(
            self.queue,
            self._store,
            self._clock,
            membership=self._membership,
            functions=unlimited_functions,
            keyless_functions=keyless_functions,
            troubles=self.failed_work.troubles,
        )

    def _set_up_lending(self, sender: Sender, demands: defaultdict[str, Demand]) -> None:
        """Create the parts with which a job that waits for the result of another one lends its slot."""
        find_function = self._processor.find_function
        self._lent_slots = LentSlots(
            self.queue,
            self._worker,
            demands,
            running=self._jobs.running,
            counts=self._chain.counts,
            find_function=find_function,
            is_at_limit=lambda: self._limiter is not None and self._limiter.is_at_limit,
            on_new_wait=lambda: self._dispatcher.offer_lent_slots(),
        )
        self._awaited_jobs = AwaitedJobs(self.queue, self._worker, sender, self._lent_slots, find_function)
        self._deadlocks = DeadlockWatch(
            self.queue,
            self._worker,
            sender,
            running=self._jobs.running,
            slots=self._lent_slots,
            awaited_jobs=self._awaited_jobs,
            find_function=find_function,
            list_outages=self._job_outages.list_outages,
        )

    def _set_up_dispatcher(self) -> None:
        """Create the parts that decide when a locked job starts, and run it in a task."""
        _, alone_from = self._worker.attempt_limits
        self._executor = JobExecutor(
            self.queue,
            self._worker,
            self._store,
            jobs=self._jobs,
            chain=self._chain,
            processor=self._processor,
            supervisor=self._supervisor,
            limiter=self._limiter,
            request_calls=self._request_calls,
        )
        self._dispatcher: Dispatcher = Dispatcher(
            self._jobs,
            run_job=self._executor.run_job,
            has_room=self._has_room,
            concurrency=self._worker.concurrency,
            suspect_from=alone_from,
            lent_slots=self._lent_slots,
            awaited_jobs=self._awaited_jobs,
            search_pace=SearchPace(self._clock),
            processor=self._processor,
            limiter=self._limiter,
            outages=self._job_outages,
        )

    def _set_up_replier(self) -> None:
        """Create the part that takes and runs requests."""
        self._replier = Replier(
            self.queue,
            self._store,
            self._dispatcher,
            self._request_calls,
            chain=self._chain,
            limiter=self._limiter,
            reporter=self.reporter,
            supervisor=self._supervisor,
            troubles=self.failed_work.troubles,
        )
        self._dispatcher.offer_to_requests = self._replier.claim_slots
        self._dispatcher.on_job_ended = self._replier.note_job_ended

    def _set_up_locks(self) -> None:
        """Create the parts that renew the locks of jobs, and acknowledge the finished ones."""
        attempts_max, alone_from = self._worker.attempt_limits
        firm_attempts = self._worker.collect_firm_attempts(self.queue.limit, self.queue.has_explicit_lock)
        self._firm_locks = FirmLocks(firm_attempts, self._processor.find_function)
        firm_from = self._firm_locks.first_attempt if self._has_real_redis else 0
        self._locks = JobLocks(
            self.queue,
            self._engine,
            self._clock,
            member_id=self._membership.member_id,
            limits=self.queue.build_share_limits(attempts_max, alone_from, firm_from),
            running_attempts=self._processor.running_attempts,
            cancel_task=self._jobs.cancel_task,
            may_have_lost=self._membership.presence.may_have_lost,
        )

    def _set_up_fetcher(self, decoder: BatchDecoder, job_log: JobLog) -> None:
        """Create the parts that lock new jobs, and make dead letters of those that have no attempt left."""
        self._dead_jobs = DeadJobs(job_log, self._store, self._processor)
        self._fetcher: JobFetcher = JobFetcher(
            self.queue,
            self._store,
            self._clock,
            membership=self._membership,
            decoder=decoder,
            job_log=job_log,
            locks=self._locks,
            dispatcher=self._dispatcher,
            reporter=self.reporter,
            on_dead=self._dead_jobs.start_burying,
            inboxes={target.inbox for target in self._worker.targets.values() if target.inbox is not None},
        )

    def _set_up_upkeep(self) -> None:
        """Create the parts that send the jobs of schedules, look after job sets, and delete finished jobs."""
        store = self._store
        self._schedulers: list[Scheduler] = []
        if not store.has_only_kafka_apis:  # Apache Kafka has no schedules
            for name in self.queue.topics:
                self._schedulers.append(Scheduler(store, self._clock, functools.partial(self._find_topic, name)))
        self._sets = None if store.has_only_kafka_apis or ONLY in self._worker.targets else self._processor.sets
        self._finished_jobs = FinishedJobs(store, self._clock, self._membership, self.queue.keep_ms)

    # --- running -------------------------------------------------------------------------------------------------

    @property
    def failure_message(self) -> str:
        return self.queue.failure_message

    def describe(self) -> str:
        """Return the name of the queue with its limits, for the log."""
        if self._limit_reporter is None:
            return self.queue.name
        return f"{self.queue.name} ({self._limit_reporter.describe()})"

    def count_records(self) -> list[tuple[Flow, int]]:
        """Return the jobs that it has finished, for the map of services."""
        return [(Flow(self.queue.name, group=self.queue.name), self._chain.counts.finished)]

    def defer_start(self, first_records: Mapping[str, asyncio.Event]) -> None:
        """Begin only when the queue has a job or a schedule."""
        self.first_job = first_records[self.queue.name]

    def health(self) -> dict[str, Any]:
        """Return the state for `RedBroker.health`. `waiting` counts the jobs that can start, as far as known here."""
        counts = self._chain.counts
        jobs = self._jobs
        reader = self._fetcher.reader
        oldest_waiting_ms = jobs.waiting[0].record.timestamp_ms if jobs.waiting else reader.oldest_ms
        resting_count, oldest_resting_ms = self._job_outages.resting.measure(self._clock.now_s())
        oldest_waiting_s = 0.0
        for timestamp_ms in (oldest_waiting_ms, oldest_resting_ms):
            if timestamp_ms is not None:
                oldest_waiting_s = max(oldest_waiting_s, (self._clock.now_ms() - timestamp_ms) / 1000)
        return {
            "queue": self.queue.name,
            "state": "running" if self._membership.has_joined or self.first_job else "joining",
            "partitions": len(self._membership.partitions),
            "waiting": len(jobs.waiting) + resting_count + reader.unread + self._replier.waiting_count,
            "oldest_waiting_s": oldest_waiting_s,
            "running": len(jobs.running),
            "awaiting_results": self._lent_slots.lender_count,
            "oldest_running_s": round(self._executor.longest_running_s, 3),
            "at_limit": self._limiter is not None and self._limiter.is_at_limit,
            "handled": counts.handled,
            "retried": counts.retried,
            "inbox_skipped": counts.inbox_skipped,
            "dead": counts.dead,
            "expired": counts.expired,
            "results_dropped": counts.results_dropped,
            "functions": self.reporter.describe_functions(),
            "outage": self._job_outages.health(),
            "outages": self._job_outages.watch.count,
        }

    def _list_outages(self) -> list[ReportedOutage]:
        """Return the outage of each function that waits for one, for operators."""
        return [
            ReportedOutage(self._shown_names[function], outage["since_ms"], outage["reason"])
            for function, outage in self._job_outages.list_outages().items()
        ]

    def list_due_steps(self) -> list[DueStep]:
        """Return the heartbeats, reads, acknowledgements and scheduled sends that should succeed now."""
        due_steps = self._membership.list_due_steps() + self._fetcher.list_due_steps()
        due_steps += self._lent_slots.list_due_steps() or self._deadlocks.list_due_steps()
        for locked_partition in self._locks.partitions:
            due_steps += locked_partition.list_due_steps()
        for scheduler in self._schedulers:
            due_steps += scheduler.list_due_steps()
        counts = self._chain.counts
        if counts.sends_running:
            due_steps.append(DueStep("send", None, counts.sends_ended, SENDS_WAIT, SEND_LIMIT_S))
        return due_steps

    def count_reruns(self) -> Counter[RerunCause]:
        """Return how many jobs may run twice, by cause."""
        reruns = Counter[RerunCause]()
        reruns["expired_lock"] = self._fetcher.expired_count
        reruns["interrupted"] = self._chain.counts.interrupted
        reruns["lost_lock"] = self._locks.lost_count
        return reruns

    async def run(self) -> None:
        """Run jobs until cancelled, then drain. In a test, first wait until the queue has a job or a schedule."""
        if self.first_job is not None:
            self._membership.update_partitions()
            await self.first_job.wait()
        await super().run()

    def _start_tasks(self) -> list[asyncio.Task[None]]:
        """Start the tasks that fetch jobs, renew locks, report activity and do background work, and return them."""
        start = self._supervisor.start
        self._fetch_task = start(self._fetcher.run(is_stopping=lambda: self.is_stopping))
        renew_task = start(self._locks.renew_regularly())
        # `_drain` cancels these tasks first. Renewals and reports continue until the last job has ended.
        background_work = [self._membership.run(), self._finished_jobs.run(), self._outage_reporter.run()]
        background_work.append(self._job_outages.run())
        background_work.append(self._deadlocks.run())
        background_work += [scheduler.run() for scheduler in self._schedulers]
        if self._has_real_redis and self._firm_locks.depends_on_function:
            background_work.append(self._firm_locks.soften_regularly(self._locks))
        if self._sets is not None:
            background_work += [self._sets.run(topic) for topic in self.queue.topics]
        if self._removed_limits is not None:
            background_work.append(self._removed_limits.run())
        if self._limit_reporter is not None:
            background_work.append(self._limit_reporter.run())
        self._taking_tasks = [self._fetch_task]
        if not self._store.has_only_kafka_apis:  # Apache Kafka has no requests
            self._taking_tasks.append(start(self._replier.run()))
            background_work += [self._replier.watch(), self._replier.poll()]
        reply_task = start(self._replier.replies.run())
        self._background_tasks = [start(work, stops=False) for work in background_work]
        report_task = start(self.reporter.run())
        presence_task = start(self._membership.presence.run())
        limit_tasks = [] if self._limiter is None else [start(self._limiter.run())]
        watch_tasks = [start(watch.run(), stops=False) for watch in self._inbox_watches.values()]
        lasting_tasks = [renew_task, reply_task, report_task, presence_task, *limit_tasks, *watch_tasks]
        return [*self._taking_tasks, *lasting_tasks, *self._background_tasks]

    def _confirm_work(self) -> None:
        """Renew the session and all locks now, because other processes may have taken this one for dead."""
        self._membership.send_heartbeat_soon()
        self._locks.renew_soon()

    def _use_new_partitions(self) -> None:
        """Make the fetcher and the schedulers use the queue's current partitions. Jobs that are locked stay locked."""
        self._fetcher.use_new_partitions()
        for scheduler in self._schedulers:
            scheduler.notify_topic_changed()
        if self._limit_reporter is not None:
            self._limit_reporter.wake()
        self._fetcher.wake()

    def _find_topic(self, name: str) -> Topic | None:
        """Return the queue's topic with this name, or None if this process has not joined the group yet."""
        return next((topic for topic, _ in self._membership.partitions if topic.name == name), None)

    # --- for tests without a server ------------------------------------------------------------------------------

    async def pause(self, is_paused: bool) -> None:
        """Stop taking new jobs and requests if `is_paused` is true, and otherwise resume it."""
        self._replier.set_paused(is_paused)
        await self._fetcher.set_paused(is_paused)

    async def find_next_due_ms(self) -> int | None:
        """Return when the next job of the queue can be locked, or None if there is none.

        The time may be in the past. `ALREADY_DUE` means that a job can be locked now, or that the runner still starts.
        """
        membership = self._membership
        if self.first_job is not None and not membership.has_joined:
            return ALREADY_DUE if self.first_job.is_set() else None
        known_topics = {topic.name for topic, _ in membership.partitions}
        if known_topics != set(self.queue.topics):
            return ALREADY_DUE
        engine = require_redis(self._engine)
        if engine.shares.is_paused(self.queue.name) or not self._job_outages.can_start_any:
            return None
        due_times_ms = list[int]()
        if self._limiter is not None:
            await self._limiter.exchange()  # other apps of the test may have made room
            if not self._limiter.has_queue_room:
                return self._limiter.next_room_ms
            if (room_ms := self._limiter.next_room_ms) is not None:
                due_times_ms.append(room_ms)
        # A job moves from its schedule or from the delayed jobs into the log. Look at the log last, so that a job that
        # moves during this loop is not missed.
        for topic, partition in membership.partitions:
            if partition == 0:  # the schedules of a topic are stored in partition 0
                schedules = await engine.part(JobParts).schedules.load_all(topic)
                due_times_ms += [schedule.next_ms for schedule in schedules.values()]
            share = engine.shares.of(topic, partition, self.queue.name)
            # With these arguments, the call locks no job and only returns the state.
            state = await share.acquire(membership.member_id, self._locks.limits, end=0, max_records=0)
            [bounds] = await engine.log.bounds([(topic, partition)])
            if isinstance(bounds, KafkaError) or state.next_offset < bounds.last_stable_offset:
                return ALREADY_DUE
            # The times until the next retry or expired lock, and until the next delayed job.
            for wait_ms in (state.wait_ms, state.delayed_ms):
                if wait_ms >= 0:  # -1 means that no such job waits
                    due_times_ms.append(self._clock.now_ms() + wait_ms)
        return min(due_times_ms, default=None)

    async def has_started_all(self) -> bool:
        """Return whether no more jobs can start now, because `concurrency` is reached or none is due."""
        if self._limiter is not None and self._limiter.has_requests:
            return False
        if self._membership.has_joined and not self._replier.is_idle:
            return False
        if len(self._jobs.running) >= self._dispatcher.concurrency:
            return True
        if self._job_outages.is_probing:
            return False
        due_ms = await self.find_next_due_ms()
        if self._limiter is not None and (self._limiter.has_requests or self._fetcher.is_reading):
            return False
        return not self._jobs.waiting and (due_ms is None or due_ms > self._clock.now_ms())

    async def is_settled(self) -> bool:
        """Return whether all jobs that are due are finished and acknowledged."""
        ended_before = self._dispatcher.ended_count
        sets = self._sets if self._membership.has_joined else None
        if sets is not None and await sets.check_all_in_test(require_redis(self._engine)):
            return False
        if self._jobs.running or not await self.has_started_all():
            return False
        # The check has awaited, so it counts only if no job has begun or ended meanwhile.
        if self._jobs.running or self._dispatcher.ended_count != ended_before:
            return False
        is_storing_dead_letters = len(self._dead_jobs) > 0
        if is_storing_dead_letters or self._finished_jobs.is_deleting:
            return False
        return self._locks.is_idle

    # --- stopping ------------------------------------------------------------------------------------------------

    async def _drain(self) -> None:
        """Stop locking jobs, let the running ones finish, and close all parts. Locks are renewed until the jobs end."""
        for task in self._background_tasks:
            task.cancel()
        # End both of the fetcher's waits, so that it sees `is_stopping`.
        self._has_room.set()
        self._fetcher.wake()
        self._replier.stop()
        # The fetcher may be locking jobs right now. Let it finish, so that `_finish_jobs` can put these jobs back.
        # Requests that are being taken still run.
        await asyncio.wait({*self._taking_tasks, *self._background_tasks}, timeout=LAST_CALLS_S)
        await cancel_and_wait(*self._taking_tasks)
        await self._finish_jobs()
        await self._supervisor.stop()
        await self._job_outages.watch.close()
        await self._dead_jobs.close()
        await self._fetcher.reader.close()
        self._chain.close()
        if self._has_real_redis and self._limiter is not None and self._chain.threads.late_call_count:
            renew = self._limiter.build_last_renewal()
            if renew is not None:
                await keep_last_permits(self.queue, self._settings, self._chain.threads, renew)

    async def _finish_jobs(self) -> None:
        """Return the waiting jobs, leave the group, let running jobs finish within `drain_s`, and acknowledge all."""
        self._dispatcher.stop()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LAST_CALLS_S):
                await self._membership.leave()  # the other members get the partitions now
        await self._executor.drain_running_jobs(cancel_timeout_s=LAST_CALLS_S)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LAST_CALLS_S):
                await asyncio.gather(self._locks.flush(), self._replier.flush())
                if self._limiter is not None:
                    await self._limiter.exchange()  # gives the permits back
                await self.reporter.report()
                for watch in self._inbox_watches.values():
                    await watch.finish()
        await self._locks.close()
