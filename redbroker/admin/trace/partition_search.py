"""Searches one partition backwards. A log can only be read forwards, so it takes one window of offsets at a time."""

import asyncio
import time
from collections import deque
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from redbroker.admin.trace.batches import iter_candidates, select_candidates
from redbroker.admin.trace.cursor import FOUND_MAX
from redbroker.admin.trace.query import FoundRecord
from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.client.consumer.aborted import hide_aborted
from redbroker.engine.log.log import Read
from redbroker.wire.records import read_header

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.trace.cursor import PartitionCursor
    from redbroker.admin.trace.query import Matcher
    from redbroker.engine.log.log import Bounds, StoredBatch
    from redbroker.engine.metadata.topic import Topic

WINDOW_BYTES_MIN = 64 << 10
WINDOW_BYTES_MAX = 512 << 10
"""The first and the largest window. Redis serves no other client while it reads one."""
RECORD_BYTES_GUESS = 200
"""For a log whose size is unknown."""
SHRINK_FACTOR = 8
"""How much smaller a window is tried again if its records are larger than expected."""
EMPTY_READS_MAX = 50
EMPTY_READ_DELAY_S = 0.1
"""Through the Kafka port, a read is empty while its records come from the bucket, or while a quota is used up."""
TURN_S = 0.005
TURN_RECORDS = 1_000
"""Other tasks get their turn between batches after this time, and within a batch after so many records."""
FOUND_BYTES_MAX = 32 << 20
"""A search is full when its records have so many bytes."""


@dataclass
class Window:
    """The offsets from `start` to before `end`, and what reading them has found."""

    start: int
    end: int
    matches: deque[FoundRecord] = field(default_factory=deque)
    """In the order of their offsets."""
    held_bytes: int = 0
    read_bytes: int = 0
    oldest_ms: int | None = None
    faults: list[str] = field(default_factory=list)

    def keep_newest(self, count_max: int, bytes_max: int) -> None:
        """Drop the oldest matches until the others fit, and let the window begin after them. `count_max` may be 0."""
        while len(self.matches) > count_max or (len(self.matches) > 1 and self.held_bytes > bytes_max):
            dropped = self.matches.popleft()
            self.held_bytes -= measure_record(dropped)
            self.start = dropped.record.offset + 1
            self.oldest_ms = dropped.record.timestamp


def measure_record(found: FoundRecord) -> int:
    """Return the bytes of the key, the value and the headers of a record."""
    record = found.record
    header_bytes = sum(len(name) + len(data or b"") for name, data in record.headers)
    return len(record.key or b"") + len(record.value or b"") + header_bytes


class PartitionSearch:
    """Reads the windows of one partition. The caller moves `cursor` past those that it accepts."""

    def __init__(
        self, cluster: Cluster, topic: Topic, cursor: PartitionCursor, matcher: Matcher, *, expects_key: bool
    ) -> None:
        self.cursor = cursor
        self.expects_key = expects_key
        """Whether a partitioner chooses this partition for the key."""
        self.log_start = 0
        self.read_bytes = 0
        self.failure = ""
        """Why the partition cannot be read. A search that is opened from the cursor tries it again."""
        self._cluster = cluster
        self._topic = topic
        self._matcher = matcher
        self._window_bytes = WINDOW_BYTES_MIN
        self._record_bytes: float = RECORD_BYTES_GUESS

    @property
    def unread_count(self) -> int:
        """How many offsets are left to search."""
        return max(0, self.cursor.position - self.log_start)

    @property
    def is_finished(self) -> bool:
        """Whether the search has reached the start of the log."""
        return not self.unread_count and not self.failure

    def set_bounds(self, bounds: Bounds) -> None:
        """Note where the log starts, and how large its records are. A new search begins at the last stable offset."""
        self.log_start = bounds.log_start_offset
        if self.cursor.end < 0:
            self.cursor.end = bounds.last_stable_offset
            self.cursor.position = bounds.last_stable_offset
            self.cursor.has_open_transaction = bounds.last_stable_offset < bounds.high_watermark
        offset_count = bounds.log_end_offset - bounds.log_start_offset
        if bounds.nbytes > 0 and offset_count > 0:
            self._record_bytes = max(1.0, bounds.nbytes / offset_count)

    async def read_previous_window(self) -> Window:
        """Search the offsets just before the position of the cursor. Raises KafkaError if they cannot be read."""
        # Each attempt has fewer offsets than the one before, and a single offset always succeeds.
        while (window := await self._try_previous_window()) is None:
            self._record_bytes *= SHRINK_FACTOR
        return window

    async def _try_previous_window(self) -> Window | None:
        """Search the next window, or return None if it has far more bytes than expected.

        A window is the range of offsets just before the cursor. What it has read corrects the estimated size of a
        record, and the next window may be twice as large.
        """
        end = self.cursor.position
        offset_count = max(1, int(self._window_bytes / self._record_bytes))
        window = Window(max(self.log_start, end - offset_count), end)
        next_offset = window.start
        while next_offset < end:
            if window.read_bytes > 2 * self._window_bytes:
                return None
            missing_bytes = int((end - next_offset) * self._record_bytes) + 1
            batches = await self._read(next_offset, min(missing_bytes, WINDOW_BYTES_MAX))
            if not batches:
                break
            if not window.read_bytes:
                # The first batch can begin before the window. Take all its records, so that it is not read again.
                window.start = max(self.log_start, min(window.start, batches[0].base_offset))
                with suppress(KafkaError):
                    window.oldest_ms = read_header(batches[0].batch).max_timestamp
            await self._search_batches(batches, window)
            next_offset = batches[-1].next_offset
        # A compaction can leave long ranges without records, which must not make the next window huge.
        measured_bytes = window.read_bytes / max(1, next_offset - window.start)
        self._record_bytes = max(measured_bytes, self._record_bytes / SHRINK_FACTOR, 0.001)
        self._window_bytes = min(2 * self._window_bytes, WINDOW_BYTES_MAX)
        return window

    async def read_found_again(self) -> Window:
        """Read the records that earlier steps have found, if they still exist. Raises KafkaError."""
        offsets = self.cursor.found_offsets
        window = Window(min(offsets), max(offsets) + 1)
        next_offset = 0
        for offset in sorted(offsets):
            if offset >= max(next_offset, self.log_start):
                batches = await self._read(offset, max_bytes=1)  # a read returns at least one batch
                unseen = [stored for stored in batches if stored.next_offset > next_offset]
                await self._search_batches(unseen, window)
                next_offset = batches[-1].next_offset if batches else next_offset
        return window

    async def _read(self, offset: int, max_bytes: int) -> list[StoredBatch]:
        """Read committed batches from `offset` on, or from the log start if retention has passed that offset.

        Batches of aborted transactions become empty control batches. The result is empty only at the end of the log.
        """
        for _ in range(EMPTY_READS_MAX):
            read = Read(self._topic, self.cursor.partition, max(offset, self.log_start), max_bytes, committed=True)
            [result] = await self._cluster.read([read], max_bytes=max_bytes)
            if isinstance(result, KafkaError):
                if result.code != ErrorCode.OFFSET_OUT_OF_RANGE:
                    raise result
                [bounds_or_error] = await self._cluster.load_bounds(self._topic, [read.partition])
                bounds = value_or_raise(bounds_or_error)
                self.log_start = bounds.log_start_offset
                if read.offset > bounds.log_end_offset:  # a failover has cut off the end of the log
                    return []
            elif result.batches:
                self.read_bytes += result.nbytes
                return hide_aborted(result.batches, result.aborted) if result.aborted else result.batches
            elif 0 <= result.last_stable_offset <= read.offset:
                return []
            else:
                await asyncio.sleep(EMPTY_READ_DELAY_S)
        raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, "its records did not arrive in time.")

    async def _search_batches(self, batches: list[StoredBatch], window: Window) -> None:
        """Add the matches in these batches to the window, and a fault for each batch that cannot be decoded."""
        window.read_bytes += sum([len(stored.batch) for stored in batches])
        turn_end_s = time.monotonic() + TURN_S
        for stored in select_candidates(batches, self._matcher.needles):
            if stored.base_offset >= window.end:
                break
            try:
                await self._search_batch(stored, window)
            except (KafkaError, MemoryError) as error:
                reason = error.message if isinstance(error, KafkaError) else "there is not enough memory."
                offsets = f"Offsets {stored.base_offset} to {stored.next_offset - 1}"
                window.faults.append(
                    f"{offsets} of {self._topic.name}:{self.cursor.partition} cannot be searched: {reason}"
                )
            if time.monotonic() > turn_end_s:
                await asyncio.sleep(0)
                turn_end_s = time.monotonic() + TURN_S

    async def _search_batch(self, stored: StoredBatch, window: Window) -> None:
        """Add the matches in one batch to the window. Raises KafkaError if the batch cannot be decoded."""
        candidates = iter_candidates(stored, self._matcher, self._cluster.settings.frame_bytes_max)
        for count, record in enumerate(candidates, start=1):
            is_in_window = window.start <= record.offset < window.end
            if is_in_window and (matched_in := self._matcher.locate(record, self._topic.name)):
                found = FoundRecord(self._topic.name, self.cursor.partition, record, matched_in)
                window.matches.append(found)
                window.held_bytes += measure_record(found)
                window.keep_newest(FOUND_MAX, FOUND_BYTES_MAX)
            if count % TURN_RECORDS == 0:
                await asyncio.sleep(0)
