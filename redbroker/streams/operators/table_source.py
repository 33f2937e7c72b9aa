"""Turns records into a table: stores the latest value of each key, and forwards the change."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from redbroker.streams.operator import Operator
from redbroker.streams.records import Records
from redbroker.streams.stores.store import TIME

if TYPE_CHECKING:
    from redbroker.streams.context import TaskContext
    from redbroker.streams.values.serdes import Serde


class TableSource(Operator):
    """Receives records, or the changes of a table that has no store.

    The last record of a key counts, whatever its timestamp, as in Kafka. Records without a key are skipped. Without
    `with_old`, the values before are not read.
    """

    def __init__(self, task: TaskContext, store: str, key: Serde, value: Serde, with_old: bool) -> None:
        super().__init__()
        self._with_old = with_old
        self._counts = task.counts
        self._name = store
        self._store = task.store(store)
        self._key = key
        self._value = value

    async def process(self, records: Records) -> None:
        records = self._counts.usable(self._name, records)
        fields: list[Any] = list(map(self._key.encode, records.keys))
        values = map(self._value.encode, records.values)
        rows = [
            None if data is None else TIME.pack(time_ms) + data
            for data, time_ms in zip(values, records.times_ms, strict=True)
        ]
        put = self._store.put
        if records.old is None and self._with_old:
            old = await self._replace(fields, rows)
            records = records._replace(old=[each and self._value.decode(each[TIME.size :]) for each in old])
        else:
            for field, row in zip(fields, rows, strict=True):
                put(field, row)
        await self.forward(records)

    async def _replace(self, fields: list[bytes], rows: list[bytes | None]) -> list[bytes | None]:
        """Store rows, and return those before."""
        store = self._store
        await store.load(fields)
        old = []
        for field, row in zip(fields, rows, strict=True):
            old.append(store.get(field))
            store.put(field, row)
        return old
