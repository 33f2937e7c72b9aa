"""Joins two tables by their keys if one record can change both, because they have a common source.

           ┌─► filter ─┐
    users ─┤           ├─► join
           └─► map ────┘

When the change of one side arrives, the other table may have its new row already, although that change is still on its
way. So the join collects the changes that a record causes, and makes one change of them. `run/tasks/diamonds.py` says
when it has all of them.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from redbroker.features.streams.run.functions import copy_if_mutable
from redbroker.features.streams.run.operators.table_join import RowJoiner, TableJoin
from redbroker.features.streams.state.records import Records, Row

if TYPE_CHECKING:
    from redbroker.client.values.serdes import Serde
    from redbroker.features.streams.run.context import TaskContext
    from redbroker.features.streams.state.stores.view import TimedValue, View


class DiamondJoin(TableJoin):
    """Collects the changes of both tables until `flush` is called.

    hold_count   how many operators upstream still have to pass the current record to a branch that leads here
    """

    def __init__(self, task: TaskContext, left: View, right: View, joiner: RowJoiner, key: Serde) -> None:
        super().__init__(left, right, joiner)
        self.hold_count = 0
        self._encode_key = key.encode
        self._collected: list[tuple[str, Records]] = []
        task.state.on_roll_back.append(self._collected.clear)

    async def left(self, records: Records) -> None:
        """Collect changes of the left table."""
        self._collected.append(("left", records))

    async def right(self, records: Records) -> None:
        """Collect changes of the right table."""
        self._collected.append(("right", records))

    async def flush(self) -> None:
        """Join the collected changes and forward the results, unless more changes of the same record may arrive."""
        if self.hold_count or not self._collected:
            return
        collected = list(self._collected)
        self._collected.clear()
        if len(collected) == 1:
            [(port, records)] = collected
            await getattr(super(), port)(records)
            return
        ports = [port for port, records in collected for _ in records.keys]
        batches: list[Any] = [records for _, records in collected]  # changes have all columns, also `old`
        changes = Records.from_rows([row for columns in batches for row in zip(*columns, strict=True)])
        await self.join_together(ports, changes, causes=[0] * len(ports), lookups=changes)

    async def join_together(
        self, ports: Sequence[str], changes: Records, causes: Sequence[int], lookups: Records
    ) -> None:
        """Join changes of both tables, and forward the results. If a record has changed both rows, it has one result.

        ports     the side of each change: "left" or "right"
        causes    for each change, a number for the record that has caused it
        lookups   for each change, the record with which the other table is read, if that has not changed
        """
        rows = list(zip(causes, map(self._encode_key, changes.keys), strict=True))
        left_indexes: dict[tuple[int, bytes | None], list[int]] = {}
        right_indexes: dict[tuple[int, bytes | None], list[int]] = {}
        for index, (row, port) in enumerate(zip(rows, ports, strict=True)):
            side_indexes = left_indexes if port == "left" else right_indexes
            side_indexes.setdefault(row, []).append(index)

        results: dict[int, Row | None] = {}  # by the index of the last change that is part of the result
        only_left = []
        only_right = []
        for index, row in enumerate(rows):
            if row not in right_indexes:
                only_left.append(index)
            elif row not in left_indexes:
                only_right.append(index)
            elif index == max(left_indexes[row][-1], right_indexes[row][-1]):
                results[index] = self._join_both(changes, left_indexes[row], right_indexes[row])

        left_view, right_view = self.views
        for indexes, other_view in ((only_left, right_view), (only_right, left_view)):
            if not indexes:
                continue
            other_rows = await other_view.look_up_with_times(lookups.select_at(indexes))
            for index, other_row in zip(indexes, other_rows, strict=True):
                if other_row is None and ports[index] == "left" and changes.values[index] is not None:
                    self.count_unmatched(1)
                results[index] = self._join_one(changes, index, other_row, is_left=ports[index] == "left")

        ordered_results = [results[index] for index in sorted(results)]
        await self.forward(Records.from_rows([result for result in ordered_results if result is not None]))

    def _join_both(self, changes: Records, left_indexes: list[int], right_indexes: list[int]) -> Row | None:
        """Return one change for all changes that a record has made to both rows of a key.

        Return None if the key has no joined row, and had none before.
        """
        assert changes.old is not None
        join = self._joiner.join
        last_left = left_indexes[-1]
        last_right = right_indexes[-1]
        last = max(last_left, last_right)
        key = changes.keys[last]
        # Both sides can have the same object, and the function may change its arguments.
        old = join(key, changes.old[left_indexes[0]], copy_if_mutable(changes.old[right_indexes[0]]))
        new = join(key, changes.values[last_left], copy_if_mutable(changes.values[last_right]))
        if old is None and new is None:
            return None
        time_ms = max(changes.times_ms[last_left], changes.times_ms[last_right])
        return key, new, time_ms, changes.headers[last], changes.now_ms[last], old

    def _join_one(self, changes: Records, index: int, other_row: TimedValue | None, *, is_left: bool) -> Row | None:
        """Join a change with the unchanged row of the other table. Return None if `TableJoin` would drop it."""
        assert changes.old is not None
        key = changes.keys[index]
        new_row = changes.values[index]
        old_row = changes.old[index]
        time_ms = changes.times_ms[index]
        other_value: Any = None
        if other_row is None:
            keeps_unmatched = self._joiner.keeps_left if is_left else self._joiner.keeps_right
            if not keeps_unmatched or (new_row is None and old_row is None):
                return None
        else:
            other_value = other_row.value
            time_ms = max(time_ms, other_row.time_ms)
        join = self._joiner.join
        if is_left:
            old = join(key, old_row, copy_if_mutable(other_value))
            new = join(key, new_row, other_value)
        else:
            old = join(key, copy_if_mutable(other_value), old_row)
            new = join(key, other_value, new_row)
        return key, new, time_ms, changes.headers[index], changes.now_ms[index], old
