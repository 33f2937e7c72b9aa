"""Which objects of a partition make up its log, if only their names are left. No I/O.

    epoch 1     [0 ──── 99][100 ─── 199][200 ─── 299]
    epoch 5                [100 ── 149]'[150 ─────────── 320]
    the log     [0 ──── 99][100 ── 149]'[150 ─────────── 320]

In Redis, each object begins where the one before ends. The bucket also has others: objects that were written but not
recorded, objects that retention has not deleted yet, and records that were lost in a failover. Where two objects have
the same offsets, the newer leader epoch is right.

So the log ends with the last object of the newest epoch, and continues backwards from there. If an object is missing,
the log begins after the gap: the newest records are worth more, and consumers are there.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from redbroker.engine.tier.objects import LogObject


class Chain(NamedTuple):
    """The log in the bucket, and what is left over."""

    objects: Sequence[LogObject]
    """Each begins where the one before ends."""
    unused: Sequence[LogObject]
    """Objects with offsets before or after the log. Objects that the log replaces are in neither list."""

    @property
    def start(self) -> int:
        """The first offset; 0 without an object."""
        return self.objects[0].first_offset if self.objects else 0

    @property
    def end(self) -> int:
        """The offset after the last record; 0 without an object."""
        return self.objects[-1].last_offset + 1 if self.objects else 0

    def since(self, offset: int) -> Chain:
        """The chain without the objects that end before this offset. If it ends there or before, it stays whole."""
        if offset >= self.end:
            return self
        return self._replace(objects=[each for each in self.objects if each.last_offset >= offset])


def chain_of(found: Iterable[LogObject]) -> Chain:
    """The chain in these objects of one partition, in any order."""
    ordered = sorted(found, key=lambda each: (each.last_offset, each))
    before: dict[LogObject, LogObject] = {}
    start: dict[LogObject, int] = {}
    ending: dict[int, list[LogObject]] = {}  # by the offset after the last record
    for each in ordered:
        candidates = [other for other in ending.get(each.first_offset, ()) if other.leader_epoch <= each.leader_epoch]
        start[each] = each.first_offset
        if candidates:  # of the same epoch, both have the same records: the one with the longer log counts
            best = max(candidates, key=lambda other: (other.leader_epoch, -start[other], other))
            before[each] = best
            start[each] = start[best]
        ending.setdefault(each.last_offset + 1, []).append(each)
    if not ordered:
        return Chain((), ())
    at: LogObject | None = max(ordered, key=lambda each: (each.leader_epoch, each.last_offset, -start[each], each))
    objects = []
    while at is not None:
        objects.append(at)
        at = before.get(at)
    objects.reverse()
    chain = Chain(objects, ())
    outside = [each for each in ordered if each.first_offset < chain.start or each.last_offset >= chain.end]
    return chain._replace(unused=outside)
