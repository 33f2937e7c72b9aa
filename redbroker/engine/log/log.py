"""The logs of all partitions: append, read, wait, find records by time, trim.

A stream entry is a whole RecordBatch, as the producer sent it, with the ID `<leader epoch>-<last offset>` (`keys.py`).
Each method takes a list and returns a list in the same order. All its calls are sent in one pipeline per Redis node, so
it takes one round trip. An error of one partition is a `KafkaError` at its index, and does not affect the others.

    append ── append.lua, one call for all batches of a partition (+ WAIT for acks=all)
    read   ── read_state.lua and XRANGE in one pipeline ── the entries between log start and high watermark
    wait   ── sharded pub/sub: each append publishes the new log end, and readers wake when the high watermark is there
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.background import start_own_task
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.folded_log import RateLimitedLog
from redbroker.base.types import split_into_chunks
from redbroker.engine.health.losses import Losses
from redbroker.engine.health.memory import AT_ONCE, PartitionMemory, measure_partition
from redbroker.engine.health.pressure import Pressure
from redbroker.engine.keys import PartitionKeys
from redbroker.engine.loads import LOADS
from redbroker.engine.log.appends import NOTE_TIME, Appended, Appends, PendingBatches
from redbroker.engine.log.fetches import LogFetches, parse_published
from redbroker.engine.log.following import Follower
from redbroker.engine.log.loss_watch import LossWatch
from redbroker.engine.log.partitions import STEP_BYTES, STEP_ENTRIES, STEP_LOGS, Partitions, StoredBatch
from redbroker.engine.log.read_rounds import ReadRounds
from redbroker.engine.log.reading import PartitionRead, Read, ReadResult
from redbroker.engine.log.recent import RecentRecords
from redbroker.engine.log.time_search import TimeSearch
from redbroker.engine.log.watermark import Watermark
from redbroker.engine.scripts import script
from redbroker.engine.storage import parse_info
from redbroker.settings.config import Settings
from redbroker.wire.records import read_header

if TYPE_CHECKING:
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.notifications import Notifications
    from redbroker.engine.storage import Address, Storage
    from redbroker.wire.records import BatchHeader

__all__ = ["Append", "Appended", "Bounds", "EpochEnd", "IdempotentProducer", "Log", "Read", "ReadResult", "StoredBatch"]

NO_CHANNELS: Mapping[bytes, int] = {}
ACKS_ALL = -1
TRIM_ALL = -1
"""In Kafka's DeleteRecords, this offset means the high watermark."""
UNKNOWN_EPOCH = 0
"""Leader epochs begin with 1."""
OPEN_AT_ONCE = 1_000
BEGIN_AT_ONCE = 200
"""How many calls begin in one iteration of the event loop: about 3 ms."""

ARRIVALS_MAX = 10
"""How often a read waits for records from the bucket, if others evict them from memory before it sees them."""


class Append(NamedTuple):
    """One valid batch for one partition.

    `transaction` is empty, or the argument of append.lua for a batch in a transaction, or for its marker.
    Outside of transactions, `ages_from_now` keeps the batch for the topic's retention even if its timestamps are old.
    """

    topic: Topic
    partition: int
    batch: bytes | memoryview
    header: BatchHeader
    transaction: bytes = b""
    ages_from_now: bool = False

    @classmethod
    def of(cls, topic: Topic, partition: int, batch: bytes | memoryview, *, ages_from_now: bool = False) -> Append:
        """Return an append whose header is read from the batch."""
        return cls(topic, partition, batch, read_header(batch), b"", ages_from_now)


type AppendCallback = Callable[[Appended | KafkaError], object]


def pass_result(reply: asyncio.Future[Appended | KafkaError], done: AppendCallback) -> None:
    """Let `done` get the result of an append when its future has one."""

    def call(_: object) -> None:
        if reply.cancelled():
            done(KafkaError(ErrorCode.NETWORK_EXCEPTION, "The connection was closed."))
        else:
            done(reply.result())

    reply.add_done_callback(call)


class Bounds(NamedTuple):
    """Where a log starts and ends, its size, and its largest timestamp.

    `nbytes` is exact to 64 batches or 1 MiB. `max_timestamp` is -1 if the log is empty.
    """

    log_start_offset: int
    high_watermark: int
    leader_epoch: int
    nbytes: int
    max_timestamp: int
    log_end_offset: int
    last_stable_offset: int


class EpochEnd(NamedTuple):
    """Where a leader epoch ends, as OffsetForLeaderEpoch returns it.

    `epoch` is the newest leader epoch that is not after the requested one, and `end_offset` is its end. Both are -1 if
    they are unknown. `leader_epoch` is the current epoch of the partition.
    """

    epoch: int
    end_offset: int
    leader_epoch: int


class IdempotentProducer(NamedTuple):
    """An idempotent producer of a partition. `last_ms` is the time of its last append, exact to the second.

    `first_open_offset` is where its open transaction begins, or -1.
    """

    id: int
    epoch: int
    last_sequence: int
    last_ms: int
    first_open_offset: int = -1


class Log:
    """The logs of all partitions in one storage."""

    def __init__(
        self,
        storage: Storage,
        notifications: Notifications,
        settings: Settings,
        *,
        copies: Callable[[Topic, int], int] = lambda topic, slot: 1,
        choice: Callable[[Topic, int], str] = lambda topic, slot: "",
        exists: Callable[[Topic], Awaitable[bool]] | None = None,
        pressure: Pressure | None = None,
        track_expiry: Callable[[bytes, int], int] = lambda key, ms: 0,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        """Create the log. Nothing is sent to Redis yet.

        `copies` returns how many copies acks=all waits for, by topic and hash slot. `choice` returns advice on the
        durability settings, which is added to errors about missing copies. `exists` returns whether Redis still has a
        topic. Without `pressure`, appends are never rejected because Redis is full. `track_expiry` is
        `Expiry.track_expiry`.
        """
        self._pressure = pressure or Pressure(storage, settings)
        self._storage = storage
        self._folded_log = RateLimitedLog(logging.getLogger(__name__))
        self._notifications = notifications
        self._count_copies = copies
        self._loop = asyncio.get_running_loop()
        self._clock = self._loop.time
        self._prefix = settings.key_prefix
        self._timeout_ms = settings.storage_timeout_ms
        self._watermark = Watermark(storage, notifications, copies)
        self.losses = Losses(storage, settings.key_prefix)
        self.loss_watch = LossWatch(storage, self.losses, partial(self._load_epoch_end, fail_fast=True))
        self.partitions = Partitions(
            storage=storage,
            settings=settings,
            exists=exists,
            watermark=self._watermark,
            loss_watch=self.loss_watch,
            track_expiry=track_expiry,
            now=now,
        )
        self._time_search = TimeSearch(storage, self.partitions, settings.read_overshoot_bytes)
        self._rounds = ReadRounds(storage, notifications)
        self._appends = Appends(
            storage=storage,
            watermark=self._watermark,
            loss_watch=self.loss_watch,
            reopen=self.partitions.reopen,
            settings=settings,
            durability_advice=choice,
        )
        self.followers = self._appends.followers
        """By the name of a topic, the `Follower` of its next append, which removes it."""

    def keep_recent(self, bytes_max: int) -> RecentRecords:
        """Begin to cache the newest records that this process appends, up to `bytes_max`, and return the cache.

        Reads with `Read.recent` are then served from it. A `bytes_max` of 0 turns the cache off.
        """
        records = RecentRecords(bytes_max)
        self._appends.recent = records if bytes_max else None
        self.partitions.recent = records
        return records

    def note_worker_gone(self) -> None:
        """Note that another worker has stopped, whose last batches may still be on their way to Redis.

        For a while, a batch that is out of order then gets a retriable error instead of a sequence error.
        """
        self._appends.note_worker_gone()

    async def close(self) -> None:
        """Stop all background tasks."""
        await self._appends.close()
        await self.loss_watch.close()
        await self._watermark.close()

    # --- append ----------------------------------------------------------------------------------------------

    async def append(self, entries: Sequence[Append], *, acks: int, timeout_ms: int) -> list[Appended | KafkaError]:
        """Store batches. With acks=-1, `min.insync.replicas` copies must have them, otherwise only the master.

        A duplicate of an idempotent producer's recent batch returns the first result again. Errors:
        OUT_OF_ORDER_SEQUENCE_NUMBER, INVALID_PRODUCER_EPOCH, INVALID_TXN_STATE (the transaction has ended),
        CONCURRENT_TRANSACTIONS (the marker of an older one is missing), NOT_ENOUGH_REPLICAS (not stored),
        NOT_ENOUGH_REPLICAS_AFTER_APPEND (stored, but too few copies yet), REQUEST_TIMED_OUT (perhaps stored),
        NOT_LEADER_OR_FOLLOWER (not stored), KAFKA_STORAGE_ERROR (Redis is full, or the topic is a mirror).
        """
        results = []
        for future in self.submit(entries, acks=acks, timeout_ms=timeout_ms):
            result = await future
            results.append(result)
        return results

    def submit(
        self, entries: Sequence[Append], *, acks: int, timeout_ms: int
    ) -> list[asyncio.Future[Appended | KafkaError]]:
        """Begin to store batches, and return a future for each. An error is its result, and is not raised.

        A producer's batches are stored in the order in which they were submitted. `append` lists the errors.
        """
        return [self._submit(entry, acks, timeout_ms) for entry in entries]

    def _submit(self, entry: Append, acks: int, timeout_ms: int) -> asyncio.Future[Appended | KafkaError]:
        """Begin to store one batch, and return the future of its result."""
        reply: asyncio.Future[Appended | KafkaError] = self._loop.create_future()

        def set_result(result: Appended | KafkaError) -> None:
            if not reply.done():  # its caller may have cancelled it
                reply.set_result(result)

        if entry.transaction:
            acks = ACKS_ALL
        transaction = NOTE_TIME if entry.ages_from_now else entry.transaction
        self.submit_batch(entry.topic, entry.partition, entry.batch, acks, timeout_ms, set_result, transaction)
        return reply

    def submit_batch(
        self,
        topic: Topic,
        partition_index: int,
        batch: bytes | memoryview,
        acks: int,
        timeout_ms: int,
        done: AppendCallback,
        transaction: bytes = b"",
    ) -> None:
        """Begin to store one batch. `done` gets its result as soon as Redis has replied, and never during this call.

        A batch is rejected if its topic is a mirror, or if Redis is too full. Transaction markers never are.
        """
        partition = self.partitions.get(topic, partition_index)
        # A marker does no harm in a mirror: the records of its transaction were rejected here.
        if topic.mirror_source and not read_header(batch).control:
            error = topic.mirror_error()
            self._folded_log.add(topic.name, logging.WARNING, "%s", error.message)
            self._loop.call_soon(done, error)
            return
        rejection = self._pressure.get_rejection(partition.keys.log)
        if rejection is not None and not read_header(batch).control:
            self._appends.note_failure(partition)
            self._loop.call_soon(done, rejection)
            return
        copies = self._count_copies(topic, partition.slot) if acks == ACKS_ALL else 0
        group = PendingBatches([batch], lambda group: done(group.first_result()))
        self._appends.submit(partition, group, copies, timeout_ms, transaction)

    def submit_repeated(
        self, topic: Topic, partition_index: int, group: PendingBatches, *, acks: int, timeout_ms: int
    ) -> None:
        """Begin to store a group of batches, and report the results through its callback instead of futures.

        This is the fast path for Produce requests that differ from an earlier request only in their records. It does
        not check the free memory of Redis: call it only if Redis is not nearly full.
        """
        partition = self.partitions.get(topic, partition_index)
        copies = self._count_copies(topic, partition.slot) if acks == ACKS_ALL else 0
        self._appends.submit(partition, group, copies, timeout_ms)

    async def append_due(self, topic: Topic, partition_index: int, held: bytes | None = None) -> int:
        """Append the delayed records whose time has come (`engine.delayed`), and return their number.

        One call appends a limited number. `held` is that key of the caller's share group: it shows whether a record
        must still wait for another one with its unique key. Raises KafkaError.
        """
        partition = self.partitions.get(topic, partition_index)
        copies = self._count_copies(topic, partition.slot)
        return await self._appends.append_due(partition, copies, self._timeout_ms, held)

    def get_throttle_ms(self, topic: Topic, partition: int) -> int:
        """Return how long a producer must wait before its next append to this partition, because Redis fills up."""
        if not self._pressure.is_memory_short:
            return 0
        return self._pressure.get_throttle_ms(self.partitions.get(topic, partition).keys.log)

    # --- read ------------------------------------------------------------------------------------------------

    async def read(
        self,
        reads: Sequence[Read],
        *,
        max_bytes: int,
        allow_cached: bool = False,
        after_wait: bool = False,
        allow_arriving: bool = False,
    ) -> list[ReadResult | KafkaError]:
        """Read whole batches from each offset on, in the order of `reads`, up to `max_bytes`.

        Each partition returns at most its own `max_bytes`, or one larger batch. Of all partitions together, only the
        first one with records may exceed `max_bytes`, by one batch. So no batch is too large to be read.

        With `allow_cached`, a reader at the end gets an empty result without a request to Redis if a subscription would
        have reported new records. Use it if `wait` and another read follow. Set `after_wait` in the read that follows
        `wait`: records that this process has just appended are then returned from memory, also without a request.

        Records from the bucket can take a while. By default, this method waits for them. With `allow_arriving`, it
        returns an empty result whose future `arriving` ends when they are loaded. That also ends the next `wait`.

        For a while, only the process that has appended a record knows that the replicas have it. So by default, a read
        that finds nothing although the log continues asks the replicas once. With `allow_arriving`, it returns at once,
        and their confirmation ends the next `wait`.

        Errors: OFFSET_OUT_OF_RANGE, FENCED_LEADER_EPOCH, UNKNOWN_LEADER_EPOCH, UNKNOWN_TOPIC_OR_PARTITION,
        UNKNOWN_TOPIC_ID, NOT_LEADER_OR_FOLLOWER, REQUEST_TIMED_OUT. If one of several masters hangs, its partitions
        fail after a tenth of `storage_timeout_ms`, and at once until it responds again.
        """
        results = await self._read_up_to(max_bytes, reads, allow_cached, after_wait, allow_arriving)
        if not allow_arriving and await self._confirm_unread_ends(reads, results):
            results = await self._read_up_to(max_bytes, reads, allow_cached, after_wait, allow_arriving)
        # Add to the bytes that the current request has loaded, if they are being counted.
        if loads := LOADS.get():
            loads.nbytes += sum(result.nbytes for result in results if isinstance(result, ReadResult))
        return results

    async def _confirm_unread_ends(self, reads: Sequence[Read], results: Sequence[ReadResult | KafkaError]) -> bool:
        """Let replicas confirm each log whose high watermark hides the record that a read has asked for.

        Return whether they have confirmed one.
        """
        confirmations = []
        for read, result in zip(reads, results, strict=True):
            if isinstance(result, KafkaError):
                continue
            partition = self.partitions.get(read.topic, read.partition)
            is_hidden = result.high_watermark <= read.offset < partition.log_end_offset
            if is_hidden and self._watermark.count_required_replicas(partition):
                confirmations.append(self._watermark.confirm(partition))
        return any(await asyncio.gather(*confirmations))

    async def _read_up_to(
        self, max_bytes: int, reads: Sequence[Read], allow_cached: bool, after_wait: bool, allow_arriving: bool
    ) -> list[ReadResult | KafkaError]:
        """Read each partition up to its known high watermark, and all together up to `max_bytes`.

        A round takes as many partitions as are expected to fit, but at least one. Once no bytes are left, it takes all
        the others, which return only their state. `read` explains the three flags.
        """
        results: list[ReadResult | KafkaError] = []
        bytes_left = max_bytes
        bucket_bytes = 0
        while len(results) < len(reads):
            readings: list[PartitionRead] = []  # as many partitions as fit into `max_bytes`, in one round
            expected_bytes = 0
            for read in reads[len(results) :]:
                may_load = bucket_bytes < max_bytes  # no more is loaded from the bucket than the results can have
                reading = PartitionRead(self.partitions, read, min(read.max_bytes, bytes_left), may_load=may_load)
                expected_bytes += max(read.max_bytes, reading.partition.batch_bytes)
                if readings and 0 < bytes_left < expected_bytes:
                    break
                readings.append(reading)
                if reading.in_bucket:
                    bucket_bytes += read.max_bytes
            for result in await self._read(readings, allow_cached, after_wait):
                if isinstance(result, ReadResult):
                    if bytes_left < max_bytes:  # an earlier partition has returned records, so the limit is strict
                        result = result.limit_to(bytes_left)
                    bytes_left = max(0, bytes_left - result.nbytes)
                results.append(result)
        if not allow_arriving:
            for index, result in enumerate(results):
                if isinstance(result, ReadResult) and result.arriving is not None:
                    arrived = await self._read_after_arrival(reads[index], result, max(1, bytes_left))
                    results[index] = arrived
                    if isinstance(arrived, ReadResult):
                        bytes_left = max(0, bytes_left - arrived.nbytes)
        return results

    async def _read_after_arrival(self, read: Read, result: ReadResult, max_bytes: int) -> ReadResult | KafkaError:
        """Wait for the records that `result` expects from the bucket, and read again.

        Return REQUEST_TIMED_OUT if other readers evict them from memory `ARRIVALS_MAX` times before this one sees them.
        """
        for _ in range(ARRIVALS_MAX):
            assert result.arriving is not None
            await asyncio.wait([result.arriving])
            reading = PartitionRead(self.partitions, read, min(read.max_bytes, max_bytes))
            [next_result] = await self._read([reading], allow_cached=False, after_wait=False)
            if isinstance(next_result, KafkaError) or next_result.arriving is None:
                return next_result
            result = next_result
        return KafkaError(
            ErrorCode.REQUEST_TIMED_OUT,
            f"{read.topic.name}:{read.partition}: too many readers need records from the bucket. Retry later.",
        )

    async def _read(
        self, readings: Sequence[PartitionRead], allow_cached: bool, after_wait: bool
    ) -> list[ReadResult | KafkaError]:
        """Return the result of each partition: from memory if allowed, or after some rounds of requests to Redis."""
        results: dict[PartitionRead, ReadResult | KafkaError] = {}
        if after_wait:
            now_s = self._clock()
            for reading in readings:
                if recent := reading.read_recent(now_s):
                    results[reading] = recent
        if allow_cached:
            for reading in readings:
                if cached := reading.read_cached(self._notifications):
                    results[reading] = cached
        unfinished = [reading for reading in readings if reading not in results]
        while unfinished:
            without_epochs = [reading for reading in unfinished if reading.needs_epochs]
            if without_epochs:
                errors = await asyncio.gather(*(reading.load_epochs() for reading in without_epochs))
                results |= {reading: error for reading, error in zip(without_epochs, errors, strict=True) if error}
                unfinished = [reading for reading in unfinished if reading not in results]
            await self._rounds.run(unfinished, results)
            unfinished = [reading for reading in unfinished if reading not in results]
        return [results[reading] for reading in readings]

    # --- wait ------------------------------------------------------------------------------------------------

    def create_fetches(self) -> LogFetches:
        """Return the object through which one consumer of the SDK reads and waits."""
        self._notifications.keeps_batches = True
        return LogFetches(self)

    def read_published(self, read: Read, last_result: ReadResult) -> ReadResult | None:
        """Return the batch that was published with the last notification, or None if Redis must be asked.

        Call it during a `wait` for `read`, whose `last_result` has reached the end. The cached state of the log
        advances as in a read.

        A batch is published before replicas have it. So with replicas, the high watermark must have passed it.
        """
        partition = self.partitions.get(read.topic, read.partition)
        message = self._notifications.get_batch(partition.keys.tail)
        if message is None:
            return None
        result = parse_published(message, read, last_result)
        if result is None or result.leader_epoch != partition.leader_epoch:
            return None
        if self._watermark.count_required_replicas(partition):
            if partition.watermark_epoch != result.leader_epoch or partition.high_watermark < result.high_watermark:
                return None
        elif partition.high_watermark == read.offset:  # otherwise another read or an append has advanced it
            partition.log_start_offset = max(partition.log_start_offset, result.log_start_offset)
            partition.set_high_watermark(epoch=0, offset=result.high_watermark, written=result.written)
        self.loss_watch.note_end(partition, result.leader_epoch, partition.log_start_offset, result.high_watermark)
        return result

    def follow(
        self,
        reads: Sequence[Read],
        missing_bytes: int,
        timeout_s: float,
        done: Callable[[list[ReadResult] | None], object],
    ) -> Follower | None:
        """Begin to wait for `missing_bytes` of new records, without a task. The returned object can cancel the wait.

        Return None if a reader is not at the end of its log, or a transaction is open there: then use `read`. Otherwise
        `done` is called later with the results, or with None if the caller must get them with `read`.
        """
        readings = []
        known_counters = {}
        for read in reads:
            reading = PartitionRead(self.partitions, read, read.max_bytes)
            partition = reading.partition
            has_open_transaction = partition.first_open_offset >= 0
            if has_open_transaction or not reading.is_caught_up(self._notifications):
                return None
            readings.append(reading)
            known_counters[partition.keys.tail] = partition.written
        for reading in readings:
            self._watermark.confirm_pending(reading.partition)
        return Follower(self._notifications, readings, known_counters, missing_bytes, timeout_s, done)

    async def wait(
        self,
        reads: Sequence[tuple[Read, ReadResult]],
        missing_bytes: int,
        timeout_s: float,
        also: Mapping[bytes, int] = NO_CHANNELS,
        take: Callable[[int], int | None] | None = None,
    ) -> Sequence[int]:
        """Wait until `missing_bytes` were appended to all these partitions together.

        `reads` has each read with its last result. A read_committed reader that has stopped at an open transaction is
        woken only by a transaction marker. The wait also ends when requested records arrive from the bucket. `also` has
        more pub/sub channels that can end the wait, each with the last counter that the caller has seen on it.

        `take` is called with the index of a read whose log has grown. If it has got the new records, it returns the
        `written` after them, and the wait continues from there. It cannot be combined with `also`.

        Return the indexes of the reads that may have new records; a read can still find none. At the timeout, return an
        empty sequence.
        """
        partitions = [self.partitions.get(read.topic, read.partition) for read, _ in reads]
        for partition in partitions:
            self._watermark.confirm_pending(partition)
        counters: dict[bytes, int] = {}
        for partition, (read, result) in zip(partitions, reads, strict=True):
            if read.committed and result.last_stable_offset < result.high_watermark:
                # Lower the known counter so far that one more byte, and so any marker, reaches `missing_bytes`.
                counters[partition.keys.stable] = result.written - max(1, missing_bytes) + 1
            else:
                counters[partition.keys.tail] = result.written
        all_counters = {**counters, **also} if also else counters
        indexes = {channel: index for index, channel in enumerate(counters)}
        take_channel = None if take is None else lambda channel: take(indexes[channel])
        waiting = self._notifications.wait(all_counters, missing_bytes, timeout_s, take_channel)
        arriving = {index: result.arriving for index, (_, result) in enumerate(reads) if result.arriving is not None}
        if arriving:
            was_woken = await _wait_for_any(waiting, arriving.values())
        else:
            was_woken = await waiting
        if not was_woken:
            return ()
        arrived = [index for index, future in arriving.items() if future.done()]
        if arrived:
            return arrived
        moved = [
            index for channel, index in indexes.items() if self._notifications.has_advanced(channel, counters[channel])
        ]
        # If no channel has advanced, notifications may have been missed. Then any of the reads may have new records.
        return moved or range(len(counters))

    # --- look up ---------------------------------------------------------------------------------------------

    async def bounds(
        self, partitions: Sequence[tuple[Topic, int]], *, fail_fast: bool = False
    ) -> list[Bounds | KafkaError]:
        """Return where each log starts and ends, its size, and its largest timestamp.

        With `fail_fast`, do not wait for a master that hangs.
        """

        async def load_one(topic: Topic, partition_index: int) -> Bounds:
            partition = self.partitions.get(topic, partition_index)
            state = await self.partitions.load_confirmed_state(partition, fail_fast)
            return Bounds(
                log_start_offset=state.log_start_offset,
                high_watermark=state.high_watermark,
                leader_epoch=state.leader_epoch,
                nbytes=state.written - state.trimmed,
                max_timestamp=state.max_timestamp,
                log_end_offset=state.log_end_offset,
                last_stable_offset=state.last_stable_offset,
            )

        return await gather_results(load_one(topic, index) for topic, index in partitions)

    def group_by_master(self, partitions: Iterable[tuple[Topic, int]]) -> list[list[tuple[Topic, int]]]:
        """Group partitions by their Redis master. Requests per group do not wait for other masters."""
        groups: dict[Any, list[tuple[Topic, int]]] = {}
        for topic, partition_index in partitions:
            groups.setdefault(self.get_master(topic, partition_index), []).append((topic, partition_index))
        return list(groups.values())

    def get_master(self, topic: Topic, partition_index: int) -> Address:
        """Return the address of the Redis master that has a partition now."""
        return self._storage.master_of(PartitionKeys.states(self._prefix, topic.name) % partition_index)

    async def load_leader_epochs(self, partitions: Sequence[tuple[Topic, int]]) -> list[int | KafkaError]:
        """Return the leader epochs of partitions, which must all be on one master (see `group_by_master`).

        Most are read in bulk. Only the others, for example after a failover, need a script call of their own.

        It does not wait for a master that hangs, because a topic's next read begins only after all masters have ended.
        """
        epochs: list[int | KafkaError] = [UNKNOWN_EPOCH] * len(partitions)
        topic_names = {topic.name for topic, _ in partitions}
        key_patterns = {name: PartitionKeys.states(self._prefix, name) for name in topic_names}
        state_keys = [key_patterns[topic.name] % index for topic, index in partitions]
        topic_ids = [topic.hex for topic, _ in partitions]
        try:
            if self._storage.mixes_slots and len(state_keys) >= STEP_LOGS:  # one script may read them all
                epochs = await self._storage.run(script("read_leader_epochs"), state_keys, topic_ids, fail_fast=True)
            elif state_keys and not self._storage.service:  # `service`: a hosted Redis that restricts INFO
                epochs = await self._read_stored_epochs(state_keys, topic_ids)
        except KafkaError as error:
            if error.retriable:
                return [error] * len(partitions)
        # Those that are still `UNKNOWN_EPOCH` (0) are loaded one by one.
        unknown_indexes = [index for index, epoch in enumerate(epochs) if not epoch]
        all_bounds = await self.bounds([partitions[index] for index in unknown_indexes], fail_fast=True)
        for index, bounds in zip(unknown_indexes, all_bounds, strict=True):
            epochs[index] = bounds if isinstance(bounds, KafkaError) else bounds.leader_epoch
        return epochs

    async def _read_stored_epochs(
        self, state_keys: Sequence[bytes], topic_ids: Sequence[bytes]
    ) -> list[int | KafkaError]:
        """Read leader epochs from the state hashes of partitions on one master, without a script.

        An epoch is `UNKNOWN_EPOCH` if it cannot be read or may be outdated: the hash belongs to another topic, has
        another replication id than the master, or has the field `bumped`, which marks a new epoch that replicas have
        not confirmed yet.
        """
        fields = ("id", "rid", "bumped", "epoch")
        calls = [self._storage.call(key, "HMGET", key, *fields, fail_fast=True) for key in state_keys]
        info = parse_info(await self._storage.call(state_keys[0], "INFO", "replication", fail_fast=True))
        master_replication_id = info.get("master_replid", "").encode()
        epochs: list[int | KafkaError] = [UNKNOWN_EPOCH] * len(calls)
        for index, call in enumerate(calls):
            with contextlib.suppress(KafkaError):
                topic_id, replication_id, bumped, epoch = await call
                is_current = topic_id == topic_ids[index] and replication_id == master_replication_id and bumped is None
                if is_current and epoch and epoch.isdigit():
                    epochs[index] = int(epoch)
        return epochs

    async def measure_memory(self, topic: Topic) -> list[int]:
        """Return how many bytes of Redis memory each partition of a topic takes, with all its keys."""
        sizes: list[PartitionMemory] = []
        for indexes in split_into_chunks(range(topic.partitions), AT_ONCE):
            measurements = [measure_partition(self._storage, self._prefix, topic.name, index) for index in indexes]
            sizes += await asyncio.gather(*measurements)
        return [size.records + size.delayed for size in sizes]

    async def find_time(
        self, searches: Sequence[tuple[Topic, int, int]], *, fail_fast: bool = False
    ) -> list[tuple[int, int, int] | KafkaError | None]:
        """Find the first record at or after the time of each (topic, partition, timestamp).

        Return its (offset, timestamp, leader epoch), or None without one. With `fail_fast`, do not wait for a master
        that hangs.
        """
        return await gather_results(
            self._time_search.find_first(topic, index, timestamp, fail_fast=fail_fast)
            for topic, index, timestamp in searches
        )

    async def find_max_time(
        self, partitions: Sequence[tuple[Topic, int]]
    ) -> list[tuple[int, int, int] | KafkaError | None]:
        """Return (offset, timestamp, leader epoch) of each partition's record with the largest timestamp (KIP-734).

        The result is None for a partition without records.
        """
        return await gather_results(self._time_search.find_latest(topic, index) for topic, index in partitions)

    async def epoch_end(
        self, epochs: Sequence[tuple[Topic, int, int]], *, fail_fast: bool = False
    ) -> list[EpochEnd | KafkaError]:
        """Return where the epoch of each (topic, partition, leader epoch) ends (KIP-320).

        Clients compare this with their position to detect lost records. With `fail_fast`, do not wait for a master that
        hangs.
        """

        async def find_one(topic: Topic, partition_index: int, epoch: int) -> EpochEnd:
            partition = self.partitions.get(topic, partition_index)
            await self.partitions.load_state(partition, fail_fast)  # opens the log if it is new
            return await self._load_epoch_end(partition, epoch, fail_fast=fail_fast)

        return await gather_results(find_one(topic, index, epoch) for topic, index, epoch in epochs)

    async def _load_epoch_end(self, partition: Partition, epoch: int, *, fail_fast: bool) -> EpochEnd:
        """Return where a leader epoch ends. Raises UNKNOWN_TOPIC_OR_PARTITION if the log is not open."""
        keys = (partition.keys.log, partition.keys.state, partition.keys.epochs)
        args = (partition.topic.hex, epoch, self._watermark.count_required_replicas(partition))
        reply = await self._storage.run(script("epoch_end"), keys, args, fail_fast=fail_fast)
        return EpochEnd._make(reply)

    async def load_producers(
        self, partitions: Sequence[tuple[Topic, int]], limit: int
    ) -> list[list[IdempotentProducer] | KafkaError]:
        """Return the idempotent producers of each partition: at most `limit` of them, in any order."""

        async def load_one(topic: Topic, partition_index: int) -> list[IdempotentProducer]:
            keys = self.partitions.get(topic, partition_index).keys
            stored_producers, open_transactions = await asyncio.gather(
                self._storage.call(keys.producers, "HRANDFIELD", keys.producers, limit, "WITHVALUES"),
                self._storage.call(keys.open, "ZRANGE", keys.open, 0, limit, "WITHSCORES"),
            )
            first_open_offsets = dict(zip(open_transactions[::2], map(int, open_transactions[1::2]), strict=True))
            producers = []
            for hex_id, entry in zip(stored_producers[::2], stored_producers[1::2], strict=True):
                # "before <id>" only records that a producer has written to a deleted topic with the same name.
                if not hex_id.startswith(b"before "):
                    producers.append(_parse_producer(hex_id, entry, first_open_offsets.get(hex_id, -1)))
            return producers

        return await gather_results(load_one(topic, index) for topic, index in partitions)

    async def load_last_sequences(self, topic: Topic, partition_index: int, producer_id: int) -> tuple[int, int] | None:
        """Return the first and last sequence of a producer's newest batch in a partition; None if it is unknown."""
        key = self.partitions.get(topic, partition_index).keys.producers
        entry = await self._storage.call(key, "HGET", key, b"%016x" % producer_id)
        if entry is None:
            return None
        _epoch, _last_append_s, newest_batch, *_ = entry.split()
        first_sequence, last_sequence, _offset = newest_batch.split(b":")
        return int(first_sequence), int(last_sequence)

    async def expect_sequence(
        self, topic: Topic, partition_index: int, producer_id: int, sequence: int, *, only_if_unknown: bool = False
    ) -> None:
        """Make a partition accept `sequence` as the next one of a producer, although its earlier batches are lost.

        This stores a made-up last batch that ends just before `sequence`. The epoch of the producer must be 0.
        With `only_if_unknown`, nothing changes if the partition knows a batch of the producer.
        """
        key = self.partitions.get(topic, partition_index).keys.producers
        last_sequence = (sequence - 1) % (1 << 31)
        # The entry is `<epoch> <time> <first sequence>:<last sequence>:<offset>`, as lib/producers.lua stores it.
        entry = b"0 %d %d:%d:0" % (time.time(), last_sequence, last_sequence)
        await self._storage.call(key, "HSETNX" if only_if_unknown else "HSET", key, b"%016x" % producer_id, entry)

    async def claim(self, topic: Topic, partition_index: int, epoch: int, *, last: bool = False) -> tuple[int, int]:
        """Make the calling mirror the only one that may append to a partition, by beginning a new producer epoch.

        `epoch` is the producer epoch that the caller's previous claim returned, or -1 for its first claim. With `last`,
        mirroring of the partition ends: all later claims and batches of mirrors are rejected.

        Return the log end offset and the new producer epoch. Raises INVALID_PRODUCER_EPOCH if another mirror has
        claimed the partition since the caller did.
        """
        partition = self.partitions.get(topic, partition_index)
        await self.partitions.load_state(partition, fail_fast=True)  # opens it if it is new
        keys = (partition.keys.state, partition.keys.producers)
        log_end, epoch = await self._storage.run(
            script("claim_log"), keys, (topic.hex, epoch, int(last)), fail_fast=True
        )
        return int(log_end), int(epoch)

    # --- trim, open, drop ------------------------------------------------------------------------------------

    async def trim(self, targets: Sequence[tuple[Topic, int, int]]) -> list[int | KafkaError]:
        """Delete the records before the offset of each (topic, partition, offset). Return the new log start offsets.

        The offset -1 means the high watermark. An offset after the high watermark gets OFFSET_OUT_OF_RANGE.
        """

        async def trim_one(topic: Topic, partition_index: int, offset: int) -> int:
            partition = self.partitions.get(topic, partition_index)
            state = await self.partitions.load_confirmed_state(partition)
            if offset == TRIM_ALL:
                offset = state.high_watermark
            if offset > state.high_watermark:
                message = f"{partition.name}: the high watermark is {state.high_watermark}."
                raise KafkaError(ErrorCode.OFFSET_OUT_OF_RANGE, message)
            keys = partition.keys
            script_keys = (keys.log, keys.state, keys.epochs, keys.times, keys.aborted, *keys.tier)
            while True:
                log_start_offset, removed_count = await self._storage.run(
                    script("trim"), script_keys, (partition.topic.hex, offset, STEP_ENTRIES, STEP_BYTES)
                )
                if not removed_count:
                    return int(log_start_offset)

        return await gather_results(trim_one(topic, index, offset) for topic, index, offset in targets)

    async def open_partitions(self, topic: Topic, first: int = 0) -> None:
        """Create the logs of a new topic, or of its partitions from `first` on. Existing logs are kept.

        An added partition may have existed before, in writes that Redis has lost. Its topic id is then the same, so
        only its leader epoch can show readers that the log is new.
        """
        for indexes in split_into_chunks(range(first, topic.partitions), OPEN_AT_ONCE):
            chunks = split_into_chunks(indexes, STEP_LOGS)
            await asyncio.gather(*(self.partitions.open_all(topic, chunk, again=first > 0) for chunk in chunks))

    async def drop_partitions(self, topic: Topic) -> None:
        """Delete the logs of a deleted topic. Those of a newer topic with the same name are kept."""
        for indexes in split_into_chunks(range(topic.partitions), OPEN_AT_ONCE):
            await asyncio.gather(*(self.partitions.drop(topic, index) for index in indexes))


async def _wait_for_any(waiting: Coroutine[Any, Any, bool], futures: Iterable[asyncio.Future[None]]) -> bool:
    """Wait until `waiting` or one of the futures ends. Return the result of `waiting` if it has ended, else True."""
    task = start_own_task(waiting)
    try:
        awaited: list[asyncio.Future[Any]] = [task, *futures]
        await asyncio.wait(awaited, return_when=asyncio.FIRST_COMPLETED)
        return not task.done() or task.result()
    finally:
        task.cancel()


def _parse_producer(hex_id: bytes, entry: bytes, first_open_offset: int) -> IdempotentProducer:
    """Parse a producer as lib/producers.lua stores it."""
    epoch, last_append_s, newest_batch, *_ = entry.split()
    last_sequence = newest_batch.split(b":")[1]
    return IdempotentProducer(
        id=int(hex_id, 16),
        epoch=int(epoch),
        last_sequence=int(last_sequence),
        last_ms=int(last_append_s) * 1000,
        first_open_offset=first_open_offset,
    )


async def gather_results(coroutines: Iterable[Coroutine[Any, Any, Any]]) -> list[Any]:
    """Run coroutines concurrently, and return their results in order.

    A KafkaError is returned as the result of its coroutine. Any other exception is raised when all have ended. The
    coroutines are started in chunks, so that other requests can run in between.
    """
    tasks: list[asyncio.Task[Any]] = []
    try:
        for coroutine in coroutines:
            tasks.append(start_own_task(coroutine))
            if len(tasks) % BEGIN_AT_ONCE == 0:
                await asyncio.sleep(0)
        results = await asyncio.gather(*tasks, return_exceptions=True)
    except asyncio.CancelledError:
        for task in tasks:
            task.cancel()
        raise
    for result in results:
        if isinstance(result, BaseException) and not isinstance(result, KafkaError):
            raise result
    return results
