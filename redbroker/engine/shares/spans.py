"""Matches the batches that a member of a share group has read with the ranges of records that it has locked.

There is no I/O here. A span is what one read has returned; a range is a run of records that were locked together.
"""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple

from redbroker.engine.log.partitions import split_batches
from redbroker.engine.log.reading import belongs_to_transaction
from redbroker.wire.records import is_control

if TYPE_CHECKING:
    from redbroker.engine.log.log import StoredBatch
    from redbroker.engine.log.reading import AbortedTransaction, ReadResult
    from redbroker.engine.shares.shares import AcquiredRange

NEXT_OFFSET = attrgetter("next_offset")
"""The key by which batches are sorted."""


class Span(NamedTuple):
    """The batches that one read has found from an offset on.

    `hidden` has the first offsets of the batches that consumers skip.
    """

    first_offset: int = 0
    batches: Sequence[StoredBatch] = ()
    hidden: frozenset[int] = frozenset()
    leader_epoch: int = -1

    @classmethod
    def from_read(cls, offset: int, result: ReadResult) -> Span:
        """Build the span of a read that began at `offset`."""
        batches = result.batches or [batch for log_slice in result.slices for batch in split_batches(log_slice)]
        hidden = frozenset(batch.base_offset for batch in batches if is_hidden(batch, result.aborted))
        return cls(offset, batches, hidden, result.leader_epoch)

    @property
    def end(self) -> int:
        """The offset after the last batch."""
        return self.batches[-1].next_offset if self.batches else self.first_offset

    def find_end_by_count(self, record_count: int) -> int:
        """Return the offset after the first batches that have at least `record_count` records together.

        If the span has fewer records, return its end.
        """
        for batch in self.batches:
            if batch.next_offset - self.first_offset >= record_count:
                return batch.next_offset
        return self.end

    def find_end_by_size(self, max_bytes: int) -> int:
        """Return the offset after the first batches that fit into `max_bytes`. The first batch always fits."""
        total_bytes = 0
        for index, stored in enumerate(self.batches):
            total_bytes += len(stored.batch)
            if total_bytes > max_bytes and index > 0:
                return stored.base_offset
        return self.end

    def split_at(self, offset: int) -> tuple[Span, Span]:
        """Return the batches that have records before an offset, and those that have records from there on.

        A batch that has records on both sides is in both spans.
        """
        index = bisect_right(self.batches, offset, key=NEXT_OFFSET)
        later_batches = self.batches[index:]
        is_on_both_sides = later_batches and later_batches[0].base_offset < offset
        earlier_count = index + 1 if is_on_both_sides else index
        before = self._replace(batches=self.batches[:earlier_count])
        if not later_batches:
            return before, EMPTY_SPAN
        # After a failover, `offset` can be lower than the first one.
        return before, self._replace(first_offset=max(offset, self.first_offset), batches=later_batches)


EMPTY_SPAN = Span()


def is_hidden(batch: StoredBatch, aborted: Sequence[AbortedTransaction]) -> bool:
    """Return whether consumers skip a batch: it is a marker, or a part of an aborted transaction."""
    if is_control(batch.batch):
        return True
    return bool(aborted) and any(belongs_to_transaction(batch, transaction) for transaction in aborted)


def count_records(ranges: Iterable[AcquiredRange]) -> int:
    """Count the offsets in these ranges."""
    return sum(acquired.last_offset - acquired.first_offset + 1 for acquired in ranges)


def plan_reads(ranges: Iterable[AcquiredRange], gap_max: int) -> list[tuple[int, int]]:
    """Return the first and last offset of each read that these sorted ranges need.

    Ranges with at most `gap_max` records in between share one read.
    """
    reads: list[tuple[int, int]] = []
    for acquired in ranges:
        if reads and acquired.first_offset <= reads[-1][1] + 1 + gap_max:
            previous_first, _ = reads[-1]
            reads[-1] = previous_first, acquired.last_offset
        else:
            reads.append((acquired.first_offset, acquired.last_offset))
    return reads


def merge_bounds(bounds: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Sort `(first, end)` pairs of offsets, and merge those that overlap or are adjacent."""
    merged: list[tuple[int, int]] = []
    for first, end in sorted(bounds):
        if merged and first <= merged[-1][1]:
            previous_first, previous_end = merged[-1]
            merged[-1] = previous_first, max(end, previous_end)
        else:
            merged.append((first, end))
    return merged


def select_batches(ranges: Sequence[AcquiredRange], batches: Iterable[StoredBatch]) -> list[StoredBatch]:
    """Return the batches that have a record in one of the ranges. Both arguments must be sorted."""
    selected: list[StoredBatch] = []
    index = 0  # of the first range that does not end before the batch
    for batch in batches:
        while index < len(ranges) and ranges[index].last_offset < batch.base_offset:
            index += 1
        if index < len(ranges) and ranges[index].first_offset < batch.next_offset:
            selected.append(batch)
    return selected


def take_fitting(batches: Iterable[StoredBatch], max_bytes: int) -> list[StoredBatch]:
    """Return the first batches that fit into `max_bytes`. The first batch always fits."""
    fitting: list[StoredBatch] = []
    for stored in batches:
        max_bytes -= len(stored.batch)
        if fitting and max_bytes < 0:
            break
        fitting.append(stored)
    return fitting


def merge_ranges(ranges: Iterable[AcquiredRange]) -> list[AcquiredRange]:
    """Merge adjacent ranges that differ only in their offsets."""
    merged: list[AcquiredRange] = []
    for acquired in ranges:
        is_adjacent = merged and merged[-1].last_offset == acquired.first_offset - 1
        if is_adjacent and merged[-1][2:] == acquired[2:]:  # all fields after the two offsets
            merged[-1] = merged[-1]._replace(last_offset=acquired.last_offset)
        else:
            merged.append(acquired)
    return merged


def split_ranges(
    ranges: Iterable[AcquiredRange], spans: Iterable[tuple[int, int]]
) -> tuple[list[AcquiredRange], list[AcquiredRange]]:
    """Cut ranges into the parts that are inside the spans, and those that are outside. Return both lists.

    Each span is a first offset, and the offset after its last one. Arguments and results are sorted.
    """
    inside: list[AcquiredRange] = []
    outside: list[AcquiredRange] = []
    bounds = list(spans)
    first_index = 0  # of the first span that does not end before the range
    for acquired in ranges:
        first = acquired.first_offset  # where the part begins that is not sorted out yet
        last = acquired.last_offset
        while first_index < len(bounds) and bounds[first_index][1] <= first:
            first_index += 1
        index = first_index
        while first <= last and index < len(bounds) and bounds[index][0] <= last:
            span_first, span_end = bounds[index]
            if first < span_first:
                outside.append(acquired._replace(first_offset=first, last_offset=span_first - 1))
            last_inside = min(span_end - 1, last)
            inside.append(acquired._replace(first_offset=max(first, span_first), last_offset=last_inside))
            first = last_inside + 1
            index += 1
        if first <= last:
            outside.append(acquired._replace(first_offset=first))
    return inside, outside
