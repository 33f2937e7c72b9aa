"""Measures the stores of the tasks in this process, now and then: it is for metrics."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from redbroker.base.periodic import repeat
from redbroker.features.streams.storage.stored_state import StoreSize, measure_store, sum_sizes

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.features.streams.run.tasks.task import Task


MEASURE_S = 30.0
FIRST_S = 1.0


class StoreSizes:
    """The size of each store, over all tasks of this process. `by_store` is empty until they are measured."""

    def __init__(self, engine: Engine, tasks: Mapping[Any, Task]) -> None:
        self._engine = engine
        self._tasks = tasks
        self.by_store: dict[str, StoreSize] = {}

    async def measure_regularly(self) -> None:
        """Measure the stores every `MEASURE_S` until cancelled. Some managed services forbid MEMORY USAGE."""
        await repeat("The measurement of the stores", self.measure, MEASURE_S, first_s=FIRST_S)

    async def measure(self) -> None:
        """Measure the stores of all tasks in Redis, and set `by_store` to the sum for each store."""
        sizes: dict[str, StoreSize] = {}
        for task in list(self._tasks.values()):
            stores = dict.fromkeys(name for node in task.subtopology.nodes for name in node.stores)
            for name in stores:
                size = await measure_store(self._engine.storage, task.keys, name, stores)
                sizes[name] = sum_sizes([size, sizes.get(name, StoreSize(0, 0))])
        self.by_store = sizes
