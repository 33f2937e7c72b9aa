"""Acquires records for a member of a share group, and reads them.

    ShareReader.read ─► Log.read                  the records after the last ones that the group has acquired
                     ─► SharePartition.acquire    which of them, and of older ones, this member gets
                     ─► Log.read                  these older ones

Records are read first, so that the member never locks more than it receives. Only if a notification shows that they
are small, both calls share a round trip. While nothing is due, a read needs no request to Redis: `wait` ends with a
notification, or when a lock ends.

All members in a process share what it knows of a partition (`Source`). If one record arrives and several members wait,
only one of them asks for it. Other processes ask for it, too. A process that comes too late again and again waits a
moment first, so that many idle processes do not send a request for each record.
"""

import asyncio
import logging
import random
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.base.types import split_into_chunks
from redbroker.engine.log.log import Read
from redbroker.engine.shares.shares import Acknowledgement, AcquiredRange, ShareLimits, ShareState
from redbroker.engine.shares.spans import (
    EMPTY_SPAN,
    Span,
    count_records,
    merge_bounds,
    merge_ranges,
    plan_reads,
    select_batches,
    split_ranges,
    take_fitting,
)
from redbroker.settings.kafka_configs.share_groups import parse_by_duration_ms
from redbroker.wire.records import read_header

if TYPE_CHECKING:
    from redbroker.engine.log.log import Log, StoredBatch
    from redbroker.engine.log.reading import ReadResult
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.shares.shares import Acquired, SharePartition, ShareRules, Shares


log = logging.getLogger(__name__)

PROBE_S = 5.0
"""How often a partition is asked for due records without a notification, because pub/sub may lose messages."""
APPEND_RETRY_S = 0.5
"""The delay after an append of delayed records has failed, for example because a replica is missing."""
DUE_MAX = 200
"""How many delayed records one call appends at most, as in lua/lib/delayed.lua."""
APPENDS_MAX = 10
"""How many calls append the delayed records of a partition before a read."""
UNREAD_RETRY_MS = 500
"""The delay before records are acquired again that could not be read, for example because the bucket fails."""
PAUSED_CHECK_S = 0.2
"""How often a member of a paused group looks whether it may continue. That needs no request."""
BACKOFF_PER_MISS_S = 0.001
BACKOFF_S_MAX = 0.05
"""Each notification that was in vain makes the backoff before the next request longer, up to this maximum."""
READS_MAX = 500
"""How many reads of older records of a partition are sent at once."""
ROUNDS_MAX = 5
"""How often such reads are sent. Records that are still missing then are returned to the group."""
GAP_BYTES = 10_000
"""Older records with at most this many bytes in between share one read."""
SMALL_BYTES = 16_384
"""New records up to this size are read and acquired in one round trip, and do not count as kept."""
KEPT_BYTES_MAX = 128 << 20
"""The most bytes that this process keeps of records that it has read ahead."""


class Delivery(NamedTuple):
    """What the member receives from a partition: batches in order, and the ranges of their records that it has locked.

    Records that are not in `ranges` belong to others.
    """

    batches: Sequence[StoredBatch] = ()
    ranges: Sequence[AcquiredRange] = ()

    @property
    def records(self) -> int:
        """How many records the member has locked."""
        return count_records(self.ranges)


class Source:
    """What this process knows of a share partition."""

    __slots__ = (
        "__weakref__",
        "acquire_ended",
        "append_due_s",
        "append_retry_s",
        "due_s",
        "end",
        "has_overflow",
        "last_read",
        "misses",
        "new_span",
        "next_offset",
        "requested_count",
        "seen_free_counter",
        "seen_tail_counter",
        "share",
    )

    def __init__(self, share: SharePartition) -> None:
        self.share = share
        self.next_offset = -1  # the first one that no member has acquired; -1: unknown
        self.due_s = 0.0  # the loop time at which records can be due without a notification; 0 is always due
        self.append_due_s = float("inf")  # when a delayed record must be appended, if that is soon
        self.append_retry_s = 0.0  # no append before this time, because one has just failed
        self.seen_free_counter = 0  # the counter of the channel `free` before the last `acquire`
        self.seen_tail_counter = 0  # the counter of the channel `tail` before the last `acquire`
        self.new_span = EMPTY_SPAN  # the records from `next_offset` on, as far as they were read
        self.last_read: tuple[Read, ReadResult] | None = None  # the last read from `next_offset` on
        self.end = 0  # where the records end that members can read
        self.requested_count = 0  # how many records the running calls of `acquire` ask for
        self.acquire_ended = asyncio.Event()  # wakes its waiters when one of these calls ends
        self.has_overflow = False  # locked records were returned, because they did not fit into the last delivery
        self.misses = 0  # how often other processes were faster, since this one has acquired records

    @property
    def new_count(self) -> int:
        """How many new records there are, as far as this process knows."""
        return max(0, self.end - self.next_offset)

    @property
    def has_freed_records(self) -> bool:
        """Whether a notification since the last `acquire` says that records can be acquired again."""
        return self.share.free_counter > self.seen_free_counter


Outcomes = dict[Source, Delivery | KafkaError]
"""The result of one `read` for each partition that has one already."""


class ShareReader:
    """Reads partitions for one member. `rules` returns the current rules of the group, which can change.

    `on_dead` is called with the ranges that must be copied to the dead-letter topic. `exists` returns whether the group
    exists, because only then may it begin in a new partition; by default it is assumed to exist.

    With `recent`, records are also read from the memory of this worker. With `keep`, records that were read but not
    locked are kept for the next `read`, which takes up to `max_bytes` for each partition. `now_s` is the clock by which
    locks end; the default is that of the event loop.

    With `once`, a `read` returns an error if it may have locked records whose reply was lost.
    """

    def __init__(
        self,
        shares: Shares,
        log: Log,
        group: str,
        member: str,
        rules: Callable[[], ShareRules],
        on_dead: Callable[[SharePartition, Sequence[AcquiredRange]], None],
        *,
        recent: bool = False,
        keep: bool = False,
        once: bool = False,
        now_s: Callable[[], float] | None = None,
        exists: Callable[[], Awaitable[bool]] | None = None,
    ) -> None:
        self._shares = shares
        self._log = log
        self._group = group
        self._member = member
        self._rules = rules
        self._on_dead = on_dead
        self._recent = recent
        self._keep = keep
        self._once = once
        self._sources: dict[tuple[bytes, int], Source] = {}
        self._exists = exists
        self.new_first = False
        """Whether `read` prefers new records to those that are due again."""
        self._now_s = now_s or asyncio.get_running_loop().time

    def use(self, partitions: Iterable[tuple[Topic, int]]) -> None:
        """Keep what this reader knows of these partitions, and forget all others."""
        used_keys = {(topic.hex, partition) for topic, partition in partitions}
        self._sources = {key: source for key, source in self._sources.items() if key in used_keys}

    def share(self, topic: Topic, partition: int) -> SharePartition:
        """Return the object through which the member acknowledges the records of a partition."""
        return self._shares.of(topic, partition, self._group)

    async def close(self) -> None:
        """Forget all partitions, with the records that were read ahead."""
        self.use(())

    async def read(
        self, partitions: Sequence[tuple[Topic, int]], *, max_records: int, max_bytes: int, whole: bool = False
    ) -> list[Delivery | KafkaError]:
        """Lock up to `max_records` records, and return a `Delivery` or an error for each partition.

        `max_bytes` limits the batches of all partitions together, but one larger batch is always allowed. The
        partitions are tried in order until some have records, so the first ones have an advantage.
        With `whole`, a batch is not divided, even if that exceeds `max_records`.
        """
        if self._shares.is_paused(self._group):
            return [Delivery()] * len(partitions)
        limits, committed, _ = self._rules()
        sources = [self._get_source(topic, partition) for topic, partition in partitions]
        results: Outcomes = {}

        without_position = [source for source in sources if source.next_offset < 0]
        await self._run_for_all(without_position, results, self._load_position)
        with_due_appends = [source for source in sources if source.append_due_s <= self._now_s()]
        await self._run_for_all(with_due_appends, results, partial(self._append_due, max_records=max_records))

        # A few new records are not read here: `_acquire` reads them in the same round trip in which it locks them.
        to_read = [
            source
            for source in sources
            if source not in results and not (max_records and self._has_few_new_records(source))
        ]
        await self._read_new(to_read, results, max_bytes, committed)

        due_sources = [source for source in sources if source not in results and self._is_due(source)]
        if max_records > 0:
            # Ask only so many partitions at once that each can return a record, and its largest batch.
            largest_batch_bytes = max((source.share.partition.batch_bytes_max for source in due_sources), default=1)
            chunk_size = min(max_records, max(1, max_bytes // largest_batch_bytes))
            for chunk in split_into_chunks(due_sources, chunk_size):
                acquire = partial(
                    self._acquire,
                    limits=limits,
                    max_records=max_records // len(chunk),
                    max_bytes=max_bytes // len(chunk),
                    whole=whole,
                    committed=committed,
                )
                await self._run_for_all(chunk, results, acquire)
                # Stop only after a delivery. Otherwise the caller would `wait`, although later partitions have records.
                if any(isinstance(results.get(source), Delivery) for source in chunk):
                    break
        return [results.get(source, Delivery()) for source in sources]

    async def wait(self, partitions: Sequence[tuple[Topic, int]], timeout_s: float) -> bool:
        """Wait until `read` may return records, or return False at the timeout. Call it after a `read` without records.

        The wait ends with a notification of new or released records, or when a lock ends or a delayed record is due.
        """
        if self._shares.is_paused(self._group):
            await asyncio.sleep(min(timeout_s, PAUSED_CHECK_S))
            return timeout_s > PAUSED_CHECK_S  # with time left, the caller reads again: the pause may be over
        sources = [self._get_source(topic, partition) for topic, partition in partitions]
        now_s = self._now_s()
        due_s = min((min(source.due_s, source.append_due_s) for source in sources), default=now_s + timeout_s)
        last_reads = [source.last_read for source in sources if source.last_read is not None]
        free_counters = {source.share.keys.free: source.seen_free_counter for source in sources}
        wait_s = max(0.0, min(timeout_s, due_s - now_s))
        if not await self._log.wait(last_reads, missing_bytes=1, timeout_s=wait_s, also=free_counters):
            return due_s <= now_s + timeout_s  # whether the wait has ended because records are due

        if notified_sources := [source for source in sources if self._is_notified(source)]:
            # If other processes were faster lately, let them go first.
            fewest_misses = min(source.misses for source in notified_sources)
            backoff_s = min(BACKOFF_S_MAX, BACKOFF_PER_MISS_S * fewest_misses)
            if backoff_s:
                await asyncio.sleep(random.uniform(0, backoff_s))
        else:
            # The wait has ended without a notification, so some may have been lost. Make all partitions due now.
            for source in sources:
                source.due_s = 0.0
                source.append_due_s = 0.0
        return True

    async def refresh_backlog(self, partitions: Sequence[tuple[Topic, int]]) -> None:
        """Update what `unread` and `oldest_ms` report, without locking records.

        Call it while the member does not `read`. A partition that cannot be loaded keeps its old values.

        With firm locks (`firm_from`), a time in which no member calls `acquire` looks like an outage, and locks do not
        run out in it. So partitions with records in flight get a call that asks for no record.
        """
        sources = [self._get_source(topic, partition) for topic, partition in partitions]
        states = await asyncio.gather(*(source.share.describe() for source in sources), return_exceptions=True)
        unfinished = []
        for source, state in zip(sources, states, strict=True):
            if isinstance(state, ShareState) and state.next_offset >= 0:
                source.next_offset = state.next_offset
                source.new_span = EMPTY_SPAN
                if state.in_flight:
                    unfinished.append(source)
        limits = self._rules().limits
        if limits.firm_from:  # locks run out only while some member asks
            calls = [source.share.acquire(self._member, limits, end=0, max_records=0) for source in unfinished]
            await asyncio.gather(*calls, return_exceptions=True)
        with_position = [source for source in sources if source.next_offset >= 0]
        # One byte is enough to get the first batch.
        await self._read_new(with_position, results={}, max_bytes=1, committed=self._rules().committed)

    @property
    def unread(self) -> int:
        """The number of records that no member has acquired, as far as the last reads have seen."""
        return sum(source.new_count for source in self._sources.values())

    @property
    def oldest_ms(self) -> int | None:
        """The timestamp of the oldest record that no member has acquired; None if the last reads found none."""
        spans = [source.new_span for source in self._sources.values()]
        first_batches = [span.batches[0].batch for span in spans if span.batches]
        return min((read_header(batch).first_timestamp for batch in first_batches), default=None)

    # --- parts of `read` -----------------------------------------------------------------------------------------

    def _get_source(self, topic: Topic, partition: int) -> Source:
        """Return what this process knows of a partition. Its readers for the same group share that object.

        The first reader creates it, and subscribes to the notifications that records can be acquired again.
        """
        source = self._sources.get((topic.hex, partition))
        if source is None:
            shared_sources = self._shares.sources
            key = (self._group, topic.hex, partition, self._keep)
            source = shared_sources.get(key)
            if source is None:
                source = Source(self.share(topic, partition))
                shared_sources[key] = source
                self._shares.notifications.watch(source.share.keys.free)
            self._sources[topic.hex, partition] = source
        return source

    async def _run_for_all(
        self,
        sources: Sequence[Source],
        results: Outcomes,
        work: Callable[[Source], Awaitable[Delivery | KafkaError | None]],
    ) -> None:
        """Run `work` for all sources at once, and put each result or KafkaError into `results`. Raise other errors."""
        outcomes = await asyncio.gather(*map(work, sources), return_exceptions=True)
        for source, result in zip(sources, outcomes, strict=True):
            if isinstance(result, BaseException) and not isinstance(result, KafkaError):
                raise result
            if result is not None:
                results[source] = result

    async def _load_position(self, source: Source) -> None:
        """Load the group's position in a partition. If it has none, store one where the rules let it begin.

        Raises GROUP_ID_NOT_FOUND if it has no position and does not exist.
        """
        source.next_offset = (await source.share.describe()).next_offset
        if source.next_offset < 0:
            if self._exists and not await self._exists():
                raise KafkaError(ErrorCode.GROUP_ID_NOT_FOUND, f"There is no share group {self._group!r}.")
            first_offset = await self._find_first_offset(source)
            # This locks no record. It only stores the position, unless another member was faster.
            acquired = await source.share.acquire(self._member, ShareLimits(), end=0, max_records=0, begin=first_offset)
            source.next_offset = acquired.next_offset

    async def _append_due(self, source: Source, *, max_records: int) -> None:
        """Append the delayed records of a partition that are due now to its log.

        If many are due, this makes several calls, until the log has `max_records` new records or `APPENDS_MAX` calls
        are made. So they share one read and one lock, and Redis serves other clients between the calls.

        After a success, the partition is due at once, and the reply of its next `acquire` says when to append again. A
        failure is only logged and retried later, so that members can still acquire the records in the log.
        """
        missing_count = max_records - source.new_count
        try:
            for _ in range(APPENDS_MAX):
                appended_count = await self._log.append_due(*source.share.topic_partition, source.share.keys.held)
                missing_count -= appended_count
                if appended_count < DUE_MAX or missing_count <= 0:
                    break
        except KafkaError as error:
            # An outage of Redis is logged where it is noticed. Here, it would repeat for each retry and partition.
            level = logging.DEBUG if error.retriable else logging.INFO
            log.log(level, "%s: delayed records will be appended later: %s", source.share.partition.name, error)
            source.append_retry_s = self._now_s() + APPEND_RETRY_S
            source.append_due_s = source.append_retry_s
        else:
            source.append_due_s = float("inf")
            source.due_s = 0.0

    async def _find_first_offset(self, source: Source) -> int:
        """Return the offset at which a new group begins: the log's start, its end, or the records of a duration."""
        topic, partition = source.share.topic_partition
        offset_reset = self._rules().begin
        [bounds] = map(value_or_raise, await self._log.bounds([(topic, partition)]))
        if offset_reset == "earliest":
            return bounds.log_start_offset
        if offset_reset != "latest":
            since_ms = int(time.time() * 1000) - parse_by_duration_ms(offset_reset)
            [first_record] = map(value_or_raise, await self._log.find_time([(topic, partition, since_ms)]))
            if first_record is not None:
                return first_record[0]  # its offset
        return bounds.high_watermark

    async def _read_new(self, sources: Sequence[Source], results: Outcomes, max_bytes: int, committed: bool) -> None:
        """Read the records that no member has acquired into the `new_span` of each source, without locking them.

        Sources that still have batches from an earlier read are skipped. Errors are put into `results`.
        """
        to_read = [source for source in sources if not source.new_span.batches]
        reads = [self._build_read(source, source.next_offset, max_bytes, committed) for source in to_read]
        read_results = await self._log.read(reads, max_bytes=max_bytes, allow_cached=True, allow_arriving=True)
        for source, read, result in zip(to_read, reads, read_results, strict=True):
            if not isinstance(result, KafkaError):
                source.new_span = Span.from_read(read.offset, result)
                source.last_read = read, result
                source.end = result.last_stable_offset if committed else result.high_watermark
                self._track_kept_bytes(source, result.nbytes)
            elif result.code == ErrorCode.OFFSET_OUT_OF_RANGE:
                source.due_s = 0.0  # retention has deleted the record: `acquire` returns the correct offset
            else:
                results[source] = result

    def _track_kept_bytes(self, source: Source, nbytes: int) -> None:
        """Account for the `nbytes` that were just read ahead for a partition, and limit the total of this process.

        While that would exceed `KEPT_BYTES_MAX`, the partition that was read longest ago drops its batches, and reads
        them again when they are needed. Small reads are not counted.
        """
        kept_bytes = self._shares.kept_bytes
        kept_bytes.pop(source, None)
        if self._keep and nbytes > SMALL_BYTES:
            # A worker reads for the members of all queues, so this can add up.
            while kept_bytes and sum(kept_bytes.values()) + nbytes > KEPT_BYTES_MAX:
                oldest = next(iter(kept_bytes))
                del kept_bytes[oldest]
                oldest.new_span = EMPTY_SPAN
                oldest.last_read = None
                oldest.due_s = 0.0
            kept_bytes[source] = nbytes

    def _build_read(self, source: Source, offset: int, max_bytes: int, committed: bool) -> Read:
        """Return the request to read a partition from `offset` on. It asks for at least one byte, to get one batch."""
        topic, partition = source.share.topic_partition
        return Read(topic, partition, offset, max(1, max_bytes), committed=committed, recent=self._recent)

    def _is_notified(self, source: Source) -> bool:
        """Return whether a notification says that there are new records, or that some can be acquired again."""
        if source.last_read is not None:
            _, result = source.last_read
            if self._shares.notifications.has_advanced(source.share.partition.keys.tail, result.written):
                return True
        return source.has_freed_records

    def _is_due(self, source: Source) -> bool:
        """Return whether the partition may have records for the member."""
        may_have_older = source.has_freed_records or self._now_s() >= source.due_s
        return may_have_older or source.new_count > 0 or self._count_notified_bytes(source) > 0

    def _count_notified_bytes(self, source: Source) -> int:
        """Return how many bytes were appended since the last read, according to notifications.

        Return 0 if the last read has seen records that are still not acquired, because those come first. Also return 0
        if no notification has come since the last `acquire`.
        """
        if source.last_read is None:
            return 0
        _, result = source.last_read
        if result.high_watermark > source.next_offset:
            return 0
        # The counter of the channel `tail` and `result.written` both count all bytes ever appended to the partition.
        counter = self._shares.notifications.get_counter(source.share.partition.keys.tail)
        if counter == source.seen_tail_counter:
            return 0
        return max(0, counter - result.written)

    def _has_few_new_records(self, source: Source, max_bytes: int = SMALL_BYTES) -> bool:
        """Return whether notifications show new records, and these fit into one small read.

        Such records can be read and locked in the same round trip, without the risk of locking more than the read
        returns.
        """
        return (
            0 < self._count_notified_bytes(source) <= min(max_bytes, SMALL_BYTES)
            and self._count_notified_records(source) > 0
        )

    def _count_notified_records(self, source: Source) -> int:
        """Count the records that no member has acquired, up to the end of the log in the last notification."""
        return self._shares.notifications.get_end_offset(source.share.partition.keys.tail) - source.next_offset

    async def _acquire(
        self, source: Source, *, limits: ShareLimits, max_records: int, max_bytes: int, whole: bool, committed: bool
    ) -> Delivery | KafkaError | None:
        """Lock records of a partition, and return them with their batches. Return None if the member gets none.

        New records are normally read before they are locked. If notifications show that they are few, the read and the
        lock share one round trip. An error of the read is returned if there is nothing to deliver.

        `source` is shared by the members in this process. Its `new_span` has batches that were read but not locked, and
        `has_overflow` says that the last delivery had to return records that did not fit. The script locks records that
        are due again, and new ones before `end`; so an `end` of 0 locks no new ones.
        """
        # Other members of this process are asking for all new records already. Wait to see whether some are left.
        while source.requested_count and source.new_count <= source.requested_count:
            await source.acquire_ended.wait()
            if not self._is_due(source):
                return None

        read_errors: Outcomes = {}
        read = partial(self._read_new, [source], read_errors, max_bytes, committed)
        acquire = partial(
            source.share.acquire,
            self._member,
            limits,
            max_records=max_records,
            whole=whole,
            new_first=self.new_first,
            once=self._once,
        )
        in_one_trip = self._has_few_new_records(source, max_bytes)
        if in_one_trip and whole and self._count_notified_records(source) > max_records:
            in_one_trip = False  # to stop at the end of a batch, the batches must be read first
        needs_read = (source.new_count or self._count_notified_bytes(source)) and not source.new_span.batches
        # This call answers the notifications so far. `_is_due` reacts only to counters beyond the `seen_` ones.
        source.seen_tail_counter = self._shares.notifications.get_counter(source.share.partition.keys.tail)
        if needs_read and not in_one_trip:  # another member has used the records that were read, or more have arrived
            await read()
            if read_errors:
                return read_errors[source]

        span = source.new_span
        # If records are expected but none is acquired, other processes were faster. That counts as a miss below.
        expects_records = in_one_trip or source.new_count > 0 or source.has_freed_records
        source.seen_free_counter = source.share.free_counter
        source.requested_count += max_records
        # Delays in the reply count from the request, because the clock of a test can jump before the reply arrives.
        sent_s = self._now_s()
        try:
            if in_one_trip and source.last_read:
                _, last_result = source.last_read
                end = source.next_offset + self._count_notified_records(source)
                source.due_s = sent_s  # the read can find more records, which no notification shows to other members
                _, acquired = await asyncio.gather(read(), acquire(end=end, notified_epoch=last_result.leader_epoch))
                span = source.new_span
            else:
                end = span.find_end_by_count(max_records) if whole else span.end
                if max_records * source.share.partition.batch_bytes_max > max_bytes:
                    end = min(end, span.find_end_by_size(max_bytes))
                # Take the returned records first. Otherwise, each delivery would lock new ones that it must return.
                if source.has_overflow and not self.new_first:
                    end = 0
                source.has_overflow = False
                acquired = await acquire(end=end)
        finally:
            source.requested_count -= max_records
            source.acquire_ended.set()  # wakes only the members that wait right now
            source.acquire_ended.clear()

        if acquired.leader_epoch != span.leader_epoch:
            span = EMPTY_SPAN  # after a failover, other records may have the offsets of those that were read
        reached_end = in_one_trip or (bool(span.batches) and end <= acquired.next_offset)
        self._schedule_next_acquire(source, acquired, sent_s, max_records=max_records, reached_end=reached_end)
        if acquired.ranges:
            source.misses = 0
        elif expects_records:
            source.misses += 1  # `wait` then lets other processes go first
        source.next_offset = acquired.next_offset
        span, remaining_span = span.split_at(acquired.next_offset)
        source.new_span = remaining_span if self._keep else EMPTY_SPAN

        if dead_ranges := [locked for locked in acquired.ranges if locked.dead]:
            self._on_dead(source.share, dead_ranges)
        ranges = sorted(locked for locked in acquired.ranges if not locked.dead)
        delivery = None
        if ranges:
            delivery = await self._deliver(
                source, ranges, span, max_bytes=max_bytes, limits=limits, committed=committed
            )
        return delivery or read_errors.get(source)

    def _schedule_next_acquire(
        self, source: Source, acquired: Acquired, sent_s: float, *, max_records: int, reached_end: bool
    ) -> None:
        """Set when to ask the partition again without a notification, and when to append its delayed records.

        The partition is asked again at once if it may have more records. `acquired` is the reply to the request that
        was sent at `sent_s`. `reached_end` says that the request may have stopped only because it reached the last new
        record that this process knew.

        Call this before updating `source.next_offset`: it compares the reply with the old position.

        With `new_first`, the partition is always asked again at once: the request may have skipped records that are due
        again.
        """
        if acquired.delayed_ms >= 0:
            source.append_due_s = max(source.append_retry_s, sent_s + acquired.delayed_ms / 1000)
        else:
            source.append_due_s = float("inf")

        probe_s = min(PROBE_S, self._rules().limits.call_interval_s)
        position_moved = not acquired.ranges and acquired.next_offset != source.next_offset  # records may follow it
        has_more_new = reached_end and acquired.next_offset < source.end
        if position_moved or has_more_new or self.new_first or count_records(acquired.ranges) >= max_records:
            source.due_s = sent_s
        elif acquired.wait_ms < 0:  # no record will be due again
            source.due_s = sent_s + probe_s
        else:
            source.due_s = sent_s + min(probe_s, acquired.wait_ms / 1000)

    async def _deliver(
        self,
        source: Source,
        ranges: Sequence[AcquiredRange],
        new_span: Span,
        *,
        max_bytes: int,
        limits: ShareLimits,
        committed: bool,
    ) -> Delivery | None:
        """Return the locked `ranges` with their batches, after reading those that are not in `new_span`.

        Offsets without a visible record are finished. Records that could not be read, or are too much for one response,
        are returned to the group. The result is None if no record is left.
        """
        _, older_ranges = split_ranges(ranges, [(new_span.first_offset, new_span.end)])
        older_spans = await self._read_older(source, older_ranges, max_bytes, committed)
        spans = [new_span, *older_spans]
        batches_by_offset = {}
        for span in spans:
            for batch in span.batches:
                if batch.base_offset not in span.hidden:
                    batches_by_offset[batch.base_offset] = batch
        batches = [batches_by_offset[offset] for offset in sorted(batches_by_offset)]

        # Each delayed record has a batch of its own. Without the merge, it would also get a range of its own.
        batch_bounds = merge_bounds((batch.base_offset, batch.next_offset) for batch in batches)
        visible_ranges, other_ranges = split_ranges(ranges, batch_bounds)
        # A locked offset without a visible batch is a gap if a read has covered it: for example a marker, or an aborted
        # record. Otherwise it was not read.
        read_bounds = merge_bounds((span.first_offset, span.end) for span in spans)
        gaps, unread_ranges = split_ranges(other_ranges, read_bounds)
        if older_spans:  # new records alone always fit
            fitting = self._select_fitting(select_batches(visible_ranges, batches), max_bytes)
            visible_ranges, overflow = split_ranges(visible_ranges, fitting)
            unread_ranges += overflow
            source.has_overflow = bool(overflow)
        acknowledgements = [Acknowledgement("accept", gap.first_offset, gap.last_offset) for gap in gaps]
        # If nothing could be read, retry later, so that a failing read is not repeated in a tight loop.
        delay_ms = 0 if visible_ranges else UNREAD_RETRY_MS
        acknowledgements += [
            Acknowledgement("return", unread.first_offset, unread.last_offset, delay_ms) for unread in unread_ranges
        ]
        if acknowledgements:
            acknowledgements.sort(key=attrgetter("first_offset"))
            await source.share.acknowledge(self._member, limits, acknowledgements)
        if not visible_ranges:
            return None
        return Delivery(select_batches(visible_ranges, batches), merge_ranges(visible_ranges))

    def _select_fitting(self, batches: Sequence[StoredBatch], max_bytes: int) -> list[tuple[int, int]]:
        """Return the first and the next offset of each batch that fits into one delivery, in order.

        The oldest batches are preferred, or with `new_first` the newest.
        """
        preferred_first = reversed(batches) if self.new_first else batches
        fitting = take_fitting(preferred_first, max_bytes)
        return sorted((batch.base_offset, batch.next_offset) for batch in fitting)

    async def _read_older(
        self, source: Source, ranges: Sequence[AcquiredRange], max_bytes: int, committed: bool
    ) -> list[Span]:
        """Read the records of ranges that are due again, up to about `max_bytes`. Skip those whose read fails.

        The size of each read is estimated from the number of its records. If it ends too early, the rest is read in the
        next round.
        """
        spans: list[Span] = []
        record_bytes = max(1, source.share.partition.record_bytes)  # an estimate
        missing = plan_reads(ranges, gap_max=GAP_BYTES // record_bytes)
        for _ in range(ROUNDS_MAX):
            reads = [
                self._build_read(source, first, (last - first + 1) * record_bytes, committed)
                for first, last in missing[:READS_MAX]
            ]
            if not reads or max_bytes <= 0:
                break
            results = await self._log.read(reads, max_bytes=max_bytes)
            incomplete: list[tuple[int, int]] = []
            for (first, last), result in zip(missing, results, strict=False):
                if isinstance(result, KafkaError):
                    continue
                span = Span.from_read(first, result)
                if span.end > first:
                    spans.append(span)
                    max_bytes -= result.nbytes
                    if span.end <= last:  # its records are larger than others
                        incomplete.append((span.end, last))
            missing = incomplete + missing[READS_MAX:]
        return spans
