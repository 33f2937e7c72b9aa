"""Commits of a consumer: those that the caller requests, and automatic ones.

A member's commit contains its member epoch, so the group rejects it if the partition has moved to another member. If
Redis is unreachable or the epoch has just changed, the commit is retried.

As in Kafka, each commit waits for the ones before. Otherwise a retried commit could replace a later offset.
"""

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING

from redbroker.base.background import TaskSet
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.progress import DueStep, RerunCause
from redbroker.base.types import TopicPartition
from redbroker.client.consumer.commit_reach import measure_reach
from redbroker.client.consumer.log_offsets import load_epoch_end_offset
from redbroker.client.consumer.lost_commits import LostCommits
from redbroker.client.consumer.partition_state import UNKNOWN, PartitionState, make_not_assigned_error
from redbroker.client.types import OffsetAndMetadata
from redbroker.engine.groups.offsets import NO_COMMIT, Commit, Committed

if TYPE_CHECKING:
    from redbroker.client.consumer.config import ConsumerConfig
    from redbroker.client.consumer.fetch_buffer import FetchBuffer
    from redbroker.client.consumer.membership import Membership
    from redbroker.engine.interface import ClientEngine
    from redbroker.engine.metadata.topic import Topic


log = logging.getLogger(__name__)

NEW_GROUP_EPOCH_MAX = 2
"""The first member of a group gets the epoch 1 or 2, depending on the broker. After one has left, it is at least 3."""
RETRIES_MAX = 20
RETRY_S = 0.05
"""The delay before the first retry. Each further delay is longer by this."""
IN_TRANSACTION = (
    "This consumer is in a transaction, which commits its offsets. Fix: read `work`, and leave commits and polls to the"
    " loop over `consumer.transactions`."
)
Offsets = Mapping[TopicPartition, OffsetAndMetadata | int]
NO_MEMBER_ID = ""
NO_MEMBER_EPOCH = -1
"""What Kafka expects in the commit of a consumer that is not a member of the group."""
PendingOffsets = dict[TopicPartition, tuple[OffsetAndMetadata, PartitionState | None]]
"""Offsets to commit, and the state of their partitions when the commit was requested."""


class Commits:
    """Commits and fetches the offsets of the group `config.group_id`.

    `engine` is a function that returns the consumer's engine, or raises RuntimeError if the consumer is closed.
    """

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
        self._background = TaskSet()
        self._waiting_commit: tuple[PendingOffsets, asyncio.Task[None]] | None = None
        """The last background commit, if it has not begun and no other commit was requested since."""
        self.lock = asyncio.Lock()
        """Held during each commit, also that of a transaction."""
        self.reruns = Counter[RerunCause]()
        """The events of this consumer after which records may be handled again, by cause."""
        self._last_truncations: dict[TopicPartition, tuple[int, int]] = {}
        self.last_error: KafkaError | None = None
        """Why the last attempt at a commit or transaction has failed; None if it has succeeded."""
        self.in_transaction = False
        """Whether a transaction will commit the offsets. No other commit may begin."""
        self.forget_position: Callable[[TopicPartition], None] | None = None
        """For `Fetcher.forget_position`, from the next subscription on."""
        self.restarts_after_truncation = False
        """Whether a partition whose log loses polled records is lost and assigned again, and not only read again.

        For a caller that remembers offsets: its listener then forgets them, and reading starts at the stored commit.
        """
        self.start_commits: dict[TopicPartition, Committed] = {}
        """The commit at which reading has last started in each partition."""
        self.lost: LostCommits | None = None
        """Notices lost commits, after `watch_for_losses`."""
        self.check_truncation: Callable[[PartitionState], Awaitable[None]] | None = None
        """Reports and repairs a truncation before a partition's position. It is set if `lost` is."""

    # --- by the caller -------------------------------------------------------------------------------------------

    async def commit(self, offsets: Offsets | None, timeout_ms: float | None = None) -> None:
        """Commit these offsets, or the positions of all partitions, after the commits that were requested before."""
        pending = self._collect_offsets(offsets)
        self._waiting_commit = None  # later offsets must not be merged into a commit that runs before this one
        await self._let_background_begin()
        await self._commit_within(pending, timeout_ms)

    def commit_nowait(self, offsets: Offsets | None) -> asyncio.Task[None]:
        """Start a task that commits these offsets, or the current positions, and return it. A failure is logged.

        If the previous background commit is still waiting to begin, and all its partitions are also in the new commit,
        no task is started. Instead, the waiting task gets the new offsets and is returned. So tasks do not pile up when
        commits are requested faster than they are stored.
        """
        pending = self._collect_offsets(offsets)
        if self._waiting_commit is not None:
            waiting_offsets, task = self._waiting_commit
            covers_waiting_partitions = waiting_offsets.keys() <= pending.keys()
            task_is_ending = task.done() or task.cancelling()
            if covers_waiting_partitions and not task_is_ending:
                waiting_offsets.update(pending)
                return task
        task = self._background.start(self._commit_within(pending, timeout_ms=None))
        self._waiting_commit = pending, task
        task.add_done_callback(self._log_failure)
        return task

    def _collect_offsets(self, offsets: Offsets | None) -> PendingOffsets:
        """Return these offsets, or else the current positions, each with the present state of its partition.

        Raises RuntimeError during a transaction, which commits the offsets itself.
        """
        if self.in_transaction:
            raise RuntimeError(IN_TRANSACTION)
        pending: PendingOffsets = {}
        if offsets is not None:
            for partition, offset in offsets.items():
                to_commit = OffsetAndMetadata(offset) if isinstance(offset, int) else offset
                pending[TopicPartition(*partition)] = (to_commit, self._partitions.get(partition))
            return pending
        self._buffer.sync_position()
        for state in self._partitions.values():
            if state.has_position:
                pending[state.partition] = (OffsetAndMetadata(state.position, leader_epoch=state.record_epoch), state)
        return pending

    async def _commit_within(self, pending: PendingOffsets, timeout_ms: float | None) -> None:
        """Wait for earlier commits, then commit.

        Raises REQUEST_TIMED_OUT after `timeout_ms` or `default_api_timeout_ms`.
        """
        limit_ms = self._config.default_api_timeout_ms if timeout_ms is None else timeout_ms
        try:
            async with asyncio.timeout(limit_ms / 1000), self.lock:
                if self._waiting_commit is not None:
                    waiting_offsets, _ = self._waiting_commit
                    if waiting_offsets is pending:  # it begins now, so `commit_nowait` must not change its offsets
                        self._waiting_commit = None
                await self.commit_with_lock_held(pending)
        except KafkaError as error:
            self.note_failure("failed_commit", error)
            raise
        except TimeoutError:
            self.reruns["failed_commit"] += 1
            setting = "default_api_timeout_ms" if timeout_ms is None else "timeout_ms"
            raise KafkaError(
                ErrorCode.REQUEST_TIMED_OUT,
                f"Group {self._group!r}: the commit timed out after {limit_ms:.0f} ms ({setting}), because"
                f" {self._engine().server} did not respond. The offsets may be committed or not. Fix: commit again.",
            ) from None

    def note_failure(self, cause: RerunCause, error: KafkaError) -> None:
        """Count a commit or transaction that has failed, and remember why."""
        self.reruns[cause] += 1
        self.last_error = error

    def count_truncation(self, partition: TopicPartition, lost_epoch: int, end_offset: int) -> None:
        """Count a truncation of the log once, although it is found again if reading restarts at a commit after it."""
        if self._last_truncations.get(partition) != (lost_epoch, end_offset):
            self._last_truncations[partition] = (lost_epoch, end_offset)
            self.reruns["truncation"] += 1

    def list_due_steps(self, done_offsets: Mapping[TopicPartition, int]) -> list[DueStep]:
        """Return the step `commit` for each partition whose records are done up to an offset that is not committed.

        The check for stalls reports a step if its confirmed offset stays the same for too long.
        """
        due_steps = []
        for partition, offset in done_offsets.items():
            state = self._partitions.get(partition)
            if state is not None and offset > state.confirmed.offset:
                due_steps.append(DueStep("commit", str(partition), state.confirmed.offset, self.last_error))
        return due_steps

    async def committed(self, partitions: Sequence[TopicPartition]) -> dict[TopicPartition, OffsetAndMetadata | None]:
        """Return the committed offset of each partition; None if there is none."""
        stored = await self._engine().offsets.fetch(self._group, partitions)
        offsets: dict[TopicPartition, OffsetAndMetadata | None] = {}
        for partition, commit in stored.items():
            if commit.offset >= 0:
                offsets[partition] = OffsetAndMetadata(commit.offset, commit.metadata, commit.leader_epoch)
            else:
                offsets[partition] = None
        return offsets

    # --- automatic -----------------------------------------------------------------------------------------------

    async def commit_finished(self, partitions: Collection[TopicPartition]) -> None:
        """Commit the finished records of partitions, if automatic commits are enabled. Logs a failure."""
        if self.in_transaction or not (self._config.group_id and self._config.enable_auto_commit):
            return
        await self._let_background_begin()
        try:
            # Collect the offsets only with the lock held: earlier commits may change what is left to commit.
            async with self.lock:
                await self.commit_with_lock_held(self._collect_finished(partitions))
        except KafkaError as error:
            log.warning(
                "Group %r: an automatic commit failed. Unless a later one succeeds, its records are read again: %s",
                self._config.group_id,
                error,
            )

    def _collect_finished(self, partitions: Collection[TopicPartition]) -> PendingOffsets:
        """Return the offset after the finished records of each of these partitions, unless it is committed already."""
        self._buffer.sync_position()
        pending: PendingOffsets = {}
        for partition in partitions:
            state = self._partitions.get(partition)
            if state is not None and state.has_position and state.finished_offset != state.committed:
                pending[state.partition] = (
                    OffsetAndMetadata(state.finished_offset, leader_epoch=state.record_epoch),
                    state,
                )
        return pending

    async def commit_regularly(self) -> None:
        """Commit the finished records of all partitions every `auto_commit_interval_ms`, until cancelled."""
        while True:
            await asyncio.sleep(self._config.auto_commit_interval_ms / 1000)
            await self.commit_finished(tuple(self._partitions))

    async def fetch_start_offsets(self, partitions: list[TopicPartition]) -> dict[TopicPartition, Committed]:
        """Return the committed offsets where reading starts. Without a group, there are none.

        With `read_committed`, an offset is `UNSTABLE` while an open transaction may still change it. If `lost` watches
        for commits that a failover has lost, it reports those among these partitions.
        """
        if self._config.group_id is None:
            return dict.fromkeys(partitions, NO_COMMIT)
        stored = await self._engine().offsets.fetch(self._group, partitions, stable=self._config.reads_committed)
        if self.lost is not None:
            await self.lost.check_start(stored)
        self.start_commits.update(stored)
        return stored

    def has_commit(self, partition: TopicPartition) -> bool:
        """Return whether this consumer has seen a commit of an assigned partition."""
        state = self._partitions.get(partition)
        return state is not None and state.confirmed.offset != UNKNOWN

    async def check_group_is_new(self) -> bool:
        """Return whether the group has no committed offset, and its epoch shows no earlier members. Raises KafkaError.

        The epoch counts, too, because the offsets in a topic are gone when it is deleted.
        """
        assert self._config.group_id is not None
        if self.membership is not None and self.membership.epoch > NEW_GROUP_EPOCH_MAX:
            return False
        return not await self._engine().offsets.fetch(self._config.group_id)

    def get_leader_epoch(self, partition: TopicPartition) -> int:
        """Return the leader epoch of the partition's position; -1 if it is unknown or the partition is not assigned.

        This epoch may be committed with any offset up to the position.
        """
        self._buffer.sync_position()
        state = self._partitions.get(partition)
        return -1 if state is None else state.record_epoch

    async def find_truncation_offset(self, partition: TopicPartition, leader_epoch: int) -> int | None:
        """Return the offset at which `leader_epoch` ends in the partition's log; None if that epoch is unknown.

        If records at or after this offset were read in that epoch, a failover has removed them from the log.
        """
        return await load_epoch_end_offset(self._engine(), partition, leader_epoch)

    def apply_resets(self, partition: TopicPartition, done_offset: int) -> int:
        """Return the offset to commit if all polled records below `done_offset` are done. -1 stands for none, in both.

        That is `done_offset`, or the position at which `auto_offset_reset` has put the partition after these records.
        Without a commit of that position, the next consumer would apply `auto_offset_reset` again. It could begin at a
        later offset: with `latest` after new records, with `earliest` after deleted ones.
        """
        offset = done_offset
        if state := self._partitions.get(partition):
            # Each reset has moved the partition to `position`, after the records below `polled_end_offset` were polled.
            for polled_end_offset, position in state.resets.items():
                if offset >= polled_end_offset:
                    offset = max(offset, position)
        return offset

    def forget_committed_resets(self, partition: TopicPartition, committed_offset: int) -> None:
        """Forget the resets of a partition that a commit of this offset has covered.

        A reset is a jump to a position that does not come from a commit, but for example from `auto_offset_reset`. It
        is kept in `state.resets` until that position, or a later one, is committed.
        """
        state = self._partitions.get(partition)
        if state is None:
            return
        for polled_end_offset, position in list(state.resets.items()):
            # If no record was polled, a lower position was not passed: the partition went back during the commit.
            was_passed = state.was_polled and position < committed_offset
            if was_passed or position == committed_offset:
                del state.resets[polled_end_offset]

    def forget_resets(self, partition: TopicPartition) -> None:
        """Forget all resets of a partition whose owner changes: their commit could move the group back."""
        if state := self._partitions.get(partition):
            state.resets.clear()

    async def wait_for_background(self) -> None:
        """Wait until all background commits have ended."""
        await self._background.wait()

    def cancel_background(self) -> None:
        """Cancel all background commits."""
        self._background.cancel()

    # --- lost commits --------------------------------------------------------------------------------------------

    def watch_for_losses(self, *, has_transactions: bool, has_inbox: bool = False) -> LostCommits:
        """Notice and repair lost commits from the next subscription on, and return the object that does so."""
        self.lost = LostCommits(
            self._group,
            self,
            self._partitions,
            self._engine,
            instance_id=self._config.group_instance_id,
            has_transactions=has_transactions,
            has_inbox=has_inbox,
            can_skip_records=self._config.auto_offset_reset != "earliest",
        )
        return self.lost

    def list_assigned(self) -> list[PartitionState]:
        """Return the states of the assigned partitions, with current positions, except those of deleted topics."""
        self._buffer.sync_position()
        return [state for state in self._partitions.values() if not self.is_deleted(state.topic)]

    def build_commit(self, partition: TopicPartition, offset: OffsetAndMetadata) -> Commit:
        """Return what the engine needs to commit an offset.

        If `lost` watches for commits that a failover has lost, it says how far the last confirmed commit reaches.
        Redis rejects the commit if it now has less than that, because the commit would hide that loss.
        """
        commit = Commit(*partition, offset.offset, offset.leader_epoch, offset.metadata)
        state = self._partitions.get(partition)
        if state is None or self.lost is None:
            return commit
        done_count = measure_reach(offset.offset, offset.metadata).done_count
        return commit._replace(
            previous_offset=min(state.confirmed.offset, offset.offset),
            done_count=done_count,
            previous_done_count=min(state.confirmed.certain_count, done_count),
        )

    def note_confirmed(self, offsets: Mapping[TopicPartition, OffsetAndMetadata]) -> None:
        """Remember that a transaction has stored these offsets."""
        self.last_error = None
        for partition, offset in offsets.items():
            if state := self._partitions.get(partition):
                self._confirm(state, offset)

    def _confirm(self, state: PartitionState, offset: OffsetAndMetadata) -> None:
        """Remember that the group has stored this offset for certain."""
        state.confirmed = measure_reach(offset.offset, offset.metadata)
        if self.lost is not None:
            self.lost.note_stored(state.partition, offset)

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
        """Yield to the event loop once, so that background commits that were just requested queue up for the lock.

        The caller's own commit then gets the lock after them, which keeps commits in the order of their requests.
        """
        if self._background:
            await asyncio.sleep(0)

    async def commit_with_lock_held(self, pending: PendingOffsets, *, replaces_lost: bool = False) -> None:
        """Commit offsets, except those of deleted topics, and note them in the states of their partitions.

        It retries while Redis is unreachable, or if the member epoch has just changed. Raises KafkaError if a member
        has lost one of the partitions, if an offset is rejected, or after the last retry. Redis rejects a commit if a
        failover has lost the previous one. `replaces_lost` turns that check off, to repeat such a lost commit.
        """
        group = self._group
        commits = [
            self.build_commit(partition, offset)
            for partition, (offset, _) in pending.items()
            if not self.is_deleted(self.get_topic(partition))
        ]
        if replaces_lost:
            commits = [commit._replace(previous_offset=UNKNOWN, previous_done_count=UNKNOWN) for commit in commits]
        for attempt in range(RETRIES_MAX + 1):
            membership = self.membership
            if membership is not None:
                self._check_still_assigned(pending)
            if not commits:
                return
            for _, state in pending.values():
                if state is not None:
                    state.committed = UNKNOWN  # until the response, because even a failed commit may be stored
            try:
                errors = await self._engine().offsets.commit(
                    group,
                    commits,
                    member_id=membership.member_id if membership else NO_MEMBER_ID,
                    epoch=membership.epoch if membership else NO_MEMBER_EPOCH,
                    instance_id=self._config.group_instance_id,
                )
            except KafkaError as error:
                self.last_error = error
                if attempt == RETRIES_MAX:
                    raise
                if error.code is ErrorCode.STALE_MEMBER_EPOCH and membership is not None:
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(1):
                            await membership.wait_for_heartbeat()  # its response has the new member epoch
                elif error.retriable:
                    await asyncio.sleep(RETRY_S * (attempt + 1))
                else:
                    raise
                continue
            for partition_error in errors:
                if partition_error is not None:
                    raise partition_error
            self.last_error = None
            self._mark_committed(pending)
            return

    def _check_still_assigned(self, pending: PendingOffsets) -> None:
        """Raise KafkaError unless each partition has been assigned without a break since the commit was requested.

        A partition that was revoked and assigned again has a new state object. It is rejected, too, because another
        member may have committed a later offset in between.
        """
        for partition, (_, state) in pending.items():
            if state is None or self._partitions.get(partition) is not state:
                raise make_not_assigned_error(partition)

    def get_topic(self, partition: TopicPartition) -> Topic | None:
        """Return the topic that this consumer reads the partition from; None if it is not assigned or not found yet.

        If the topic was deleted and another one was created with its name, this can still be the deleted one.
        """
        state = self._partitions.get(partition)
        return None if state is None else state.topic

    def is_deleted(self, topic: Topic | None) -> bool:
        """Return whether the topic was deleted. Its offsets would be wrong for a new topic of the same name."""
        return topic is not None and self._engine().topics.by_id(topic.id) is None

    def _mark_committed(self, pending: PendingOffsets) -> None:
        """Store the committed offsets in the states of their partitions.

        Polled records before a committed offset count as finished. So this also sets the event `finished`, on which a
        revocation waits for such records.
        """
        for offset, state in pending.values():
            if state is not None:
                state.committed = offset.offset
                self._confirm(state, offset)
                state.finished_offset = max(state.finished_offset, min(offset.offset, state.position))
        self._buffer.finished.set()

    def _log_failure(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()):
            log.warning(
                "Group %r: a background commit failed. Unless a later one succeeds, its records are read again: %s",
                self._config.group_id,
                error,
            )
