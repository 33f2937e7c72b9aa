"""A set of offsets, stored as ranges, and the lease to change those of closed dead letters.

`0-16 18-18` contains the offsets 0 to 16, and 18. Records that are resent in their order need only one range.
"""

from bisect import bisect_right
from typing import TYPE_CHECKING

from redbroker.engine.scripts import script

if TYPE_CHECKING:
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.storage import Storage

LEASE_MS = 15_000
"""How long a killed process keeps others from resending the dead letters of its topic."""


class OffsetRanges:
    """A set of offsets of one partition."""

    def __init__(self, stored: str = "") -> None:
        """Parse ranges as `str` returns them: `0-16 18-18`."""
        self._ranges: list[tuple[int, int]] = []  # sorted; both ends are inclusive
        for word in stored.split():
            first, _, last = word.partition("-")
            self._ranges.append((int(first), int(last)))

    def __str__(self) -> str:
        return " ".join(f"{first}-{last}" for first, last in self._ranges)

    def __bool__(self) -> bool:
        return bool(self._ranges)

    def __contains__(self, offset: int) -> bool:
        index = self._find_range_after(offset)
        if index == 0:
            return False
        _, last = self._ranges[index - 1]
        return offset <= last

    def list_ranges(self) -> list[tuple[int, int]]:
        """Return the start and the exclusive end of each run of offsets, in order."""
        return [(first, last + 1) for first, last in self._ranges]

    def add(self, offset: int) -> None:
        """Add one offset, and join the ranges next to it."""
        if offset in self:
            return
        index = self._find_range_after(offset)
        first = offset
        last = offset
        touches_next_range = index < len(self._ranges) and self._ranges[index][0] == offset + 1
        if touches_next_range:
            _, last = self._ranges.pop(index)
        touches_previous_range = index > 0 and self._ranges[index - 1][1] == offset - 1
        if touches_previous_range:
            index -= 1
            first, _ = self._ranges.pop(index)
        self._ranges.insert(index, (first, last))

    def discard(self, offset: int) -> None:
        """Remove one offset, if it is in the set."""
        if offset not in self:
            return
        index = self._find_range_after(offset) - 1
        first, last = self._ranges[index]
        parts = [(first, offset - 1), (offset + 1, last)]
        self._ranges[index : index + 1] = [(start, end) for start, end in parts if start <= end]

    def count(self, start: int, end: int) -> int:
        """Return how many offsets from `start` to `end` (exclusive) are in the set."""
        total = 0
        for first, last in self._ranges:
            overlap = min(last + 1, end) - max(first, start)
            total += max(0, overlap)
        return total

    def skip(self, offset: int) -> int:
        """Return the first offset from this one on that is not in the set."""
        if offset not in self:
            return offset
        _, last = self._ranges[self._find_range_after(offset) - 1]
        return last + 1

    def drop_before(self, start: int) -> None:
        """Remove the ranges that end before the offset `start`."""
        self._ranges = [(first, last) for first, last in self._ranges if last >= start]

    def _find_range_after(self, offset: int) -> int:
        """Return the index of the first range that begins after an offset."""
        return bisect_right(self._ranges, offset, key=lambda offset_range: offset_range[0])


async def take_resend_lease(storage: Storage, first_partition: Partition, lease_id: str, lease_ms: int) -> int:
    """Take the lease to resend the dead letters of a topic. With a `lease_ms` of 0, release it.

    Return 0 on success, or for how many more milliseconds another holder has the lease.
    """
    keys = (first_partition.keys.resending,)
    return int(await storage.run(script("take_resending"), keys, (lease_id, lease_ms)))
