"""The keys of other programs in the same Redis: whether they share the database, and how much Redis can evict.

INFO counts the keys with an expiry, but not their bytes. So a sample gives their mean size, and the count is read at
each check. Redis may evict the large ones first, so the sample is repeated when it has received enough to replace many.
If the Redis user may not measure the keys of others, most data outside partitions count as theirs.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.health.memory import REFUSED_S, RecentMemory
from redbroker.engine.keys import PartitionKeys, copies_key
from redbroker.engine.redis.checks import Finding
from redbroker.engine.redis.discovery import ask
from redbroker.engine.storage import parse_info

if TYPE_CHECKING:
    from redbroker.engine.health.status import ClusterStatus
    from redbroker.engine.metadata.topics import Topics
    from redbroker.engine.redis.storage import RedisStorage

OWN = re.compile(rb"[\w.-]+:\{(meta|[gxsr]:.*|[\w.-]+:\d+)\}:[a-z].*|rb-copies.*", re.S)
"""The keys of RedBroker, with any `key_prefix`."""
EXPIRING = re.compile(rb"^db(\d+):keys=(\d+),expires=([1-9]\d*)", re.M)
FEW_KEYS = 100
MANY_KEYS = 1_000
MOST_KEYS = 30_000
DATABASES_MAX = 16
OUTLIERS = 2  # the largest keys of a sample stand only for themselves
# after a sample of `MOST_KEYS`, the next one waits so many times as long as it took
SAMPLE_S = 10.0
PAUSES = 4
UNMEASURED_BYTES_MAX = 1 << 18
UNMEASURED_SHARE = 0.1
"""Without a sample: the largest mean size, and the share of memory for other data that cannot be evicted."""


async def check_shared(storage: RedisStorage) -> list[Finding]:
    """Find masters whose database has keys of other programs among its first ones. Their names can be secret."""
    calls = storage.each_master("SCAN", 0, "COUNT", MANY_KEYS, fail_fast=True)
    fix = "give them another server"
    if storage.service is None and not storage.cluster:  # the others have only database 0
        fix += ", or another database (the number at the end of their URL)"
    return [
        Finding(
            "risk",
            server,
            f"database {storage.database} is shared with other programs",
            "a FLUSHDB of theirs, such as Django's cache.clear(), deletes all topics, jobs and offsets",
            fix,
        )
        for server, reply in zip(calls, await asyncio.gather(*calls.values(), return_exceptions=True), strict=True)
        if isinstance(reply, list) and not all(map(OWN.fullmatch, reply[1]))
    ]


class Evictable:
    """Estimates what a `volatile-…` policy can free."""

    def __init__(self, storage: RedisStorage, topics: Topics, status: ClusterStatus, prefix: str) -> None:
        self._storage = storage
        self._topics = topics
        self._status = status
        self._prefix = prefix
        self._memory = RecentMemory(storage, prefix)
        self._samples: dict[str, tuple[float, float, int, int, float]] = {}  # see `bytes_of`
        self._refused_s = 0.0  # until when no sample is tried

    async def bytes_of(self, server: str, used: int, in_keys: int) -> int:
        """How many of its `used` bytes a master can evict. `in_keys`: without its overhead."""
        key = copies_key(self._storage.slots().get(server, 0))
        calls = (self._storage.call(key, "INFO", section, fail_fast=True) for section in ("keyspace", "stats"))
        keyspace, stats = await asyncio.gather(*calls)
        found = EXPIRING.findall(keyspace)
        received = int(parse_info(stats).get("total_net_input_bytes", 0))
        totals = {int(database): int(keys) for database, keys, _ in found[:DATABASES_MAX]}
        count = sum(int(expiring) for *_, expiring in found)
        now = time.monotonic()
        took_s = 0.0
        earliest_s, latest_s, received_then, before, mean = self._samples.get(server, (0.0, 0.0, 0, 0, 0.0))
        replaced = now > earliest_s and received - received_then > before * mean / 4 > used / 200
        if count and (now > latest_s or replaced or not before / 2 < count < before * 2):
            for most, enough in ((FEW_KEYS, used / 2), (MANY_KEYS, used / 3)):
                if (nbytes := await self._sample(key, totals, most)) is None or nbytes >= enough:
                    break
            if nbytes is None or (nbytes < used / 3 and max(totals.values()) > MANY_KEYS):
                rest = max(0, in_keys - await self._in_partitions(server) - used * UNMEASURED_SHARE)
                if nbytes is None:
                    nbytes = min(rest, count * UNMEASURED_BYTES_MAX)
                elif nbytes < rest:  # a few large keys may have the rest
                    nbytes = await self._sample(key, totals, MOST_KEYS) or nbytes
                    took_s = time.monotonic() - now
            mean = min(used, nbytes) / count
            now = time.monotonic()
            self._samples[server] = now + took_s * PAUSES, now + SAMPLE_S * (1 + took_s * PAUSES), received, count, mean
        return min(used, int(count * mean))

    async def _in_partitions(self, server: str) -> int:
        wanted = [(topic, number) for topic in self._topics.all().values() for number in range(topic.partitions)]
        states = await self._status.partitions(wanted)
        return sum(
            nbytes or state.nbytes
            for (topic, n), state, nbytes in zip(wanted, states, await self._memory.of(wanted, states), strict=True)
            if state and str(self._storage.master_of(PartitionKeys.states(self._prefix, topic.name) % n)) == server
        )

    async def _sample(self, key: bytes, totals: Mapping[int, int], most: int) -> float | None:
        """The bytes of the keys with an expiry, by some of each database. None if they cannot be measured."""
        if time.monotonic() < self._refused_s:
            return None
        address = self._storage.master_of(key)
        nbytes = 0.0
        try:
            for database, total in totals.items():
                access = replace(self._storage.target.access, database=database)
                cursor = b"0"
                seen = 0
                sizes = [0]
                for _ in range(0, most, MANY_KEYS):
                    [(cursor, names)] = await ask(address, access, ("SCAN", cursor, "COUNT", min(most, MANY_KEYS)))
                    seen += len(names)
                    others = (name for name in names if not name.startswith(f"{self._prefix}:".encode()))
                    if asked := [each for name in others for each in (("TTL", name), ("MEMORY", "USAGE", name))]:
                        replies = await ask(address, access, *asked, optional=len(asked))
                        if not any(replies[1::2]) and -2 not in replies:  # -2: it is gone
                            raise KafkaError(ErrorCode.CLUSTER_AUTHORIZATION_FAILED)
                        sizes += (n for ttl, n in zip(replies[::2], replies[1::2], strict=True) if n and ttl != -1)
                    if cursor == b"0":
                        break
                nbytes += sum(sizes) + sum(sorted(sizes)[:-OUTLIERS]) * max(0, total / max(1, seen) - 1)
        except (KafkaError, OSError) as error:  # OSError: it needs a new connection
            self._refused_s = time.monotonic() + REFUSED_S * isinstance(error, KafkaError)
            return None
        return nbytes
