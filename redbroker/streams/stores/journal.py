"""What a batch has written to tables, so that a join can read them as they were at each record (`tasks/mixed.py`)."""

from __future__ import annotations

from collections.abc import Iterable
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from redbroker.streams.stores.store import MISSING
from redbroker.streams.stores.view import Valued, View

if TYPE_CHECKING:
    from redbroker.engine.streams.stored_task import StateReads
    from redbroker.streams.records import Records


class Placed(list[tuple[str, bytes | None]]):
    """The headers of a record, which operators pass on to its results, with its place in the batch."""

    __slots__ = ("place",)
    place: int


def placed(records: Records, places: Iterable[int]) -> Records:
    """The same records at these places."""
    headers = list(map(Placed, records.headers))
    for each, place in zip(headers, places, strict=True):
        each.place = place
    return records._replace(headers=headers)


def places_of(records: Records) -> list[int]:
    """The places that `placed` has set."""
    return list(map(attrgetter("place"), records.headers))


class Journal:
    """The changes of all tables: `written` as in `StateReads`, and the place of each."""

    def __init__(self, reads: StateReads) -> None:
        self._reads = reads
        self.places: list[int] = []
        self.written: list[Any] = []

    def results(self, records: Records) -> None:
        """An operator has these results. If it is a table, it has written one value for each."""
        if (written := self._reads.written) is not None:
            assert len(written) == 4 * len(records.keys)
            self.places += places_of(records)
            self.written += written
            self._reads.written = None


class JournalView(View):
    """A table. For records, it undoes the changes of the batch, and repeats them between the reads."""

    def __init__(self, view: View, journal: Journal) -> None:
        self._view = view
        self._journal = journal

    async def load(self, keys: Iterable[Any]) -> None:
        await self._view.load(keys)

    def get(self, key: Any) -> Valued | None:
        return self._view.get(key)

    async def get_many(self, records: Records) -> list[Any]:
        return await View.get_many(self, records) if self._journal.places else await self._view.get_many(records)

    async def rows(self, records: Records) -> list[Valued | None]:
        if not (places := self._journal.places):
            return await self._view.rows(records)
        values, fields, before, after = (self._journal.written[each::4] for each in range(4))
        undone = sorted(range(len(places)), key=places.__getitem__)[::-1]
        get = self._view.get
        found = []
        for at in undone:
            if before[at] is MISSING:
                del values[at][fields[at]]
            else:
                values[at][fields[at]] = before[at]
        try:
            await self._view.load([key for key in records.keys if key is not None])
            for key, place in zip(records.keys, places_of(records), strict=True):
                while undone and places[undone[-1]] <= place:
                    at = undone.pop()
                    values[at][fields[at]] = after[at]
                found.append(None if key is None else get(key))
        finally:
            for at in reversed(undone):
                values[at][fields[at]] = after[at]
        return found
