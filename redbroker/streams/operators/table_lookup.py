"""Joins records with the rows that a table has at this time. Changes of the table cause no results."""

from __future__ import annotations

from itertools import compress
from typing import TYPE_CHECKING

from redbroker.streams.functions import call_for_each_row
from redbroker.streams.operator import Operator

if TYPE_CHECKING:
    from redbroker.streams.context import TaskContext
    from redbroker.streams.joins import Joiner
    from redbroker.streams.records import Records
    from redbroker.streams.stores.view import RowLookup


class TableLookup(Operator):
    """Joins records with the rows of a table. `process` gets the records, and `ignore` the changes of the table.

    is_left_join   records without a row are in the result, too
    needs_key      records without a key are skipped
    """

    def __init__(
        self, task: TaskContext, name: str, rows: RowLookup, joiner: Joiner, *, is_left_join: bool, needs_key: bool
    ) -> None:
        super().__init__()
        self._counts = task.counts
        self._name = name
        self.rows = rows
        self._joiner = joiner
        self._is_left_join = is_left_join
        self._needs_key = needs_key

    async def ignore(self, records: Records) -> None:
        """Do nothing with changes of the table.

        The table is connected to this operator only so that the table and the stream are in the same task, which
        processes the records of both in the order of time.
        """

    async def process(self, records: Records) -> None:
        """Join each record with its row, and forward the results.

        Those without a value are skipped, as in Kafka Streams.
        """
        records = self._counts.skip_incomplete(self._name, records, needs_key=self._needs_key, needs_value=True)
        rows = await self.rows.look_up(records)
        if not self._is_left_join and None in rows:
            has_row = [row is not None for row in rows]
            records = records.select_where(has_row)
            rows = list(compress(rows, has_row))
        await self.forward(records.with_values(call_for_each_row(self._joiner, records.keys, records.values, rows)))
