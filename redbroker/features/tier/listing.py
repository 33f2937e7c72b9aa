"""The objects of partitions, as far as this process has looked them up.

They are known for one leader epoch: after a failover or a restart, Redis may have lost the end of the log. The same
offsets then have other records, and other objects. An erasure replaces objects, too. In both cases,
`Partition.objects_version` changes.
"""

from bisect import bisect_left, bisect_right
from operator import attrgetter
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.features.tier.lru_cache import LruCache
from redbroker.features.tier.objects import LogObject

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from redbroker.engine.log.partition import ObjectsVersion, Partition
    from redbroker.engine.storage import Storage

PAGE = 64
type Restore = Callable[[Partition], Awaitable[bool]]
"""Restores the log of a partition, or the names of its objects, if Redis has lost them."""
CACHED_MAX = 50_000
"""How many names of objects a process keeps: about 20 MB."""


async def load_objects(
    storage: Storage, partition: Partition, offset: int, count: int, restore: Restore
) -> list[LogObject]:
    """Return up to `count` objects of a partition, from the one with this offset on.

    If Redis does not know that object, call `restore` and read once more. The result may then still begin later.
    """
    objects = await read_objects(storage, partition, offset, count)
    if objects and objects[0].first_offset <= offset:
        return objects
    await restore(partition)
    return await read_objects(storage, partition, offset, count)


async def read_objects(storage: Storage, partition: Partition, offset: int, count: int) -> list[LogObject]:
    """Return up to `count` objects that Redis names for a partition, and that end at or after this offset."""
    key = partition.keys.objects
    names = await storage.call(key, "ZRANGE", key, offset, "+inf", "BYSCORE", "LIMIT", 0, count)
    objects = [LogObject.read(name.decode()) for name in names]
    return [log_object for log_object in objects if log_object is not None]


class Listing:
    """Finds the object that has an offset."""

    def __init__(self, storage: Storage, restore: Restore) -> None:
        self._storage = storage
        self._restore = restore
        # By partition and version. Each list is sorted, and can have gaps.
        self._cache: LruCache[tuple[Partition, ObjectsVersion], list[LogObject]] = LruCache(CACHED_MAX, len)

    def find(self, partition: Partition, offset: int) -> LogObject | None:
        """Return the object that has this offset if it is cached, without asking Redis; otherwise None."""
        cached = self._cache.use((partition, partition.objects_version)) or []
        index = bisect_right(cached, offset, key=attrgetter("first_offset")) - 1
        return cached[index] if index >= 0 and offset <= cached[index].last_offset else None

    async def look_up(self, partition: Partition, offset: int) -> LogObject:
        """Ask Redis for the object with this offset, and cache it with the next ones. Raises KafkaError without one."""
        version = partition.objects_version
        objects = await load_objects(self._storage, partition, offset, PAGE, self._restore)
        if not objects or objects[0].first_offset > offset:
            raise KafkaError(
                ErrorCode.KAFKA_STORAGE_ERROR,
                f"{partition.name}: Redis knows no object in the bucket with offset {offset}; fix: run `redbroker tier"
                " check`.",
            )
        # Replace the cached objects in the range of the loaded ones, which keeps the list sorted.
        cached = list(self._cache.use((partition, version)) or [])
        start = bisect_left(cached, objects[0].first_offset, key=attrgetter("first_offset"))
        end = bisect_right(cached, objects[-1].last_offset, key=attrgetter("first_offset"))
        cached[start:end] = objects
        self._cache.keep((partition, version), cached)
        return objects[0]
