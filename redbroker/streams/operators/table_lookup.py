"""Joins records with the rows that a table has at this time. Changes of the table cause no results."""

from __future__ import annotations

from itertools import compress
from typing import TYPE_CHECKING

from redbroker.streams.functions import call_each
from redbroker.streams.operator import Operator

if TYPE_CHECKING:
    from redbroker.streams.context import TaskContext
    from redbroker.streams.joins import Joiner
    from redbroker.streams.records import Records
    from redbroker.streams.stores.view import Rows


class TableLookup(Operator):
    """The method `process` gets the records, and `ignore` the changes of the table.

    left        also records without a row are in the result
    needs_key   records without a key are skipped
    """

    def __init__(
        self, task: TaskContext, name: str, rows: Rows, joiner: Joiner, *, left: bool, needs_key: bool
    ) -> None:
        super().__init__()
        self._counts = task.counts
        self._name = name
        self.rows = rows
        self._joiner = joiner
        self._left = left
        self._needs_key = needs_key

    async def ignore(self, records: Records) -> None:
        """Do nothing. But the table is in the same task now, which processes its topics in the order of time."""

    async def process(self, records: Records) -> None:
        """Join records. Those without a value are skipped, as in Kafka Streams."""
        records = self._counts.usable(self._name, records, keys=self._needs_key, values=True)
        rows = await self.rows.get_many(records)
        if not self._left and None in rows:
            found = [row is not None for row in rows]
            records = records.where(found)
            rows = list(compress(rows, found))
        await self.forward(records.with_values(call_each(self._joiner, records.keys, records.values, rows)))
