"""A table that all tasks can read, whatever the keys of their records are.

    countries = app.global_table("countries")
    orders.join(countries, lambda order, country: …, on=lambda order: order["country"])

Kafka Streams copies such a table to each process. Here, its own tasks store it once, and joins read the rows that they
need from Redis: each batch makes one request per partition.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Generic, NamedTuple

from redbroker.base.errors import KafkaError
from redbroker.streams.flow import K, V
from redbroker.streams.functions import call_each
from redbroker.streams.query import Query, Stores
from redbroker.streams.stores.view import Rows

if TYPE_CHECKING:
    from redbroker.engine.keys import TaskKeys
    from redbroker.streams.context import TaskContext
    from redbroker.streams.records import Records
    from redbroker.streams.topology import Topology


log = logging.getLogger(__name__)

POLL_S = 0.05
WARN_S = 10.0


class GlobalTable(NamedTuple, Generic[K, V]):
    """The latest value of each key of a topic, for joins in all tasks."""

    topic: str
    store: str


class GlobalRows(Rows):
    """Reads a global table in a task. `on(key, value)` returns the key of the row for a record.

    The first read waits until the table has everything that its topic contains at this time. So the first records are
    joined with a complete table.
    """

    def __init__(
        self, table: GlobalTable[Any, Any], task: TaskContext, topology: Topology, on: Callable[[Any, Any], Any]
    ) -> None:
        self._on = on
        self._complete = False
        self._table = table
        self._stores = Stores(task.engine, task.application_id, topology, task.reads)
        self._query = Query(lambda: self._stores, table.store)

    async def get_many(self, records: Records) -> list[Any]:
        if not self._complete:
            await self._wait()
            self._complete = True
        return await self._query.get_each(call_each(self._on, records.keys, records.values))

    async def _wait(self) -> None:
        tasks = (await self._stores.find(self._table.store)).tasks
        ends = [await self._end(partition) for partition in range(len(tasks))]
        warn_s = time.monotonic() + WARN_S
        while behind := [task for task, end in zip(tasks, ends, strict=True) if await self._offset(task) < end]:
            if time.monotonic() > warn_s:
                log.warning(
                    "A join waits for the global table %s: %d of its %d partitions are not processed yet.",
                    self._table.topic,
                    len(behind),
                    len(tasks),
                )
                warn_s += WARN_S
            await asyncio.sleep(POLL_S)

    async def _end(self, partition: int) -> int:
        """Where the records of a partition end now."""
        engine = self._stores.engine
        topic = await engine.topics.ensure(self._table.topic)
        [bounds] = await engine.log.bounds([(topic, partition)])
        if isinstance(bounds, KafkaError):
            raise bounds
        return bounds.last_stable_offset

    async def _offset(self, task: TaskKeys) -> int:
        """The next record that a task of the table processes."""
        return int(await self._stores.call(task.task, "HGET", task.task, f"in {self._table.topic}") or 0)
