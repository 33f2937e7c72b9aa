"""All state of one task. Its parts accept, undo and store their changes together."""

from collections import defaultdict
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING

from redbroker.features.streams.state.stores.emptied_windows import EmptiedWindows
from redbroker.features.streams.state.stores.history import History
from redbroker.features.streams.state.stores.horizon import Horizon
from redbroker.features.streams.state.stores.noted_times import NotedTimes
from redbroker.features.streams.state.stores.references import References
from redbroker.features.streams.state.stores.replaced_rows import ReplacedRows
from redbroker.features.streams.state.stores.store import Store
from redbroker.features.streams.state.stores.timers import Timers
from redbroker.features.streams.state.stores.window_store import WindowStore

if TYPE_CHECKING:
    from redbroker.features.streams.state.records import Records
    from redbroker.features.streams.state.stores.state import State
    from redbroker.features.streams.state.stream_time import SavedTime, StreamTime
    from redbroker.features.streams.storage.keys import TaskKeys
    from redbroker.features.streams.storage.stored_task import StateReads


class TaskState:
    """Creates the stores, timers and windows of a task at their first use. Operators with the same name share one.

    parts    everything that a commit stores, by Redis key. The task's `Commits` has the same dict
    is_new   the task has never committed, so Redis has nothing to read
    fields   those of the stored task

    `on_roll_back` has functions that `roll_back` calls, for operators that keep a part of a batch in memory.
    `accept` calls those of `on_accept`. `input_watchers` has, by store, the functions that lookups have added: the
    operator of the store calls them with its input.
    """

    def __init__(
        self,
        reads: StateReads,
        keys: TaskKeys,
        parts: dict[bytes, State],
        time: StreamTime,
        *,
        is_new: bool,
        fields: Mapping[str, bytes] | None = None,
    ) -> None:
        self._reads = reads
        self._keys = keys
        self._parts = parts
        self._time = time
        self._is_new = is_new
        self._fields = fields or {}
        self._histories: dict[str, History] = {}  # by store
        self._replaced_rows: dict[str, ReplacedRows] = {}  # by store
        self._time_before_batch: SavedTime | None = None
        self.on_roll_back: list[Callable[[], None]] = []
        self.on_accept: list[Callable[[], None]] = []
        self.input_watchers: defaultdict[str, list[Callable[[Records], None]]] = defaultdict(list)
        self.is_expiring = False  # whether the deletions of a `ttl` are passing through the operators

    def get_store(self, name: str) -> Store:
        """Return the key-value store with this name."""
        key = self._keys.store(name)
        return self._get_or_create(Store, key, lambda: Store(self._reads, key, is_new=self._is_new))

    def get_timers(self, name: str) -> Timers:
        """Return the timers of a store that are due by the stream time."""
        key = self._keys.timers(name)
        return self._get_or_create(Timers, key, lambda: Timers(self._reads, key, is_new=self._is_new))

    def get_clock_timers(self, name: str) -> Timers:
        """Return the timers of a store that are due by the clock."""
        key = self._keys.clock_timers(name)
        return self._get_or_create(Timers, key, lambda: Timers(self._reads, key, is_new=self._is_new))

    def get_windows(self, name: str) -> WindowStore:
        """Return the time windows of a store."""
        get_redis_key = partial(self._keys.window, name)
        timers = self.get_timers(name)
        create = partial(WindowStore, self._reads, get_redis_key, timers, self._time.seen_ms)
        return self._get_or_create(WindowStore, self._keys.store(name), create)

    def get_emptied_windows(self, name: str) -> EmptiedWindows:
        """Return the sliding windows of a store whose aggregate has become None."""
        key = self._keys.emptied(name)
        return EmptiedWindows(self._get_or_create(Store, key, lambda: Store(self._reads, key, is_new=self._is_new)))

    def get_absent_keys(self, name: str) -> Store:
        """Return the keys of which a partial copy knows that they have no row."""
        key = self._keys.absent(name)
        return self._get_or_create(Store, key, lambda: Store(self._reads, key, is_new=self._is_new))

    def get_initial_rows(self, name: str) -> Store:
        """Return the rows that a table of this task had before their first changes went to this partial copy."""
        key = self._keys.initial(name)
        return self._get_or_create(Store, key, lambda: Store(self._reads, key, is_new=self._is_new))

    def get_references(self, name: str) -> References:
        """Return the store of a foreign-key join that knows which rows refer to each foreign key."""
        get_redis_key = partial(self._keys.references, name)
        return self._get_or_create(References, get_redis_key(b""), lambda: References(self._reads, get_redis_key))

    def get_history(self, name: str, kept_ms: int, delays_ms: Mapping[str, int]) -> History:
        """Return the earlier values of a store, which are kept for `kept_ms`, and for lookups with these delays."""
        if name not in self._histories:
            horizon = Horizon(delays_ms) if delays_ms else None
            self._histories[name] = History(self.get_store(f"{name}-history"), kept_ms, self._time, horizon)
        return self._histories[name]

    def get_replaced_rows(self, name: str, delays_ms: Mapping[str, int]) -> ReplacedRows:
        """Return the rows that a table without `history` has replaced, which are kept for lookups with these delays."""
        if name not in self._replaced_rows:
            store_key = self._keys.replaced(name)
            timers_key = self._keys.replaced_timers(name)
            store = self._get_or_create(Store, store_key, lambda: Store(self._reads, store_key, is_new=self._is_new))
            create_timers = partial(Timers, self._reads, timers_key, is_new=self._is_new)
            timers = self._get_or_create(Timers, timers_key, create_timers)
            self._replaced_rows[name] = ReplacedRows(store, timers, self._time, Horizon(delays_ms))
        return self._replaced_rows[name]

    def get_noted_times(self) -> NotedTimes:
        """Return the times that the task notes for its next owners."""
        return self._get_or_create(NotedTimes, b"noted times", lambda: NotedTimes(self._keys.task, self._fields))

    def _get_or_create[Part: (Store, Timers, WindowStore, References, NotedTimes)](
        self, part_type: type[Part], key: bytes, create: Callable[[], Part]
    ) -> Part:
        """Return the part of the state with this Redis key. At the first call, it is created and joins the commits."""
        part = self._parts.get(key)
        if part is None:
            part = create()
            self._parts[key] = part
        assert isinstance(part, part_type)
        return part

    # --- batches -------------------------------------------------------------------------------------------------

    def begin_batch(self) -> None:
        """Remember the stream time, so that `roll_back` can restore it."""
        self._time_before_batch = self._time.save()

    def accept(self) -> None:
        """Keep all changes since the last `accept` or `roll_back`, so that the next commit stores them."""
        self._time_before_batch = None
        for part in self._parts.values():
            part.accept()
        for keep in self.on_accept:
            keep()

    def roll_back(self) -> None:
        """Undo all changes that are not accepted, and restore the stream time of `begin_batch`."""
        if self._time_before_batch is not None:
            self._time.restore(self._time_before_batch)
            self._time_before_batch = None
        for part in self._parts.values():
            part.roll_back()
        for undo in self.on_roll_back:
            undo()
