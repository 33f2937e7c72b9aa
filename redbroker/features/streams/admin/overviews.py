"""The part of a stream application in views of the whole cluster: its topics, tasks, memory and backlog."""

from collections import defaultdict
from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING

from redbroker.admin.applications import Backlog, StoredTask, StoreRow
from redbroker.features.streams.admin.backlog import load_backlog
from redbroker.features.streams.state.description import read_application
from redbroker.features.streams.storage.keys import TaskKeys
from redbroker.features.streams.storage.stored_state import StoreSize, measure, measure_store, sum_sizes

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.features.streams.state.description import Application

OUTBOX = "(outbox)"
"""The name of the row that `measure_stores` adds for the positions and the undelivered outputs of all tasks."""


class ApplicationOverview:
    """Implements `StreamApplication` of `admin/applications.py`, which explains each member."""

    def __init__(self, engine: Engine, name: str, description_json: bytes) -> None:
        """Parse the stored description of an application. Raises KafkaError if only a later version can read it."""
        application = read_application(name, description_json)
        parts = application.parts
        self._engine = engine
        self._application = application
        self.name = application.id
        self.read_topics = {topic for part in parts for topic in part.topics}
        self.internal_topics = {topic for part in parts for topic in part.internal}
        self.topics_with_state = {topic for part in parts if part.stores for topic in part.topics}
        self.topics_in_topology = {operation.topic for operation in application.operations() if operation.topic}

    def iter_tasks(self) -> Iterator[StoredTask]:
        """Yield a task for each partition of each subtopology, with its keys in Redis."""
        for part in self._application.parts:
            for index in range(part.partitions):
                keys = TaskKeys(self._engine.settings.key_prefix, self.name, part.name, index)
                store_keys = [keys.store(store) for store in part.stores]
                yield StoredTask(f"{part.name}:{index}", keys.task, store_keys)

    async def measure_stores(self) -> list[StoreRow]:
        """Measure each store over all tasks. Raises `KafkaError` if Redis refuses MEMORY USAGE."""
        return await measure_stores(self._engine, self._application)

    async def load_backlog(self, topic: str, times_ms: Collection[int], *, is_running: bool) -> Backlog | None:
        """Return what may be left of the records that were read from a topic so far, or None if nothing is."""
        return await load_backlog(self._engine, self._application, topic, times_ms, is_running=is_running)


async def measure_stores(engine: Engine, application: Application) -> list[StoreRow]:
    """Measure each store of a stream application, over all tasks. Raises `KafkaError` if Redis refuses MEMORY USAGE.

    The last row is `OUTBOX`, without `keys`: the positions of the tasks, and the outputs that they have not delivered.
    """
    storage = engine.storage
    prefix = engine.settings.key_prefix
    sizes_by_store: defaultdict[str, list[StoreSize]] = defaultdict(list)
    outbox_sizes: list[StoreSize] = []
    for subtopology in application.parts:
        task_keys = [
            TaskKeys(prefix, application.id, subtopology.name, partition) for partition in range(subtopology.partitions)
        ]
        for store in subtopology.stores:
            sizes = sizes_by_store[store]
            for keys in task_keys:
                sizes.append(await measure_store(storage, keys, store, subtopology.stores))
        outbox_sizes.append(await measure(storage, "HLEN", [keys.task for keys in task_keys]))
        outbox_sizes.append(await measure(storage, "LLEN", [keys.outbox for keys in task_keys]))
    rows = [_build_store_row(store, sum_sizes(sizes)) for store, sizes in sizes_by_store.items()]
    rows.append(_build_store_row(OUTBOX, sum_sizes(outbox_sizes)))
    return rows


def _build_store_row(store: str, size: StoreSize) -> StoreRow:
    return {
        "store": store,
        "keys": None if store == OUTBOX else size.entries,
        "memory_bytes": size.nbytes,
        "estimated": size.estimated,
    }
