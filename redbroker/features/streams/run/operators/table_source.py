"""Turns records into a table: stores the latest value of each key, and forwards the change."""

from typing import TYPE_CHECKING, Any

from redbroker.features.streams.run.operator import Operator
from redbroker.features.streams.state.records import Records
from redbroker.features.streams.state.stores.store import TIME

if TYPE_CHECKING:
    from redbroker.client.values.serdes import Serde
    from redbroker.features.streams.run.context import TaskContext


class TableSource(Operator):
    """Stores the latest value of each key. It receives records, or the changes of a table that has no store.

    The last record of a key counts, whatever its timestamp, as in Kafka. Records without a key are skipped. The
    previous value of a key is read and forwarded only if `with_old` is set.
    """

    def __init__(self, task: TaskContext, store: str, key: Serde, value: Serde, with_old: bool) -> None:
        super().__init__()
        self._with_old = with_old
        self._counts = task.counts
        self._name = store
        self._store = task.state.get_store(store)
        self._watchers = task.state.input_watchers[store]
        self._key = key
        self._value = value

    async def process(self, records: Records) -> None:
        """Store each record as the row of its key, and forward it, with the previous value if that is needed."""
        records = self._counts.skip_incomplete(self._name, records)
        for watch in self._watchers:
            watch(records)
        fields: list[Any] = list(map(self._key.encode, records.keys))
        values = map(self._value.encode, records.values)
        rows = [
            None if data is None else TIME.pack(time_ms) + data
            for data, time_ms in zip(values, records.times_ms, strict=True)
        ]
        put = self._store.put
        if records.old is None and self._with_old:
            old_rows = await self._swap_rows(fields, rows)
            records = records._replace(old=[row and self._value.decode(row[TIME.size :]) for row in old_rows])
        else:
            for field, row in zip(fields, rows, strict=True):
                put(field, row)
        await self.forward(records)

    async def _swap_rows(self, fields: list[bytes], rows: list[bytes | None]) -> list[bytes | None]:
        """Store encoded rows in order, and return the row that each of them has replaced."""
        store = self._store
        await store.load(fields)
        old_rows = []
        for field, row in zip(fields, rows, strict=True):
            old_rows.append(store.get(field))
            store.put(field, row)
        return old_rows
