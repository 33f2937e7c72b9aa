"""Joins two tables by their keys. Each change of one side is joined with the current row of the other."""

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from redbroker.features.streams.run.functions import call_for_each_row, copy_if_mutable
from redbroker.features.streams.run.operator import Operator
from redbroker.features.streams.state.records import Records
from redbroker.features.streams.state.stores.view import TimedValue, View


class RowJoiner(NamedTuple):
    """Combines the two rows of a key with `function(key, left, right)`.

    keeps_left, keeps_right   whether a left or right row without its partner is in the result
    """

    function: Callable[[Any, Any, Any], Any]
    keeps_left: bool
    keeps_right: bool

    def join(self, key: Any, left: Any, right: Any) -> Any:
        """Return the joined row. None if a row is missing that this kind of join needs."""
        if left is None and (right is None or not self.keeps_right):
            return None
        if right is None and not self.keeps_left:
            return None
        return self.function(key, left, right)


class TableJoin(Operator):
    """Receives the changes of both tables.

    As in Kafka, a deletion is forwarded even if there was no joined row, unless the other table does not have the key.
    """

    def __init__(self, left: View, right: View, joiner: RowJoiner) -> None:
        super().__init__()
        self.views = [left, right]
        self.count_unmatched: Callable[[int], None] = lambda count: None  # set by `Pipeline`
        self._joiner = joiner

    async def left(self, records: Records) -> None:
        """Join changes of the left table with the rows of the right one."""
        _, right_view = self.views
        rows = await right_view.look_up_with_times(records)
        if None in rows:
            pairs = zip(records.values, rows, strict=True)
            self.count_unmatched(sum(value is not None and row is None for value, row in pairs))
        await self._join_changes(records, rows, self._joiner.join, keeps_unmatched=self._joiner.keeps_left)

    async def right(self, records: Records) -> None:
        """Join changes of the right table with the rows of the left one."""
        left_view, _ = self.views
        join = self._joiner.join
        await self._join_changes(
            records,
            await left_view.look_up_with_times(records),
            lambda key, right, left: join(key, left, right),
            keeps_unmatched=self._joiner.keeps_right,
        )

    async def _join_changes(
        self,
        records: Records,
        other_rows: list[TimedValue | None],
        join: Callable[[Any, Any, Any], Any],
        keeps_unmatched: bool,
    ) -> None:
        """Join the new and the old row of each change with the current row of the other table, and forward the changes.

        `join` gets key, changed row and other row. A change without another row is dropped, unless `keeps_unmatched`.
        """
        assert records.old is not None
        new_values: list[Any] = []
        old_values: list[Any] = []
        times_ms: list[int] = []
        are_forwarded: list[bool] = []
        for key, new_row, old_row, time_ms, other_row in zip(
            records.keys,
            records.values,
            records.old,
            records.times_ms,
            other_rows,
            strict=True,
        ):
            has_own_row = new_row is not None or old_row is not None
            are_forwarded.append(other_row is not None or (keeps_unmatched and has_own_row))
            other_value = None if other_row is None else other_row.value
            old_values.append(join(key, old_row, copy_if_mutable(other_value)))
            new_values.append(join(key, new_row, other_value))
            times_ms.append(time_ms if other_row is None else max(time_ms, other_row.time_ms))
        joined = Records(records.keys, new_values, times_ms, records.headers, records.now_ms, old=old_values)
        await self.forward(joined if all(are_forwarded) else joined.select_where(are_forwarded))


class JoinedView(View):
    """The rows of two joined tables."""

    def __init__(self, left: View, right: View, joiner: RowJoiner) -> None:
        self._left = left
        self._right = right
        self._joiner = joiner

    async def load(self, keys: Iterable[Any]) -> None:
        keys = list(keys)
        await self._left.load(keys)
        await self._right.load(keys)

    def get(self, key: Any) -> TimedValue | None:
        """Join the rows of a loaded key. Return the result with the later of their times, or None if there is none."""
        left = self._left.get(key)
        right = self._right.get(key)
        left_value = None if left is None else left.value
        right_value = None if right is None else right.value
        value = self._joiner.join(key, left_value, right_value)
        if value is None:
            return None
        return TimedValue(value, max(row.time_ms for row in (left, right) if row is not None))

    async def look_up(self, records: Records) -> list[Any]:
        """Return the joined row for each record; None if there is none."""
        left = await self._left.look_up(records)
        right = await self._right.look_up(records)
        return call_for_each_row(self._joiner.join, records.keys, left, right)
