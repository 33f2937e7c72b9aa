"""Reads the stores of a stream application from any process. Nothing is asked of the process that owns a task.

spend = app.query("spend")
await spend.get("u42")
async for key, total in spend.items(): ...

Redis has only committed state, so a query never sees half a batch, also while another process takes over a task.
"""

import asyncio
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from redbroker.base.advice import Advice
from redbroker.base.errors import ErrorCode, KafkaError, make_later_version_error, suggest_similar_name
from redbroker.base.types import split_into_chunks
from redbroker.client.values.serdes import BYTES, NO_RESULT, Serde
from redbroker.client.values.windowed_key import (
    WindowedKey,
    get_partitioning_bytes,
    make_windowed_serde,
)
from redbroker.features.streams.plan.windows import make_window_end_function
from redbroker.features.streams.state.description import PRIVATE, Application, read_application
from redbroker.features.streams.state.stores.key_window import decode_windows
from redbroker.features.streams.state.stores.store import TIME
from redbroker.features.streams.state.values.query_types import WINDOWS_OF, QueryTypes, make_reader_key_serde
from redbroker.features.streams.storage.applications import Applications
from redbroker.features.streams.storage.keys import TaskKeys
from redbroker.wire.partitioner import choose_partition

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.features.streams.plan.plan import Plan
    from redbroker.features.streams.storage.stored_task import StateReads


DESCRIPTION_CACHE_S = 5.0
"""How long the description of an application is used before it is read again."""
PAGE_KEYS = 1_000
FIRST_CURSOR = b"0"
WINDOWS_MAX = 1_000_000
END_OF_TIME_MS = 1 << 62
KINDS = ("values", "states", "windows", "key-windows")

STORE_NOT_WRITTEN = Advice(
    __name__,
    "The latest deployment of {application} does not write the store {store!r}, so queries get old values or none.",
    fix="query a store that it writes, or deploy a version that has this one",
)


class StoreLocation(NamedTuple):
    """Where a store is in Redis, and how to decode it. `tasks` has the Redis keys of each partition's task.

    `kind` says how the store is laid out:

    values        one value per key, with its timestamp as a prefix
    states        one value per key, without a timestamp
    windows       a hash for each window, see state/stores/window_store.py
    key-windows   all windows of a key in one value, see state/stores/key_window.py
    """

    kind: str
    key: Serde
    value: Serde
    get_window_end: Callable[[int], int]  # returns a window's end for its start; only for the kind `windows`
    tasks: list[TaskKeys]
    key_encoding: str = "bytes"  # as in `StoredState`
    value_encoding: str = "bytes"

    @property
    def has_windows(self) -> bool:
        """Whether its keys are windows."""
        return "windows" in self.kind

    def decode(self, stored: bytes) -> Any:
        """Decode a stored value, and skip its timestamp prefix. Only the kind `states` has no such prefix."""
        return self.value.decode(stored if self.kind == "states" else stored[TIME.size :])

    def decode_field(self, field: bytes, stored: bytes, start_ms: int | None) -> list[tuple[Any, Any]]:
        """Return the (key, value) pairs in one field of a hash. `start_ms` is set for the hash of a time window."""
        key = self.key.decode(field)
        if self.kind == "key-windows":
            return self.decode_key_windows(key, stored)
        if start_ms is not None:
            key = WindowedKey(key, start_ms, self.get_window_end(start_ms))
        return [(key, self.decode(stored))]

    def decode_key_windows(
        self, key: Any, stored: bytes | None, first_ms: int = 0, last_ms: int = END_OF_TIME_MS
    ) -> list[tuple[WindowedKey[Any], Any]]:
        """Return the sessions or sliding windows of a key that start between two times, with their values."""
        return [
            (WindowedKey(key, window.start_ms, window.end_ms), self.value.decode(window.data))
            for window in decode_windows(stored)
            if first_ms <= window.start_ms <= last_ms and window.data != NO_RESULT
        ]


class Stores:
    """Finds the stores of one application, by the description that its latest deployment has stored.

    plan        the plan of this process. Stores that it declares are decoded with their declared types, and all
                others as text, JSON or bytes
    reads       a stream task passes this, so that its reads are retried while Redis is unreachable
    on_change   is called with the first description, and with each one that differs from the previous one. It
                returns the plan to go on with
    """

    def __init__(
        self,
        engine: Engine,
        application_id: str,
        plan: Plan,
        reads: StateReads | None = None,
        on_change: Callable[[Application], Plan] | None = None,
    ) -> None:
        self.call = (reads or engine.storage).call
        self.engine = engine
        self._application_id = application_id
        self._plan = plan
        self._on_change = on_change or (lambda application: plan)
        self._prefix = engine.settings.key_prefix
        self._applications = Applications(engine.storage, engine.durability, self._prefix)
        types = plan.types
        self._value_serdes = _list_serdes(text=types.key, json=types.value)
        self._key_serdes = _list_serdes(
            text=make_reader_key_serde(types, "text"), json=make_reader_key_serde(types, "json")
        )
        self._application: Application | None = None
        self._description_json: bytes | None = None
        self._written_stores: set[str] = set()  # by their names in Redis
        self._loaded_at_s = 0.0

    async def find(self, name: str) -> StoreLocation:
        """Return where a store is, and how to decode it.

        Raises RESOURCE_NOT_FOUND if the application has never run, or has no such store for queries, and
        UNSUPPORTED_VERSION if only a later version can read the store.
        """
        await self.engine.storage.idleness.wake()  # or an idle sender could read from a former master
        application = await self._load_application()
        stored_names = application.stored_as() | self._plan.stored.stored_as()
        stored_name = stored_names.get(name, name)
        # A process that only sends can declare a store before any process runs it. Until then, the store is empty.
        part = application.part_of(stored_name) or self._plan.stored.part_of(stored_name)
        if part is None or part.stores[stored_name].kind == PRIVATE:
            names = [store_name for other_part in application.parts for store_name in other_part.stores]
            hint = suggest_similar_name(name, names)
            raise KafkaError(
                ErrorCode.RESOURCE_NOT_FOUND,
                f"The application {self._application_id} has no store {name!r} for queries{hint}",
            )
        if stored_name not in self._written_stores:
            self._loaded_at_s = -math.inf  # a deployment can add the store at any moment, in another form
            STORE_NOT_WRITTEN.about(application=self._application_id, store=name).remind()
        store = part.stores[stored_name]
        if store.kind not in KINDS or not {store.key, store.value} <= self._key_serdes.keys():
            raise make_later_version_error(f"The store {name!r} has an unknown form")
        # Only the first store of a node can be queried, and `node.format` describes that one.
        declared_format = next((node.format for node in self._plan.nodes if name in node.stores[:1]), None)
        key = declared_format.key if declared_format else self._key_serdes[store.key]
        value = declared_format.value if declared_format else self._value_serdes[store.value]
        # Other kinds never call `get_window_end`, so `int` is only a placeholder.
        get_window_end = make_window_end_function(store.window) if store.kind == "windows" else int
        tasks = [
            TaskKeys(self._prefix, self._application_id, part.name, partition, stored_names)
            for partition in range(part.partitions or 1)  # 0: its topics do not exist yet
        ]
        return StoreLocation(
            store.kind, key, value, get_window_end, tasks, key_encoding=store.key, value_encoding=store.value
        )

    async def _load_application(self) -> Application:
        """Return the stored description, which is cached for a few seconds. Raises RESOURCE_NOT_FOUND without one."""
        if self._application is None or time.monotonic() - self._loaded_at_s > DESCRIPTION_CACHE_S:
            description_json = await self._applications.read(self._application_id)
            if description_json is None:
                application_ids = await self._applications.all()
                hint = suggest_similar_name(
                    self._application_id, application_ids, ". `redbroker streams list` shows all."
                )
                raise KafkaError(
                    ErrorCode.RESOURCE_NOT_FOUND, f"No stream application {self._application_id!r} has run{hint}"
                )
            self._application = read_application(self._application_id, description_json)
            if description_json != self._description_json:
                self._plan = self._on_change(self._application.model_copy(deep=True))  # it may change its copy
                self._description_json = description_json
            self._written_stores = {name for operation in self._application.operations() for name in operation.stores}
            self._loaded_at_s = time.monotonic()
        return self._application


def _list_serdes(text: Serde, json: Serde) -> dict[str, Serde]:
    """Return a serde for each encoding that the description of a store can name."""
    serdes = {"text": text, "json": json, "bytes": BYTES}
    return serdes | {f"windows of {name}": make_windowed_serde(serde) for name, serde in serdes.items()}


class BlockingCalls(Protocol):
    """Runs a call in the event loop of the app, and blocks until it ends."""

    def run[T](self, work: Callable[[], Coroutine[Any, Any, T]], *, only_reads: bool = False) -> T: ...


class StoreReads(Protocol):
    """What a query needs of `Stores`."""

    @property
    def call(self) -> Callable[..., Awaitable[Any]]: ...
    async def find(self, name: str) -> StoreLocation: ...


class Query:
    """Reads the committed state of one store from Redis, in any process. `app.query(store)` returns it.

    It can be created before the app has a connection. The keys of windows are `WindowedKey(key, start_ms, end_ms)`, as
    in the results of the operation.

    A process rereads the partitions and windows of a store every 5 seconds. If you change these after a reset, wait
    that long before you start the new version. Otherwise running readers can miss keys, or label windows wrongly.

    spend = app.query("spend")
    total = await spend.get("u42")
    """

    def __init__(
        self,
        stores: Callable[[], StoreReads],
        store: str,
        *,
        types: QueryTypes | None = None,
        calls: BlockingCalls | None = None,
    ) -> None:
        """`stores` is called with each read, so the app needs no connection yet. Only `blocking` needs `calls`."""
        self._get_stores = stores
        self._store = store
        self._types = types
        self._calls = calls

    @property
    def blocking(self) -> BlockingQuery:
        """This query with synchronous methods, for code such as Django and Flask: `spend.blocking.get("u42")`."""
        assert self._calls is not None
        return BlockingQuery(self, self._calls)

    @property
    def _stores(self) -> StoreReads:
        return self._get_stores()

    async def get(self, key: Any) -> Any:
        """Return the value of a key; None if there is none.

        If the key is not in the partition that Kafka's partitioner selects, all partitions are searched: clients may
        choose partitions as they like.

        Raises TypeError if the store has windows and the key is no `WindowedKey`, and a KafkaError with
        RESOURCE_NOT_FOUND if the application has no such store.

        total = await app.query("spend").get("u42")
        """
        location = await self._locate()
        if location.has_windows:
            if not isinstance(key, WindowedKey):
                raise TypeError(
                    f"The store {self._store!r} has windows. Its keys are windows, too: WindowedKey(key, start_ms,"
                    " end_ms). Fix: use windows(key)."
                )
            windows = await self._read_windows(location, key.key, first_ms=key.start_ms, last_ms=key.start_ms)
            return windows.get(key)
        field = location.key.encode(key) or b""
        stored = (await self._read_fields(location, [field])).get(field)
        return None if stored is None else location.decode(stored)

    async def get_many(self, keys: Iterable[Any]) -> dict[Any, Any]:
        """Return a dict with the values of some keys, with one request per partition. Missing keys are omitted.

        Raises a KafkaError with RESOURCE_NOT_FOUND if the application has no such store.

        totals = await app.query("spend").get_many(["u42", "u43"])
        """
        location = await self._locate()
        if location.has_windows:
            windowed_keys = list(keys)
            values = await asyncio.gather(*map(self.get, windowed_keys))
            return {key: value for key, value in zip(windowed_keys, values, strict=True) if value is not None}
        fields = {key: location.key.encode(key) or b"" for key in keys}
        stored = await self._read_fields(location, fields.values())
        return {key: location.decode(stored[field]) for key, field in fields.items() if field in stored}

    async def get_each(self, keys: Sequence[Any]) -> list[Any]:
        """Return a list with the value of each key, in their order; None for a missing key.

        The store must have no windows. A key that occurs twice in `keys` gets two separately decoded values. Raises a
        KafkaError with RESOURCE_NOT_FOUND if the application has no such store.
        """
        location = await self._locate()
        fields = [None if key is None else (location.key.encode(key) or b"") for key in keys]
        stored = await self._read_fields(location, [field for field in fields if field is not None])
        values = [None if field is None else stored.get(field) for field in fields]
        return [None if value is None else location.decode(value) for value in values]

    async def windows(self, key: Any, first_ms: int = 0, last_ms: int = END_OF_TIME_MS) -> dict[WindowedKey[Any], Any]:
        """Return the values of a key's windows that start between two times (epoch ms, inclusive), oldest first.

        Raises TypeError if the store has no windows, and a KafkaError with RESOURCE_NOT_FOUND if the application has no
        such store.

        for window, count in (await app.query("per-minute").windows("u42")).items():
            print(window.start_ms, count)
        """
        location = await self._locate()
        if location.key_encoding.startswith(WINDOWS_OF) and not location.has_windows:
            # Only a scan of the whole table would find the rows of one key.
            raise TypeError(
                f"The store {self._store!r} is a table with one row per window, and cannot be searched by key. Fix: use"
                " get(WindowedKey(key, start_ms, end_ms)) for one window, or items() for all."
            )
        if not location.has_windows:
            raise TypeError(f"The store {self._store!r} has no windows. Fix: use get(), or items() to see its keys.")
        return await self._read_windows(location, key, first_ms, last_ms)

    async def items(self) -> AsyncIterator[tuple[Any, Any]]:
        """Iterate over all (key, value) pairs of the store, in any order. It reads about 1,000 at a time.

        Changes during the iteration may be seen or not. If a store grows meanwhile, a key can appear twice. Raises a
        KafkaError with RESOURCE_NOT_FOUND if the application has no such store.

        async for user, total in app.query("spend").items():
            print(user, total)
        """
        location = await self._locate()
        for redis_key, start_ms in await self._list_hashes(location):
            async for field, stored in self._scan(redis_key):
                for item in location.decode_field(field, stored, start_ms):
                    yield item

    # --- values --------------------------------------------------------------------------------------------------

    async def _locate(self) -> StoreLocation:
        """Return where the store is, with the serdes for the types that the reader has asked for."""
        location = await self._stores.find(self._store)
        if self._types is None:
            return location
        key = self._types.adapt_key(location.key, location.key_encoding, has_windows=location.has_windows)
        value = self._types.adapt_value(location.value, location.value_encoding)
        return location._replace(key=key, value=value)

    async def _list_hashes(self, location: StoreLocation) -> list[tuple[bytes, int | None]]:
        """Return the Redis keys of all hashes of the store. Each time window has its own, and comes with its start."""
        if location.kind != "windows":
            return [(task.store(self._store), None) for task in location.tasks]
        hashes: list[tuple[bytes, int | None]] = []
        for task in location.tasks:
            starts_ms = await self._load_window_starts(task, first_ms=0, last_ms=END_OF_TIME_MS)
            hashes += [(task.window(self._store, start_ms), start_ms) for start_ms in starts_ms]
        return hashes

    async def _scan(self, redis_key: bytes) -> AsyncIterator[tuple[bytes, bytes]]:
        """Yield all fields and values of a Redis hash, page by page."""
        cursor: bytes | None = FIRST_CURSOR
        while cursor is not None:
            page, cursor = await self._read_page(redis_key, cursor)
            for field, value in page:
                yield field, value

    async def _read_page(self, redis_key: bytes, cursor: bytes) -> tuple[list[tuple[bytes, bytes]], bytes | None]:
        """Return some fields and values of a Redis hash, and the cursor of the next page; None after the last one."""
        next_cursor, reply = await self._stores.call(redis_key, "HSCAN", redis_key, cursor, "COUNT", PAGE_KEYS)
        page = list(zip(reply[::2], reply[1::2], strict=True))
        return page, None if next_cursor == FIRST_CURSOR else next_cursor

    async def _read_fields(self, location: StoreLocation, fields: Iterable[bytes]) -> dict[bytes, bytes]:
        """Return the stored value of each of these hash fields (encoded keys) that exists in the store.

        Each field is first read in the partition that Kafka's partitioner selects. Fields that are missing there are
        searched in all other partitions, because producers may choose partitions as they like.
        """
        partition_count = len(location.tasks)
        fields_by_partition: list[list[bytes]] = [[] for _ in location.tasks]
        unique_fields = dict.fromkeys(fields)
        for field in unique_fields:
            partition = choose_partition(get_partitioning_bytes(field), partition_count)
            fields_by_partition[partition].append(field)
        stored = await self._read_from_partitions(location, fields_by_partition)
        missing = unique_fields.keys() - stored.keys()
        if missing and partition_count > 1:
            untried_by_partition = [list(missing.difference(tried)) for tried in fields_by_partition]
            stored |= await self._read_from_partitions(location, untried_by_partition)
        return stored

    async def _read_from_partitions(
        self, location: StoreLocation, fields_by_partition: list[list[bytes]]
    ) -> dict[bytes, bytes]:
        """Read the given fields in each partition concurrently, and return the values that exist, by field."""
        requests = []
        for task, fields in zip(location.tasks, fields_by_partition, strict=True):
            if fields:
                requests.append((task.store(self._store), fields))
        replies = await asyncio.gather(*(self._stores.call(key, "HMGET", key, *fields) for key, fields in requests))
        stored: dict[bytes, bytes] = {}
        for (_, fields), reply in zip(requests, replies, strict=True):
            stored |= {field: value for field, value in zip(fields, reply, strict=True) if value is not None}
        return stored

    # --- windows -------------------------------------------------------------------------------------------------

    async def _read_windows(
        self, location: StoreLocation, key: Any, first_ms: int, last_ms: int
    ) -> dict[WindowedKey[Any], Any]:
        """Return the decoded values of a key's windows that start between two times.

        If the partition that the key belongs to has none, all others are searched.
        """
        field = location.key.encode(key) or b""
        decode = location.value.decode
        if location.kind == "key-windows":  # one stored value has all windows of the key
            stored = (await self._read_fields(location, [field])).get(field)
            return dict(location.decode_key_windows(key, stored, first_ms, last_ms))
        # Otherwise each window is a hash of its own, with a field per key.
        expected_task = location.tasks[choose_partition(get_partitioning_bytes(field), len(location.tasks))]
        values = await self._read_task_windows(expected_task, field, first_ms, last_ms)
        if not values:
            other_tasks = [task for task in location.tasks if task is not expected_task]
            reads = [self._read_task_windows(task, field, first_ms, last_ms) for task in other_tasks]
            for task_values in await asyncio.gather(*reads):
                values |= task_values
        return {
            WindowedKey(key, start_ms, location.get_window_end(start_ms)): decode(value)
            for start_ms, value in values.items()
        }

    async def _read_task_windows(self, task: TaskKeys, field: bytes, first_ms: int, last_ms: int) -> dict[int, bytes]:
        """Return the encoded values of one key (`field`) in the windows of one task, by the start of the window.

        Only windows that start from `first_ms` to `last_ms` are read. The values lose their timestamp prefix.
        """
        values: dict[int, bytes] = {}
        for starts in split_into_chunks(await self._load_window_starts(task, first_ms, last_ms), PAGE_KEYS):
            redis_keys = [task.window(self._store, start_ms) for start_ms in starts]
            replies = await asyncio.gather(
                *(self._stores.call(redis_key, "HGET", redis_key, field) for redis_key in redis_keys)
            )
            values |= {
                start: value[TIME.size :] for start, value in zip(starts, replies, strict=True) if value is not None
            }
        return values

    async def _load_window_starts(self, task: TaskKeys, first_ms: int, last_ms: int) -> list[int]:
        """Return the starts of a task's time windows, from `first_ms` to `last_ms`.

        The store has a timer for each window: a member of a sorted set, whose name is the window's start. If both times
        are equal, that time is returned without a request, whether or not such a window exists.
        """
        if first_ms == last_ms:
            return [first_ms]
        timers_key = task.timers(self._store)
        reply = await self._stores.call(
            timers_key, "ZRANGEBYSCORE", timers_key, "-inf", "+inf", "WITHSCORES", "LIMIT", 0, WINDOWS_MAX
        )
        members = reply[::2]  # members and scores alternate
        return [start_ms for start_ms in map(int, members) if first_ms <= start_ms <= last_ms]


class BlockingQuery:
    """Reads a store from synchronous code, such as Django and Flask: `query.blocking` returns it.

    Any thread can use it. If the app does not run in this process, the first call starts it in a thread, without its
    handlers and streams. The methods raise the errors of those of `Query`, and RuntimeError if they would block the
    event loop of the app.

    total = app.query("spend").blocking.get("u42")
    """

    def __init__(self, query: Query, calls: BlockingCalls) -> None:
        self._query = query
        self._calls = calls

    def get(self, key: Any) -> Any:
        """Return the value of a key; None if there is none."""
        return self._read(partial(self._query.get, key))

    def get_many(self, keys: Iterable[Any]) -> dict[Any, Any]:
        """Return a dict with the values of some keys, with one request per partition. Missing keys are omitted."""
        listed_keys = list(keys)  # in this thread, because a lazy query of Django refuses to run in an event loop
        return self._read(partial(self._query.get_many, listed_keys))

    def get_each(self, keys: Sequence[Any]) -> list[Any]:
        """Return a list with the value of each key, in their order; None for a missing key. Not for windows."""
        return self._read(partial(self._query.get_each, list(keys)))

    def windows(self, key: Any, first_ms: int = 0, last_ms: int = END_OF_TIME_MS) -> dict[WindowedKey[Any], Any]:
        """Return the values of a key's windows that start between two times (epoch ms, inclusive), oldest first."""
        return self._read(partial(self._query.windows, key, first_ms, last_ms))

    def items(self) -> Iterator[tuple[Any, Any]]:
        """Iterate over all (key, value) pairs of the store, in any order. It reads about 1,000 at a time.

        Changes during the iteration may be seen or not. If a store grows meanwhile, a key can appear twice.
        """
        # Each page is a call of its own, because the app can move to another event loop between two of them.
        query = self._query
        location = self._read(query._locate)
        for redis_key, start_ms in self._read(partial(query._list_hashes, location)):
            cursor: bytes | None = FIRST_CURSOR
            while cursor is not None:
                page, cursor = self._read(partial(query._read_page, redis_key, cursor))
                for field, stored in page:
                    yield from location.decode_field(field, stored, start_ms)

    def _read[T](self, read: Callable[[], Coroutine[Any, Any, T]]) -> T:
        return self._calls.run(read, only_reads=True)
