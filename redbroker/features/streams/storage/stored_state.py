"""The size of the state of stream tasks in Redis, and its deletion."""

import asyncio
import re
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.types import split_into_chunks
from redbroker.engine.health.memory import FEW_SAMPLES, measure_keys
from redbroker.engine.keys import copies_key

if TYPE_CHECKING:
    from redbroker.engine.storage import Storage
    from redbroker.features.streams.storage.keys import TaskKeys


KEYS_MAX = 100
"""Windows or foreign keys of a store that are measured in each task. Their average stands for all."""
WINDOW_START = re.compile(rb"-?\d{1,19}")
PAGE_KEYS = 5_000
DELETED_TOGETHER = 1_000


class StoreSize(NamedTuple):
    """The size of a store: its entries, and bytes of Redis memory. `estimated`: they come from a sample."""

    entries: int
    nbytes: int
    estimated: bool = False


def sum_sizes(sizes: Sequence[StoreSize]) -> StoreSize:
    """Add up the sizes of several stores, or of the parts of one. The sum is estimated if one of them is."""
    return StoreSize(
        entries=sum(size.entries for size in sizes),
        nbytes=sum(size.nbytes for size in sizes),
        estimated=any(size.estimated for size in sizes),
    )


async def measure_store(storage: Storage, keys: TaskKeys, store: str, stores: Collection[str] = ()) -> StoreSize:
    """Measure a store of one task: its hash, timers, windows, replaced rows, and a foreign-key join's references.

    `stores` has the names of all stores of the task. They show whether this one belongs to such a join.
    """
    timers_key = keys.timers(store)
    values, timers, clock_timers, replaced, replaced_timers, emptied = await asyncio.gather(
        measure(storage, "HLEN", [keys.store(store)]),
        measure(storage, "ZCARD", [timers_key]),
        measure(storage, "ZCARD", [keys.clock_timers(store)]),
        measure(storage, "HLEN", [keys.replaced(store)]),
        measure(storage, "ZCARD", [keys.replaced_timers(store)]),
        measure(storage, "HLEN", [keys.emptied(store), keys.absent(store)]),
    )
    window_keys = await _sample_window_keys(storage, keys, store, timer_count=timers.entries)
    windows = await measure(storage, "HLEN", window_keys, among=timers.entries)
    sizes = [values, windows]
    # These need memory, but are no entries of the store.
    sizes += [size._replace(entries=0) for size in (timers, clock_timers, replaced, replaced_timers, emptied)]
    if f"{store}-waiting" in stores:  # the store belongs to a foreign-key join
        sizes.append(await _measure_references(storage, keys, store, stores))
    return sum_sizes(sizes)


async def _sample_window_keys(storage: Storage, keys: TaskKeys, store: str, timer_count: int) -> list[bytes]:
    """Return the keys of up to `KEYS_MAX` windows of a store. Each window has a timer that is named after its start.

    The sample is spread evenly over the timers, because old and new windows differ.
    """
    timers_key = keys.timers(store)
    sample_size = min(timer_count, KEYS_MAX)
    # Divide the timers into `sample_size` equal parts, and take the one in the middle of each.
    ranks = [(2 * index + 1) * timer_count // (2 * sample_size) for index in range(sample_size)]
    replies = await asyncio.gather(*(storage.call(timers_key, "ZRANGE", timers_key, rank, rank) for rank in ranks))
    timer_names = [reply[0] for reply in replies if reply]
    return [keys.window(store, int(name)) for name in timer_names if WINDOW_START.fullmatch(name)]


async def _measure_references(storage: Storage, keys: TaskKeys, store: str, stores: Collection[str]) -> StoreSize:
    """Measure the references of a store: one sorted set for each foreign key.

    Nothing lists the foreign keys, so this looks for the sets with one SCAN call. If Redis has too many keys for that,
    the size is estimated. The foreign keys are row keys of one of the task's tables, but it is unknown of which. So
    random row keys of each table are tried, and the largest estimate counts.
    """
    pattern = _prefix_pattern(keys.references(store, b"").decode())
    cursor, reference_keys = await storage.call(keys.task, "SCAN", 0, "MATCH", pattern, "COUNT", PAGE_KEYS)
    if cursor == b"0":  # one page has covered all keys
        return await measure(storage, "ZCARD", reference_keys[:KEYS_MAX], among=len(reference_keys))
    sizes = []
    for table in map(keys.store, stores):
        row_count = await storage.call(table, "HLEN", table)
        row_keys = await storage.call(table, "HRANDFIELD", table, KEYS_MAX)
        sample = [keys.references(store, row_key) for row_key in row_keys]
        sizes.append(await measure(storage, "ZCARD", sample, among=row_count))
    return max(sizes)._replace(estimated=True)


async def measure(storage: Storage, length_command: str, names: Sequence[bytes], among: int = 0) -> StoreSize:
    """Measure Redis keys: their entries, counted with `length_command` such as HLEN, and their memory.

    If `names` is a sample of `among` keys, the result is scaled up to all of those.
    """
    lengths, sizes = await asyncio.gather(
        asyncio.gather(*(storage.call(name, length_command, name) for name in names)), measure_keys(storage, names)
    )
    scale = max(1, among / len(names)) if any(lengths) else 1
    # The memory of a key with more than `FEW_SAMPLES` entries is an estimate, too.
    estimated = scale > 1 or max([0, *lengths]) > FEW_SAMPLES
    return StoreSize(round(scale * sum(lengths)), round(scale * sum(sizes)), estimated)


def _prefix_pattern(prefix: str) -> str:
    """Return the SCAN pattern for the keys that begin with `prefix`."""
    escaped = "".join(f"\\{character}" if character in "*?[]\\" else character for character in prefix)
    return escaped + "*"


async def delete_state(storage: Storage, key_prefix: str, application_id: str) -> int:
    """Delete all keys of the tasks of an application. Returns how many there were.

    This reads the names of all keys on each master, because a former version of the application may have had stores
    that no description names.
    """
    pattern = _prefix_pattern(f"{key_prefix}:{{s:{application_id}:")
    deleted_count = 0
    for slot in storage.slots().values():
        routing_key = copies_key(slot)  # any key in this slot sends SCAN to its master
        cursor = b"0"
        while True:
            cursor, names = await storage.call(routing_key, "SCAN", cursor, "MATCH", pattern, "COUNT", PAGE_KEYS)
            for chunk in split_into_chunks(names, DELETED_TOGETHER):
                counts = await asyncio.gather(*(storage.call(name, "UNLINK", name) for name in chunk))
                deleted_count += sum(counts)
            if cursor == b"0":
                break
    return deleted_count
