"""The rows whose last change was left out, with the values that later operations still have: see tasks/left_out.py.

A row of a group is known by a header. Without it, as from an app that stopped at failures, it is known by its value.
So the value of a row with a header also has a field, which names that of the row: the next change may have no header.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b
from typing import TYPE_CHECKING, Any

import orjson

from redbroker.streams.marks import ROW
from redbroker.streams.stores.view import Valued, View

if TYPE_CHECKING:
    from redbroker.streams.records import Records
    from redbroker.streams.stores.store import Store
    from redbroker.streams.topology import Node, Subtopology


STORE = "rb-left-out"
COUNT = b"count"
NAMES = b"+"


class LeftRows:
    """One store for all operations of a task. A field has a list, because rows can have equal values."""

    def __init__(self, store: Store, subtopology: Subtopology) -> None:
        self.store = store
        self.are_possible = False
        self._names: dict[Node, str] = {}  # by topics and stores, which stay if operations get other numbers
        for node in subtopology.nodes:
            name = "+".join(map(self._names.__getitem__, node.parents)) or str(node.topic)
            if node.stores:
                name = subtopology.stored_as.get(node.stores[0], node.stores[0])
            while node.rows and name in self._names.values():  # the same tables can be joined twice
                name += "'"
            self._names[node] = name

    def view(self, node: Node, view: View) -> View:
        """The rows of a joined table, as later joins have got them."""
        return PassedView(self, node, view) if self.are_possible else view

    @property
    def count(self) -> int:
        """How many rows there are."""
        return int(self.store.get(COUNT) or 0)

    async def load(self, fields: Iterable[bytes] = ()) -> bool:
        """Read some fields, and return whether one of them has a row."""
        if not self.store.is_loaded(COUNT):
            await self.store.load([COUNT])
        fields = list(fields) if self.count else []
        await self.store.load(fields)
        return any(map(self.store.get, fields))

    async def has_some(self, node: Node, records: Records) -> bool:
        """Whether the last change of one of these rows was left out."""
        if not node.parents:
            await self.load(field + NAMES for one in records.one_by_one() for field in self._fields(node, one)[-1:])
        return await self.load(field for one in records.one_by_one() for field in self._fields(node, one))

    async def expect_none(self, node: Node, records: Records) -> None:
        """Let a batch of several topics fail if it has such a row: a record alone gets its earlier value."""
        if await self.has_some(node, records):
            raise LookupError("the last change of a row was left out")

    def values(self, field: bytes) -> list[bytes | None]:
        """The encoded values of a loaded field."""
        stored = self.store.get(field) if self.store.is_loaded(field) else None
        return [None if each is None else each.encode("latin-1") for each in orjson.loads(stored or b"[]")]

    def take(self, node: Node, one: Records) -> Records | None:
        """The change with the value that it really replaces, if that is another one."""
        assert node.rows is not None
        for field in (fields := self._fields(node, one)):
            if values := self.values(field):
                if field in (named := self.values(fields[-1] + NAMES)):
                    self._put(fields[-1] + NAMES, [each for each in named if each != field], 0)
                old = node.rows[1].decode(values.pop())
                self._put(field, values, -1)
                return (
                    one._replace(old=[old]) if node.parents else one.with_values([old._replace(new=one.values[0].new)])
                )
        return None

    async def keep(self, node: Node, one: Records) -> None:
        """Store what a change that is left out has not replaced."""
        assert node.rows is not None
        [new] = one.values
        old = (one.old or [None])[0] if node.parents else new._replace(new=None)
        fields = self._fields(node, one if node.parents else one.with_values([new._replace(old=new.new)]), named=False)
        await self.store.load([*fields, *(each + NAMES for each in fields[1:]), COUNT])
        for field in fields[:1]:
            self._put(field, [*self.values(field), node.rows[1].encode(old)], 1)
        for field in fields[1:]:
            self._put(field + NAMES, [*self.values(field + NAMES), fields[0]], 0)

    def _put(self, field: bytes, values: list[bytes | None], more: int) -> None:
        texts = [None if each is None else each.decode("latin-1") for each in values]
        self.store.put(field, orjson.dumps(texts) if texts else None)
        self.store.put(COUNT, b"%d" % (self.count + more))

    def field_of(self, node: Node, key: Any, *row: Any) -> bytes:
        """The field of a row of an operation."""
        assert node.rows is not None
        return blake2b(repr((self._names[node], node.rows[0].encode(key), row)).encode(), digest_size=16).digest()

    def _fields(self, node: Node, one: Records, *, named: bool = True) -> list[bytes]:
        """Where the row of a change may be. Changes of groups come from a source, so their node has no parents."""
        assert node.rows is not None
        [key] = one.keys
        [change] = one.values
        [headers] = one.headers
        if node.parents:
            return [self.field_of(node, key)]
        fields = [self.field_of(node, key, ROW, bytes(data or b"")) for name, data in headers if name == ROW][-1:]
        if change.old is None:
            return fields
        by_value = self.field_of(node, key, node.rows[1].encode(change._replace(new=None)))
        return [*(fields or filter(None, self.values(by_value + NAMES) if named else ())), by_value]


class PassedView(View):
    """A view without the changes that are left out."""

    def __init__(self, rows: LeftRows, node: Node, view: View) -> None:
        self._rows = rows
        self._node = node
        self._view = view

    async def get_many(self, records: Records) -> list[Any]:
        if not await self._rows.has_some(self._node, records):
            return await self._view.get_many(records)
        if len(records.keys) == 1:
            return await super().get_many(records)
        return [row for one in records.one_by_one() for row in await self.get_many(one)]

    async def load(self, keys: Iterable[Any]) -> None:
        await self._view.load(keys := list(keys))
        await self._rows.load(self._rows.field_of(self._node, key) for key in keys)

    def get(self, key: Any) -> Valued | None:
        assert self._node.rows is not None
        if not self._rows.count or not (values := self._rows.values(self._rows.field_of(self._node, key))):
            return self._view.get(key)
        return None if values[-1] is None else Valued(self._node.rows[1].decode(values[-1]), -1)
