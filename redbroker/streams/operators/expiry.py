"""Deletes rows of a table that were not updated for some stream time."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

from redbroker.streams.operator import Operator
from redbroker.streams.records import Records
from redbroker.streams.stores.store import TIME

if TYPE_CHECKING:
    from redbroker.streams.context import TaskContext
    from redbroker.streams.values.serdes import Serde


NEVER = 1 << 62
ROWS_MAX = 2_000
"""Rows that are deleted between two commits."""


class Expiring(Operator):
    """Wraps an operator that stores rows after their time. A row expires `ttl_ms` after this time, with a tombstone.

    A record for an expired row begins a new one. So a batch is split there: the results do not depend on batches.

    timers   one for each row. It is moved only when it is due, and not with each update
    """

    def __init__(
        self, task: TaskContext, operator: Operator, store: str, key: Serde, value: Serde, ttl_ms: int
    ) -> None:
        super().__init__()
        operator.next = self.next
        self._operator = operator
        self._store = task.store(store)
        self._timers = task.timers(store)
        self._key = key
        self._value = value
        self._ttl_ms = ttl_ms

    @property
    def next_ms(self) -> float:
        return self._timers.next_ms

    async def process(self, records: Records) -> None:
        fields: list[Any] = list(map(self._key.encode, records.keys))
        await self._store.load([each for each in fields if each is not None])
        oldest: dict[Any, int] = {None: NEVER}  # the times of rows, or earlier ones
        done = 0
        for place, (field, time_ms, now_ms) in enumerate(zip(fields, records.times_ms, records.now_ms, strict=True)):
            if field not in oldest:
                oldest[field] = self._time_ms(field)
            if oldest[field] + self._ttl_ms <= now_ms:
                await self._process(records, fields, done, place)
                done = place
                oldest[field] = self._time_ms(field)
                if oldest[field] + self._ttl_ms <= now_ms:
                    await self._expire([(oldest[field] + self._ttl_ms, field)])
                    oldest[field] = NEVER
            if field is not None:
                oldest[field] = min(oldest[field], time_ms)
        await self._process(records, fields, done, len(fields))

    async def _process(self, records: Records, fields: list[Any], first: int, last: int) -> None:
        """Process some records, and set the timers of new rows."""
        before = {field: self._time_ms(field) for field in fields[first:last] if field is not None}
        await self._operator.process(records.part(first, last))
        for field, time_ms in before.items():
            if (now := self._time_ms(field)) < time_ms:
                self._timers.put(field, now + self._ttl_ms)

    def _time_ms(self, field: bytes) -> int:
        """The time of a row; `NEVER` if there is none."""
        row = self._store.get(field)
        return NEVER if row is None else int(TIME.unpack_from(row)[0])

    async def advance(self, now_ms: int) -> bool:
        """Delete expired rows, in the order of time, then key."""
        due = await self._timers.due(now_ms, ROWS_MAX)
        more = len(due) == ROWS_MAX
        last = due[-1] if more else (math.inf, b"")  # other rows can expire after this one
        await self._store.load([field for _, field in due])
        expired = []
        for _, field in due:
            expiry = self._time_ms(field) + self._ttl_ms, field
            if expiry[0] <= now_ms and expiry <= last:
                expired.append(expiry)
            elif expiry[0] < NEVER:
                self._timers.put(field, expiry[0])
        await self._expire(sorted(expired))
        return more

    async def _expire(self, rows: list[tuple[int, bytes]]) -> None:
        """Delete rows (time, key), and forward that."""
        keys = [self._key.decode(field) for _, field in rows]
        old = [self._value.decode((self._store.get(field) or b"")[TIME.size :]) for _, field in rows]
        for _, field in rows:
            self._store.put(field, None)
        times_ms = [time_ms for time_ms, _ in rows]
        await self.forward(Records(keys, [None] * len(rows), times_ms, [()] * len(rows), times_ms, old))
