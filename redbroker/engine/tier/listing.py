"""The objects of partitions, as far as this process has looked them up.

They are known for one leader epoch: after a failover or a restart, Redis may have lost the end of the log. The same
offsets then have other records, and other objects.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from operator import attrgetter
from typing import TYPE_CHECKING, TypeAlias

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.tier.objects import LogObject
from redbroker.engine.tier.recently import Recently

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from redbroker.engine.log.partition import Partition
    from redbroker.engine.storage import Storage

PAGE = 64
Restore: TypeAlias = "Callable[[Partition], Awaitable[bool]]"
"""See `Tier.restore`."""
KNOWN_MAX = 50_000
"""About 20 MB."""


async def objects_from(
    storage: Storage, partition: Partition, offset: int, count: int, restore: Restore
) -> list[LogObject]:
    """The next `count` objects of a partition, from the one with this offset on.

    If Redis does not have this one, `restore` is called first.
    """
    key = partition.keys.objects
    for restored in (False, True):
        names = await storage.call(key, "ZRANGE", key, offset, "+inf", "BYSCORE", "LIMIT", 0, count)
        found = [each for name in names if (each := LogObject.read(name.decode())) is not None]
        if restored or (found and found[0].first_offset <= offset):
            break
        await restore(partition)
    return found


class Listing:
    """Finds the object that has an offset."""

    def __init__(self, storage: Storage, restore: Restore) -> None:
        self._storage = storage
        self._restore = restore
        self._known: Recently[tuple[Partition, int], list[LogObject]] = Recently(KNOWN_MAX, len)  # sorted, with gaps

    def find(self, partition: Partition, offset: int) -> LogObject | None:
        """The object that has this offset, if it is known."""
        known = self._known.use((partition, partition.leader_epoch)) or []
        at = bisect_right(known, offset, key=attrgetter("first_offset")) - 1
        return known[at] if at >= 0 and offset <= known[at].last_offset else None

    async def look_up(self, partition: Partition, offset: int) -> LogObject:
        """Ask Redis for the object with this offset, and remember the next ones, too."""
        epoch = partition.leader_epoch
        found = await objects_from(self._storage, partition, offset, PAGE, self._restore)
        if not found or found[0].first_offset > offset:
            raise KafkaError(
                ErrorCode.KAFKA_STORAGE_ERROR,
                f"{partition.name}: Redis knows no object in the bucket with offset {offset}; fix: run `redbroker tier"
                " check`.",
            )
        known = list(self._known.use((partition, epoch)) or [])
        start = bisect_left(known, found[0].first_offset, key=attrgetter("first_offset"))
        end = bisect_right(known, found[-1].last_offset, key=attrgetter("first_offset"))
        known[start:end] = found
        self._known.keep((partition, epoch), known)
        return found[0]
