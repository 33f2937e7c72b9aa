"""Builds the parts of one subscription, starts their tasks, and stops them in order.

consumer ──► RecordReader ──► Executor ──► RecordProcessor or BatchProcessor ──► done
                  └──► Committer: per partition, the first offset that is not done, and which later ones are
"""

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import replace
from typing import Any

from redbroker.app.calls.chain import Chain
from redbroker.app.calls.failures import Failures
from redbroker.app.calls.hooks import Hook
from redbroker.app.calls.labels import build_own_label, format_function_names
from redbroker.app.calls.outage_reporter import OutageReporter
from redbroker.app.calls.outage_watch import OutageWatch
from redbroker.app.calls.probes import Probes
from redbroker.app.calls.runner import Runner
from redbroker.app.handlers.call.batch_processor import BatchProcessor
from redbroker.app.handlers.call.dead_letters import DeadLetters
from redbroker.app.handlers.call.decoder import RecordDecoder
from redbroker.app.handlers.call.failed_attempts import FailedAttempts
from redbroker.app.handlers.call.handler_functions import HandlerFunctions
from redbroker.app.handlers.call.processor import CallParts, Processor
from redbroker.app.handlers.call.record_outages import RecordOutages
from redbroker.app.handlers.call.record_processor import RecordProcessor
from redbroker.app.handlers.call.requested_records import RequestedRecords
from redbroker.app.handlers.call.send_memory import SendMemory
from redbroker.app.handlers.commit.commits import SubscriptionCommits
from redbroker.app.handlers.commit.done_notes import DoneNotes
from redbroker.app.handlers.commit.finished_retries import FinishedRetries
from redbroker.app.handlers.commit.rejections import Rejections
from redbroker.app.handlers.commit.resent_events import ResentEvents
from redbroker.app.handlers.commit.reset_limits import ResetLimits
from redbroker.app.handlers.commit.skipped_events import SkippedEvents
from redbroker.app.handlers.committer import Committer
from redbroker.app.handlers.deleted_topics import DeletedTopics
from redbroker.app.handlers.due_steps import DueSteps
from redbroker.app.handlers.erasures import Erasures, Positions
from redbroker.app.handlers.handler_inbox import SEAL_CHARACTERS
from redbroker.app.handlers.health import SubscriptionHealth
from redbroker.app.handlers.key_reporter import KeyReporter
from redbroker.app.handlers.order.executor import Executor
from redbroker.app.handlers.order.item import LEFT_IN_LOG
from redbroker.app.handlers.order.key_guard import KeyGuard
from redbroker.app.handlers.order.partition_work import Limits
from redbroker.app.handlers.order.record_loader import RecordLoader
from redbroker.app.handlers.pauses import Pauses
from redbroker.app.handlers.read_limits import ReadLimits
from redbroker.app.handlers.reader import RecordReader
from redbroker.app.handlers.rebalances import Rebalances
from redbroker.app.handlers.start.group_start import GroupStart
from redbroker.app.handlers.subscription import Subscription
from redbroker.app.sending.result_buffer import ResultBuffer
from redbroker.app.sending.sender import RunningInstance, Sender
from redbroker.app.values.schema_waits import CURRENT_WAITS, SchemaWaits
from redbroker.base.progress import DueStep, RerunCause
from redbroker.base.retry_topics import build_retry_pattern
from redbroker.base.troubles import Owner
from redbroker.base.types import TopicPartition
from redbroker.client.clock import Clock
from redbroker.client.consumer.consumer import Consumer
from redbroker.client.consumer.rejected_records import REJECTIONS, RejectedRecords
from redbroker.client.consumer.transactions import MemberTransactions
from redbroker.client.types import ConsumerRecord, OffsetAndMetadata
from redbroker.engine.reports.outage_reports import ReportedOutage
from redbroker.engine.reports.service_reports import Flow

log = logging.getLogger(__name__)

CONCURRENCY = 16
"""Default of `concurrency`, unless `parallel_by_key` is larger."""
IN_FLIGHT = 50
"""Records in flight at which a partition is paused, or two per parallel handler, or two batches, if that is more."""


class SubscriptionRunner(Runner):
    """Runs a subscription until it is cancelled or fails. The parts that it connects do the work, and own the state.

    settings           of the consumer, from the app; those of the subscription take precedence
    redelivery_lock    shared by the subscriptions of an app: held for a record that earlier members did not finish
    restart_positions  shared with its restarts: where to begin if the group has no committed offset, or has lost it
    """

    kind = "subscription"

    def __init__(
        self,
        subscription: Subscription,
        instance: RunningInstance,
        sender: Sender,
        settings: Mapping[str, Any],
        redelivery_lock: asyncio.Lock,
        hooks: Sequence[Hook],
        restart_positions: dict[TopicPartition, OffsetAndMetadata],
        create_probes: Callable[[], Probes] = Probes,
    ) -> None:
        self.subscription = subscription
        self.name = f"Group {subscription.group!r} of {subscription.topic.name}"
        connection = instance.connection
        engine = connection.engine
        self._engine = engine
        clock = sender.clock
        if annotation_problem := subscription.check_handler():
            log.error("Group %r of %s: %s", subscription.group, subscription.topic.name, annotation_problem)
        troubles = connection._troubles
        owner = Owner(subscription.group, subscription.topic.name)
        self.failed_work: Failures = Failures(owner, troubles, clock.now_s)
        consumer = _make_consumer(subscription, instance, settings)
        self.consumer = consumer
        super().__init__(consumer)
        self._run_task: asyncio.Task[Any] | None = None
        inbox = subscription.inbox
        self._database_watch = None
        # The Redis of a test is always new, and its database may be within a transaction that only the test sees.
        if inbox is not None and not instance.under_test:
            self._database_watch = inbox._watch_database(subscription, connection, consumer)

        # Committing. Some parts need each other, so they get a lambda that finds the later one.
        transactions = MemberTransactions(consumer.config, consumer.commits, instance.producer, REJECTIONS)
        self._reset_limits = ResetLimits(
            engine, consumer, subscription.topic.name, is_held=lambda partition: self._done_notes.is_ahead(partition)
        )
        self._skipped_events = SkippedEvents(engine, consumer, subscription, self._reset_limits)
        self._done_notes: DoneNotes = DoneNotes(
            subscription.group,
            consumer,
            engine.done_journals,
            self._skipped_events,
            connection._bookkeeping,
            reserved_characters=0 if self._database_watch is None else SEAL_CHARACTERS,
        )
        self.buffer = self._make_buffer(sender, transactions, instance.producer.config.buffer_bytes)
        """The results that wait for a transaction, with `exactly_once`."""
        self.commits = self._make_commits(redelivery_lock, restart_positions)

        # Calling the handler.
        self._chain = self._make_chain(instance, hooks, clock)
        self.counts = self._chain.counts
        self.threads = self._chain.threads
        self._functions = HandlerFunctions(subscription, self._chain)
        self._schema_waits = SchemaWaits()
        self._outage_reporter = OutageReporter(
            engine, subscription.group, get_member_id=self._get_member_id, list_outages=self._list_outages
        )
        self.outages = OutageWatch(
            self.name,
            clock,
            create_probes(),
            on_change=self._outage_reporter.wake,
            on_due=lambda keys: self.executor.wake_suspects(keys),
            troubles=troubles,
            owner=owner,
        )
        self.executor: Executor = self._make_executor(sender)
        self._requested_records = RequestedRecords()
        self._record_outages = RecordOutages(
            subscription,
            self.outages,
            self._requested_records,
            is_trial=self.executor.is_trial,
            note_failure=self._chain.note_failure,
        )
        self.send_memory = SendMemory(subscription.topic.name, self._record_outages.choose_key)
        self._processor = self._make_processor(sender, instance)

        # Reading.
        self._loader = RecordLoader(connection, owner)
        self._erasures = Erasures(
            engine,
            subscription.topic.name,
            consumer=consumer,
            executor=self.executor,
            loader=self._loader,
            on_erasure=self._forget_erased,
        )
        self._read_limits = ReadLimits(troubles, owner, self._done_notes, self._skipped_events, self.buffer)
        self.pauses: Pauses = Pauses(consumer, self.executor, clock, self._supervisor)
        self.reader: RecordReader = self._make_reader(clock)

        # Work in the background, and rebalances.
        self._committer = Committer(
            subscription.group, consumer=consumer, reader=self.reader, commits=self.commits, buffer=self.buffer
        )
        self._key_reporter = KeyReporter(
            engine,
            subscription,
            done_notes=self._done_notes,
            topics=instance.topics,
            consumer=consumer,
            executor=self.executor,
            requested_records=self._requested_records,
        )
        self._finished_retries = FinishedRetries(engine, consumer, subscription)
        self._deleted_topics = DeletedTopics(
            self.name, subscription.topic.name, engine.topics, consumer, self.reader.find_unfinished_offset
        )
        self._group_start = GroupStart(subscription, connection, consumer, clock)
        self.rebalances = self._make_rebalances(restart_positions)

        # Reporting.
        self._health = self._make_health(clock)
        self._due_steps = self._make_due_steps(transactions)

    # --- running -------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Handle records until this task is cancelled. Raises the error that stops the subscription."""
        self._run_task = asyncio.current_task()
        CURRENT_WAITS.set(self._schema_waits)
        watch = self._database_watch
        async with self._group_start.prepare(), contextlib.nullcontext() if watch is None else watch.prepare():
            await super().run()

    def _start_tasks(self) -> list[asyncio.Task[None]]:
        """Subscribe, and start the tasks that read, commit, delete finished retries, and watch for problems."""
        topic = self.subscription.topic.name
        group = self.subscription.group
        self.consumer._fetcher.reset_exceptions = self._reset_limits  # where `auto_offset_reset` must skip nothing
        if whole_history := self._group_start.whole_history:
            self.consumer._fetcher.find_refusal = whole_history.find_refusal
        self.consumer.subscribe([topic], pattern=build_retry_pattern(topic, group), listener=self.rebalances)
        loops = [
            self.reader.run(),
            self._committer.run(),
            self.executor.wait_for_failure(),
            self._finished_retries.run(),
            self._deleted_topics.run(),
            self._outage_reporter.run(),
            self._key_reporter.run(),
            self._erasures.run(),
            *self._group_start.list_watches(),
        ]
        if self._database_watch is not None:
            loops.append(self._database_watch.run())
        return [self._supervisor.start(loop) for loop in loops]

    async def _drain(self) -> None:
        """Stop reading, let running handlers finish within `drain_s`, and commit what is done."""
        await self._supervisor.stop()
        offsets = await self.rebalances.finish_calls(self._choose_drain_s())
        self._chain.close()
        await self.outages.close()
        self._read_limits.update({})  # takes its partitions off the list of problems
        if self._supervisor.failure is not None:  # it stops because of an error, and may be restarted
            offsets = self.rebalances.save_restart_positions(offsets)
        await self.rebalances.commit_last(offsets)
        if self.buffer is not None:
            await self.buffer.close()

    def _choose_drain_s(self) -> float:
        """Return how long running handlers may take. On a database that does not fit the group, none can finish."""
        is_in_vain = self._database_watch is not None and self._database_watch.is_leaving
        return 0 if is_in_vain else self.subscription.drain_s

    # --- what the app asks ---------------------------------------------------------------------------------------

    @property
    def failure_message(self) -> str:
        return (
            f"Group {self.subscription.group!r}: the subscription to {self.subscription.topic.name} failed, and"
            " handles no more records"
        )

    def count_records(self) -> list[tuple[Flow, int]]:
        """Return the records that it has finished, and the topic of its results, for the map of services."""
        subscription = self.subscription
        counts = [(Flow(subscription.topic.name, subscription.group, subscription.dlq or ""), self.counts.finished)]
        if subscription.options["to"]:
            counts.append((Flow(subscription.options["to"]), 0))  # the producer counts them
        return counts

    def health(self) -> dict[str, Any]:
        """Return the state, lag and counts of this subscription: one entry of `app.health()["subscriptions"]`."""
        return self._health.describe()

    def list_due_steps(self) -> list[DueStep]:
        """Return the steps that should advance now, without a request to Redis."""
        return self._due_steps.list_all()

    def count_reruns(self) -> Counter[RerunCause]:
        """Return how often records may be handled twice, by cause."""
        reruns = self.consumer.commits.reruns.copy()
        reruns["interrupted"] = self.counts.interrupted + self.rebalances.repeated_partition_count
        return reruns

    # --- for tests without a server ------------------------------------------------------------------------------

    def get_activity_marker(self) -> object:
        """Return a value that changes whenever a record begins or ends. Raises what has stopped the executor."""
        if self.executor.failure is not None:
            raise self.executor.failure
        return replace(self.counts), self.executor.in_flight, bool(self.commits.starting)

    async def has_started_all(self) -> bool:
        """Return whether the executor has received all records that are due."""
        for name in self.subscription.topics:
            topic = self._engine.topics.get(name)
            assert topic is not None
            if not await self.reader.has_submitted_all(topic):
                return False
        return not self.commits.starting

    async def is_settled(self) -> bool:
        """Return whether all records that are due are handled, and their results are stored."""
        if not await self.has_started_all():
            return False
        has_unstored_results = self.buffer is not None and self.buffer.nbytes > 0
        return self.executor.is_idle and not has_unstored_results

    # --- what the parts ask --------------------------------------------------------------------------------------

    def _handle(self, records: list[ConsumerRecord]) -> Coroutine[Any, Any, None]:
        """Return the coroutine for one call, which the executor runs as a task."""
        loader = self._loader
        for record in records:
            # Its value was dropped from memory while it waited, or it may be erased. The dict saves a call.
            if record.value is LEFT_IN_LOG or (loader.distrusted_ends and loader.is_distrusted(record)):
                return self._load_and_handle(records)
        return self._processor.process(records)

    async def _load_and_handle(self, records: list[ConsumerRecord]) -> None:
        """Read the values of records from the log again, and handle those that are still there."""
        loaded = await self._loader.load(records)
        if len(loaded) < len(records):
            await self._group_start.require_history()
        if loaded:
            self.executor.begin_again()  # the time of loading is not part of the call
            await self._processor.process(loaded)

    def _forget_erased(self, positions: Positions) -> None:
        """Keep the keys and the errors of erased records out of all later reports."""
        self._key_reporter.forget_erased(positions)
        self.failed_work.remove_retries_from_problems()

    def _take_back(self, rejected: RejectedRecords) -> None:
        """Let the records run again whose results a broker has rejected in a transaction."""
        assert self.buffer is not None
        rejections = Rejections(
            self.buffer,
            executor=self.executor,
            done_notes=self._done_notes,
            skipped_events=self._skipped_events,
            choose_key=self._record_outages.choose_key,
        )
        rejections.take_back(rejected)

    def _orders_all_keys(self, partition: TopicPartition) -> bool:
        """Return whether a record that waits for an outage holds up the other keys of its partition, too.

        It does if events may need earlier ones with other keys. That order exists only in a topic with one partition.
        """
        if partition.topic != self.subscription.topic.name or not self.subscription.has_dependent_keys:
            return False
        topic = self._engine.topics.get(partition.topic)
        return topic is not None and topic.partitions == 1

    def _is_cancelled(self) -> bool:
        """Return whether the app has cancelled the current task: its partition is gone, or the subscription stops."""
        task = asyncio.current_task()
        if task is not None and self.executor.has_cancelled(task):
            return True
        return self._run_task is not None and self._run_task.cancelling() > 0

    def _get_member_id(self) -> str | None:
        membership = self.consumer.membership
        return membership.member_id if membership else None

    def _report_waits(self) -> None:
        """Let operators know soon that a key has begun or ended to wait."""
        self._key_reporter.wake()
        if self.executor.is_blocked:
            self._outage_reporter.wake()

    def _list_outages(self) -> list[ReportedOutage]:
        """Return the outages that records wait for, for operators."""
        outages = self.outages.list_reports(self._functions.format_names)
        return [outage._replace(holds_partition=self.executor.is_blocked) for outage in outages]

    # --- building the parts --------------------------------------------------------------------------------------

    def _make_buffer(self, sender: Sender, transactions: MemberTransactions, buffer_bytes: int) -> ResultBuffer | None:
        """Return the buffer for results that wait for a transaction, or None without `exactly_once`."""
        if not self.subscription.options["exactly_once"]:
            return None
        return ResultBuffer(
            sender,
            self.consumer,
            transactions,
            buffer_bytes,
            is_held=self._done_notes.is_held,  # such results must not stop the polls of all partitions
            get_erasures=lambda: self._erasures,
        )

    def _make_commits(
        self, redelivery_lock: asyncio.Lock, restart_positions: dict[TopicPartition, OffsetAndMetadata]
    ) -> SubscriptionCommits:
        """Return the part that commits offsets, and counts deliveries, to find a record that kills its process."""
        subscription = self.subscription
        return SubscriptionCommits(
            self.consumer,
            lambda: self.reader.find_committable_offsets(),
            redelivery_lock,
            counts_deliveries=subscription.delivery_limit is not None,
            fast_recovery=subscription.options["fast_recovery"],
            buffer=self.buffer,
            take_back=self._take_back,
            batch=subscription.batch or 1,
            restart_positions=restart_positions,
            skipped_events=self._skipped_events,
            done_notes=self._done_notes,
            database_watch=self._database_watch,
            has_inbox=subscription.options["inbox"] is not None,
        )

    def _make_chain(self, instance: RunningInstance, hooks: Sequence[Hook], clock: Clock) -> Chain:
        """Return the part that calls the handler, with the app's hooks around it."""
        return Chain(
            topic=self.subscription.topic.name,
            group=self.subscription.group,
            clock=clock,
            is_cancelled=self._is_cancelled,
            failures=instance.failures,
            hooks=hooks,
            storage_url=instance.connection.settings.storage_url,
        )

    def _make_executor(self, sender: Sender) -> Executor:
        """Return the part that decides when each record runs."""
        subscription = self.subscription
        parallel = subscription.options["parallel_by_key"]
        batch_size = subscription.batch or 1
        limits = Limits(
            parallel=parallel,
            concurrency=subscription.options["concurrency"] or max(CONCURRENCY, parallel),
            in_flight_max=max(IN_FLIGHT, 2 * parallel * batch_size),
            batch=batch_size,
            batch_wait_ms=subscription.batch_wait_ms or 0,
            key_waits_for_result=subscription.key_waits_for_result,
        )
        return Executor(
            self._handle,
            limits,
            watch=self.outages,
            clock=sender.clock,
            find_alone_end=self.commits.find_interrupted_end,
            find_function=self._functions.find,
            orders_all_keys=self._orders_all_keys,
            on_full_change=lambda partition: self.pauses.follow_executor(partition),
            on_wait=self._report_waits,
            on_last_call=lambda: sender.stop_gathering(subscription.options["to"]),
        )

    def _make_processor(self, sender: Sender, instance: RunningInstance) -> Processor:
        """Return the part that handles one record or batch, and decides what happens if that fails."""
        subscription = self.subscription
        dead_letters = DeadLetters(
            subscription,
            topics=instance.topics,
            chain=self._chain,
            sender=sender,
            buffer=self.buffer,
            outages=self._record_outages,
            requested_records=self._requested_records,
            done_notes=self._done_notes,
            executor=self.executor,
        )
        failed_attempts = FailedAttempts(
            subscription,
            functions=self._functions,
            chain=self._chain,
            sender=sender,
            buffer=self.buffer,
            outages=self._record_outages,
            requested_records=self._requested_records,
            send_memory=self.send_memory,
            problems=self.failed_work,
            dead_letters=dead_letters,
            done_notes=self._done_notes,
        )
        decoder = RecordDecoder(
            subscription,
            functions=self._functions,
            chain=self._chain,
            failed_attempts=failed_attempts,
            dead_letters=dead_letters,
            ledgers=self._skipped_events.ledgers,
        )
        parts = CallParts(
            subscription=subscription,
            consumer=self.consumer,
            commits=self.commits,
            sender=sender,
            buffer=self.buffer,
            chain=self._chain,
            functions=self._functions,
            decoder=decoder,
            key_guard=KeyGuard(subscription.topic.name, self.executor.list_running),
            outages=self._record_outages,
            failed_attempts=failed_attempts,
            send_memory=self.send_memory,
            dead_letters=dead_letters,
            problems=self.failed_work,
            database_watch=self._database_watch,
        )
        if subscription.batch is not None:
            return BatchProcessor(parts, note_call=self.executor.note_batch_call)
        # Without idempotence, a repeated request could change the order of results that are sent concurrently.
        is_idempotent = instance.producer.config.enable_idempotence
        return RecordProcessor(parts, self.executor, may_run_ahead=is_idempotent)

    def _make_reader(self, clock: Clock) -> RecordReader:
        """Return the part that polls records, and gives them to the executor."""
        return RecordReader(
            self.subscription,
            consumer=self.consumer,
            clock=clock,
            executor=self.executor,
            choose_key=self._record_outages.choose_key,
            pauses=self.pauses,
            read_limits=self._read_limits,
            loader=self._loader,
            on_records=self._erasures.wake,
            commits=self.commits,
            done_notes=self._done_notes,
            resent_events=ResentEvents(self._engine, self.subscription, self._skipped_events.ledgers),
            reset_limits=self._reset_limits,
            buffer=self.buffer,
            database_watch=self._database_watch,
        )

    def _make_rebalances(self, restart_positions: dict[TopicPartition, OffsetAndMetadata]) -> Rebalances:
        """Return the part that takes over partitions, and hands them on."""
        return Rebalances(
            self.subscription,
            name=self.name,
            consumer=self.consumer,
            reader=self.reader,
            executor=self.executor,
            counts=self.counts,
            requested_records=self._requested_records,
            send_memory=self.send_memory,
            commits=self.commits,
            done_notes=self._done_notes,
            reset_limits=self._reset_limits,
            finished_retries=self._finished_retries,
            deleted_topics=self._deleted_topics,
            group_start=self._group_start,
            restart_positions=restart_positions,
        )

    def _make_health(self, clock: Clock) -> SubscriptionHealth:
        """Return the part that describes the subscription for `app.health()`."""
        return SubscriptionHealth(
            self.subscription,
            consumer=self.consumer,
            clock=clock,
            executor=self.executor,
            counts=self.counts,
            outages=self.outages,
            schema_waits=self._schema_waits,
            group_start=self._group_start,
        )

    def _make_due_steps(self, transactions: MemberTransactions) -> DueSteps:
        """Return the part that lists what should advance, so that a stall is noticed."""
        return DueSteps(
            self.subscription,
            consumer=self.consumer,
            executor=self.executor,
            commits=self.commits,
            transactions=transactions,
            read_limits=self._read_limits,
            deleted_topics=self._deleted_topics,
            group_start=self._group_start,
        )


def _make_consumer(subscription: Subscription, instance: RunningInstance, app_settings: Mapping[str, Any]) -> Consumer:
    """Return a consumer for the subscription's group that commits nothing by itself."""
    settings = {**app_settings, **subscription.settings}
    consumer = Consumer(
        storage=instance.connection,
        group_id=subscription.group,
        enable_auto_commit=False,
        undecodable="skip" if subscription.undecodable_policy == "skip" else "raise",  # for broken batches
        **settings,
    )
    consumer._label = build_own_label(instance.service_name, format_function_names(subscription.functions.values()))
    consumer.commits.restarts_after_truncation = True  # a truncated partition is lost and assigned anew
    # Retry topics are mostly idle. `uniform` would count their partitions as work; `range` divides each topic.
    if any(subscription.has_work_in(name) for name in instance.connection.engine.topics.all()):
        consumer._default_assignor = "range"
    return consumer
