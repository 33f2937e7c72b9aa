"""A set of offsets, stored as ranges, and the offsets of the dead letters that were resent.

`0-16 18-18` contains the offsets 0 to 16, and 18. Records that are resent in their order need only one range.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import TYPE_CHECKING

from redbroker.engine.scripts import script

if TYPE_CHECKING:
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.storage import Storage

RESENT = "resent"
"""The field in the state of a partition. So it is deleted with the partition."""
LEASE_MS = 15_000
"""How long a killed process keeps others from resending the letters of its topic."""


class OffsetRanges:
    """A set of offsets of one partition."""

    def __init__(self, stored: str = "") -> None:
        self._ranges = [(int(first), int(last)) for first, _, last in (word.partition("-") for word in stored.split())]

    def __str__(self) -> str:
        return " ".join(f"{first}-{last}" for first, last in self._ranges)

    def __contains__(self, offset: int) -> bool:
        at = self._after(offset)
        return at > 0 and offset <= self._ranges[at - 1][1]

    def add(self, offset: int) -> None:
        """Add one offset, and join the ranges next to it."""
        if offset in self:
            return
        at = self._after(offset)
        first = offset
        last = offset
        if at < len(self._ranges) and self._ranges[at][0] == offset + 1:
            last = self._ranges.pop(at)[1]
        if at and self._ranges[at - 1][1] == offset - 1:
            at -= 1
            first = self._ranges.pop(at)[0]
        self._ranges.insert(at, (first, last))

    def count(self, start: int, end: int) -> int:
        """How many offsets from `start` to `end` (exclusive) are in the set."""
        return sum(max(0, min(last + 1, end) - max(first, start)) for first, last in self._ranges)

    def drop_before(self, start: int) -> None:
        """Remove the ranges that end before the log start offset."""
        self._ranges = [each for each in self._ranges if each[1] >= start]

    def _after(self, offset: int) -> int:
        """The index of the first range that begins after an offset."""
        return bisect_right(self._ranges, offset, key=lambda each: each[0])


async def load_resent(storage: Storage, partition: Partition) -> OffsetRanges:
    """The resent records of a partition."""
    key = partition.keys.state
    return OffsetRanges((await storage.call(key, "HGET", key, RESENT) or b"").decode())


async def save_resent(storage: Storage, partition: Partition, resent: OffsetRanges) -> None:
    """Store the resent records of a partition. Its log must exist."""
    key = partition.keys.state
    await storage.call(key, "HSET", key, RESENT, str(resent))


async def take_resending(storage: Storage, first: Partition, holder: str, lease_ms: int) -> int:
    """Take the lease to resend the letters of a topic, or with 0 end it. Returns how many ms another holder has it."""
    return int(await storage.run(script("take_resending"), (first.keys.resending,), (holder, lease_ms)))
