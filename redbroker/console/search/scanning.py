"""Reads a topic from its newest message backwards, or from any position forwards, and finds messages in it.

A scan is a series of pages. Each page reads for a limited time, and returns the positions where the next one begins. So
a search through millions of messages needs no state in the console.

    Scan.page ── windows of all partitions, those with the newest messages first
                 └─ Log.read ── batches, without aborted transactions
                                └─ decompress one, find the words in its bytes, decode only records near them

The log can only be read forwards. So backwards, a window is a range of offsets that has about the wanted size.
"""

from __future__ import annotations

import asyncio
import time
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from math import inf
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.consumer.aborted import hide_aborted
from redbroker.engine.log.log import Read, ReadResult
from redbroker.operations.records.payload import Payload
from redbroker.wire.records import HEADER_BYTES, read_header

if TYPE_CHECKING:
    from redbroker.console.search.matching import Pattern
    from redbroker.engine import Engine
    from redbroker.engine.log.log import Bounds, StoredBatch
    from redbroker.engine.metadata.topic import Topic
    from redbroker.wire.record_set import Record


WINDOW_BYTES_MIN = 32 << 10
WINDOW_BYTES_MAX = 512 << 10
"""The first and the largest window of a partition. Redis serves no other client while it reads one."""
UNREAD_AT_ONCE = 32
"""Partitions whose first windows are read together."""
PAGE_BYTES = 512 << 20
"""The most that a page reads, however fast the storage is."""
HELD_BYTES_MAX = 64 << 20
"""A page ends after messages with so many bytes."""
RECORDS_MAX = 2_000_000
"""Batches with more are not searched. It takes a second to find where so many begin."""
BLOCK = 64
"""Records that are searched at once, if their batch contains a match."""
TURN_S = 0.02
"""Other requests wait for so long, or for one batch."""
SHRINK = 8
"""How much smaller a window is when it has more bytes than expected."""


class Found(NamedTuple):
    """A message that matches."""

    partition: int
    record: Record


@dataclass(frozen=True)
class Page:
    """What one page has found, and where the next one begins."""

    found: list[Found]
    positions: dict[int, int]
    read: int
    """How many offsets this page has read."""
    left: int
    """How many are left."""
    hidden: int
    """Records of aborted transactions."""
    faults: list[str]
    """Sentences about batches and partitions that cannot be read."""


@dataclass
class Lane:
    """One partition of a scan. Backwards, `at` is the offset after the next message, and `end` the last one."""

    partition: int
    at: int
    end: int
    record_bytes: float
    """The average size of a record where the scan is now."""
    window_bytes: int = WINDOW_BYTES_MIN
    edge_ms: float = -inf
    """The time of the messages at `at`, negative for a scan backwards. Those that are not read yet are later."""
    found: deque[Record] = field(default_factory=deque)
    failed: bool = False

    @property
    def left(self) -> int:
        """How many offsets are not read yet."""
        return abs(self.end - self.at)


class Scan:
    """Reads some partitions from `positions` on: backwards to the log start, or forwards to the last stable offset.

    `floors`: where a scan backwards ends, if that is after the log start.
    """

    def __init__(
        self,
        engine: Engine,
        topic: Topic,
        positions: dict[int, int],
        bounds: dict[int, Bounds],
        pattern: Pattern,
        *,
        backwards: bool,
        floors: dict[int, int] | None = None,
        now: Callable[[], float] = time.monotonic,
    ) -> None:
        self._engine = engine
        self._topic = topic
        self._pattern = pattern
        self._backwards = backwards
        self._now = now
        self._sign = -1 if backwards else 1
        self._hidden = 0
        self._faults: list[str] = []
        self.nbytes = 0
        self._held = 0
        self._lanes = []
        for partition, position in positions.items():
            bound = bounds[partition]
            first = bound.log_start_offset
            last = bound.last_stable_offset
            at = min(max(position, first), last)
            end = min(max(first, (floors or {}).get(partition, 0)), at) if backwards else last
            size = bound.nbytes / max(1, bound.log_end_offset - first)
            self._lanes.append(Lane(partition, at, end, max(1.0, size)))

    async def page(self, count: int, seconds: float) -> Page:
        """Return the next `count` messages that match, or those found after this time."""
        deadline_s = self._now() + seconds
        before = sum(lane.left for lane in self._lanes)
        while self.nbytes < PAGE_BYTES and self._held <= HELD_BYTES_MAX:
            due = sorted((each for each in self._lanes if each.left and not each.failed), key=lambda each: each.edge_ms)
            if not due or self._known(due[0].edge_ms) >= count:
                break
            # Partitions without a time have not been read at all. All of them are needed to know the newest message.
            unread = sum(lane.edge_ms == -inf for lane in due)
            some = due[: min(max(unread, 1), UNREAD_AT_ONCE)]
            await asyncio.gather(*(self._advance(lane, count, deadline_s) for lane in some))
            if self._now() > deadline_s:
                break
        found = list(self._merged(count))
        positions = {lane.partition: self._resume(lane) for lane in self._lanes}
        left = sum(abs(lane.end - positions[lane.partition]) for lane in self._lanes)
        return Page(found, positions, before - left, left, self._hidden, self._faults)

    def _known(self, edge_ms: float) -> int:
        """How many of the found messages come before all that are not read yet."""
        return sum(self._sign * record.timestamp <= edge_ms for lane in self._lanes for record in lane.found)

    def _merged(self, count: int) -> Iterator[Found]:
        """Remove the next messages by time. Those of one partition stay in the order of their offsets."""
        for _ in range(count):
            lanes = [lane for lane in self._lanes if lane.found]
            if not lanes:
                return
            lane = min(lanes, key=lambda each: self._sign * each.found[0].timestamp)
            yield Found(lane.partition, lane.found.popleft())

    def _resume(self, lane: Lane) -> int:
        """Where the next page begins: at the first message that this one has found but does not show."""
        if lane.found:
            return lane.found[0].offset + self._backwards
        return lane.at

    # --- one window --------------------------------------------------------------------------------------------

    async def _advance(self, lane: Lane, count: int, deadline_s: float) -> None:
        """Read and search the next window of a partition, or its part with the next `count` messages that match."""
        try:
            first, last, batches = await (self._before(lane) if self._backwards else self._after(lane))
        except KafkaError as error:
            if error.code != ErrorCode.OFFSET_OUT_OF_RANGE:
                lane.failed = True
                self._faults.append(f"Partition {lane.partition} cannot be read: {error.message}")
                return
            # Retention has deleted these records meanwhile.
            [bound] = await self._engine.log.bounds([(self._topic, lane.partition)])
            if isinstance(bound, KafkaError) or (self._backwards and lane.at <= bound.log_start_offset):
                lane.end = lane.at
            elif self._backwards:
                lane.end = bound.log_start_offset
            else:
                lane.at = min(max(lane.at, bound.log_start_offset), lane.end)
            return
        span = range(first, last)
        enough = len(lane.found) + count
        paused_s = self._now()
        for stored in reversed(batches) if self._backwards else batches:
            for found, border in self._search(lane.partition, stored, span):
                inside = await self._matching(lane, [record for record in found if record.offset in span])
                if lane.failed:
                    return
                lane.found.extend(inside)
                self._held += sum(len(record.value or b"") for record in inside)
                lane.at = min(max(first, border.offset + (not self._backwards)), last)
                lane.edge_ms = self._sign * border.timestamp
                if len(lane.found) >= enough or self._held > HELD_BYTES_MAX or self._now() > deadline_s:
                    return
            lane.at = min(max(first, stored.base_offset if self._backwards else stored.next_offset), last)
            lane.edge_ms = self._edge_ms(stored, lane.edge_ms)
            if self._now() > deadline_s:
                return
            if self._now() > paused_s + TURN_S:
                await asyncio.sleep(0)
                paused_s = self._now()
        lane.at = first if self._backwards else last
        lane.window_bytes = min(2 * lane.window_bytes, WINDOW_BYTES_MAX)

    async def _matching(self, lane: Lane, records: list[Record]) -> list[Record]:
        """The records that match. If that cannot be known, the partition stays where it is for the next page."""
        try:
            if self._pattern.prepare:
                await self._pattern.prepare(records)
        except KafkaError as error:
            lane.failed = True
            self._faults.append(f"Partition {lane.partition} cannot be searched: {error.message}")
            return []
        found = []
        for record in records:
            try:
                found += [record] * self._pattern.matches(record)
            except MemoryError:
                self._faults.append(f"Message {lane.partition}:{record.offset} is too large to be searched.")
        return found

    def _edge_ms(self, stored: StoredBatch, known: float) -> float:
        """The time up to which a partition is read, if this batch is the last one of a window."""
        try:
            header = read_header(stored.batch)
        except KafkaError:
            return known
        return (
            -header.first_timestamp
            if self._backwards and not header.log_append_time
            else self._sign * header.max_timestamp
        )

    async def _after(self, lane: Lane) -> tuple[int, int, list[StoredBatch]]:
        """The batches from `lane.at` on, and their first and last offset."""
        batches = await self._read(lane, lane.at, lane.window_bytes)
        return lane.at, min(batches[-1].next_offset, lane.end) if batches else lane.end, batches

    async def _before(self, lane: Lane) -> tuple[int, int, list[StoredBatch]]:
        """The batches that end at `lane.at`."""
        count = max(1, int(lane.window_bytes / lane.record_bytes))
        while True:
            first = at = max(lane.end, lane.at - count)
            batches: list[StoredBatch] = []
            nbytes = 0
            while at < lane.at and nbytes <= 2 * lane.window_bytes:
                more = await self._read(lane, at, int((lane.at - at) * lane.record_bytes) + 1)
                if not more:
                    at = lane.at  # compaction has removed the rest
                    break
                batches += more
                nbytes += sum(len(each.batch) for each in more)
                at = more[-1].next_offset
            if at >= lane.at or count == 1:
                break
            lane.record_bytes = nbytes / (at - first)
            count = max(1, min(count // SHRINK, int(lane.window_bytes / lane.record_bytes)))
        if batches:
            # The first batch can begin earlier. Its records need not be read again.
            first = max(lane.end, min(first, batches[0].base_offset))
        lane.record_bytes = max(1.0, nbytes / (lane.at - first))
        return first, lane.at, [each for each in batches if each.base_offset < lane.at]

    async def _read(self, lane: Lane, offset: int, nbytes: int) -> list[StoredBatch]:
        read = Read(self._topic, lane.partition, offset, min(nbytes, WINDOW_BYTES_MAX), committed=True)
        [result] = await self._engine.log.read([read], max_bytes=read.max_bytes)
        if not isinstance(result, ReadResult):
            raise result
        self.nbytes += result.nbytes
        if self._backwards:  # retention can delete messages during a scan
            lane.end = max(lane.end, min(result.log_start_offset, lane.at))
        return hide_aborted(result.batches, result.aborted) if result.aborted else result.batches

    def _search(self, partition: int, stored: StoredBatch, span: range) -> Iterator[tuple[list[Record], Record]]:
        """Search a batch in the direction of the scan, in blocks. Yields the records that may match, and the last."""
        try:
            header = read_header(stored.batch)
            if header.control:
                aborted = len(stored.batch) == HEADER_BYTES and stored.base_offset in span
                self._hidden += header.count if aborted else 0
                return
            payload = Payload.decompress(stored, self._engine.settings.frame_bytes_max, RECORDS_MAX)
            if self._pattern.find(payload.data, 0) < 0:
                return
            count = len(payload.starts) - 1
            for start in range(0, count, BLOCK):
                block = range(start, min(start + BLOCK, count))
                if self._backwards:
                    block = range(count - block.stop, count - block.start)
                found = self._candidates(payload, block)
                yield (
                    (found[::-1], payload.decode_at(block[0]))
                    if self._backwards
                    else (found, payload.decode_at(block[-1]))
                )
        except KafkaError as error:
            self._damaged(partition, stored, error.message)
        except MemoryError:
            self._damaged(partition, stored, "they need more memory than the console may use.")

    def _candidates(self, payload: Payload, block: range) -> list[Record]:
        """The records of a block that may match, in the order of their offsets."""
        starts = payload.starts
        found = []
        begin = starts[block.start]
        data = payload.data[begin : starts[block.stop]]
        place = block.start
        while place < block.stop and (hit := self._pattern.find(data, starts[place] - begin)) >= 0:
            place = bisect_right(starts, begin + hit, place, block.stop) - 1
            found.append(payload.decode_at(place))
            place += 1
        return found

    def _damaged(self, partition: int, stored: StoredBatch, reason: str) -> None:
        place = f"{stored.base_offset} to {stored.next_offset - 1} of partition {partition}"
        self._faults.append(f"Offsets {place} cannot be shown: {reason}")
