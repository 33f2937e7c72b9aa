"""A table that also knows earlier values, as in Kafka Streams (KIP-889). So late records get the row of their time.

store:<NAME>           u1 → the latest value
store:<NAME>-history   u1 → its versions: 12:00 Rome, 12:30 deleted, 12:40 Oslo
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from redbroker.features.streams.run.operator import Operator
from redbroker.features.streams.run.operators.late import count_late
from redbroker.features.streams.state.records import Records
from redbroker.features.streams.state.stores.store import TIME
from redbroker.features.streams.state.stores.view import StoredView

if TYPE_CHECKING:
    from redbroker.client.values.serdes import Serde
    from redbroker.features.streams.run.context import TaskContext
    from redbroker.features.streams.state.stores.history import History


DUE_MAX = 1_000
RETRY_MS = 600_000
"""If delayed records still need the history of a deleted row, its removal is tried again after so much stream time."""


class VersionedTable(Operator):
    """Stores each record as a version of its row. Only changes of the latest value are forwarded."""

    def __init__(self, task: TaskContext, store: str, key: Serde, value: Serde, kept_ms: int, history: History) -> None:
        super().__init__()
        self._task = task
        self._counts = task.counts
        self._name = store
        self._kept_ms = kept_ms
        self._store = task.state.get_store(store)
        self._deletion_timers = task.state.get_timers(store)
        self._key = key
        self._value = value
        self._history = history

    async def process(self, records: Records) -> None:
        """Add each record to the history of its row. Store and forward it only if it is the latest version.

        Records that are too old for the history are counted as late.
        """
        records = self._counts.skip_incomplete(self._name, records)
        fields: list[Any] = list(map(self._key.encode, records.keys))
        await self._store.load(fields)
        await self._history.load(fields, records.times_ms)
        self._history.move_horizon()
        outcomes = []  # True: the latest version. False: an earlier one. None: too old
        old_values = []
        for field, value, time_ms, now_ms in zip(fields, records.values, records.times_ms, records.now_ms, strict=True):
            data = self._value.encode(value)
            is_latest = self._history.add(field, time_ms, data, now_ms)
            outcomes.append(is_latest)
            if not is_latest:
                continue
            old_row = self._store.get(field)
            old_values.append(old_row and self._value.decode(old_row[TIME.size :]))
            self._store.put(field, None if data is None else TIME.pack(time_ms) + data)
            # A deleted row gets a timer that removes its history later. A new value cancels that timer.
            self._deletion_timers.put(field, time_ms + self._kept_ms if data is None else None)
        await self._history.save()
        is_too_old = [is_latest is None for is_latest in outcomes]
        count_late(self._task, self._name, records, is_too_old, argument="history=")
        added = records
        if any(is_too_old):
            added = records.select_where([is_latest is not None for is_latest in outcomes])
        for watch in self._history.watchers.values():
            watch(added)
        await self.forward(records.select_where(outcomes)._replace(old=old_values))

    @property
    def next_due_ms(self) -> float:
        """The stream time at which the history of the next deleted row can be removed."""
        return self._deletion_timers.next_due_ms

    async def advance(self, now_ms: int) -> bool:
        """Remove the history of rows that were deleted so long ago that no record can ask for them.

        Return whether any were due.
        """
        due_timers = await self._deletion_timers.pop_due(now_ms, DUE_MAX)
        due_fields = [field for _, field in due_timers]
        await self._history.load(due_fields, [now_ms] * len(due_fields))
        for field in due_fields:
            if not await self._history.forget_deleted(field):
                self._deletion_timers.put(field, now_ms + RETRY_MS)
        await self._history.save()
        return bool(due_fields)


class VersionedView(StoredView):
    """Reads a versioned table."""

    def __init__(self, task: TaskContext, store: str, key: Serde, value: Serde, history: History) -> None:
        super().__init__(task.state.get_store(store), key, value)
        self._history = history
        self.horizon = history.horizon

    def watch_versions(self, lookup: str, watch: Callable[[Records], None]) -> bool:
        """Call `watch` with the records that become versions of rows, also if they are not the latest. Return True."""
        self._history.watchers[lookup] = watch
        return True

    async def look_up(self, records: Records) -> list[Any]:
        """Return the row for each record as it was at the record's time; None if there was none."""
        fields = list(map(self._encode, records.keys))
        await self._store.load([field for field in fields if field is not None])
        await self._history.load(fields, records.times_ms)
        return [
            None if field is None else self._decode(self._get_value_at(field, time_ms))
            for field, time_ms in zip(fields, records.times_ms, strict=True)
        ]

    async def find_late(self, records: Records) -> list[bool]:
        """Return for each record whether it gets no row, because it is older than the history of that row."""
        fields = list(map(self._encode, records.keys))
        await self._history.load(fields, records.times_ms)
        return [
            field is not None and self._history.is_forgotten(field, time_ms)
            for field, time_ms in zip(fields, records.times_ms, strict=True)
        ]

    def _get_value_at(self, field: bytes, time_ms: int) -> bytes | None:
        """Return the encoded value of a row at a time. Most records need the latest one, which is quicker to find."""
        latest = self._store.get(field)
        if latest is not None and TIME.unpack_from(latest)[0] <= time_ms:
            return latest[TIME.size :]
        return self._history.get_value_at(field, time_ms)
