"""The rows that a table without `history` has replaced, for as long as delayed records can still ask for them.

    store:<NAME>             u1 → 12:40 Oslo
    store:<NAME>:replaced    =u1 → 09:00 Rome, 12:30 deleted, 12:40 Oslo
    timers:<NAME>:replaced   u1 → 12:40, when it last changed

Only rows that have changed lately are here, so a running application can begin with none. They are kept as they were
stored. So tables that are computed from this one need nothing of their own.
"""

from bisect import bisect_right
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from redbroker.features.streams.state.stores.history import ROW_PREFIX, History
from redbroker.features.streams.state.stores.store import TIME

if TYPE_CHECKING:
    from redbroker.features.streams.state.stores.horizon import Horizon
    from redbroker.features.streams.state.stores.store import Store
    from redbroker.features.streams.state.stores.timers import Timers
    from redbroker.features.streams.state.stream_time import StreamTime


FORGOTTEN_MIN = 1_000
"""So many outdated rows are deleted with each batch, besides one for each of its records."""
BEFORE_ALL_MS = -1


class Replacement(NamedTuple):
    """One change of a table. `old` and `new` are the stored rows, with their times; None if there is none."""

    field: bytes
    old: bytes | None
    new: bytes | None
    time_ms: int
    now_ms: int


class ReplacedRows(History):
    """The recent versions of the rows of a table. Their values are the stored rows, with their times."""

    def __init__(self, store: Store, timers: Timers, time: StreamTime, horizon: Horizon) -> None:
        super().__init__(store, kept_ms=0, time=time, horizon=horizon)
        self._timers = timers
        self._lookups = horizon

    async def add_changes(self, changes: Sequence[Replacement]) -> None:
        """Keep the rows that these changes have replaced, and delete some that are outdated."""
        await self.load([], [])
        self.move_horizon()
        await self.forget_outdated(len(changes))
        await self.load([change.field for change in changes], [change.time_ms for change in changes])
        changed_ms = {}
        for field, old, new, time_ms, now_ms in changes:
            latest_ms = self.get_latest_time(field)
            if latest_ms is None:
                if old is None:
                    latest_ms = self._compute_absent_since_ms(min(time_ms, now_ms))
                else:
                    latest_ms = TIME.unpack_from(old)[0]
                self.insert(field, latest_ms, old, now_ms)
            # The last change of a row counts, even if it has an earlier time than the one before.
            changed_ms[field] = max(time_ms, latest_ms)
            self.insert(field, changed_ms[field], new, now_ms)
        for field, time_ms in changed_ms.items():
            self._timers.put(field, time_ms)
        await self.save()

    def _compute_absent_since_ms(self, created_ms: int) -> int:
        """Return from which time on records get no row for a key whose row is created now, with the time `created_ms`.

        That covers all results that are held back now, however late they come. Older records that are overdue get the
        current row, as those without a delay do. Otherwise they would find nothing in a table that was loaded before
        them, and nothing would be counted.
        """
        reached_ms = int(min(created_ms, self._held_ms, self._time.held_ms))
        return max(BEFORE_ALL_MS, self._lookups.compute_expected_ms(reached_ms))

    async def forget_outdated(self, record_count: int) -> None:
        """Delete the versions of some rows that have not changed since the horizon, in a batch of so many records."""
        outdated = await self._timers.pop_due(self._compute_outdated_ms(), FORGOTTEN_MIN + record_count)
        if not outdated:
            return
        await self.load([field for _, field in outdated], [time_ms for time_ms, _ in outdated])
        for _, field in outdated:
            await self.forget(field)
        await self.save()

    def get_row_at(self, field: bytes, time_ms: int, now_ms: int, current: bytes | None) -> bytes | None:
        """Return the stored row of a loaded field at a time. If that is not kept, return the `current` one.

        `now_ms` is the stream time at the record that asks.
        """
        if current is not None and TIME.unpack_from(current)[0] <= time_ms:
            return current
        latest_ms = self.get_latest_time(field)
        if latest_ms is None or latest_ms <= time_ms:
            return current
        versions = self._get_versions(self._find_part(ROW_PREFIX + field, time_ms))
        index = bisect_right(versions.times_ms, time_ms) - 1
        if index >= 0:
            return versions.get_value(index)
        # The changes of a batch can be applied before its earlier records are joined. These are not overdue.
        is_created_later = versions.get_value(0) is None and not self._lookups.is_overdue(time_ms, now_ms)
        return None if is_created_later else current
