"""The memory that the keys of a partition take in Redis."""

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
"""How many elements of a key MEMORY USAGE measures: about as many as Redis can in a millisecond."""
FEW_SAMPLES = 1_000
NODE_BYTES = 2_000
"""Each node of a stream takes more than this."""
AT_ONCE = 20
RENEWED_MAX = 200
REFUSED_S = 600.0


class PartitionMemory(NamedTuple):
    """The bytes of a partition in Redis. Each value may be an estimate.

    `delayed` counts delayed records and schedules. `records` counts the log and all other keys. `has_log` is
    False if the partition never had a record, or if Redis has evicted its log.
    """

    records: int
    delayed: int
    records_estimated: bool
    delayed_estimated: bool
    has_log: bool


async def measure_keys(storage: Storage, keys: Sequence[bytes], samples: int = FEW_SAMPLES) -> list[int]:
    """Return the bytes that each key takes in Redis, by MEMORY USAGE; 0 for a missing one."""
    calls = [storage.call(key, "MEMORY", "USAGE", key, "SAMPLES", samples) for key in keys]
    sizes = await asyncio.gather(*calls)
    return [size or 0 for size in sizes]


async def measure_partition(
    storage: Storage, prefix: str, topic: str, partition_index: int, samples: int = SAMPLES
) -> PartitionMemory:
    """Measure all keys of a partition.

    MEMORY USAGE measures the first `samples` nodes of a stream, and extrapolates. If later records have another size,
    its result is far off. So for a long log, the result is accepted only if it is 100 to 125 % of the bytes of its
    batches. Otherwise 110 % of these bytes are assumed.
    """
    partition = TopicPartition(topic, partition_index)
    keys = PartitionKeys(prefix, partition)
    usual_keys = [keys.log, keys.state, keys.epochs, keys.producers, keys.times]
    rare_keys = [key for key in _list_keys(keys) if key not in usual_keys]
    (written, trimmed), has_rare_keys = await asyncio.gather(
        storage.call(keys.state, "HMGET", keys.state, "written", "trimmed"),
        storage.call(keys.log, "EXISTS", *rare_keys),
    )
    measured_keys = list(usual_keys)
    share_groups: list[bytes]
    delayed_count = 0
    unique_count = 0
    set_entry_count = 0
    if has_rare_keys:
        share_groups, delayed_count, unique_count, set_entry_count = await asyncio.gather(
            storage.call(keys.log, "HKEYS", keys.shares),
            storage.call(keys.log, "HLEN", keys.delayed_batches),
            storage.call(keys.log, "HLEN", keys.unique),
            storage.call(keys.log, "HLEN", keys.sets),
        )
        measured_keys += rare_keys
        for group in share_groups:
            measured_keys += _list_keys(ShareKeys(prefix, partition, group.decode()))
    sizes = dict(zip(measured_keys, await measure_keys(storage, measured_keys, samples), strict=True))
    batch_bytes = int(written or 0) - int(trimmed or 0)
    has_log = sizes[keys.log] > 0
    is_long = has_log and batch_bytes > samples * NODE_BYTES
    is_plausible = batch_bytes <= sizes[keys.log] <= batch_bytes * 5 // 4
    if is_long and not is_plausible:
        sizes[keys.log] = batch_bytes * 11 // 10
    delayed_keys = (keys.delayed, keys.delayed_batches, keys.schedules, keys.schedule_times)
    delayed_bytes = sum(sizes.get(key, 0) for key in delayed_keys)
    return PartitionMemory(
        records=sum(sizes.values()) - delayed_bytes,
        delayed=delayed_bytes,
        records_estimated=is_long or max(unique_count, set_entry_count) > samples,
        delayed_estimated=delayed_count > samples,
        has_log=has_log,
    )


def _list_keys(keys: PartitionKeys | ShareKeys) -> list[bytes]:
    """Return all Redis keys that this object names."""
    return [getattr(keys, attribute) for attribute in keys.__slots__]


class RecentMemory:
    """The memory of many partitions, for metrics and lists. Each call measures only the `RENEWED_MAX` oldest values."""

    def __init__(self, storage: Storage, prefix: str) -> None:
        self._storage = storage
        self._prefix = prefix
        # The bytes that a partition needs beside its batches, by topic id and partition. The oldest value is first.
        self._overheads: dict[tuple[UUID, int], int] = {}
        self._refused_until_s = 0.0

    @property
    def is_allowed(self) -> bool:
        """Whether partitions may be measured. False for `REFUSED_S` after Redis has refused a command."""
        return time.monotonic() >= self._refused_until_s

    async def estimate_bytes(
        self, partitions: Sequence[tuple[Topic, int]], states: Sequence[PartitionStatus | None]
    ) -> list[int | None]:
        """Estimate the Redis memory of each partition: the bytes of its batches in `states`, plus its overhead.

        The overhead is the memory that the partition needed beside its batches when it was last measured.

        The result is None if a partition has no state or was not measured yet, or if Redis refuses MEMORY USAGE. Each
        call measures up to `RENEWED_MAX` partitions: new ones first, then those with the oldest values.
        """
        partition_ids = [(topic.id, index) for topic, index in partitions]
        topic_names = {topic.id: topic.name for topic, _ in partitions}
        batch_bytes = {id_: state.nbytes for id_, state in zip(partition_ids, states, strict=True) if state}
        overheads = {id_: nbytes for id_, nbytes in self._overheads.items() if id_ in batch_bytes}
        self._overheads = overheads
        unmeasured_ids = [id_ for id_ in batch_bytes if id_ not in overheads]
        ids_to_measure = [*unmeasured_ids, *overheads][:RENEWED_MAX]

        async def measure(partition_id: tuple[UUID, int]) -> None:
            topic_id, index = partition_id
            overheads.pop(partition_id, None)  # so that the new value goes to the end of the dict
            try:
                memory = await measure_partition(self._storage, self._prefix, topic_names[topic_id], index, FEW_SAMPLES)
                overhead = memory.records + memory.delayed - batch_bytes[partition_id]
                # The state of a partition still counts the batches of a log that Redis has evicted.
                overheads[partition_id] = max(0, overhead) if memory.has_log else overhead
            except KafkaError as error:
                # An error that is not retriable means that Redis refuses a command: stop measuring for a while.
                self._refused_until_s = time.monotonic() + (0 if error.retriable else REFUSED_S)

        for chunk in split_into_chunks(ids_to_measure, AT_ONCE):
            if not self.is_allowed:
                overheads.clear()
                break
            await asyncio.gather(*map(measure, chunk))
        return [max(0, batch_bytes[id_] + overheads[id_]) if id_ in overheads else None for id_ in partition_ids]
