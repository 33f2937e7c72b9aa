"""Aggregates the records of each key, without windows. Each record changes the table."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from redbroker.streams.functions import CONSTANT
from redbroker.streams.operator import Operator
from redbroker.streams.records import Records
from redbroker.streams.stores.store import TIME

if TYPE_CHECKING:
    from redbroker.streams.context import TaskContext
    from redbroker.streams.values.serdes import Serde


class Aggregate(Operator):
    """`update(key, value, aggregate)` returns the new aggregate; None deletes it.

    Records without a key or value are skipped. The time of an aggregate is that of its latest record. It is decoded for
    each record, so `update` may change it, and earlier results stay what they were.
    """

    def __init__(
        self,
        task: TaskContext,
        store: str,
        key: Serde,
        value: Serde,
        initial: Callable[[], Any],
        update: Callable[[Any, Any, Any], Any],
    ) -> None:
        super().__init__()
        self._store = task.store(store)
        self._key = key
        self._value = value
        self._initial = initial
        self._update = update
        self._counts = task.counts
        self._name = store

    async def process(self, records: Records) -> None:
        records = self._counts.usable(self._name, records, values=True)
        store = self._store
        update = self._update
        encode, decode = self._value
        fields: list[Any] = list(map(self._key.encode, records.keys))
        await store.load(fields)
        old = []
        new = []
        times_ms = []
        for field, key, value, time_ms in zip(fields, records.keys, records.values, records.times_ms, strict=True):
            stored = store.get(field)
            if stored is None:
                before = None
                after = update(key, value, self._initial())
            else:
                before = decode(stored[TIME.size :])
                after = update(key, value, before if type(before) in CONSTANT else decode(stored[TIME.size :]))
                time_ms = max(time_ms, TIME.unpack_from(stored)[0])
            data = encode(after)
            store.put(field, None if data is None else TIME.pack(time_ms) + data)
            old.append(before)
            new.append(after)
            times_ms.append(time_ms)
        await self.forward(Records(records.keys, new, times_ms, records.headers, records.now_ms, old))
