"""Lets a table without `history` keep the rows that it replaces, because a delayed stream looks it up."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from redbroker.base.types import split_into_chunks
from redbroker.features.streams.run.operator import Operator
from redbroker.features.streams.state.stores.journal import ITEMS_PER_WRITE
from redbroker.features.streams.state.stores.replaced_rows import ReplacedRows, Replacement
from redbroker.features.streams.state.stores.store import MISSING, TIME
from redbroker.features.streams.state.stores.view import StoredView

if TYPE_CHECKING:
    from redbroker.client.values.serdes import Serde
    from redbroker.features.streams.run.context import TaskContext
    from redbroker.features.streams.run.references import JudgedTable
    from redbroker.features.streams.state.records import Records
    from redbroker.features.streams.state.stores.store import Store


class Replacing(Operator):
    """Wraps an operator that writes one row to `store` for each of its results, and keeps what these writes replace."""

    def __init__(self, task: TaskContext, operator: Operator, store: Store, key: Serde, replaced: ReplacedRows) -> None:
        super().__init__()
        operator.next.append(self._keep_and_forward)
        self.wrapped = operator
        self._reads = task.reads
        self._store = store
        self._key = key
        self._is_journaled = False  # whether a mixed batch needs the writes, too: see state/stores/journal.py
        self._replaced = replaced
        self.references: list[JudgedTable] = []  # those that its rows come from; set by `Pipeline`

    async def process(self, records: Records) -> None:
        """Pass records to the wrapped operator. Their rows are loaded first, because it may write without reading."""
        await self._store.load([field for field in map(self._key.encode, records.keys) if field is not None])
        with self._recording_writes():
            await self.wrapped.process(records)

    @property
    def next_due_ms(self) -> float:
        return self.wrapped.next_due_ms

    async def advance(self, now_ms: int) -> bool:
        """Let the wrapped operator delete expired rows. Return True if more may be due."""
        with self._recording_writes():
            return await self.wrapped.advance(now_ms)

    @contextmanager
    def _recording_writes(self) -> Iterator[None]:
        """Let the stores of the task list their writes in `reads.written` within the block."""
        self._is_journaled = self._reads.written is not None
        self._reads.written = []
        try:
            yield
        finally:
            self._reads.written = None

    async def _keep_and_forward(self, records: Records) -> None:
        """Keep the rows that the wrapped operator has replaced for these results, and forward the results."""
        written = self._reads.written or []
        writes = [write for write in split_into_chunks(written, ITEMS_PER_WRITE) if write[0] is self._store.values]
        self._reads.written = None
        stream_times_ms = records.now_ms
        if not all(table.moves_time for table in self.references):  # versions must age although the time stands still
            stream_times_ms = list(map(max, records.now_ms, records.times_ms))
        changes = []
        for (_, field, old, new), time_ms, now_ms in zip(writes, records.times_ms, stream_times_ms, strict=True):
            changes.append(Replacement(field, None if old is MISSING else old, new, time_ms, now_ms))
        await self._replaced.add_changes(changes)
        self._reads.written = written if self._is_journaled else None
        await self.forward(records)
        self._reads.written = []  # a table with a `ttl` can have several batches of results


class ReplacingView(StoredView):
    """Reads a table that keeps the rows that it has replaced."""

    def __init__(self, store: Store, key: Serde, value: Serde, ttl_ms: int | None, replaced: ReplacedRows) -> None:
        super().__init__(store, key, value, ttl_ms)
        self._replaced = replaced
        self.horizon = replaced.horizon

    async def look_up(self, records: Records) -> list[Any]:
        """Return the row for each record as it was at the record's time; None if it was missing or expired."""
        await self._replaced.forget_outdated(len(records.keys))
        values: list[Any] = []
        for row, time_ms in zip(await self._load_rows(records), records.times_ms, strict=True):
            if row is None or (self._ttl_ms is not None and TIME.unpack_from(row)[0] + self._ttl_ms <= time_ms):
                values.append(None)
            else:
                values.append(self._decode(row[TIME.size :]))
        return values

    async def find_late(self, records: Records) -> list[bool]:
        """Return for each record whether it gets a later row, because that of its time is not kept any more."""
        rows = await self._load_rows(records)
        return [
            row is not None and TIME.unpack_from(row)[0] > time_ms
            for row, time_ms in zip(rows, records.times_ms, strict=True)
        ]

    async def _load_rows(self, records: Records) -> list[bytes | None]:
        """Return the stored row for each record, as it was at the record's time."""
        fields = list(map(self._encode, records.keys))
        await self._store.load([field for field in fields if field is not None])
        await self._replaced.load(fields, records.times_ms)
        return [
            None if field is None else self._replaced.get_row_at(field, time_ms, now_ms, self._store.get(field))
            for field, time_ms, now_ms in zip(fields, records.times_ms, records.now_ms, strict=True)
        ]
