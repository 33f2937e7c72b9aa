"""The current values of a table, for other operators of the same task.

A table that was filtered or mapped has no store: its values are computed from those of the table before it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from redbroker.streams.stores.store import TIME, Store

if TYPE_CHECKING:
    from redbroker.streams.records import Records
    from redbroker.streams.values.serdes import Serde


class Valued(NamedTuple):
    """A value, and its time in ms."""

    value: Any
    time_ms: int


class Rows(Protocol):
    """What streams join."""

    async def get_many(self, records: Records) -> list[Any]:
        """The row of each record; None if there is none. Versioned tables return it as it was at the record's time."""


class View(Rows, Protocol):
    """Reads a table. Call `load` once for the keys of a batch, then `get` for each of them."""

    async def load(self, keys: Iterable[Any]) -> None:
        """Read the values of some keys."""

    def get(self, key: Any) -> Valued | None:
        """The value of a key; None if the table does not have it."""

    def data(self, key: Any) -> bytes | None:
        """The bytes from which the value of a key is made, if one store has them."""
        return None

    async def rows(self, records: Records) -> list[Valued | None]:
        """`load` and `get` for the key of each record."""
        await self.load([key for key in records.keys if key is not None])
        return [None if key is None else self.get(key) for key in records.keys]

    async def get_many(self, records: Records) -> list[Any]:
        return [None if each is None else each.value for each in await self.rows(records)]


class StoredView(View):
    """A table with a store.

    ttl_ms   `get_many` hides rows that have expired. They are deleted only after a batch
    """

    def __init__(self, store: Store, key: Serde, value: Serde, ttl_ms: int | None = None) -> None:
        self._store = store
        self._encode = key.encode
        self._decode = value.decode
        self._ttl_ms = ttl_ms

    async def load(self, keys: Iterable[Any]) -> None:
        await self._store.load([field for field in map(self._encode, keys) if field is not None])

    def get(self, key: Any) -> Valued | None:
        field = self._encode(key)
        stored = None if field is None else self._store.get(field)
        return None if stored is None else Valued(self._decode(stored[TIME.size :]), *TIME.unpack_from(stored))

    def data(self, key: Any) -> bytes | None:
        stored = self._store.get(self._encode(key) or b"")
        return stored and stored[TIME.size :]

    async def get_many(self, records: Records) -> list[Any]:
        fields = list(map(self._encode, records.keys))
        await self._store.load([field for field in fields if field is not None])
        get = self._store.get
        decode = self._decode
        ttl_ms = self._ttl_ms
        rows = [None if field is None else get(field) for field in fields]
        if ttl_ms is not None:
            rows = [
                None if row is None or TIME.unpack_from(row)[0] + ttl_ms <= now_ms else row
                for row, now_ms in zip(rows, records.now_ms, strict=True)
            ]
        return [None if row is None else decode(row[TIME.size :]) for row in rows]


class ChangedView(View):
    """A table whose values are computed from another one. `change` gets key and value; None means no value."""

    def __init__(self, view: View, change: Callable[[Any, Any], Any]) -> None:
        self._view = view
        self._change = change

    async def load(self, keys: Iterable[Any]) -> None:
        await self._view.load(keys)

    def get(self, key: Any) -> Valued | None:
        found = self._view.get(key)
        value = None if found is None else self._change(key, found.value)
        return None if found is None or value is None else Valued(value, found.time_ms)

    def data(self, key: Any) -> bytes | None:
        return self._view.data(key)

    async def get_many(self, records: Records) -> list[Any]:
        found = zip(records.keys, await self._view.get_many(records), strict=True)
        return [None if value is None else self._change(key, value) for key, value in found]
