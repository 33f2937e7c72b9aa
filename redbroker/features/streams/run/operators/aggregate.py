"""Aggregates the records of each key, without windows. Each record changes the table."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from redbroker.features.streams.run.functions import IMMUTABLE_TYPES
from redbroker.features.streams.run.operator import Operator
from redbroker.features.streams.state.records import Records
from redbroker.features.streams.state.stores.store import TIME

if TYPE_CHECKING:
    from redbroker.client.values.serdes import Serde
    from redbroker.features.streams.run.context import TaskContext


class Aggregate(Operator):
    """Keeps one aggregate per key. `update(key, value, aggregate)` returns the new one; None deletes it.

    Records without a key or value are skipped. An aggregate is stored after the time of its latest record. The
    aggregate is decoded again for each record, so `update` may change its argument without changing earlier results.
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
        self._store = task.state.get_store(store)
        self._watchers = task.state.input_watchers[store]
        self._key = key
        self._value = value
        self._initial = initial
        self._update = update
        self._counts = task.counts
        self._name = store

    async def process(self, records: Records) -> None:
        """Update the stored aggregate of each record's key, and forward the changes with their previous values."""
        records = self._counts.skip_incomplete(self._name, records, needs_value=True)
        store = self._store
        update = self._update
        encode, decode = self._value
        for watch in self._watchers:
            watch(records)
        fields: list[Any] = self._key.encode_all(records.keys)
        await store.load(fields)
        old_values = []
        new_values = []
        times_ms = []
        for field, key, value, time_ms in zip(fields, records.keys, records.values, records.times_ms, strict=True):
            stored = store.get(field)
            if stored is None:
                old_aggregate = None
                new_aggregate = update(key, value, self._initial())
            else:
                old_aggregate = decode(stored[TIME.size :])
                # `update` may change its argument, so it gets a copy, unless the value cannot be changed.
                argument = old_aggregate if type(old_aggregate) in IMMUTABLE_TYPES else decode(stored[TIME.size :])
                new_aggregate = update(key, value, argument)
                [stored_ms] = TIME.unpack_from(stored)
                if stored_ms > time_ms:  # this runs for each record, and `max` takes longer
                    time_ms = stored_ms
            data = encode(new_aggregate)
            store.put(field, None if data is None else TIME.pack(time_ms) + data)
            old_values.append(old_aggregate)
            new_values.append(new_aggregate)
            times_ms.append(time_ms)
        await self.forward(Records(records.keys, new_values, times_ms, records.headers, records.now_ms, old=old_values))
