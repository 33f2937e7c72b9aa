"""What applications write: streams, and what can be made of them.

    orders = app.stream("orders")
    spend = orders.group_by(lambda order: order["user"]).aggregate(lambda: 0, lambda order, sum: sum + order["amount"])
    spend.to("spend")

Each method adds a node to the topology and returns a new object. Functions get the value, or key and value if they have
two parameters.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from inspect import isgenerator
from itertools import chain, repeat
from typing import TYPE_CHECKING, Any, Generic, Literal, TypeAlias, TypedDict, TypeVar, Unpack, overload

from redbroker.base.arguments import whole_number
from redbroker.base.durations import Span
from redbroker.engine.metadata.topic import check_topic_argument
from redbroker.streams.flow import Flow, K, New, Result, V, add_source
from redbroker.streams.functions import check_initial, fold, over, over_values, own_copy, with_key
from redbroker.streams.global_table import GlobalRows, GlobalTable
from redbroker.streams.joins import How, Joiner, JoinWindow, check_arguments, join_window
from redbroker.streams.operator import Operator, Transform
from redbroker.streams.operators.aggregate import Aggregate
from redbroker.streams.operators.branch import Branch
from redbroker.streams.operators.delayed_lookup import DelayedLookup
from redbroker.streams.operators.map_async import MapAsync
from redbroker.streams.operators.process import KeyContext, Process
from redbroker.streams.operators.sink import Sink, SinkByRecord
from redbroker.streams.operators.stream_join import StreamJoin
from redbroker.streams.operators.table_lookup import TableLookup
from redbroker.streams.records import Records
from redbroker.streams.table import Table, stored_table, to_table
from redbroker.streams.topology import StoreFormat, checked_ms, encoding, wrong
from redbroker.streams.values.serdes import OwnSerde, Serde
from redbroker.streams.values.shapes import with_lists
from redbroker.streams.values.windowed_key import WindowedSerde
from redbroker.streams.windowed import Windowed
from redbroker.streams.windows import Windows, check_windows

if TYPE_CHECKING:
    from redbroker.streams.context import TaskContext

__all__ = ["Grouped", "Stream"]

Row = TypeVar("Row")
First = TypeVar("First")
Other: TypeAlias = "Stream[Any, Row] | Table[Any, Row] | GlobalTable[Any, Row]"


class JoinOptions(TypedDict, Generic[K, V], total=False):
    """Further arguments of `Stream.join`, which describes them."""

    within: Span | None
    before: Span | None
    after: Span | None
    grace: Span | None
    idle: Span | None
    on: Callable[[V], object] | Callable[[K, V], object] | None
    name: str | None


class Stream(Flow[K, V]):
    """Records that are independent of each other."""

    @overload
    def filter(self, predicate: Callable[[V], object], *, name: str | None = None) -> Stream[K, V]: ...
    @overload
    def filter(self, predicate: Callable[[K, V], object], *, name: str | None = None) -> Stream[K, V]: ...
    def filter(self, predicate: Callable[..., Any], *, name: str | None = None) -> Stream[K, V]:
        """Keep the records for which `predicate` is true."""
        test = over(predicate)
        return self._transform("filter", lambda records: records.where(test(records)), name=name)

    @overload
    def map(self, function: Callable[[V], Result[New]], *, name: str | None = None) -> Stream[K, New]: ...
    @overload
    def map(self, function: Callable[[K, V], Result[New]], *, name: str | None = None) -> Stream[K, New]: ...
    def map(self, function: Callable[..., Any], *, name: str | None = None) -> Stream[K, Any]:
        """Replace each value by the result of a function. The key stays."""
        change = over_values(function)
        value = self._types.values_of(function)
        return self._transform("map", lambda records: records.with_values(change(records)), name=name, value=value)

    @overload
    def flat_map(
        self, function: Callable[[V], Iterable[Result[New]]], *, name: str | None = None
    ) -> Stream[K, New]: ...
    @overload
    def flat_map(
        self, function: Callable[[K, V], Iterable[Result[New]]], *, name: str | None = None
    ) -> Stream[K, New]: ...
    def flat_map(self, function: Callable[..., Iterable[Any]], *, name: str | None = None) -> Stream[K, Any]:
        """Replace each value by all values that a function returns. The key stays."""
        change = over(function, several=True)

        def expand(records: Records) -> Records:
            values = [list(map(own_copy, each) if isgenerator(each) else each) for each in change(records)]
            sizes = list(map(len, values))

            def repeated(column: Any) -> list[Any]:
                return list(chain.from_iterable(map(repeat, column, sizes)))

            return Records(
                repeated(records.keys),
                list(chain.from_iterable(values)),
                repeated(records.times_ms),
                repeated(records.headers),
                repeated(records.now_ms),
            )

        return self._transform("flat_map", expand, name=name, value=self._types.values_of(function))

    @overload
    def map_async(
        self, function: Callable[[V], Awaitable[Result[New]]], *, concurrency: int = 16, name: str | None = None
    ) -> Stream[K, New]: ...
    @overload
    def map_async(
        self, function: Callable[[K, V], Awaitable[Result[New]]], *, concurrency: int = 16, name: str | None = None
    ) -> Stream[K, New]: ...
    def map_async(
        self, function: Callable[..., Awaitable[Any]], *, concurrency: int = 16, name: str | None = None
    ) -> Stream[K, Any]:
        """Replace each value by the result of an async function, such as a request to another service.

        Up to `concurrency` calls run at once per task. Records stay in order. After a failure, calls may be repeated.
        """
        if (concurrency := whole_number("concurrency", concurrency)) < 1:
            raise wrong(f"concurrency={concurrency} calls no function. Fix: use at least 1")
        call = with_key(function, awaited=True)
        node = self._add("map_async", lambda task: MapAsync(call, concurrency), name=name)
        return Stream(self._app, node, self._key, self._types.values_of(function), self._rekeyed)

    @overload
    def peek(self, function: Callable[[V], object], *, name: str | None = None) -> Stream[K, V]: ...
    @overload
    def peek(self, function: Callable[[K, V], object], *, name: str | None = None) -> Stream[K, V]: ...
    def peek(self, function: Callable[..., Any], *, name: str | None = None) -> Stream[K, V]:
        """Call a function for each record, and ignore its result. After a failure, calls may be repeated."""
        call = over(function)

        def look(records: Records) -> Records:
            call(records)
            return records

        return self._transform("peek", look, name=name)

    @overload
    def branch(self, *predicates: Callable[[V], object]) -> list[Stream[K, V]]: ...
    @overload
    def branch(self, *predicates: Callable[[K, V], object]) -> list[Stream[K, V]]: ...
    def branch(self, *predicates: Callable[..., Any]) -> list[Stream[K, V]]:
        """Return one stream per predicate, and a last one for the rest. Each record goes to the first that matches.

        large, small = orders.branch(lambda order: order["amount"] > 100)
        """
        tests = [over(each) for each in predicates]
        node = self._add("branch", lambda task: Branch(tests), name=None)
        split = Stream(self._app, node, self._key, self._value, self._rekeyed)
        return [split._transform("branch", lambda records: records, name=None) for _ in range(len(tests) + 1)]

    @overload
    def merge(self, *others: Stream[K, V], name: str | None = None) -> Stream[K, V]: ...
    @overload
    def merge(self, *others: Stream[Any, Any], name: str | None = None) -> Stream[Any, Any]: ...
    def merge(self, *others: Stream[Any, Any], name: str | None = None) -> Stream[Any, Any]:
        """Return the records of all these streams as one."""
        for each in others:
            if not isinstance(each, Stream):
                raise wrong(
                    f"a stream merges only other streams, not {type(each).__name__}. Fix: use .to_stream() of a table,"
                    " or app.stream(…)"
                )
        node = self._add(
            "merge",
            lambda task: Operator(),
            name=name,
            others=tuple(each._node for each in others),
            ports=("process",) * (1 + len(others)),
        )
        rekeyed = self._rekeyed or any(each._rekeyed for each in others)
        value = self._types.merged(self._value) if encoding(self._value) == "json" else self._value
        return Stream(self._app, node, self._key, value, rekeyed)

    @overload
    def select_key(self, function: Callable[[V], New | None], *, name: str | None = None) -> Stream[New, V]: ...
    @overload
    def select_key(self, function: Callable[[K, V], New | None], *, name: str | None = None) -> Stream[New, V]: ...
    def select_key(self, function: Callable[..., Any], *, name: str | None = None) -> Stream[Any, V]:
        """Replace each key by the result of a function."""
        change = over(function)
        key = self._types.keys_of(function)
        return self._transform(
            "select_key", lambda records: records.with_keys(change(records)), name=name, key=key, rekeyed=True
        )

    @overload
    def process(
        self,
        function: Callable[[V, KeyContext], object],
        *,
        on_timer: Callable[[K, KeyContext], object] | None = None,
        store: str | None = None,
        idle: Span | None = None,
    ) -> Stream[K, Any]: ...
    @overload
    def process(
        self,
        function: Callable[[K, V, KeyContext], object],
        *,
        on_timer: Callable[[K, KeyContext], object] | None = None,
        store: str | None = None,
        idle: Span | None = None,
    ) -> Stream[K, Any]: ...
    def process(
        self,
        function: Callable[..., Any],
        *,
        on_timer: Callable[[Any, KeyContext], Any] | None = None,
        store: str | None = None,
        idle: Span | None = None,
    ) -> Stream[K, Any]:
        """Call a function for each record, with the state of its key: `group_by_key().process(…)`."""
        return self.group_by_key().process(function, on_timer=on_timer, store=store, idle=idle)

    @overload
    def group_by(self, function: Callable[[V], New | None], *, name: str | None = None) -> Grouped[New, V]: ...
    @overload
    def group_by(self, function: Callable[[K, V], New | None], *, name: str | None = None) -> Grouped[New, V]: ...
    def group_by(self, function: Callable[..., Any], *, name: str | None = None) -> Grouped[Any, V]:
        """Group records by the result of a function. They pass through an internal topic, because the key changes."""
        return self.select_key(function).group_by_key(name=name)

    def group_by_key(self, *, name: str | None = None) -> Grouped[K, V]:
        """Group records by their key."""
        stream = self.repartition(name=name) if self._rekeyed else self
        return Grouped(stream._app, stream._node, stream._key, stream._value)

    def repartition(self, *, partitions: int | None = None, name: str | None = None) -> Stream[K, V]:
        """Send all records through an internal topic, so that equal keys are in the same partition."""
        app = self._app
        key = self._key
        value = self._value
        label = name or app.topology.new_name("repartition")
        partitions = None if partitions is None else whole_number("partitions", partitions)
        topic = self._through(label, key, value, partitions=partitions)
        return Stream(app, add_source(app, topic, key, value, name=label, internal=True), key, value)

    @overload
    def join(
        self,
        other: Other[Row],
        joiner: Callable[[V, Row], Result[New]],
        *,
        how: Literal["inner"] = "inner",
        **options: Unpack[JoinOptions[K, V]],
    ) -> Stream[K, New]: ...
    @overload
    def join(
        self,
        other: Other[Row],
        joiner: Callable[[K, V, Row], Result[New]],
        *,
        how: Literal["inner"] = "inner",
        **options: Unpack[JoinOptions[K, V]],
    ) -> Stream[K, New]: ...
    @overload
    def join(
        self,
        other: Other[Row],
        joiner: Callable[[V, Row | None], Result[New]],
        *,
        how: Literal["left"],
        **options: Unpack[JoinOptions[K, V]],
    ) -> Stream[K, New]: ...
    @overload
    def join(
        self,
        other: Other[Row],
        joiner: Callable[[K, V, Row | None], Result[New]],
        *,
        how: Literal["left"],
        **options: Unpack[JoinOptions[K, V]],
    ) -> Stream[K, New]: ...
    @overload
    def join(
        self,
        other: Other[Row],
        joiner: Callable[[V | None, Row | None], Result[New]],
        *,
        how: Literal["outer"],
        **options: Unpack[JoinOptions[K, V]],
    ) -> Stream[K, New]: ...
    @overload
    def join(
        self,
        other: Other[Row],
        joiner: Callable[[K, V | None, Row | None], Result[New]],
        *,
        how: Literal["outer"],
        **options: Unpack[JoinOptions[K, V]],
    ) -> Stream[K, New]: ...
    def join(
        self,
        other: Other[Any],
        joiner: Callable[..., Any],
        *,
        how: How = "inner",
        within: Span | None = None,
        before: Span | None = None,
        after: Span | None = None,
        grace: Span | None = None,
        idle: Span | None = None,
        on: Callable[..., Any] | None = None,
        name: str | None = None,
    ) -> Stream[K, Any]:
        """Join each record with those of another stream, or with the row of a table, that have the same key.

        The new value is what `joiner(own, other)` or `joiner(key, own, other)` returns. A table is used as it is at the
        time of the record: its changes cause no results.

        how             "inner": only records with a partner. "left": all records; the other value may be None. "outer",
                        for two streams: all records of both
        on              for a global table: a function of the value, or of key and value, that returns the key of the
                        row. Default: the key of the record

        For two streams:

        within          largest difference of the times of partners. `before` and `after` replace it for partners that
                        are earlier or later than the own record
        grace           how long records can be out of order. Records without a partner come out after window and grace
        idle            without records for so long, the stream time goes on with the clock, so the last ones come out

        For a table with `history`:

        grace, idle     wait so long for late changes of the table before a record is joined; as above

        orders.join(customers, lambda order, customer: {**order, **customer})
        orders.join(payments, lambda order, payment: {**order, **payment}, within="10m")

        - If a record comes after its window has closed, it is late: earlier partners may be forgotten.
        - Each partition of a left or outer join has its own time. If one gets few records, its results can be too late
          for windows behind the join. Then call `repartition()` on both streams: it shares their time.
        - To join a topic a second time after `select_key`, join a copy: `clicks.repartition()`, or
          `cards.to_stream().repartition().to_table()`. Otherwise a replay can join later records, and a warning says
          so.
        - A missing topic without `partitions=` gets as many partitions as the other one.
        """
        window = {"within": within, "before": before, "after": after, "grace": grace}
        combine = with_key(joiner, 1)
        self._types.values_of(joiner)
        if isinstance(other, GlobalTable):
            check_arguments("a global table", how, {**window, "idle": idle})
            return self._join_global(other, combine, on, how, name)
        if isinstance(other, Table):
            check_arguments("a table", how, {"on": on, **window, "grace": None})
            joined = self._join_table(other, combine, how, None if grace is None else checked_ms("grace", grace), name)
        elif not isinstance(other, Stream):
            raise wrong(f"a stream joins streams and tables, not {type(other).__name__}. Fix: app.table(…)")
        else:
            check_arguments("a stream", how, {"on": on}, outer=True)
            joined = self._join_stream(other, combine, how, join_window(within, before, after, grace), name)
        joined._node.idle_ms = None if idle is None else checked_ms("idle", idle, least=1)
        return joined

    def _join_stream(
        self, other: Stream[Any, Any], joiner: Joiner, how: How, window: JoinWindow, name: str | None
    ) -> Stream[K, Any]:
        left = self.repartition() if self._rekeyed else self
        right = left if other is self else other.repartition() if other._rekeyed else other
        label = name or self._app.topology.new_name("join")
        node = left._add(
            "join",
            lambda task: StreamJoin(
                task, label, left._key, left._value, right._value, task.left_out.joiner(label, joiner), window, how
            ),
            name=label,
            others=() if right is left else (right._node,),
            ports=("both",) if right is left else ("left", "right"),
            stores=(label, f"{label}-left", f"{label}-right"),
        )
        node.joined_key = left._key
        node.arguments = {
            "within": [window.before_ms, window.after_ms, window.stored_ms],
            "grace": window.grace_ms,
            "how": how,
            "types": [encoding(each) for each in (left._key, left._value, right._value)],
        }
        return Stream(self._app, node, left._key, self._types.value)

    def _join_table(
        self, table: Table[Any, Any], joiner: Joiner, how: How, grace_ms: int | None, name: str | None
    ) -> Stream[K, Any]:
        stream = self.repartition() if self._rekeyed else self
        rows = table.readable()
        left = how == "left"
        label = name or self._app.topology.new_name("table_lookup")
        make: Callable[..., TableLookup]
        if grace_ms is None:
            make = partial(TableLookup, name=label, left=left, needs_key=not left)
        elif table.is_versioned:
            serdes = stream._key, stream._value
            make = partial(DelayedLookup, name=label, left=left, serdes=serdes, grace_ms=grace_ms)
        else:
            raise wrong('grace= needs a table that knows earlier rows. Fix: app.table(…, history="10m")')
        node = stream._add(
            "table_lookup",
            lambda task: make(task, rows=rows.view(task), joiner=task.left_out.joiner(label, joiner)),
            name=label,
            others=(rows._node,),
            ports=("process", "ignore"),
            stores=() if grace_ms is None else (label,),
        )
        node.is_timed, node.arguments = grace_ms is not None, {"types": [encoding(self._key), encoding(self._value)]}
        return Stream(self._app, node, stream._key, self._types.value)

    def _join_global(
        self, table: GlobalTable[Any, Any], joiner: Joiner, on: Callable[..., Any] | None, how: How, name: str | None
    ) -> Stream[K, Any]:
        row_key = with_key(on) if on else lambda key, value: key
        topology = self._app.topology
        label = name or topology.new_name("global_join")

        def make(task: TaskContext) -> TableLookup:
            rows = GlobalRows(table, task, topology, row_key)
            join = task.left_out.joiner(label, joiner)
            return TableLookup(task, label, rows, join, left=how == "left", needs_key=False)

        node = self._add("global_join", make, name=label)
        node.table = table.store
        return Stream(self._app, node, self._key, self._types.value, self._rekeyed)

    def to_table(self, *, store: str | None = None, name: str | None = None, ttl: Span | None = None) -> Table[K, V]:
        """The latest value of each key, as a table in `store`. A record with the value None deletes its key.

        ttl   delete keys that get no record for so long, in stream time
        """
        return to_table(self.repartition(name=name) if self._rekeyed else self, store, ttl=ttl)

    @overload
    def to(self, topic: str | Callable[[V], str], *, name: str | None = None) -> None: ...
    @overload
    def to(self, topic: Callable[[K, V], str], *, name: str | None = None) -> None: ...
    def to(self, topic: str | Callable[..., str], *, name: str | None = None) -> None:
        """Send all records to a topic, or each one to the topic that a function returns. Missing ones are created.

        orders.to(lambda order: f"orders-{order['country']}")
        """

        def sink_to(topic: str) -> Callable[[TaskContext], Sink]:
            key, value = self._app.serdes(topic)
            if isinstance(self._key, WindowedSerde) and not isinstance(key, OwnSerde):
                key = self._key.for_others()
            return lambda task: Sink(task, topic, key, with_lists(value))

        if callable(topic):
            topics = over(topic)
            self._add("sink", lambda task: SinkByRecord(task, topics, lambda name: sink_to(name)(task)), name=name)
        else:
            self._add("sink", sink_to(topic), name=name, topic=topic)

    def _transform(
        self,
        operation: str,
        function: Callable[[Records], Records],
        *,
        name: str | None,
        key: Serde | None = None,
        value: Serde | None = None,
        rekeyed: bool = False,
    ) -> Stream[Any, Any]:
        node = self._add(operation, lambda task: Transform(function), name=name)
        return Stream(self._app, node, key or self._key, value or self._value, rekeyed or self._rekeyed)


class Grouped(Flow[K, V]):
    """Records grouped by key."""

    def windowed_by(
        self,
        windows: Windows,
        *,
        late: str | None = None,
        retention: Span | None = None,
        idle: Span | None = None,
    ) -> Windowed[Table, K, V]:
        """Group records by key and window: `tumbling(…)`, `hopping(…)`, `sliding(…)` or `session(…)`.

        late        a topic for records that are too late for one of their windows. They are also counted
        retention   how long after its start a window is kept for queries, in stream time; for sliding windows and
                    sessions: after their end. Default: until no record can change it
        idle        without records for so long, the stream time goes on with the clock, so the last windows close, too

        orders.group_by_key().windowed_by(tumbling("5m"), late="orders-late").final().count()
        """
        check_windows(windows)
        if late is not None:
            check_topic_argument("late", late)
        kept_ms = None if retention is None else checked_ms("retention", retention, least=windows.open_ms)
        return Windowed(self, windows, late, kept_ms, None if idle is None else checked_ms("idle", idle, least=1))

    def count(self, *, store: str | None = None, ttl: Span | None = None) -> Table[K, int]:
        """Count the records of each key.

        ttl   delete keys that get no record for so long, in stream time. Also in `reduce` and `aggregate`
        """
        return self._aggregate("count", lambda: 0, lambda key, value, count: count + 1, store, ttl)

    def reduce(
        self, function: Callable[[V, V], V], *, store: str | None = None, ttl: Span | None = None
    ) -> Table[K, V]:
        """Combine the values of each key: `function(combined, value)`. The first value is the first result."""
        self._types.values_of(function)

        def update(key: Any, value: Any, so_far: Any) -> Any:
            return value if so_far is None else function(so_far, value)

        return self._aggregate("reduce", lambda: None, fold(function, update), store, ttl)

    @overload
    def process(
        self,
        function: Callable[[V, KeyContext], object],
        *,
        on_timer: Callable[[K, KeyContext], object] | None = None,
        store: str | None = None,
        idle: Span | None = None,
    ) -> Stream[K, Any]: ...
    @overload
    def process(
        self,
        function: Callable[[K, V, KeyContext], object],
        *,
        on_timer: Callable[[K, KeyContext], object] | None = None,
        store: str | None = None,
        idle: Span | None = None,
    ) -> Stream[K, Any]: ...
    def process(
        self,
        function: Callable[..., Any],
        *,
        on_timer: Callable[[Any, KeyContext], Any] | None = None,
        store: str | None = None,
        idle: Span | None = None,
    ) -> Stream[K, Any]:
        """Call `function(value, ctx)` or `function(key, value, ctx)` for each record, with the state of its key.

        See `KeyContext`. Results are what the function passes to `ctx.forward`. `on_timer(key, ctx)` is called when the
        stream time reaches what `ctx.set_timer` has set. Without records for `idle`, it goes on with the clock.
        """
        label = store or self._app.topology.new_name("process")
        key = self._key
        call = with_key(function, 1)
        value = self._types.values_of(function, on_timer)
        state = self._types.state if value is self._types.value else value
        node = self._add(
            "process",
            lambda task: Process(task, label, key, state, call, on_timer),
            name=label,
            stores=(label,),
            format=StoreFormat(key, value, "states"),
        )
        node.idle_ms = None if idle is None else checked_ms("idle", idle, least=1)
        return Stream(self._app, node, key, value)

    @overload
    def aggregate(
        self,
        initial: Callable[[], First],
        update: Callable[[V, First | Any], Result[New]],
        *,
        store: str | None = None,
        ttl: Span | None = None,
    ) -> Table[K, New]: ...
    @overload
    def aggregate(
        self,
        initial: Callable[[], First],
        update: Callable[[K, V, First | Any], Result[New]],
        *,
        store: str | None = None,
        ttl: Span | None = None,
    ) -> Table[K, New]: ...
    def aggregate(
        self,
        initial: Callable[[], Any],
        update: Callable[..., Any],
        *,
        store: str | None = None,
        ttl: Span | None = None,
    ) -> Table[K, Any]:
        """Aggregate the records of each key: `update(value, aggregate)` or `update(key, value, aggregate)`."""
        check_initial(initial)
        self._types.values_of(initial, update)
        return self._aggregate("aggregate", initial, fold(update, with_key(update, 1)), store, ttl)

    def _aggregate(
        self,
        operation: str,
        initial: Callable[[], Any],
        update: Callable[[Any, Any, Any], Any],
        store: str | None,
        ttl: Span | None,
    ) -> Table[K, Any]:
        name = store or self._app.topology.new_name(operation)
        key = self._key
        value = self._types.value
        state = self._types.state
        return stored_table(
            self, operation, lambda task: Aggregate(task, name, key, state, initial, update), value, name, ttl
        )


Table.stream_type = Stream
