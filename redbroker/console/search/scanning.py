"""Reads a topic from its newest message backwards, or from any position forwards, and finds messages in it.

A scan is a series of pages. Each page reads for a limited time, and returns the positions where the next one begins. So
a search through millions of messages needs no state in the console.

    read_page ── windows of all partitions, those with the newest messages first
                 └─ Log.read ── batches, without aborted transactions
                                └─ decompress one, find the words in its bytes, decode only records near them

The log can only be read forwards. So backwards, a window is a range of offsets that has about the wanted size.
"""

import asyncio
import time
from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from math import inf
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.records.payload import Payload
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.consumer.aborted import hide_aborted
from redbroker.engine.loads import limit_page_bytes
from redbroker.engine.log.log import Read, ReadResult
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
"""A page ends when the values of its matches have more bytes than this."""
RECORDS_MAX = 2_000_000
"""Batches with more records are not searched: only finding where each record begins would take over a second."""
BLOCK_RECORDS = 64
"""Records that are searched at once, if their batch contains a match."""
TURN_S = 0.02
"""After searching for this long, a scan yields to the event loop at the end of the current batch."""
SHRINK_FACTOR = 8
"""How much smaller a window is when it has more bytes than expected."""


class Match(NamedTuple):
    """A message that matches."""

    partition: int
    record: Record


@dataclass(frozen=True)
class Page:
    """What one page has found, and where the next one begins."""

    matches: list[Match]
    positions: dict[int, int]
    read_count: int
    """How many offsets this page has read."""
    unread_count: int
    """How many offsets are left for later pages."""
    aborted_count: int
    """Records of aborted transactions."""
    lacks_schemas: bool
    """Whether it has met values that cannot be searched without a schema registry."""
    faults: list[str]
    """Sentences about batches and partitions that cannot be read."""


@dataclass
class Cursor:
    """One partition of a scan. It moves from `position` to `end`.

    Forwards, `position` is the next offset to read, and `end` is the one after the last. Backwards, `position` is the
    offset after the next message, and `end` is the last one to read.
    """

    partition: int
    position: int
    end: int
    record_bytes: float
    """The average size of a record where the scan is now."""
    window_bytes: int = WINDOW_BYTES_MIN
    edge_ms: float = -inf
    """The timestamp up to which the partition is read, or -inf before the first read.

    It is negated in a scan backwards, so that in both directions the smallest value is the one furthest behind.
    """
    matches: deque[Record] = field(default_factory=deque)
    """The records that were found, but not returned in a page yet."""
    failed: bool = False

    @property
    def unread_count(self) -> int:
        """How many offsets are not read yet."""
        return abs(self.end - self.position)


class Window(NamedTuple):
    """A range of offsets in one partition, and the batches that contain it. These can reach beyond the range."""

    start: int
    end: int
    """The offset after the last one."""
    batches: list[StoredBatch]


class Scan:
    """Searches partitions of a topic from `positions` on, and merges the matching messages by timestamp.

    It reads forwards up to the last stable offset, or backwards down to the log start. `floors` can give a partition a
    higher offset at which a scan backwards stops. Each partition has a cursor, and is read one window (a range of
    offsets) at a time.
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
        """Timestamps are multiplied by this, so that smaller ones come first in both directions."""
        self._aborted_count = 0
        self._lacks_schemas = False
        self._sampled_offsets: dict[int, range] = {}  # by partition
        self._faults: list[str] = []
        self.nbytes = 0
        self._held_bytes = 0
        self._cursors = []
        for partition, position in positions.items():
            bound = bounds[partition]
            first = bound.log_start_offset
            last = bound.last_stable_offset
            start = min(max(position, first), last)
            if backwards:
                floor = floors.get(partition, 0) if floors else 0
                end = min(max(first, floor), start)
            else:
                end = last
            record_bytes = bound.nbytes / max(1, bound.log_end_offset - first)
            self._cursors.append(Cursor(partition, start, end, max(1.0, record_bytes)))

    async def read_page(self, count: int, seconds: float) -> Page:
        """Return the next `count` messages that match, or fewer if the time or a limit of bytes is reached first.

        To merge the partitions by timestamp, this always advances the cursor that is furthest behind in time (the
        smallest `edge_ms`). It stops when `count` matches lie before that cursor, because no unread message can precede
        those.
        """
        deadline_s = self._now() + seconds
        unread_before = sum(cursor.unread_count for cursor in self._cursors)
        page_bytes = limit_page_bytes(PAGE_BYTES)
        while self.nbytes < page_bytes and self._held_bytes <= HELD_BYTES_MAX:
            unfinished = [cursor for cursor in self._cursors if cursor.unread_count and not cursor.failed]
            unfinished.sort(key=lambda cursor: cursor.edge_ms)
            if not unfinished or self._count_settled_matches(unfinished[0].edge_ms) >= count:
                break
            # Unread partitions sort first. Any of them may have the next message, so read them together.
            unstarted_count = sum(cursor.edge_ms == -inf for cursor in unfinished)
            next_cursors = unfinished[: min(max(unstarted_count, 1), UNREAD_AT_ONCE)]
            await asyncio.gather(*(self._advance(cursor, count, deadline_s) for cursor in next_cursors))
            if self._now() > deadline_s:
                break
        matches = list(self._pop_matches(count))
        positions = {cursor.partition: self._get_resume_offset(cursor) for cursor in self._cursors}
        unread_count = sum(abs(cursor.end - positions[cursor.partition]) for cursor in self._cursors)
        return Page(
            matches=matches,
            positions=positions,
            read_count=unread_before - unread_count,
            unread_count=unread_count,
            aborted_count=self._aborted_count,
            lacks_schemas=self._lacks_schemas,
            faults=self._faults,
        )

    def _count_settled_matches(self, edge_ms: float) -> int:
        """Count the matches whose place in the result is final, because no unread message can come before them.

        `edge_ms` is the timestamp up to which all partitions are read. In a scan backwards it is negated, and `_sign`
        negates the timestamps of the records likewise.
        """
        settled_count = 0
        for cursor in self._cursors:
            settled_count += sum(self._sign * record.timestamp <= edge_ms for record in cursor.matches)
        return settled_count

    def _pop_matches(self, count: int) -> Iterator[Match]:
        """Remove and yield the next `count` matches by time. Within a partition, they stay in the order of offsets."""
        for _ in range(count):
            with_matches = [cursor for cursor in self._cursors if cursor.matches]
            if not with_matches:
                return
            next_cursor = min(with_matches, key=lambda cursor: self._sign * cursor.matches[0].timestamp)
            yield Match(next_cursor.partition, next_cursor.matches.popleft())

    def _get_resume_offset(self, cursor: Cursor) -> int:
        """Return where the next page begins: at the first match that this page does not show, or else at the cursor."""
        if not cursor.matches:
            return cursor.position
        offset = cursor.matches[0].offset
        return offset + 1 if self._backwards else offset

    # --- one window --------------------------------------------------------------------------------------------

    async def _advance(self, cursor: Cursor, count: int, deadline_s: float) -> None:
        """Read the next window (range of offsets) of a partition, and add its matches to the cursor.

        The search stops early after `count` matches, or at the deadline. If the partition cannot be read, mark the
        cursor as failed.
        """
        try:
            if self._backwards:
                window = await self._read_window_backwards(cursor)
            else:
                window = await self._read_window_forwards(cursor)
        except KafkaError as error:
            if error.code == ErrorCode.OFFSET_OUT_OF_RANGE:
                await self._skip_deleted(cursor)
            else:
                cursor.failed = True
                self._faults.append(f"Partition {cursor.partition} cannot be read: {error.message}")
            return
        await self._search_window(cursor, window, count, deadline_s)

    async def _skip_deleted(self, cursor: Cursor) -> None:
        """Limit the cursor to the offsets that still exist, after retention has deleted records during the scan."""
        [bound] = await self._engine.log.bounds([(self._topic, cursor.partition)])
        if isinstance(bound, KafkaError) or (self._backwards and cursor.position <= bound.log_start_offset):
            cursor.end = cursor.position  # nothing is left to read
        elif self._backwards:
            cursor.end = bound.log_start_offset
        else:
            cursor.position = min(max(cursor.position, bound.log_start_offset), cursor.end)

    async def _search_window(self, cursor: Cursor, window: Window, count: int, deadline_s: float) -> None:
        """Add the matches in a window to the cursor, and move it past what was searched.

        Stop early after `count` new matches, at the deadline, or when the matches have too many bytes. After a whole
        window, the next one is twice as large.
        """
        offsets = range(window.start, window.end)
        match_count_max = len(cursor.matches) + count
        last_yield_s = self._now()
        batches = reversed(window.batches) if self._backwards else window.batches
        for stored in batches:
            # A batch is searched in blocks of records. The cursor moves after each block, so the search can stop there.
            for candidates, last_record in self._search_batch(cursor.partition, stored, offsets):
                in_window = [record for record in candidates if record.offset in offsets]
                matches = await self._filter_matches(cursor, in_window)
                if cursor.failed:
                    return
                cursor.matches.extend(matches)
                self._held_bytes += sum(len(record.value or b"") for record in matches)
                past_block = last_record.offset if self._backwards else last_record.offset + 1
                cursor.position = min(max(window.start, past_block), window.end)
                cursor.edge_ms = self._sign * last_record.timestamp
                if (
                    len(cursor.matches) >= match_count_max
                    or self._held_bytes > HELD_BYTES_MAX
                    or self._now() > deadline_s
                ):
                    return
            past_batch = stored.base_offset if self._backwards else stored.next_offset
            cursor.position = min(max(window.start, past_batch), window.end)
            cursor.edge_ms = self._get_edge_ms(stored, cursor.edge_ms)
            if self._now() > deadline_s:
                return
            if self._now() > last_yield_s + TURN_S:
                await asyncio.sleep(0)  # let the event loop serve other requests
                last_yield_s = self._now()
        cursor.position = window.start if self._backwards else window.end
        cursor.window_bytes = min(2 * cursor.window_bytes, WINDOW_BYTES_MAX)

    async def _filter_matches(self, cursor: Cursor, records: list[Record]) -> list[Record]:
        """Return the records that match.

        If their schemas cannot be loaded, mark the cursor as failed. The next page then continues at the same offset.
        """
        try:
            if self._pattern.prepare:
                await self._pattern.prepare(records)
        except KafkaError as error:
            cursor.failed = True
            self._faults.append(f"Partition {cursor.partition} cannot be searched: {error.message}")
            return []
        matches = []
        for record in records:
            try:
                if self._pattern.matches(record):
                    matches.append(record)
                else:
                    self._note_schema(record)
            except MemoryError:
                self._faults.append(f"Message {cursor.partition}:{record.offset} is too large to be searched.")
        return matches

    def _note_schema(self, record: Record) -> None:
        if self._pattern.lacks_schema and self._pattern.lacks_schema(record):
            self._lacks_schemas = True

    def _get_edge_ms(self, stored: StoredBatch, previous_edge_ms: float) -> float:
        """Return the timestamp that a cursor has reached after this batch: that of its far end in the scan's direction.

        In a scan backwards, the result is negated, so that it grows as the scan proceeds in both directions. If the
        header of the batch is damaged, return `previous_edge_ms`.
        """
        try:
            header = read_header(stored.batch)
        except KafkaError:
            return previous_edge_ms
        # With LogAppendTime, all records of a batch have `max_timestamp`, and `first_timestamp` does not apply.
        if self._backwards and not header.log_append_time:
            return -header.first_timestamp
        return self._sign * header.max_timestamp

    async def _read_window_forwards(self, cursor: Cursor) -> Window:
        """Read the window that begins at the position of the cursor."""
        batches = await self._read(cursor, cursor.position, cursor.window_bytes)
        end = min(batches[-1].next_offset, cursor.end) if batches else cursor.end
        return Window(cursor.position, end, batches)

    async def _read_window_backwards(self, cursor: Cursor) -> Window:
        """Read the batches just before the position of the cursor, about `cursor.window_bytes` in total.

        The log can only be read forwards. So this estimates a start offset from the average record size, and reads from
        there up to the position. If twice the intended bytes do not reach the position, the records are larger than
        estimated, and it tries again from a nearer offset. It also updates the estimate, `cursor.record_bytes`.
        """
        offset_count = max(1, int(cursor.window_bytes / cursor.record_bytes))
        while True:
            start = max(cursor.end, cursor.position - offset_count)
            next_offset = start
            batches: list[StoredBatch] = []
            nbytes = 0
            while next_offset < cursor.position and nbytes <= 2 * cursor.window_bytes:
                missing_bytes = int((cursor.position - next_offset) * cursor.record_bytes) + 1
                new_batches = await self._read(cursor, next_offset, missing_bytes)
                if not new_batches:
                    next_offset = cursor.position  # compaction has removed the rest
                    break
                batches += new_batches
                nbytes += sum(len(stored.batch) for stored in new_batches)
                next_offset = new_batches[-1].next_offset
            if next_offset >= cursor.position or offset_count == 1:
                break
            cursor.record_bytes = nbytes / (next_offset - start)
            offset_count = max(1, min(offset_count // SHRINK_FACTOR, int(cursor.window_bytes / cursor.record_bytes)))
        if batches:
            # The first batch can begin before `start`. Include all its records, so that it need not be read again.
            start = max(cursor.end, min(start, batches[0].base_offset))
        cursor.record_bytes = max(1.0, nbytes / (cursor.position - start))
        return Window(start, cursor.position, [stored for stored in batches if stored.base_offset < cursor.position])

    async def _read(self, cursor: Cursor, offset: int, nbytes: int) -> list[StoredBatch]:
        """Read committed batches from `offset` on. Those of aborted transactions become empty control batches.

        Backwards, also move the end of the cursor up to the log start. Raise `KafkaError` if the read fails.
        """
        read = Read(self._topic, cursor.partition, offset, min(nbytes, WINDOW_BYTES_MAX), committed=True)
        [result] = await self._engine.log.read([read], max_bytes=read.max_bytes)
        if not isinstance(result, ReadResult):
            raise result
        self.nbytes += result.nbytes
        if self._backwards:  # retention can delete messages during a scan
            cursor.end = max(cursor.end, min(result.log_start_offset, cursor.position))
        return hide_aborted(result.batches, result.aborted) if result.aborted else result.batches

    def _search_batch(
        self, partition: int, stored: StoredBatch, offsets: range
    ) -> Iterator[tuple[list[Record], Record]]:
        """Search a batch in the direction of the scan, one block of records at a time.

        For each block, yield the records that may match, and its last record in this direction. A control batch yields
        nothing, but its aborted records are counted if it begins within `offsets`. A damaged batch is noted as a fault.
        """
        try:
            header = read_header(stored.batch)
            if header.control:
                is_aborted = len(stored.batch) == HEADER_BYTES  # `hide_aborted` has left only the header
                if is_aborted and stored.base_offset in offsets:
                    self._aborted_count += header.count
                return
            payload = Payload.decompress(stored, self._engine.settings.frame_bytes_max, RECORDS_MAX)
            # One record of each window stands for those that `find` passes over. Decoding all would be slow.
            if self._pattern.lacks_schema and header.count and offsets != self._sampled_offsets.get(partition):
                self._sampled_offsets[partition] = offsets
                self._note_schema(payload.decode_at(0))
            if self._pattern.find(payload.data, 0) < 0:
                return
            count = len(payload.starts) - 1  # `starts` has the position of each record, and then the end of the last
            for start in range(0, count, BLOCK_RECORDS):
                block = range(start, min(start + BLOCK_RECORDS, count))
                if self._backwards:
                    # Mirror the indexes, so that the first block has the last records.
                    block = range(count - block.stop, count - block.start)
                candidates = self._find_candidates(payload, block)
                if self._backwards:
                    yield candidates[::-1], payload.decode_at(block[0])
                else:
                    yield candidates, payload.decode_at(block[-1])
        except KafkaError as error:
            self._report_unreadable(partition, stored, error.message)
        except MemoryError:
            self._report_unreadable(partition, stored, "they need more memory than the console may use.")

    def _find_candidates(self, payload: Payload, block: range) -> list[Record]:
        """Decode and return the records of a block in whose bytes the pattern occurs, in the order of their offsets."""
        record_starts = payload.starts
        block_start = record_starts[block.start]
        block_bytes = payload.data[block_start : record_starts[block.stop]]
        candidates = []
        index = block.start
        while index < block.stop:
            hit = self._pattern.find(block_bytes, record_starts[index] - block_start)
            if hit < 0:
                break
            index = bisect_right(record_starts, block_start + hit, index, block.stop) - 1  # the record with the hit
            candidates.append(payload.decode_at(index))
            index += 1
        return candidates

    def _report_unreadable(self, partition: int, stored: StoredBatch, reason: str) -> None:
        """Add a sentence to the faults of the page about why a batch cannot be shown."""
        offsets = f"{stored.base_offset} to {stored.next_offset - 1} of partition {partition}"
        self._faults.append(f"Offsets {offsets} cannot be shown: {reason}")
