"""The aborted transactions of a partition, by which a compaction finds their records."""

from __future__ import annotations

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
"""At 16 bytes each."""


class AbortedTransactions:
    """The aborted transactions whose marker is at or after an offset. `load` must be awaited first."""

    def __init__(self) -> None:
        self._by_producer: dict[int, tuple[array[int], array[int]]] = {}  # first offsets, offsets of the markers

    async def load(self, partitions: Partitions, partition: Partition, first: int, dirty: int, limit: int) -> int:
        """Load those with a marker from offset `first` on. Returns the offset below which they are complete.

        This is `limit`, or less if there are too many, but more than `dirty`.
        """
        loaded = 0
        while page := parse_aborted(await partitions.aborted(partition, first, PAGE)):
            for each in page:
                firsts, markers = self._by_producer.setdefault(each.producer_id, (array("q"), array("q")))
                firsts.append(each.first_offset)
                markers.append(each.marker)
            loaded = loaded + len(page)
            first = page[-1].marker + 1
            complete = page[-1].last_stable_offset
            if complete >= limit:
                break
            if loaded >= LOADED_MAX and complete > dirty:
                return complete
        return limit

    def has(self, header: BatchHeader, base_offset: int) -> bool:
        """Whether a batch belongs to an aborted transaction."""
        if not header.transactional or header.producer_id not in self._by_producer:
            return False
        firsts, markers = self._by_producer[header.producer_id]
        place = bisect_right(markers, base_offset)
        return place < len(markers) and firsts[place] <= base_offset
