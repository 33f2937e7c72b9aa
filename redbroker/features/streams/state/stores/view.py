"""The current values of a table, for other operators of the same task.

A table that was filtered or mapped has no store: its values are computed from those of the table before it.
"""

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from redbroker.features.streams.state.stores.store import TIME, Store

if TYPE_CHECKING:
    from redbroker.client.values.serdes import Serde
    from redbroker.features.streams.state.records import Records
    from redbroker.features.streams.state.stores.horizon import Horizon


class TimedValue(NamedTuple):
    """A value, and its time in ms."""

    value: Any
    time_ms: int


class RowLookup(Protocol):
    """A table in which a stream looks up the rows for its records."""

    async def look_up(self, records: Records) -> list[Any]:
        """Return the row for each record; None if there is none.

        A versioned table returns the row of the record's time.
        """


class View(RowLookup, Protocol):
    """Reads a table. Call `load` once for the keys of a batch, then `get` for each of them."""

    horizon: Horizon | None = None
    """Set if it reads a store that keeps earlier rows for delayed records."""

    async def load(self, keys: Iterable[Any]) -> None:
        """Read the values of these keys from Redis, so that `get` can return them."""

    def get(self, key: Any) -> TimedValue | None:
        """Return the value and time of a loaded key; None if the table does not have it."""

    def get_source_bytes(self, key: Any) -> bytes | None:
        """Return the stored bytes from which the value of a loaded key is made; None unless one store has them."""
        return None

    def watch_versions(self, lookup: str, watch: Callable[[Records], None]) -> bool:
        """Call `watch` with the new versions of rows, for the lookup of this name. Return whether the table has any."""
        return False

    async def look_up_with_times(self, records: Records) -> list[TimedValue | None]:
        """Load the keys of these records, and return the value and time of the row for each; None if there is none."""
        await self.load([key for key in records.keys if key is not None])
        return [None if key is None else self.get(key) for key in records.keys]

    async def look_up(self, records: Records) -> list[Any]:
        """Return the value of the row for each record; None if there is none."""
        rows = await self.look_up_with_times(records)
        return [None if row is None else row.value for row in rows]

    async def find_late(self, records: Records) -> list[bool]:
        """Return for each record whether `look_up` cannot give it the row of its time, because that is replaced."""
        rows = await self.look_up_with_times(records)
        return [row is not None and row.time_ms > time_ms for row, time_ms in zip(rows, records.times_ms, strict=True)]

    def has_expired_between(self, key: Any, first_ms: int, last_ms: int) -> bool:
        """Return whether a loaded key has a row that is still stored, but has expired after `first_ms` by `last_ms`."""
        return False


class StoredView(View):
    """Reads a table that has a store.

    ttl_ms   `look_up` hides rows that have expired, because they are deleted only after a batch
    """

    def __init__(self, store: Store, key: Serde, value: Serde, ttl_ms: int | None = None) -> None:
        self._store = store
        self._encode = key.encode
        self._decode = value.decode
        self._ttl_ms = ttl_ms

    async def load(self, keys: Iterable[Any]) -> None:
        await self._store.load([field for field in map(self._encode, keys) if field is not None])

    def get(self, key: Any) -> TimedValue | None:
        """Return the decoded value and the time of a loaded key; None if the table does not have it."""
        field = self._encode(key)
        stored = None if field is None else self._store.get(field)
        if stored is None:
            return None
        [time_ms] = TIME.unpack_from(stored)
        return TimedValue(self._decode(stored[TIME.size :]), time_ms)

    def get_source_bytes(self, key: Any) -> bytes | None:
        """Return the encoded value of a loaded key, without its time; None if the table does not have it."""
        stored = self._store.get(self._encode(key) or b"")
        return stored and stored[TIME.size :]

    def has_expired_between(self, key: Any, first_ms: int, last_ms: int) -> bool:
        if self._ttl_ms is None or (field := self._encode(key)) is None:
            return False
        stored = self._store.get(field)
        return stored is not None and first_ms < TIME.unpack_from(stored)[0] + self._ttl_ms <= last_ms

    async def look_up(self, records: Records) -> list[Any]:
        """Return the decoded row for each record; None if it is missing, or has expired by the record's stream time."""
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


class MappedView(View):
    """A table whose values are computed from another one. `change` gets key and value; None means no value."""

    def __init__(self, view: View, change: Callable[[Any, Any], Any]) -> None:
        self._view = view
        self._change = change

    async def load(self, keys: Iterable[Any]) -> None:
        await self._view.load(keys)

    def get(self, key: Any) -> TimedValue | None:
        """Return the mapped value and the time of a loaded key; None if it has no row, or if that is mapped to None."""
        row = self._view.get(key)
        if row is None:
            return None
        value = self._change(key, row.value)
        return None if value is None else TimedValue(value, row.time_ms)

    def get_source_bytes(self, key: Any) -> bytes | None:
        return self._view.get_source_bytes(key)

    async def look_up(self, records: Records) -> list[Any]:
        """Return the mapped row for each record; None if there is none."""
        rows = await self._view.look_up(records)
        return [None if row is None else self._change(key, row) for key, row in zip(records.keys, rows, strict=True)]
