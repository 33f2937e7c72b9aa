"""A copy that is added to a table with rows. It gets all later changes, and fetches each older row at its first use.

    orders ─► table ─► initial rows ─► copy topic ─► stored copy ─► join
                ▲           ▲                            │ a key that the copy does not know
                └───────────┴────────────────────────────┘

The copy fetches the *initial* row of a key: the one before the first change that was sent to it. The table can be ahead
of the copy, so its task keeps that row when it sends this change. A key without changes still has it in the table.

So the copy has the rows and the previous values that a complete copy would have at the same record.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from redbroker.features.streams.run.operators.copy_sink import CopySink
from redbroker.features.streams.run.operators.table_source import TableSource
from redbroker.features.streams.state.stores.store import TIME
from redbroker.features.streams.state.stores.view import View

if TYPE_CHECKING:
    from redbroker.client.values.serdes import Serde
    from redbroker.features.streams.run.context import TaskContext
    from redbroker.features.streams.state.records import Records
    from redbroker.features.streams.state.stores.view import TimedValue

ABSENT = b"1"
"""Stands for a key without a row. A stored row is longer, because it begins with its time."""


@dataclass
class CopiedTable:
    """The table of a partial copy.

    copy        the name of the copy's store
    open_task   returns a new context for what the task of the table has committed
    make_view   creates the view of the table in such a context
    """

    copy: str
    key: Serde
    value: Serde
    open_task: Callable[[], TaskContext]
    make_view: Callable[[TaskContext], View]

    def encode_keys(self, keys: Iterable[Any]) -> dict[bytes, Any]:
        """Return the keys by their fields, without those that are None."""
        return {field: key for key in keys if (field := self.key.encode(key)) is not None}

    async def read_initial_rows(self, keys_by_field: dict[bytes, Any]) -> dict[bytes, bytes]:
        """Return the initial row of each key as it is stored, or `ABSENT`."""
        if not keys_by_field:
            return {}
        task = self.open_task()
        view = self.make_view(task)
        kept_rows = task.state.get_initial_rows(self.copy)
        # The table is read first. If it has a changed row already, the same commit has kept the initial one.
        await view.load(keys_by_field.values())
        await kept_rows.load(keys_by_field)
        return {field: kept_rows.get(field) or self._encode_row(view.get(key)) for field, key in keys_by_field.items()}

    def _encode_row(self, row: TimedValue | None) -> bytes:
        if row is None:
            return ABSENT
        return TIME.pack(row.time_ms) + (self.value.encode(row.value) or b"")


class PartialCopySink(CopySink):
    """Sends the changes of a table to a partial copy, and keeps the row that the first change of each key replaces."""

    def __init__(self, task: TaskContext, topic: str, table: CopiedTable) -> None:
        super().__init__(task, topic, table.key, table.value)
        self._table = table
        self._initial_rows = task.state.get_initial_rows(table.copy)

    async def process(self, records: Records) -> None:
        """Keep the initial rows, then send the changes. A first change is not committed yet, so Redis has its row."""
        keys_by_field = self._table.encode_keys(records.keys)
        await self._initial_rows.load(keys_by_field)
        new_keys = {field: key for field, key in keys_by_field.items() if self._initial_rows.get(field) is None}
        rows = await self._table.read_initial_rows(new_keys)
        for field, row in rows.items():
            self._initial_rows.put(field, row)
        await super().process(records)


class PartialCopy(TableSource):
    """Stores the changes of a table, after it has fetched the rows that they replace."""

    def __init__(self, task: TaskContext, table: CopiedTable, with_old: bool) -> None:
        super().__init__(task, table.copy, table.key, table.value, with_old)
        self._task = task
        self._table = table
        self._absent_keys = task.state.get_absent_keys(table.copy)

    async def process(self, records: Records) -> None:
        """Store and forward the changes. Note the deleted keys, so that their rows are not fetched again."""
        reads = self._task.reads
        written = reads.written
        reads.written = None  # a fetched row is no change, so `Replacing` must not see its write
        await _fetch_unknown_rows(self._task, self._table, records.keys)
        reads.written = written
        for key, value in zip(records.keys, records.values, strict=True):
            field = self._key.encode(key)
            if field is not None:
                self._absent_keys.put(field, ABSENT if value is None else None)
        await super().process(records)


class FetchingView(View):
    """Reads a partial copy with `view`, after it has fetched the rows of the keys that the copy does not know."""

    def __init__(self, task: TaskContext, table: CopiedTable, view: View) -> None:
        self._task = task
        self._table = table
        self._absent_keys = task.state.get_absent_keys(table.copy)
        self._view = view
        self.horizon = view.horizon

    async def load(self, keys: Iterable[Any]) -> None:
        """Load the rows of these keys for a join of tables. A missing row stays missing until a change brings it."""
        keys = list(keys)
        for field in await _fetch_unknown_rows(self._task, self._table, keys):
            self._absent_keys.put(field, ABSENT)
        await self._view.load(keys)

    def get(self, key: Any) -> TimedValue | None:
        return self._view.get(key)

    def get_source_bytes(self, key: Any) -> bytes | None:
        return self._view.get_source_bytes(key)

    async def look_up(self, records: Records) -> list[Any]:
        """Return the row for each record of a stream. Missing keys are not noted, because they may never recur."""
        await _fetch_unknown_rows(self._task, self._table, records.keys)
        return await self._view.look_up(records)

    async def find_late(self, records: Records) -> list[bool]:
        await _fetch_unknown_rows(self._task, self._table, records.keys)
        return await self._view.find_late(records)


async def _fetch_unknown_rows(task: TaskContext, table: CopiedTable, keys: Iterable[Any]) -> list[bytes]:
    """Store the initial rows of the keys that the task's copy does not know. Return the fields that have none."""
    rows = task.state.get_store(table.copy)
    absent_keys = task.state.get_absent_keys(table.copy)
    keys_by_field = table.encode_keys(keys)
    await rows.load(keys_by_field)
    missing_fields = [field for field in keys_by_field if rows.get(field) is None]
    await absent_keys.load(missing_fields)
    unknown_keys = {field: keys_by_field[field] for field in missing_fields if not absent_keys.get(field)}
    initial_rows = await table.read_initial_rows(unknown_keys)
    absent_fields = []
    for field, row in initial_rows.items():
        if row == ABSENT:
            absent_fields.append(field)
        else:
            rows.put(field, row)
    return absent_fields
