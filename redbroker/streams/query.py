"""Reads the stores of a stream application from any process. Nothing is asked of the process that owns a task.

spend = app.query("spend")
await spend.get("u42")
async for key, total in spend.items(): ...

Redis has only committed state, so a query never sees half a batch, also while another process takes over a task.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from redbroker.base.errors import ErrorCode, KafkaError, did_you_mean, known_later
from redbroker.base.types import split_into_chunks
from redbroker.engine.keys import TaskKeys
from redbroker.engine.streams.applications import Applications
from redbroker.streams.description import PRIVATE, Application, read_application
from redbroker.streams.stores.key_window import read_windows
from redbroker.streams.stores.store import TIME
from redbroker.streams.values.own_types import partition_key
from redbroker.streams.values.serdes import BYTES, Serde
from redbroker.streams.values.windowed_key import WindowedKey, windowed
from redbroker.streams.windows import window_ends
from redbroker.wire.partitioner import partition_of

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.streams.stored_task import StateReads
    from redbroker.streams.topology import Topology


KNOWN_S = 5.0
"""How long the description of an application is used before it is read again."""
PAGE_KEYS = 1_000
WINDOWS_MAX = 1_000_000
ALWAYS = 1 << 62
KINDS = ("values", "states", "windows", "key-windows")


class Found(NamedTuple):
    """Where a store is, and how to read it.

    kind   values        one value per key, after its time
           states        one value per key, without a time
           windows       a hash for each window, see window_store.py
           key-windows   all windows of a key in one value, see key_window.py
    """

    kind: str
    key: Serde
    value: Serde
    end_of: Callable[[int], int]  # returns the end of a window by its start, for the kind `windows`
    tasks: list[TaskKeys]

    @property
    def has_windows(self) -> bool:
        """Whether its keys are windows."""
        return "windows" in self.kind

    def decode(self, stored: bytes) -> Any:
        """The value in a field."""
        return self.value.decode(stored if self.kind == "states" else stored[TIME.size :])


class Stores:
    """The stores of one application, as its last process has described them.

    `topology`: that of this process. Queries of its stores return the declared types, others text, JSON or bytes.
    `reads`: for a task, which reads again if Redis is unreachable.
    """

    def __init__(
        self, engine: Engine, application_id: str, topology: Topology, reads: StateReads | None = None
    ) -> None:
        self.call = (reads or engine.storage).call
        self.engine = engine
        self._id = application_id
        self._topology = topology
        self._prefix = engine.settings.key_prefix
        self._applications = Applications(engine.storage, engine.durability, self._prefix)
        self._serdes = {"text": topology.types.key, "json": topology.types.value, "bytes": BYTES}
        self._serdes |= {f"windows of {name}": windowed(serde) for name, serde in self._serdes.items()}
        self._application: Application | None = None
        self._read_s = 0.0

    async def find(self, name: str) -> Found:
        """Find a store. Raises RESOURCE_NOT_FOUND if the application has none with this name."""
        if self._application is None or time.monotonic() - self._read_s > KNOWN_S:
            text = await self._applications.read(self._id)
            if text is None:
                known = did_you_mean(self._id, await self._applications.all(), ". `redbroker streams list` shows all.")
                raise KafkaError(ErrorCode.RESOURCE_NOT_FOUND, f"No stream application {self._id!r} has run{known}")
            self._application = read_application(self._id, text)
            self._read_s = time.monotonic()
        stored_as = self._application.stored_as() | self._topology.stored.stored_as()
        part = self._application.part_of(stored := stored_as.get(name, name))
        if part is None or part.stores[stored].kind == PRIVATE:
            names = [each for part in self._application.parts for each in part.stores]
            raise KafkaError(
                ErrorCode.RESOURCE_NOT_FOUND,
                f"The application {self._id} has no store {name!r} for queries{did_you_mean(name, names)}",
            )
        store = part.stores[stored]
        if store.kind not in KINDS or not {store.key, store.value} <= self._serdes.keys():
            raise known_later(f"The store {name!r} has an unknown form")
        own = next((each.format for each in self._topology.nodes if name in each.stores[:1]), None)
        key, value = (own.key, own.value) if own else (self._serdes[store.key], self._serdes[store.value])
        tasks = [TaskKeys(self._prefix, self._id, part.name, number, stored_as) for number in range(part.partitions)]
        return Found(store.kind, key, value, window_ends(store.window) if store.kind == "windows" else int, tasks)


class StoreReads(Protocol):
    """What a query needs of `Stores`."""

    @property
    def call(self) -> Callable[..., Awaitable[Any]]: ...
    async def find(self, name: str) -> Found: ...


class Query:
    """Reads one store. `app.query(store)` returns it.

    The keys of windows are `WindowedKey(key, start_ms, end_ms)`, as in the results of the operation.

    `stores` is called with each read. So a query can be created before the app has a connection.
    """

    def __init__(self, stores: Callable[[], StoreReads], store: str) -> None:
        self._open = stores
        self._store = store

    @property
    def _stores(self) -> StoreReads:
        return self._open()

    async def get(self, key: Any) -> Any:
        """Return the value of a key; None if there is none.

        If the key is not in the partition that Kafka's partitioner selects, all partitions are searched: clients may
        choose partitions as they like.
        """
        found = await self._stores.find(self._store)
        if found.has_windows:
            if not isinstance(key, WindowedKey):
                raise TypeError(
                    f"The store {self._store!r} has windows. Its keys are windows, too: WindowedKey(key, start_ms,"
                    " end_ms). Fix: use windows(key)."
                )
            return (await self._windows(found, key.key, key.start_ms, key.start_ms)).get(key)
        field = found.key.encode(key) or b""
        stored = (await self._read(found, [field])).get(field)
        return None if stored is None else found.decode(stored)

    async def get_many(self, keys: Iterable[Any]) -> dict[Any, Any]:
        """Return the values of some keys, with one call per partition. Missing keys are omitted."""
        found = await self._stores.find(self._store)
        if found.has_windows:
            wanted = list(keys)
            values = await asyncio.gather(*map(self.get, wanted))
            return {key: value for key, value in zip(wanted, values, strict=True) if value is not None}
        fields = {key: found.key.encode(key) or b"" for key in keys}
        stored = await self._read(found, fields.values())
        return {key: found.decode(stored[field]) for key, field in fields.items() if field in stored}

    async def get_each(self, keys: Sequence[Any]) -> list[Any]:
        """Return the value of each key; None if it is missing. No two of them are the same object."""
        found = await self._stores.find(self._store)
        fields = [None if key is None else found.key.encode(key) or b"" for key in keys]
        stored = await self._read(found, [field for field in fields if field is not None])
        values = [None if field is None else stored.get(field) for field in fields]
        return [None if value is None else found.decode(value) for value in values]

    async def windows(self, key: Any, first_ms: int = 0, last_ms: int = ALWAYS) -> dict[WindowedKey[Any], Any]:
        """Return the windows of a key that start between two times (ms since 1970, inclusive), the oldest first."""
        found = await self._stores.find(self._store)
        if not found.has_windows:
            raise TypeError(f"The store {self._store!r} has no windows. Fix: use get().")
        return await self._windows(found, key, first_ms, last_ms)

    async def items(self) -> AsyncIterator[tuple[Any, Any]]:
        """Iterate over all keys and values, in any order. Reads about 1,000 at a time.

        Changes during the iteration may be seen or not. If a store grows meanwhile, a key can appear twice.
        """
        found = await self._stores.find(self._store)
        for task in found.tasks:
            if found.kind != "windows":
                async for field, stored in self._scan(task.store(self._store)):
                    key = found.key.decode(field)
                    if not found.has_windows:
                        yield key, found.decode(stored)
                    else:
                        for each in read_windows(stored):
                            yield WindowedKey(key, each.start_ms, each.end_ms), found.value.decode(each.data)
                continue
            for start_ms in await self._starts(task, 0, ALWAYS):
                async for field, stored in self._scan(task.window(self._store, start_ms)):
                    key = WindowedKey(found.key.decode(field), start_ms, found.end_of(start_ms))
                    yield key, found.decode(stored)

    # --- values --------------------------------------------------------------------------------------------------

    async def _scan(self, name: bytes) -> AsyncIterator[tuple[bytes, bytes]]:
        """The fields and values of a hash."""
        cursor = b"0"
        while True:
            cursor, words = await self._stores.call(name, "HSCAN", name, cursor, "COUNT", PAGE_KEYS)
            for field, value in zip(words[::2], words[1::2], strict=True):
                yield field, value
            if cursor == b"0":
                return

    async def _read(self, found: Found, fields: Iterable[bytes]) -> dict[bytes, bytes]:
        """The stored values of fields."""
        expected: list[list[bytes]] = [[] for _ in found.tasks]
        for field in dict.fromkeys(fields):
            expected[partition_of(partition_key(field), len(expected))].append(field)
        stored = await self._read_from(found, expected)
        missing = {field for each in expected for field in each} - stored.keys()
        if missing and len(expected) > 1:
            stored |= await self._read_from(found, [list(missing.difference(each)) for each in expected])
        return stored

    async def _read_from(self, found: Found, fields: list[list[bytes]]) -> dict[bytes, bytes]:
        """The same, for the fields of each partition."""
        asked = [(task.store(self._store), each) for task, each in zip(found.tasks, fields, strict=True) if each]
        replies = await asyncio.gather(*(self._stores.call(name, "HMGET", name, *each) for name, each in asked))
        return {
            field: value
            for (_, each), reply in zip(asked, replies, strict=True)
            for field, value in zip(each, reply, strict=True)
            if value is not None
        }

    # --- windows -------------------------------------------------------------------------------------------------

    async def _windows(self, found: Found, key: Any, first_ms: int, last_ms: int) -> dict[WindowedKey[Any], Any]:
        field = found.key.encode(key) or b""
        decode = found.value.decode
        if found.kind == "key-windows":
            stored = (await self._read(found, [field])).get(field)
            return {
                WindowedKey(key, each.start_ms, each.end_ms): decode(each.data)
                for each in read_windows(stored)
                if first_ms <= each.start_ms <= last_ms
            }
        expected = found.tasks[partition_of(partition_key(field), len(found.tasks))]
        values = await self._values(expected, field, first_ms, last_ms)
        if not values:
            others = (self._values(task, field, first_ms, last_ms) for task in found.tasks if task is not expected)
            values = {start_ms: value for each in await asyncio.gather(*others) for start_ms, value in each.items()}
        return {WindowedKey(key, start_ms, found.end_of(start_ms)): decode(value) for start_ms, value in values.items()}

    async def _values(self, task: TaskKeys, field: bytes, first_ms: int, last_ms: int) -> dict[int, bytes]:
        """The value of a field in each window of a task, by the start of the window."""
        values: dict[int, bytes] = {}
        for starts in split_into_chunks(await self._starts(task, first_ms, last_ms), PAGE_KEYS):
            names = [task.window(self._store, start_ms) for start_ms in starts]
            found = await asyncio.gather(*(self._stores.call(name, "HGET", name, field) for name in names))
            values |= {
                start: value[TIME.size :] for start, value in zip(starts, found, strict=True) if value is not None
            }
        return values

    async def _starts(self, task: TaskKeys, first_ms: int, last_ms: int) -> list[int]:
        """The starts of the windows that a task has."""
        if first_ms == last_ms:
            return [first_ms]
        name = task.timers(self._store)
        words = await self._stores.call(
            name, "ZRANGEBYSCORE", name, "-inf", "+inf", "WITHSCORES", "LIMIT", 0, WINDOWS_MAX
        )
        return [start_ms for start_ms in map(int, words[::2]) if first_ms <= start_ms <= last_ms]
