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

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from redbroker.features.tier.objects import LogObject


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
        """Return the chain without the objects that end before this offset. If none would be left, it stays whole."""
        if offset >= self.end:
            return self
        return self._replace(objects=[log_object for log_object in self.objects if log_object.last_offset >= offset])


def build_chain(objects: Iterable[LogObject]) -> Chain:
    """Select the objects that make up the log of a partition, from all its objects in any order.

    The bucket can have several objects with the same offsets, for example from before and after a failover. The newer
    leader epoch wins. The chain ends with the last object of the newest epoch, and continues backwards until there is a
    gap.
    """
    ordered = sorted(objects, key=lambda log_object: (log_object.last_offset, log_object))
    if not ordered:
        return Chain(objects=(), unused=())
    predecessors: dict[LogObject, LogObject] = {}
    chain_starts: dict[LogObject, int] = {}  # the first offset of the chain that ends with an object
    by_next_offset: dict[int, list[LogObject]] = {}
    # Link each object to the best one that ends just before it, and is not of a newer epoch.
    for log_object in ordered:
        adjacent = by_next_offset.get(log_object.first_offset, ())
        candidates = [other for other in adjacent if other.leader_epoch <= log_object.leader_epoch]
        chain_starts[log_object] = log_object.first_offset
        if candidates:
            # Candidates of the same epoch have the same records: the one with the longer chain counts.
            predecessor = max(candidates, key=lambda other: (other.leader_epoch, -chain_starts[other], other))
            predecessors[log_object] = predecessor
            chain_starts[log_object] = chain_starts[predecessor]
        by_next_offset.setdefault(log_object.last_offset + 1, []).append(log_object)

    # Choose the last object: the newest epoch first, then the latest end, then the longest chain. Follow its links.
    last_object = max(ordered, key=lambda other: (other.leader_epoch, other.last_offset, -chain_starts[other], other))
    linked = [last_object]
    while linked[-1] in predecessors:
        linked.append(predecessors[linked[-1]])
    linked.reverse()
    chain = Chain(linked, unused=())
    unused = [other for other in ordered if other.first_offset < chain.start or other.last_offset >= chain.end]
    return chain._replace(unused=unused)
