"""Records on their way through a topology: columns, because a whole batch is then one call of `map`."""

from collections.abc import Collection, Iterator, Sequence
from itertools import compress
from typing import Any, NamedTuple

Headers = Sequence[tuple[str, bytes | None]]
Row = tuple[Any, Any, int, Headers, int] | tuple[Any, Any, int, Headers, int, Any]
"""Key, value, time, headers and stream time of one record; for changes of a table, also the value before."""


class Records(NamedTuple):
    """A batch of records in order, stored as columns of the same length.

    times_ms   the timestamps, in ms since 1970
    now_ms     the stream time of the task at each record: the largest timestamp up to there
    old        only for changes of a table: the previous value of each key
    """

    keys: Sequence[Any]
    values: Sequence[Any]
    times_ms: Sequence[int]
    headers: Sequence[Headers]
    now_ms: Sequence[int]
    old: Sequence[Any] | None = None

    @classmethod
    def from_rows(cls, rows: Collection[Row]) -> Records:
        """Build the columns from one tuple per record."""
        if not rows:
            return cls(keys=(), values=(), times_ms=(), headers=(), now_ms=())
        columns = zip(*rows, strict=True)
        return cls(*map(list, columns))

    def select_where(self, mask: Sequence[Any]) -> Records:
        """Return the records for which `mask` has a true value at the same index."""
        old = None if self.old is None else list(compress(self.old, mask))
        return Records(
            keys=list(compress(self.keys, mask)),
            values=list(compress(self.values, mask)),
            times_ms=list(compress(self.times_ms, mask)),
            headers=list(compress(self.headers, mask)),
            now_ms=list(compress(self.now_ms, mask)),
            old=old,
        )

    def select_at(self, indexes: Sequence[int]) -> Records:
        """Return the records at these indexes, in that order. An index can be there several times."""

        def pick(column: Any) -> list[Any]:
            return [column[index] for index in indexes]

        return Records(
            keys=pick(self.keys),
            values=pick(self.values),
            times_ms=pick(self.times_ms),
            headers=pick(self.headers),
            now_ms=pick(self.now_ms),
            old=None if self.old is None else pick(self.old),
        )

    def select_range(self, start: int, end: int) -> Records:
        """Return the records from index `start` up to, but not including, `end`."""
        columns: Any = (column[start:end] if column else column for column in self)  # `old` can be None
        return Records(*columns)

    def split_into_single(self) -> Iterator[Records]:
        """Yield a batch of one record for each record."""
        columns = self[:-1] if self.old is None else self  # `old` is the last column, and None cannot be zipped
        for row in zip(*columns, strict=True):
            yield Records(*([item] for item in row))

    def with_values(self, values: Sequence[Any]) -> Records:
        """Return these records with other values, and without previous values (`old`)."""
        return Records(self.keys, values, self.times_ms, self.headers, self.now_ms)

    def with_keys(self, keys: Sequence[Any]) -> Records:
        """Return these records with other keys, and without previous values (`old`)."""
        return Records(keys, self.values, self.times_ms, self.headers, self.now_ms)
