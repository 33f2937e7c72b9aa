"""Runs one subscription: reads its topic and retry topics as a member of the group, and commits what is done.

Consumer.getmany ──► not due yet: pause the partition until then
                └──► KeyedExecutor: in order per partition or key ──► RecordProcessor ──► done
With `batch`, BatchExecutor and BatchProcessor have their places.
committed: per partition, the offset of the first record that is not done

If a failover truncates a log, the member loses that partition and gets it again. So it forgets all offsets that it
remembers, and starts as a new member would: at the stored commit, or at the truncation if that is earlier.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from redbroker.app.calls.chain import Chain
from redbroker.app.calls.hooks import Hook
from redbroker.app.calls.runner import Runner
from redbroker.app.handlers.batch_executor import BatchExecutor
from redbroker.app.handlers.batch_processor import BatchProcessor
from redbroker.app.handlers.commits import SubscriptionCommits
from redbroker.app.handlers.finished_retries import FinishedRetries
from redbroker.app.handlers.keyed_executor import KeyedExecutor
from redbroker.app.handlers.processor import RecordProcessor
from redbroker.app.handlers.subscription import Subscription
from redbroker.app.retries import History, history_of
from redbroker.app.sending.result_buffer import ResultBuffer
from redbroker.app.sending.sender import Running, Sender
from redbroker.app.values.schema_waits import WAITS, SchemaWaits
from redbroker.base.earlier_names import logger_name
from redbroker.base.errors import KafkaError
from redbroker.base.retry_topics import retry_pattern
from redbroker.base.timeouts import timeout
from redbroker.base.types import TopicPartition
from redbroker.client.consumer.config import RebalanceListener
from redbroker.client.consumer.consumer import Consumer
from redbroker.client.consumer.transactions import LOST, MemberTransactions
from redbroker.client.errors import BrokenBatchError
from redbroker.client.types import ConsumerRecord, OffsetAndMetadata

log = logging.getLogger(logger_name(__name__))

COMMIT_S = 0.2
"""Time between commits."""
GATHER_S = 0.05
"""With `exactly_once`, a commit waits up to so long while handlers finish without a pause."""
CONCURRENCY = 16
"""Default of `concurrency`, unless `parallel_by_key` is larger."""
IN_FLIGHT = 50
"""Records in flight at which a partition is paused, or two per parallel handler, or two batches, if that is more."""
POLL_MS = 1_000
LAST_COMMIT_MS = 5_000
"""Timeout of the last commit at a stop. If it fails, the records are handled again."""


class SubscriptionRunner(Runner, RebalanceListener):
    """Runs a subscription until it is cancelled or fails.

    settings     of the consumer, from the app; those of the subscription take precedence
    exclusive    shared by the subscriptions of an app: held for a record that earlier members did not finish
    starts       shared with its restarts: where to begin if the group has no committed offset, or has lost it
    """

    def __init__(
        self,
        subscription: Subscription,
        instance: Running,
        sender: Sender,
        settings: Mapping[str, Any],
        exclusive: asyncio.Lock,
        hooks: Sequence[Hook],
        starts: dict[TopicPartition, OffsetAndMetadata],
    ) -> None:
        connection = instance.connection
        producer = instance.producer
        clock = sender.clock
        self.subscription = subscription
        self._connection = connection
        self._clock = clock
        self._starts = starts
        if wrong := subscription.check_handler():
            log.error("Group %r of %s: %s", subscription.group, subscription.topic.name, wrong)
        self.postponed: dict[TopicPartition, asyncio.Task[None]] = {}
        """Partitions of retry topics whose next record is not due, with the task that resumes them."""
        self._read_early: dict[TopicPartition, tuple[int, float]] = {}
        """The end and the time of the last poll that had a retry with a timestamp in the future."""
        self._discard: set[TopicPartition] = set()  # skip their records of the current poll: they are read again
        self.consumer = Consumer(
            storage=connection,
            group_id=subscription.group,
            enable_auto_commit=False,
            undecodable="skip" if subscription.when_undecodable == "skip" else "raise",  # for broken batches
            **{"auto_offset_reset": "earliest", **settings, **subscription.settings},
        )
        self.consumer.commits.restarts_after_truncation = True
        super().__init__(self.consumer)
        self.buffer: ResultBuffer | None = None
        """The results that wait for a transaction, with `exactly_once`."""
        if subscription.exactly_once:
            of_member = MemberTransactions(self.consumer.config, self.consumer.commits, producer)
            self.buffer = ResultBuffer(sender, self.consumer, of_member, producer.config.buffer_bytes)
        parallel = subscription.parallel_by_key
        batch = subscription.batch or 1
        self.commits = SubscriptionCommits(
            self.consumer,
            self._done,
            exclusive,
            counting=subscription.dlq is not None,
            buffer=self.buffer,
            batch=batch,
            starts=starts,
        )
        name = subscription.topic.name
        self._chain = Chain(name, subscription.group, clock, self._is_cancelled, instance.failures, hooks)
        self.processor = (RecordProcessor if subscription.batch is None else BatchProcessor)(
            subscription, self.consumer, self.commits, sender, self._chain, self.buffer
        )
        most = max(IN_FLIGHT, 2 * parallel * batch)
        concurrency = subscription.concurrency or max(CONCURRENCY, parallel)
        self.executor: KeyedExecutor[ConsumerRecord] | BatchExecutor[ConsumerRecord]
        if isinstance(self.processor, BatchProcessor):
            self.executor = BatchExecutor(
                self.processor.process_batch,
                size=batch,
                wait_ms=subscription.batch_wait_ms or 0,
                most=most,
                concurrency=concurrency,
                alone_to=self.commits.delivered_to,
                on_room=self._resume,
                clock=clock,
            )
        else:
            self.executor = KeyedExecutor(
                self.processor.process,
                parallel=parallel,
                most=most,
                concurrency=concurrency,
                sequential_to=self.commits.delivered_to,
                on_room=self._resume,
            )
            if producer.config.enable_idempotence:  # otherwise a retry could change the order
                self.processor.on_result = self.executor.release
        self._poll_records = max(self.consumer.config.max_poll_records, batch)
        self.counts = self._chain.counts
        self.threads = self._chain.threads
        self._polled: list[ConsumerRecord] = []
        self._finished = FinishedRetries(connection.engine, self.consumer, subscription)
        self._task: asyncio.Task[Any] | None = None  # of `run`
        self._waits = SchemaWaits()
        self._polling = False  # all polled records are submitted

    @property
    def failure_message(self) -> str:
        fix = " (to continue after failures of a handler, set dlq)" if self.subscription.dlq is None else ""
        return (
            f"Group {self.subscription.group!r}: the subscription to {self.subscription.topic.name} failed{fix}, and"
            " handles no more records"
        )

    def health(self) -> dict[str, Any]:
        """One entry of `RedBroker.health()["subscriptions"]`."""
        consumer = self.consumer.health()
        counts = self.counts
        stuck = min(self.executor.oldest_s, self._waits.free_s) > self.subscription.stuck_after_s
        return {
            "topic": self.subscription.topic.name,
            "group": self.subscription.group,
            "state": "stuck" if stuck else consumer.state,
            "lag_records": consumer.lag_records,
            "lag_s": consumer.lag_s,
            "partitions": len(consumer.assignment),
            "in_flight": self.executor.in_flight,
            "oldest_s": self.executor.oldest_s,
            "handled": counts.handled,
            "retried": counts.retried,
            "dead": counts.dead,
            "skipped": counts.skipped + sum(self.consumer.skipped().values()),
            "unhandled": counts.unhandled,
        }

    # --- for tests without a server ------------------------------------------------------------------------------

    def activity(self) -> object:
        if self.executor.failure is not None:
            raise self.executor.failure
        return replace(self.counts), self.executor.in_flight, bool(self.commits.starting)

    async def has_started_all(self) -> bool:
        """Whether the executor has received all records that are due."""
        for name in self.subscription.topics:
            topic = self._connection.engine.topics.get(name)
            assert topic is not None
            partitions = {TopicPartition(name, number) for number in range(topic.partitions)} - set(self.postponed)
            if not partitions <= self.consumer.assignment():
                return False
            for partition, end in (await self.consumer.end_offsets(*partitions)).items() if partitions else ():
                if end > await self.consumer.position(partition):
                    return False
        return not self.commits.starting

    async def is_settled(self) -> bool:
        return await self.has_started_all() and self.executor.is_idle and not (self.buffer and self.buffer.nbytes)

    # --- reading and committing ----------------------------------------------------------------------------------

    async def run(self) -> None:
        self._task = asyncio.current_task()
        WAITS.set(self._waits)
        await super().run()

    def _start_tasks(self) -> list[asyncio.Task[None]]:
        topic = self.subscription.topic.name
        group = self.subscription.group
        self.consumer.subscribe([topic], pattern=retry_pattern(topic, group), listener=self)
        steps = self._read(), self._commit_regularly(), self.executor.wait_for_failure(), self._finished.run()
        return [self._supervisor.start(each) for each in steps]

    async def _drain(self) -> None:
        """Let running handlers finish within `drain_s`, and commit."""
        await self._supervisor.stop()
        offsets = await self.executor.close(self.subscription.drain_s) | self.processor.stopped_at
        self._chain.close()
        if self._supervisor.failure is not None and self.consumer.config.auto_offset_reset != "earliest":
            unread = {each: self.consumer.polled_to(each) for each in self.consumer.assignment()}
            unread |= {TopicPartition(each.topic, each.partition): each.offset for each in reversed(self._polled)}
            offsets = self.commits.starts(unread) | offsets  # without a commit, the next member would skip records
            for partition, offset in offsets.items():
                leader_epoch = self.consumer.commits.leader_epoch_of(partition)
                self._starts[partition] = OffsetAndMetadata(offset, leader_epoch=leader_epoch)
        with contextlib.suppress(KafkaError, TimeoutError):
            await self.commits.commit(offsets, LAST_COMMIT_MS, closing=self.consumer.assignment())
            async with timeout(LAST_COMMIT_MS / 1000):
                await self._finished.delete()
        if self.buffer is not None:
            await self.buffer.close()

    async def _read(self) -> None:
        while True:
            try:
                records = self._polled = await self._poll()
            except BrokenBatchError as broken:
                self._discard.clear()
                await self._submit_broken(broken)
                continue
            self._discard.clear()
            if self.buffer is not None:
                await self.buffer.wait_for_space()
            for record in records:
                await self._submit(record)

    async def _poll(self) -> list[ConsumerRecord]:
        self._polling = True
        try:
            return await self.consumer.getmany(self._poll_records, POLL_MS)
        finally:
            self._polling = False

    def _done(self) -> dict[TopicPartition, int]:
        """The offset to commit per partition. If all records are done, it is behind the markers after them."""
        offsets = self.executor.committable()
        if self._polling:
            for partition, offset in offsets.items():
                if self.executor.all_done(partition):
                    offsets[partition] = max(offset, self.consumer.polled_to(partition))
        return offsets

    async def _submit(self, record: ConsumerRecord) -> None:
        partition = TopicPartition(record.topic, record.partition)
        if partition in self._discard:
            return
        if record.topic != self.subscription.topic.name:
            history = history_of(record)
            due_ms = self._due_ms(partition, record, history)
            if due_ms > self._clock.now_ms() and not self.processor.is_of_another_group(history):
                await self._postpone(partition, record.offset, due_ms)
                return
        key: Hashable = partition
        if self.subscription.parallel_by_key > 1:
            key = (partition, record.key) if record.key is not None else (partition, record.offset, None)
        await self._execute(partition, record.offset, key, record)

    async def _submit_broken(self, broken: BrokenBatchError) -> None:
        """Continue after a batch that cannot be decoded. Its bytes become one dead letter."""
        if self.subscription.when_undecodable != "dead-letter":
            raise broken
        partition = broken.partition
        record = ConsumerRecord(partition.topic, partition.partition, broken.first, -1, None, broken)
        await self._seek(partition, broken.end)
        await self._execute(partition, broken.end - 1, partition, record)

    async def _execute(self, partition: TopicPartition, last: int, key: Hashable, record: ConsumerRecord) -> None:
        """Submit a record to the executor; `last` is its last offset."""
        if partition not in self.commits.partitions:
            await self.commits.start(partition, record.offset)
            if partition in self._discard:  # revoked meanwhile
                return
        was_full = partition in self.executor.full
        self.executor.submit(partition, last, key, record)
        if partition in self.executor.full and not was_full:
            self.consumer.pause(partition, keep=True)

    def _due_ms(self, partition: TopicPartition, record: ConsumerRecord, history: History) -> int:
        """When a retry is due. If the clock of its writer was ahead, its pause begins when it is first read.

        Otherwise it would hold up all later retries of the partition.
        """
        now_ms = self._clock.now_ms()
        retry = self.subscription.retry
        end, read_s = self._read_early.get(partition, (0, 0.0))
        if record.offset >= end:
            if record.timestamp_ms <= now_ms:
                return history.due_ms
            _, read_s = self._read_early[partition] = self.consumer.polled_to(partition), self._clock.now_s()
        own_pause_ms = round(retry.pause_s(min(history.attempts, retry.attempts)) * 1000)
        read_ms = now_ms - round((self._clock.now_s() - read_s) * 1000)  # also if the clock was set since then
        return min(history.due_ms, read_ms + max(history.due_ms - record.timestamp_ms, own_pause_ms))

    async def _postpone(self, partition: TopicPartition, offset: int, due_ms: int) -> None:
        """Pause a retry topic's partition until the record at `offset` is due."""
        left_s = (due_ms - self._clock.now_ms()) / 1000
        self._discard.add(partition)
        self.consumer.pause(partition)
        await self._seek(partition, offset)

        async def resume_when_due() -> None:
            with contextlib.suppress(TimeoutError):  # the clock was set back, so `_due_ms` decides again
                async with self._clock.timeout(left_s + 1):
                    await self._clock.sleep_until(due_ms)
            self.postponed.pop(partition, None)
            self._resume(partition)

        self.postponed[partition] = self._supervisor.start(resume_when_due())

    async def _seek(self, partition: TopicPartition, offset: int) -> None:
        """Continue at an offset that was fetched, and keep the leader epoch with which a truncation is detected."""
        leader_epoch = self.consumer.commits.leader_epoch_of(partition)
        await self.consumer.seek(partition, offset, leader_epoch=leader_epoch)

    def _resume(self, partition: TopicPartition) -> None:
        """Resume a partition, unless its next record is not due or it has too many records in flight."""
        if (
            partition in self.consumer.assignment()
            and partition not in self.postponed
            and partition not in self.executor.full
        ):
            self.consumer.resume(partition)

    async def _commit_regularly(self) -> None:
        while True:
            await self._until_commit()
            try:
                await self.commits.commit(self._done())
            except KafkaError as error:
                if self.buffer is not None and not error.retriable and error.code not in LOST:
                    raise  # a result can never be stored
                log.info(
                    "Group %r: a commit failed and is repeated in %s s: %s", self.subscription.group, COMMIT_S, error
                )

    async def _until_commit(self) -> None:
        """Wait for `COMMIT_S`. With `exactly_once`, wait for a result, because consumers see it after the commit."""
        if self.buffer is None:
            await asyncio.sleep(COMMIT_S)
            return
        with contextlib.suppress(TimeoutError):
            async with timeout(COMMIT_S):
                await self.buffer.finished.wait()
        until_s = time.monotonic() + GATHER_S
        while self.buffer.finished.is_set() and time.monotonic() < until_s:
            self.buffer.finished.clear()
            await asyncio.sleep(0)  # lets the record count as done
            await asyncio.sleep(0)  # lets the next one run

    # --- rebalances ----------------------------------------------------------------------------------------------

    async def on_assigned(self, partitions: Iterable[TopicPartition]) -> None:
        """Read retry topics from their start, even if `auto_offset_reset` is `latest`: no retry may be skipped."""
        self.commits.forget(partitions)
        if self.consumer.config.auto_offset_reset != "earliest":
            for partition in self._starts.keys() & partitions:
                start = self._starts[partition]
                self.consumer.default_to_offset(partition, start.offset, leader_epoch=start.leader_epoch)
        retry_partitions = [each for each in partitions if each.topic != self.subscription.topic.name]
        if retry_partitions:
            self.consumer.default_to_beginning(*retry_partitions)

    async def on_revoked(self, partitions: Iterable[TopicPartition]) -> None:
        """Start no more handlers, let running ones finish within `drain_s`, and commit."""
        revoked = list(partitions)
        offsets = await self._remove(revoked, self.subscription.drain_s)
        try:
            await self.commits.commit(offsets, closing=revoked)
        finally:
            self.commits.forget(revoked)

    async def on_lost(self, partitions: Iterable[TopicPartition]) -> None:
        """Another member owns them already: cancel their handlers, commit nothing."""
        lost = list(partitions)
        await self._remove(lost, 0)
        self.commits.forget(lost)

    async def _remove(self, partitions: list[TopicPartition], drain_s: float) -> dict[TopicPartition, int]:
        self._discard.update(partitions)
        for partition in partitions:
            self._read_early.pop(partition, None)
            if task := self.postponed.pop(partition, None):
                task.cancel()
        return await self.executor.remove(partitions, drain_s)

    def _is_cancelled(self) -> bool:
        """Whether the app cancelled the current task: its partition was revoked, or the subscription stops."""
        task = asyncio.current_task()
        return (task is not None and self.executor.has_cancelled(task)) or bool(self._task and self._task.cancelling())
