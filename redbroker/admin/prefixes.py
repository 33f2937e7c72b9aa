"""Deletes all that RedBroker has stored under one `key_prefix`, as for a preview that has ended.

Other programs can use the same prefix, so only keys with the forms of `engine/keys.py` are deleted. What later steps
need is deleted last: the state of a partition, and the name of the bucket. So an interrupted deletion can be repeated.

It uses no engine, which would write keys, and may refuse data that is half deleted.
"""

import asyncio
import re
from collections.abc import AsyncIterator
from typing import NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine.keys import MetaKeys, PartitionKeys, copies_key
from redbroker.engine.storage import Storage

PAGE_KEYS = 1_000
KEY_FORM = re.compile(
    rb"(-security)?:\{meta\}:.+|:\{(g:.*|s:.+:\d+|r:requests:.+|answers:.+)\}:.+|:\{x:.*\}:transaction|:\{r:.+\}:result",
    re.DOTALL,
)
"""What follows the prefix in all keys but those of partitions."""
PARTITION_KEY_FORM = re.compile(
    rb":\{(?P<topic>[\w.-]+):(?P<number>0|[1-9]\d*)\}:(%b|shares:.+)" % "|".join(PartitionKeys.__slots__).encode(),
    re.DOTALL,
)
"""Another program can have such a key, too: `pr-1:{order:7}:log`. So the state of the partition must exist."""
IS_STATE_SCRIPT = "local fields = redis.pcall('HMGET', KEYS[1], 'created', 'epoch') return fields[1] and fields[2]"
"""Returns nil unless a key is the state of a partition, or what its deletion has left. The key can have any type."""


class Contents(NamedTuple):
    """What is stored under a prefix. `other_key_count` counts the keys that begin with it, but are not RedBroker's."""

    key_count: int
    other_key_count: int
    topics: list[str]
    groups: list[str]
    bucket_url: str
    cluster_id: str


class Page(NamedTuple):
    """The keys that one SCAN has found."""

    states: list[bytes]
    own_keys: list[bytes]
    """Those of RedBroker, besides the `states` of partitions."""
    other_keys: list[bytes]


class Prefix:
    """The keys of one `key_prefix`. All methods raise KafkaError."""

    def __init__(self, storage: Storage, name: str) -> None:
        self._storage = storage
        self._name = name
        self._keys = MetaKeys(name)

    async def check_unused(self) -> None:
        """Raise if a process uses the prefix. Each one listens to its channel `changes`, and ignores this message."""
        channel = self._keys.changes
        if process_count := await self._storage.call(channel, "SPUBLISH", channel, "probe"):
            raise KafkaError(
                ErrorCode.POLICY_VIOLATION,
                f"the prefix {self._name} is in use (connections to this Redis server: {process_count}); fix: stop its"
                " services, workers and consoles, and run this command again",
            )

    async def describe(self) -> Contents:
        """Return what is stored. This reads the names of all keys on each master."""
        key_count = 0
        other_key_count = 0
        async for page in self._scan():
            key_count += len(page.states) + len(page.own_keys)
            other_key_count += len(page.other_keys)
        keys = self._keys
        topics = await self._storage.call(keys.topics, "HKEYS", keys.topics)
        groups = await self._storage.call(keys.groups, "HKEYS", keys.groups)
        bucket_url = await self._storage.call(keys.tier, "HGET", keys.tier, "url")
        cluster_id = await self._storage.call(keys.cluster, "GET", keys.cluster)
        return Contents(
            key_count=key_count,
            other_key_count=other_key_count,
            topics=sorted(name.decode() for name in topics),
            groups=sorted(name.decode(errors="replace") for name in groups),
            bucket_url=(bucket_url or b"").decode(),
            cluster_id=(cluster_id or b"").decode(),
        )

    async def delete(self) -> None:
        """Delete all keys. Stops with an error as soon as a process uses the prefix."""
        bucket_keys = [self._keys.tier, self._keys.cluster]
        async for page in self._scan():
            await self._unlink([key for key in page.own_keys if key not in bucket_keys])
        # This scan also finds the keys that the first one has missed, because their slot was moving.
        async for page in self._scan():
            await self._unlink([key for key in page.own_keys if key not in bucket_keys] + page.states)
        await self.check_unused()
        await self._storage.call(self._keys.tier, "UNLINK", *bucket_keys)

    async def _unlink(self, keys: list[bytes]) -> None:
        if keys:
            await self.check_unused()
            await asyncio.gather(*(self._storage.call(key, "UNLINK", key) for key in keys))

    async def _scan(self) -> AsyncIterator[Page]:
        """Yield the keys of all masters that begin with the prefix."""
        pattern = f"{self._name}*"  # a prefix has no character with a meaning in patterns
        for slot in self._storage.slots().values():
            routing_key = copies_key(slot)  # any key in this slot sends SCAN to its master
            cursor = b"0"
            while True:
                cursor, keys = await self._storage.call(
                    routing_key, "SCAN", cursor, "MATCH", pattern, "COUNT", PAGE_KEYS
                )
                yield await self._sort_keys(keys)
                if cursor == b"0":
                    break

    async def _sort_keys(self, keys: list[bytes]) -> Page:
        """Find out whose keys these are. Those of longer prefixes, such as `pr-1-a` beside `pr-1`, are left out."""
        page = Page(states=[], own_keys=[], other_keys=[])
        states_by_key: dict[bytes, bytes] = {}
        for key in keys:
            rest = key[len(self._name) :]
            if KEY_FORM.fullmatch(rest):
                page.own_keys.append(key)
            elif match := PARTITION_KEY_FORM.fullmatch(rest):
                partition = TopicPartition(match["topic"].decode(), int(match["number"]))
                states_by_key[key] = PartitionKeys(self._name, partition).state
            elif rest.startswith(b":"):
                page.other_keys.append(key)
        calls = [self._storage.call(state, "EVAL", IS_STATE_SCRIPT, 1, state) for state in states_by_key.values()]
        for (key, state), is_partition in zip(states_by_key.items(), await asyncio.gather(*calls), strict=True):
            if not is_partition:
                page.other_keys.append(key)
            elif key == state:
                page.states.append(key)
            else:
                page.own_keys.append(key)
        return page
