"""Finds and erases the records of a partition that wait for their time, also those of open transactions.

A mover may append such a record at any moment. So they are erased first, and then the log up to the end that it has
afterwards: each record is found in one of the two places.
"""

from collections.abc import AsyncIterator, Collection
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.engine.erasure.confirmation import run_confirmed
from redbroker.engine.erasure.selection import Selection, erase_from_batch
from redbroker.engine.scripts import script

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.storage import Storage

PAGE_FIELDS = 64
STAGED_PREFIX = b"staged "
EVENT_PREFIX = b"#"
SCAN_COUNT = 2
"""A commit renames the field of a staged event, which one scan can miss. It happens once, so the other finds it."""


class ErasedDelayed(NamedTuple):
    """How many delayed records were erased, and the log end offset afterwards."""

    count: int  # type: ignore[assignment]  # hides tuple.count, which is not needed here
    end_offset: int


async def count_delayed(engine: Engine, topic: Topic, index: int, selection: Selection) -> int:
    """Return how many selected records wait for their time. Raises KafkaError."""
    partition = engine.log.partitions.get(topic, index)
    return len(await _find_ids(engine.storage, partition, selection))


async def erase_delayed(engine: Engine, topic: Topic, index: int, selection: Selection) -> ErasedDelayed:
    """Erase the selected records that wait for their time. Erase the log afterwards. Raises KafkaError."""
    partition = engine.log.partitions.get(topic, index)
    count = await run_confirmed(engine, partition, partial(_erase, engine.storage, partition, selection))
    state = await engine.log.partitions.load_state(partition)
    return ErasedDelayed(count, state.log_end_offset)


async def _erase(storage: Storage, partition: Partition, selection: Selection) -> int:
    keys = partition.keys
    script_keys = (keys.state, keys.delayed, keys.delayed_batches, keys.unique)
    count = 0
    for _ in range(SCAN_COUNT):
        record_ids = await _find_ids(storage, partition, selection)
        unique_keys = await _find_unique_keys(storage, partition, record_ids)
        for chunk in split_into_chunks(list(record_ids), PAGE_FIELDS):
            args = [partition.topic.hex]
            for record_id in chunk:
                args += (record_id, unique_keys.get(record_id, b""))
            count += await storage.run(script("erase_delayed"), script_keys, args)
    return count


async def _find_ids(storage: Storage, partition: Partition, selection: Selection) -> set[bytes]:
    """Return the ids of the selected records. Each waits in a batch of its own."""
    record_ids = set()
    async for field, batch in _scan(storage, partition.keys.delayed_batches):
        try:
            is_selected = erase_from_batch(batch, base_offset=0, selection=selection) is not None
        except KafkaError as error:
            raise KafkaError(
                error.code,
                f"{partition.name}: the delayed record {field.decode(errors='replace')} cannot be decoded, so it may"
                f" have this key. {error.message} Fix: cancel it, and repeat the erasure.",
            ) from error
        if is_selected:
            record_ids.add(field.removeprefix(STAGED_PREFIX))
    return record_ids


async def _find_unique_keys(
    storage: Storage, partition: Partition, record_ids: Collection[bytes]
) -> dict[bytes, bytes]:
    """Return the unique keys that these records have, by id. Events have none."""
    if all(record_id.startswith(EVENT_PREFIX) for record_id in record_ids):
        return {}
    unique_keys = {}
    async for unique_key, entry in _scan(storage, partition.keys.unique):
        record_id = entry.removesuffix(b" -1")  # the offset of a record that is not in the log
        if record_id in record_ids:
            unique_keys[record_id] = unique_key
    return unique_keys


async def _scan(storage: Storage, key: bytes) -> AsyncIterator[tuple[bytes, bytes]]:
    """Yield each field that a hash has for the whole time, with its value. Some may come twice."""
    if not await storage.call(key, "HLEN", key):
        return  # some services forbid HSCAN, and most topics do not need it
    cursor = b"0"
    while True:
        cursor, page = await storage.call(key, "HSCAN", key, cursor, "COUNT", PAGE_FIELDS)
        for field, value in zip(page[::2], page[1::2], strict=True):
            yield field, value
        if int(cursor) == 0:
            return
