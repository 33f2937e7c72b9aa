"""Polls the records of one subscription, gives them to the executor, and says how far each partition is done.

Consumer.getmany ──► a retry that is not due: pause its partition until then
                 ├──► a record that the previous owner has noted as done: pass over it
                 ├──► one that has used some of its limited attempts there: Executor, where it goes on waiting
                 └──► any other: Executor
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping

from redbroker.app.handlers.commit.commits import SubscriptionCommits
from redbroker.app.handlers.commit.done_notes import DoneNotes
from redbroker.app.handlers.commit.resent_events import ResentEvents
from redbroker.app.handlers.commit.reset_limits import ResetLimits
from redbroker.app.handlers.due_times import DueTimes
from redbroker.app.handlers.earlier_attempts import restore_failure
from redbroker.app.handlers.handler_inbox import DatabaseWatch
from redbroker.app.handlers.order.executor import Executor
from redbroker.app.handlers.order.item import Key
from redbroker.app.handlers.order.record_loader import RecordLoader
from redbroker.app.handlers.pauses import Pauses, seek_fetched
from redbroker.app.handlers.read_limits import ReadLimits
from redbroker.app.handlers.subscription import Subscription
from redbroker.app.sending.result_buffer import ResultBuffer
from redbroker.base.types import TopicPartition
from redbroker.client.clock import Clock
from redbroker.client.consumer.consumer import Consumer
from redbroker.client.errors import BrokenBatchError
from redbroker.client.failure_headers import parse_history
from redbroker.client.types import ConsumerRecord
from redbroker.engine.metadata.topic import Topic

POLL_MS = 1_000


class RecordReader:
    """Reads the topic and the retry topics of one subscription.

    choose_key  returns the key by which the executor orders a record that has none
    on_records  called after each poll that has returned records
    """

    def __init__(
        self,
        subscription: Subscription,
        *,
        consumer: Consumer,
        clock: Clock,
        executor: Executor,
        choose_key: Callable[[ConsumerRecord], Key],
        pauses: Pauses,
        read_limits: ReadLimits,
        loader: RecordLoader,
        on_records: Callable[[], None],
        commits: SubscriptionCommits,
        done_notes: DoneNotes,
        resent_events: ResentEvents,
        reset_limits: ResetLimits,
        buffer: ResultBuffer | None,
        database_watch: DatabaseWatch | None,
    ) -> None:
        self._subscription = subscription
        self._consumer = consumer
        self._clock = clock
        self._executor = executor
        self._choose_key = choose_key
        self._pauses = pauses
        self._read_limits = read_limits
        self._loader = loader
        self._on_records = on_records
        self._commits = commits
        self._done_notes = done_notes
        self._resent_events = resent_events
        self._reset_limits = reset_limits
        self._buffer = buffer
        self._database_watch = database_watch
        self._due_times = DueTimes(consumer, subscription.retry, clock)
        self._poll_records_max = max(consumer.config.max_poll_records, subscription.batch or 1)
        self._last_poll: list[ConsumerRecord] = []
        self._dropped_partitions: set[TopicPartition] = set()
        """Partitions that were postponed or revoked since the last poll. The rest of their records in it is dropped."""
        self._partitions_without_records: set[TopicPartition] = set()
        """Assigned partitions of which no record was submitted yet."""
        self._is_polling = False
        """Whether a poll is running. Only then is it certain that each polled record has reached the executor."""

    async def run(self) -> None:
        """Poll records and submit them to the executor, until cancelled.

        A partition that is revoked or paused meanwhile is dropped: the rest of its records in that poll are ignored.
        """
        while True:
            try:
                records = await self._poll()
            except BrokenBatchError as broken:
                self._dropped_partitions.clear()
                await self._submit_broken(broken)
                continue
            self._last_poll = records
            if records:
                self._on_records()
            self._dropped_partitions.clear()
            if self._buffer is not None:  # with `exactly_once`, results wait there for their transaction
                await self._buffer.wait_for_space()
            for record in records:
                await self._submit_if_due(record)
            if len(records) == 1:  # its call goes first
                await asyncio.sleep(0)
            self._apply_read_limits()
            await self._begin_commits_without_records()

    def add_partitions(self, partitions: Iterable[TopicPartition]) -> None:
        """Note that the group has assigned these partitions to this member."""
        self._partitions_without_records.update(partitions)

    async def remove_partitions(self, partitions: list[TopicPartition], drain_s: float) -> dict[TopicPartition, int]:
        """Drop the records that wait, give running handlers `drain_s` to finish, and return the offsets to commit."""
        self._dropped_partitions.update(partitions)
        self._partitions_without_records.difference_update(partitions)
        for partition in partitions:
            self._due_times.forget(partition)
            self._pauses.forget(partition)
        offsets = await self._executor.remove(partitions, drain_s)
        self._loader.keep_only(self._executor.get_backlogs_after_failure())
        return offsets

    # --- how far the partitions are ------------------------------------------------------------------------------

    def find_committable_offsets(self) -> dict[TopicPartition, int]:
        """Return the offset to commit for each partition: all records before it are done.

        If all polled records of a partition are done, the offset also covers the transaction markers after them.
        """
        offsets = self._executor.committable()
        if not self._is_polling:  # a polled record may still be on its way to the executor
            return offsets
        for partition, offset in offsets.items():
            if self._executor.all_done(partition):
                offsets[partition] = max(offset, self._consumer.polled_to(partition))
        # These have had no record for a handler, and `_begin_commits_without_records` has asked for a commit.
        for partition in self._partitions_without_records & self._commits.partitions.keys():
            offsets[partition] = self._consumer.polled_to(partition)
        return offsets

    def find_unfinished_offset(self, partition: TopicPartition) -> int:
        """Return the offset of the first record of an assigned partition that is not done.

        If it has had no record, or all are done, that is where polling continues.
        """
        owned = self._commits.partitions.get(partition)  # has the committed or first offset. None before any record
        done_offsets = self._executor.committable()
        if owned is None or partition in self._partitions_without_records:
            return self._consumer.polled_to(partition)
        if partition in done_offsets and self._executor.all_done(partition):
            return self._consumer.polled_to(partition)
        return max(owned.offset, done_offsets.get(partition, 0))

    def find_unread_offsets(self) -> dict[TopicPartition, int]:
        """Return for each partition its first offset in the last poll, or else the offset where polling continues."""
        offsets = {partition: self._consumer.polled_to(partition) for partition in self._consumer.assignment()}
        for record in reversed(self._last_poll):  # so the first record of a partition is written last
            offsets[TopicPartition(record.topic, record.partition)] = record.offset
        return offsets

    @property
    def is_waiting_for_records(self) -> bool:
        """Whether a poll is running, and the consumer has fetched nothing for it yet."""
        return self._is_polling and not self._consumer._fetcher.arrived.is_set()

    def is_all_done(self, committable_offsets: Mapping[TopicPartition, int]) -> bool:
        """Return whether each partition that has had records has finished them all, and has an offset to commit."""
        for partition in self._consumer.assignment() - self._partitions_without_records:
            if partition not in committable_offsets or not self._executor.all_done(partition):
                return False
        return True

    async def has_submitted_all(self, topic: Topic) -> bool:
        """Return whether the executor has received each record of a topic that could begin now. Tests ask this."""
        partitions = {TopicPartition(topic.name, index) for index in range(topic.partitions)} - self._pauses.postponed
        if not partitions <= self._consumer.assignment():
            return False
        # A partition that is full of waiting keys is not read further, however long the test waits.
        partitions -= self._executor.get_backlogs_after_failure().keys() & self._executor.full_partitions
        if not partitions:
            return True
        end_offsets = await self._consumer.end_offsets(*partitions)
        for partition, end_offset in end_offsets.items():
            if end_offset > await self._consumer.position(partition):
                return False
        return True

    # --- the way of a record -------------------------------------------------------------------------------------

    async def _poll(self) -> list[ConsumerRecord]:
        """Return the next records, or none after `POLL_MS`. `_is_polling` is True meanwhile."""
        self._is_polling = True
        try:
            return await self._consumer.getmany(self._poll_records_max, POLL_MS)
        finally:
            self._is_polling = False

    async def _submit_if_due(self, record: ConsumerRecord) -> None:
        """Give a polled record to the executor. If it is a retry that is not due, pause its partition instead."""
        partition = TopicPartition(record.topic, record.partition)
        if partition in self._dropped_partitions:  # revoked or paused since the poll, so the record is read again later
            return
        if record.topic != self._subscription.topic.name:  # a retry. One of another group is skipped, so need not wait
            history = parse_history(record)
            due_ms = self._due_times.compute_ms(partition, record, history)
            if due_ms > self._clock.now_ms() and not self._subscription.is_other_group(history.group):
                self._dropped_partitions.add(partition)
                await self._pauses.postpone(partition, record.offset, due_ms)
                return
        await self._submit(partition, record, end_offset=record.offset + 1)

    async def _submit_broken(self, broken: BrokenBatchError) -> None:
        """Submit a batch that cannot be decoded as one record, to which the processor applies `undecodable`."""
        partition = broken.partition
        record = ConsumerRecord(
            partition.topic, partition.partition, offset=broken.first, timestamp_ms=-1, key=None, value=broken
        )
        await seek_fetched(self._consumer, partition, broken.end)
        await self._submit(partition, record, end_offset=broken.end)
        if self._subscription.undecodable_policy == "raise" and partition not in self._dropped_partitions:
            self._executor.note_broken(partition, broken.first)
            self._apply_read_limits()  # before the next poll

    async def _submit(self, partition: TopicPartition, record: ConsumerRecord, end_offset: int) -> None:
        """Give the executor a record that ends before `end_offset`, unless an earlier member has done it.

        The first record of a partition also loads what its previous owner has committed. During each `await`, the
        partition can be revoked. The record is then dropped, and the next owner reads it.
        """
        self._partitions_without_records.discard(partition)
        if partition not in self._commits.partitions:
            await self._commits.start(partition, record.offset)
            if partition in self._dropped_partitions:
                return
        if record.topic != self._subscription.topic.name:  # a retry, or a skipped event that an operator has sent again
            record = await self._resent_events.screen(record)
            if partition in self._dropped_partitions:
                return
        if partition not in self._executor.partitions:
            backlog = self._executor.add_partition(partition, record.offset)
            self._done_notes.begin(partition, record.offset, backlog)
        if self._database_watch is not None and self._database_watch.was_given_up(partition, record):
            self._done_notes.pass_over_unnoted(partition, end_offset)
            return
        key = record.key or self._choose_key(record)  # that is for records without a key
        if partition in self._done_notes.catching_up:  # the previous owner's commit describes records from here on
            is_done = await self._done_notes.pass_over(partition, record, end_offset)
            if is_done or partition in self._dropped_partitions:
                return
            if self._done_notes.is_full_after_catching_up(partition):
                # Read the rest of this poll later. Otherwise each deploy would add to the note, until it overflows.
                self._dropped_partitions.add(partition)
                await seek_fetched(self._consumer, partition, record.offset)
                return
            used = self._done_notes.get_used_attempts(partition, record.offset)
            # Without a limit, the record runs at once: this deploy may be its fix, and it has no attempts to lose.
            if used is not None and self._subscription.has_limited_attempts:
                failure = restore_failure(self._subscription, record, used, self._clock.now_ms())
                self._executor.submit_failed(partition, key, failure, end_offset)
                return
        self._executor.submit(partition, key, record, end_offset)

    # --- after each poll -----------------------------------------------------------------------------------------

    def _apply_read_limits(self) -> None:
        """Stop reading the partitions in which too many records wait for their keys, and resume the others.

        Also free the values that the loader has read again, in partitions where no key waits.
        """
        backlogs = self._executor.get_backlogs_after_failure()
        self._loader.keep_only(backlogs)
        if backlogs or self._read_limits.reached:
            self._read_limits.update(backlogs)
            self._executor.limit_reading(self._read_limits.reached)

    async def _begin_commits_without_records(self) -> None:
        """Let the next commit include the partitions that need one, although they have had no record for a handler.

        Their commit does not say yet what `auto_offset_reset` must not skip, or lags behind transaction markers. With
        an inbox, each owner commits, because that compares its database with the group's.
        """
        for partition in self._partitions_without_records - self._commits.partitions.keys():
            if partition not in self._partitions_without_records:  # revoked during an earlier round of this loop
                continue
            needs_comparison = self._database_watch is not None and self._consumer.at_end(partition)
            if needs_comparison or self._lacks_reset_limit(partition) or self._has_passed_only_markers(partition):
                await self._commits.start(partition, self._consumer.polled_to(partition))
                self._consumer._fetcher.arrived.set()  # wakes the task that commits

    def _lacks_reset_limit(self, partition: TopicPartition) -> bool:
        """Return whether a partition is read to its end, and its commit does not say yet what a reset must not skip."""
        return self._consumer.at_end(partition) and self._reset_limits.is_unstored(partition)

    def _has_passed_only_markers(self, partition: TopicPartition) -> bool:
        """Return whether polls have moved past the commit of a partition, although it has had no record.

        They have passed transaction markers. Without a new commit, Kafka's tools would show these as lag.
        """
        commits = self._consumer.commits
        if not commits.has_commit(partition):
            return False
        # If `auto_offset_reset` has moved the partition, the next commit stores that position anyway.
        if self._commits.find_reset_position(partition) is not None:
            return False
        return bool(commits.list_due_steps({partition: self._consumer.polled_to(partition)}))
