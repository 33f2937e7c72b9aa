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

from __future__ import annotations

import asyncio
import logging
import random
import time
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError, raised
from redbroker.base.types import split_into_chunks
from redbroker.engine.log.log import Read
from redbroker.engine.log.partitions import split
from redbroker.engine.log.reading import belongs
from redbroker.engine.shares.shares import Acknowledgement, AcquiredRange, ShareLimits, ShareState
from redbroker.settings.kafka_configs.share_groups import by_duration_ms
from redbroker.wire.records import read_header

if TYPE_CHECKING:
    from redbroker.engine.log.log import Log, StoredBatch
    from redbroker.engine.log.reading import AbortedTransaction, ReadResult
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.shares.shares import SharePartition, Shares
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

PROBE_S = 5.0
"""How often a partition is asked for due records without a notification, because pub/sub may lose messages."""
APPEND_RETRY_S = 0.5
"""Pause after an append of delayed records has failed, for example because a replica is missing."""
UNREAD_RETRY_MS = 500
"""Pause before records are acquired again that could not be read, for example because the bucket fails."""
PAUSED_S = 0.2
"""How often a member of a paused group looks whether it may continue. That needs no request."""
MISS_S = 0.001
PAUSE_S_MAX = 0.05
"""Each notification that was in vain makes the pause before the next request longer: see `ShareReader.wait`."""
READS_MAX = 500
ROUNDS_MAX = 5
"""How many places of a partition are read at once for older records, and how often. The others are returned."""
GAP_BYTES = 10_000
"""Places that are so near are read together."""


class ShareRules(NamedTuple):
    """How a group reads.

    `committed`: only transactions that have ended. `begin`: where a group begins that is new in a partition, with the
    values of `share.auto.offset.reset`.
    """

    limits: ShareLimits
    committed: bool = False
    begin: str = "earliest"

    @classmethod
    def of(cls, settings: Settings) -> ShareRules:
        """The rules of a group, by `Configs.group_settings`."""
        committed = settings.group_share_isolation_level == "read_committed"
        return cls(ShareLimits.of(settings), committed, settings.group_share_auto_offset_reset)


class Delivery(NamedTuple):
    """What the member receives from a partition: batches in order, and the ranges of their records that it has locked.

    Records that are not in `ranges` belong to others.
    """

    batches: Sequence[StoredBatch] = ()
    ranges: Sequence[AcquiredRange] = ()

    @property
    def records(self) -> int:
        """How many records the member has locked."""
        return sum(each.last_offset - each.first_offset + 1 for each in self.ranges)


class Span(NamedTuple):
    """The batches that one read has found from an offset on.

    `hidden`: the first offsets of those that consumers skip.
    """

    first_offset: int = 0
    batches: Sequence[StoredBatch] = ()
    hidden: frozenset[int] = frozenset()
    leader_epoch: int = -1

    @classmethod
    def of(cls, offset: int, result: ReadResult) -> Span:
        """The batches of a read."""
        batches = result.batches or [batch for each in result.slices for batch in split(each)]
        hidden = frozenset(each.base_offset for each in batches if is_hidden(each, result.aborted))
        return cls(offset, batches, hidden, result.leader_epoch)

    @property
    def end(self) -> int:
        """The offset after the last batch."""
        return self.batches[-1].next_offset if self.batches else self.first_offset

    def end_with(self, most: int) -> int:
        """The offset after the first batches that have `most` records together."""
        return next(
            (each.next_offset for each in self.batches if each.next_offset - self.first_offset >= most), self.end
        )

    def end_within(self, max_bytes: int) -> int:
        """The offset after the first batches that fit into `max_bytes`, or after a larger one."""
        for place, each in enumerate(self.batches):
            if (max_bytes := max_bytes - len(each.batch)) < 0 and place:
                return each.base_offset
        return self.end

    def divided(self, offset: int) -> tuple[Span, Span]:
        """The batches that have records before an offset, and those that have records from there on."""
        place = bisect_right(self.batches, offset, key=NEXT_OFFSET)
        before = self.batches[: place + (place < len(self.batches) and self.batches[place].base_offset < offset)]
        left = self.batches[place:]
        # After a failover, `offset` can be lower than the first one.
        after = self._replace(first_offset=max(offset, self.first_offset), batches=left) if left else NOTHING
        return self._replace(batches=before), after


SMALL_BYTES = 16_384
KEPT_BYTES_MAX = 128 << 20
NEXT_OFFSET = attrgetter("next_offset")
NOTHING = Span()


class Source:
    """What this process knows of a share partition."""

    __slots__ = (
        "__weakref__",
        "acquired",
        "append_s",
        "due_s",
        "end",
        "free",
        "last",
        "misses",
        "new",
        "next_offset",
        "retry_s",
        "share",
        "tail",
        "wanted",
    )

    def __init__(self, share: SharePartition) -> None:
        self.share = share
        self.next_offset = -1  # the first one that no member has acquired; -1: unknown
        self.due_s = 0.0  # when records can be due that no notification announces
        self.append_s = float("inf")  # when a record that waits for its time must be appended, if that is soon
        self.retry_s = 0.0  # not earlier, because it has just failed
        self.free = 0  # the counter of the channel `free` before the last `acquire`
        self.tail = 0  # the same of the channel `tail`
        self.new = NOTHING  # the records from `next_offset` on, as far as they were read
        self.last: tuple[Read, ReadResult] | None = None  # the last read from `next_offset` on
        self.end = 0  # where the records end that members can read
        self.wanted = 0  # how many records the members want that acquire some now
        self.acquired = asyncio.Event()  # one of them has ended
        self.misses = 0  # how often other processes were faster, since this one has acquired records

    @property
    def left(self) -> int:
        """How many new records there are, as far as this process knows."""
        return max(0, self.end - self.next_offset)


class ShareReader:
    """Reads partitions for one member. `rules` returns those of the group, which can change.

    `on_dead` gets the ranges that must be copied to the dead-letter topic. `recent`: also read from the memory of this
    worker. `keep`: keep records that the next `read` may need, which takes `max_bytes` for each partition. `now_s`:
    the clock by which locks end; the default is that of the event loop. `exists` returns whether the group exists: if
    not, it cannot begin in a partition. The default is that it does.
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
        self._sources: dict[tuple[bytes, int], Source] = {}
        self._exists = exists
        self.new_first = False
        """Whether `read` prefers new records to those that are due again."""
        self._now_s = now_s or asyncio.get_running_loop().time

    def use(self, partitions: Iterable[tuple[Topic, int]]) -> None:
        """Forget all other partitions."""
        used = {(topic.hex, number) for topic, number in partitions}
        self._sources = {key: each for key, each in self._sources.items() if key in used}

    def share(self, topic: Topic, number: int) -> SharePartition:
        """Where the member acknowledges the records of a partition."""
        return self._shares.of(topic, number, self._group)

    async def close(self) -> None:
        """Forget what it has read."""
        self.use(())

    async def read(
        self, partitions: Sequence[tuple[Topic, int]], *, max_records: int, max_bytes: int, whole: bool = False
    ) -> list[Delivery | KafkaError]:
        """Lock up to `max_records` records, and return them with their batches.

        New records have at most `max_bytes`, or one larger batch. The same holds for those that are due again.
        Partitions that come first have an advantage. `whole`: do not divide a batch, even if it has more records.
        """
        if self._shares.is_paused(self._group):
            return [Delivery()] * len(partitions)
        limits, committed, _ = self._rules()
        sources = [self._source(topic, number) for topic, number in partitions]
        results = dict[Source, Delivery | KafkaError]()
        await self._each([each for each in sources if each.next_offset < 0], results, lambda each: self._begin(each))
        await self._each([each for each in sources if each.append_s <= self._now_s()], results, self._append_due)
        unread = [each for each in sources if each not in results and not (max_records and self._has_few_new(each))]
        await self._read_new(unread, results, max_bytes, committed)
        due = [each for each in sources if each not in results and self._is_due(each)]
        largest = max((each.share.partition.batch_bytes_max for each in due), default=1)
        for some in split_into_chunks(due, min(max_records, max(1, max_bytes // largest))) if max_records > 0 else ():
            acquire = partial(
                self._acquire,
                limits=limits,
                most=max_records // len(some),
                max_bytes=max_bytes // len(some),
                whole=whole,
                committed=committed,
            )
            await self._each(some, results, acquire)
            if any(isinstance(results.get(each), Delivery) for each in some):
                break  # otherwise `wait` would follow, although the others may have records
        return [results.get(each, Delivery()) for each in sources]

    async def wait(self, partitions: Sequence[tuple[Topic, int]], timeout_s: float) -> bool:
        """Wait until a `read` may return records; False at the timeout. Call it after a `read` without any."""
        if self._shares.is_paused(self._group):
            await asyncio.sleep(min(timeout_s, PAUSED_S))
            return timeout_s > PAUSED_S
        sources = [self._source(topic, number) for topic, number in partitions]
        now_s = self._now_s()
        due_s = min((min(each.due_s, each.append_s) for each in sources), default=now_s + timeout_s)
        reads = [each.last for each in sources if each.last is not None]
        free = {each.share.keys.free: each.free for each in sources}
        changed = await self._log.wait(reads, 1, max(0.0, min(timeout_s, due_s - now_s)), free)
        announced = [each for each in sources if self._is_announced(each)] if changed else []
        if announced:
            pause_s = min(PAUSE_S_MAX, MISS_S * min(each.misses for each in announced))
            if pause_s:
                await asyncio.sleep(random.uniform(0, pause_s))
        elif changed:
            for each in sources:  # notifications may have been missed
                each.due_s = 0.0
                each.append_s = 0.0
        return bool(changed) or due_s <= now_s + timeout_s

    async def look(self, partitions: Sequence[tuple[Topic, int]]) -> None:
        """Update `unread` and `oldest_ms`, while the member acquires no records. A failure changes nothing."""
        sources = [self._source(topic, number) for topic, number in partitions]
        found = await asyncio.gather(*(each.share.describe() for each in sources), return_exceptions=True)
        for source, state in zip(sources, found, strict=True):
            if isinstance(state, ShareState) and state.next_offset >= 0:
                source.next_offset = state.next_offset
                source.new = NOTHING
        await self._read_new([each for each in sources if each.next_offset >= 0], {}, 1, self._rules().committed)

    @property
    def unread(self) -> int:
        """The records that no member has acquired, as far as the last reads have seen."""
        return sum(each.left for each in self._sources.values())

    @property
    def oldest_ms(self) -> int | None:
        """The time of the oldest of these records; None without one."""
        batches = [each.new.batches[0].batch for each in self._sources.values() if each.new.batches]
        return min((read_header(batch).first_timestamp for batch in batches), default=None)

    # --- parts of `read` -----------------------------------------------------------------------------------------

    def _source(self, topic: Topic, number: int) -> Source:
        source = self._sources.get((topic.hex, number))
        if source is None:
            sources = self._shares.sources
            key = (self._group, topic.hex, number, self._keep)
            source = sources.get(key)
            if source is None:
                source = sources[key] = Source(self.share(topic, number))
                self._shares.notifications.watch(source.share.keys.free)
            self._sources[topic.hex, number] = source
        return source

    async def _each(
        self,
        sources: Sequence[Source],
        results: dict[Source, Delivery | KafkaError],
        work: Callable[[Source], Awaitable[Delivery | KafkaError | None]],
    ) -> None:
        """Do `work` for all sources at once. A result or an error is stored."""
        done = await asyncio.gather(*map(work, sources), return_exceptions=True)
        for source, result in zip(sources, done, strict=True):
            if isinstance(result, BaseException) and not isinstance(result, KafkaError):
                raise result
            if result is not None:
                results[source] = result

    async def _begin(self, source: Source) -> None:
        """Look where the group is. If it has never read the partition, it begins."""
        source.next_offset = (await source.share.describe()).next_offset
        if source.next_offset < 0:
            if self._exists and not await self._exists():
                raise KafkaError(ErrorCode.GROUP_ID_NOT_FOUND, f"There is no share group {self._group!r}.")
            begin = await self._first_offset(source)
            found = await source.share.acquire(self._member, ShareLimits(), end=0, most=0, begin=begin)
            source.next_offset = found.next_offset

    async def _append_due(self, source: Source) -> None:
        """Append records that have waited for their time. `acquire` says when the next one is due.

        If that fails, the others can still be acquired.
        """
        try:
            await self._log.append_due(*source.share.topic_partition)
        except KafkaError as error:
            log.info("%s: delayed records will be appended later: %s", source.share.partition.name, error)
            source.append_s = source.retry_s = self._now_s() + APPEND_RETRY_S
        else:
            source.append_s = float("inf")
            source.due_s = 0.0

    async def _first_offset(self, source: Source) -> int:
        """Where the rules let a group begin."""
        topic, number, reset = *source.share.topic_partition, self._rules().begin
        [bounds] = map(raised, await self._log.bounds([(topic, number)]))
        if reset == "earliest":
            return bounds.log_start_offset
        if reset != "latest":
            since_ms = int(time.time() * 1000) - by_duration_ms(reset)
            [found] = map(raised, await self._log.find_time([(topic, number, since_ms)]))
            if found is not None:
                return found[0]
        return bounds.high_watermark

    async def _read_new(
        self, sources: Sequence[Source], results: dict[Source, Delivery | KafkaError], max_bytes: int, committed: bool
    ) -> None:
        """Read the records that no member has acquired yet, unless they are here."""
        missing = [each for each in sources if not each.new.batches]
        reads = [self._read(each, each.next_offset, max_bytes, committed) for each in missing]
        found = await self._log.read(reads, max_bytes=max_bytes, allow_cached=True, allow_arriving=True)
        for source, read, result in zip(missing, reads, found, strict=True):
            if not isinstance(result, KafkaError):
                source.last, source.new = (read, result), Span.of(read.offset, result)
                source.end = result.last_stable_offset if committed else result.high_watermark
                self._limit_kept(source, result.nbytes)
            elif result.code == ErrorCode.OFFSET_OUT_OF_RANGE:
                source.due_s = 0.0  # retention has deleted the record: `acquire` returns the right offset
            else:
                results[source] = result

    def _limit_kept(self, source: Source, nbytes: int) -> None:
        """Forget the oldest reads of this process. A worker reads for the members of all queues."""
        kept = self._shares.kept
        kept.pop(source, None)
        if self._keep and nbytes > SMALL_BYTES:
            while kept and sum(kept.values()) + nbytes > KEPT_BYTES_MAX:
                del kept[old := next(iter(kept))]
                old.new = NOTHING
                old.last = None
                old.due_s = 0.0
            kept[source] = nbytes

    def _read(self, source: Source, offset: int, max_bytes: int, committed: bool) -> Read:
        topic, number = source.share.topic_partition
        return Read(topic, number, offset, max(1, max_bytes), committed=committed, recent=self._recent)

    def _is_announced(self, source: Source) -> bool:
        """Whether there are new records, or some can be acquired again."""
        tail = source.share.partition.keys.tail
        result = source.last and source.last[1]
        new = result is not None and self._shares.notifications.moved(tail, result.written)
        return new or source.share.free_counter > source.free

    def _is_due(self, source: Source) -> bool:
        """Whether the partition may have records for the member."""
        is_free = source.share.free_counter > source.free or self._now_s() >= source.due_s
        return is_free or source.left > 0 or self._new_bytes(source) > 0

    def _new_bytes(self, source: Source) -> int:
        """How many bytes were announced since the last read, if all records before them are acquired."""
        if source.last is None or source.last[1].high_watermark > source.next_offset:
            return 0
        notifications = self._shares.notifications
        tail = source.share.partition.keys.tail
        counter = notifications.counter(tail)
        return 0 if counter == source.tail else max(0, counter - source.last[1].written)

    def _has_few_new(self, source: Source, max_bytes: int = SMALL_BYTES) -> bool:
        """Whether one read returns all the announced records, so that they can be acquired meanwhile."""
        return 0 < self._new_bytes(source) <= min(max_bytes, SMALL_BYTES) and self._announced(source) > 0

    def _announced(self, source: Source) -> int:
        """How many announced records no member has acquired, as far as this process knows."""
        return self._shares.notifications.end(source.share.partition.keys.tail) - source.next_offset

    async def _acquire(
        self, source: Source, limits: ShareLimits, most: int, max_bytes: int, whole: bool, committed: bool
    ) -> Delivery | KafkaError | None:
        """Lock records of a partition, and return them. Other members of this process may get them first."""
        while source.wanted and source.left <= source.wanted:
            await source.acquired.wait()
            if not self._is_due(source):
                return None
        failed: dict[Source, Delivery | KafkaError] = {}
        read = partial(self._read_new, [source], failed, max_bytes, committed)
        acquire = partial(source.share.acquire, self._member, limits, most=most, whole=whole, new_first=self.new_first)
        at_once = self._has_few_new(source, max_bytes) and not (whole and self._announced(source) > most)
        is_unread = (source.left or self._new_bytes(source)) and not source.new.batches
        source.tail = self._shares.notifications.counter(source.share.partition.keys.tail)
        if is_unread and not at_once:  # another member has used them, or more have arrived
            await read()
            if failed:
                return failed[source]
        new = source.new
        announced = at_once or source.left > 0 or source.share.free_counter > source.free
        source.free = source.share.free_counter
        source.wanted += most
        now_s = self._now_s()  # the reply's times count from here: a test's clock can jump before it arrives
        try:
            if at_once and source.last:
                end, epoch = source.next_offset + self._announced(source), source.last[1].leader_epoch
                source.due_s = now_s  # the read can find more records, which no notification shows to other members
                _, found = await asyncio.gather(read(), acquire(end=end, announced_epoch=epoch))
                new = source.new
            else:
                end = new.end_with(most) if whole else new.end
                if most * source.share.partition.batch_bytes_max > max_bytes:
                    end = min(end, new.end_within(max_bytes))
                found = await acquire(end=end)
        finally:
            source.wanted -= most
            source.acquired.set()
            source.acquired.clear()
        if found.leader_epoch != new.leader_epoch:
            new = NOTHING  # records may have been lost, and others may have their offsets
        source.due_s = now_s
        source.append_s = (
            max(source.retry_s, now_s + found.delayed_ms / 1000) if found.delayed_ms >= 0 else float("inf")
        )
        moved = not found.ranges and found.next_offset != source.next_offset  # there may be records after it
        moved |= (at_once or (bool(new.batches) and end <= found.next_offset)) and found.next_offset < source.end
        if (
            not (moved or self.new_first)
            and sum(each.last_offset - each.first_offset + 1 for each in found.ranges) < most
        ):
            source.due_s += PROBE_S if found.wait_ms < 0 else min(PROBE_S, found.wait_ms / 1000)
        source.misses = 0 if found.ranges else source.misses + announced
        source.next_offset = found.next_offset
        new, left = new.divided(found.next_offset)
        source.new = left if self._keep else NOTHING
        if dead := [each for each in found.ranges if each.dead]:
            self._on_dead(source.share, dead)
        ranges = sorted(each for each in found.ranges if not each.dead)
        delivery = await self._deliver(source, ranges, new, max_bytes, limits, committed) if ranges else None
        return delivery or failed.get(source)

    async def _deliver(
        self,
        source: Source,
        ranges: Sequence[AcquiredRange],
        new: Span,
        max_bytes: int,
        limits: ShareLimits,
        committed: bool,
    ) -> Delivery | None:
        """Read older records, and return all that the member has locked.

        Offsets without a record are finished. What is too much for one response is returned to the group.
        """
        spans = [
            new,
            *await self._read_older(source, divide(ranges, [(new.first_offset, new.end)])[1], max_bytes, committed),
        ]
        found = {
            each.base_offset: each for span in spans for each in span.batches if each.base_offset not in span.hidden
        }
        batches = [found[offset] for offset in sorted(found)]
        visible, others = divide(ranges, [(each.base_offset, each.next_offset) for each in batches])
        without, unread = divide(others, united(spans))
        settled = [Acknowledgement("accept", *each[:2]) for each in without]
        delay_ms = 0 if visible else UNREAD_RETRY_MS
        settled += [Acknowledgement("return", *each[:2], delay_ms) for each in unread]
        if settled:
            await source.share.acknowledge(self._member, limits, sorted(settled, key=lambda each: each.first_offset))
        return Delivery(with_records_of(visible, batches), joined(visible)) if visible else None

    async def _read_older(
        self, source: Source, ranges: Sequence[AcquiredRange], max_bytes: int, committed: bool
    ) -> list[Span]:
        """Read the records of ranges that are due again."""
        spans: list[Span] = []
        nbytes = max(1, source.share.partition.record_bytes)
        missing = places(ranges, GAP_BYTES // nbytes)
        for _ in range(ROUNDS_MAX):
            reads = [
                self._read(source, first, (last - first + 1) * nbytes, committed) for first, last in missing[:READS_MAX]
            ]
            if not reads or max_bytes <= 0:
                break
            found = await self._log.read(reads, max_bytes=max_bytes)
            rest = list[tuple[int, int]]()
            for (first, last), result in zip(missing, found, strict=False):
                if not isinstance(result, KafkaError) and (span := Span.of(first, result)).end > first:
                    spans.append(span)
                    max_bytes -= result.nbytes
                    if span.end <= last:  # its records are larger than others
                        rest.append((span.end, last))
            missing = rest + missing[READS_MAX:]
        return spans


def places(ranges: Iterable[AcquiredRange], gap: int) -> list[tuple[int, int]]:
    """The first and last offsets to read for these ranges. Those with at most `gap` records in between are joined."""
    found: list[tuple[int, int]] = []
    for each in ranges:
        if found and each.first_offset <= found[-1][1] + 1 + gap:
            found[-1] = found[-1][0], each.last_offset
        else:
            found.append((each.first_offset, each.last_offset))
    return found


def united(spans: Iterable[Span]) -> list[tuple[int, int]]:
    """The offsets that were read, as sorted spans without overlaps."""
    found: list[tuple[int, int]] = []
    for first, end in sorted((each.first_offset, each.end) for each in spans):
        if found and first <= found[-1][1]:
            found[-1] = found[-1][0], max(end, found[-1][1])
        else:
            found.append((first, end))
    return found


def is_hidden(batch: StoredBatch, aborted: Sequence[AbortedTransaction]) -> bool:
    """Whether consumers skip a batch: a marker, or a part of an aborted transaction."""
    return read_header(batch.batch).control or any(belongs(batch, each) for each in aborted)


def with_records_of(ranges: Sequence[AcquiredRange], batches: Iterable[StoredBatch]) -> list[StoredBatch]:
    """The batches that have records in the ranges. All are sorted."""
    found: list[StoredBatch] = []
    at = 0
    for each in batches:
        while at < len(ranges) and ranges[at].last_offset < each.base_offset:
            at += 1
        if at < len(ranges) and ranges[at].first_offset < each.next_offset:
            found.append(each)
    return found


def joined(ranges: Iterable[AcquiredRange]) -> list[AcquiredRange]:
    """The same records in as few ranges as possible."""
    found: list[AcquiredRange] = []
    for each in ranges:
        if found and found[-1].last_offset == each.first_offset - 1 and found[-1][2:] == each[2:]:
            found[-1] = found[-1]._replace(last_offset=each.last_offset)
        else:
            found.append(each)
    return found


def divide(
    ranges: Iterable[AcquiredRange], spans: Iterable[tuple[int, int]]
) -> tuple[list[AcquiredRange], list[AcquiredRange]]:
    """The parts of ranges that are in spans of offsets, and the parts that are not. All are sorted."""
    inside = list[AcquiredRange]()
    outside = list[AcquiredRange]()
    places = list(spans)
    at = 0
    for each in ranges:
        first = each.first_offset
        last = each.last_offset
        while at < len(places) and places[at][1] <= first:
            at += 1
        here = at
        while first <= last and here < len(places) and places[here][0] <= last:
            begin, end = places[here]
            if first < begin:
                outside.append(each._replace(first_offset=first, last_offset=begin - 1))
            stop = min(end - 1, last)
            inside.append(each._replace(first_offset=max(first, begin), last_offset=stop))
            first = stop + 1
            here = here + 1
        if first <= last:
            outside.append(each._replace(first_offset=first))
    return inside, outside
