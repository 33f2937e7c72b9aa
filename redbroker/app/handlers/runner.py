"""Runs one subscription: reads its topic and retry topics as a member of the group, and commits what is done.

Consumer.getmany ──► not due yet: pause the partition until then
                └──► Executor: in order per partition or key ──► RecordProcessor, or BatchProcessor ──► done
committed: per partition, the offset of the first record that is not done, and a note of later ones that are

If a failover truncates a log or loses a commit, the member loses that partition and gets it again. So it forgets all
offsets that it remembers, and starts as a new member would: at the stored commit, or at the truncation if that is
earlier.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from redbroker.app.calls.chain import Chain
from redbroker.app.calls.failures import Failures
from redbroker.app.calls.handler import Handler
from redbroker.app.calls.hooks import Hook
from redbroker.app.calls.labels import build_own_label, format_function_names
from redbroker.app.calls.outage_reporter import OutageReporter
from redbroker.app.calls.outage_watch import OutageWatch
from redbroker.app.calls.probes import Probes
from redbroker.app.calls.runner import Runner
from redbroker.app.handlers.call.batch_processor import BatchProcessor
from redbroker.app.handlers.call.processor import RecordProcessor
from redbroker.app.handlers.call.record_outages import RecordOutages
from redbroker.app.handlers.commit.commits import SubscriptionCommits
from redbroker.app.handlers.commit.done_notes import DoneNotes
from redbroker.app.handlers.commit.finished_retries import FinishedRetries
from redbroker.app.handlers.commit.reset_limits import ResetLimits
from redbroker.app.handlers.commit.skipped_events import SkippedEvents
from redbroker.app.handlers.deleted_topics import DeletedTopics
from redbroker.app.handlers.due_times import DueTimes
from redbroker.app.handlers.key_reporter import KeyReporter
from redbroker.app.handlers.order.backlog import NO_OFFSET
from redbroker.app.handlers.order.executor import Executor
from redbroker.app.handlers.order.key_guard import KeyGuard
from redbroker.app.handlers.order.partition_work import Limits
from redbroker.app.handlers.order.record_loader import LEFT_IN_LOG, RecordLoader
from redbroker.app.handlers.read_limits import AHEAD_RECORDS_MAX, ReadLimits
from redbroker.app.handlers.start.group_start import GroupStart
from redbroker.app.handlers.subscription import Subscription
from redbroker.app.retries import UNLIMITED_ATTEMPTS, USUAL_ATTEMPTS_MAX
from redbroker.app.sending.result_buffer import ResultBuffer
from redbroker.app.sending.sender import RunningInstance, Sender
from redbroker.app.values.schema_waits import CURRENT_WAITS, SchemaWaits
from redbroker.base.errors import KafkaError
from redbroker.base.progress import STALLED_S, DueStep, RerunCause
from redbroker.base.retry_topics import build_retry_pattern
from redbroker.base.troubles import Owner
from redbroker.base.types import TopicPartition, format_record_position
from redbroker.client.consumer.config import RebalanceListener
from redbroker.client.consumer.consumer import Consumer
from redbroker.client.consumer.health import measure_oldest_s
from redbroker.client.consumer.transactions import PARTITION_LOST_ERRORS, MemberTransactions
from redbroker.client.errors import BrokenBatchError
from redbroker.client.failure_headers import parse_history
from redbroker.client.types import ConsumerRecord, OffsetAndMetadata
from redbroker.engine.reports.outage_reports import ReportedOutage
from redbroker.engine.reports.service_reports import Flow

log = logging.getLogger(__name__)

LONG_CALL_S = 60.0
"""After so long, a call is on the list of problems, as `info`."""
STUCK_AFTER_S = 300.0
"""The default of `stuck_after_s`."""
COMMIT_S = 0.2
"""Time between commits."""
IDLE_COMMIT_S = 5.0
"""How often an idle subscription looks for something to commit, although nothing has arrived."""
GATHER_S = 0.05
"""With `exactly_once`, a commit waits up to so long while handlers finish without a pause."""
CONCURRENCY = 16
"""Default of `concurrency`, unless `parallel_by_key` is larger."""
IN_FLIGHT = 50
"""Records in flight at which a partition is paused, or two per parallel handler, or two batches, if that is more."""
POLL_MS = 1_000
LAST_COMMIT_MS = 5_000
"""Timeout of the last commit at a stop. If it fails, the records are handled again."""


def _writes_notes(subscription: Subscription) -> bool:
    """Return whether the commits of a subscription have notes of the records that are done behind one that waits."""
    # With `exactly_once`, all results of a batch belong to its last record. A note could name only some of its records.
    return not (subscription.options["exactly_once"] and subscription.batch)


class SubscriptionRunner(Runner, RebalanceListener):
    """Runs a subscription until it is cancelled or fails.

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
        self._connection = instance.connection
        self._clock = sender.clock
        self._restart_positions = restart_positions
        self._handler_names = format_function_names(subscription.functions.values())
        engine = instance.connection.engine
        producer = instance.producer
        if annotation_problem := subscription.check_handler():
            log.error("Group %r of %s: %s", subscription.group, subscription.topic.name, annotation_problem)

        troubles = self._connection._troubles
        owner = Owner(subscription.group, subscription.topic.name)
        self.failed_work: Failures = Failures(owner, troubles, self._clock.now_s)

        # Reading.
        self.consumer = self._make_consumer(settings, instance.service_name)
        super().__init__(self.consumer)
        self._loader = RecordLoader(self._connection, owner)
        self._due_times = DueTimes(self.consumer, subscription.options["retry"], self._clock)
        self._poll_records_max = max(self.consumer.config.max_poll_records, subscription.batch or 1)

        # Committing.
        self._transactions = MemberTransactions(self.consumer.config, self.consumer.commits, producer)
        self._reset_limits = ResetLimits(engine, self.consumer, subscription.topic.name, self._is_commit_held)
        self._skipped_events = SkippedEvents(engine, self.consumer, subscription, self._reset_limits)
        self._done_notes = DoneNotes(
            subscription.group,
            self.consumer,
            engine.done_journals,
            self._skipped_events,
            self._connection._bookkeeping,
            writes=_writes_notes(subscription),
        )
        self.buffer = self._make_buffer(sender, producer.config.buffer_bytes)
        """The results that wait for a transaction, with `exactly_once`."""
        self._read_limits = ReadLimits(troubles, owner, self._done_notes, self._skipped_events, self.buffer)
        self.commits = self._make_commits(redelivery_lock)

        # Calling the handler.
        self._chain = self._make_chain(instance, hooks)
        self.counts = self._chain.counts
        self.threads = self._chain.threads
        self._outage_reporter = OutageReporter(
            engine, subscription.group, get_member_id=self._get_member_id, list_outages=self._list_outages
        )
        self.outages = OutageWatch(
            self.name,
            self._clock,
            create_probes(),
            on_change=self._outage_reporter.wake,
            on_due=self._wake_suspects,
            troubles=troubles,
            owner=owner,
        )
        self.executor = self._make_executor(sender)
        self.processor = self._make_processor(sender, is_idempotent=producer.config.enable_idempotence)

        # Work in the background.
        self._key_reporter = KeyReporter(
            engine, subscription, self.consumer, self.executor, self.processor.outages, self.give_up
        )
        self._finished_retries = FinishedRetries(engine, self.consumer, subscription)
        self._deleted_topics = DeletedTopics(
            self.name, subscription.topic.name, engine.topics, self.consumer, self._find_unfinished_offset
        )
        self._group_start = GroupStart(subscription, self._connection, self.consumer, self._clock)

        # What changes while it runs.
        self.postponed: dict[TopicPartition, asyncio.Task[None]] = {}
        """Partitions of retry topics whose next record is not due, with the task that resumes them."""
        self._discarded_partitions: set[TopicPartition] = set()
        """Partitions that were postponed or revoked since the last poll. Their polled records are skipped."""
        self._idle_partitions: set[TopicPartition] = set()
        """Assigned partitions of which the executor has not got a record yet."""
        self._polled_records: list[ConsumerRecord] = []
        self._polling = False  # during a poll, all records of earlier polls have reached the executor
        self._repeated_count = 0
        self._run_task: asyncio.Task[Any] | None = None
        self._schema_waits = SchemaWaits()

    def _make_consumer(self, app_settings: Mapping[str, Any], service_name: str) -> Consumer:
        """Return a consumer for the subscription's group that commits nothing by itself."""
        subscription = self.subscription
        settings = {"auto_offset_reset": "earliest", **app_settings, **subscription.settings}
        consumer = Consumer(
            storage=self._connection,
            group_id=subscription.group,
            enable_auto_commit=False,
            undecodable="skip" if subscription.undecodable_policy == "skip" else "raise",  # for broken batches
            **settings,
        )
        consumer._label = build_own_label(service_name, self._handler_names)
        consumer.commits.restarts_after_truncation = True
        # Retry topics are mostly idle. `uniform` would count their partitions as work; `range` divides each topic.
        if any(subscription.has_work_in(name) for name in self._connection.engine.topics.all()):
            consumer._default_assignor = "range"
        return consumer

    def _make_buffer(self, sender: Sender, buffer_bytes: int) -> ResultBuffer | None:
        """Return the buffer for results that wait for a transaction, or None without `exactly_once`."""
        if not self.subscription.options["exactly_once"]:
            return None
        return ResultBuffer(
            sender,
            self.consumer,
            self._transactions,
            buffer_bytes,
            was_ahead=self._done_notes.was_ahead,
            is_held=self._done_notes.is_held,  # such results must not stop the polls of all partitions
        )

    def _make_commits(self, redelivery_lock: asyncio.Lock) -> SubscriptionCommits:
        """Return the part that commits offsets, and counts deliveries."""
        subscription = self.subscription
        is_ahead_without_notes = subscription.options["retry"].keep_order and not _writes_notes(subscription)
        return SubscriptionCommits(
            self.consumer,
            self._committable_offsets,
            redelivery_lock,
            counts_deliveries=subscription.dlq is not None,
            fast_recovery=subscription.options["fast_recovery"],
            buffer=self.buffer,
            batch=subscription.batch or 1,
            ahead_records=AHEAD_RECORDS_MAX if is_ahead_without_notes else 0,
            restart_positions=self._restart_positions,
            skipped_events=self._skipped_events,
            done_notes=self._done_notes,
        )

    def _make_chain(self, instance: RunningInstance, hooks: Sequence[Hook]) -> Chain:
        """Return the part that calls the handler, with the app's hooks around it."""
        return Chain(
            topic=self.subscription.topic.name,
            group=self.subscription.group,
            clock=self._clock,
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
            batch_has_gaps=self.buffer is None,  # the results of a batch are stored together
            keeps_order=subscription.options["retry"].keep_order,
        )
        return Executor(
            self._handle,
            limits,
            watch=self.outages,
            clock=self._clock,
            last_lone_offset=self.commits.last_unfinished_offset,
            find_function=self._find_handler,
            orders_all_keys=self._orders_all_keys,
            on_full_change=self._pause_or_resume,
            on_wait=self._report_waits,
            on_last_call=lambda: sender.stop_gathering(subscription.options["to"]),
        )

    def _make_processor(self, sender: Sender, *, is_idempotent: bool) -> RecordProcessor:
        """Return the part that handles one record or batch, and decides what happens if that fails."""
        subscription = self.subscription
        # Without idempotence, a repeated request could change the order of results that are sent concurrently.
        processor_class = RecordProcessor if subscription.batch is None else BatchProcessor
        return processor_class(
            subscription,
            self.consumer,
            commits=self.commits,
            sender=sender,
            chain=self._chain,
            buffer=self.buffer,
            outages=RecordOutages(subscription, self.outages, is_trial=self.executor.is_trial),
            failures=self.failed_work,
            key_guard=KeyGuard(subscription.topic.name, self.executor.list_running),
            start_next_handler=self.executor.release if is_idempotent else None,
            restart_call_timer=self.executor.restart_call_timer,
            find_failed_before=self._find_failed_before,
        )

    # --- what the parts ask --------------------------------------------------------------------------------------

    def _get_member_id(self) -> str | None:
        membership = self.consumer.membership
        return membership.member_id if membership else None

    def _is_commit_held(self, partition: TopicPartition) -> bool:
        return self._done_notes.is_ahead(partition)

    def _wake_suspects(self, keys: list[Hashable]) -> None:
        self.executor.wake_suspects(keys)

    def _find_handler(self, record: ConsumerRecord) -> Handler | None:
        return self.processor.find_handler(record)

    def _orders_all_keys(self, partition: TopicPartition) -> bool:
        """Return whether a partition keeps its order in an outage. Only a topic with one has an order of all events."""
        if partition.topic != self.subscription.topic.name or not self.subscription.has_dependent_keys:
            return False
        topic = self._connection.engine.topics.get(partition.topic)
        return topic is not None and topic.partitions == 1

    def _find_failed_before(self, record: ConsumerRecord) -> int | None:
        """Return the offset of a waiting record that keeps each commit from covering this one, or None."""
        if self.buffer is not None:  # then a dead letter is stored together with its commit
            return None
        is_held = self._done_notes.is_held(TopicPartition(record.topic, record.partition), record.offset)
        return self.executor.find_failed_before(record) if is_held else None

    def _handle(self, records: list[ConsumerRecord]) -> Coroutine[Any, Any, None]:
        """Return the work of one call, for the executor."""
        for record in records:
            if record.value is LEFT_IN_LOG:
                return self._load_and_handle(records)
        if isinstance(self.processor, BatchProcessor):
            return self.processor.process_batch(records)
        return self.processor.process(records[0])

    async def _load_and_handle(self, records: list[ConsumerRecord]) -> None:
        if loaded := await self._loader.load(records):
            self.executor.begin_again()
            await self._handle(loaded)

    def give_up(self, partition: TopicPartition, offset: int) -> bool:
        """Let a waiting record run once more, and become a dead letter if that fails. Return whether it will."""
        if self.subscription.dlq is None or not self.executor.run_soon(partition, offset):
            return False
        self.processor.outages.given_up.setdefault(partition, set()).add(offset)
        return True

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
        consumer_health = self.consumer.health()
        counts = self.counts
        # A handler that waits for the schema registry is not stuck: a restart would not help.
        busy_s = min(self.executor.oldest_s, self._schema_waits.seconds_since_long_wait)
        is_stuck = busy_s > self.subscription.stuck_after_s
        waiting_s = measure_oldest_s(self.executor.list_first_waiting(), self._clock.now_ms())
        outage = self.outages.health()
        if outage is not None:  # the lag leaves out the records in flight, which can be all that wait
            outage = {**outage, "unfinished_records": consumer_health.lag_records + self.executor.in_flight}
        return {
            "topic": self.subscription.topic.name,
            "group": self.subscription.group,
            "state": "stuck" if is_stuck else consumer_health.state,
            "lag_records": consumer_health.lag_records,
            "lag_s": max(consumer_health.lag_s, waiting_s),
            "partitions": len(consumer_health.assignment),
            "in_flight": self.executor.in_flight,
            "held_back": self.executor.held_back,
            "waiting_key_s": self._measure_key_wait_s(),
            "oldest_s": self.executor.oldest_s,
            "handled": counts.handled,
            "retried": counts.retried,
            "dead": counts.dead,
            "skipped": counts.skipped + sum(self.consumer.skipped().values()),
            "unhandled": counts.unhandled,
            "inbox_skipped": counts.inbox_skipped,
            "outage": outage,
            "outages": self.outages.count,
            **self._group_start.describe_wait(),
        }

    def _measure_key_wait_s(self) -> float:
        """Return how long the oldest failed record has held up its key; 0 if none does."""
        keys = self.executor.list_waiting(limit=1)
        return max(0, self._clock.now_ms() - keys[0].since_ms) / 1000 if keys else 0.0

    def _report_waits(self) -> None:
        """Let operators know soon that a key has begun or ended to wait."""
        self._key_reporter.wake()
        if self.executor.is_blocked:
            self._outage_reporter.wake()

    def _list_outages(self) -> list[ReportedOutage]:
        """Return the outages that records wait for, for operators."""
        outages = self.outages.list_reports(self.processor.name_handlers)
        return [outage._replace(holds_partition=self.executor.is_blocked) for outage in outages]

    def list_due_steps(self) -> list[DueStep]:
        """Return the due steps of the consumer, the commits of finished records, and the records that are not done."""
        consumer = self.consumer
        done_offsets = self.executor.committable()
        due_steps = consumer._list_due_steps() + self._deleted_topics.list_due_steps()
        due_steps += self._group_start.list_due_steps()
        for due in consumer.commits.list_due_steps(done_offsets):
            due_steps.append(due._replace(reason=self._transactions.find_delay_reason() or due.reason))
        if self.executor.is_idle and not self.executor.held_back:
            return due_steps
        limit_s = max(STALLED_S, self.subscription.stuck_after_s)
        # A record that waits for its batch or its retry does not hang. A raised limit says that calls may be long.
        may_hang = self.executor.oldest_s >= LONG_CALL_S and limit_s <= STUCK_AFTER_S
        listed_s = LONG_CALL_S if may_hang else math.inf
        waiting_partitions = self.executor.outage_partitions  # their outage is reported instead
        if self.subscription.options["retry"].attempts > USUAL_ATTEMPTS_MAX:  # and so are keys that wait for a fix
            waiting_partitions |= self.executor.get_held_backlogs().keys() - self._read_limits.reached
        for partition, owned in self.commits.partitions.items():
            done_offset = max(owned.offset, done_offsets.get(partition, 0))
            if done_offset < consumer.polled_to(partition) and partition not in waiting_partitions:
                reason = f"the record at offset {done_offset} is not done"
                due_steps.append(DueStep("handle", str(partition), done_offset, reason, limit_s, listed_s=listed_s))
        return due_steps

    def _find_unfinished_offset(self, partition: TopicPartition) -> int:
        """Return the offset of the first record of an assigned partition that is not done."""
        owned = self.commits.partitions.get(partition)
        done_offsets = self.executor.committable()
        if owned is None or partition in self._idle_partitions:
            return self.consumer.polled_to(partition)
        if partition in done_offsets and self.executor.all_done(partition):
            return self.consumer.polled_to(partition)
        return max(owned.offset, done_offsets.get(partition, 0))

    def count_reruns(self) -> Counter[RerunCause]:
        """Return how often records may be handled twice, by cause."""
        reruns = self.consumer.commits.reruns.copy()
        reruns["interrupted"] = self.counts.interrupted + self._repeated_count
        return reruns

    @property
    def retrying_s(self) -> float:
        """How long ago the oldest record that is retried in memory has first failed; 0 if there is none."""
        retried = [key for key in self.executor.list_waiting(limit=1) if key.attempts]
        if not retried or self.subscription.options["retry"].attempts == UNLIMITED_ATTEMPTS:  # it stops nothing
            return 0.0
        return (self._clock.now_ms() - retried[0].since_ms) / 1000

    # --- for tests without a server ------------------------------------------------------------------------------

    def get_activity_marker(self) -> object:
        """Return a value that changes whenever a record begins or ends. Raises what has stopped the executor."""
        if self.executor.failure is not None:
            raise self.executor.failure
        return replace(self.counts), self.executor.in_flight, bool(self.commits.starting)

    async def has_started_all(self) -> bool:
        """Return whether the executor has received all records that are due."""
        for name in self.subscription.topics:
            topic = self._connection.engine.topics.get(name)
            assert topic is not None
            partitions = {TopicPartition(name, index) for index in range(topic.partitions)} - set(self.postponed)
            if not partitions <= self.consumer.assignment():
                return False
            partitions -= self.executor.get_held_backlogs().keys() & self.executor.full_partitions
            if not partitions:
                continue
            end_offsets = await self.consumer.end_offsets(*partitions)
            for partition, end_offset in end_offsets.items():
                if end_offset > await self.consumer.position(partition):
                    return False
        return not self.commits.starting

    async def is_settled(self) -> bool:
        """Return whether all records that are due are handled, and their results are stored."""
        if not await self.has_started_all():
            return False
        has_unstored_results = self.buffer is not None and self.buffer.nbytes > 0
        return self.executor.is_idle and not has_unstored_results

    # --- reading and committing ----------------------------------------------------------------------------------

    async def run(self) -> None:
        """Handle records until this task is cancelled. Raises the error that stops the subscription."""
        self._run_task = asyncio.current_task()
        CURRENT_WAITS.set(self._schema_waits)
        async with self._group_start.prepare():
            await super().run()

    def _start_tasks(self) -> list[asyncio.Task[None]]:
        """Subscribe, and start the tasks that read, commit, delete finished retries, and watch for problems."""
        topic = self.subscription.topic.name
        group = self.subscription.group
        self.consumer._fetcher.reset_exceptions = self._reset_limits
        self.consumer.subscribe([topic], pattern=build_retry_pattern(topic, group), listener=self)
        loops = (
            self._read_records(),
            self._commit_regularly(),
            self.executor.wait_for_failure(),
            self._finished_retries.run(),
            self._deleted_topics.run(),
            self._outage_reporter.run(),
            self._key_reporter.run(),
            *self._group_start.list_watches(),
        )
        return [self._supervisor.start(loop) for loop in loops]

    async def _drain(self) -> None:
        """Stop reading, let running handlers finish within `drain_s`, commit, and delete finished retries."""
        await self._supervisor.stop()
        with self._warn_of_interrupted():
            offsets = await self.executor.close(self.subscription.drain_s)
        self._chain.close()
        await self.outages.close()
        self._read_limits.update({})
        if self._supervisor.failure is not None and self.consumer.config.auto_offset_reset != "earliest":
            # A partition without a commit would begin at its end next time, and skip the records that have failed.
            offsets = self.commits.start_offsets(self._find_unread_offsets()) | offsets
            for partition, offset in offsets.items():
                leader_epoch = self.consumer.commits.get_leader_epoch(partition)
                self._restart_positions[partition] = OffsetAndMetadata(offset, leader_epoch=leader_epoch)
        try:
            await self.commits.commit(offsets, LAST_COMMIT_MS, closing=self.consumer.assignment())
        except KafkaError as error:
            log.warning("%s: the last commit has failed, so records may be handled again: %s", self.name, error)
        else:
            self._warn_of_repeats(self.consumer.assignment())
            with contextlib.suppress(KafkaError, TimeoutError):
                async with asyncio.timeout(LAST_COMMIT_MS / 1000):
                    await self._finished_retries.delete()
        await self.commits.report_lost_commits(self.consumer.assignment())
        if self.buffer is not None:
            await self.buffer.close()

    @contextlib.contextmanager
    def _warn_of_interrupted(self) -> Iterator[None]:
        """Log how many calls of the handler were cancelled during the block, if any."""
        earlier_count = self.counts.interrupted
        yield
        if count := self.counts.interrupted - earlier_count:
            log.warning("%s: running calls were cancelled (%d). Their records are handled again.", self.name, count)

    def _warn_of_repeats(self, partitions: Iterable[TopicPartition]) -> None:
        """Log the partitions whose last commit does not note all that is done behind a waiting record."""
        for partition in partitions:
            if (offset := self._done_notes.find_repeated_offset(partition)) is not None:
                self._repeated_count += 1
                position = format_record_position(*partition, offset)
                log.warning("%s waits. The next owner of the partition handles records after it again.", position)

    def _find_unread_offsets(self) -> dict[TopicPartition, int]:
        """Return for each partition its first offset in the last poll, or else the offset where polling continues."""
        offsets = {partition: self.consumer.polled_to(partition) for partition in self.consumer.assignment()}
        for record in reversed(self._polled_records):  # so the first record of a partition is written last
            offsets[TopicPartition(record.topic, record.partition)] = record.offset
        return offsets

    async def _read_records(self) -> None:
        """Poll records and submit them to the executor, until cancelled."""
        while True:
            try:
                records = await self._poll()
            except BrokenBatchError as broken:
                self._discarded_partitions.clear()
                await self._submit_broken(broken)
                continue
            self._polled_records = records
            self._discarded_partitions.clear()
            if self.buffer is not None:
                await self.buffer.wait_for_space()
            for record in records:
                await self._submit(record)
            self._apply_read_limits()
            for partition in self._idle_partitions - self.commits.partitions.keys():
                if self._lacks_reset_limit(partition) or self._has_passed_only_markers(partition):
                    await self.commits.start(partition, self.consumer.polled_to(partition))
                    self.consumer._fetcher.arrived.set()  # ends the idle wait for the next commit

    def _apply_read_limits(self) -> None:
        """Stop reading the partitions in which too much waits, and free what was read again for the others."""
        backlogs = self.executor.get_held_backlogs()
        self._loader.keep_only(backlogs)
        if backlogs or self._read_limits.reached:
            self._read_limits.update(backlogs)
            self.executor.limit_reading(self._read_limits.reached)

    def _lacks_reset_limit(self, partition: TopicPartition) -> bool:
        """Return whether a partition without records for the handler needs a commit that stores a `ResetLimit`."""
        is_idle = partition in self._idle_partitions and self.consumer.at_end(partition)
        return is_idle and self._reset_limits.is_unstored(partition)

    def _has_passed_only_markers(self, partition: TopicPartition) -> bool:
        """Return whether polls have moved past the commit of a partition without a record for the handler.

        Without a new commit, Kafka's tools would show these transaction markers as lag until the next record.
        """
        commits = self.consumer.commits
        if partition not in self._idle_partitions or not commits.has_commit(partition):
            return False
        if commits.apply_resets(partition, NO_OFFSET) != NO_OFFSET:  # the next commit stores that position anyway
            return False
        return bool(commits.list_due_steps({partition: self.consumer.polled_to(partition)}))

    async def _poll(self) -> list[ConsumerRecord]:
        """Return the next records, or none after `POLL_MS`. `_polling` is True meanwhile."""
        self._polling = True
        try:
            return await self.consumer.getmany(self._poll_records_max, POLL_MS)
        finally:
            self._polling = False

    def _committable_offsets(self) -> dict[TopicPartition, int]:
        """Return the offset to commit for each partition.

        If all polled records of a partition are done, the offset also covers the transaction markers after them.
        """
        offsets = self.executor.committable()
        # Only during a poll is it certain that no polled record is still on its way to the executor.
        if self._polling:
            for partition, offset in offsets.items():
                if self.executor.all_done(partition):
                    offsets[partition] = max(offset, self.consumer.polled_to(partition))
            for partition in self._idle_partitions & self.commits.partitions.keys():
                offsets[partition] = self.consumer.polled_to(partition)
        return offsets

    async def _submit(self, record: ConsumerRecord) -> None:
        """Give a polled record to the executor. Postpone a retry that is not due yet."""
        partition = TopicPartition(record.topic, record.partition)
        if partition in self._discarded_partitions:
            return
        if record.topic != self.subscription.topic.name:
            history = parse_history(record)
            due_ms = self._due_times.compute_ms(partition, record, history)
            if due_ms > self._clock.now_ms() and not self.processor.is_of_another_group(history):
                await self._postpone(partition, record.offset, due_ms)
                return
        await self._execute(partition, record, end_offset=record.offset + 1)

    async def _submit_broken(self, broken: BrokenBatchError) -> None:
        """Submit a batch that cannot be decoded as one record, to which the processor applies `undecodable`."""
        partition = broken.partition
        record = ConsumerRecord(
            partition.topic, partition.partition, offset=broken.first, timestamp_ms=-1, key=None, value=broken
        )
        await self._seek(partition, broken.end)
        await self._execute(partition, record, end_offset=broken.end)

    async def _execute(self, partition: TopicPartition, record: ConsumerRecord, end_offset: int) -> None:
        """Submit a record that ends before `end_offset` to the executor, unless an earlier member has done it."""
        self._idle_partitions.discard(partition)
        if partition not in self.commits.partitions:
            await self.commits.start(partition, record.offset)
            if partition in self._discarded_partitions:  # revoked meanwhile
                return
        if record.topic != self.subscription.topic.name:
            record = await self._skipped_events.screen(record)
            if partition in self._discarded_partitions:
                return
        if partition not in self.executor.partitions:
            self._done_notes.begin(partition, record.offset, self.executor.add_partition(partition))
        if partition in self._done_notes.catching_up:
            is_done = await self._done_notes.pass_over(partition, record, end_offset)
            if is_done or partition in self._discarded_partitions:
                return
        key = record.key or self.processor.outages.choose_key(record)  # saves a call for most records
        self.executor.submit(partition, key, record, end_offset)

    async def _postpone(self, partition: TopicPartition, offset: int, due_ms: int) -> None:
        """Pause a retry topic's partition until the record at `offset` is due."""
        left_s = (due_ms - self._clock.now_ms()) / 1000
        self._discarded_partitions.add(partition)
        self.consumer.pause(partition)
        await self._seek(partition, offset)

        async def resume_when_due() -> None:
            # The timeout ends the sleep if the wall clock is set back. The record is then polled and checked again.
            with contextlib.suppress(TimeoutError):
                async with self._clock.timeout(left_s + 1):
                    await self._clock.sleep_until(due_ms)
            self.postponed.pop(partition, None)
            self._resume(partition)

        self.postponed[partition] = self._supervisor.start(resume_when_due())

    async def _seek(self, partition: TopicPartition, offset: int) -> None:
        """Continue at an offset that was fetched, and keep the leader epoch with which a truncation is detected."""
        leader_epoch = self.consumer.commits.get_leader_epoch(partition)
        await self.consumer.seek(partition, offset, leader_epoch=leader_epoch)

    def _pause_or_resume(self, partition: TopicPartition) -> None:
        if partition not in self.executor.full_partitions:
            self._resume(partition)
        elif partition in self.consumer.assignment():
            self.consumer.pause(partition, keep=True)  # keeps the records that are fetched already

    def _resume(self, partition: TopicPartition) -> None:
        """Resume a partition, unless its next record is not due or it has too many records in flight."""
        if (
            partition in self.consumer.assignment()
            and partition not in self.postponed
            and partition not in self.executor.full_partitions
        ):
            self.consumer.resume(partition)

    async def _commit_regularly(self) -> None:
        """Commit what is done, until cancelled. Repeat a failed commit, unless its results can never be stored."""
        while True:
            await self._wait_for_next_commit()
            try:
                await self.commits.commit(self._committable_offsets())
            except KafkaError as error:
                is_permanent = not error.retriable and error.code not in PARTITION_LOST_ERRORS
                if self.buffer is not None and is_permanent:
                    raise  # with `exactly_once`, the transaction has a result that can never be stored
                level = logging.DEBUG if error.retriable else logging.INFO  # if it lasts, it is a stall
                log.log(
                    level,
                    "Group %r: a commit failed and is repeated in %s s: %s",
                    self.subscription.group,
                    COMMIT_S,
                    error,
                )

    async def _wait_for_next_commit(self) -> None:
        """Wait until the next commit is due: usually for `COMMIT_S`.

        With `exactly_once`, consumers see results only after a commit. So the wait ends as soon as a handler has
        finished, plus up to `GATHER_S` while more handlers keep finishing, so that they share one transaction.

        An idle subscription first waits for its fetcher, because a timer every `COMMIT_S` would be most of its cost.
        """
        if self._is_idle():
            try:
                async with asyncio.timeout(IDLE_COMMIT_S):
                    await self.consumer._fetcher.arrived.wait()
            except TimeoutError:
                return
        if self.buffer is None:
            await asyncio.sleep(COMMIT_S)
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(COMMIT_S):
                await self.buffer.finished.wait()
        deadline_s = time.monotonic() + GATHER_S
        while self.buffer.finished.is_set() and time.monotonic() < deadline_s:
            self.buffer.finished.clear()
            await asyncio.sleep(0)  # lets the record count as done
            await asyncio.sleep(0)  # lets the next one run

    def _is_idle(self) -> bool:
        """Return whether all is done and committed, so that only new records, positions or partitions need a commit."""
        is_waiting_for_records = self._polling and not self.consumer._fetcher.arrived.is_set()
        if not is_waiting_for_records:
            return False
        if self.buffer is not None and self.buffer.finished.is_set():
            return False
        offsets = self._committable_offsets()
        for partition in self.consumer.assignment() - self._idle_partitions:
            if partition not in offsets or not self.executor.all_done(partition):
                return False
        return not self.commits.has_changes(offsets)

    # --- rebalances ----------------------------------------------------------------------------------------------

    async def on_assigned(self, partitions: Iterable[TopicPartition]) -> None:
        """Forget earlier state of these partitions, and say where they begin if the group has no committed offset.

        That is where the last run has stopped, if there was one. Retry topics begin at their start, even if
        `auto_offset_reset` is `latest`: no retry may be skipped.
        """
        self.commits.forget(partitions)
        self.commits.has_logged_recovery = False
        self._idle_partitions.update(partitions)
        self._group_start.note_assigned(partitions)
        self._reset_limits.note_assigned(partitions)
        self._deleted_topics.add({partition.topic for partition in partitions})
        if self.consumer.config.auto_offset_reset != "earliest":
            for partition in self._restart_positions.keys() & partitions:
                start = self._restart_positions[partition]
                self.consumer.default_to_offset(partition, start.offset, leader_epoch=start.leader_epoch)
        retry_partitions = [partition for partition in partitions if partition.topic != self.subscription.topic.name]
        if retry_partitions:
            self.consumer.default_to_beginning(*retry_partitions)

    async def on_revoked(self, partitions: Iterable[TopicPartition]) -> None:
        """Start no more handlers, let running ones finish within `drain_s`, and commit."""
        revoked = list(partitions)
        offsets = await self._stop_partitions(revoked, self.subscription.drain_s)
        try:
            await self.commits.commit(offsets, closing=revoked)
        except KafkaError as error:
            if error.code not in PARTITION_LOST_ERRORS:
                raise
            log.warning("%s: the last commit has failed, so records may be handled again: %s", self.name, error)
        else:
            self._warn_of_repeats(revoked)
            await self._deleted_topics.check_revoked(revoked)
        finally:
            self.commits.forget(revoked)

    async def on_lost(self, partitions: Iterable[TopicPartition]) -> None:
        """Cancel the handlers of these partitions, and commit nothing: another member owns them already."""
        lost = list(partitions)
        await self._stop_partitions(lost, drain_s=0)
        self.commits.forget(lost)
        await self.commits.report_lost_commits(lost)

    async def _stop_partitions(self, partitions: list[TopicPartition], drain_s: float) -> dict[TopicPartition, int]:
        """Drop the records that wait, give running handlers `drain_s` to finish, and return the offsets to commit."""
        self._discarded_partitions.update(partitions)
        self._idle_partitions.difference_update(partitions)
        for partition in partitions:
            self._due_times.forget(partition)
            if task := self.postponed.pop(partition, None):
                task.cancel()
        with self._warn_of_interrupted():
            offsets = await self.executor.remove(partitions, drain_s)
        self._loader.keep_only(self.executor.get_held_backlogs())
        for partition in partitions:
            self.processor.outages.given_up.pop(partition, None)
        return offsets

    def _is_cancelled(self) -> bool:
        """Return whether the app has cancelled the current task: its partition is gone, or the subscription stops."""
        task = asyncio.current_task()
        if task is not None and self.executor.has_cancelled(task):
            return True
        return self._run_task is not None and self._run_task.cancelling() > 0
