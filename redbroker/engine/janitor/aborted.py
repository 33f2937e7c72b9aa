"""The aborted transactions of a partition, by which a compaction finds their records."""

from array import array
from bisect import bisect_right
from typing import TYPE_CHECKING

from redbroker.engine.log.reading import parse_aborted

if TYPE_CHECKING:
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.log.partitions import Partitions
    from redbroker.wire.records import BatchHeader

PAGE = 1_000
LOADED_MAX = 1_000_000
"""How many transactions one compaction loads. Each needs 16 bytes."""


class AbortedTransactions:
    """The aborted transactions whose marker is at or after an offset. `load` must be awaited first."""

    def __init__(self) -> None:
        self._by_producer: dict[int, tuple[array[int], array[int]]] = {}  # first offsets, offsets of the markers

    async def load(
        self, partitions: Partitions, partition: Partition, first_offset: int, first_dirty_offset: int, end_offset: int
    ) -> int:
        """Load the transactions with a marker from `first_offset` on. Return the offset below which all are known.

        Usually this is `end_offset`. If there are more than `LOADED_MAX` transactions, loading stops early and a
        smaller offset is returned. That offset is always after `first_dirty_offset`, so that the compaction makes
        progress.
        """
        loaded_count = 0
        while page := parse_aborted(await partitions.request_aborted(partition, first_offset, PAGE)):
            for transaction in page:
                first_offsets, markers = self._by_producer.setdefault(transaction.producer_id, (array("q"), array("q")))
                first_offsets.append(transaction.first_offset)
                markers.append(transaction.marker)
            loaded_count += len(page)
            first_offset = page[-1].marker + 1
            complete_before = page[-1].last_stable_offset
            if complete_before >= end_offset:
                break
            if loaded_count >= LOADED_MAX and complete_before > first_dirty_offset:
                return complete_before
        return end_offset

    def has(self, header: BatchHeader, base_offset: int) -> bool:
        """Return whether the batch with this header and first offset belongs to an aborted transaction."""
        if not header.transactional or header.producer_id not in self._by_producer:
            return False
        first_offsets, markers = self._by_producer[header.producer_id]
        # Only the producer's first abort marker after the batch can end the transaction of the batch.
        index = bisect_right(markers, base_offset)
        return index < len(markers) and first_offsets[index] <= base_offset
