"""The size of the state of stream tasks in Redis, and its deletion."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.types import split_into_chunks
from redbroker.engine.health.memory import FEW_SAMPLES, usage
from redbroker.engine.keys import copies_key

if TYPE_CHECKING:
    from redbroker.engine.keys import TaskKeys
    from redbroker.engine.storage import Storage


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


def total(sizes: Sequence[StoreSize]) -> StoreSize:
    """The size of several stores, or of the parts of one."""
    entries, nbytes, estimated = map(sum, zip(StoreSize(0, 0), *sizes, strict=True))
    return StoreSize(entries, nbytes, bool(estimated))


async def store_size(storage: Storage, keys: TaskKeys, store: str, stores: Collection[str] = ()) -> StoreSize:
    """Measure a store of one task: its hash, timers, windows and references. `stores` are all those of the task."""
    timers = keys.timers(store)
    values, due, clock = await asyncio.gather(
        measure(storage, "HLEN", [keys.store(store)]),
        measure(storage, "ZCARD", [timers]),
        measure(storage, "ZCARD", [keys.clock_timers(store)]),
    )
    some = min(due.entries, KEYS_MAX)
    ranks = [(2 * each + 1) * due.entries // (2 * some) for each in range(some)]  # old and new windows differ
    found = await asyncio.gather(*(storage.call(timers, "ZRANGE", timers, rank, rank) for rank in ranks))
    windows = [keys.window(store, int(each[0])) for each in found if each and WINDOW_START.fullmatch(each[0])]
    sizes = [values, due._replace(entries=0), clock._replace(entries=0)]
    sizes.append(await measure(storage, "HLEN", windows, due.entries))
    if f"{store}-waiting" in stores:
        sizes.append(await _references(storage, keys, store, stores))
    return total(sizes)


async def _references(storage: Storage, keys: TaskKeys, store: str, stores: Collection[str]) -> StoreSize:
    """Nothing lists the foreign keys. If Redis has too many keys to search, those of the task's tables are tried."""
    pattern = _beginning(keys.references(store, b"").decode())
    cursor, names = await storage.call(keys.task, "SCAN", 0, "MATCH", pattern, "COUNT", PAGE_KEYS)
    if cursor == b"0":
        return await measure(storage, "ZCARD", names[:KEYS_MAX], len(names))
    sizes = []
    for table in map(keys.store, stores):
        rows = await storage.call(table, "HLEN", table)
        some = await storage.call(table, "HRANDFIELD", table, KEYS_MAX)
        sizes.append(await measure(storage, "ZCARD", [keys.references(store, each) for each in some], rows))
    return max(sizes)._replace(estimated=True)


async def measure(storage: Storage, count: str, names: Sequence[bytes], among: int = 0) -> StoreSize:
    """The size of some keys, or of the `among` keys that they are a sample of. The command `count` returns a length."""
    lengths, sizes = await asyncio.gather(
        asyncio.gather(*(storage.call(name, count, name) for name in names)), usage(storage, names)
    )
    share = max(1, among / len(names)) if any(lengths) else 1
    estimated = share > 1 or max([0, *lengths]) > FEW_SAMPLES
    return StoreSize(round(share * sum(lengths)), round(share * sum(sizes)), estimated)


def _beginning(stem: str) -> str:
    """The pattern of SCAN for the keys that begin with a text."""
    return "".join(f"\\{each}" if each in "*?[]\\" else each for each in stem) + "*"


async def delete_state(storage: Storage, key_prefix: str, application_id: str) -> int:
    """Delete all keys of the tasks of an application. Returns how many there were.

    This reads the names of all keys on each master, because a former version of the application may have had stores
    that no description names.
    """
    pattern = _beginning(f"{key_prefix}:{{s:{application_id}:")
    deleted = 0
    for slot in storage.slots().values():
        master = copies_key(slot)
        cursor = b"0"
        while True:
            cursor, found = await storage.call(master, "SCAN", cursor, "MATCH", pattern, "COUNT", PAGE_KEYS)
            for some in split_into_chunks(found, DELETED_TOGETHER):
                deleted += sum(await asyncio.gather(*(storage.call(name, "UNLINK", name) for name in some)))
            if cursor == b"0":
                break
    return deleted
