"""Deletes rows of a table that were not updated for some stream time."""

import math
from typing import TYPE_CHECKING, Any

from redbroker.features.streams.run.operator import Operator
from redbroker.features.streams.state.records import Records
from redbroker.features.streams.state.stores.store import TIME

if TYPE_CHECKING:
    from redbroker.client.values.serdes import Serde
    from redbroker.features.streams.run.context import TaskContext


NEVER = 1 << 62
ROWS_MAX = 2_000
"""Rows that are deleted between two commits."""


class Expiring(Operator):
    """Wraps an operator that stores the rows of a table, and deletes each row `ttl_ms` after the row's timestamp.

    A deleted row is forwarded as a tombstone. A record for an expired row begins a new row. A batch is split before
    such a record, so that results do not depend on how records are batched.

    Each row has one timer. Updates do not postpone it: when it is due, it is moved if the row has not expired yet.
    """

    def __init__(
        self, task: TaskContext, operator: Operator, store: str, key: Serde, value: Serde, ttl_ms: int
    ) -> None:
        super().__init__()
        operator.next = self.next
        self._wrapped = operator
        self._state = task.state
        self._store = task.state.get_store(store)
        self._timers = task.state.get_timers(store)
        self._key = key
        self._value = value
        self._ttl_ms = ttl_ms

    @property
    def next_due_ms(self) -> float:
        return self._timers.next_due_ms

    async def process(self, records: Records) -> None:
        """Pass records to the wrapped operator. Before a record whose row has expired, delete this row."""
        fields: list[Any] = list(map(self._key.encode, records.keys))
        await self._store.load([field for field in fields if field is not None])
        # By field: a lower bound for the time of its row, even after the records that the loop has seen but not passed
        # on yet. `NEVER` means that there is no row to expire, as for records without a key (field None).
        earliest_ms: dict[Any, int] = {None: NEVER}
        processed_count = 0
        for index, (field, time_ms, now_ms) in enumerate(zip(fields, records.times_ms, records.now_ms, strict=True)):
            if field not in earliest_ms:
                earliest_ms[field] = self._get_row_time(field)
            if earliest_ms[field] + self._ttl_ms <= now_ms:
                # The row may have expired. Only the records before this one can have renewed it.
                await self._process_range(records, fields, processed_count, index)
                processed_count = index
                earliest_ms[field] = self._get_row_time(field)
                expiry_ms = earliest_ms[field] + self._ttl_ms
                if expiry_ms <= now_ms:
                    await self._delete_rows([(expiry_ms, field)])
                    earliest_ms[field] = NEVER
            if field is not None:
                earliest_ms[field] = min(earliest_ms[field], time_ms)
        await self._process_range(records, fields, processed_count, len(fields))

    async def _process_range(self, records: Records, fields: list[Any], start: int, end: int) -> None:
        """Pass the records from `start` to before `end` to the wrapped operator.

        Then set the timers of rows that are new, or have an earlier time than before.
        """
        old_times_ms = {field: self._get_row_time(field) for field in fields[start:end] if field is not None}
        await self._wrapped.process(records.select_range(start, end))
        for field, old_time_ms in old_times_ms.items():
            new_time_ms = self._get_row_time(field)
            if new_time_ms < old_time_ms:  # a new row had the time `NEVER`
                self._timers.put(field, new_time_ms + self._ttl_ms)

    def _get_row_time(self, field: bytes) -> int:
        """Return the time of a loaded row, or `NEVER` if there is none."""
        row = self._store.get(field)
        return NEVER if row is None else int(TIME.unpack_from(row)[0])

    async def advance(self, now_ms: int) -> bool:
        """Delete expired rows in the order of time, then key, and move the timers of rows that were updated since.

        Return True if more timers may be due.
        """
        due_timers = await self._timers.pop_due(now_ms, ROWS_MAX)
        has_more = len(due_timers) == ROWS_MAX
        # If more timers are due, a row that expires after the last popped timer waits for the next call. Otherwise its
        # tombstone could come before those of rows that expire earlier.
        last_timer = due_timers[-1] if has_more else (math.inf, b"")
        await self._store.load([field for _, field in due_timers])
        expired = []
        for _, field in due_timers:
            expiry_ms = self._get_row_time(field) + self._ttl_ms
            if expiry_ms <= now_ms and (expiry_ms, field) <= last_timer:
                expired.append((expiry_ms, field))
            elif expiry_ms < NEVER:  # the row still exists
                self._timers.put(field, expiry_ms)
        await self._delete_rows(sorted(expired))
        return has_more

    async def _delete_rows(self, rows: list[tuple[int, bytes]]) -> None:
        """Delete rows, given as (time of expiry, field), and forward a tombstone with the old value for each."""
        keys = [self._key.decode(field) for _, field in rows]
        old_values = [self._value.decode((self._store.get(field) or b"")[TIME.size :]) for _, field in rows]
        for _, field in rows:
            self._store.put(field, None)
        times_ms = [time_ms for time_ms, _ in rows]
        tombstones = Records(
            keys,
            values=[None] * len(rows),
            times_ms=times_ms,
            headers=[()] * len(rows),
            now_ms=times_ms,
            old=old_values,
        )
        was_expiring = self._state.is_expiring
        self._state.is_expiring = True
        try:
            await self.forward(tombstones)
        finally:
            self._state.is_expiring = was_expiring
