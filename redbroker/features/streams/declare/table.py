"""Tables: the latest value of each key. Their records are changes, with the value before.

users = app.table("users")
users.filter(lambda user: user["active"]).to("active-users")
"""

from collections.abc import Callable, Mapping
from decimal import Decimal
from typing import TYPE_CHECKING, Any, ClassVar, Literal, cast, overload

from redbroker.base.durations import Span
from redbroker.client.values.serdes import BYTES, Serde
from redbroker.client.values.windowed_key import WindowedKey
from redbroker.features.streams.declare.copied_rows import ReferringRows, make_copied_table, make_copy_operator
from redbroker.features.streams.declare.flow import App, Flow, K, MakeOperator, Result, V, add_source
from redbroker.features.streams.declare.summaries import (
    Divisible,
    Summable,
    declare_mean,
    declare_sum,
    rank_keys,
)
from redbroker.features.streams.plan.durations import parse_duration_ms
from redbroker.features.streams.plan.graph import Graph
from redbroker.features.streams.plan.joins import How, check_join_arguments
from redbroker.features.streams.plan.lookups import is_looked_up
from redbroker.features.streams.plan.nodes import Delay, Node, Step, StoreFormat, TableStore, build_topology_error
from redbroker.features.streams.run.functions import (
    adapt_to_key,
    call_for_each_row,
    check_initial,
    warn_if_return_missing,
)
from redbroker.features.streams.run.operator import Operator, Transform
from redbroker.features.streams.run.operators.copy_sink import CopySink
from redbroker.features.streams.run.operators.diamond_join import DiamondJoin
from redbroker.features.streams.run.operators.expiry import Expiring
from redbroker.features.streams.run.operators.foreign_key import (
    SUBSCRIPTION,
    ForeignKey,
    Referenced,
    Responses,
    ResponseSink,
    make_response_serde,
    make_subscriber,
)
from redbroker.features.streams.run.operators.partial_copy import FetchingView, PartialCopy, PartialCopySink
from redbroker.features.streams.run.operators.replacing import Replacing, ReplacingView
from redbroker.features.streams.run.operators.summaries import Summary
from redbroker.features.streams.run.operators.table_aggregate import TableAggregate, make_change_serde, make_regrouper
from redbroker.features.streams.run.operators.table_join import JoinedView, RowJoiner, TableJoin
from redbroker.features.streams.run.operators.table_source import TableSource
from redbroker.features.streams.run.operators.versioned_table import VersionedTable, VersionedView
from redbroker.features.streams.state.stores.view import MappedView, StoredView, View
from redbroker.features.streams.state.values.own_types import remove_shapes

if TYPE_CHECKING:
    from redbroker.features.streams.declare.stream import Stream
    from redbroker.features.streams.run.context import TaskContext
    from redbroker.features.streams.state.records import Records
    from redbroker.features.streams.state.stores.history import History

__all__ = ["GroupedTable", "Table"]


class Table(Flow[K, V]):
    """The latest value of each key. `app.table`, `Stream.to_table` and aggregates return one.

    Each method adds an operation to the app's topology. Functions get the value, or key and value if they have two
    parameters.

    view       creates the object with which other operators of a task look up rows. It is `raise_unreadable` if the
               table is only a sequence of changes, without stored rows
    with_old   whether a later operation needs the previous value of each changed key. If not, that is not read

    users = app.table("users")
    users.filter(lambda user: user["active"]).to("active-users")
    """

    stream_type: ClassVar[type[Stream[Any, Any]]]
    """Set by stream.py, because streams return tables and tables return streams."""
    is_versioned = False
    """Whether the view knows earlier rows."""

    def __init__(self, app: App, node: Node, key: Serde, value: Serde, view: Callable[[TaskContext], View]) -> None:
        super().__init__(app, node, key, value)
        node.is_table = True
        self.view = self._choose_view
        self._make_view = view
        self.with_old = False
        self._stored_copy: Table[K, V] | None = None

    @overload
    def filter(self, predicate: Callable[[V], object], *, name: str | None = None) -> Table[K, V]: ...
    @overload
    def filter(self, predicate: Callable[[K, V], object], *, name: str | None = None) -> Table[K, V]: ...
    def filter(self, predicate: Callable[..., Any], *, name: str | None = None) -> Table[K, V]:
        """Return a table of the rows for which `predicate(value)` or `predicate(key, value)` is true.

        A row that changes may appear or disappear. Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if the function
        has other parameters, or if `name` is taken.

        active_users = users.filter(lambda user: user["active"])
        """
        test = adapt_to_key(predicate)
        return self._derive(
            "filter", lambda key, value: value if test(key, value) else None, self._value, name, skip_unchanged=True
        )

    @overload
    def map[New = Any](self, function: Callable[[V], Result[New]], *, name: str | None = None) -> Table[K, New]: ...
    @overload
    def map[New = Any](self, function: Callable[[K, V], Result[New]], *, name: str | None = None) -> Table[K, New]: ...
    def map(self, function: Callable[..., Any], *, name: str | None = None) -> Table[K, Any]:
        """Return a table with `function(value)` or `function(key, value)` as its values.

        None deletes the row. The key stays.

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if the function has other parameters, or if `name` is taken.

        cities = users.map(lambda user: user["city"])
        """
        return self._derive("map", adapt_to_key(function), self._types.register_value_functions(function), name)

    @overload
    def join[Row, New = Any](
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
    def join[Row, New = Any](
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
    def join[Row, New = Any](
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
    def join[Row, New = Any](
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
    def join[Row, New = Any](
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
    def join[Row, New = Any](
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
        """Return a table that joins the rows of two tables with `joiner(row, other)` or `joiner(key, row, other)`.

        It has the keys of this table, and changes whenever one of the two rows does.

        on      a function of the row, or of key and row, that returns the key of the other row. Default: the same key.
                Rows for which it returns None have no other row
        how     "inner": only rows of this table that have another one. "left": all rows of this table; the other row
                may be None. "outer", without `on`: all rows of both tables; one of them may be None
        store   keep the result in Redis under this name, so that it can be queried

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if `other` is not a table of this app, if `how` is not
        possible, or if a function has other parameters.

        orders.join(customers, lambda order, customer: {**order, **customer}, on=lambda order: order["customer"])
        """
        if not isinstance(other, Table):
            raise build_topology_error(
                "a table joins only other tables. Fix: use .to_table() of a stream, or app.table(…)"
            )
        check_join_arguments("a table" if on is None else "on=", how, forbidden={}, allow_outer=on is None)
        join = RowJoiner(adapt_to_key(joiner, extra_arguments=1), keeps_left=how != "inner", keeps_right=how == "outer")
        self._types.register_value_functions(joiner)
        left = self.changes()
        if on is None:
            joined = left._join_by_key(other.changes(), join, name)
        else:
            joined = left._join_by_foreign_key(other.readable(), join, adapt_to_key(on), name)
        joined._node.arguments = {"how": how}
        return joined if store is None else add_table(joined, store)

    @overload
    def group_by[New = Any](
        self, function: Callable[[V], New | None], *, name: str | None = None
    ) -> GroupedTable[New, V]: ...
    @overload
    def group_by[New = Any](
        self, function: Callable[[K, V], New | None], *, name: str | None = None
    ) -> GroupedTable[New, V]: ...
    def group_by(self, function: Callable[..., Any], *, name: str | None = None) -> GroupedTable[Any, V]:
        """Group the rows by `function(value)` or `function(key, value)`, for `count`, `reduce` or `aggregate`.

        Rows for which it returns None are in no group. The changes pass through an internal topic, because the key
        changes; `name` names it. Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if the function has other
        parameters, or if the name is taken.

        users.group_by(lambda user: user["city"]).count(store="users-per-city")
        """
        group = adapt_to_key(function)
        key = self._types.register_key_function(function)
        # If the app continues after failures, a hidden header names the row of a change, which needs the key's serde.
        node = self.changes()._add_node(
            "group_by", lambda task: Transform(make_regrouper(group, self._key if task.has_hidden_headers else None))
        )
        node.step = Step(group, self._key, self._value, new_keys=key)
        changes = self.stream_type(self._app, node, key, make_change_serde(self._value)).repartition(name=name)
        changes._node.row_serdes = key, changes._value  # lets a task leave out a single change that fails
        return GroupedTable(self._app, changes._node, key)

    @overload
    def top[New = Any](  # type: ignore[overload-overlap]
        self: Table[WindowedKey[New], V], n: int, *, store: str | None = None
    ) -> Table[WindowedKey[str], list[tuple[New, V]]]: ...
    @overload
    def top(self, n: int, *, store: str | None = None) -> Table[str, list[tuple[K, V]]]: ...
    def top(self, n: int, *, store: str | None = None) -> Table[Any, Any]:
        """Rank the keys of a running `count` or `max`. Return a table whose row "all" is a list of (key, result).

        The list has the `n` highest results, the highest first. Keys with the same result are in ascending order. With
        tumbling windows, each window has a row, whose key is `WindowedKey("all", start_ms, end_ms)`. `store` names the
        state, for `app.query`.

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY for any other table. If a result can fall, the `n` highest
        ones do not show which key comes next.

        words.group_by(lambda word: word).count().top(10, store="most-common")
        """
        ranking: Table[Any, Any] = rank_keys(self, n, function=None, store=store)
        return ranking

    def to_stream(self, *, name: str | None = None) -> "Stream[K, V]":
        """Return the changes of the table as a stream.

        Each record has the new value of its key, or None if it was deleted.

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if `name` is taken.
        """
        node = self._add_node(
            "to_stream", lambda task: Transform(lambda records: records._replace(old=None)), name=name
        )
        return self.stream_type(self._app, node, self._key, self._value)

    @overload
    def to(self, topic: str | Callable[[V], str], *, name: str | None = None) -> None: ...
    @overload
    def to(self, topic: Callable[[K, V], str], *, name: str | None = None) -> None: ...
    def to(self, topic: str | Callable[..., str], *, name: str | None = None) -> None:
        """Send each change of the table to a topic: the new value, or None if the key was deleted.

        `topic` is a name, or a function of the value, or of key and value, that returns one. Missing topics are
        created. A compacted topic is a copy of the table. Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if the
        function has other parameters, or if `name` is taken.

        totals.to("totals")
        """
        self.to_stream().to(topic, name=name)

    def _choose_view(self, task: TaskContext) -> View:
        """Create the object with which an operator of a task looks up rows: in this table, or in the task's copy."""
        copy = task.find_copy(self._node.name)
        if copy is None:
            return self._make_view(task)
        assert copy.table_store is not None
        view = copy.table_store.view(task)
        if "is_partial" in copy.arguments:
            return FetchingView(task, make_copied_table(task, copy.name, self, self._make_view), view)
        return view

    def readable(self) -> Table[K, V]:
        """Return a table whose rows other operations can look up: this one, or a stored copy of it.

        The result of a foreign-key join is only a sequence of changes, and has no stored rows. For such a table, the
        first call adds a stored copy to the topology.
        """
        if self._make_view is not raise_unreadable:
            return self
        if self._stored_copy is None:
            self._stored_copy = add_table(self, store=None)
        return self._stored_copy

    def changes(self) -> Table[K, V]:
        """Return a table whose changes also carry the previous value of each key. Operations that need it call this.

        This sets `with_old` on this table, or on a stored copy if this table has no rows that can be looked up. Reading
        previous values is extra work, so it is off until an operation needs them. To get the changes as a stream, use
        `to_stream`.
        """
        table = self.readable()
        table.with_old = True
        return table

    def _add_copy(self, draft: Graph, label: str) -> Node:
        """Add a stored copy of this table for another subtopology, and return its node.

        It has the table's `history` even if no stream looks it up, because one may in a later version. Its rows are
        deleted by the tombstones of this table, but lookups do not see those whose `ttl` has passed.
        """
        key = self._key
        value = self._value
        history_ms = self._node.arguments.get("history")
        ttl_ms = self._node.arguments.get("ttl")
        # A versioned table passes on only its latest rows, so a copy of its history needs the records before it.
        table = self._in_draft(draft)
        sender = table._node if history_ms is None else table._node.parents[0]

        def make_sink(task: TaskContext, topic: str, key: Serde, value: Serde, *, internal: bool) -> Operator:
            if "is_partial" in task.plan.get_node(label).arguments:
                return PartialCopySink(task, topic, make_copied_table(task, label, self, self._make_view))
            return CopySink(task, topic, key, value, internal=internal)

        source = Flow(table._app, sender, key, value)._send_to_copy_topic(label, is_table=True, sink=make_sink)
        records: Flow[K, V] = Flow(table._app, source, key, value)

        def make(task: TaskContext) -> Operator:
            if "is_partial" in task.plan.get_node(label).arguments:
                return PartialCopy(task, make_copied_table(task, label, self, self._make_view), self.with_old)
            return make_copy_operator(task, label, self, with_old=self.with_old)

        copy: Table[K, V]
        if history_ms is None:
            copy = add_stored_table(records, "table", make, value, store=label, hidden_after_ms=ttl_ms)
        else:
            copy = add_versioned_table(records, label, history_ms)
        return copy._node

    def _join_by_key(self, other: Table[Any, Any], join: RowJoiner, name: str | None) -> Table[K, Any]:
        """Add an operation that joins the rows with the same key, and return its table, which is not stored.

        In an app that continues after failures, `task.left_out` wraps the joiner, so that a change for which it fails
        can be left out. It also wraps the view, so that lookups do not see such a change either.
        """

        def make(task: TaskContext) -> TableJoin:
            joiner = join._replace(function=task.left_out.wrap_joiner(node.name, join.function))
            left, right = task.plan.get_node(node.name).parents  # the task can have copies in place of the tables
            if _find_upstream(left) & _find_upstream(right):
                return DiamondJoin(task, self.view(task), other.view(task), joiner, self._key)
            return TableJoin(self.view(task), other.view(task), joiner)

        def make_view(task: TaskContext) -> View:
            joined_view = JoinedView(self.view(task), other.view(task), join)
            return cast("View", task.left_out.rows.wrap_view(task.plan.get_node(node.name), joined_view))

        node = self._add_node("join", make, name=name, other_parents=(other._node,), ports=("left", "right"))
        node.row_serdes = self._key, self._types.value
        joined: Table[K, Any] = Table(self._app, node, self._key, self._types.value, make_view)
        joined.is_versioned = self.is_versioned and other.is_versioned
        return joined

    def _join_by_foreign_key(
        self, other: Table[Any, Any], join: RowJoiner, on: Callable[[Any, Any], Any], name: str | None
    ) -> Table[K, Any]:
        """Add the operations that join each row with the row of `other` whose key `on` returns. Return the result.

        The other row may be in another task, so the join has three steps, with an internal topic between each two:

        refer    sends a subscription for each changed row of this table to the task that has the other row
        answer   stores the subscription, and responds with the other row, now and whenever that row changes
        join     joins each response with the row of this table

        run/operators/foreign_key.py explains the protocol.
        """
        app = self._app
        label = name or self._app.topology.new_name("foreign-join")
        key = self._key
        other_key = other._key
        other_value = other._value
        # Subscriptions store a hash of the encoded row, so its bytes must never change: they are without a shape.
        value = remove_shapes(self._value)
        subscription_name = f"{label}-subscription"
        response_name = f"{label}-response"
        left_join = join.keeps_left
        referring = self._add_node(
            "refer", lambda task: Transform(make_subscriber(on, key, value, task.partition, left_join))
        )
        referring.step = Step(on, key, self._value, new_keys=other_key)
        subscription_topic = Flow(app, referring)._send_to_internal_topic(
            subscription_name, other_key, SUBSCRIPTION, partitions=other._node
        )
        subscriptions = add_source(
            app, subscription_topic, other_key, SUBSCRIPTION, name=subscription_name, internal=True
        )
        responding = Flow(app, subscriptions)._add_node(
            "answer",
            lambda task: Referenced(
                task, label, other.view(task), other_key, other_value, is_looked_up=is_looked_up(task.plan, label)
            ),
            other_parents=(other._node,),
            ports=("subscribe", "change"),
            stores=(label, f"{label}-waiting"),
        )
        response_topic = Flow(app, responding)._send_to_internal_topic(
            response_name, BYTES, make_response_serde(BYTES), partitions=self._node, sink=ResponseSink
        )
        responses = add_source(
            app, response_topic, key, make_response_serde(other_value), name=response_name, internal=True
        )
        # The stored fingerprint of the next operation is that of `join` alone. Fingerprints do not look into this.
        foreign_key = ForeignKey(on, other_key)
        rows = ReferringRows(self, self.view, referring, make_response_serde(other_value))
        joining = Flow(app, responses)._add_node(
            "join",
            lambda task: rows.make_operator(
                task,
                task.plan.get_node(label).parents[1],
                lambda view: Responses(view, key, value, join, foreign_key, task.state.input_watchers[label]),
            ),
            name=label,
            other_parents=(self._node,),
            ports=("process", "change"),
        )
        joining.add_own_copy = rows.add_copy
        return Table(app, joining, key, self._types.value, raise_unreadable)

    def _derive(
        self,
        operation: str,
        change: Callable[[Any, Any], Any],
        value: Serde,
        name: str | None,
        skip_unchanged: bool = False,
    ) -> Table[K, Any]:
        """Add an operation that maps each row with `change(key, value)`, and return its table, which is not stored.

        `value` is the serde of the new rows. With `skip_unchanged`, a change is not forwarded if both its old and its
        new row are None, for example because a filter rejects both.
        """
        table = self.changes()

        def map_row(key: Any, value: Any) -> Any:
            return None if value is None else change(key, value)

        def map_changes(records: Records) -> Records:
            assert records.old is not None
            new_values = call_for_each_row(map_row, records.keys, records.values)
            old_values = call_for_each_row(map_row, records.keys, records.old)
            changed = records._replace(values=new_values, old=old_values)
            if not skip_unchanged:
                return changed
            return changed.select_where(
                [new is not None or old is not None for new, old in zip(new_values, old_values, strict=True)]
            )

        node = table._add_node(operation, lambda task: Transform(map_changes), name=name)
        node.is_derived = True
        node.step = Step(change, self._key, self._value)
        result = Table(self._app, node, self._key, value, lambda task: MappedView(table.view(task), change))
        result.is_versioned = table.is_versioned
        return result


class GroupedTable(Flow[K, V]):
    """The rows of a table in groups, as `Table.group_by` returns them.

    If a row changes, its old value is subtracted from its old group, and its new value is added to its new group.
    Different tasks may process these two steps. So for a moment, the row can be in no group.
    """

    def count(self, *, store: str | None = None) -> Table[K, int]:
        """Return a table with the number of rows in each group.

        `store` names the state, for `app.query`. Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if that name is
        taken.

        users.group_by(lambda user: user["city"]).count(store="users-per-city")
        """
        return self._aggregate(
            "count",
            initial=lambda: 0,
            add=lambda key, row, count: count + 1,
            subtract=lambda key, row, count: count - 1,
            store=store,
        )

    @overload
    def sum[New = Any](self: GroupedTable[K, New | None], *, store: str | None = None) -> Table[K, New]: ...
    @overload
    def sum[New = Any](
        self, function: Callable[[V], Summable[New] | None], *, store: str | None = None
    ) -> Table[K, New]: ...
    @overload
    def sum[New = Any](
        self, function: Callable[[K, V], Summable[New] | None], *, store: str | None = None
    ) -> Table[K, New]: ...
    def sum(self, function: Callable[..., Any] | None = None, *, store: str | None = None) -> Table[K, Any]:
        """Return a table with the sum of the numbers in the rows of each group.

        function   `function(value)` or `function(group, value)` returns the number. Default: the value itself
        store      the name of the state, for `app.query`

        None and NaN are left out, like NULL in SQL. A group that has nothing else has no result.
        Ints stay ints, and Decimals stay exact. Floats are added without rounding errors, as by `math.fsum`.

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if an argument is wrong, or if the name is taken.

        orders.group_by(lambda order: order["user"]).sum(lambda order: order["cents"], store="spend")
        """
        return self._summarize(declare_sum(self, function, subtracts=True), function, store)

    @overload
    def mean(  # type: ignore[overload-overlap]
        self: GroupedTable[K, float | None], *, store: str | None = None
    ) -> Table[K, float]: ...
    @overload
    def mean(self: GroupedTable[K, Decimal | None], *, store: str | None = None) -> Table[K, Decimal]: ...
    @overload
    def mean[New = Any](
        self, function: Callable[[V], Divisible[New] | None], *, store: str | None = None
    ) -> Table[K, New]: ...
    @overload
    def mean[New = Any](
        self, function: Callable[[K, V], Divisible[New] | None], *, store: str | None = None
    ) -> Table[K, New]: ...
    def mean(self, function: Callable[..., Any] | None = None, *, store: str | None = None) -> Table[K, Any]:
        """Return a table with the average of the numbers in the rows of each group.

        function   `function(value)` or `function(group, value)` returns the number. Default: the value itself
        store      the name of the state, for `app.query`

        None and NaN are left out, like NULL in SQL. A group that has nothing else has no result.
        The result is a float, or a Decimal for Decimals.

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if an argument is wrong, or if the name is taken.

        orders.group_by(lambda order: order["user"]).mean(lambda order: order["cents"])
        """
        return self._summarize(declare_mean(self, function), function, store)

    def reduce(
        self, add: Callable[[V, V], V], subtract: Callable[[V, V], V], *, store: str | None = None
    ) -> Table[K, V]:
        """Return a table that combines the rows of each group. The first row of a group is its first result.

        `add(combined, row)` is called for a row that comes, and `subtract(combined, row)` for one that goes. `store`
        names the state, for `app.query`. Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if that name is taken.

        balances.group_by(lambda account, cents: account[:2]).reduce(operator.add, operator.sub)
        """
        self._types.register_value_functions(add, subtract)
        return self._aggregate(
            "reduce",
            lambda: None,
            warn_if_return_missing(add, lambda key, row, so_far: row if so_far is None else add(so_far, row)),
            warn_if_return_missing(subtract, lambda key, row, so_far: subtract(so_far, row)),
            store,
        )

    @overload
    def aggregate[First, New = Any](
        self,
        initial: Callable[[], First],
        add: Callable[[V, First | Any], Result[New]],
        subtract: Callable[[V, First | Any], Result[New]],
        *,
        store: str | None = None,
    ) -> Table[K, New]: ...
    @overload
    def aggregate[First, New = Any](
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
        """Return a table with an aggregate of the rows of each group.

        initial    returns the first aggregate of a group
        add        `add(row, aggregate)` or `add(key, row, aggregate)` returns the aggregate with a row. None deletes it
        subtract   has the same parameters, and returns the aggregate without a row
        store      the name of the state, for `app.query`

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if a function has other parameters, or if the name is taken.

        users.group_by(lambda user: user["city"]).aggregate(
            lambda: 0, lambda user, total: total + user["cents"], lambda user, total: total - user["cents"]
        )
        """
        check_initial(initial)
        self._types.register_value_functions(initial, add, subtract)
        adding = warn_if_return_missing(add, adapt_to_key(add, extra_arguments=1))
        subtracting = warn_if_return_missing(subtract, adapt_to_key(subtract, extra_arguments=1))
        return self._aggregate("aggregate", initial, adding, subtracting, store)

    def _summarize(self, summary: Summary, function: Callable[..., Any] | None, store: str | None) -> Table[K, Any]:
        """Add `sum` or `mean` of the groups to the topology, and return its stored table."""
        assert summary.subtract is not None
        table = self._aggregate(summary.name, summary.initial, summary.update, summary.subtract, store, summary)
        table._node.summand = function or (lambda row: row)
        return table

    def _aggregate(
        self,
        operation: str,
        initial: Callable[[], Any],
        add: Callable[[Any, Any, Any], Any],
        subtract: Callable[[Any, Any, Any], Any],
        store: str | None,
        summary: Summary | None = None,
    ) -> Table[K, Any]:
        """Add an aggregate of the groups to the topology, whose functions all take the key. Return its stored table."""
        name = store or self._app.topology.new_name(operation)
        key = self._key
        value = self._types.value
        state = self._types.state if summary is None else summary.make_serde()
        convert_results = None if summary is None else summary.convert_to_results

        def make(task: TaskContext) -> Operator:
            operator = TableAggregate(task, name, key, state, initial, add, subtract)
            operator.convert_results = convert_results
            return operator

        table = add_stored_table(self, operation, make, value, store=name)
        table._node.row_serdes = key, value  # lets a task leave out a single change that fails
        make_stored_view = table.view
        table.view = lambda task: task.left_out.rows.wrap_view(task.plan.get_node(name), make_stored_view(task))
        return table


def _find_upstream(node: Node) -> set[Node]:
    """Return a node, and all nodes whose records reach it within its task."""
    upstream = [node]
    for descendant in upstream:  # the loop appends to the list, until it has all ancestors
        upstream += [parent for parent in dict.fromkeys(descendant.parents) if parent not in upstream]
    return set(upstream)


def raise_unreadable(task: TaskContext) -> View:
    """Raise NotImplementedError. This stands in as the `view` of a table that is only a sequence of changes."""
    raise NotImplementedError("use Table.readable()")


def _get_lookup_delays_ms(task: TaskContext, store: str) -> Mapping[str, int]:
    """Return how long after their time the records of each delayed lookup of a store can come."""
    table_store = task.plan.get_node(store).table_store
    assert table_store is not None
    return table_store.delays_ms


def add_stored_table(
    flow: Flow[K, Any],
    operation: str,
    make: MakeOperator,
    value: Serde,
    store: str,
    ttl: Span | None = None,
    hidden_after_ms: int | None = None,
) -> Table[K, Any]:
    """Add an operator that keeps one value per key in `store`, and return the table of these values.

    `make` creates the operator, which must store each value with its timestamp as a prefix. With `ttl`, rows that are
    not updated for so long are deleted. With `hidden_after_ms`, they stay, but lookups do not see them.
    """
    key = flow._key
    ttl_ms = None if ttl is None else parse_duration_ms("ttl", ttl, min_ms=1)
    visible_ms = ttl_ms or hidden_after_ms

    def make_operator(task: TaskContext) -> Operator:
        operator = make(task)
        if ttl_ms is not None:
            operator = Expiring(task, operator, store, key, value, ttl_ms)
        if delays_ms := _get_lookup_delays_ms(task, store):
            replaced = task.state.get_replaced_rows(store, delays_ms)
            operator = Replacing(task, operator, task.state.get_store(store), key, replaced)
        return operator

    def make_view(task: TaskContext) -> View:
        return task.references.wrap_view(task.plan.get_node(store), make_plain_view(task))

    def make_plain_view(task: TaskContext) -> View:
        rows = task.state.get_store(store)
        if delays_ms := _get_lookup_delays_ms(task, store):
            return ReplacingView(rows, key, value, visible_ms, task.state.get_replaced_rows(store, delays_ms))
        return StoredView(rows, key, value, visible_ms)

    node = flow._add_node(operation, make_operator, name=store, stores=(store,), format=StoreFormat(key, value))
    node.arguments = {"ttl": ttl_ms, "history": None}
    node.delay = None if ttl_ms is None else Delay()
    table: Table[K, Any] = Table(flow._app, node, key, value, make_view)
    node.table_store = TableStore(make_view)
    return table


def add_versioned_table(flow: Flow[K, V], name: str, kept_ms: int) -> Table[K, V]:
    """Add a table of a flow's records to the topology that also keeps earlier values for `kept_ms`, and return it."""
    key = flow._key
    value = flow._value

    def get_history(task: TaskContext) -> History:
        return task.state.get_history(name, kept_ms, _get_lookup_delays_ms(task, name))

    def make_view(task: TaskContext) -> View:
        return VersionedView(task, name, key, value, get_history(task))

    node = flow._add_node(
        "table",
        lambda task: VersionedTable(task, name, key, value, kept_ms, get_history(task)),
        name=name,
        stores=(name, f"{name}-history"),
        format=StoreFormat(key, value),
    )
    node.arguments = {"ttl": None, "history": kept_ms}
    table = Table(flow._app, node, key, value, make_view)
    node.table_store = TableStore(make_view)
    table.is_versioned = True
    return table


def add_table(flow: Flow[K, V], store: str | None, *, ttl: Span | None = None) -> Table[K, V]:
    """Add a table with the latest value of each key of a flow to the topology, and return it.

    The keys must be in the correct partitions already. Without `store`, its state gets a generated name.
    """
    key = flow._key
    value = flow._value
    name = store or flow._app.topology.new_name("table")
    # The lambda reads `table.with_old` only when a task starts, so later operations can still set it.
    table = add_stored_table(
        flow, "table", lambda task: TableSource(task, name, key, value, table.with_old), value, store=name, ttl=ttl
    )
    return table
