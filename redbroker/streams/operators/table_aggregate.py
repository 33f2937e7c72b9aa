"""Aggregates the rows of a table that is grouped by something else than its key.

A changed row is subtracted from the group that it was in, and added to the one that it is in now:

    u1 {city: Rome}          ──► Rome  +1
    u1 {city: Rome → Paris}  ──► Rome  -1, Paris +1

Each group may be in another partition, so changes pass through an internal topic, as pairs of new and old value.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.streams.marks import ROW
from redbroker.streams.operator import Operator
from redbroker.streams.records import Records
from redbroker.streams.stores.store import TIME
from redbroker.streams.values.serdes import Serde

if TYPE_CHECKING:
    from redbroker.streams.context import TaskContext


SIZE = struct.Struct(">i")


class Change(NamedTuple):
    """A change of one row of a group. None: the row is not in this group."""

    new: Any
    old: Any


def change_serde(value: Serde) -> Serde:
    """Encodes changes: the size of the new value or -1, the new value, and the old one if there is one."""

    def encode(change: Change) -> bytes:
        new = value.encode(change.new)
        old = value.encode(change.old)
        head = SIZE.pack(-1 if new is None else len(new)) + (new or b"")
        return head if old is None else head + b"\0" + old

    def decode(data: bytes | None) -> Change:
        assert data is not None
        [size] = SIZE.unpack_from(data)
        end = SIZE.size + max(size, 0)
        new = None if size < 0 else value.decode(data[SIZE.size : end])
        return Change(new, value.decode(data[end + 1 :]) if len(data) > end else None)

    return Serde(encode, decode)


def by_group(group: Callable[[Any, Any], Any], rows: Serde | None) -> Callable[[Records], Records]:
    """A function that makes changes of groups from those of a table. Rows whose group is None are skipped.

    rows   encodes the keys of the table, if each change must name its row
    """

    def regroup(records: Records) -> Records:
        assert records.old is not None
        keys: list[Any] = []
        changes: list[Change] = []
        places: list[int] = []
        for place, (key, new, old) in enumerate(zip(records.keys, records.values, records.old, strict=True)):
            before = None if old is None else group(key, old)
            after = None if new is None else group(key, new)
            if before is not None and before == after:
                keys.append(after)
                changes.append(Change(new, old))
                places.append(place)
                continue
            if before is not None:
                keys.append(before)
                changes.append(Change(None, old))
                places.append(place)
            if after is not None:
                keys.append(after)
                changes.append(Change(new, None))
                places.append(place)
        headers = records.headers
        if rows is not None:
            headers = [(*own, (ROW, rows.encode(key))) for own, key in zip(headers, records.keys, strict=True)]
        return Records(
            keys,
            changes,
            [records.times_ms[place] for place in places],
            [headers[place] for place in places],
            [records.now_ms[place] for place in places],
        )

    return regroup


class TableAggregate(Operator):
    """`add` and `subtract` get key, value and aggregate, and return the new aggregate; None deletes it."""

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
        self._store = task.store(store)
        self._key = key
        self._value = value
        self._initial = initial
        self._add = add
        self._subtract = subtract

    async def process(self, records: Records) -> None:
        store = self._store
        encode = self._value.encode
        decode = self._value.decode
        fields: list[Any] = list(map(self._key.encode, records.keys))
        await store.load(fields)
        old: list[Any] = []
        new: list[Any] = []
        times_ms: list[int] = []
        for field, key, change, time_ms in zip(fields, records.keys, records.values, records.times_ms, strict=True):
            stored = store.get(field)
            before = None
            after = None
            if stored is not None:
                before = decode(stored[TIME.size :])
                after = decode(stored[TIME.size :])
                time_ms = max(time_ms, TIME.unpack_from(stored)[0])
            if change.old is not None and after is not None:
                after = self._subtract(key, change.old, after)
            if change.new is not None:
                after = self._add(key, change.new, self._initial() if after is None else after)
            data = encode(after)
            store.put(field, None if data is None else TIME.pack(time_ms) + data)
            old.append(before)
            new.append(after)
            times_ms.append(time_ms)
        await self.forward(Records(records.keys, new, times_ms, records.headers, records.now_ms, old))
