"""What a subscription does when it gets partitions, and when it gives them up: in a rebalance, or because it stops.

If a failover truncates a log or loses a commit, the member loses that partition and gets it again. So it forgets all
offsets that it remembers, and starts as a new member would: at the stored commit, or at the truncation if that is
earlier.
"""

import asyncio
import contextlib
import logging
from collections.abc import Iterable, Iterator, Mapping

from redbroker.app.calls.chain import Counts
from redbroker.app.handlers.call.requested_records import RequestedRecords
from redbroker.app.handlers.call.send_memory import SendMemory
from redbroker.app.handlers.commit.commits import SubscriptionCommits
from redbroker.app.handlers.commit.done_notes import DoneNotes
from redbroker.app.handlers.commit.finished_retries import FinishedRetries
from redbroker.app.handlers.commit.reset_limits import ResetLimits
from redbroker.app.handlers.deleted_topics import DeletedTopics
from redbroker.app.handlers.order.executor import Executor
from redbroker.app.handlers.reader import RecordReader
from redbroker.app.handlers.start.group_start import GroupStart
from redbroker.app.handlers.subscription import Subscription
from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition, format_record_position
from redbroker.client.consumer.config import RebalanceListener
from redbroker.client.consumer.consumer import Consumer
from redbroker.client.consumer.transactions import PARTITION_LOST_ERRORS
from redbroker.client.types import OffsetAndMetadata

log = logging.getLogger(__name__)

LAST_COMMIT_MS = 5_000
"""Timeout of the last commit at a stop. If it fails, the records are handled again."""
LAST_COMMIT_FAILED = "%s: the last commit has failed, so records may be handled again: %s"


class Rebalances(RebalanceListener):
    """Takes over the partitions of one subscription, and hands them on.

    name               begins the log lines, as in "Group 'billing' of orders"
    restart_positions  shared with its restarts: where to begin if the group has no committed offset, or has lost it
    """

    def __init__(
        self,
        subscription: Subscription,
        *,
        name: str,
        consumer: Consumer,
        reader: RecordReader,
        executor: Executor,
        counts: Counts,
        requested_records: RequestedRecords,
        send_memory: SendMemory,
        commits: SubscriptionCommits,
        done_notes: DoneNotes,
        reset_limits: ResetLimits,
        finished_retries: FinishedRetries,
        deleted_topics: DeletedTopics,
        group_start: GroupStart,
        restart_positions: dict[TopicPartition, OffsetAndMetadata],
    ) -> None:
        self._subscription = subscription
        self._name = name
        self._consumer = consumer
        self._reader = reader
        self._executor = executor
        self._counts = counts
        self._requested_records = requested_records
        self._send_memory = send_memory
        self._commits = commits
        self._done_notes = done_notes
        self._reset_limits = reset_limits
        self._finished_retries = finished_retries
        self._deleted_topics = deleted_topics
        self._group_start = group_start
        self._restart_positions = restart_positions
        self.repeated_partition_count = 0
        """How often a partition was handed on with done records that its next owner will handle again."""

    # --- in a rebalance ------------------------------------------------------------------------------------------

    async def on_assigned(self, partitions: Iterable[TopicPartition]) -> None:
        """Forget earlier state of these partitions, and say where they begin if the group has no committed offset.

        That is where the last run has stopped, if there was one. Retry topics begin at their start, even if
        `auto_offset_reset` is `latest`: no retry may be skipped.
        """
        self._commits.note_assigned(partitions)
        self._reader.add_partitions(partitions)
        self._group_start.note_assigned(partitions)
        self._reset_limits.note_assigned(partitions)
        self._deleted_topics.add({partition.topic for partition in partitions})
        if self._consumer.config.auto_offset_reset != "earliest":  # `earliest` skips nothing anyway
            for partition in self._restart_positions.keys() & partitions:
                start = self._restart_positions[partition]
                self._consumer.default_to_offset(partition, start.offset, leader_epoch=start.leader_epoch)
        retry_partitions = [partition for partition in partitions if partition.topic != self._subscription.topic.name]
        if self._subscription.options["whole_history"]:  # and not at the log start, which may have moved by then
            for partition in set(partitions).difference(retry_partitions):
                self._consumer.default_to_offset(partition, 0)
        if retry_partitions:
            self._consumer.default_to_beginning(*retry_partitions)

    async def on_revoked(self, partitions: Iterable[TopicPartition]) -> None:
        """Start no more handlers, let running ones finish within `drain_s`, and commit.

        If the commit fails because the partitions are lost already, that is only logged.
        """
        revoked = list(partitions)
        offsets = await self._stop_partitions(revoked, self._subscription.drain_s)
        try:
            await self._commits.commit(offsets, closing=revoked)
        except KafkaError as error:
            if error.code not in PARTITION_LOST_ERRORS:
                raise
            log.warning(LAST_COMMIT_FAILED, self._name, error)
        else:
            await self._commits.repeat_lost_commits(revoked)
            self._warn_of_repeats(revoked)
            await self._deleted_topics.check_revoked(revoked)
        finally:
            self._commits.forget(revoked)

    async def on_lost(self, partitions: Iterable[TopicPartition]) -> None:
        """Cancel the handlers of these partitions, and commit nothing: another member owns them already."""
        lost = list(partitions)
        await self._stop_partitions(lost, drain_s=0)
        self._commits.forget(lost)
        await self._commits.report_lost_commits(lost)

    async def _stop_partitions(self, partitions: list[TopicPartition], drain_s: float) -> dict[TopicPartition, int]:
        """Stop these partitions, give running handlers `drain_s` to finish, and return the offsets to commit."""
        with self._warn_of_interrupted():
            offsets = await self._reader.remove_partitions(partitions, drain_s)
        for partition in partitions:
            self._requested_records.end_giving_up_in(partition)  # forgets operators' requests to make dead letters
        self._send_memory.forget_partitions(partitions)
        return offsets

    # --- at a stop -----------------------------------------------------------------------------------------------

    async def finish_calls(self, drain_s: float) -> dict[TopicPartition, int]:
        """Start no more handlers, give running ones `drain_s` to finish, and return the offsets to commit."""
        with self._warn_of_interrupted():
            return await self._executor.close(drain_s)

    def save_restart_positions(self, done_offsets: dict[TopicPartition, int]) -> dict[TopicPartition, int]:
        """Remember where each partition continues when the failed subscription restarts. Return the offsets to commit.

        These include the partitions in which no record is done. Without a commit, an `auto_offset_reset` other than
        `earliest` could let such a partition begin later next time, and skip the record that has failed.
        """
        if self._consumer.config.auto_offset_reset == "earliest":
            return done_offsets
        offsets = self._commits.start_offsets(self._reader.find_unread_offsets()) | done_offsets
        for partition, offset in offsets.items():
            leader_epoch = self._consumer.commits.get_leader_epoch(partition)
            self._restart_positions[partition] = OffsetAndMetadata(offset, leader_epoch=leader_epoch)
        return offsets

    async def commit_last(self, offsets: Mapping[TopicPartition, int]) -> None:
        """Commit before the member leaves, and delete the retries that are done. A failed commit is only logged."""
        try:
            await self._commits.commit(offsets, LAST_COMMIT_MS, closing=self._consumer.assignment())
        except KafkaError as error:
            log.warning(LAST_COMMIT_FAILED, self._name, error)
        else:
            self._warn_of_repeats(self._consumer.assignment())
            with contextlib.suppress(KafkaError, TimeoutError):
                async with asyncio.timeout(LAST_COMMIT_MS / 1000):
                    await self._finished_retries.delete()
        await self._commits.report_lost_commits(self._consumer.assignment())

    # --- warnings ------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _warn_of_interrupted(self) -> Iterator[None]:
        """Log how many calls of the handler were cancelled during the block, if any."""
        earlier_count = self._counts.interrupted
        yield
        if count := self._counts.interrupted - earlier_count:
            log.warning("%s: running calls were cancelled (%d). Their records are handled again.", self._name, count)

    def _warn_of_repeats(self, partitions: Iterable[TopicPartition]) -> None:
        """Log the partitions whose last commit does not list all records that are done behind one that waits."""
        for partition in partitions:
            if (offset := self._done_notes.find_repeated_offset(partition)) is not None:
                self.repeated_partition_count += 1
                position = format_record_position(*partition, offset)
                log.warning("%s waits. The next owner of the partition handles records after it again.", position)
