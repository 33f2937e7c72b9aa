"""The rows whose last change was left out, with the values that later operations still have: see run/tasks/left_out.py.

A row of a group is known by a header. Without it, as from an app that stopped at failures, it is known by its value.
So the value of a row with a header also has a field, which names that of the row: the next change may have no header.
"""

from collections.abc import Iterable, Iterator
from hashlib import blake2b
from typing import TYPE_CHECKING, Any

import orjson

from redbroker.base.hidden_headers import ROW
from redbroker.features.streams.state.stores.view import TimedValue, View

if TYPE_CHECKING:
    from redbroker.features.streams.plan.nodes import Node, Subtopology
    from redbroker.features.streams.state.records import Records
    from redbroker.features.streams.state.stores.store import Store


LEFT_OUT_STORE = "rb-left-out"
COUNT_FIELD = b"count"
ALIAS_SUFFIX = b"+"


class LeftOutRows:
    """The values that later operations still have of rows whose last change was left out.

    There is one store for all operations of a task. A field has a list, because rows can have equal values.
    `are_possible` is False if the task has no such rows, and skips no failures.
    """

    def __init__(self, store: Store, subtopology: Subtopology) -> None:
        self.store = store
        self.are_possible = False
        # Each node gets a name for its stored fields. It is made of the names of topics and stores, because these stay
        # the same if a new version of the app numbers its operations differently.
        self._names: dict[Node, str] = {}
        for node in subtopology.nodes:
            name = "+".join(map(self._names.__getitem__, node.parents)) or str(node.topic)
            if node.stores:
                name = subtopology.stored_as.get(node.stores[0], node.stores[0])
            while node.row_serdes and name in self._names.values():  # the same tables can be joined twice
                name += "'"
            self._names[node] = name

    def wrap_view(self, node: Node, view: View) -> View:
        """Return a view of a join or of grouped rows that hides the changes which were left out because they failed.

        So it shows the rows as later operations have got them. If no change can be left out, return `view` itself.
        """
        return ForwardedRowsView(self, node, view) if self.are_possible else view

    @property
    def count(self) -> int:
        """How many rows have a change that was left out. Call `load` before."""
        return int(self.store.get(COUNT_FIELD) or 0)

    async def load(self, fields: Iterable[bytes] = ()) -> bool:
        """Read the count of left-out rows from Redis, and also `fields` unless the count is 0.

        Return whether one of these fields has a value.
        """
        if not self.store.is_loaded(COUNT_FIELD):
            await self.store.load([COUNT_FIELD])
        fields = list(fields) if self.count else []
        await self.store.load(fields)
        return any(map(self.store.get, fields))

    async def has_left_out_row(self, node: Node, records: Records) -> bool:
        """Return whether the last change of one of these rows was left out because it failed.

        This also loads what `restore_old_value` needs. For changes of groups, the aliases are loaded first: they lead
        from the value of a row to the field in which the row is stored.
        """

        def iter_alias_fields() -> Iterator[bytes]:
            for change in records.split_into_single():
                if fields := self._list_fields(node, change):
                    yield fields[-1] + ALIAS_SUFFIX

        def iter_fields() -> Iterator[bytes]:
            for change in records.split_into_single():
                yield from self._list_fields(node, change)

        # These are generators, so that no hash is computed while there are no such rows.
        if not node.parents:  # changes of groups
            await self.load(iter_alias_fields())
        return await self.load(iter_fields())

    async def fail_if_left_out(self, node: Node, records: Records) -> None:
        """Raise LookupError if the last change of one of these rows was left out because it failed.

        This is for batches with several topics, which cannot correct the old value of such a row. The error makes the
        task divide the batch until the record is alone, and then the old value is corrected.
        """
        if await self.has_left_out_row(node, records):
            raise LookupError("the last change of a row was left out")

    def get_values(self, field: bytes) -> list[bytes | None]:
        """Return the encoded values in a field. Empty if it has none, or is not loaded."""
        stored = self.store.get(field) if self.store.is_loaded(field) else None
        strings = orjson.loads(stored or b"[]")  # JSON has no bytes, so they are stored as Latin-1
        return [None if string is None else string.encode("latin-1") for string in strings]

    def restore_old_value(self, node: Node, change: Records) -> Records | None:
        """Return a single change with the old value that later operations really have, and delete this stored value.

        If the previous change of a row failed and was left out, later operations still have the value from before it.
        Return None if the previous change of this row was not left out.
        """
        assert node.row_serdes is not None
        _, value_serde = node.row_serdes
        fields = self._list_fields(node, change)
        for field in fields:
            values = self.get_values(field)
            if not values:
                continue
            # An alias leads from the value of a row to the row's field. Remove it together with the stored value.
            alias_field = fields[-1] + ALIAS_SUFFIX
            aliases = self.get_values(alias_field)
            if field in aliases:
                self._put_values(alias_field, [alias for alias in aliases if alias != field], count_change=0)
            old = value_serde.decode(values.pop())
            self._put_values(field, values, count_change=-1)
            if node.parents:  # a joined row
                return change._replace(old=[old])
            return change.with_values([old._replace(new=change.values[0].new)])  # a change of a group has both values
        return None

    async def keep_old_value(self, node: Node, change: Records) -> None:
        """Store the old value of a single change that is left out, because later operations still have it."""
        assert node.row_serdes is not None
        _, value_serde = node.row_serdes
        if node.parents:  # a joined row
            old = change.old[0] if change.old else None
            next_change = change
        else:  # a change of a group. The next change of its row has the new value as its old one
            [group_change] = change.values
            old = group_change._replace(new=None)
            next_change = change.with_values([group_change._replace(old=group_change.new)])
        fields = self._list_fields(node, next_change, follow_aliases=False)
        # The value goes into the first field. Aliases of the others point to it, because the row's next change may lack
        # the `ROW` header, and is then known only by its value.
        alias_fields = [field + ALIAS_SUFFIX for field in fields[1:]]
        await self.store.load([*fields, *alias_fields, COUNT_FIELD])
        if not fields:
            return
        row_field = fields[0]
        self._put_values(row_field, [*self.get_values(row_field), value_serde.encode(old)], count_change=1)
        for alias_field in alias_fields:
            self._put_values(alias_field, [*self.get_values(alias_field), row_field], count_change=0)

    def _put_values(self, field: bytes, values: list[bytes | None], count_change: int) -> None:
        """Store a list of values in a field, or delete the field if it is empty.

        Add `count_change` to the count of rows.
        """
        strings = [None if value is None else value.decode("latin-1") for value in values]
        self.store.put(field, orjson.dumps(strings) if strings else None)
        self.store.put(COUNT_FIELD, b"%d" % (self.count + count_change))

    def compute_field(self, node: Node, key: Any, *row: Any) -> bytes:
        """Return the field for a key of an operation: a hash. `row` says which of the rows in a group is meant."""
        assert node.row_serdes is not None
        key_serde, _ = node.row_serdes
        identity = (self._names[node], key_serde.encode(key), row)
        return blake2b(repr(identity).encode(), digest_size=16).digest()

    def _list_fields(self, node: Node, change: Records, *, follow_aliases: bool = True) -> list[bytes]:
        """Return the fields in which the row of a single change may be stored, the most specific one first.

        A joined row has one field, which is computed from its key. A row of a group has up to two: one from its `ROW`
        header, and one from its old value. If the change lacks this header, `follow_aliases` puts the fields of rows
        that were stored with this value in its place.
        """
        assert node.row_serdes is not None
        [key] = change.keys
        [group_change] = change.values
        [headers] = change.headers
        if node.parents:  # changes of groups come from a source, which has no parents
            return [self.compute_field(node, key)]
        row_keys = [bytes(data or b"") for name, data in headers if name == ROW]
        fields = [self.compute_field(node, key, ROW, row_keys[-1])] if row_keys else []
        if group_change.old is None:
            return fields
        _, value_serde = node.row_serdes
        value_field = self.compute_field(node, key, value_serde.encode(group_change._replace(new=None)))
        if not fields and follow_aliases:
            fields = [alias for alias in self.get_values(value_field + ALIAS_SUFFIX) if alias]
        return [*fields, value_field]


class ForwardedRowsView(View):
    """A view of a table as later operations know it: without the changes that were left out."""

    def __init__(self, rows: LeftOutRows, node: Node, view: View) -> None:
        self._rows = rows
        self._node = node
        self._view = view

    async def look_up(self, records: Records) -> list[Any]:
        """Return the row for each record. If a change of one of them was left out, they are looked up one by one."""
        if not await self._rows.has_left_out_row(self._node, records):
            return await self._view.look_up(records)
        if len(records.keys) == 1:
            return await super().look_up(records)
        rows = []
        for record in records.split_into_single():
            rows += await self.look_up(record)
        return rows

    async def load(self, keys: Iterable[Any]) -> None:
        """Read the rows of these keys, and the values that their left-out changes have not replaced."""
        keys = list(keys)
        await self._view.load(keys)
        await self._rows.load(self._rows.compute_field(self._node, key) for key in keys)

    def get_source_bytes(self, key: Any) -> bytes | None:
        return self._view.get_source_bytes(key)

    def get(self, key: Any) -> TimedValue | None:
        """Return the row of a loaded key; after a left-out change, its earlier value with the time -1 (unknown)."""
        assert self._node.row_serdes is not None
        values = self._rows.get_values(self._rows.compute_field(self._node, key)) if self._rows.count else []
        if not values:
            return self._view.get(key)
        _, value_serde = self._node.row_serdes
        return None if values[-1] is None else TimedValue(value_serde.decode(values[-1]), time_ms=-1)
