"""The memory that the keys of a partition take in Redis."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple
from uuid import UUID

from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.engine.keys import PartitionKeys, ShareKeys

if TYPE_CHECKING:
    from redbroker.engine.health.status import PartitionStatus
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.storage import Storage

SAMPLES = 10_000
FEW_SAMPLES = 1_000
"""Elements of a key that MEMORY USAGE measures: about as many as Redis can in a millisecond, and a tenth."""
NODE_BYTES = 2_000
"""Each node of a stream takes more."""
AT_ONCE = 20
RENEWED_MAX = 200
REFUSED_S = 600.0


class PartitionMemory(NamedTuple):
    """The bytes of delayed records and schedules, and those of the log with all other keys. Each may be an estimate."""

    records: int
    delayed: int
    records_estimated: bool
    delayed_estimated: bool


async def usage(storage: Storage, names: Sequence[bytes], samples: int = FEW_SAMPLES) -> list[int]:
    """The bytes of each key; 0 for a missing one."""
    calls = (storage.call(name, "MEMORY", "USAGE", name, "SAMPLES", samples) for name in names)
    return [each or 0 for each in await asyncio.gather(*calls)]


async def partition_memory(
    storage: Storage, prefix: str, topic: str, number: int, samples: int = SAMPLES
) -> PartitionMemory:
    """Measure all keys of a partition.

    MEMORY USAGE extrapolates from the first nodes of a stream. If later records have another size, the result is wrong
    by far. So if a log may have more nodes than `samples` and the result is impossible, the size of its batches counts.
    """
    keys = PartitionKeys(prefix, partition := TopicPartition(topic, number))
    usual = [keys.log, keys.state, keys.epochs, keys.producers, keys.times]
    rare = [name for slot in keys.__slots__ if (name := getattr(keys, slot)) not in usual]
    (written, trimmed), has_rare = await asyncio.gather(
        storage.call(keys.state, "HMGET", keys.state, "written", "trimmed"), storage.call(keys.log, "EXISTS", *rare)
    )
    names = usual
    waiting = 0
    unique = 0
    if has_rare:
        questions = ("HKEYS", keys.shares), ("HLEN", keys.delayed_batches), ("HLEN", keys.unique)
        readers, waiting, unique = await asyncio.gather(*(storage.call(keys.log, *each) for each in questions))
        groups = [ShareKeys(prefix, partition, each.decode()) for each in readers]
        names = [*usual, *rare, *(getattr(each, slot) for each in groups for slot in each.__slots__)]
    sizes = dict(zip(names, await usage(storage, names, samples), strict=True))
    nbytes = int(written or 0) - int(trimmed or 0)
    is_long = nbytes > samples * NODE_BYTES
    if is_long and not nbytes <= sizes[keys.log] <= nbytes * 5 // 4:
        sizes[keys.log] = nbytes * 11 // 10
    delayed = [sizes.pop(name, 0) for name in (keys.delayed, keys.delayed_batches, keys.schedules, keys.schedule_times)]
    return PartitionMemory(sum(sizes.values()), sum(delayed), is_long or unique > samples, waiting > samples)


class RecentMemory:
    """The memory of many partitions, for metrics and lists. Each call measures only the `RENEWED_MAX` oldest values."""

    def __init__(self, storage: Storage, prefix: str) -> None:
        self._storage = storage
        self._prefix = prefix
        self._beside: dict[tuple[UUID, int], int] = {}  # what a partition needs beside its batches; the oldest first
        self._next_s = 0.0

    @property
    def is_allowed(self) -> bool:
        """False for `REFUSED_S` after Redis has refused a command."""
        return time.monotonic() >= self._next_s

    async def of(
        self, wanted: Sequence[tuple[Topic, int]], states: Sequence[PartitionStatus | None]
    ) -> list[int | None]:
        """The bytes of each partition; None if it was not measured yet, or if Redis refuses MEMORY USAGE."""
        keys = [(topic.id, number) for topic, number in wanted]
        live = {key: (each[0].name, state) for key, each, state in zip(keys, wanted, states, strict=True) if state}
        beside = self._beside = {key: nbytes for key, nbytes in self._beside.items() if key in live}
        due = [*(key for key in live if key not in beside), *beside][:RENEWED_MAX]

        async def renew(key: tuple[UUID, int]) -> None:
            topic, state = live[key]
            beside.pop(key, None)
            try:
                found = await partition_memory(self._storage, self._prefix, topic, key[1], FEW_SAMPLES)
                beside[key] = max(0, found.records + found.delayed - state.nbytes)
            except KafkaError as error:
                self._next_s = time.monotonic() + (0 if error.retriable else REFUSED_S)

        for some in split_into_chunks(due, AT_ONCE):
            if not self.is_allowed:
                beside.clear()
                break
            await asyncio.gather(*map(renew, some))
        return [live[key][1].nbytes + beside[key] if key in beside else None for key in keys]
