"""Finds the partitions of retry topics that never had a record, without a command for each of them.

Most partitions of a cluster of services are such, and each has a hash slot of its own. No writer can
append without creating the key of the log. So a partition is unwritten if a whole SCAN of its master shows the keys of
a new partition, and no other. Whatever this does not prove is left to the caller, who then reads the partition.
"""

import asyncio
import re
from collections import defaultdict
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine.keys import copies_key
from redbroker.engine.storage import parse_info

if TYPE_CHECKING:
    from redbroker.engine.storage import Storage

PAGE_KEYS = 1_000
KEYS_PER_READ = 10
"""Redis scans about so many keys in the time in which it returns the state of one partition."""
READS_MIN = 50
"""For fewer partitions on a master, the checks around a scan cost more than it saves."""
KEYS_OF_NEW_PARTITION = {b"state", b"epochs"}


class _Keyspace(NamedTuple):
    """The keys of a master. While its `identity` stays the same, SCAN returns all keys of its slots."""

    identity: tuple[str, ...]
    key_count: int


async def find_unwritten_retries(storage: Storage, prefix: str, read_count: int) -> set[TopicPartition]:
    """Return partitions of retry topics that never had a record. Any of them can be missing.

    `read_count` is how many partitions of retry topics the caller would otherwise read. A master is scanned only if
    that is cheaper.
    """
    slots = storage.slots().values()
    reads_per_master = read_count // max(1, len(slots))
    if reads_per_master < READS_MIN or storage.service:  # a hosted service can hide its failovers
        return set()
    keys_max = reads_per_master * KEYS_PER_READ
    results = await asyncio.gather(*(_search_master(storage, copies_key(slot), prefix, keys_max) for slot in slots))
    return {partition for partitions in results for partition in partitions}


async def _search_master(storage: Storage, routing_key: bytes, prefix: str, keys_max: int) -> list[TopicPartition]:
    """Return the unwritten partitions on the master of `routing_key`; none if it fails or changes during the scan."""
    try:
        before = await _load_keyspace(storage, routing_key)
        if before is None or before.key_count > keys_max:
            return []
        partitions = await _scan(storage, routing_key, prefix, keys_max)
        after = await _load_keyspace(storage, routing_key)
    except KafkaError:  # also if Redis forbids SCAN
        return []
    if after is None or after.identity != before.identity:
        return []
    return partitions


async def _load_keyspace(storage: Storage, routing_key: bytes) -> _Keyspace | None:
    """Return the number of keys on a master, and values that change with a restart, a failover or a move of slots.

    Return None if a SCAN could miss a log there, because the master moves a slot or may evict any key, or if its INFO
    lacks these values.
    """
    info = parse_info(await storage.call(routing_key, "INFO", fail_fast=True))
    identity = [info.get("run_id", ""), info.get("master_replid", "")]
    statistics = re.match(r"keys=(\d+)", info.get(f"db{storage.database}", ""))
    if statistics is None or not all(identity) or info.get("maxmemory_policy", "").startswith("allkeys"):
        return None
    if storage.cluster:
        nodes = await storage.call(routing_key, "CLUSTER", "NODES", fail_fast=True)
        own_line = re.search(r"myself,master\S* \S+ \d+ \d+ (?P<epoch_and_slots>.*)", nodes.decode())
        if own_line is None or "[" in own_line["epoch_and_slots"]:  # a slot that moves is in brackets
            return None
        # An atomic move has no brackets. SCAN shows its keys only at their owner, and its end changes this line.
        identity.append(own_line["epoch_and_slots"])
    return _Keyspace(tuple(identity), key_count=int(statistics[1]))


async def _scan(storage: Storage, routing_key: bytes, prefix: str, keys_max: int) -> list[TopicPartition]:
    """Return the partitions of retry topics on one master that have only the keys of a new partition, so no log.

    Return none if the scan takes about twice as many pages as `keys_max` keys need.
    """
    key_pattern = re.compile(re.escape(prefix.encode()) + rb":\{([\w.-]+):(\d+)\}:(.*)", re.DOTALL)
    suffixes = defaultdict[TopicPartition, set[bytes]](set)
    cursor = b"0"
    for _ in range(0, 2 * keys_max + PAGE_KEYS, PAGE_KEYS):
        command = ("SCAN", cursor, "MATCH", "*.retry-*", "COUNT", PAGE_KEYS)
        cursor, keys = await storage.call(routing_key, *command, fail_fast=True)
        for key in keys:
            if match := key_pattern.fullmatch(key):
                topic, index, suffix = match.groups()
                suffixes[TopicPartition(topic.decode(), int(index))].add(suffix)
        if cursor == b"0":
            return [partition for partition in suffixes if suffixes[partition] == KEYS_OF_NEW_PARTITION]
    return []
