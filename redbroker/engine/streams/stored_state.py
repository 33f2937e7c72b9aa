"""The size of the state of stream tasks in Redis, and its deletion."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.types import portions
from redbroker.engine.keys import copies_key

if TYPE_CHECKING:
    from redbroker.engine.keys import TaskKeys
    from redbroker.engine.storage import Storage


SAMPLES = 100
"""Fields of a hash that MEMORY USAGE measures."""
WINDOWS = 20
"""Windows of a store that are measured. Their average stands for all."""
PAGE_KEYS = 5_000
DELETED_TOGETHER = 1_000


class StoreSize(NamedTuple):
    """The size of a store: its entries, and bytes of Redis memory. Both are estimates if it has many windows."""

    entries: int
    nbytes: int


async def store_size(storage: Storage, keys: TaskKeys, store: str) -> StoreSize:
    """Measure a store of one task: its hash, its timers, and its windows."""
    values, timers, clock = keys.store(store), keys.timers(store), keys.clock_timers(store)
    entries, nbytes, timer_bytes, clock_bytes, windows, found = await asyncio.gather(
        storage.call(values, "HLEN", values),
        storage.call(values, "MEMORY", "USAGE", values, "SAMPLES", SAMPLES),
        storage.call(timers, "MEMORY", "USAGE", timers, "SAMPLES", SAMPLES),
        storage.call(clock, "MEMORY", "USAGE", clock, "SAMPLES", SAMPLES),
        storage.call(timers, "ZCARD", timers),
        storage.call(timers, "ZRANGEBYSCORE", timers, "-inf", "+inf", "WITHSCORES", "LIMIT", 0, WINDOWS),
    )
    sizes = [StoreSize(entries, sum(each or 0 for each in (nbytes, timer_bytes, clock_bytes)))]
    names = [keys.window(store, int(each)) for each in found[::2] if each.isdigit()]
    if names:
        measured = await asyncio.gather(
            *(storage.call(name, "HLEN", name) for name in names),
            *(storage.call(name, "MEMORY", "USAGE", name, "SAMPLES", SAMPLES) for name in names),
        )
        share = windows / len(names)
        sizes.append(StoreSize(
            round(share * sum(measured[: len(names)])), round(share * sum(each or 0 for each in measured[len(names) :]))
        ))  # fmt: skip
    return StoreSize(sum(each.entries for each in sizes), sum(each.nbytes for each in sizes))


async def delete_state(storage: Storage, key_prefix: str, application_id: str) -> int:
    """Delete all keys of the tasks of an application. Returns how many there were.

    This reads the names of all keys on each master, because a former version of the application may have had stores
    that no description names.
    """
    stem = f"{key_prefix}:{{s:{application_id}:"
    pattern = "".join(f"\\{each}" if each in "*?[]\\" else each for each in stem) + "*"
    deleted = 0
    for slot in storage.slots().values():
        master, cursor = copies_key(slot), b"0"
        while True:
            cursor, found = await storage.call(master, "SCAN", cursor, "MATCH", pattern, "COUNT", PAGE_KEYS)
            for some in portions(found, DELETED_TOGETHER):
                deleted += sum(await asyncio.gather(*(storage.call(name, "UNLINK", name) for name in some)))
            if cursor == b"0":
                break
    return deleted
