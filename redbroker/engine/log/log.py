"""The logs of all partitions: append, read, wait, find records by time, trim.

A stream entry is a whole RecordBatch, as the producer sent it, with the ID `<leader epoch>-<last offset>` (`keys.py`).
Each method takes a list and returns a list in the same order. All its calls are sent in one pipeline per Redis node, so
it takes one round trip. An error of one partition is a `KafkaError` in its place, and does not affect the others.

    append ── append.lua, one call for all batches of a partition (+ WAIT for acks=all)
    read   ── read_state.lua and XRANGE in one pipeline ── the entries between log start and high watermark
    wait   ── sharded pub/sub: each append announces the new log end, and readers wake when the high watermark is there
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.folded_log import FoldedLog
from redbroker.base.types import split_into_chunks
from redbroker.engine.health.memory import AT_ONCE, PartitionMemory, partition_memory
from redbroker.engine.health.pressure import Pressure
from redbroker.engine.keys import PartitionKeys
from redbroker.engine.loads import LOADS
from redbroker.engine.log.appends import Appended, Appends, PendingBatches
from redbroker.engine.log.following import Follower
from redbroker.engine.log.partitions import STEP_BYTES, STEP_ENTRIES, STEP_LOGS, Partitions, StoredBatch, stored
from redbroker.engine.log.read_rounds import ReadRounds
from redbroker.engine.log.reading import PartitionRead, Read, ReadResult
from redbroker.engine.log.recent import RecentRecords
from redbroker.engine.log.timestamps import first_at_or_after, latest_record
from redbroker.engine.log.watermark import Watermark
from redbroker.engine.scripts import script
from redbroker.engine.storage import parse_info
from redbroker.settings.config import Settings
from redbroker.wire.records import read_header

if TYPE_CHECKING:
    from redbroker.engine.log.partition import LogState, Partition
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.notifications import Notifications
    from redbroker.engine.storage import Address, Storage
    from redbroker.wire.records import BatchHeader

__all__ = ["Append", "Appended", "Bounds", "EpochEnd", "IdempotentProducer", "Log", "Read", "ReadResult", "StoredBatch"]

NO_CHANNELS: Mapping[bytes, int] = {}
FIND_ENTRIES = 64
OPEN_AT_ONCE = 1_000
BEGIN_AT_ONCE = 200
"""How many calls begin in one iteration of the event loop: about 3 ms."""

ARRIVALS_MAX = 10
"""How often a read waits for records from the bucket, if others evict them from memory before it sees them."""


class Append(NamedTuple):
    """One valid batch for one partition.

    `transaction` is empty, or the argument of append.lua for a batch in a transaction, or for its marker.
    """

    topic: Topic
    partition: int
    batch: bytes | memoryview
    header: BatchHeader
    transaction: bytes = b""

    @classmethod
    def of(cls, topic: Topic, partition: int, batch: bytes | memoryview) -> Append:
        """An append whose header is read from the batch."""
        return cls(topic, partition, batch, read_header(batch))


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
    """The end of the newest leader epoch up to the requested one, and the current epoch; -1, -1 if unknown."""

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
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        """`copies`: how many copies acks=all waits for, by topic and hash slot. `exists`: whether Redis still has a
        topic. Without `pressure`, appends are never rejected because Redis is full. `choice`: see `Durability.choice`.
        """
        self._pressure = pressure or Pressure(storage, settings)
        self._storage = storage
        self._log = FoldedLog(logging.getLogger(__name__))
        self._notifications = notifications
        self._copies = copies
        self._clock = asyncio.get_running_loop().time
        self._overshoot = settings.read_overshoot_bytes
        self._prefix = settings.key_prefix
        self._timeout_ms = settings.storage_timeout_ms
        self._watermark = Watermark(storage, notifications, copies)
        self.partitions = Partitions(storage, settings, exists, self._watermark, now)
        self._rounds = ReadRounds(storage, notifications)
        self._appends = Appends(storage, self._watermark, self.partitions.reopen, settings, choice)

    def keep_recent(self, bytes_max: int) -> RecentRecords:
        """Keep the newest records that this process appends, for reads with `Read.recent`."""
        records = RecentRecords(bytes_max)
        self._appends.recent = records if bytes_max else None
        return records

    def worker_gone(self) -> None:
        """Another worker has stopped. New batches may follow batches that were sent to it."""
        self._appends.worker_gone()

    async def close(self) -> None:
        """Stop all background tasks."""
        await self._appends.close()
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
        return [await result for result in self.submit(entries, acks=acks, timeout_ms=timeout_ms)]

    def submit(
        self, entries: Sequence[Append], *, acks: int, timeout_ms: int
    ) -> list[asyncio.Future[Appended | KafkaError]]:
        """The same without waiting. A producer's batches are stored in the order in which they were submitted."""
        return [self._submit(entry, acks, timeout_ms) for entry in entries]

    def _submit(self, entry: Append, acks: int, timeout_ms: int) -> asyncio.Future[Appended | KafkaError]:
        partition = self.partitions.get(entry.topic, entry.partition)
        result: asyncio.Future[Appended | KafkaError] = asyncio.get_running_loop().create_future()
        if entry.topic.mirror_source and not entry.header.control:  # a marker without records before it adds nothing
            error = entry.topic.mirror_error()
            self._log.add(entry.topic.name, logging.WARNING, "%s", error.message)
            result.set_result(error)
            return result
        if (rejection := self._pressure.rejection(partition.keys.log)) is not None and not entry.header.control:
            self._appends.failed(partition)
            result.set_result(rejection)
            return result

        def done(group: PendingBatches) -> None:
            if not result.done():  # its caller may have cancelled it
                result.set_result(group.results()[0])

        copies = self._copies(entry.topic, partition.slot) if acks == -1 or entry.transaction else 0
        self._appends.submit(partition, PendingBatches([entry.batch], done), copies, timeout_ms, entry.transaction)
        return result

    def submit_again(self, topic: Topic, number: int, group: PendingBatches, *, acks: int, timeout_ms: int) -> None:
        """Append the batches of requests that repeat an earlier one. Only if the memory of Redis is not nearly full."""
        partition = self.partitions.get(topic, number)
        copies = self._copies(topic, partition.slot) if acks == -1 else 0
        self._appends.submit(partition, group, copies, timeout_ms)

    async def append_due(self, topic: Topic, number: int) -> int:
        """Append records that have waited for their time (`engine.delayed`), and return their number.

        One call appends a limited number. Raises KafkaError.
        """
        partition = self.partitions.get(topic, number)
        return await self._appends.append_due(partition, self._copies(topic, partition.slot), self._timeout_ms)

    def throttle_ms(self, topic: Topic, partition: int) -> int:
        """How long a producer must pause before its next append to this partition, because Redis fills up."""
        return self._pressure.throttle_ms(self.partitions.get(topic, partition).keys.log)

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
        have announced new records. Use it if `wait` and another read follow. With `after_wait`, this read follows it:
        then records that this process has just appended need no request either.

        Records from the bucket can take a while. With `allow_arriving`, their results are empty and have `arriving`,
        which ends the next `wait`. Without it, this method waits for them.

        Errors: OFFSET_OUT_OF_RANGE, FENCED_LEADER_EPOCH, UNKNOWN_LEADER_EPOCH, UNKNOWN_TOPIC_OR_PARTITION,
        UNKNOWN_TOPIC_ID, NOT_LEADER_OR_FOLLOWER, REQUEST_TIMED_OUT. If one of several masters hangs, its partitions
        fail after a tenth of `storage_timeout_ms`, and at once until it responds again.
        """
        results: list[ReadResult | KafkaError] = []
        left = max_bytes
        arriving = 0
        while len(results) < len(reads):
            batch: list[PartitionRead] = []  # as many partitions as fit into `max_bytes`, in one round
            expected = 0
            for read in reads[len(results) :]:
                reading = PartitionRead(self.partitions, read, min(read.max_bytes, left), loads=arriving < max_bytes)
                arriving += read.max_bytes if reading.in_bucket else 0  # more than one result can have is not loaded
                expected += max(read.max_bytes, reading.partition.batch_bytes)
                if batch and 0 < left < expected:
                    break
                batch.append(reading)
            for result in await self._read(batch, allow_cached, after_wait):
                if isinstance(result, ReadResult):
                    if left < max_bytes:  # not the first one with records
                        result = result.within(left)
                    left = max(0, left - result.nbytes)
                results.append(result)
        if not allow_arriving:
            for index, result in enumerate(results):
                if isinstance(result, ReadResult) and result.arriving is not None:
                    results[index] = await self._arrived(reads[index], result, max(1, left))
                    left = max(0, left - getattr(results[index], "nbytes", 0))
        if loads := LOADS.get():
            loads.nbytes += sum(getattr(each, "nbytes", 0) for each in results)
        return results

    async def _arrived(self, read: Read, result: ReadResult, max_bytes: int) -> ReadResult | KafkaError:
        """Wait for records from the bucket, and return them."""
        for _ in range(ARRIVALS_MAX):
            assert result.arriving is not None
            await asyncio.wait([result.arriving])
            reading = PartitionRead(self.partitions, read, min(read.max_bytes, max_bytes))
            [found] = await self._read([reading], allow_cached=False, after_wait=False)
            if isinstance(found, KafkaError) or found.arriving is None:
                return found
            result = found
        return KafkaError(
            ErrorCode.REQUEST_TIMED_OUT,
            f"{read.topic.name}:{read.partition}: too many readers need records from the bucket. Retry later.",
        )

    async def _read(
        self, readings: Sequence[PartitionRead], allow_cached: bool, after_wait: bool
    ) -> list[ReadResult | KafkaError]:
        """Send rounds of requests until every partition has its result."""
        results: dict[PartitionRead, ReadResult | KafkaError] = {}
        if after_wait:
            now_s = self._clock()
            results |= {each: recent for each in readings if (recent := each.recent_result(now_s)) is not None}
        if allow_cached:
            results |= {
                each: cached for each in readings if (cached := each.cached_result(self._notifications)) is not None
            }
        due = [reading for reading in readings if reading not in results]
        while due:
            unknown = [reading for reading in due if reading.needs_epochs]
            if unknown:
                errors = await asyncio.gather(*(reading.load_epochs() for reading in unknown))
                results |= {reading: error for reading, error in zip(unknown, errors, strict=True) if error}
                due = [reading for reading in due if reading not in results]
            await self._rounds.run(due, results)
            due = [reading for reading in due if reading not in results]
        return [results[reading] for reading in readings]

    # --- wait ------------------------------------------------------------------------------------------------

    def fetches(self) -> LogFetches:
        """The reads of one consumer of the SDK."""
        return LogFetches(self)

    def follow(
        self,
        reads: Sequence[Read],
        missing_bytes: int,
        timeout_s: float,
        done: Callable[[list[ReadResult] | None], object],
    ) -> Follower | None:
        """Wait for new records without a task. Returns None if a reader is not at the end: then use `read`.

        `done` gets the results, or None: then `read` knows more.
        """
        readings = []
        known = {}
        for read in reads:
            reading = PartitionRead(self.partitions, read, read.max_bytes)
            partition = reading.partition
            if partition.first_open_offset >= 0 or not reading.has_all(self._notifications):
                return None
            readings.append(reading)
            known[partition.keys.tail] = partition.written
        for reading in readings:
            self._watermark.confirm_pending(reading.partition)
        return Follower(self._notifications, readings, known, missing_bytes, timeout_s, done)

    async def wait(
        self,
        reads: Sequence[tuple[Read, ReadResult]],
        missing_bytes: int,
        timeout_s: float,
        also: Mapping[bytes, int] = NO_CHANNELS,
    ) -> Sequence[int]:
        """Wait until `missing_bytes` were appended to all these partitions together.

        If an open transaction holds a reader up, only markers end its wait. `also`: other channels that end it, with
        the counters that are known.

        Returns the indexes of those that may have new records, perhaps too early; nothing at the timeout.
        """
        partitions = [self.partitions.get(read.topic, read.partition) for read, _ in reads]
        for partition in partitions:
            self._watermark.confirm_pending(partition)
        known: dict[bytes, int] = {}
        for partition, (read, result) in zip(partitions, reads, strict=True):
            if read.committed and result.last_stable_offset < result.high_watermark:
                known[partition.keys.stable] = result.written - max(1, missing_bytes) + 1  # any marker is enough
            else:
                known[partition.keys.tail] = result.written
        channels = list(known)
        waiting = self._notifications.wait({**known, **also} if also else known, missing_bytes, timeout_s)
        arriving = {place: result.arriving for place, (_, result) in enumerate(reads) if result.arriving is not None}
        if not await (any_of(waiting, arriving.values()) if arriving else waiting):
            return ()
        if arrived := [place for place, records in arriving.items() if records.done()]:
            return arrived
        moved = [place for place, channel in enumerate(channels) if self._notifications.moved(channel, known[channel])]
        return moved or range(len(channels))  # no notification: some may have been missed

    # --- look up ---------------------------------------------------------------------------------------------

    async def bounds(
        self, partitions: Sequence[tuple[Topic, int]], *, fail_fast: bool = False
    ) -> list[Bounds | KafkaError]:
        """Where each log starts and ends, its size, and its largest timestamp.

        `fail_fast`, here and below: do not wait for a master that hangs (see `Storage.call`).
        """

        async def one(topic: Topic, number: int) -> Bounds:
            state = await self.partitions.confirmed_state(self.partitions.get(topic, number), fail_fast)
            return Bounds(
                state.log_start_offset,
                state.high_watermark,
                state.leader_epoch,
                state.written - state.trimmed,
                state.max_timestamp,
                state.log_end_offset,
                state.last_stable_offset,
            )

        return await values(one(topic, number) for topic, number in partitions)

    def by_master(self, partitions: Iterable[tuple[Topic, int]]) -> list[list[tuple[Topic, int]]]:
        """Group partitions by their Redis master. Requests per group do not wait for other masters."""
        groups: dict[Any, list[tuple[Topic, int]]] = {}
        for topic, number in partitions:
            groups.setdefault(self.master_of(topic, number), []).append((topic, number))
        return list(groups.values())

    def master_of(self, topic: Topic, number: int) -> Address:
        """The Redis master that has a partition now."""
        return self._storage.master_of(PartitionKeys.states(self._prefix, topic.name) % number)

    async def leader_epochs(self, partitions: Sequence[tuple[Topic, int]]) -> list[int | KafkaError]:
        """The leader epochs of partitions that one master has (see `by_master`). Most need no script."""
        epochs: list[int | KafkaError] = [0] * len(partitions)
        states = {name: PartitionKeys.states(self._prefix, name) for name in {topic.name for topic, _ in partitions}}
        keys = [states[topic.name] % number for topic, number in partitions]
        ids = [each.hex for each, _ in partitions]
        try:
            if self._storage.mixes_slots and len(keys) >= STEP_LOGS:
                epochs = await self._storage.run(script("read_leader_epochs"), keys, ids)
            elif keys and not self._storage.service:
                calls = [self._storage.call(key, "HMGET", key, "id", "rid", "bumped", "epoch") for key in keys]
                rid = parse_info(await self._storage.call(keys[0], "INFO", "replication")).get("master_replid", "")
                for index, call in enumerate(calls):
                    with contextlib.suppress(KafkaError):
                        *found, epoch = await call
                        if found == [ids[index], rid.encode(), None] and epoch and epoch.isdigit():
                            epochs[index] = int(epoch)
        except KafkaError as error:
            if error.retriable:
                return [error] * len(partitions)
        unknown = [index for index, epoch in enumerate(epochs) if not epoch]
        for index, bounds in zip(unknown, await self.bounds([partitions[index] for index in unknown]), strict=True):
            epochs[index] = bounds if isinstance(bounds, KafkaError) else bounds.leader_epoch
        return epochs

    async def memory(self, topic: Topic) -> list[int]:
        """The Redis memory of each partition in bytes: all its keys."""
        found: list[PartitionMemory] = []
        for some in split_into_chunks(range(topic.partitions), AT_ONCE):
            found += await asyncio.gather(*(partition_memory(self._storage, self._prefix, topic.name, n) for n in some))
        return [each.records + each.delayed for each in found]

    async def find_time(
        self, wants: Sequence[tuple[Topic, int, int]], *, fail_fast: bool = False
    ) -> list[tuple[int, int, int] | KafkaError | None]:
        """(offset, timestamp, leader epoch) of the first record at or after a time; None without one."""

        async def one(topic: Topic, number: int, timestamp: int) -> tuple[int, int, int] | None:
            partition = self.partitions.get(topic, number)
            state = await self.partitions.confirmed_state(partition, fail_fast)
            first = state.log_start_offset
            while True:
                if first < state.local_start_offset:
                    found = await self.partitions.tier.find_time(partition, timestamp, first)
                    if found is not None:
                        return found
                    first = state.local_start_offset
                found = await self._find_local_time(partition, timestamp, first, state, fail_fast)
                if not topic.tiered:
                    return found
                state = await self.partitions.confirmed_state(partition, fail_fast)
                if state.local_start_offset <= first:
                    return found
                # Meanwhile, some of these records have left Redis. Search them in the bucket.

        return await values(one(topic, number, timestamp) for topic, number, timestamp in wants)

    async def _find_local_time(
        self, partition: Partition, timestamp: int, first: int, state: LogState, fail_fast: bool
    ) -> tuple[int, int, int] | None:
        """The same for the records in Redis, from offset `first` on."""
        keys = partition.keys
        next_offset = first
        while True:
            found, next_offset, _, *entry = await self._storage.run(
                script("find_timestamp"),
                (keys.log, keys.state, keys.epochs, keys.times),
                (partition.topic.hex, timestamp, next_offset, FIND_ENTRIES),
                fail_fast=fail_fast,
            )
            if found:
                record = first_at_or_after(stored(entry[0], entry[1]), timestamp, state.log_start_offset)
                if record is not None:
                    return record if record[0] < state.high_watermark else None
                next_offset = int(entry[0].partition(b"-")[2]) + 1  # the record is before the log start offset
            elif next_offset < 0:
                return None

    async def find_max_time(
        self, partitions: Sequence[tuple[Topic, int]]
    ) -> list[tuple[int, int, int] | KafkaError | None]:
        """(offset, timestamp, leader epoch) of the record with the largest timestamp (KIP-734), or None."""

        async def one(topic: Topic, number: int) -> tuple[int, int, int] | None:
            partition = self.partitions.get(topic, number)
            state = await self.partitions.confirmed_state(partition)
            while True:
                found = await self._find_max_time(partition, state)
                before = state
                if not topic.tiered:
                    return found
                state = await self.partitions.confirmed_state(partition)
                if state.local_start_offset == before.local_start_offset:
                    return found
                # Meanwhile, records have left Redis, perhaps before this process has looked there.

        return await values(one(topic, number) for topic, number in partitions)

    async def _find_max_time(self, partition: Partition, state: LogState) -> tuple[int, int, int] | None:
        """The same for one partition."""
        if state.log_start_offset >= state.high_watermark:
            return None
        best = None
        if state.log_start_offset < state.local_start_offset:
            best = await self.partitions.tier.find_max_time(partition, state.log_start_offset)
            if state.max_timestamp_offset < state.local_start_offset and best and best[1] >= state.max_timestamp:
                return best
        if state.local_start_offset <= state.max_timestamp_offset < state.high_watermark:
            if not partition.knows_epoch(state.max_timestamp_offset):
                await self.partitions.load_epochs(partition, state.max_timestamp_offset)
            entries = await self.partitions.entries(partition, state.max_timestamp_offset, 1, count=1)
            latest = [stored(*entry) for entry in entries]
            if all(each.base_offset >= state.log_start_offset for each in latest):
                return latest_record(latest, state.log_start_offset)
        offset = state.local_start_offset  # the record may be trimmed or not confirmed: read all records in Redis
        while offset < state.high_watermark:
            if not partition.knows_epoch(offset):
                await self.partitions.load_epochs(partition, offset)
            entries = await self.partitions.entries(partition, offset, self._overshoot)
            if not entries:
                break
            ends = [int(id_.partition(b"-")[2]) for id_, _ in entries]
            visible = entries[: bisect_left(ends, state.high_watermark)]
            found = latest_record([stored(*entry) for entry in visible], state.log_start_offset)
            if found is not None and (best is None or found[1] > best[1]):
                best = found
            offset = ends[-1] + 1
        return best

    async def epoch_end(
        self, wants: Sequence[tuple[Topic, int, int]], *, fail_fast: bool = False
    ) -> list[EpochEnd | KafkaError]:
        """Where each leader epoch ends (KIP-320). Clients compare it with their position to detect lost records."""

        async def one(topic: Topic, number: int, epoch: int) -> EpochEnd:
            partition = self.partitions.get(topic, number)
            await self.partitions.state(partition, fail_fast)
            keys = (partition.keys.log, partition.keys.state, partition.keys.epochs)
            args = (partition.topic.hex, epoch, self._watermark.replicas(partition))
            return EpochEnd._make(await self._storage.run(script("epoch_end"), keys, args, fail_fast=fail_fast))

        return await values(one(topic, number, epoch) for topic, number, epoch in wants)

    async def producers(
        self, partitions: Sequence[tuple[Topic, int]], most: int
    ) -> list[list[IdempotentProducer] | KafkaError]:
        """The idempotent producers of each partition, at most `most` of them in any order."""

        async def one(topic: Topic, number: int) -> list[IdempotentProducer]:
            keys = self.partitions.get(topic, number).keys
            known, opened = await asyncio.gather(
                self._storage.call(keys.producers, "HRANDFIELD", keys.producers, most, "WITHVALUES"),
                self._storage.call(keys.open, "ZRANGE", keys.open, 0, most, "WITHSCORES"),
            )
            first_offsets = dict(zip(opened[::2], map(int, opened[1::2]), strict=True))
            return [
                _producer(id_, value, first_offsets.get(id_, -1))
                for id_, value in zip(known[::2], known[1::2], strict=True)
                if not id_.startswith(b"before ")
            ]

        return await values(one(topic, number) for topic, number in partitions)

    async def last_sequences(self, topic: Topic, number: int, producer_id: int) -> tuple[int, int] | None:
        """The first and last sequence of the newest batch that a partition has of a producer. None if it is unknown."""
        key = self.partitions.get(topic, number).keys.producers
        known = await self._storage.call(key, "HGET", key, b"%016x" % producer_id)
        if known is None:
            return None
        first, last, _ = known.split()[2].split(b":")
        return int(first), int(last)

    async def expect_sequence(self, topic: Topic, number: int, producer_id: int, sequence: int) -> None:
        """Let a producer continue with this sequence although the batches before are lost. Its epoch must be 0."""
        key = self.partitions.get(topic, number).keys.producers
        last = (sequence - 1) % (1 << 31)
        entry = b"0 %d %d:%d:0" % (time.time(), last, last)
        await self._storage.call(key, "HSET", key, b"%016x" % producer_id, entry)

    async def claim(self, topic: Topic, number: int, epoch: int, *, last: bool = False) -> tuple[int, int]:
        """Let a mirror continue a partition. `epoch` is that of its last claim, or -1.

        After the `last` claim, no mirror can append any more.

        Returns the log end offset and the new producer epoch. INVALID_PRODUCER_EPOCH: another mirror has claimed it.
        """
        partition = self.partitions.get(topic, number)
        await self.partitions.state(partition, fail_fast=True)  # opens it if it is new
        names = (partition.keys.state, partition.keys.producers)
        log_end, epoch = await self._storage.run(
            script("claim_log"), names, (topic.hex, epoch, int(last)), fail_fast=True
        )
        return int(log_end), int(epoch)

    # --- trim, open, drop ------------------------------------------------------------------------------------

    async def trim(self, wants: Sequence[tuple[Topic, int, int]]) -> list[int | KafkaError]:
        """Delete the records before an offset (-1: the high watermark). Returns the log start offsets."""

        async def one(topic: Topic, number: int, before: int) -> int:
            partition = self.partitions.get(topic, number)
            end = (await self.partitions.confirmed_state(partition)).high_watermark
            before = end if before == -1 else before
            if before > end:
                raise KafkaError(ErrorCode.OFFSET_OUT_OF_RANGE, f"{partition.name}: the high watermark is {end}.")
            names = partition.keys
            keys = (names.log, names.state, names.epochs, names.times, names.aborted, *names.tier)
            while True:
                log_start_offset, removed = await self._storage.run(
                    script("trim"), keys, (partition.topic.hex, before, STEP_ENTRIES, STEP_BYTES)
                )
                if not removed:
                    return int(log_start_offset)

        return await values(one(topic, number, before) for topic, number, before in wants)

    async def open_partitions(self, topic: Topic, first: int = 0) -> None:
        """Create the logs of a new topic, or of its partitions from `first` on. Existing logs are kept."""
        for numbers in split_into_chunks(range(first, topic.partitions), OPEN_AT_ONCE):
            await asyncio.gather(
                *(self.partitions.open_all(topic, some) for some in split_into_chunks(numbers, STEP_LOGS))
            )

    async def drop_partitions(self, topic: Topic) -> None:
        """Delete the logs of a deleted topic. Those of a newer topic with the same name are kept."""
        for numbers in split_into_chunks(range(topic.partitions), OPEN_AT_ONCE):
            await asyncio.gather(*(self.partitions.drop(topic, number) for number in numbers))


async def any_of(waiting: Coroutine[Any, Any, bool], futures: Iterable[asyncio.Future[None]]) -> bool:
    """Wait until one of the futures ends, or `waiting` does. Returns True, or the result of `waiting`."""
    task = asyncio.create_task(waiting)
    try:
        ending: list[asyncio.Future[Any]] = [task, *futures]
        await asyncio.wait(ending, return_when=asyncio.FIRST_COMPLETED)
        return not task.done() or task.result()
    finally:
        task.cancel()


def _producer(id_: bytes, value: bytes, first_open_offset: int) -> IdempotentProducer:
    """A producer as lib/producers.lua stores it."""
    epoch, seconds, newest, *_ = value.split()
    return IdempotentProducer(
        int(id_, 16), int(epoch), int(newest.split(b":")[1]), int(seconds) * 1000, first_open_offset
    )


async def values(work: Iterable[Coroutine[Any, Any, Any]]) -> list[Any]:
    """Await all at once. A KafkaError is returned in its place; any other exception is raised.

    Other requests can run while many calls begin.
    """
    tasks: list[asyncio.Task[Any]] = []
    try:
        for each in work:
            tasks.append(asyncio.create_task(each))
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


class LogFetches(NamedTuple):
    """See `Fetches` in `engine/interface.py`."""

    log: Log

    async def read(self, reads: Sequence[Read], max_bytes: int) -> list[ReadResult | KafkaError]:
        return await self.log.read(reads, max_bytes=max_bytes, allow_cached=True, allow_arriving=True)

    async def wait(self, reads: Sequence[tuple[Read, Any]], timeout_s: float) -> None:
        await self.log.wait(reads, 1, timeout_s)
