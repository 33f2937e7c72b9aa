"""Joins records with a versioned table after a grace, so that changes of the table can be late, too (KIP-923)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import orjson

from redbroker.streams.operators.table_lookup import TableLookup
from redbroker.streams.records import Records
from redbroker.streams.stores.store import TIME

if TYPE_CHECKING:
    from redbroker.streams.context import TaskContext
    from redbroker.streams.joins import Joiner
    from redbroker.streams.records import Headers, Row
    from redbroker.streams.stores.view import Rows
    from redbroker.streams.values.serdes import Serde


DUE_MAX = 1_000
NUMBER = b"number"
"""The field with the number of the last record that waits. Other fields are longer."""


class DelayedLookup(TableLookup):
    """Records wait in a store until the stream time is their time and `grace_ms`. Later ones are joined at once."""

    def __init__(
        self,
        task: TaskContext,
        name: str,
        rows: Rows,
        joiner: Joiner,
        *,
        left: bool,
        serdes: tuple[Serde, Serde],
        grace_ms: int,
    ) -> None:
        super().__init__(task, name, rows, joiner, left=left, needs_key=not left)
        self._time = task.time
        self._store = task.store(name)
        self._timers = task.timers(name)
        self._key, self._value = serdes
        self._grace_ms = grace_ms
        self.delay_ms = grace_ms

    async def process(self, records: Records) -> None:
        await self._store.load([NUMBER])
        ready: list[Row] = []
        for row in zip(*records[:-1], strict=True):
            key, value, time_ms, headers, now_ms = row
            if key is None or value is None or time_ms + self._grace_ms < now_ms:
                ready.append(row)
                continue
            self._keep(key, value, time_ms, headers)
            due_ms = self._time.due_at(now_ms)
            while self._timers.next_ms <= due_ms and await self._take(due_ms, ready):
                pass
        await super().process(Records.of(ready))

    @property
    def next_ms(self) -> float:
        """When the next record has waited long enough."""
        return self._timers.next_ms

    async def advance(self, now_ms: int) -> bool:
        """Join what has waited long enough, in the order of time, then key."""
        ready: list[Row] = []
        more = await self._take(now_ms, ready)
        await super().process(Records.of(ready))
        return more

    def _keep(self, key: Any, value: Any, time_ms: int, headers: Headers) -> None:
        number = int(self._store.get(NUMBER) or 0) + 1
        self._store.put(NUMBER, b"%d" % number)
        field = TIME.pack(time_ms) + (self._key.encode(key) or b"") + TIME.pack(number)
        names = orjson.dumps([(name, None if data is None else data.hex()) for name, data in headers])
        self._store.put(field, TIME.pack(len(names)) + names + (self._value.encode(value) or b""))
        self._timers.put(field, time_ms + self._grace_ms)

    async def _take(self, now_ms: int, ready: list[Row]) -> bool:
        """Add records that have waited long enough. False if there were none."""
        due = [field for _, field in await self._timers.due(now_ms, DUE_MAX)]
        await self._store.load(due)
        for field in due:
            stored = self._store.get(field) or b""
            end = TIME.size + TIME.unpack_from(stored)[0]
            names = orjson.loads(stored[TIME.size : end])
            headers = tuple((name, None if data is None else bytes.fromhex(data)) for name, data in names)
            key = self._key.decode(field[TIME.size : -TIME.size])
            value = self._value.decode(stored[end:])
            time_ms = TIME.unpack_from(field)[0]
            ready.append((key, value, time_ms, headers, time_ms))
            self._store.put(field, None)
        return bool(due)
