"""Aggregates the rows of a table that is grouped by something else than its key.

A changed row is subtracted from the group that it was in, and added to the one that it is in now:

    u1 {city: Rome}          ──► Rome  +1
    u1 {city: Rome → Paris}  ──► Rome  -1, Paris +1

Each group may be in another partition, so changes pass through an internal topic, as pairs of new and old value.
"""

import struct
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.hidden_headers import ROW
from redbroker.client.values.serdes import Serde
from redbroker.features.streams.run.operator import Operator
from redbroker.features.streams.state.records import Records
from redbroker.features.streams.state.stores.store import TIME

if TYPE_CHECKING:
    from redbroker.features.streams.run.context import TaskContext


SIZE = struct.Struct(">i")


class Change(NamedTuple):
    """A change of one row of a group. None: the row is not in this group."""

    new: Any
    old: Any


def make_change_serde(value: Serde) -> Serde:
    """Return the serde for a `Change`: the new and the old value of a row.

    The encoding is the length of the new value (-1 for None), and the new value. If there is an old value, a zero byte
    and the old value follow. The zero byte distinguishes an empty old value from None.
    """

    def encode(change: Change) -> bytes:
        new = value.encode(change.new)
        old = value.encode(change.old)
        new_part = SIZE.pack(-1 if new is None else len(new)) + (new or b"")
        return new_part if old is None else new_part + b"\0" + old

    def decode(data: bytes | None) -> Change:
        assert data is not None
        [size] = SIZE.unpack_from(data)
        end = SIZE.size + max(size, 0)
        new = None if size < 0 else value.decode(data[SIZE.size : end])
        return Change(new, value.decode(data[end + 1 :]) if len(data) > end else None)

    return Serde(encode, decode)


def make_regrouper(group: Callable[[Any, Any], Any], rows: Serde | None) -> Callable[[Records], Records]:
    """Return a function that turns changes of a table into changes of groups, whose keys are `group(key, row)`.

    A row that moves to another group gives two changes: it leaves one group, and joins the other.
    Rows whose group is None are skipped.

    `rows` is the serde of the table's keys, or None. With it, each change gets a `ROW` header with the key of its row.
    """

    def regroup(records: Records) -> Records:
        assert records.old is not None
        keys: list[Any] = []
        changes: list[Change] = []
        indexes: list[int] = []
        for index, (key, new, old) in enumerate(zip(records.keys, records.values, records.old, strict=True)):
            old_group = None if old is None else group(key, old)
            new_group = None if new is None else group(key, new)
            if old_group is not None and old_group == new_group:
                keys.append(new_group)
                changes.append(Change(new, old))
                indexes.append(index)
                continue
            if old_group is not None:
                keys.append(old_group)
                changes.append(Change(None, old))
                indexes.append(index)
            if new_group is not None:
                keys.append(new_group)
                changes.append(Change(new, None))
                indexes.append(index)
        headers = records.headers
        if rows is not None:
            headers = [
                (*row_headers, (ROW, rows.encode(key))) for row_headers, key in zip(headers, records.keys, strict=True)
            ]
        return Records(
            keys,
            changes,
            [records.times_ms[index] for index in indexes],
            [headers[index] for index in indexes],
            [records.now_ms[index] for index in indexes],
        )

    return regroup


class TableAggregate(Operator):
    """Keeps one aggregate per group of rows.

    `add` and `subtract` get key, row and aggregate, and return the new aggregate; None deletes it.
    """

    def __init__(
        self,
        task: TaskContext,
        store: str,
        key: Serde,
        value: Serde,
        initial: Callable[[], Any],
        add: Callable[[Any, Any, Any], Any],
        subtract: Callable[[Any, Any, Any], Any],
    ) -> None:
        super().__init__()
        self._store = task.state.get_store(store)
        self._watchers = task.state.input_watchers[store]
        self._key = key
        self._value = value
        self._initial = initial
        self._add = add
        self._subtract = subtract

    async def process(self, records: Records) -> None:
        """Subtract the old row of each change from its group's aggregate, add the new row, and forward the changes."""
        store = self._store
        encode = self._value.encode
        decode = self._value.decode
        for watch in self._watchers:
            watch(records)
        fields: list[Any] = list(map(self._key.encode, records.keys))
        await store.load(fields)
        old_values: list[Any] = []
        new_values: list[Any] = []
        times_ms: list[int] = []
        for field, key, change, time_ms in zip(fields, records.keys, records.values, records.times_ms, strict=True):
            stored = store.get(field)
            old_aggregate = None
            aggregate = None
            if stored is not None:
                old_aggregate = decode(stored[TIME.size :])
                aggregate = decode(stored[TIME.size :])  # a second copy, which the functions may change
                time_ms = max(time_ms, TIME.unpack_from(stored)[0])
            if change.old is not None and aggregate is not None:
                aggregate = self._subtract(key, change.old, aggregate)
            if change.new is not None:
                aggregate = self._add(key, change.new, self._initial() if aggregate is None else aggregate)
            data = encode(aggregate)
            store.put(field, None if data is None else TIME.pack(time_ms) + data)
            old_values.append(old_aggregate)
            new_values.append(aggregate)
            times_ms.append(time_ms)
        await self.forward(Records(records.keys, new_values, times_ms, records.headers, records.now_ms, old=old_values))
