"""Joins records with a versioned table after a grace, so that changes of the table can be late, too (KIP-923)."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import orjson

from redbroker.features.streams.run.operators.table_lookup import TableLookup
from redbroker.features.streams.state.records import Records
from redbroker.features.streams.state.stores.store import TIME

if TYPE_CHECKING:
    from redbroker.client.values.serdes import Serde
    from redbroker.features.streams.advice.missed_changes import MissedChanges
    from redbroker.features.streams.plan.joins import Joiner
    from redbroker.features.streams.plan.nodes import TableStore
    from redbroker.features.streams.run.context import TaskContext
    from redbroker.features.streams.state.records import Headers, Row
    from redbroker.features.streams.state.stores.view import RowLookup


DUE_MAX = 1_000
SEQUENCE_FIELD = b"number"
"""The field with the number of the last record that waits. Other fields are longer."""


class DelayedLookup(TableLookup):
    """Lets records wait in a store until the stream time reaches their time plus `grace_ms`, and then joins them.

    Records that come later than that are joined at once.
    """

    def __init__(
        self,
        task: TaskContext,
        name: str,
        rows: RowLookup,
        joiner: Joiner,
        *,
        is_left_join: bool,
        serdes: tuple[Serde, Serde],
        grace_ms: int,
        stores: Sequence[TableStore],
        missed: MissedChanges,
        key: Serde,
    ) -> None:
        super().__init__(
            task,
            name,
            rows,
            joiner,
            is_left_join=is_left_join,
            needs_key=not is_left_join,
            stores=stores,
            grace_ms=grace_ms,
            missed=missed,
            key=key,
        )
        self._time = task.time
        self._store = task.state.get_store(name)
        self._timers = task.state.get_timers(name)
        self._key, self._value = serdes
        self._grace_ms = grace_ms

    async def keep_closed(self, floor_ms: int, raised_ms: int) -> None:
        """Set the floor, and let the stored records wait for the present grace."""
        await super().keep_closed(floor_ms, raised_ms)
        self._timers.postpone_to(lambda field: TIME.unpack_from(field)[0] + self._grace_ms)

    async def process(self, records: Records) -> None:
        """Store records that must wait, and join all that have waited long enough.

        Records without a key or value, and those whose grace is over, do not wait.
        """
        await self._store.load([SEQUENCE_FIELD])
        ready: list[Row] = []
        # All columns but the last one, `old`, which only the changes of tables have.
        for row in zip(*records[:-1], strict=True):
            key, value, time_ms, headers, now_ms = row
            if key is None or value is None or time_ms + self._grace_ms < max(now_ms, self.floor_ms):
                ready.append(row)
                continue
            self._store_waiting(key, value, time_ms, headers)
            due_ms = self._time.cap_due_time(now_ms)
            # `_take_due` moves the records whose wait is over to `ready`, a chunk at a time.
            while self._timers.next_due_ms <= due_ms and await self._take_due(due_ms, ready):
                pass
        await super().process(Records.from_rows(ready))

    @property
    def next_due_ms(self) -> float:
        """The stream time at which the next record has waited long enough."""
        return self._timers.next_due_ms

    async def advance(self, now_ms: int) -> bool:
        """Join records that have waited long enough, in the order of time, then key. Return whether there were any."""
        ready: list[Row] = []
        may_have_more = await self._take_due(now_ms, ready)
        await super().process(Records.from_rows(ready))
        return may_have_more

    def _store_waiting(self, key: Any, value: Any, time_ms: int, headers: Headers) -> None:
        """Store a record, and set a timer for the end of its wait.

        The hash field consists of the record's time, its key, and a sequence number that makes the field unique. The
        stored value consists of the length of the headers, the headers as JSON, and the record's value. `TIME` packs
        any 64-bit integer, so it also packs the sequence number and the length.
        """
        sequence = int(self._store.get(SEQUENCE_FIELD) or 0) + 1
        self._store.put(SEQUENCE_FIELD, b"%d" % sequence)
        field = TIME.pack(time_ms) + (self._key.encode(key) or b"") + TIME.pack(sequence)
        header_json = orjson.dumps([(name, None if data is None else data.hex()) for name, data in headers])
        self._store.put(field, TIME.pack(len(header_json)) + header_json + (self._value.encode(value) or b""))
        self._timers.put(field, time_ms + self._grace_ms)

    async def _take_due(self, now_ms: int, ready: list[Row]) -> bool:
        """Move up to `DUE_MAX` records that have waited long enough from the store to `ready`.

        Return whether any record was moved. `_store_waiting` has encoded each of them as (time, key, sequence number)
        in the field, and (length of the headers, headers, value) in the stored value.
        """
        due_timers = await self._timers.pop_due(now_ms, DUE_MAX)
        due_fields = [field for _, field in due_timers]
        await self._store.load(due_fields)
        for field in due_fields:
            stored = self._store.get(field) or b""
            headers_end = TIME.size + TIME.unpack_from(stored)[0]
            hex_headers = orjson.loads(stored[TIME.size : headers_end])
            headers = tuple((name, None if data is None else bytes.fromhex(data)) for name, data in hex_headers)
            key = self._key.decode(field[TIME.size : -TIME.size])
            value = self._value.decode(stored[headers_end:])
            time_ms = TIME.unpack_from(field)[0]
            ready.append((key, value, time_ms, headers, time_ms))  # its own time is also its stream time
            self._store.put(field, None)
        return bool(due_fields)
