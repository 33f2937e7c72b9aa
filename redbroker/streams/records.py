"""Records on their way through a topology: columns, because a whole batch is then one call of `map`."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from itertools import compress
from typing import Any, NamedTuple

Headers = Sequence[tuple[str, bytes | None]]
Row = tuple[Any, Any, int, Headers, int] | tuple[Any, Any, int, Headers, int, Any]
"""Key, value, time, headers and stream time of one record; for changes of a table, also the value before."""


class Records(NamedTuple):
    """Some records in order. All columns have the same length.

    times_ms   timestamps, in ms since 1970
    now_ms     the stream time of the task at each record: the largest timestamp up to there
    old        only for changes of a table: the values before
    """

    keys: Sequence[Any]
    values: Sequence[Any]
    times_ms: Sequence[int]
    headers: Sequence[Headers]
    now_ms: Sequence[int]
    old: Sequence[Any] | None = None

    @classmethod
    def of(cls, rows: Collection[Row]) -> Records:
        """Records whose columns come from rows."""
        return cls(*map(list, zip(*rows, strict=True))) if rows else cls((), (), (), (), ())

    def where(self, wanted: Sequence[Any]) -> Records:
        """The records whose place in `wanted` is true."""
        old = None if self.old is None else list(compress(self.old, wanted))
        return Records(
            list(compress(self.keys, wanted)),
            list(compress(self.values, wanted)),
            list(compress(self.times_ms, wanted)),
            list(compress(self.headers, wanted)),
            list(compress(self.now_ms, wanted)),
            old,
        )

    def at(self, places: Sequence[int]) -> Records:
        """The records at these places. One can be there several times."""

        def of(column: Any) -> list[Any]:
            return [column[place] for place in places]

        old = None if self.old is None else of(self.old)
        return Records(of(self.keys), of(self.values), of(self.times_ms), of(self.headers), of(self.now_ms), old)

    def part(self, first: int, last: int) -> Records:
        """The records from `first` to `last`, without this one."""
        return Records(*(column and column[first:last] for column in self))  # type: ignore[arg-type]

    def one_by_one(self) -> Iterator[Records]:
        """Each record for itself."""
        for columns in zip(*(self if self.old is not None else self[:-1]), strict=True):
            yield Records(*([each] for each in columns))

    def with_values(self, values: Sequence[Any]) -> Records:
        """The same records with other values."""
        return Records(self.keys, values, self.times_ms, self.headers, self.now_ms)

    def with_keys(self, keys: Sequence[Any]) -> Records:
        """The same records with other keys."""
        return Records(keys, self.values, self.times_ms, self.headers, self.now_ms)
