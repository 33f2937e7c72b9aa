"""Fetches batches ahead of the caller: one task reads all assigned partitions from the log.

    find positions ──► read partitions with a free buffer, at most `prefetch_bytes` in all
          ▲                       │ no new records
          └── wait until records are appended, the caller polls, seeks or pauses, or partitions change

A small batch comes with its notification. It is buffered, and the wait goes on.

If Redis is unreachable, the fetcher retries. Errors that only the caller can solve, as a truncated log, are stored in
`PartitionState.error`, and raised when the caller polls.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Protocol

from redbroker.base.background import run_all
from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.progress import DueStep
from redbroker.base.troubles import Line, Owner, TroubleKey, Troubles
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.client.consumer.aborted import hide_aborted
from redbroker.client.consumer.commit_reach import CommitReach, measure_reach
from redbroker.client.consumer.partition_state import (
    ACCESS_ERRORS,
    DEFAULT,
    EARLIEST,
    LATEST,
    LogTruncatedError,
    PartitionState,
    get_end_offset,
)
from redbroker.client.consumer.skipped_records import log_skipped_records
from redbroker.client.consumer.wakeup import Wakeup
from redbroker.engine import Engine
from redbroker.engine.groups.offsets import UNSTABLE, Committed
from redbroker.engine.log.log import Bounds, EpochEnd, Read, ReadResult
from redbroker.engine.mover_duties import MoverDuties

if TYPE_CHECKING:
    from redbroker.client.consumer.config import ConsumerConfig
    from redbroker.engine.interface import ClientEngine


log = logging.getLogger(__name__)

WAIT_S = 5.0
"""After this time without new records, the log is read anyway, in case a notification was lost."""
RETRY_S = 0.1
CALLER_ITERATIONS = 3
"""Iterations of the event loop in which a new record is polled, its handler runs, and the result is sent."""
CONCURRENT_LOOK_UPS = 500
"""The positions of so many partitions are looked up concurrently."""
EXPLAIN_AFTER_S = 5.0
"""If a partition waits for longer for the end of a transaction, the log explains it."""
EXPLAIN_AGAIN_S = 60.0
DELETED = frozenset({ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.UNKNOWN_TOPIC_ID})
FetchCommitted = Callable[[list[TopicPartition]], Awaitable["dict[TopicPartition, Committed]"]]
FindRefusal = Callable[["dict[TopicPartition, Committed]"], Awaitable[KafkaError | None]]


class ResetExceptions(Protocol):
    """Knows where `auto_offset_reset` must skip nothing. Handlers have one."""

    async def load(self) -> None:
        """Look up what `was_added` needs in a group that is not new. Raises KafkaError."""

    def was_added(self, partition: TopicPartition) -> bool:
        """Return whether a partition without a commit is newer than the group, which then begins at its offset 0."""

    def was_held_up(self, partition: TopicPartition, log_start_offset: int) -> bool:
        """Return whether the position was deleted while a record waited, as for a retry, and held back the commit."""


class Fetcher:
    """Fills the buffers of `partitions`.

    fetch_committed   returns the committed offsets
    count_truncation  is called with the partition, the epoch of the lost records, and the new end of the log
    discard           discards the decoded records of a partition
    moves_events      whether it appends the delayed events of its partitions. With `kafka://`, the workers do that
    in_group          whether a group assigns the partitions. It also handles topics that are deleted and created again
    arrived           an event that is set when the caller may find new records or an error
    """

    def __init__(
        self,
        engine: ClientEngine,
        config: ConsumerConfig,
        partitions: dict[TopicPartition, PartitionState],
        fetch_committed: FetchCommitted,
        discard: Callable[[PartitionState], None],
        *,
        count_truncation: Callable[[TopicPartition, int, int], None],
        check_group_is_new: Callable[[], Awaitable[bool]] | None = None,
        troubles: Troubles | None = None,
        moves_events: bool = True,
    ) -> None:
        self._engine = engine
        self._mover_duties = engine.mover_duties if isinstance(engine, Engine) and moves_events else MoverDuties()
        self._config = config
        self._partitions = partitions
        self._fetch_committed = fetch_committed
        self._discard = discard
        self._count_truncation = count_truncation
        self._fetches = engine.log.create_fetches()
        self._topic_ids_at_start = {name: topic.id for name, topic in engine.topics.all().items()}
        self.in_group = False
        self.reassign: Callable[[TopicPartition], None] | None = None
        """If set, it is called for a partition whose log has lost polled records, and the fetcher does not go back."""
        self.forget_position: Callable[[TopicPartition], None] | None = None
        """If set, it is called before the fetcher goes back to a truncation: an offset noted earlier is wrong now."""
        self.check_commits: Callable[[list[TopicPartition]], Awaitable[None]] | None = None
        """If set, it is awaited after a failover that has lost no polled record of a partition: commits may be lost."""
        self.reset_exceptions: ResetExceptions | None = None
        self.find_refusal: FindRefusal | None = None
        """If set, it gets the commits at which partitions begin, and deleted positions. A poll raises its result."""
        self._check_group_is_new = check_group_is_new
        """If given, the records that the first position of a partition skips are logged. It decides the level."""
        self.arrived = asyncio.Event()
        self.wakeup = Wakeup()
        self.last_error: KafkaError | None = None
        self._troubles = troubles or Troubles()
        self._first_index = 0  # index of the partition that the next read begins with

    async def run(self) -> None:
        """Fetch until cancelled. A consumer that reads from Redis also appends the delayed events of its partitions."""
        with self._mover_duties.reading(self._partitions):
            await self._fetch_forever()

    async def _fetch_forever(self) -> None:
        backoff = Backoff(RETRY_S, jitter=(0.5, 1.5))
        while True:
            try:
                await self._find_positions()
                await self._read()
            except KafkaError as error:
                self.last_error = error
                for state in self._partitions.values():
                    state.read_error = error
                log.debug("A fetch failed and is retried: %s", error)
                await backoff.sleep()

    @property
    def partition_bytes(self) -> int:
        """Buffer size of each partition: its share of `prefetch_bytes`."""
        return max(2, self._config.prefetch_bytes // max(1, len(self._partitions)))

    def list_due_steps(self) -> list[DueStep]:
        """Return the step `read` for each partition that is not paused, and whose records the caller has polled.

        The check for stalls reports a step whose `read_count` stands still: such a partition is read at least every
        `WAIT_S`. While others fill the whole buffer, no read is due.
        """
        states = self._partitions.values()
        if sum(state.buffered_bytes for state in states) >= self._config.prefetch_bytes:
            return []
        return [
            DueStep("read", str(state.partition), state.read_count, state.read_error)
            for state in states
            if state.waits_for_read
        ]

    def on_taken(self, state: PartitionState, bytes_before: int) -> None:
        """Wake the fetcher if a poll has just taken so many batches of a partition that it should be read again.

        That is when its buffered bytes have fallen from `bytes_before` to less than half of its buffer size.
        """
        refill_below_bytes = self.partition_bytes // 2
        if state.buffered_bytes < refill_below_bytes <= bytes_before:
            self.wakeup.wake()

    # --- positions -----------------------------------------------------------------------------------------------

    async def _find_positions(self) -> None:
        """Find the position of each partition that has none, unless it has an error or waits for a retry.

        A partition whose position the caller changes meanwhile is left as it is. Raises KafkaError if the committed
        offsets cannot be read; an error of one partition only delays that one.
        """
        now_s = time.monotonic()
        states = [
            state
            for state in self._partitions.values()
            if not state.has_position and state.error is None and state.retry_s <= now_s
        ]
        if not states:
            return
        self._mover_duties.changed.set()  # they may be new, and this process appends their delayed events when due
        existing = [state for state in states if self._resolve_topic(state)]
        versions = [state.version for state in existing]  # a seek changes the version
        starting_at_commit = [  # the others go where the caller has sought: to the start, the end or a time
            state.partition for state in existing if state.reset_to is None and state.reset_time_ms is None
        ]
        try:
            committed = await self._fetch_committed(starting_at_commit) if starting_at_commit else {}
            # Without a commit, `auto_offset_reset` may skip records, which is expected only in a new group. Ask now:
            # once these positions are known, they can be committed, and the group no longer looks new.
            is_group_new = True
            if self._check_group_is_new is not None and any(commit.offset < 0 for commit in committed.values()):
                is_group_new = await self._check_group_is_new()
            if not is_group_new and self.reset_exceptions is not None:
                await self.reset_exceptions.load()  # which partitions are newer than the group, and must skip nothing
            if await self._refuse({key: commit for key, commit in committed.items() if commit is not UNSTABLE}):
                return
        except KafkaError as error:
            if error.code in ACCESS_ERRORS:  # a missing permission: `_retry_later` lets the next poll raise it
                for state in existing:
                    self._retry_later(state, error)
            raise

        async def find(state: PartitionState, version: int) -> None:
            try:
                if state.version == version:
                    await self._find_position(state, committed.get(state.partition), is_group_new=is_group_new)
            except KafkaError as error:  # do not stop the other partitions: their servers may respond
                self._retry_later(state, error)

        states_with_versions = list(zip(existing, versions, strict=True))
        for chunk in split_into_chunks(states_with_versions, CONCURRENT_LOOK_UPS):
            await run_all(*(find(state, version) for state, version in chunk))
        self.arrived.set()

    async def _refuse(self, positions: dict[TopicPartition, Committed]) -> bool:
        """Return whether `find_refusal` objects to these positions. If so, the next poll raises its error."""
        refusal = None if self.find_refusal is None else await self.find_refusal(positions)
        if refusal is None:
            return False
        for partition in positions.keys() & self._partitions.keys():
            self._raise_at_poll(self._partitions[partition], refusal)
        return True

    async def _find_position(self, state: PartitionState, committed: Committed | None, *, is_group_new: bool) -> None:
        """Set a partition's position: as a seek has requested, or else to its committed offset, if it has one."""
        if committed is UNSTABLE:  # an open transaction may still change the committed offset
            self._wait_for_transaction(state)
            return
        self._troubles.end(self._identify_transaction_wait(state))  # if such a wait was listed as a problem, it is over
        if state.reset_time_ms is not None:
            await self._seek_to_time(state, state.reset_time_ms)
        elif state.reset_to == DEFAULT:  # the caller wants the position that `auto_offset_reset` defines
            await self._apply_reset_policy(state, reason="seek_to_default was called")
        elif state.reset_to is not None:  # EARLIEST or LATEST
            await self._seek_to(state, state.reset_to)
        elif committed is not None and committed.offset >= 0:
            state.seek(committed.offset, committed.leader_epoch)
            state.confirmed = measure_reach(committed.offset, committed.metadata)
            await self.check_truncation(state)
        else:
            await self._begin_without_commit(state, is_group_new=is_group_new)

    async def _begin_without_commit(self, state: PartitionState, *, is_group_new: bool) -> None:
        """Set and remember the first position of a partition without a committed offset.

        A default that the caller has set for the partition comes before `auto_offset_reset`. So does offset 0 of a
        partition that was added to its topic after the group began: none of its records may be skipped.
        """
        if state.from_beginning:
            await self._seek_to(state, EARLIEST)
        elif state.default_offset >= 0:
            state.seek(state.default_offset, state.default_epoch)
        elif self.reset_exceptions is not None and self.reset_exceptions.was_added(state.partition):
            state.seek(0)  # and not at the log start: deleted records are then noticed as in any other partition
        else:
            has_moved = await self._apply_reset_policy(state, "there is no committed offset")
            logs_skipped_records = self._check_group_is_new is not None
            if has_moved and logs_skipped_records:
                log_skipped_records(self._config, state, is_group_new=is_group_new)
        if state.has_position:
            state.remember_uncommitted_reset()

    def _wait_for_transaction(self, state: PartitionState) -> None:
        """Look up a partition's position again later, because an open transaction may change its committed offset.

        If the partition has waited for `EXPLAIN_AFTER_S`, log a warning, at most once in `EXPLAIN_AGAIN_S`.
        """
        message = (
            f"{state.partition}: waiting for the end of a transaction that changes its committed offset. To find the"
            " transaction, run `redbroker transaction list`."
        )
        self._retry_later(state, KafkaError(ErrorCode.UNSTABLE_OFFSET_COMMIT, message))
        self._troubles.note(
            self._identify_transaction_wait(state),
            "stopped",
            Line(log, logging.WARNING, "Group %r: %s", self._config.group_id, message),
            reason=f"{state.partition} waits for the end of a transaction that changes its committed offset",
            remedy="To find the transaction, run `redbroker transaction list`.",
            count=0,
            remind_s=EXPLAIN_AGAIN_S,
            quiet_s=EXPLAIN_AFTER_S,
            ends_in_s=EXPLAIN_AGAIN_S,  # if the partition goes to another member
        )

    def _identify_transaction_wait(self, state: PartitionState) -> TroubleKey:
        owner = Owner(self._config.group_id or "", state.partition.topic)
        return TroubleKey(owner, "open transaction", state.partition.partition)

    def _retry_later(self, state: PartitionState, error: KafkaError | None = None) -> None:
        """Do not read a partition for `RETRY_S`.

        If `error` is a missing permission, the caller's next poll raises it.
        """
        if error is not None and error.code in ACCESS_ERRORS:
            self._raise_at_poll(state, error)
        self.last_error = error or self.last_error
        state.read_error = error or state.read_error
        state.retry_s = time.monotonic() + RETRY_S

    def _resolve_topic(self, state: PartitionState) -> bool:
        """Store the partition's topic in its state, and return True.

        If it does not exist, schedule a retry and return False.
        """
        topic = self._engine.topics.get(state.partition.topic)
        if topic is not None and 0 <= state.partition.partition < topic.partitions:
            state.topic = topic
            return True
        error = KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"{state.partition} does not exist (yet).")
        # If the brokers have refused access to the topic, report that error instead.
        self._retry_later(state, self._engine.topics.refused.get(state.partition.topic, error))
        self._engine.topics.changed()  # makes the engine reload the topics soon
        return False

    async def _apply_reset_policy(self, state: PartitionState, reason: str) -> bool:
        """Seek as `auto_offset_reset` defines, and return whether it did: not if the position changes meanwhile.

        With `none`, it does not seek, and the next poll raises an error that gives `reason`.
        """
        policy = self._config.auto_offset_reset
        ago_ms = self._config.reset_duration_ms
        if policy == "none":
            self._raise_at_poll(
                state,
                KafkaError(
                    ErrorCode.OFFSET_OUT_OF_RANGE,
                    f"{state.partition}: {reason}, and auto_offset_reset is none. Fix: seek to an offset.",
                ),
            )
            return False
        if policy == "earliest" or state.from_beginning:
            return await self._seek_to(state, EARLIEST)
        if ago_ms is not None:
            return await self._seek_to_time(state, max(0, int(time.time() * 1000) - ago_ms))
        return await self._seek_to(state, LATEST)

    def _raise_at_poll(self, state: PartitionState, error: KafkaError) -> None:
        state.error = error
        self.arrived.set()

    async def _seek_to(self, state: PartitionState, reset_to: int) -> bool:
        """Seek to the start (EARLIEST) or the end (LATEST) of the log, and return True.

        If the position changes during the look-up, keep it and return False.
        """
        version = state.version
        bounds = await self._load_bounds(state)
        if state.version != version:
            return False
        committed = self._config.reads_committed
        offset = bounds.log_start_offset if reset_to == EARLIEST else get_end_offset(bounds, committed=committed)
        state.seek(offset, bounds.leader_epoch)
        state.update_log(bounds, committed=committed)
        return True

    async def _seek_to_time(self, state: PartitionState, time_ms: int) -> bool:
        """Seek to the first record at or after a time, or to the end if there is none, and return True.

        If the application seeks during the look-up, which changes `state.version`, keep its position and return False.
        """
        assert state.topic is not None
        version = state.version
        [result] = await self._engine.log.find_time([(state.topic, state.partition.partition, time_ms)], fail_fast=True)
        if isinstance(result, KafkaError):
            raise result
        if state.version != version:
            return False
        if result is None:
            return await self._seek_to(state, LATEST)
        bounds = await self._load_bounds(state)
        if state.version != version:
            return False
        offset, _, leader_epoch = result
        state.seek(offset, leader_epoch)
        state.log_start_offset = bounds.log_start_offset
        return True

    async def _load_bounds(self, state: PartitionState) -> Bounds:
        """Return where the partition's log starts and ends. Raises KafkaError without waiting for a failover."""
        assert state.topic is not None
        [bounds] = await self._engine.log.bounds([(state.topic, state.partition.partition)], fail_fast=True)
        if isinstance(bounds, KafkaError):
            raise bounds
        return bounds

    # --- reading -------------------------------------------------------------------------------------------------

    async def _read(self) -> None:
        """Read once from all partitions whose buffer is less than half full, and buffer the batches.

        If there is nothing to read, or the read returns nothing, wait until records are appended, the fetcher is woken,
        or a time limit ends.
        """
        now_s = time.monotonic()
        partition_bytes = self.partition_bytes
        free_bytes = self._config.prefetch_bytes - sum(state.buffered_bytes for state in self._partitions.values())
        ready = self._select_ready(partition_bytes, now_s)
        if not ready or free_bytes <= 0:
            await self.wakeup.wait(asyncio.sleep(self._choose_wait_s(now_s)))
            return
        # Begin each read with another partition. The first ones may use up `free_bytes`, and would starve the others.
        self._first_index = (self._first_index + 1) % len(ready)
        ready = ready[self._first_index :] + ready[: self._first_index]
        reads = self._build_reads(ready, partition_bytes)
        versions = [state.version for state in ready]  # a seek or a discarded buffer changes the version
        results = await self._fetches.read(reads, free_bytes)
        committed = self._config.reads_committed
        empty_reads: list[tuple[Read, ReadResult | None]] = []
        changed = False
        for state, version, read, result in zip(ready, versions, reads, results, strict=True):
            if not self._is_current(state, version):
                changed = True  # the result is outdated
            elif result is None:  # its request is still in flight, or the next wait makes it
                empty_reads.append((read, None))
            elif isinstance(result, KafkaError):
                try:
                    await self._handle_error(state, result)
                except KafkaError as error:
                    self._retry_later(state, error)
                changed = True
            elif result.batches:
                self._buffer_result(state, result)
                changed = True
            else:
                state.update_log(result, committed=committed)
                if state.fetch_offset >= state.end_offset:  # otherwise records are missing, as from a slow bucket
                    state.note_read_progress()
                empty_reads.append((read, result))
        if changed:
            self.last_error = None
            self.arrived.set()
            await _yield_if_caught_up(ready)
        else:
            wait_s = self._choose_wait_s(now_s)
            await self.wakeup.wait(self._wait_for_records(ready, versions, empty_reads, free_bytes, wait_s))

    async def _wait_for_records(
        self,
        states: list[PartitionState],
        versions: list[int],
        reads: list[tuple[Read, ReadResult | None]],
        free_bytes: int,
        wait_s: float,
    ) -> None:
        """Buffer the records that come with notifications, until one of these reads must be repeated, or for `wait_s`.

        The three lists have an element for each partition. Records that do not fit into `free_bytes`, or whose
        partition has had a seek, are dropped: reads fetch them.
        """
        partition_bytes = self.partition_bytes

        def take(index: int, result: ReadResult) -> bool:
            nonlocal free_bytes
            state = states[index]
            if result.nbytes >= free_bytes or not self._is_current(state, versions[index]):
                return False
            free_bytes -= result.nbytes
            self._buffer_result(state, result)
            self.last_error = None
            self.arrived.set()
            read, _ = reads[index]
            has_same_configs = self._engine.topics.get(read.topic.name) is read.topic
            return has_same_configs and _wants_records(state, partition_bytes)

        await self._fetches.wait(reads, wait_s, take)

    def _is_current(self, state: PartitionState, version: int) -> bool:
        """Return whether there was no seek or rebalance since a partition had this version."""
        return state.version == version and self._partitions.get(state.partition) is state

    def _buffer_result(self, state: PartitionState, result: ReadResult) -> None:
        """Add the batches of a read to the partition's buffer, without the records of aborted transactions."""
        state.update_log(result, committed=self._config.reads_committed)
        state.note_read_progress()
        batches = result.batches
        nbytes = result.nbytes
        if result.aborted:
            batches = hide_aborted(batches, result.aborted)
            nbytes = sum(len(stored.batch) for stored in batches)
        state.append(batches, nbytes)

    def _select_ready(self, partition_bytes: int, now_s: float) -> list[PartitionState]:
        """Return the partitions that can be read now, and that have buffered less than half of `partition_bytes`."""
        return [
            state
            for state in self._partitions.values()
            if state.has_position
            and _wants_records(state, partition_bytes)
            and state.retry_s <= now_s
            and (state.topic is not None or self._resolve_topic(state))
        ]

    def _build_reads(self, states: list[PartitionState], partition_bytes: int) -> list[Read]:
        """Return a read for each partition, which fills its buffer up to `partition_bytes`."""
        fetch_bytes_max = self._config.max_partition_fetch_bytes
        committed = self._config.reads_committed
        get_topic = self._engine.topics.by_id  # returns the topic with its current configs
        reads = []
        for state in states:
            assert state.topic is not None
            topic = get_topic(state.topic.id) or state.topic
            max_bytes = min(fetch_bytes_max, partition_bytes - state.buffered_bytes)
            # No keywords: they are slower, and this runs for each partition of each fetch.
            reads.append(
                Read(topic, state.partition.partition, state.fetch_offset, max_bytes, state.leader_epoch, committed)
            )
        return reads

    def _choose_wait_s(self, now_s: float) -> float:
        """Return how long the fetcher may be idle: briefly if a partition has no position or waits for a retry."""
        retrying = any(not state.has_position or state.retry_s > now_s for state in self._partitions.values())
        return RETRY_S if retrying else WAIT_S

    async def _handle_error(self, state: PartitionState, error: KafkaError) -> None:
        """React to the error of a read: correct the position or epoch, pass the error to the caller, or retry."""
        self.last_error = error
        state.read_error = error
        if error.code is ErrorCode.FENCED_LEADER_EPOCH:
            await self.check_truncation(state)
        elif error.code is ErrorCode.UNKNOWN_LEADER_EPOCH:
            state.leader_epoch = -1  # unknown, so the next read does not check the epoch
        elif error.code is ErrorCode.OFFSET_OUT_OF_RANGE:
            await self._handle_out_of_range(state)
        elif error.code is ErrorCode.CORRUPT_MESSAGE:  # the stored log is lost or damaged, so a retry cannot help
            self._raise_at_poll(state, error)
        elif error.code in DELETED:
            await self._handle_deleted_topic(state)
        else:
            self._retry_later(state, error)

    async def _handle_deleted_topic(self, state: PartitionState) -> None:
        """Retry the partition later, and reload the topics. If its topic was created again, read it from its start."""
        self._retry_later(state)
        version = state.version
        await self._engine.topics.reload()
        if self.in_group:  # the group revokes the old partition, and assigns the new one
            return
        topic = self._engine.topics.get(state.partition.topic)
        was_recreated = topic is not None and state.topic is not None and topic.id != state.topic.id
        if was_recreated and state.version == version:
            log.warning("%s was deleted and created again. It is read from its start.", state.partition)
            state.reset(EARLIEST)

    async def _handle_out_of_range(self, state: PartitionState) -> None:
        """Find a new position after a read outside of the log, once the caller has polled the buffered records.

        A position after the end may be the result of a failover, which is checked. Otherwise `auto_offset_reset`
        decides, unless the records were deleted while a record waited, as for a retry, and held back the commit. Then
        reading continues at the log start, so that no further records are skipped.
        """
        if state.position < state.fetch_offset:  # buffered records are still valid: poll them first
            self._retry_later(state)
            return
        version = state.version
        bounds = await self._load_bounds(state)
        if state.version != version:
            return
        self._retry_later(state)
        if state.position > bounds.high_watermark and state.record_epoch >= 0:
            await self.check_truncation(state)
            return
        state.log_start_offset = bounds.log_start_offset
        if state.position < bounds.log_start_offset:
            is_refused = await self._refuse({state.partition: Committed(state.position, state.record_epoch)})
            if is_refused or state.version != version:
                return
            # Nothing shows any more whether these offsets had records, or only markers and erased ones.
            reason = f"any records from its position {state.position} to {bounds.log_start_offset - 1} were deleted"
            exceptions = self.reset_exceptions
            if exceptions is not None and exceptions.was_held_up(state.partition, bounds.log_start_offset):
                self._continue_at_start(state, bounds, reason)
                return
        elif state.position > bounds.high_watermark:
            reason = f"its position {state.position} is after the high watermark {bounds.high_watermark}"
        else:
            return  # the log has grown, or was created again: read again
        await self._lose_position(state, reason)

    def _continue_at_start(self, state: PartitionState, bounds: Bounds, reason: str) -> None:
        """Seek to the start of the log, and log why: records were deleted while one waited, as for a retry."""
        log.error(
            "%s: %s, after a record had waited. Reading continues at offset %d.",
            state.partition,
            reason,
            bounds.log_start_offset,
        )
        state.seek(bounds.log_start_offset, bounds.leader_epoch)
        state.update_log(bounds, committed=self._config.reads_committed)
        state.remember_uncommitted_reset()

    async def _lose_position(self, state: PartitionState, reason: str) -> None:
        """Log why the position is invalid, seek as `auto_offset_reset` defines, and log where reading continues."""
        log.error(
            "%s: %s. auto_offset_reset (%s) decides where reading continues.",
            state.partition,
            reason,
            self._config.auto_offset_reset,
        )
        lost_position = state.position
        has_moved = await self._apply_reset_policy(state, reason)
        if not has_moved:
            return
        state.remember_uncommitted_reset()
        if lost_position < state.log_start_offset < state.position:
            log.error(
                "%s: reading continues at offset %d. The records from %d to %d still exist, and are skipped.",
                state.partition,
                state.position,
                state.log_start_offset,
                state.position - 1,
            )
        else:
            log.warning("%s: reading continues at offset %d.", state.partition, state.position)

    async def check_truncation(self, state: PartitionState) -> None:
        """After a failover, check whether the log was truncated before the position (KIP-320), and handle that.

        Records that are fetched and not polled may be truncated, too, so they are discarded and fetched again.
        `state.leader_epoch` is updated only when the check has succeeded. Until then, the log rejects each read for its
        old epoch, so the consumer cannot read past a truncation without noticing it.
        """
        assert state.topic is not None
        self._discard(state)
        state.clear_buffer()
        if state.record_epoch < 0:  # the epoch of the position is unknown, so there is nothing to check
            state.leader_epoch = -1
            return
        version = state.version
        topic = state.topic
        query = (topic, state.partition.partition, state.record_epoch)
        [end] = await self._engine.log.epoch_end([query], fail_fast=True)
        if isinstance(end, KafkaError):
            raise end
        is_truncated = end.end_offset < state.position
        if is_truncated and self._engine.is_remote:
            # The request has only the name of the topic, so the response may be about a new topic with that name.
            await self._engine.topics.reload()
            if self._engine.topics.by_id(topic.id) is None:
                await self._handle_deleted_topic(state)
                return
        if not is_truncated and state.was_polled and self.check_commits is not None:
            await self.check_commits([state.partition])  # the failover has kept the records, but may have lost commits
        if state.version != version:  # a seek has set another position meanwhile
            return
        state.leader_epoch = end.leader_epoch
        if not is_truncated:
            return
        if end.end_offset <= 0 and self._is_at_commit_in_new_topic(state):
            log.warning(
                "%s: the topic was created again, and lacks the committed offset %d. It is read from its start.",
                state.partition,
                state.position,
            )
            state.seek(0, end.leader_epoch)
            state.remember_uncommitted_reset()  # its commit replaces the wrong one
            state.confirmed = CommitReach.without_note(0)
            return
        self._count_truncation(state.partition, state.record_epoch, end.end_offset)
        await self._handle_truncation(state, end)

    def _is_at_commit_in_new_topic(self, state: PartitionState) -> bool:
        """Return whether a partition is still at its committed offset, in a topic that has replaced another one.

        That offset may be one of the deleted topic, whose last commit was on its way during the deletion.
        """
        assert state.topic is not None
        was_polled_or_sought = state.was_polled or state.polled_end_offset >= 0
        is_at_commit = not was_polled_or_sought and state.position == state.confirmed.offset
        has_replaced_topic = self._topic_ids_at_start.get(state.topic.name, state.topic.id) != state.topic.id
        return is_at_commit and has_replaced_topic

    async def _handle_truncation(self, state: PartitionState, end: EpochEnd) -> None:
        """React to a failover that has truncated the log to `end.end_offset` (-1: unknown), before the position.

        With `auto_offset_reset="none"`, the next poll raises an error. If the application has polled records and
        `reassign` is set, the partition is taken away and assigned again, so that the application forgets its offsets.
        Otherwise reading continues at the truncation or, if that is unknown, where `auto_offset_reset` says.
        """
        # Without a poll, `polled_end_offset` comes from a seek. The caller can correct that only if the end is known.
        caller_has_position = state.was_polled or (state.polled_end_offset >= 0 and end.end_offset >= 0)
        if self._config.auto_offset_reset == "none":
            self._raise_at_poll(state, LogTruncatedError(state.partition, state.position, end.end_offset))
        elif caller_has_position and self.reassign is not None:
            log.error(
                "%s: a restart or failover truncated the log to offset %s, but records before offset %d were read."
                " Reading starts again at the committed offset, or at the truncation if that is earlier.",
                state.partition,
                end.end_offset if end.end_offset >= 0 else "(unknown)",
                state.position,
            )
            state.rebalancing = True  # stops reads and polls
            self.reassign(state.partition)
        elif end.end_offset >= 0:
            log.error(
                "%s: a restart or failover truncated the log to offset %d, but records before offset %d were read."
                " Reading continues at offset %d.",
                state.partition,
                end.end_offset,
                state.position,
                end.end_offset,
            )
            if self.forget_position is not None:
                self.forget_position(state.partition)  # the caller must not commit an offset from before the truncation
            state.seek(end.end_offset, end.epoch)
            state.leader_epoch = end.leader_epoch
            # Earlier jumps of the position that still wait for their commit must not lead past the new end.
            for polled_end_offset, position in state.resets.items():
                state.resets[polled_end_offset] = min(position, end.end_offset)
            state.remember_uncommitted_reset()  # without its commit, later members would report this truncation again
            state.confirmed = CommitReach.without_note(min(state.confirmed.offset, end.end_offset))
        else:
            await self._lose_position(state, "a restart or failover truncated the log to an unknown offset")


def _wants_records(state: PartitionState, partition_bytes: int) -> bool:
    """Return whether a partition may be fetched, and has buffered less than half of `partition_bytes`."""
    return state.fetchable and state.error is None and 2 * state.buffered_bytes < partition_bytes


async def _yield_if_caught_up(states: list[PartitionState]) -> None:
    """Let the caller go first if all known records are fetched. The next read would only delay them."""
    if all(state.fetch_offset >= state.end_offset for state in states):
        for _ in range(CALLER_ITERATIONS):
            await asyncio.sleep(0)
