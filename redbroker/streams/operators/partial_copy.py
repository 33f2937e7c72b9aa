"""A copy that is added to a table with rows. It gets all later changes, and fetches each older row at its first use.

    orders ─► table ─► copy topic ─► stored copy ─► join
                ▲                                    │ a key that the copy does not know
                └────────────────────────────────────┘

A fetched row is stored, so the next change of its key has it as the previous value. The table can be ahead of the copy,
so a fetched row can be too new. The changes that were on their way still follow, and the copy ends with the same row.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from redbroker.streams.operators.table_source import TableSource
from redbroker.streams.stores.store import TIME
from redbroker.streams.stores.view import View

if TYPE_CHECKING:
    from redbroker.streams.context import TaskContext
    from redbroker.streams.records import Records
    from redbroker.streams.stores.store import Store
    from redbroker.streams.stores.view import TimedValue
    from redbroker.streams.values.serdes import Serde

ABSENT = b"1"


class PartialCopy(TableSource):
    """Stores the changes of a table, and notes the deleted keys, so that their rows are not fetched."""

    def __init__(self, task: TaskContext, store: str, key: Serde, value: Serde, with_old: bool) -> None:
        super().__init__(task, store, key, value, with_old)
        self._absent_keys = task.state.get_absent_keys(store)

    async def process(self, records: Records) -> None:
        """Note which keys have no row any more, then store and forward the changes."""
        for key, value in zip(records.keys, records.values, strict=True):
            field = self._key.encode(key)
            if field is not None:
                self._absent_keys.put(field, ABSENT if value is None else None)
        await super().process(records)


class FetchingView(View):
    """Reads a partial copy with `view`, after it has fetched the rows of the keys that the copy does not know.

    open_original   returns a new view of the table itself, which has nothing in memory yet
    """

    def __init__(
        self, task: TaskContext, store: str, key: Serde, value: Serde, view: View, open_original: Callable[[], View]
    ) -> None:
        self._rows: Store = task.state.get_store(store)
        self._absent_keys = task.state.get_absent_keys(store)
        self._key = key
        self._value = value
        self._view = view
        self._open_original = open_original
        self.horizon = view.horizon

    async def load(self, keys: Iterable[Any]) -> None:
        """Load the rows of these keys for a join of tables. A missing row stays missing until a change brings it."""
        keys = list(keys)
        for field in await self._fetch(keys):
            self._absent_keys.put(field, ABSENT)
        await self._view.load(keys)

    def get(self, key: Any) -> TimedValue | None:
        return self._view.get(key)

    def get_source_bytes(self, key: Any) -> bytes | None:
        return self._view.get_source_bytes(key)

    async def look_up(self, records: Records) -> list[Any]:
        """Return the row for each record of a stream. Missing keys are not noted, because they may never recur."""
        await self._fetch(records.keys)
        return await self._view.look_up(records)

    async def find_late(self, records: Records) -> list[bool]:
        await self._fetch(records.keys)
        return await self._view.find_late(records)

    async def _fetch(self, keys: Iterable[Any]) -> list[bytes]:
        """Store the table's rows for the keys that the copy does not know. Return the fields that it lacks, too."""
        keys_by_field = {field: key for key in keys if (field := self._key.encode(key)) is not None}
        await self._rows.load(keys_by_field)
        missing_fields = [field for field in keys_by_field if self._rows.get(field) is None]
        await self._absent_keys.load(missing_fields)
        unknown_keys = {field: keys_by_field[field] for field in missing_fields if not self._absent_keys.get(field)}
        if not unknown_keys:
            return []
        original = self._open_original()
        await original.load(unknown_keys.values())
        absent_fields = []
        for field, key in unknown_keys.items():
            row = original.get(key)
            if row is None:
                absent_fields.append(field)
            else:
                self._rows.put(field, TIME.pack(row.time_ms) + (self._value.encode(row.value) or b""))
        return absent_fields
