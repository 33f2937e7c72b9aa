"""Joins two tables by their keys. Each change of one side is joined with the current row of the other."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from redbroker.streams.functions import call_each, own_copy
from redbroker.streams.operator import Operator
from redbroker.streams.records import Records
from redbroker.streams.stores.view import Valued, View


class RowJoiner(NamedTuple):
    """Combines the two rows of a key with `function(key, left, right)`.

    alone_left, alone_right   whether a left or right row without its partner is in the result
    """

    function: Callable[[Any, Any, Any], Any]
    alone_left: bool
    alone_right: bool

    def join(self, key: Any, left: Any, right: Any) -> Any:
        """The joined row; None if there is none."""
        if left is None and (right is None or not self.alone_right):
            return None
        if right is None and not self.alone_left:
            return None
        return self.function(key, left, right)


class TableJoin(Operator):
    """Receives the changes of both tables.

    As in Kafka, a deletion is forwarded even if there was no joined row, unless the other table does not have the key.
    """

    def __init__(self, left: View, right: View, joiner: RowJoiner) -> None:
        super().__init__()
        self.views = [left, right]
        self._joiner = joiner

    async def left(self, records: Records) -> None:
        """Process changes of the left table."""
        await self._join(records, self.views[1], self._joiner.join, self._joiner.alone_left)

    async def right(self, records: Records) -> None:
        """Process changes of the right table."""
        join = self._joiner.join
        await self._join(records, self.views[0], lambda key, own, left: join(key, left, own), self._joiner.alone_right)

    async def _join(self, records: Records, others: View, join: Callable[[Any, Any, Any], Any], alone: bool) -> None:
        assert records.old is not None
        new: list[Any] = []
        old: list[Any] = []
        times_ms: list[int] = []
        wanted: list[bool] = []
        for key, after, before, time_ms, other in zip(
            records.keys, records.values, records.old, records.times_ms, await others.rows(records), strict=True
        ):
            wanted.append(other is not None or (alone and (after is not None or before is not None)))
            value = None if other is None else other.value
            old.append(join(key, before, own_copy(value)))
            new.append(join(key, after, value))
            times_ms.append(time_ms if other is None else max(time_ms, other.time_ms))
        joined = Records(records.keys, new, times_ms, records.headers, records.now_ms, old)
        await self.forward(joined if all(wanted) else joined.where(wanted))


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

    def get(self, key: Any) -> Valued | None:
        found = [self._left.get(key), self._right.get(key)]
        left, right = (None if each is None else each.value for each in found)
        value = self._joiner.join(key, left, right)
        return None if value is None else Valued(value, max(each.time_ms for each in found if each is not None))

    async def get_many(self, records: Records) -> list[Any]:
        left = await self._left.get_many(records)
        right = await self._right.get_many(records)
        return call_each(self._joiner.join, records.keys, left, right)
