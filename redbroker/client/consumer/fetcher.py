"""Fetches batches ahead of the caller: one task reads all assigned partitions from the log.

    find positions ──► read partitions with a free buffer, at most `prefetch_bytes` in all
          ▲                       │ no new records
          └── wait until records are appended, the caller polls, seeks or pauses, or partitions change

If Redis is unreachable, the fetcher retries. Errors that only the caller can solve, as a truncated log, are stored in
`PartitionState.error`, and raised when the caller polls.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import time
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from redbroker.base.background import all_of
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.client.consumer.aborted import hide_aborted
from redbroker.client.consumer.partition_state import (
    DEFAULT,
    EARLIEST,
    LATEST,
    REFUSED,
    LogTruncatedError,
    PartitionState,
    end_of,
)
from redbroker.client.consumer.wakeup import Wakeup
from redbroker.engine.groups.offsets import UNSTABLE
from redbroker.engine.log.log import Bounds, Read, ReadResult

if TYPE_CHECKING:
    from redbroker.client.consumer.config import ConsumerConfig
    from redbroker.engine.groups.offsets import Committed
    from redbroker.engine.interface import ClientEngine


log = logging.getLogger(__name__)

WAIT_S = 5.0
"""After this time without new records, the log is read anyway, in case a notification was lost."""
RETRY_S = 0.1
FOUND_AT_ONCE = 500
EXPLAIN_AFTER_S = 5.0
"""If a partition waits for longer for the end of a transaction, the log explains it."""
EXPLAIN_AGAIN_S = 60.0
DELETED = frozenset({ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.UNKNOWN_TOPIC_ID})
FetchCommitted = Callable[[list[TopicPartition]], Awaitable["dict[TopicPartition, Committed]"]]


class Fetcher:
    """Fills the buffers of `partitions`.

    committed   returns the committed offsets
    discard     discards the decoded records of a partition
    in_group    whether a group assigns the partitions. It also handles topics that are deleted and created again
    arrived     an event that is set when the caller may find new records or an error
    """

    def __init__(
        self,
        engine: ClientEngine,
        config: ConsumerConfig,
        partitions: dict[TopicPartition, PartitionState],
        committed: FetchCommitted,
        discard: Callable[[PartitionState], None],
    ) -> None:
        self._engine = engine
        self._config = config
        self._partitions = partitions
        self._committed = committed
        self._discard = discard
        self._fetches = engine.log.fetches()
        self.in_group = False
        self.reassign: Callable[[TopicPartition], None] | None = None
        """If set, it is called for a partition whose log has lost polled records, and the fetcher does not go back."""
        self.arrived = asyncio.Event()
        self.wakeup = Wakeup()
        self.last_error: KafkaError | None = None
        self._explained_s = -math.inf  # when the log explained last why a partition waits
        self._first = 0  # index of the partition that the next read begins with

    async def run(self) -> None:
        """Fetch until cancelled."""
        while True:
            try:
                await self._find_positions()
                await self._read()
            except KafkaError as error:
                self.last_error = error
                log.debug("A fetch failed and is retried: %s", error)
                await asyncio.sleep(RETRY_S * random.uniform(0.5, 1.5))

    @property
    def partition_bytes(self) -> int:
        """Buffer size of each partition: its share of `prefetch_bytes`."""
        return max(2, self._config.prefetch_bytes // max(1, len(self._partitions)))

    def on_taken(self, state: PartitionState, before: int) -> None:
        """Fetch again if a buffer that held `before` bytes is now half empty."""
        if before >= self.partition_bytes // 2 > state.buffered_bytes:
            self.wakeup.wake()

    # --- positions -----------------------------------------------------------------------------------------------

    async def _find_positions(self) -> None:
        """Find the position of each partition that has none."""
        now_s = time.monotonic()
        states = [
            each
            for each in self._partitions.values()
            if not each.has_position and each.error is None and each.retry_s <= now_s
        ]
        if not states:
            return
        existing = [each for each in states if self._exists(each)]
        versions = [each.version for each in existing]
        unset = [each.partition for each in existing if each.reset_to is None and each.reset_time_ms is None]
        try:
            committed = await self._committed(unset) if unset else {}
        except KafkaError as error:
            for state in existing if error.code in REFUSED else ():
                self._retry_later(state, error)
            raise

        async def find(state: PartitionState, version: int) -> None:
            try:
                if state.version == version:
                    await self._find_position(state, committed.get(state.partition))
            except KafkaError as error:  # other partitions may be on a server that responds
                self._retry_later(state, error)

        for some in split_into_chunks(list(zip(existing, versions, strict=True)), FOUND_AT_ONCE):
            await all_of(*(find(*each) for each in some))
        self.arrived.set()

    async def _find_position(self, state: PartitionState, committed: Committed | None) -> None:
        if committed is UNSTABLE:
            self._wait_for_transaction(state)
        elif state.reset_time_ms is not None:
            await self._seek_to_time(state, state.reset_time_ms)
        elif state.reset_to == DEFAULT:
            await self._apply_reset_policy(state, "nothing was read of it")
        elif state.reset_to is not None:
            await self._seek_to(state, state.reset_to)
        elif committed is not None and committed.offset >= 0:
            state.seek(committed.offset, committed.leader_epoch)
            await self._check_truncation(state)
        else:
            await self._begin_without_commit(state)

    async def _begin_without_commit(self, state: PartitionState) -> None:
        if state.from_beginning:
            await self._seek_to(state, EARLIEST)
        elif state.start >= 0:
            state.seek(state.start, state.start_epoch)
        else:
            await self._apply_reset_policy(state, "there is no committed offset")
        state.began_at = state.position

    def _wait_for_transaction(self, state: PartitionState) -> None:
        """The committed offset is not final. If that lasts, log the reason."""
        message = (
            f"{state.partition}: waiting for the end of a transaction that changes its committed offset. To find the"
            " transaction, run `redbroker transaction list`."
        )
        self._retry_later(state, KafkaError(ErrorCode.UNSTABLE_OFFSET_COMMIT, message))
        now_s = time.monotonic()
        if now_s - state.progress_s > EXPLAIN_AFTER_S and now_s - self._explained_s > EXPLAIN_AGAIN_S:
            self._explained_s = now_s
            log.warning("Group %r: %s", self._config.group_id, message)

    def _retry_later(self, state: PartitionState, error: KafkaError | None = None) -> None:
        """Do not read a partition for `RETRY_S`. The caller learns of a missing right at its next poll."""
        if error is not None and error.code in REFUSED:
            self._raise_at_poll(state, error)
        self.last_error = error or self.last_error
        state.retry_s = time.monotonic() + RETRY_S

    def _exists(self, state: PartitionState) -> bool:
        """Whether the partition exists. If not, it is looked up again later."""
        topic = self._engine.topics.get(state.partition.topic)
        if topic is not None and 0 <= state.partition.partition < topic.partitions:
            state.topic = topic
            return True
        error = KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"{state.partition} does not exist (yet).")
        self._retry_later(state, self._engine.topics.refused.get(state.partition.topic, error))
        self._engine.topics.changed()
        return False

    async def _apply_reset_policy(self, state: PartitionState, reason: str) -> None:
        """Seek as `auto_offset_reset` defines. With `none`, the caller gets an error."""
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
        elif policy == "earliest" or state.from_beginning:
            await self._seek_to(state, EARLIEST)
        elif ago_ms is not None:
            await self._seek_to_time(state, max(0, int(time.time() * 1000) - ago_ms))
        else:
            await self._seek_to(state, LATEST)

    def _raise_at_poll(self, state: PartitionState, error: KafkaError) -> None:
        state.error = error
        self.arrived.set()

    async def _seek_to(self, state: PartitionState, reset_to: int) -> None:
        version = state.version
        bounds = await self._bounds(state)
        if state.version == version:
            committed = self._config.committed
            offset = bounds.log_start_offset if reset_to == EARLIEST else end_of(bounds, committed=committed)
            state.seek(offset, bounds.leader_epoch)
            state.update_log(bounds, committed=committed)

    async def _seek_to_time(self, state: PartitionState, time_ms: int) -> None:
        assert state.topic is not None
        version = state.version
        [found] = await self._engine.log.find_time([(state.topic, state.partition.partition, time_ms)], fail_fast=True)
        if isinstance(found, KafkaError):
            raise found
        if state.version != version:
            return
        if found is None:
            await self._seek_to(state, LATEST)
        else:
            offset, _, leader_epoch = found
            state.seek(offset, leader_epoch)

    async def _bounds(self, state: PartitionState) -> Bounds:
        assert state.topic is not None
        [bounds] = await self._engine.log.bounds([(state.topic, state.partition.partition)], fail_fast=True)
        if isinstance(bounds, KafkaError):
            raise bounds
        return bounds

    # --- reading -------------------------------------------------------------------------------------------------

    async def _read(self) -> None:
        """Read all partitions whose buffer is less than half full. Without new records, wait."""
        now_s = time.monotonic()
        partition_bytes = self.partition_bytes
        free_bytes = self._config.prefetch_bytes - sum(each.buffered_bytes for each in self._partitions.values())
        ready = [
            each
            for each in self._partitions.values()
            if each.has_position
            and each.fetchable
            and each.error is None
            and 2 * each.buffered_bytes < partition_bytes
            and each.retry_s <= now_s
            and (each.topic is not None or self._exists(each))
        ]
        if not ready or free_bytes <= 0:
            await self.wakeup.wait(asyncio.sleep(self._wait_s(now_s)))
            return
        self._first = (self._first + 1) % len(ready)  # rotate, because the first ones may use up `free_bytes`
        ready = ready[self._first :] + ready[: self._first]
        most = self._config.max_partition_fetch_bytes
        committed = self._config.committed
        by_id = self._engine.topics.by_id  # returns the topic with its current configs
        reads = [
            Read(
                by_id(each.topic.id) or each.topic,
                each.partition.partition,
                each.fetch_offset,
                min(most, partition_bytes - each.buffered_bytes),
                each.leader_epoch,
                committed,
            )
            for each in ready
            if each.topic is not None
        ]
        versions = [each.version for each in ready]
        results = await self._fetches.read(reads, free_bytes)
        at_end: list[tuple[Read, ReadResult | None]] = []
        changed = False
        for state, version, read, result in zip(ready, versions, reads, results, strict=True):
            if state.version != version or self._partitions.get(state.partition) is not state:
                changed = True
            elif result is None:
                at_end.append((read, None))
            elif isinstance(result, KafkaError):
                try:
                    await self._handle_error(state, result)
                except KafkaError as error:
                    self._retry_later(state, error)
                changed = True
            elif result.batches:
                state.update_log(result, committed=committed)
                batches = result.batches
                nbytes = result.nbytes
                if result.aborted:
                    batches = hide_aborted(batches, result.aborted)
                    nbytes = sum(len(each.batch) for each in batches)
                state.append(batches, nbytes)
                changed = True
            else:
                state.update_log(result, committed=committed)
                at_end.append((read, result))
        if changed:
            self.last_error = None
            self.arrived.set()
        elif at_end:
            await self.wakeup.wait(self._fetches.wait(at_end, self._wait_s(now_s)))

    def _wait_s(self, now_s: float) -> float:
        retrying = any(not each.has_position or each.retry_s > now_s for each in self._partitions.values())
        return RETRY_S if retrying else WAIT_S

    async def _handle_error(self, state: PartitionState, error: KafkaError) -> None:
        """React to the error of a read."""
        self.last_error = error
        if error.code is ErrorCode.FENCED_LEADER_EPOCH:
            await self._check_truncation(state)
        elif error.code is ErrorCode.UNKNOWN_LEADER_EPOCH:
            state.leader_epoch = -1
        elif error.code is ErrorCode.OFFSET_OUT_OF_RANGE:
            await self._handle_out_of_range(state)
        elif error.code is ErrorCode.CORRUPT_MESSAGE:  # the log is lost
            self._raise_at_poll(state, error)
        elif error.code in DELETED:
            self._retry_later(state)
            version = state.version
            await self._engine.topics.reload()
            if self.in_group:
                return
            topic = self._engine.topics.get(state.partition.topic)
            if (
                topic is not None
                and state.topic is not None
                and topic.id != state.topic.id
                and state.version == version
            ):
                log.warning("%s was deleted and created again. It is read from its start.", state.partition)
                state.reset(EARLIEST)
        else:
            self._retry_later(state, error)

    async def _handle_out_of_range(self, state: PartitionState) -> None:
        if state.position < state.fetch_offset:  # buffered records are still valid: poll them first
            self._retry_later(state)
            return
        version = state.version
        bounds = await self._bounds(state)
        if state.version != version:
            return
        self._retry_later(state)
        if state.position > bounds.high_watermark and state.record_epoch >= 0:
            await self._check_truncation(state)
            return
        if state.position < bounds.log_start_offset:
            reason = f"the records from its position {state.position} to {bounds.log_start_offset - 1} were deleted"
        elif state.position > bounds.high_watermark:
            reason = f"its position {state.position} is after the high watermark {bounds.high_watermark}"
        else:
            return  # the log has grown, or was created again: read again
        await self._lose_position(state, reason)

    async def _lose_position(self, state: PartitionState, reason: str) -> None:
        log.error(
            "%s: %s. auto_offset_reset (%s) decides where reading continues.",
            state.partition,
            reason,
            self._config.auto_offset_reset,
        )
        await self._apply_reset_policy(state, reason)

    async def _check_truncation(self, state: PartitionState) -> None:
        """After a failover, check whether the log was truncated before the position (KIP-320). If so, go back.

        Records that are fetched and not polled may be truncated, too, so they are fetched again. Until the check has
        succeeded, reads send the old leader epoch. Therefore no read continues after the truncation.
        """
        assert state.topic is not None
        self._discard(state)
        state.clear_buffer()
        if state.record_epoch < 0:
            state.leader_epoch = -1
            return
        version = state.version
        wanted = [(state.topic, state.partition.partition, state.record_epoch)]
        [end] = await self._engine.log.epoch_end(wanted, fail_fast=True)
        if isinstance(end, KafkaError):
            raise end
        if state.version != version:
            return
        state.leader_epoch = end.leader_epoch
        if end.end_offset >= state.position:
            return
        if self._config.auto_offset_reset == "none":
            self._raise_at_poll(state, LogTruncatedError(state.partition, state.position, end.end_offset))
        elif state.was_polled and self.reassign is not None:
            log.error(
                "%s: a failover truncated the log to offset %s, but records before offset %d were read. Reading"
                " starts again at the committed offset, or at the truncation if that is earlier.",
                state.partition,
                end.end_offset if end.end_offset >= 0 else "(unknown)",
                state.position,
            )
            state.rebalancing = True
            self.reassign(state.partition)
        elif end.end_offset >= 0:
            log.error(
                "%s: a failover truncated the log to offset %d, but records before offset %d were read. Reading"
                " continues at offset %d.",
                state.partition,
                end.end_offset,
                state.position,
                end.end_offset,
            )
            state.seek(end.end_offset, end.epoch)
            state.leader_epoch = end.leader_epoch
            state.began_at = min(state.began_at, end.end_offset)
        else:
            await self._lose_position(state, "a failover truncated the log to an unknown offset")
