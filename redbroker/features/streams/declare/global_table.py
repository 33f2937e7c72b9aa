"""A table that all tasks can read, whatever the keys of their records are.

    countries = app.global_table("countries")
    orders.join(countries, lambda order, country: …, on=lambda order: order["country"])

Kafka Streams copies such a table to each process. Here, its own tasks store it once, and joins read the rows that they
need from Redis: each batch makes one request per partition.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.errors import KafkaError
from redbroker.base.troubles import Line, Owner, TroubleKey
from redbroker.features.streams.advice.key_forms import KeyFormCheck
from redbroker.features.streams.run.functions import call_for_each_row
from redbroker.features.streams.run.query import Query, Stores
from redbroker.features.streams.state.stores.view import RowLookup
from redbroker.features.streams.storage.stored_task import STANDSTILL_FIELDS, is_marked

if TYPE_CHECKING:
    from redbroker.features.streams.run.context import TaskContext
    from redbroker.features.streams.state.records import Records
    from redbroker.features.streams.storage.keys import TaskKeys


log = logging.getLogger(__name__)

POLL_MIN_S = 0.002
POLL_MAX_S = 0.05
HELD_POLL_S = 0.25
WARN_S = 10.0


class GlobalTable[K = Any, V = Any](NamedTuple):
    """The latest value of each key of a topic, which streams can join by any key. `app.global_table` returns it.

    topic   the topic that it reads
    store   the name of its state, for `app.query`

    countries = app.global_table("countries")
    orders.join(countries, lambda order, country: {**order, **country}, on=lambda order: order["country"])
    """

    topic: str
    store: str


class GlobalRows(RowLookup):
    """Reads a global table in a task. `on(key, value)` returns the key of the row for a record.

    A record sees each row that was stored before it. So after the task has fetched records, the next read waits until
    the table has all that its topic contains. The table's own tasks wait for no others, so there is no deadlock.
    """

    def __init__(
        self,
        join: str,
        table: GlobalTable[Any, Any],
        task: TaskContext,
        on: Callable[[Any, Any], Any],
    ) -> None:
        self._join = join
        self._on = on
        self._are_keys_checked = False
        self._task = task
        self._covered_fetch_count = -1
        self._task_offsets: dict[int, int] = {}  # by partition: how far the table was when that was last read
        self._held_partitions: set[int] = set()  # those whose task a failure held then
        self._table = table
        self._stores = Stores(task.engine, task.application_id, task.plan, task.reads)
        self._query = Query(lambda: self._stores, table.store)

    async def look_up(self, records: Records) -> list[Any]:
        """Read the row for each record from Redis; None if there is none.

        It first waits for the rows that were stored before these records.
        """
        fetch_count = self._task.fetch_count
        if fetch_count != self._covered_fetch_count:
            await self._wait_until_complete()
            self._covered_fetch_count = fetch_count
        row_keys = call_for_each_row(self._on, records.keys, records.values)
        rows = await self._query.get_each(row_keys)
        if not self._are_keys_checked:
            await self._check_keys(row_keys, rows)
        return rows

    async def _check_keys(self, row_keys: list[Any], rows: list[Any]) -> None:
        """Warn if no row was found, and the keys of `on` have another form than a key of the table."""
        if any(row is not None for row in rows):
            self._are_keys_checked = True
            return
        if all(key is None for key in row_keys):
            return
        location = await self._stores.find(self._table.store)
        for task in location.tasks:
            store_key = task.store(self._table.store)
            sample = await self._stores.call(store_key, "HRANDFIELD", store_key, 1, "WITHVALUES")
            if sample:
                check = KeyFormCheck(self._join, location.key)
                check.note("on", row_keys)
                check.note("table", [location.key.decode(sample[0])])
                self._are_keys_checked = True
                return

    async def _wait_until_complete(self) -> None:
        """Wait until the table's tasks have processed all that its topic has now. Logs a warning every `WARN_S`."""
        tasks = (await self._stores.find(self._table.store)).tasks
        awaited_ends = dict.fromkeys(range(len(tasks)), math.inf)
        key = TroubleKey(Owner(self._task.application_id), "global table", (self._join, self._task.partition))
        delay_s = POLL_MIN_S
        try:
            while awaited_ends := await self._find_unreached(tasks, awaited_ends):
                if not self._held_partitions.isdisjoint(awaited_ends):
                    self._task.troubles.end(key)  # the table's task reports why
                    await self._wait_while_held(tasks, awaited_ends)
                    continue
                self._note_wait(key, len(awaited_ends), len(tasks))
                await asyncio.sleep(delay_s)
                delay_s = min(2 * delay_s, POLL_MAX_S)
        finally:
            self._task.troubles.end(key)

    async def _wait_while_held(self, tasks: list[TaskKeys], ends: dict[int, float]) -> None:
        """Hold this task, too, for as long as a failure holds a task of the table before one of these `ends`."""
        holds = self._task.holds
        with holds.awaiting_table():
            await holds.announce()
            while not self._held_partitions.isdisjoint(ends):
                await asyncio.sleep(HELD_POLL_S)
                ends = await self._find_unreached(tasks, ends)

    def _note_wait(self, key: TroubleKey, awaited_count: int, partition_count: int) -> None:
        topic = self._table.topic
        progress = f"{awaited_count} of its {partition_count} partitions are not processed yet"
        self._task.troubles.note(
            key,
            "stopped",
            Line(log, logging.WARNING, "A join waits for the global table %s: %s.", topic, progress),
            reason=f"a join waits for the global table {topic}: {progress}",
            remedy="It continues when the table has caught up. If that does not happen, look at the table's tasks.",
            count=0,
            remind_s=WARN_S,
            quiet_s=WARN_S,
        )

    async def _find_unreached(self, tasks: list[TaskKeys], ends: dict[int, float]) -> dict[int, float]:
        """Return those `ends`, by partition, that the table has not reached, or whose log cannot be read now.

        Each is lowered to the end of its log, because a failover can lose records.
        """
        engine = self._stores.engine
        topic = await engine.topics.ensure(self._table.topic)
        all_bounds = await engine.log.bounds([(topic, partition) for partition in ends])
        changed = {}
        for (partition, end), bounds in zip(ends.items(), all_bounds, strict=True):
            if isinstance(bounds, KafkaError):
                changed[partition] = end
            elif bounds.last_stable_offset != self._task_offsets.get(partition):
                changed[partition] = min(end, bounds.last_stable_offset)
        await asyncio.gather(*(self._refresh_task(partition, tasks[partition]) for partition in changed))
        return {partition: end for partition, end in changed.items() if self._task_offsets[partition] < end}

    async def _refresh_task(self, partition: int, task: TaskKeys) -> None:
        """Note up to which offset a task of the table has committed, and whether a failure holds it."""
        task_hash = task.task
        offset_field = f"in {self._table.topic}"
        # The first argument of `call` only selects the Redis server. The command follows it.
        offset, *values = await self._stores.call(task_hash, "HMGET", task_hash, offset_field, *STANDSTILL_FIELDS)
        self._task_offsets[partition] = int(offset or 0)
        if is_marked(dict(zip(STANDSTILL_FIELDS, values, strict=True)), "failed"):
            self._held_partitions.add(partition)
        else:
            self._held_partitions.discard(partition)
