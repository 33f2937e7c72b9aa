"""The keys of other programs in the same Redis: whether they share the database, and how much Redis can evict.

INFO counts the keys with an expiry, but not their bytes. So a sample gives their mean size, and the count is read at
each check. Redis may evict the large ones first, so the sample is repeated when it has received enough to replace many.
If the Redis user may not measure the keys of others, most data outside partitions count as theirs.
"""

import asyncio
import re
import time
from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.health.findings import Finding
from redbroker.engine.health.memory import REFUSED_S, RecentMemory
from redbroker.engine.keys import PartitionKeys, copies_key
from redbroker.engine.redis.queries import ask
from redbroker.engine.storage import Address, parse_info

if TYPE_CHECKING:
    from redbroker.engine.health.status import ClusterStatus
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.metadata.topics import Topics
    from redbroker.engine.redis.storage import RedisStorage
    from redbroker.engine.redis.target import Access

REDBROKER_KEY = re.compile(rb"[\w.-]+:\{(meta|[gxsr]:.*|[\w.-]+:\d+)\}:[a-z].*|rb-copies.*", re.S)
"""The keys of RedBroker, with any `key_prefix`."""
DATABASE_WITH_EXPIRING_KEYS = re.compile(rb"^db(\d+):keys=(\d+),expires=([1-9]\d*)", re.M)
FEW_KEYS = 100
MANY_KEYS = 1_000
LARGEST_SAMPLE_KEYS = 30_000
DATABASES_MAX = 16
OUTLIERS = 2  # the largest keys of a sample stand only for themselves
SAMPLE_S = 10.0
BACKOFF_FACTOR = 4
"""After a sample of `LARGEST_SAMPLE_KEYS`, the next one waits so many times as long as it took."""
NO_EXPIRY = -1
KEY_IS_GONE = -2
"""These two are replies to TTL."""
UNMEASURED_BYTES_MAX = 1 << 18
UNMEASURED_SHARE = 0.1
"""Without a sample: the largest mean size, and the share of memory for other data that cannot be evicted."""


async def check_shared(storage: RedisStorage) -> list[Finding]:
    """Return a risk for each master that has keys of other programs among the first keys of its database.

    The findings do not name these keys, because their names can be secret.
    """
    calls = storage.each_master("SCAN", 0, "COUNT", MANY_KEYS, fail_fast=True)
    fix = "give them another server"
    if storage.service is None and not storage.cluster:  # services and clusters have only database 0
        fix += ", or another database (the number at the end of their URL)"
    replies = await asyncio.gather(*calls.values(), return_exceptions=True)
    findings = []
    for server, reply in zip(calls, replies, strict=True):
        if not isinstance(reply, list):
            continue
        _, keys = reply
        if not all(REDBROKER_KEY.fullmatch(key) for key in keys):
            findings.append(
                Finding(
                    "risk",
                    server,
                    f"database {storage.database} is shared with other programs",
                    "a FLUSHDB of theirs, such as Django's cache.clear(), deletes all topics, jobs and offsets",
                    fix,
                    is_tolerated=True,  # the other programs may never run FLUSHDB
                )
            )
    return findings


class Sample(NamedTuple):
    """The last measurement of the keys with an expiry on one master."""

    mean_bytes: float = 0.0
    key_count: int = 0
    received_bytes: int = 0
    """How much the server had received from all clients by then."""
    earliest_repeat_s: float = 0.0
    """Before this time, new input is no reason for another sample."""
    expires_s: float = 0.0

    def is_outdated(self, now: float, key_count: int, received_bytes: int, used_bytes: int) -> bool:
        """Return whether the keys must be measured again.

        That is so if the sample has expired, if the number of keys has halved or doubled, or if the server has received
        enough to replace a quarter of their bytes, and that quarter is more than 0.5 % of its used memory.
        """
        quarter_bytes = self.key_count * self.mean_bytes / 4
        new_input_bytes = received_bytes - self.received_bytes
        is_significant = quarter_bytes > used_bytes / 200
        may_be_replaced = now > self.earliest_repeat_s and new_input_bytes > quarter_bytes and is_significant
        has_similar_count = self.key_count / 2 < key_count < self.key_count * 2
        return now > self.expires_s or may_be_replaced or not has_similar_count


class Evictable:
    """Estimates how much memory a master can free by evicting other programs' keys that have an expiry.

    Redis evicts such keys if `maxmemory-policy` is one of the `volatile-…` policies.
    """

    def __init__(self, storage: RedisStorage, topics: Topics, status: ClusterStatus, prefix: str) -> None:
        self._storage = storage
        self._topics = topics
        self._status = status
        self._prefix = prefix
        self._memory = RecentMemory(storage, prefix)
        self._samples: dict[str, Sample] = {}  # by master
        self._next_sample_allowed_s = 0.0  # it is in the future after Redis has refused a sample

    async def estimate_bytes(self, server: str, used_bytes: int, dataset_bytes: int) -> int:
        """Estimate how many of its `used_bytes` a master can evict: its keys with an expiry, times their mean size.

        `dataset_bytes` is its used memory without its overhead. The mean size is measured again if it is outdated.
        """
        routing_key = copies_key(self._storage.slots().get(server, 0))  # any key of this master
        keyspace, stats = await asyncio.gather(
            self._storage.call(routing_key, "INFO", "keyspace", fail_fast=True),
            self._storage.call(routing_key, "INFO", "stats", fail_fast=True),
        )
        databases = DATABASE_WITH_EXPIRING_KEYS.findall(keyspace)
        received_bytes = int(parse_info(stats).get("total_net_input_bytes", 0))
        keys_by_database = {int(database): int(keys) for database, keys, _ in databases[:DATABASES_MAX]}
        expiring_count = sum(int(expiring) for _, _, expiring in databases)
        began_s = time.monotonic()
        sample = self._samples.get(server, Sample())
        if expiring_count and sample.is_outdated(began_s, expiring_count, received_bytes, used_bytes):
            nbytes, was_large_sample = await self._measure(
                server,
                routing_key,
                keys_by_database,
                expiring_count=expiring_count,
                used_bytes=used_bytes,
                dataset_bytes=dataset_bytes,
            )
            now = time.monotonic()
            # The largest sample is expensive. The longer it took, the later it is repeated.
            backoff_s = (now - began_s) * BACKOFF_FACTOR if was_large_sample else 0.0
            sample = Sample(
                mean_bytes=min(used_bytes, nbytes) / expiring_count,
                key_count=expiring_count,
                received_bytes=received_bytes,
                earliest_repeat_s=now + backoff_s,
                expires_s=now + SAMPLE_S * (1 + backoff_s),
            )
            self._samples[server] = sample
        return min(used_bytes, int(expiring_count * sample.mean_bytes))

    async def _measure(
        self,
        server: str,
        routing_key: bytes,
        keys_by_database: Mapping[int, int],
        *,
        expiring_count: int,
        used_bytes: int,
        dataset_bytes: int,
    ) -> tuple[float, bool]:
        """Estimate the bytes of a master's keys with an expiry, from samples of growing size.

        A small sample can miss a few large keys. So a larger one is taken while the estimate explains only a small part
        of the used memory. If Redis does not allow measuring keys, most memory outside of partitions is assumed to be
        theirs.

        Returns the estimate, and whether it needed the largest sample, which is expensive.
        """
        nbytes = await self._sample_bytes(routing_key, keys_by_database, FEW_KEYS)
        if nbytes is not None and nbytes < used_bytes / 2:
            nbytes = await self._sample_bytes(routing_key, keys_by_database, MANY_KEYS)
        if nbytes is not None:
            has_seen_all_keys = max(keys_by_database.values()) <= MANY_KEYS
            if nbytes >= used_bytes / 3 or has_seen_all_keys:
                return nbytes, False
        partition_bytes = await self._count_partition_bytes(server)
        unexplained_bytes = max(0, dataset_bytes - partition_bytes - used_bytes * UNMEASURED_SHARE)
        if nbytes is None:
            return min(unexplained_bytes, expiring_count * UNMEASURED_BYTES_MAX), False
        if nbytes >= unexplained_bytes:
            return nbytes, False
        # Memory remains that neither the partitions nor the sample explain. It may belong to a few large keys.
        large_sample_bytes = await self._sample_bytes(routing_key, keys_by_database, LARGEST_SAMPLE_KEYS)
        return large_sample_bytes or nbytes, True

    async def _count_partition_bytes(self, server: str) -> int:
        """Return the memory of all partitions on a master. Where it is not measured, the bytes of the records count."""
        partitions: list[tuple[Topic, int]] = []
        for topic in self._topics.all().values():
            partitions += [(topic, partition) for partition in range(topic.partitions)]
        states = await self._status.load_partitions(partitions)
        measured_sizes = await self._memory.estimate_bytes(partitions, states)
        total_bytes = 0
        for (topic, partition), state, measured_bytes in zip(partitions, states, measured_sizes, strict=True):
            state_key = PartitionKeys.states(self._prefix, topic.name) % partition
            if state and str(self._storage.master_of(state_key)) == server:
                total_bytes += measured_bytes or state.nbytes
        return total_bytes

    async def _sample_bytes(
        self, routing_key: bytes, keys_by_database: Mapping[int, int], keys_max: int
    ) -> float | None:
        """Estimate the bytes of other programs' keys with an expiry, from about `keys_max` keys of each database.

        Returns None if they cannot be measured. After Redis has refused that, it is not tried again for `REFUSED_S`.
        `routing_key` only selects the master.
        """
        if time.monotonic() < self._next_sample_allowed_s:
            return None
        address = self._storage.master_of(routing_key)
        nbytes = 0.0
        try:
            for database, key_count in keys_by_database.items():
                access = replace(self._storage.target.access, database=database)
                sizes, scanned_count = await self._scan_sizes(address, access, keys_max)
                # Extrapolate to the keys that were not scanned, but not from the largest keys, which may be exceptions.
                typical_bytes = sum(sorted(sizes)[:-OUTLIERS])
                unscanned_per_scanned = max(0, key_count / max(1, scanned_count) - 1)
                nbytes += sum(sizes) + typical_bytes * unscanned_per_scanned
        except KafkaError:
            self._next_sample_allowed_s = time.monotonic() + REFUSED_S
            return None
        except OSError:  # a sample needs a new connection, and the next one may succeed
            self._next_sample_allowed_s = time.monotonic()
            return None
        return nbytes

    async def _scan_sizes(self, address: Address, access: Access, keys_max: int) -> tuple[list[int], int]:
        """Scan about `keys_max` keys. Return the sizes of foreign keys with an expiry, and how many were scanned."""
        our_prefix = f"{self._prefix}:".encode()
        cursor = b"0"
        scanned_count = 0
        sizes: list[int] = []
        for _ in range(0, keys_max, MANY_KEYS):
            [(cursor, keys)] = await ask(address, access, ("SCAN", cursor, "COUNT", min(keys_max, MANY_KEYS)))
            scanned_count += len(keys)
            if foreign_keys := [key for key in keys if not key.startswith(our_prefix)]:
                sizes += await _read_expiring_sizes(address, access, foreign_keys)
            if cursor == b"0":
                break
        return sizes, scanned_count


async def _read_expiring_sizes(address: Address, access: Access, keys: list[bytes]) -> list[int]:
    """Return the sizes of those of the keys that have an expiry. Raises KafkaError if none may be measured."""
    commands: list[tuple[str | bytes, ...]] = []
    for key in keys:
        commands.append(("TTL", key))
        commands.append(("MEMORY", "USAGE", key))
    replies = await ask(address, access, *commands, optional=len(commands))
    ttls = replies[::2]
    sizes = replies[1::2]
    # If there is no size although no key has disappeared, Redis has refused the commands.
    if not any(sizes) and KEY_IS_GONE not in ttls:
        raise KafkaError(ErrorCode.CLUSTER_AUTHORIZATION_FAILED)
    return [size for ttl, size in zip(ttls, sizes, strict=True) if size and ttl != NO_EXPIRY]
