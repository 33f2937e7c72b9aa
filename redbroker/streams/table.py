"""Tables: the latest value of each key. Their records are changes, with the value before.

users = app.table("users")
users.filter(lambda user: user["active"]).to("active-users")
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, ClassVar, Literal, TypeVar, overload

from redbroker.base.durations import Span
from redbroker.streams.flow import App, Flow, K, Make, New, Result, V, add_source
from redbroker.streams.functions import call_each, check_initial, fold, with_key
from redbroker.streams.joins import How, check_arguments
from redbroker.streams.operator import Transform
from redbroker.streams.operators.expiry import Expiring
from redbroker.streams.operators.foreign_key import (
    SUBSCRIPTION,
    Referenced,
    Responses,
    ResponseSink,
    response_serde,
    subscriber,
)
from redbroker.streams.operators.table_aggregate import TableAggregate, by_group, change_serde
from redbroker.streams.operators.table_join import JoinedView, RowJoiner, TableJoin
from redbroker.streams.operators.table_source import TableSource
from redbroker.streams.operators.versioned_table import VersionedTable, VersionedView
from redbroker.streams.stores.view import ChangedView, StoredView, View
from redbroker.streams.topology import Node, StoreFormat, checked_ms, wrong
from redbroker.streams.values.own_types import without_shapes
from redbroker.streams.values.serdes import BYTES, Serde

if TYPE_CHECKING:
    from redbroker.streams.context import TaskContext
    from redbroker.streams.records import Records
    from redbroker.streams.stream import Stream

__all__ = ["GroupedTable", "Table"]

Row = TypeVar("Row")
First = TypeVar("First")


class Table(Flow[K, V]):
    """The latest value of each key.

    view       creates what other operators of a task use to read the table. `unreadable` if nothing has its rows
    with_old   an operation needs the values before. Otherwise, they are not read
    """

    stream_type: ClassVar[type[Stream[Any, Any]]]
    """Set by stream.py, because streams return tables and tables return streams."""
    is_versioned = False
    """Whether the view knows earlier rows."""

    def __init__(self, app: App, node: Node, key: Serde, value: Serde, view: Callable[[TaskContext], View]) -> None:
        super().__init__(app, node, key, value)
        self.view = view
        self.with_old = False
        self._copy: Table[K, V] | None = None

    @overload
    def filter(self, predicate: Callable[[V], object], *, name: str | None = None) -> Table[K, V]: ...
    @overload
    def filter(self, predicate: Callable[[K, V], object], *, name: str | None = None) -> Table[K, V]: ...
    def filter(self, predicate: Callable[..., Any], *, name: str | None = None) -> Table[K, V]:
        """Keep the rows for which `predicate` is true. A row that changes may appear or disappear."""
        test = with_key(predicate)
        return self._changed(
            "filter", lambda key, value: value if test(key, value) else None, self._value, name, skip_unchanged=True
        )

    @overload
    def map(self, function: Callable[[V], Result[New]], *, name: str | None = None) -> Table[K, New]: ...
    @overload
    def map(self, function: Callable[[K, V], Result[New]], *, name: str | None = None) -> Table[K, New]: ...
    def map(self, function: Callable[..., Any], *, name: str | None = None) -> Table[K, Any]:
        """Replace each value by the result of a function. None deletes the row. The key stays."""
        return self._changed("map", with_key(function), self._types.values_of(function), name)

    @overload
    def join(
        self,
        other: Table[Any, Row],
        joiner: Callable[[V, Row], Result[New]],
        *,
        how: Literal["inner"] = "inner",
        on: Callable[[V], object] | Callable[[K, V], object] | None = None,
        name: str | None = None,
        store: str | None = None,
    ) -> Table[K, New]: ...
    @overload
    def join(
        self,
        other: Table[Any, Row],
        joiner: Callable[[K, V, Row], Result[New]],
        *,
        how: Literal["inner"] = "inner",
        on: Callable[[V], object] | Callable[[K, V], object] | None = None,
        name: str | None = None,
        store: str | None = None,
    ) -> Table[K, New]: ...
    @overload
    def join(
        self,
        other: Table[Any, Row],
        joiner: Callable[[V, Row | None], Result[New]],
        *,
        how: Literal["left"],
        on: Callable[[V], object] | Callable[[K, V], object] | None = None,
        name: str | None = None,
        store: str | None = None,
    ) -> Table[K, New]: ...
    @overload
    def join(
        self,
        other: Table[Any, Row],
        joiner: Callable[[K, V, Row | None], Result[New]],
        *,
        how: Literal["left"],
        on: Callable[[V], object] | Callable[[K, V], object] | None = None,
        name: str | None = None,
        store: str | None = None,
    ) -> Table[K, New]: ...
    @overload
    def join(
        self,
        other: Table[Any, Row],
        joiner: Callable[[V | None, Row | None], Result[New]],
        *,
        how: Literal["outer"],
        on: Callable[[V], object] | Callable[[K, V], object] | None = None,
        name: str | None = None,
        store: str | None = None,
    ) -> Table[K, New]: ...
    @overload
    def join(
        self,
        other: Table[Any, Row],
        joiner: Callable[[K, V | None, Row | None], Result[New]],
        *,
        how: Literal["outer"],
        on: Callable[[V], object] | Callable[[K, V], object] | None = None,
        name: str | None = None,
        store: str | None = None,
    ) -> Table[K, New]: ...
    def join(
        self,
        other: Table[Any, Any],
        joiner: Callable[..., Any],
        *,
        on: Callable[..., Any] | None = None,
        how: How = "inner",
        name: str | None = None,
        store: str | None = None,
    ) -> Table[K, Any]:
        """Join the rows of two tables: `joiner(row, other)` or `joiner(key, row, other)`.

        on      a function of the row, or of key and row, that returns the key of the other row. Default: the same key.
                Rows for which it returns None have no other row
        how     "inner": only rows of this table that have another one. "left": all rows of this table; the other row
                may be None. "outer", without `on`: all rows of both tables; one of them may be None
        store   keep the result in Redis under this name, so that it can be queried

        orders.join(customers, lambda order, customer: {**order, **customer}, on=lambda order: order["customer"])
        """
        if not isinstance(other, Table):
            raise wrong("a table joins only other tables. Fix: use .to_table() of a stream, or app.table(…)")
        check_arguments("a table" if on is None else "on=", how, {}, outer=on is None)
        join = RowJoiner(with_key(joiner, 1), how != "inner", how == "outer")
        self._types.values_of(joiner)
        left = self.changes()
        right = other.changes() if on is None else other.readable()
        joined = left._join(right, join, name) if on is None else left._join_on(right, join, with_key(on), name)
        joined._node.arguments = {"how": how}
        return joined if store is None else to_table(joined, store)

    @overload
    def group_by(self, function: Callable[[V], New | None], *, name: str | None = None) -> GroupedTable[New, V]: ...
    @overload
    def group_by(self, function: Callable[[K, V], New | None], *, name: str | None = None) -> GroupedTable[New, V]: ...
    def group_by(self, function: Callable[..., Any], *, name: str | None = None) -> GroupedTable[Any, V]:
        """Group the rows by the result of a function. Rows for which it returns None are in no group.

        The changes pass through an internal topic, because the key changes.
        """
        group = with_key(function)
        key = self._types.keys_of(function)
        node = self.changes()._add(
            "group_by", lambda task: Transform(by_group(group, self._key if task.has_marks else None))
        )
        changes = self.stream_type(self._app, node, key, change_serde(self._value)).repartition(name=name)
        changes._node.rows = key, changes._value
        return GroupedTable(self._app, changes._node, key)

    def to_stream(self, *, name: str | None = None) -> Stream[K, V]:
        """The changes as records: the new value, or None if the key was deleted."""
        node = self._add("to_stream", lambda task: Transform(lambda each: each._replace(old=None)), name=name)
        return self.stream_type(self._app, node, self._key, self._value)

    @overload
    def to(self, topic: str | Callable[[V], str], *, name: str | None = None) -> None: ...
    @overload
    def to(self, topic: Callable[[K, V], str], *, name: str | None = None) -> None: ...
    def to(self, topic: str | Callable[..., str], *, name: str | None = None) -> None:
        """Send all changes to a topic: see `Stream.to`. A compacted topic is a copy of the table."""
        self.to_stream().to(topic, name=name)

    def readable(self) -> Table[K, V]:
        """This table, or a copy in Redis if nothing has its rows."""
        if self.view is not unreadable:
            return self
        if self._copy is None:
            self._copy = to_table(self, None)
        return self._copy

    def changes(self) -> Table[K, V]:
        """The same, whose records have the values before: `Records.old`."""
        table = self.readable()
        table.with_old = True
        return table

    def _join(self, other: Table[Any, Any], join: RowJoiner, name: str | None) -> Table[K, Any]:
        """Join rows with the same key."""

        def make(task: TaskContext) -> TableJoin:
            joiner = join._replace(function=task.left_out.joiner(node.name, join.function))
            return TableJoin(self.view(task), other.view(task), joiner)

        node = self._add("join", make, name=name, others=(other._node,), ports=("left", "right"))
        node.rows = self._key, self._types.value
        return Table(
            self._app,
            node,
            self._key,
            self._types.value,
            lambda task: task.left_out.rows.view(node, JoinedView(self.view(task), other.view(task), join)),
        )

    def _join_on(
        self, other: Table[Any, Any], join: RowJoiner, on: Callable[[Any, Any], Any], name: str | None
    ) -> Table[K, Any]:
        """Join rows with those that they refer to: see operators/foreign_key.py."""
        app = self._app
        label = name or self._app.topology.new_name("foreign-join")
        key = self._key
        other_key = other._key
        other_value = other._value
        value = without_shapes(self._value)  # for the hashes of rows, which are stored
        asks = f"{label}-subscription"
        answers = f"{label}-response"
        left_join = join.alone_left
        node = self._add("refer", lambda task: Transform(subscriber(on, key, value, task.partition, left_join)))
        topic = Flow(app, node)._through(asks, other_key, SUBSCRIPTION, partitions=other._node)
        node = add_source(app, topic, other_key, SUBSCRIPTION, name=asks, internal=True)
        node = Flow(app, node)._add(
            "answer",
            lambda task: Referenced(task, label, other.view(task), other_key, other_value),
            others=(other._node,),
            ports=("subscribe", "change"),
            stores=(label, f"{label}-waiting"),
        )
        response = response_serde(BYTES)
        topic = Flow(app, node)._through(answers, BYTES, response, partitions=self._node, sink=ResponseSink)
        node = add_source(app, topic, key, response_serde(other_value), name=answers, internal=True)
        node = Flow(app, node)._add(
            "join", lambda task: Responses(self.view(task), key, value, join), name=label, others=(self._node,)
        )
        return Table(app, node, key, self._types.value, unreadable)

    def _changed(
        self,
        operation: str,
        change: Callable[[Any, Any], Any],
        value: Serde,
        name: str | None,
        skip_unchanged: bool = False,
    ) -> Table[K, Any]:
        """A table whose values are computed from those of this one.

        `skip_unchanged`: do not forward that a row is deleted which did not exist before.
        """
        table = self.changes()

        def one(key: Any, value: Any) -> Any:
            return None if value is None else change(key, value)

        def both(records: Records) -> Records:
            assert records.old is not None
            new = call_each(one, records.keys, records.values)
            old = call_each(one, records.keys, records.old)
            changed = records._replace(values=new, old=old)
            if not skip_unchanged:
                return changed
            return changed.where(
                [after is not None or before is not None for after, before in zip(new, old, strict=True)]
            )

        node = table._add(operation, lambda task: Transform(both), name=name)
        result = Table(self._app, node, self._key, value, lambda task: ChangedView(table.view(task), change))
        result.is_versioned = table.is_versioned
        return result


class GroupedTable(Flow[K, V]):
    """The rows of a table, in groups. If a row changes, the old one is subtracted, and the new one added.

    Both may be in other groups, and different tasks process these. So for a moment, a row can be in none.
    """

    def count(self, *, store: str | None = None) -> Table[K, int]:
        """Count the rows of each group."""
        return self._aggregate(
            "count", lambda: 0, lambda key, row, count: count + 1, lambda key, row, count: count - 1, store
        )

    def reduce(
        self, add: Callable[[V, V], V], subtract: Callable[[V, V], V], *, store: str | None = None
    ) -> Table[K, V]:
        """Combine the rows of each group: `add(combined, row)` and `subtract(combined, row)`."""
        self._types.values_of(add, subtract)
        return self._aggregate(
            "reduce",
            lambda: None,
            fold(add, lambda key, row, so_far: row if so_far is None else add(so_far, row)),
            fold(subtract, lambda key, row, so_far: subtract(so_far, row)),
            store,
        )

    @overload
    def aggregate(
        self,
        initial: Callable[[], First],
        add: Callable[[V, First | Any], Result[New]],
        subtract: Callable[[V, First | Any], Result[New]],
        *,
        store: str | None = None,
    ) -> Table[K, New]: ...
    @overload
    def aggregate(
        self,
        initial: Callable[[], First],
        add: Callable[[K, V, First | Any], Result[New]],
        subtract: Callable[[K, V, First | Any], Result[New]],
        *,
        store: str | None = None,
    ) -> Table[K, New]: ...
    def aggregate(
        self,
        initial: Callable[[], Any],
        add: Callable[..., Any],
        subtract: Callable[..., Any],
        *,
        store: str | None = None,
    ) -> Table[K, Any]:
        """Aggregate the rows of each group: `add(row, aggregate)` or `add(key, row, aggregate)`, and so `subtract`."""
        check_initial(initial)
        self._types.values_of(initial, add, subtract)
        adding = fold(add, with_key(add, 1))
        subtracting = fold(subtract, with_key(subtract, 1))
        return self._aggregate("aggregate", initial, adding, subtracting, store)

    def _aggregate(
        self,
        operation: str,
        initial: Callable[[], Any],
        add: Callable[[Any, Any, Any], Any],
        subtract: Callable[[Any, Any, Any], Any],
        store: str | None,
    ) -> Table[K, Any]:
        name = store or self._app.topology.new_name(operation)
        key = self._key
        value = self._types.value
        state = self._types.state
        table = stored_table(
            self, operation, lambda task: TableAggregate(task, name, key, state, initial, add, subtract), value, name
        )
        table._node.rows = key, value
        return table


def unreadable(task: TaskContext) -> View:
    """The view of a table that is only a stream of changes."""
    raise NotImplementedError("use Table.readable()")


def stored_table(
    flow: Flow[K, Any], operation: str, make: Make, value: Serde, store: str, ttl: Span | None = None
) -> Table[K, Any]:
    """The table of an operator that keeps its values in `store`, after their time."""
    key = flow._key
    ttl_ms = None if ttl is None else checked_ms("ttl", ttl, least=1)
    node = flow._add(
        operation,
        make if ttl_ms is None else lambda task: Expiring(task, make(task), store, key, value, ttl_ms),
        name=store,
        stores=(store,),
        format=StoreFormat(key, value),
    )
    node.arguments = {"ttl": ttl_ms, "history": None}
    return Table(flow._app, node, key, value, lambda task: StoredView(task.store(store), key, value, ttl_ms))


def versioned_table(flow: Flow[K, V], name: str, kept_ms: int) -> Table[K, V]:
    """The table of some records, which knows its rows for so long."""
    key = flow._key
    value = flow._value
    node = flow._add(
        "table",
        lambda task: VersionedTable(task, name, key, value, kept_ms),
        name=name,
        stores=(name, f"{name}-history"),
        format=StoreFormat(key, value),
    )
    node.arguments = {"ttl": None, "history": kept_ms}
    table = Table(flow._app, node, key, value, lambda task: VersionedView(task, name, key, value, kept_ms))
    table.is_versioned = True
    return table


def to_table(flow: Flow[K, V], store: str | None, *, ttl: Span | None = None) -> Table[K, V]:
    """The table of some records, whose keys are in the right partitions."""
    key = flow._key
    value = flow._value
    name = store or flow._app.topology.new_name("table")
    table = stored_table(
        flow, "table", lambda task: TableSource(task, name, key, value, table.with_old), value, name, ttl
    )
    return table
