"""The newest records, in the memory of a worker. Consumers that are nearly up to date receive them from here.

During its leader epoch, only a compaction or an erasure changes a batch below the high watermark. So a worker keeps the
batches that it appends, and a read needs only the state of the log from Redis, not the records.

    Recent    the newest batches of one partition, without gaps and of one leader epoch
      Run     | batch | batch | batch | · · · |     small batches are copied, one behind the other
      Run     | batch |                             a large batch stays where it was received
      Run     | batch | batch | · · · |

The first offset and the leader epoch of each batch are written into its header. So a slice of a run is what consumers
receive, however many batches it has.

The oldest runs of all partitions are deleted if they need too much memory, or after `KEPT_S`.
"""

import asyncio
from array import array
from bisect import bisect_right
from collections import OrderedDict, deque
from operator import attrgetter
from typing import NamedTuple

from redbroker.wire.records import (
    ATTRIBUTES_AT,
    CONTROL,
    LENGTH_END,
    OFFSET_AND_EPOCH,
    TRANSACTIONAL,
    Buffer,
    read_header,
)
from redbroker.wire.repeated import place_batches

KEPT_S = 300.0
PROVEN_S = 0.005
"""For this long after an append, its reply counts as the current state of the log, and readers need not ask Redis."""
TRUSTED_S = 0.05
"""That reply does not show an erasure. So for earlier batches, a read must have loaded the state within this time."""
LARGE_BYTES = 16_384
FRAME_SHARE = 4
"""A batch that is a smaller part of its frame is copied, because it would keep the whole frame in memory."""
FIRST_RUN_BYTES = 1_024
LONGEST_RUN_BYTES = 131_072
OVERHEAD_BYTES = 500
"""What a run needs besides its batches."""


class Slice(NamedTuple):
    """Neighbouring batches as consumers receive them."""

    batches: memoryview
    next_offset: int
    records: int


class Run:
    """Neighbouring batches in one buffer.

    The arrays have one element for each batch: `ends` the position after it, `next_offsets` the offset after it, and
    `records` the number of records up to there.
    """

    __slots__ = ("base_offset", "buffer", "created_s", "ends", "next_offsets", "owner", "records")

    def __init__(self, owner: Recent, buffer: memoryview, base_offset: int, now_s: float) -> None:
        self.owner = owner
        self.buffer = buffer
        self.base_offset = base_offset
        self.created_s = now_s
        self.ends = array("q")
        self.next_offsets = array("q")
        self.records = array("q")

    def slice(self, offset: int, end_offset: int, nbytes: int, *, at_least_one: bool) -> Slice | None:
        """Return up to `nbytes` of the batches from `offset` on that end at or before `end_offset`, or None.

        With `at_least_one`, the first batch is returned even if it is larger than `nbytes`.

        `first` and `last` are indexes of batches in this run; `start` is a position in its buffer.
        """
        first = bisect_right(self.next_offsets, offset)
        start = self.ends[first - 1] if first else 0
        records_before = self.records[first - 1] if first else 0
        fitting_count = bisect_right(self.ends, start + nbytes)
        if at_least_one:
            fitting_count = max(fitting_count, first + 1)
        readable_count = bisect_right(self.next_offsets, end_offset)
        last = min(readable_count, fitting_count) - 1
        if last < first:
            return None
        return Slice(self.buffer[start : self.ends[last]], self.next_offsets[last], self.records[last] - records_before)


class Recent:
    """The newest batches of one partition."""

    __slots__ = ("end", "epoch", "proven_offset", "proven_s", "runs", "transactional_end")

    def __init__(self) -> None:
        self.runs: deque[Run] = deque()
        self.epoch = -1
        self.end = -1
        self.proven_s = float("-inf")  # when Redis has last confirmed the epoch and the end
        self.proven_offset = -1  # where that append began: no compaction had reached it then
        self.transactional_end = -1  # the offset after the last batch that is part of a transaction

    def has(self, offset: int) -> bool:
        """Return whether the batch with this offset is in memory."""
        return bool(self.runs) and self.runs[0].base_offset <= offset < self.end

    def read(self, offset: int, end_offset: int, nbytes: int) -> list[Slice]:
        """Return the batches from `offset` on that end at or before `end_offset`, as one slice for each buffer.

        They have at most `nbytes` together, but the first batch is returned even if it is larger.
        """
        runs = self.runs
        slices: list[Slice] = []
        index = bisect_right(runs, offset, key=attrgetter("base_offset")) - 1
        while 0 <= index < len(runs):
            run = runs[index]
            slice_ = run.slice(offset, end_offset, nbytes, at_least_one=not slices)
            if slice_ is None:
                break
            slices.append(slice_)
            if slice_.next_offset < run.next_offsets[-1]:
                break  # the rest of this run does not fit, or is not readable yet
            offset = slice_.next_offset
            nbytes -= len(slice_.batches)
            index += 1
        return slices


class RecentRecords:
    """The newest batches of all partitions, at most `bytes_max`."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.nbytes = 0
        self._loop = asyncio.get_running_loop()
        self._runs: OrderedDict[Run, None] = OrderedDict()  # of all partitions, the oldest first
        self._timer: asyncio.TimerHandle | None = None

    def add(self, recent: Recent, epoch: int, base_offset: int, batches: list[Buffer]) -> None:
        """Add consecutive batches that were just appended to `recent`, the cache of their partition.

        The cache has no gaps and only one leader epoch. So if the batches do not continue it, its older batches are
        dropped. A large batch may be kept without a copy, so the caller must not change the buffers afterwards.
        """
        size = len(batches[0]) if len(batches) == 1 else sum(map(len, batches))
        if len(batches) > 1 and max(map(len, batches)) >= LARGE_BYTES:
            # A large batch gets a buffer of its own, so these are added one by one.
            for batch in batches:
                self.add(recent, epoch, base_offset, [batch])
                base_offset += read_header(batch).last_offset_delta + 1
            return
        if recent.end != base_offset or recent.epoch != epoch:
            if epoch < recent.epoch or (epoch == recent.epoch and base_offset < recent.end):
                return  # the reply of this append is late, and the cache has newer batches already
            self.forget(recent)
            recent.epoch = epoch
        if len(batches[0]) >= LARGE_BYTES:
            self._add_large(recent, epoch, base_offset, batches[0])
        else:
            self._add_small(recent, epoch, base_offset, batches, size)
        attributes = batches[0][ATTRIBUTES_AT + 1]  # the low byte has these flags
        if attributes & (TRANSACTIONAL | CONTROL):
            recent.transactional_end = recent.end  # readers take only later records from the cache
        # The reply of this append has shown the state of the log, so for a moment readers need not ask Redis.
        recent.proven_offset = base_offset
        recent.proven_s = self._loop.time()

    def _add_small(self, recent: Recent, epoch: int, base_offset: int, batches: list[Buffer], size: int) -> None:
        """Copy small batches, which have `size` bytes together, to the end of the last run or into a new one.

        A run is one buffer with consecutive batches. `recent` is the cache of the partition.
        """
        run = recent.runs[-1] if recent.runs else None
        start = run.ends[-1] if run is not None else 0
        if run is None or start + size > len(run.buffer):
            capacity = FIRST_RUN_BYTES
            # Runs grow while they get few bytes at a time. With many, the unused end of each would be large.
            if run is not None and run.ends[0] < LARGE_BYTES and size < LARGE_BYTES:
                capacity = min(2 * len(run.buffer), LONGEST_RUN_BYTES)
            buffer = memoryview(bytearray(max(capacity, size)))
            run = self._add_run(recent, buffer, base_offset)
            start = 0
        records_before = run.records[-1] if run.records else 0
        ends, next_offsets, counts = place_batches(run.buffer, start, batches, base_offset, epoch, records_before)
        run.ends.extend(ends)
        run.next_offsets.extend(next_offsets)
        run.records.extend(counts)
        recent.end = next_offsets[-1]

    def _add_large(self, recent: Recent, epoch: int, base_offset: int, batch: Buffer) -> None:
        """Cache a large batch in a buffer (a run) of its own, and write its offset and leader epoch into its header.

        The batch is not copied, unless its buffer is read-only, or is part of a much larger one that it would keep in
        memory.
        """
        buffer = memoryview(batch)
        header = read_header(batch)
        if buffer.readonly or memoryview(buffer.obj).nbytes > FRAME_SHARE * len(batch):
            buffer = memoryview(bytearray(batch))
        OFFSET_AND_EPOCH.pack_into(buffer, 0, base_offset, len(batch) - LENGTH_END, epoch)
        recent.end = base_offset + header.last_offset_delta + 1
        run = self._add_run(recent, buffer, base_offset)
        run.ends.append(len(batch))
        run.next_offsets.append(recent.end)
        run.records.append(header.count)

    def _add_run(self, recent: Recent, buffer: memoryview, base_offset: int) -> Run:
        """Add a run (a buffer for consecutive batches) to the cache of a partition, and return the run.

        If the caches of all partitions then exceed `bytes_max`, their oldest runs are deleted.
        """
        run = Run(recent, buffer, base_offset, self._loop.time())
        recent.runs.append(run)
        self._runs[run] = None
        self.nbytes += len(buffer) + OVERHEAD_BYTES
        while self.nbytes > self.bytes_max:
            self._delete_oldest()
        if self._timer is None:
            self._timer = self._loop.call_later(KEPT_S, self._delete_expired)
        return run

    def forget(self, recent: Recent) -> None:
        """Delete the batches of a partition: another process has appended, it has a new leader epoch, or is deleted."""
        for run in recent.runs:
            self.nbytes -= len(run.buffer) + OVERHEAD_BYTES
            del self._runs[run]
        recent.runs.clear()
        recent.transactional_end = -1

    def _delete_oldest(self) -> None:
        """Delete the oldest buffer of batches among all partitions. It is also the first one of its own partition."""
        run, _ = self._runs.popitem(last=False)
        self.nbytes -= len(run.buffer) + OVERHEAD_BYTES
        run.owner.runs.popleft()

    def _delete_expired(self) -> None:
        """Delete the runs that are older than `KEPT_S`, and set the timer for the next one."""
        self._timer = None
        now_s = self._loop.time()
        while self._runs:
            oldest = next(iter(self._runs))
            left_s = oldest.created_s + KEPT_S - now_s
            if left_s > 0:
                self._timer = self._loop.call_later(left_s, self._delete_expired)
                return
            self._delete_oldest()
