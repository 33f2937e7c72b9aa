"""Reads records of topics directly from Redis, alone or as a member of a consumer group.

    async with Consumer("orders", storage="redis://localhost:6379", group_id="billing") as consumer:
        async for record in consumer:
            print(record.key, record.value)

A record is finished when the caller polls the next one, or leaves the block without an error. Automatic commits contain
only finished records, so a crash may repeat records and never skips one. Without automatic commits, several tasks may
poll, and each record goes to one of them. Kafka clients can be members of the same group.
"""

import asyncio
import contextlib
import time
from collections.abc import Collection, Coroutine, Mapping, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Any, ClassVar, Self, Unpack

import anyio

from redbroker.base.background import cancel_and_wait, start_own_task
from redbroker.base.durations import Duration, parse_wait_s
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.progress import DueStep
from redbroker.base.secret import hide_locals
from redbroker.base.types import TopicPartition
from redbroker.client.connection import Connection, configure_client, preload_for_reading
from redbroker.client.consumer import log_offsets
from redbroker.client.consumer.assignment import Assignment
from redbroker.client.consumer.commits import IN_TRANSACTION, Commits, Offsets
from redbroker.client.consumer.config import ConsumerConfig, RebalanceListener, validate_topics
from redbroker.client.consumer.fetch_buffer import DECODED_BYTES_MAX, FetchBuffer
from redbroker.client.consumer.fetcher import Fetcher
from redbroker.client.consumer.freed_memory import keep_freed_memory
from redbroker.client.consumer.health import Health, compute_health
from redbroker.client.consumer.log_ends import LogEnds
from redbroker.client.consumer.membership import Membership
from redbroker.client.consumer.partition_state import DEFAULT, EARLIEST, LATEST, PartitionState, get_end_offset
from redbroker.client.consumer.transactions import MemberTransactions
from redbroker.client.consumer.work import WorkLoop, WorkSource
from redbroker.client.keywords import ConsumerSettings
from redbroker.client.types import ConsumerRecord, OffsetAndMetadata
from redbroker.engine.interface import ClientEngine
from redbroker.engine.rules.member_label import MemberLabel

if TYPE_CHECKING:
    from redbroker.client.producer.producer import Producer

__all__ = ["Consumer", "RebalanceListener"]

CLOSED = "This consumer is closed. Fix: use it inside `async with`."
SEVERAL_READERS = (
    "Several tasks or threads read from this consumer. So an automatic commit could contain a record that one of them"
    " has not finished. Fix: give each its own consumer, or pass enable_auto_commit=False and commit what is done."
)
YIELD_S = 0.002
"""If records are always available, polls let other tasks run at this interval."""


class Consumer:
    """Reads records. Users get its subclass `redbroker.Consumer`, whose docstring explains it."""

    _connection_class: ClassVar[type[Connection] | None] = None
    """What it creates if it gets no `Connection` to share. Without one, it can only share."""

    @hide_locals
    def __init__(
        self,
        *topics: str,
        storage: str | Connection | None = None,
        config: Mapping[str, Any] | None = None,
        **settings: Unpack[ConsumerSettings],
    ) -> None:
        self.config, self._connection, self._shared = configure_client(
            ConsumerConfig, self._connection_class, storage, config, settings
        )
        self._topics: tuple[str, ...] = validate_topics(topics)
        self._pattern: str | None = None
        self._partitions: dict[TopicPartition, PartitionState] = {}
        self._buffer = FetchBuffer(self.config, self._partitions, self._connection._troubles)
        self.commits = Commits(self.config, self._partitions, self._buffer, lambda: self._engine)
        self._assignment = Assignment(
            self.config, self._partitions, self._buffer, self.commits.commit_finished, on_change=self._wake
        )
        self._work_source = WorkSource(self._partitions, self._buffer, self.commits, poll=self.getmany, wake=self._wake)
        self._yielded_s = 0.0  # monotonic time at which a poll last let other tasks run
        self._waiting_task: asyncio.Task[Any] | None = None  # in a poll; only noted with automatic commits
        self._open_engine: ClientEngine | None = None  # None while the consumer is closed
        self._open_fetcher: Fetcher | None = None
        self.membership: Membership | None = None
        self._default_assignor: str | None = None  # for `Membership`; a subscription sets it before it subscribes
        self._label: MemberLabel | None = None  # for `Membership`; an app sets it before it subscribes
        self._member_ids_to_remove: set[str] = set()  # for `Membership`; a restarted runner passes it on
        self._only_listens = False  # set before it opens: it leaves the polls and duties of a reader to others
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._stack = contextlib.AsyncExitStack()

    def __repr__(self) -> str:
        group = f" of group {self.config.group_id!r}" if self.config.group_id else ""
        if self._open_engine is None:
            return f"<Consumer{group}: closed>"
        if self.membership is None:
            state = "open"
        elif self.membership.fatal:
            state = "failed"
        else:
            state = f"member epoch {self.membership.epoch}"
        return f"<Consumer{group}: {state}, {len(self._partitions)} partitions>"

    # --- opening and closing -------------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        if self._open_engine is not None:
            raise RuntimeError("This consumer is open already.")
        preload_for_reading()
        if self._shared:  # the caller has passed the connection, and opens and closes it
            await self._connection._wait_until_shareable()
        else:
            await self._stack.enter_async_context(self._connection)
        engine = self._connection.engine
        try:
            if not engine.topics.is_listed:  # the list shows later which topics are newer than the subscription
                await engine.topics.catch_up(())
        except BaseException:
            await self._stack.aclose()
            raise
        if not self._only_listens:
            engine.start_reading()
        self._open_engine = engine
        self._assignment.topics = engine.topics
        keep_freed_memory(self.config.prefetch_bytes)
        # If `auto_offset_reset` skips records, the fetcher logs that: as a warning, unless the group is new.
        logs_skipped_records = self.config.group_id is not None and self.config._reset_skips_records
        self._open_fetcher = Fetcher(
            engine,
            self.config,
            self._partitions,
            self.commits.fetch_start_offsets,
            self._buffer.discard,
            count_truncation=self.commits.count_truncation,
            check_group_is_new=self.commits.check_group_is_new if logs_skipped_records else None,
            troubles=self._connection._troubles,
            moves_events=not self._only_listens,
        )
        self._start_task("fetch", self._open_fetcher.run())
        self._start_task("log ends", LogEnds(engine.log, self.config, self._partitions).run())
        if self.config.enable_auto_commit and self.config.group_id:
            self._start_task("commit", self.commits.commit_regularly())
        try:
            await engine.topics.catch_up(() if self._pattern else self._topics)
            if self._topics or self._pattern:
                self.subscribe(self._topics, pattern=self._pattern)
        except BaseException as error:
            await self.__aexit__(type(error), error, None)
            raise
        return self

    async def __aexit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Close the consumer: commit and leave the group within `close_timeout_ms`, then stop all tasks.

        The records that were polled last count as finished only if the block ends without an error.
        """
        with anyio.CancelScope(shield=True):
            try:
                with anyio.move_on_after(self.config.close_timeout_ms / 1000):
                    await self._work_source.close()
                    if error is None:
                        self._buffer.finish_polled()
                    await self._stop_task("fetch")
                    await self._stop_task("commit")
                    await self.commits.wait_for_background()
                    await self._leave()
                for name in list(self._tasks):
                    await self._stop_task(name)
                self.commits.cancel_background()
                self._work_source.cancel()
            finally:
                for task in self._tasks.values():  # tasks are left only if the steps above were interrupted
                    task.cancel()
                self._tasks.clear()
                self._wake()
                self._open_engine = None
                self._open_fetcher = None
                self._assignment.topics = None
                self.membership = None
                self.commits.membership = None
                self._partitions.clear()
                self._buffer.clear()
                await self._stack.aclose()

    async def _leave(self) -> None:
        """Call the listener's `on_revoked`, commit the finished records, and leave the group."""
        owned = sorted(self._partitions)
        membership = self.membership
        if membership is not None and owned:
            await self._assignment.listener.on_revoked(owned)
        await self.commits.commit_finished(owned)
        await self._stop_task("lost commits")
        await self._stop_task("membership")
        self.membership = None
        self.commits.membership = None
        self._fetcher.in_group = False
        self._fetcher.reassign = None
        self._fetcher.check_commits = None
        if membership is not None:
            await membership.leave()

    # --- subscription --------------------------------------------------------------------------------------------

    def subscribe(
        self, topics: Collection[str] = (), *, pattern: str | None = None, listener: RebalanceListener | None = None
    ) -> None:
        """Read topics, and share their partitions with the other members of the group. It joins in the background.

        `pattern` is an RE2 expression that matches whole topic names. Without a `group_id`, the consumer reads all
        partitions of `topics`. Raises RuntimeError if it is subscribed already, and `KafkaError` for an invalid topic
        name, or for a pattern without a group.

            consumer.subscribe(["orders", "refunds"])
        """
        self._topics = validate_topics(topics)
        self._pattern = pattern
        self._assignment.listener = listener or self._assignment.listener
        if self._open_engine is None:  # `__aenter__` calls this again
            return
        if self.membership is not None or "membership" in self._tasks:
            raise RuntimeError("This consumer is subscribed already. Fix: `await consumer.unsubscribe()` first.")
        self._assignment.remember_existing_topics()
        if self.config.group_id is None:
            if pattern:
                raise KafkaError(ErrorCode.INVALID_GROUP_ID, "A pattern needs a group. Fix: set group_id.")
            self._assignment.assign_all(self._topics)
            self._start_task("membership", self._assignment.follow_topics(self._topics))
            return
        self._fetcher.in_group = True
        self.membership = Membership(
            self._engine,
            self.config,
            self._topics,
            pattern,
            assign=self._assignment.assign,
            revoke=self._assignment.revoke,
            lose=self._assignment.lose,
            reruns=self.commits.reruns,
            ids_to_remove=self._member_ids_to_remove,
            default_assignor=self._default_assignor,
            label=self._label,
        )
        self.commits.membership = self.membership
        # An app's handlers set these options, to notice and repair what a failover has lost: records or commits.
        self._fetcher.forget_position = self.commits.forget_position
        if self.commits.restarts_after_truncation:
            self._fetcher.reassign = self.membership.reassign
        if self.commits.lost is not None:
            self._fetcher.check_commits = self.commits.lost.check
            self.commits.check_truncation = self._fetcher.check_truncation
            self._start_task("lost commits", self.commits.lost.run(self.membership.epoch_changed))
        self._start_task("membership", self.membership.run())

    async def unsubscribe(self) -> None:
        """Stop reading all partitions, and leave the group.

        With automatic commits, finished records are committed first.
        """
        await self._leave()
        await self._stop_task("membership")
        self._assignment.replace(frozenset())
        self._topics = ()
        self._pattern = None

    def assign(self, partitions: Collection[TopicPartition]) -> None:
        """Read exactly these partitions, without sharing them. With a `group_id`, its committed offsets are used.

        Raises RuntimeError if the consumer is subscribed to topics.

            consumer.assign([TopicPartition("orders", 0)])
        """
        if self._topics or self._pattern:
            raise RuntimeError("This consumer is subscribed already. Fix: `await consumer.unsubscribe()` first.")
        self._assignment.replace({TopicPartition(*partition) for partition in partitions})

    def assignment(self) -> frozenset[TopicPartition]:
        """Return the partitions that this consumer reads."""
        return frozenset(self._partitions)

    def at_end(self, partition: TopicPartition) -> bool:
        """Return whether all records were polled that the partition had at the last read.

        False if it is not assigned.
        """
        state = self._partitions.get(partition)
        return state is not None and state.at_end

    def pause(self, *partitions: TopicPartition, keep: bool = False) -> None:
        """Return no records of these partitions until `resume`; without arguments, of all that are assigned now.

        Records that are fetched already are discarded, and fetched again later. For a short pause, `keep` keeps them.
        Raises `KafkaError` if a partition is not assigned.
        """
        for state in self._assignment.get(partitions):
            state.paused = True
            if keep:
                self._buffer.set_aside(state)
            else:
                self._buffer.discard(state)
                state.clear_buffer()
        if not keep:
            self._wake()

    def _discard_fetched(self) -> dict[TopicPartition, int]:
        """Fetch all records again that are not polled. Return the offset of each partition at which that begins."""
        for state in self._partitions.values():
            self._buffer.discard(state)
            state.clear_buffer()
        self._wake()
        return {partition: state.position for partition, state in self._partitions.items()}

    def resume(self, *partitions: TopicPartition) -> None:
        """Continue to read paused partitions; without arguments, all. Raises `KafkaError` if one is not assigned."""
        for state in self._assignment.get(partitions):
            state.paused = False
            state.progress_s = time.monotonic()
        self._wake()

    def default_to_beginning(self, *partitions: TopicPartition) -> None:
        """Read these partitions from their start if they have no committed offset, whatever `auto_offset_reset` is.

        Call it before they are read, as in a listener's `on_assigned`. Without arguments, it applies to all assigned
        partitions. Raises `KafkaError` if one is not assigned.
        """
        for state in self._assignment.get(partitions):
            state.from_beginning = True

    def default_to_offset(self, partition: TopicPartition, offset: int, *, leader_epoch: int = -1) -> None:
        """Read the partition from this offset if it has no committed one, whatever `auto_offset_reset` is.

        Call it before the partition is read, as in a listener's `on_assigned`. With the `leader_epoch` of the record
        before, reading begins earlier if a failover has lost that record. Raises `KafkaError` if the partition is not
        assigned.
        """
        for state in self._assignment.get([partition]):
            state.default_offset = offset
            state.default_epoch = leader_epoch

    # --- records -------------------------------------------------------------------------------------------------

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> ConsumerRecord:
        """Wait for the next record and return it. The record before it then counts as finished.

        It awaits nothing while decoded records are available. Raises `KafkaError` if a record cannot be decoded or a
        position is lost, and RuntimeError if the consumer is closed or has no topics.

            async for record in consumer:
                print(record.key, record.value)
        """
        buffer = self._buffer
        index = buffer.index
        try:  # cheaper than checking the length first, because only one call in hundreds finds the buffer used up
            record = buffer.records[index]
        except IndexError:
            pass
        else:
            buffer.index = index + 1
            return record
        self._check_not_in_transaction()
        buffer.finish_polled()
        await self._let_other_tasks_run()
        await self._wait_for_records(timeout_s=None)
        index = buffer.index
        buffer.index = index + 1
        return buffer.records[index]

    async def getmany(self, max_records: int | None = None, timeout_ms: Duration = 1_000) -> list[ConsumerRecord]:
        """Return up to `max_records` records (default: `max_poll_records`), in order per partition.

        Waits up to `timeout_ms` for the first record; the list is empty if none has arrived. The records of earlier
        polls then count as finished. Raises `KafkaError` if a record cannot be decoded or a position is lost, and
        RuntimeError if the consumer is closed, has no topics, or is in a transaction.

            for record in await consumer.getmany(500, timeout_ms=5_000):
                print(record.offset, record.value)
        """
        if max_records is None:
            max_records = self.config.max_poll_records
        buffer = self._buffer
        records = list[ConsumerRecord]()
        if not await self._poll(timeout_ms):
            return records
        decoded_bytes_max = buffer.decoded_bytes + DECODED_BYTES_MAX
        while len(records) < max_records:
            if not buffer.records:
                if buffer.decoded_bytes >= decoded_bytes_max:
                    break
                # Raising the error of a partition now would lose `records`, so leave that to the next poll.
                if not buffer.fill(self._fetcher.on_taken, raising=False):
                    break
            records += buffer.take(max_records - len(records))
        return records

    async def getchunk(self, timeout_ms: Duration = 1_000) -> Sequence[ConsumerRecord]:
        """Return some records of one partition, as many as are decoded together.

        Waits up to `timeout_ms` for the first record; the result is empty if none has arrived. The records of earlier
        polls then count as finished. Raises `KafkaError` if a record cannot be decoded or a position is lost, and
        RuntimeError if the consumer is closed, has no topics, or is in a transaction.
        """
        if not await self._poll(timeout_ms):
            return ()
        return self._buffer.take(len(self._buffer.records))

    async def _poll(self, timeout_ms: Duration) -> bool:
        """Mark the records of earlier polls as finished, and wait until the buffer has a record to return.

        Returns True if it has one, and False after the timeout. If the group session may have expired, this also waits
        for a heartbeat, because the buffered records may belong to another member by now.
        """
        # A plain number is converted here, which saves the call of `parse_wait_s` in each poll.
        if (type(timeout_ms) is int or type(timeout_ms) is float) and timeout_ms >= 0:
            timeout_s = timeout_ms / 1000
        else:
            timeout_s = parse_wait_s("timeout_ms", timeout_ms)
        self._check_not_in_transaction()
        buffer = self._buffer
        buffer.finish_polled()
        await self._let_other_tasks_run()
        has_records = buffer.index < len(buffer.records)
        if has_records and (self.membership is None or not self.membership.is_session_overdue):
            return True
        return await self._wait_for_records(timeout_s)

    def transactions(self, producer: "Producer", max_records: int | None = None) -> WorkLoop:
        """Read records, send others, and commit both together: each record has its effect exactly once.

            async for work in consumer.transactions(producer, max_records=500):
                for record in work:
                    work.send("invoices", record.value, key=record.key)

        The end of the body commits. After an exception or `break`, nothing is stored, and the records are read again;
        to keep them, call `await work.commit()` before. So what else the body does, such as a request to another
        service, may happen more than once. The loop raises `Fenced` if another consumer has the same
        `group_instance_id`, and the error of a record that can never be stored.

        Inside the loop, do not commit and do not poll. Other consumers see the results if they read committed records,
        which is the default. The call raises `KafkaError` without a `group_id`, and ValueError if the producer uses
        another storage.
        """
        if producer.sessions.cluster_id != self._engine.cluster_id:
            raise ValueError("The producer has another storage than the consumer. Fix: pass the same URL to both.")
        transactions = MemberTransactions(self.config, self.commits, producer)
        if max_records is None:
            max_records = self.config.max_poll_records
        return WorkLoop(self._work_source, transactions, producer.sessions.encode, max_records)

    def _check_not_in_transaction(self) -> None:
        if self.commits.in_transaction:
            raise RuntimeError(IN_TRANSACTION)

    async def _wait_for_records(self, timeout_s: float | None) -> bool:
        """Wait until the group session is valid and the buffer has records. Return False after the timeout.

        Raises errors that retrying cannot solve, such as a record that cannot be decoded or the end of the membership.
        """
        buffer = self._buffer
        task = self._note_only_reader() if "commit" in self._tasks else None
        try:
            async with asyncio.timeout(timeout_s):
                if self.membership is not None:
                    await self.membership.confirm_session()
                # Several tasks may poll, so another one may fill or use up the buffer while this one waits.
                while buffer.index == len(buffer.records):
                    # Update the position, but do not finish the last record: another task may still work on it.
                    buffer.sync_position()
                    fetcher = self._fetcher
                    self._raise_failure()
                    if not buffer.fill(fetcher.on_taken):
                        fetcher.arrived.clear()
                        await fetcher.arrived.wait()
        except TimeoutError:
            return False
        finally:
            if self._waiting_task is task:
                self._waiting_task = None
        return True

    def _note_only_reader(self) -> asyncio.Task[Any] | None:
        """Note that the current task waits for records, and return it. Raises RuntimeError if another one does, too.

        A poll of one task would finish the records of the other.
        """
        if self._waiting_task is not None and not self._waiting_task.cancelling():
            raise RuntimeError(SEVERAL_READERS)
        self._waiting_task = asyncio.current_task()
        return self._waiting_task

    async def _let_other_tasks_run(self) -> None:
        """Yield to the event loop, unless a poll has done so within the last `YIELD_S`.

        While records are buffered, polls never have to wait. Without this, heartbeats and fetches would not run.
        """
        if time.monotonic() - self._yielded_s > YIELD_S:
            await asyncio.sleep(0)
            self._yielded_s = time.monotonic()

    def _raise_failure(self) -> None:
        """Raise the reason why no records will arrive, if there is one."""
        if not (self._topics or self._pattern or self._partitions):
            raise RuntimeError("This consumer has no partitions. Fix: name topics, or call `subscribe` or `assign`.")
        if self.membership is not None and self.membership.fatal is not None:
            raise self.membership.fatal
        for task in self._tasks.values():
            if task.done() and not task.cancelled() and (error := task.exception()):
                raise error

    # --- positions -----------------------------------------------------------------------------------------------

    async def position(self, partition: TopicPartition) -> int:
        """Return the offset of the next record that a poll returns from this partition. Waits until it is known.

        Raises `KafkaError` if the partition is not assigned, and with REQUEST_TIMED_OUT after `default_api_timeout_ms`.
        Raises RuntimeError if the consumer is closed meanwhile.
        """
        [state] = self._assignment.get((partition,))
        limit_ms = self.config.default_api_timeout_ms
        try:
            async with asyncio.timeout(limit_ms / 1000):
                while not state.has_position:
                    if state.error is not None:
                        raise state.error
                    await asyncio.sleep(0.005)
                    if self._open_engine is None:
                        raise RuntimeError(CLOSED)
                    [state] = self._assignment.get((partition,))  # a rebalance may have removed or replaced it
        except TimeoutError:
            raise KafkaError(
                ErrorCode.REQUEST_TIMED_OUT,
                f"{partition}: its position was not found within default_api_timeout_ms ({limit_ms}). Either the"
                f" partition does not exist, or {self._engine.server} did not respond.",
            ) from None
        self._buffer.sync_position()
        return state.position

    def polled_to(self, partition: TopicPartition) -> int:
        """Return the offset after the last polled record of a partition, without waiting; -1 if it is unknown.

        Transaction markers that follow the record count as polled.
        """
        self._buffer.sync_position()
        state = self._partitions.get(partition)
        return -1 if state is None else state.position

    async def seek(self, partition: TopicPartition, offset: int, *, leader_epoch: int = -1) -> None:
        """Continue to read a partition at an offset. If the log does not contain it, `auto_offset_reset` applies.

        With the `leader_epoch` of the record before, reading continues earlier if a failover has lost that record.
        Raises `KafkaError` if the offset is negative or the partition is not assigned.

            await consumer.seek(TopicPartition("orders", 0), 41)
        """
        if offset < 0:
            raise KafkaError(ErrorCode.OFFSET_OUT_OF_RANGE, f"{offset} is not an offset. Fix: seek to 0 or more.")
        for state in self._prepare_seek((partition,)):
            state.seek(offset, leader_epoch)
            state.polled_end_offset = offset  # the records before it count as polled
        self._wake()

    async def seek_to_beginning(self, *partitions: TopicPartition) -> None:
        """Continue at the oldest record of these partitions, or of all. Raises `KafkaError` if one is not assigned."""
        for state in self._prepare_seek(partitions):
            state.reset(EARLIEST)
        self._wake()

    async def seek_to_end(self, *partitions: TopicPartition) -> None:
        """Skip to the end of these partitions, or of all, and read only new records.

        Raises `KafkaError` if one is not assigned.
        """
        for state in self._prepare_seek(partitions):
            state.reset(LATEST)
        self._wake()

    async def seek_to_default(self, *partitions: TopicPartition) -> None:
        """Continue where `auto_offset_reset` says, although the group has a committed offset.

        Without arguments, it applies to all partitions. Raises `KafkaError` if one is not assigned.
        """
        for state in self._prepare_seek(partitions):
            state.reset(DEFAULT)
        self._wake()

    async def seek_to_time(self, time_ms: int, *partitions: TopicPartition) -> None:
        """Continue at the first record at or after a time (ms since 1970). If there is none, continue at the end.

        Without `partitions`, it applies to all. Raises `KafkaError` if one is not assigned.
        """
        for state in self._prepare_seek(partitions):
            state.reset(time_ms=time_ms)
        self._wake()

    def _prepare_seek(self, partitions: Sequence[TopicPartition]) -> list[PartitionState]:
        """Return the state of partitions whose position changes, and discard their decoded records."""
        states = self._assignment.get(partitions)
        for state in states:
            self._buffer.forget(state)
        return states

    async def beginning_offsets(self, *partitions: TopicPartition) -> dict[TopicPartition, int]:
        """Return the offset at which the log of each partition starts; without arguments, for all assigned ones.

        Raises `KafkaError` with UNKNOWN_TOPIC_OR_PARTITION if one does not exist.
        """
        all_bounds = await log_offsets.load_bounds(self._engine, partitions or tuple(self._partitions))
        return {partition: bounds.log_start_offset for partition, bounds in all_bounds.items()}

    async def end_offsets(self, *partitions: TopicPartition) -> dict[TopicPartition, int]:
        """Return the offset after the last readable record of each partition; without arguments, of all assigned ones.

        That is the high watermark; with `read_committed`, the first offset of an open transaction if there is one.
        Raises `KafkaError` with UNKNOWN_TOPIC_OR_PARTITION if a partition does not exist.
        """
        all_bounds = await log_offsets.load_bounds(self._engine, partitions or tuple(self._partitions))
        return {
            partition: get_end_offset(bounds, committed=self.config.reads_committed)
            for partition, bounds in all_bounds.items()
        }

    async def offsets_for_times(self, times: Mapping[TopicPartition, int]) -> dict[TopicPartition, int | None]:
        """Return the offset of the first record at or after each time (ms since 1970); None if there is none.

        The position does not change. Raises `KafkaError` with UNKNOWN_TOPIC_OR_PARTITION if a partition does not exist.
        """
        return await log_offsets.find_offsets_for_times(self._engine, times)

    # --- commits -------------------------------------------------------------------------------------------------

    async def commit(self, offsets: Offsets | None = None, *, timeout_ms: Duration | None = None) -> None:
        """Commit these offsets for the group; without arguments, the offsets after all records that were polled.

        An offset is that of the next record to read. Raises `KafkaError` with STALE_MEMBER_EPOCH if the group has moved
        a partition to another member, and with INVALID_GROUP_ID without a `group_id`. While Redis is unreachable, the
        commit is retried for `timeout_ms` (default: `default_api_timeout_ms`); then it raises REQUEST_TIMED_OUT.

            await consumer.commit({TopicPartition(record.topic, record.partition): record.offset + 1})
        """
        limit_ms = None if timeout_ms is None else parse_wait_s("timeout_ms", timeout_ms) * 1000
        await self.commits.commit(offsets, limit_ms)

    def commit_nowait(self, offsets: Offsets | None = None) -> asyncio.Task[None]:
        """Commit these offsets, or those after all polled records, in the background. Return the task that does it.

        If it fails, the error is logged, and awaiting the task raises it. Commits run in the order of their calls. If
        several wait, one task may commit the last offsets of all.
        """
        return self.commits.commit_nowait(offsets)

    async def committed(self, *partitions: TopicPartition) -> dict[TopicPartition, OffsetAndMetadata | None]:
        """Return the group's committed offset, or None, for each partition; without arguments, for all assigned ones.

        Raises `KafkaError` with INVALID_GROUP_ID if the consumer has no `group_id`.
        """
        return await self.commits.committed(partitions or tuple(self._partitions))

    # --- health --------------------------------------------------------------------------------------------------

    def health(self) -> Health:
        """Return state and lag of this consumer, without a request to Redis. Never raises."""
        fetch_error = self._open_fetcher.last_error if self._open_fetcher else None
        partitions = self._partitions.values()
        return compute_health(partitions, self._buffer, self.membership, self.config.stuck_after_ms, fetch_error)

    def skipped(self) -> dict[str, int]:
        """Return how many records could not be decoded and were skipped (`undecodable="skip"`), by topic."""
        return dict(self._buffer.skipped)

    # --- inside --------------------------------------------------------------------------------------------------

    @property
    def _engine(self) -> ClientEngine:
        if self._open_engine is None:
            raise RuntimeError(CLOSED)
        return self._open_engine

    @property
    def _fetcher(self) -> Fetcher:
        if self._open_fetcher is None:
            raise RuntimeError(CLOSED)
        return self._open_fetcher

    def _get_known_end(self, partition: TopicPartition) -> int:
        """Return where a partition's log ended a few seconds ago, even if it is paused; -1 if that is unknown."""
        state = self._partitions.get(partition)
        return -1 if state is None else state.latest_end_offset

    def _has_found_positions(self) -> bool:
        """Return whether the group has assigned the partitions of this member, and their positions are known."""
        if self.membership is None or self.membership.rebalancing:
            return False
        return all(state.has_position for state in self._partitions.values())

    def _list_due_steps(self) -> list[DueStep]:
        """Return the heartbeats and reads that should succeed now, for the check that reports stalls."""
        due_steps = []
        if self.membership is not None:
            due_steps += self.membership.list_due_steps()
        if self._open_fetcher is not None:
            due_steps += self._open_fetcher.list_due_steps()
        return due_steps

    def _wake(self) -> None:
        """Let the fetcher and waiting polls check for changes."""
        if self._open_fetcher is not None:
            self._open_fetcher.wakeup.wake()
            self._open_fetcher.arrived.set()

    def _start_task(self, name: str, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` in a task with this name. Its end wakes waiting polls, which then raise its error."""
        task = start_own_task(work)
        self._tasks[name] = task
        task.add_done_callback(lambda _: self._wake())

    async def _stop_task(self, name: str) -> None:
        """Cancel the task with this name, if there is one, and wait for its end."""
        await cancel_and_wait(self._tasks.pop(name, None))
