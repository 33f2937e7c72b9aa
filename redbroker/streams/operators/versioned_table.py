"""A table that also knows earlier values, as in Kafka Streams (KIP-889). So late records get the row of their time.

store:<NAME>           u1 → the latest value
store:<NAME>-history   u1 → its versions: 12:00 Rome, 12:30 deleted, 12:40 Oslo
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from redbroker.streams.operator import Operator
from redbroker.streams.operators.late import count_late
from redbroker.streams.records import Records
from redbroker.streams.stores.store import TIME
from redbroker.streams.stores.view import StoredView

if TYPE_CHECKING:
    from redbroker.streams.context import TaskContext
    from redbroker.streams.values.serdes import Serde


DUE_MAX = 1_000


class VersionedTable(Operator):
    """Stores each record as a version of its row. Only changes of the latest value are forwarded."""

    def __init__(self, task: TaskContext, store: str, key: Serde, value: Serde, kept_ms: int) -> None:
        super().__init__()
        self._task = task
        self._counts = task.counts
        self._name = store
        self._kept_ms = kept_ms
        self._store = task.store(store)
        self._deleted = task.timers(store)
        self._key = key
        self._value = value
        self._history = task.history(store, kept_ms)

    async def process(self, records: Records) -> None:
        records = self._counts.usable(self._name, records)
        fields: list[Any] = list(map(self._key.encode, records.keys))
        await self._store.load(fields)
        await self._history.load(fields, records.times_ms)
        wanted = []
        old = []
        had_parts = self._history.has_parts
        for field, value, time_ms, now_ms in zip(fields, records.values, records.times_ms, records.now_ms, strict=True):
            data = self._value.encode(value)
            is_latest = self._history.add(field, time_ms, data, now_ms)
            wanted.append(is_latest)
            if not is_latest:
                continue
            before = self._store.get(field)
            old.append(before and self._value.decode(before[TIME.size :]))
            self._store.put(field, None if data is None else TIME.pack(time_ms) + data)
            self._deleted.put(field, time_ms + self._kept_ms if data is None else None)
        await self._save(had_parts)
        count_late(self._task, self._name, records, [each is None for each in wanted])
        await self.forward(records.where(wanted)._replace(old=old))

    @property
    def next_ms(self) -> float:
        """When the history of the next deleted row can go."""
        return self._deleted.next_ms

    async def advance(self, now_ms: int) -> bool:
        """Forget rows that are deleted for so long that no record can ask for them."""
        due = [field for _, field in await self._deleted.due(now_ms, DUE_MAX)]
        await self._history.load(due, [now_ms] * len(due))
        had_parts = self._history.has_parts
        for field in due:
            await self._history.forget_deleted(field)
        await self._save(had_parts)
        return bool(due)

    async def _save(self, had_parts: bool) -> None:
        await self._history.save()
        if self._history.has_parts != had_parts:
            self._deleted.bar(not had_parts)


class VersionedView(StoredView):
    """Reads a versioned table."""

    def __init__(self, task: TaskContext, store: str, key: Serde, value: Serde, kept_ms: int) -> None:
        super().__init__(task.store(store), key, value)
        self._history = task.history(store, kept_ms)

    async def get_many(self, records: Records) -> list[Any]:
        fields = list(map(self._encode, records.keys))
        await self._store.load([field for field in fields if field is not None])
        await self._history.load(fields, records.times_ms)
        return [
            None if field is None else self._decode(self._at(field, time_ms))
            for field, time_ms in zip(fields, records.times_ms, strict=True)
        ]

    def _at(self, field: bytes, time_ms: int) -> bytes | None:
        """The value at a time. Most records need the latest one, which is quicker to find."""
        latest = self._store.get(field)
        if latest is not None and TIME.unpack_from(latest)[0] <= time_ms:
            return latest[TIME.size :]
        return self._history.at(field, time_ms)
