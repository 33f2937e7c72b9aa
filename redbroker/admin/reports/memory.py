"""What fills the memory of Redis."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Any

from redbroker.engine.keys import TaskKeys
from redbroker.engine.streams.stored_state import StoreSize, measure, store_size, total

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.streams.description import Application

OUTBOX = "(outbox)"


async def store_sizes(engine: Engine, application: Application) -> list[dict[str, Any]]:
    """{store, keys, memory_bytes, estimated} of each store, over all tasks. Raises if Redis refuses MEMORY USAGE.

    The last one is `OUTBOX`, without `keys`: the positions of the tasks, and the outputs that they have not delivered.
    """
    storage = engine.storage
    stores: defaultdict[str, list[StoreSize]] = defaultdict(list)
    own: list[StoreSize] = []
    for part in application.parts:
        tasks = [TaskKeys(engine.settings.key_prefix, application.id, part.name, n) for n in range(part.partitions)]
        for name in part.stores:
            stores[name] += [await store_size(storage, keys, name, part.stores) for keys in tasks]
        own.append(await measure(storage, "HLEN", [keys.task for keys in tasks]))
        own.append(await measure(storage, "LLEN", [keys.outbox for keys in tasks]))
    return [
        {"store": name, "keys": None if name == OUTBOX else size.entries, "memory_bytes": size.nbytes,
         "estimated": size.estimated}
        for name, size in zip([*stores, OUTBOX], map(total, [*stores.values(), own]), strict=True)
    ]  # fmt: skip
