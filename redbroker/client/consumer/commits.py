"""Commits of a consumer: those that the caller requests, and automatic ones.

A member's commit contains its member epoch, so the group rejects it if the partition has moved to another member. If
Redis is unreachable or the epoch has just changed, the commit is retried.

As in Kafka, each commit waits for the ones before. Otherwise a retried commit could replace a later offset.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING

from redbroker.base.background import Tasks
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.timeouts import timeout
from redbroker.base.types import TopicPartition
from redbroker.client.consumer.log_offsets import epoch_end_offset
from redbroker.client.consumer.partition_state import UNKNOWN, PartitionState, not_assigned
from redbroker.client.types import OffsetAndMetadata
from redbroker.engine.groups.offsets import NO_COMMIT, Commit, Committed

if TYPE_CHECKING:
    from redbroker.client.consumer.config import ConsumerConfig
    from redbroker.client.consumer.fetch_buffer import FetchBuffer
    from redbroker.client.consumer.membership import Membership
    from redbroker.engine.interface import ClientEngine
    from redbroker.engine.metadata.topic import Topic


log = logging.getLogger(__name__)

RETRIES = 20
RETRY_S = 0.05
"""Pause before the first retry. Each further one is longer by this."""
IN_TRANSACTION = (
    "This consumer is in a transaction, which commits its offsets. Fix: read `work`, and leave commits and polls to the"
    " loop over `consumer.transactions`."
)
Offsets = Mapping[TopicPartition, OffsetAndMetadata | int]
Due = dict[TopicPartition, tuple[OffsetAndMetadata, PartitionState | None]]
"""Offsets to commit, and the state of their partitions when the commit was requested."""


class Commits:
    """Commits and fetches offsets of `config.group_id`. `engine` raises if the consumer is closed."""

    def __init__(
        self,
        config: ConsumerConfig,
        partitions: dict[TopicPartition, PartitionState],
        buffer: FetchBuffer,
        engine: Callable[[], ClientEngine],
    ) -> None:
        self._config = config
        self._partitions = partitions
        self._buffer = buffer
        self._engine = engine
        self.membership: Membership | None = None
        """The membership whose epoch commits contain; None if the partitions were assigned without the group."""
        self._background = Tasks()
        self._waiting: tuple[Due, asyncio.Task[None]] | None = None
        """The last background commit, if it has not begun and no other commit was requested since."""
        self.turn = asyncio.Lock()
        """Held during each commit, also that of a transaction."""
        self.in_transaction = False
        """Whether a transaction will commit the offsets. No other commit may begin."""
        self.restarts_after_truncation = False
        """Whether a partition whose log loses polled records is lost and assigned again, and not only read again.

        For a caller that remembers offsets: its listener then forgets them, and reading starts at the stored commit.
        """

    # --- by the caller -------------------------------------------------------------------------------------------

    async def commit(self, offsets: Offsets | None, timeout_ms: float | None = None) -> None:
        """Commit these offsets, or the positions of all partitions."""
        due = self._requested(offsets)
        self._waiting = None
        await self._let_background_begin()
        await self._commit_within(due, timeout_ms)

    def commit_nowait(self, offsets: Offsets | None) -> asyncio.Task[None]:
        """Start a `commit` of the current positions in the background.

        If it replaces all offsets of one that has not begun, both are one commit. So their number stays small.
        """
        due = self._requested(offsets)
        if self._waiting is not None:
            replaced, task = self._waiting
            if replaced.keys() <= due.keys() and not (task.done() or task.cancelling()):
                replaced.update(due)
                return task
        task = self._background.start(self._commit_within(due, None))
        self._waiting = due, task
        task.add_done_callback(self._log_failure)
        return task

    def _requested(self, offsets: Offsets | None) -> Due:
        if self.in_transaction:
            raise RuntimeError(IN_TRANSACTION)
        if offsets is not None:
            return {
                TopicPartition(*partition): (
                    OffsetAndMetadata(offset) if isinstance(offset, int) else offset,
                    self._partitions.get(partition),
                )
                for partition, offset in offsets.items()
            }
        self._buffer.sync_position()
        return {
            state.partition: (OffsetAndMetadata(state.position, "", state.record_epoch), state)
            for state in self._partitions.values()
            if state.has_position
        }

    async def _commit_within(self, due: Due, timeout_ms: float | None) -> None:
        limit_ms = self._config.default_api_timeout_ms if timeout_ms is None else timeout_ms
        try:
            async with timeout(limit_ms / 1000), self.turn:
                if self._waiting is not None and self._waiting[0] is due:
                    self._waiting = None
                await self._commit(due)
        except TimeoutError:
            name = "default_api_timeout_ms" if timeout_ms is None else "timeout_ms"
            raise KafkaError(
                ErrorCode.REQUEST_TIMED_OUT,
                f"Group {self._group!r}: the commit timed out after {limit_ms:.0f} ms ({name}), because"
                f" {self._engine().server} did not respond. The offsets may be committed or not. Fix: commit again.",
            ) from None

    async def committed(self, partitions: Sequence[TopicPartition]) -> dict[TopicPartition, OffsetAndMetadata | None]:
        """Return the committed offset of each partition; None if there is none."""
        found = await self._engine().offsets.fetch(self._group, partitions)
        return {
            partition: OffsetAndMetadata(each.offset, each.metadata, each.leader_epoch) if each.offset >= 0 else None
            for partition, each in found.items()
        }

    # --- automatic -----------------------------------------------------------------------------------------------

    async def commit_done(self, partitions: Collection[TopicPartition]) -> None:
        """Commit the finished records of partitions, if automatic commits are enabled. Logs a failure."""
        if self.in_transaction or not (self._config.group_id and self._config.enable_auto_commit):
            return
        await self._let_background_begin()
        try:
            async with self.turn:  # first: the commits before may change what is due
                self._buffer.sync_position()
                await self._commit(
                    {
                        state.partition: (OffsetAndMetadata(state.done, "", state.record_epoch), state)
                        for state in map(self._partitions.get, partitions)
                        if state is not None and state.has_position and state.done != state.committed
                    }
                )
        except KafkaError as error:
            log.warning(
                "Group %r: an automatic commit failed. Unless a later one succeeds, its records are read again: %s",
                self._config.group_id,
                error,
            )

    async def commit_regularly(self) -> None:
        """Call `commit_done` for all partitions every `auto_commit_interval_ms`."""
        while True:
            await asyncio.sleep(self._config.auto_commit_interval_ms / 1000)
            await self.commit_done(tuple(self._partitions))

    async def start_offsets(self, partitions: list[TopicPartition]) -> dict[TopicPartition, Committed]:
        """Return the committed offsets where reading starts. Without a group, there are none.

        With `read_committed`, an offset is `UNSTABLE` while an open transaction may still change it.
        """
        if self._config.group_id is None:
            return dict.fromkeys(partitions, NO_COMMIT)
        return await self._engine().offsets.fetch(self._config.group_id, partitions, stable=self._config.committed)

    def leader_epoch_of(self, partition: TopicPartition) -> int:
        """Return the leader epoch to commit with any offset up to the position; -1 if it is unknown."""
        self._buffer.sync_position()
        state = self._partitions.get(partition)
        return -1 if state is None else state.record_epoch

    async def truncated_to(self, partition: TopicPartition, leader_epoch: int) -> int | None:
        """Return the offset from which records that were read in a leader epoch are lost; None if it is unknown."""
        return await epoch_end_offset(self._engine(), partition, leader_epoch)

    def first_positions(self) -> dict[TopicPartition, int]:
        """Where reading began without a committed offset, if the next consumer would begin later."""
        if self._config.auto_offset_reset == "earliest":
            return {}
        return {partition: state.began_at for partition, state in self._partitions.items() if state.began_at >= 0}

    def forget_first_position(self, partition: TopicPartition) -> None:
        """From now on, a commit of that position could undo a later one."""
        if state := self._partitions.get(partition):
            state.began_at = UNKNOWN

    async def wait_for_background(self) -> None:
        """Wait until all background commits have ended."""
        await self._background.wait()

    def cancel_background(self) -> None:
        """Cancel all background commits."""
        self._background.cancel()

    # --- inside --------------------------------------------------------------------------------------------------

    @property
    def _group(self) -> str:
        if self._config.group_id is None:
            raise KafkaError(
                ErrorCode.INVALID_GROUP_ID,
                "This consumer has no group, so it has no committed offsets. Fix: set group_id.",
            )
        return self._config.group_id

    async def _let_background_begin(self) -> None:
        """Let the tasks of earlier background commits wait for their turn first."""
        if self._background:
            await asyncio.sleep(0)

    async def _commit(self, due: Due) -> None:
        """Commit. Retries while Redis is unreachable, or if the member epoch has just changed."""
        group = self._group
        commits = [
            Commit(each.topic, each.partition, at.offset, at.leader_epoch, at.metadata)
            for each, (at, _) in due.items()
            if not self.is_deleted(self.topic_of(each))
        ]
        for attempt in range(RETRIES + 1):
            membership = self.membership
            for each, (_, state) in due.items() if membership is not None else ():
                # If it was assigned again since, another member may have committed a later offset.
                if state is None or self._partitions.get(each) is not state:
                    raise not_assigned(each)
            if not commits:
                return
            for _, state in due.values():
                if state is not None:
                    state.committed = UNKNOWN  # until the reply: a commit that fails may be stored
            member, epoch = (membership.member_id, membership.epoch) if membership else ("", -1)
            try:
                errors = await self._engine().offsets.commit(
                    group, commits, member_id=member, epoch=epoch, instance_id=self._config.group_instance_id
                )
            except KafkaError as error:
                stale = error.code is ErrorCode.STALE_MEMBER_EPOCH and membership is not None
                if attempt == RETRIES or not (stale or error.retriable):
                    raise
                if stale and membership is not None:
                    with contextlib.suppress(TimeoutError):
                        async with timeout(1):
                            await membership.next_response()
                else:
                    await asyncio.sleep(RETRY_S * (attempt + 1))
                continue
            for error_of_partition in errors:
                if error_of_partition is not None:
                    raise error_of_partition
            self._update_partitions(due)
            return

    def topic_of(self, partition: TopicPartition) -> Topic | None:
        """The topic whose records are read, also if another one has its name now."""
        state = self._partitions.get(partition)
        return None if state is None else state.topic

    def is_deleted(self, topic: Topic | None) -> bool:
        """Whether the topic was deleted. Its offsets would be wrong for a new topic of the same name."""
        return topic is not None and self._engine().topics.by_id(topic.id) is None

    def _update_partitions(self, due: Due) -> None:
        for at, state in due.values():
            if state is not None:
                state.committed = at.offset
                state.done = max(state.done, min(at.offset, state.position))
        self._buffer.finished.set()

    def _log_failure(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()):
            log.warning(
                "Group %r: a background commit failed. Unless a later one succeeds, its records are read again: %s",
                self._config.group_id,
                error,
            )
