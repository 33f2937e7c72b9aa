"""What a batch has written to tables, so that a join reads them as they were at each record (`run/tasks/mixed.py`)."""

from collections.abc import Iterable
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from redbroker.features.streams.state.stores.store import MISSING
from redbroker.features.streams.state.stores.view import TimedValue, View

if TYPE_CHECKING:
    from redbroker.features.streams.state.records import Records
    from redbroker.features.streams.storage.stored_task import StateReads


ITEMS_PER_WRITE = 4
"""The length of one change in the flat list `Journal.written`."""


class PositionedHeaders(list[tuple[str, bytes | None]]):
    """The headers of a record, with its position in the batch. Operators pass headers on, so results have it, too."""

    __slots__ = ("position",)
    position: int


def assign_positions(records: Records, positions: Iterable[int]) -> Records:
    """Return the records with headers that carry these positions in the batch.

    A position says when a record would be processed if the batch were processed one by one. It is an attribute of the
    list of headers, because operators pass that list on to their results.
    """
    header_column = list(map(PositionedHeaders, records.headers))
    for headers, position in zip(header_column, positions, strict=True):
        headers.position = position
    return records._replace(headers=header_column)


def get_positions(records: Records) -> list[int]:
    """Return the position in the batch of each record, as `assign_positions` has set it."""
    return list(map(attrgetter("position"), records.headers))


class Journal:
    """The changes that one batch has made to all tables.

    written     four items per change: the values of its store, the key, and its value before and after
    positions   for each change, the position in the batch of the record that has made it
    """

    def __init__(self, reads: StateReads) -> None:
        self._reads = reads
        self.positions: list[int] = []
        self.written: list[Any] = []

    def record_writes(self, records: Records) -> None:
        """Add the writes that a table's operator has just made to the journal, so that joins can undo them.

        `records` are the operator's results: one for each write, whose position in the batch is noted with it.
        """
        written = self._reads.written
        if written is None:  # stores collect their writes only while the operator of a table runs
            return
        assert len(written) == ITEMS_PER_WRITE * len(records.keys)
        self.positions += get_positions(records)
        self.written += written
        self._reads.written = None


class JournalView(View):
    """Reads a table as it was at the position of each record, although the whole batch has changed it already."""

    def __init__(self, view: View, journal: Journal) -> None:
        self._view = view
        self._journal = journal

    async def load(self, keys: Iterable[Any]) -> None:
        await self._view.load(keys)

    def get(self, key: Any) -> TimedValue | None:
        return self._view.get(key)

    async def look_up(self, records: Records) -> list[Any]:
        """Return the value of the row for each record, as it was at the record's position in the batch."""
        if self._journal.positions:
            return await View.look_up(self, records)  # the default, which uses `look_up_with_times` of this class
        return await self._view.look_up(records)

    async def look_up_with_times(self, records: Records) -> list[TimedValue | None]:
        """Return the value and time of the row for each record, as they were at the record's position in the batch.

        The batch has changed the table already. So all its changes are undone in memory, and then made again in the
        order of their positions, with each read at its place between them. At the end, all changes are applied again.
        """
        change_positions = self._journal.positions
        if not change_positions:
            return await self._view.look_up_with_times(records)
        written = self._journal.written
        # `written` is a flat list. Each change has the dict of its store, a field, the old value and the new value.
        store_values = written[0::ITEMS_PER_WRITE]
        fields = written[1::ITEMS_PER_WRITE]
        old_values = written[2::ITEMS_PER_WRITE]
        new_values = written[3::ITEMS_PER_WRITE]
        undone = sorted(range(len(change_positions)), key=change_positions.__getitem__)
        undone.reverse()  # the indexes of the changes, latest first
        for change in undone:
            if old_values[change] is MISSING:  # the field was not in memory
                del store_values[change][fields[change]]
            else:
                store_values[change][fields[change]] = old_values[change]
        get_row = self._view.get
        rows = []
        try:
            await self._view.load([key for key in records.keys if key is not None])
            for key, position in zip(records.keys, get_positions(records), strict=True):
                while undone and change_positions[undone[-1]] <= position:
                    change = undone.pop()
                    store_values[change][fields[change]] = new_values[change]
                rows.append(None if key is None else get_row(key))
        finally:
            for change in reversed(undone):
                store_values[change][fields[change]] = new_values[change]
        return rows
