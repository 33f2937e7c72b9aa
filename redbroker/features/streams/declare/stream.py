"""What applications write: streams, and what can be made of them.

    orders = app.stream("orders")
    spend = orders.group_by(lambda order: order["user"]).aggregate(lambda: 0, lambda order, sum: sum + order["amount"])
    spend.to("spend")

Each method adds a node to the topology and returns a new object. Functions get the value, or key and value if they have
two parameters.
"""

from collections.abc import Awaitable, Callable, Iterable
from decimal import Decimal
from functools import partial
from itertools import chain, repeat
from types import GeneratorType
from typing import TYPE_CHECKING, Any, Literal, TypedDict, Unpack, overload

from redbroker.base.arguments import check_whole_number
from redbroker.base.durations import Span
from redbroker.client.values.serdes import CustomSerde, Serde
from redbroker.client.values.windowed_key import WindowedKey, WindowedSerde
from redbroker.engine.metadata.topic import check_topic_argument
from redbroker.features.streams.advice.missed_changes import MissedChanges
from redbroker.features.streams.declare.flow import Flow, K, Result, V, add_source
from redbroker.features.streams.declare.global_table import GlobalRows, GlobalTable
from redbroker.features.streams.declare.summaries import (
    RANKING_KEY,
    Divisible,
    Summable,
    declare_extreme,
    declare_mean,
    declare_sum,
    declare_top,
    rank_keys,
)
from redbroker.features.streams.declare.table import Table, add_stored_table, add_table
from redbroker.features.streams.declare.windowed import Windowed
from redbroker.features.streams.plan.durations import parse_duration_ms
from redbroker.features.streams.plan.joins import How, Joiner, JoinWindow, build_join_window, check_join_arguments
from redbroker.features.streams.plan.lookups import describe_lookup, list_table_stores
from redbroker.features.streams.plan.nodes import Delay, Node, Step, StoreFormat, build_topology_error
from redbroker.features.streams.plan.windows import Windows, check_windows
from redbroker.features.streams.run.functions import (
    adapt_mapper_to_batch,
    adapt_on_timer,
    adapt_to_batch,
    adapt_to_key,
    check_initial,
    copy_if_mutable,
    warn_if_return_missing,
)
from redbroker.features.streams.run.operator import Operator, Transform
from redbroker.features.streams.run.operators.aggregate import Aggregate
from redbroker.features.streams.run.operators.branch import Branch
from redbroker.features.streams.run.operators.delayed_lookup import DelayedLookup
from redbroker.features.streams.run.operators.map_async import MapAsync
from redbroker.features.streams.run.operators.process import KeyContext, Process
from redbroker.features.streams.run.operators.sink import Sink, SinkByRecord
from redbroker.features.streams.run.operators.stream_join import StreamJoin
from redbroker.features.streams.run.operators.summaries import Summary, SummaryAggregate
from redbroker.features.streams.run.operators.table_lookup import TableLookup
from redbroker.features.streams.run.tombstones import NoneGuard, NoneRule
from redbroker.features.streams.state.records import Records
from redbroker.features.streams.state.values.encodings import detect_encoding
from redbroker.features.streams.state.values.passed_on import adapt_to_output
from redbroker.features.streams.state.values.shapes import add_json_fallback

if TYPE_CHECKING:
    from redbroker.features.streams.run.context import TaskContext

__all__ = ["Grouped", "Stream"]

type Other[Row] = Stream[Any, Row] | Table[Any, Row] | GlobalTable[Any, Row]


class JoinOptions[Key, Value](TypedDict, total=False):
    """Further arguments of `Stream.join`, which describes them."""

    within: Span | None
    before: Span | None
    after: Span | None
    grace: Span | None
    idle: Span | None
    on: Callable[[Value], object] | Callable[[Key, Value], object] | None
    name: str | None


class Stream(Flow[K, V]):
    """A sequence of records that are independent of each other. `app.stream` returns one.

    Each method adds an operation to the app's topology, which runs when the app starts. Functions get the value, or key
    and value if they have two parameters. `name` names an operation in descriptions and metrics.

    orders = app.stream("orders")
    orders.filter(lambda order: order["cents"] > 10_000).to("large-orders")
    """

    @overload
    def filter(self, predicate: Callable[[V], object], *, name: str | None = None) -> Stream[K, V]: ...
    @overload
    def filter(self, predicate: Callable[[K, V], object], *, name: str | None = None) -> Stream[K, V]: ...
    def filter(self, predicate: Callable[..., Any], *, name: str | None = None) -> Stream[K, V]:
        """Return a stream of the records for which `predicate(value)` or `predicate(key, value)` is true.

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if the function has other parameters, or if `name` is taken.

        large = orders.filter(lambda order: order["cents"] > 10_000)
        """
        test = adapt_to_batch(predicate)

        def select(records: Records, guard: NoneGuard) -> Records:
            records, matches = guard.call(records, test(records), passing_result=True)
            return records.select_where(matches)

        return self._transform("filter", select, predicate, name=name)

    @overload
    def map[New = Any](self, function: Callable[[V], Result[New]], *, name: str | None = None) -> Stream[K, New]: ...
    @overload
    def map[New = Any](self, function: Callable[[K, V], Result[New]], *, name: str | None = None) -> Stream[K, New]: ...
    def map(self, function: Callable[..., Any], *, name: str | None = None) -> Stream[K, Any]:
        """Return a stream with `function(value)` or `function(key, value)` as its values. The key stays.

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if the function is async or has other parameters, or if `name`
        is taken.

        amounts = orders.map(lambda order: order["cents"])
        """
        map_batch = adapt_mapper_to_batch(function)
        value = self._types.register_value_functions(function)
        return self._transform("map", map_batch, function, name=name, value=value)

    @overload
    def flat_map[New = Any](
        self, function: Callable[[V], Iterable[Result[New]]], *, name: str | None = None
    ) -> Stream[K, New]: ...
    @overload
    def flat_map[New = Any](
        self, function: Callable[[K, V], Iterable[Result[New]]], *, name: str | None = None
    ) -> Stream[K, New]: ...
    def flat_map(self, function: Callable[..., Iterable[Any]], *, name: str | None = None) -> Stream[K, Any]:
        """Return a stream of all items that `function(value)` or `function(key, value)` returns or yields.

        The key stays. Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if the function has other parameters, or if
        `name` is taken.

        words = lines.flat_map(lambda line: line.split())
        """
        map_batch = adapt_to_batch(function, allow_generator=True)

        def expand(records: Records, guard: NoneGuard) -> Records:
            # `values` has a list of results for each record.
            records, values = guard.call(records, map(_list_items, map_batch(records)), passing_result=[None])
            sizes = list(map(len, values))

            def repeat_per_result(column: Any) -> list[Any]:
                return list(chain.from_iterable(map(repeat, column, sizes)))

            return Records(
                repeat_per_result(records.keys),
                list(chain.from_iterable(values)),
                repeat_per_result(records.times_ms),
                repeat_per_result(records.headers),
                repeat_per_result(records.now_ms),
            )

        value = self._types.register_value_functions(function)
        return self._transform("flat_map", expand, function, name=name, value=value)

    @overload
    def map_async[New = Any](
        self, function: Callable[[V], Awaitable[Result[New]]], *, concurrency: int = 16, name: str | None = None
    ) -> Stream[K, New]: ...
    @overload
    def map_async[New = Any](
        self, function: Callable[[K, V], Awaitable[Result[New]]], *, concurrency: int = 16, name: str | None = None
    ) -> Stream[K, New]: ...
    def map_async(
        self, function: Callable[..., Awaitable[Any]], *, concurrency: int = 16, name: str | None = None
    ) -> Stream[K, Any]:
        """Return a stream with the results of an async function as its values, such as a request to another service.

        The function gets the value, or key and value. Up to `concurrency` calls run at once per task. Records stay in
        order. After a failure, calls may be repeated. Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if
        `concurrency` is less than 1, if the function has other parameters, or if `name` is taken.

        async def add_score(order):
            return {**order, "score": await fraud_service.score(order)}
        scored = orders.map_async(add_score, concurrency=32)
        """
        concurrency = check_whole_number("concurrency", concurrency)
        if concurrency < 1:
            raise build_topology_error(f"concurrency={concurrency} calls no function. Fix: use at least 1")
        call = adapt_to_key(function, allow_async=True)
        rule = NoneRule(function)
        node: Node = self._add_node(
            "map_async", lambda task: MapAsync(call, concurrency, rule.bind(task, node)), name=name
        )
        return Stream(self._app, node, self._key, self._types.register_value_functions(function), self._rekeyed)

    @overload
    def peek(self, function: Callable[[V], object], *, name: str | None = None) -> Stream[K, V]: ...
    @overload
    def peek(self, function: Callable[[K, V], object], *, name: str | None = None) -> Stream[K, V]: ...
    def peek(self, function: Callable[..., Any], *, name: str | None = None) -> Stream[K, V]:
        """Call `function(value)` or `function(key, value)` for each record, and return a stream of the same records.

        Its result is ignored. After a failure, calls may be repeated. Raises a KafkaError with STREAMS_INVALID_TOPOLOGY
        if the function has other parameters, or if `name` is taken.

        orders.peek(lambda order: print(order)).to("checked-orders")
        """
        call = adapt_to_batch(function)

        def call_and_keep(records: Records, guard: NoneGuard) -> Records:
            records, _ = guard.call(records, call(records))
            return records

        return self._transform("peek", call_and_keep, function, name=name)

    @overload
    def branch(self, *predicates: Callable[[V], object]) -> list[Stream[K, V]]: ...
    @overload
    def branch(self, *predicates: Callable[[K, V], object]) -> list[Stream[K, V]]: ...
    def branch(self, *predicates: Callable[..., Any]) -> list[Stream[K, V]]:
        """Return one stream per predicate, and a last one for the rest. Each record goes to the first that matches.

        A predicate gets the value, or key and value. Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if it has other
        parameters.

        large, small = orders.branch(lambda order: order["amount"] > 100)
        """
        tests = [adapt_to_batch(predicate) for predicate in predicates]
        rules = [NoneRule(predicate) for predicate in predicates]
        node: Node = self._add_node("branch", lambda task: Branch(tests, [rule.bind(task, node) for rule in rules]))
        split = Stream(self._app, node, self._key, self._value, self._rekeyed)
        # Each branch is a child node that only forwards. The extra one gets the records that match no predicate.
        children = [split._add_node("branch", lambda task: Operator()) for _ in range(len(tests) + 1)]
        return [Stream(self._app, child, self._key, self._value, self._rekeyed) for child in children]

    @overload
    def merge(self, *others: Stream[K, V], name: str | None = None) -> Stream[K, V]: ...
    @overload
    def merge(self, *others: Stream[Any, Any], name: str | None = None) -> Stream[Any, Any]: ...
    def merge(self, *others: Stream[Any, Any], name: str | None = None) -> Stream[Any, Any]:
        """Return one stream with the records of this stream and of all `others`.

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if one of them is not a stream of this app, or if `name` is
        taken.

        orders = web_orders.merge(shop_orders)
        """
        for other in others:
            if not isinstance(other, Stream):
                raise build_topology_error(
                    f"a stream merges only other streams, not {type(other).__name__}. Fix: use .to_stream() of a table,"
                    " or app.stream(…)"
                )
        node = self._add_node(
            "merge",
            lambda task: Operator(),
            name=name,
            other_parents=tuple(other._node for other in others),
            ports=("process",) * (1 + len(others)),
        )
        rekeyed = self._rekeyed or any(other._rekeyed for other in others)
        # The other streams may have values of other types, which a JSON serde must then be able to store, too.
        value = self._types.make_merged_serde(self._value) if detect_encoding(self._value) == "json" else self._value
        return Stream(self._app, node, self._key, value, rekeyed)

    @overload
    def select_key[New = Any](
        self, function: Callable[[V], New | None], *, name: str | None = None
    ) -> Stream[New, V]: ...
    @overload
    def select_key[New = Any](
        self, function: Callable[[K, V], New | None], *, name: str | None = None
    ) -> Stream[New, V]: ...
    def select_key(self, function: Callable[..., Any], *, name: str | None = None) -> Stream[Any, V]:
        """Return a stream with `function(value)` or `function(key, value)` as its keys. The value stays.

        Before a later group, join or table, the records pass through an internal topic, so that equal keys meet. Raises
        a KafkaError with STREAMS_INVALID_TOPOLOGY if the function has other parameters, or if `name` is taken.

        by_user = orders.select_key(lambda order: order["user"])
        """
        map_batch = adapt_to_batch(function)
        key = self._types.register_key_function(function)

        def replace_keys(records: Records, guard: NoneGuard) -> Records:
            records, keys = guard.call(records, map_batch(records))
            return records.with_keys(keys)

        return self._transform("select_key", replace_keys, function, name=name, key=key, rekeyed=True)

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
        """Call `function(value, ctx)` or `function(key, value, ctx)` for each record, with its key's state in `ctx`.

        Return a stream of what it passes to `ctx.forward`. This is short for `group_by_key().process(…)`.

        on_timer   `on_timer(key, ctx)` is called when a timer of `ctx.set_timer` is due
        store      the name of the state, for `app.query`
        idle       how long timers await a silent partition. If all are silent for so long, the stream time goes on
                   with the clock, so that the last timers come

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if the function has other parameters, if `idle` is wrong, or
        if the name is taken.

        def drop_duplicates(order, ctx):
            if ctx.state is None:
                ctx.state = True
                ctx.forward(order)
        unique = orders.process(drop_duplicates, store="seen")
        """
        return self.group_by_key().process(function, on_timer=on_timer, store=store, idle=idle)

    @overload
    def group_by[New = Any](
        self, function: Callable[[V], New | None], *, name: str | None = None
    ) -> Grouped[New, V]: ...
    @overload
    def group_by[New = Any](
        self, function: Callable[[K, V], New | None], *, name: str | None = None
    ) -> Grouped[New, V]: ...
    def group_by(self, function: Callable[..., Any], *, name: str | None = None) -> Grouped[Any, V]:
        """Group the records by `function(value)` or `function(key, value)`, for aggregates, windows or `process`.

        They pass through an internal topic, because the key changes; `name` names it. Raises a KafkaError with
        STREAMS_INVALID_TOPOLOGY if the function has other parameters, or if the name is taken.

        orders.group_by(lambda order: order["user"]).count(store="orders-per-user")
        """
        return self.select_key(function).group_by_key(name=name)

    def group_by_key(self, *, name: str | None = None) -> Grouped[K, V]:
        """Group the records by their key, for aggregates, windows or `process`.

        If the key was changed, they first pass through an internal topic; `name` names it. Raises a KafkaError with
        STREAMS_INVALID_TOPOLOGY if that name is taken.

        clicks.group_by_key().count(store="clicks-per-user")
        """
        stream = self.repartition(name=name) if self._rekeyed else self
        return Grouped(stream._app, stream._node, stream._key, stream._value)

    def top[New = Any](
        self: Stream[WindowedKey[New], V],
        n: int,
        function: Callable[[V], object] | None = None,
        *,
        store: str | None = None,
    ) -> Stream[WindowedKey[str], list[tuple[New, V]]]:
        """Rank the keys of each window by their final results. Return a stream with a list of (key, result) for each.

        The list has the `n` highest results, the highest first. Keys with the same result are in ascending order. The
        key of a list is `WindowedKey("all", start_ms, end_ms)`. To rank records instead, call `group_by(…).top(…)`.

        function   `function(result)` returns what is compared. Default: the result itself
        store      the name of the state

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY unless this stream is what an aggregate of tumbling windows
        with `final()` has returned.

        flights.group_by(lambda flight: flight["dest"]).windowed_by(tumbling("1d", grace="10s")).final().count().top(3)
        """
        ranking: Stream[Any, Any] = rank_keys(self, n, function, store)
        return ranking

    def repartition(self, *, partitions: int | None = None, name: str | None = None) -> Stream[K, V]:
        """Return a stream of the same records, sent through an internal topic so that equal keys share a partition.

        partitions   how many the topic gets when it is created. Default: as many as the topics that it is joined with,
                     or as the largest topic that its records come from
        name         names the topic, after the `application_id`

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if the name is taken.
        """
        app = self._app
        key = self._key
        value = self._value
        label = name or app.topology.new_name("repartition")
        partitions = None if partitions is None else check_whole_number("partitions", partitions)
        topic = self._send_to_internal_topic(label, key, value, partitions=partitions)
        return Stream(app, add_source(app, topic, key, value, name=label, internal=True), key, value)

    @overload
    def join[Row, New = Any](
        self,
        other: Other[Row],
        joiner: Callable[[V, Row], Result[New]],
        *,
        how: Literal["inner"] = "inner",
        **options: Unpack[JoinOptions[K, V]],
    ) -> Stream[K, New]: ...
    @overload
    def join[Row, New = Any](
        self,
        other: Other[Row],
        joiner: Callable[[K, V, Row], Result[New]],
        *,
        how: Literal["inner"] = "inner",
        **options: Unpack[JoinOptions[K, V]],
    ) -> Stream[K, New]: ...
    @overload
    def join[Row, New = Any](
        self,
        other: Other[Row],
        joiner: Callable[[V, Row | None], Result[New]],
        *,
        how: Literal["left"],
        **options: Unpack[JoinOptions[K, V]],
    ) -> Stream[K, New]: ...
    @overload
    def join[Row, New = Any](
        self,
        other: Other[Row],
        joiner: Callable[[K, V, Row | None], Result[New]],
        *,
        how: Literal["left"],
        **options: Unpack[JoinOptions[K, V]],
    ) -> Stream[K, New]: ...
    @overload
    def join[Row, New = Any](
        self,
        other: Other[Row],
        joiner: Callable[[V | None, Row | None], Result[New]],
        *,
        how: Literal["outer"],
        **options: Unpack[JoinOptions[K, V]],
    ) -> Stream[K, New]: ...
    @overload
    def join[Row, New = Any](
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

        Return a stream of what `joiner(value, other)` or `joiner(key, value, other)` returns. A table is used as it is
        at the time of the record: its changes cause no results. If it was loaded after the events happened, each gets
        the row from when it was sent.

        how             "inner": only records with a partner. "left": all records; the other value may be None. "outer",
                        for two streams: all records of both
        on              for a global table: a function of the value, or of key and value, that returns the key of the
                        row. Default: the key of the record

        For two streams:

        within          largest difference of the times of partners. `before` and `after` replace it for partners that
                        are earlier or later than the record of this stream
        grace           required: how long records can be out of order. Records without a partner come out after window
                        and grace
        idle            how long a silent partition is awaited. If all are silent for so long, the stream time goes on
                        with the clock, so that the last ones come out

        For a table with `history`:

        grace           wait so long for late changes of the table before a record is joined
        idle            how long a silent partition is awaited. If all are silent for so long, the stream time goes on
                        with the clock, so that the last ones are joined

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if an argument does not fit the other side, if two streams
        have no window or no `grace`, or if a function has other parameters.

        orders.join(customers, lambda order, customer: {**order, **customer})
        orders.join(payments, lambda order, payment: {**order, **payment}, within="10m", grace="1m")

        - Both limits of the window are inclusive. A record within `grace` meets each of its partners once.
        - A later record still meets the partners that are kept. It is counted as late if some may be forgotten, or if
          it or a partner may be both in a pair and in a result without a partner.
        - If a topic is joined before and after `select_key` or `group_by`, the app sends a copy of it through an
          internal topic.
        - A missing topic without `partitions=` gets as many partitions as the other one.
        """
        window = {"within": within, "before": before, "after": after, "grace": grace}
        combine = adapt_to_key(joiner, extra_arguments=1)
        self._types.register_value_functions(joiner)
        if isinstance(other, GlobalTable):
            check_join_arguments("a global table", how, forbidden={**window, "idle": idle})
            return self._join_global(other, combine, on, how, name)
        if isinstance(other, Table):
            check_join_arguments(
                "a table", how, forbidden={"on": on, "within": within, "before": before, "after": after}
            )
            grace_ms = None if grace is None else parse_duration_ms("grace", grace)
            joined = self._join_table(other, combine, how, grace_ms, name)
        elif not isinstance(other, Stream):
            raise build_topology_error(
                f"a stream joins streams and tables, not {type(other).__name__}. Fix: app.table(…)"
            )
        else:
            check_join_arguments("a stream", how, forbidden={"on": on}, allow_outer=True)
            joined = self._join_stream(other, combine, how, build_join_window(within, before, after, grace), name)
        joined._node.idle_ms = None if idle is None else parse_duration_ms("idle", idle, min_ms=1)
        return joined

    def _join_stream(
        self, other: Stream[Any, Any], joiner: Joiner, how: How, window: JoinWindow, name: str | None
    ) -> Stream[K, Any]:
        """Add a windowed join of two streams to the topology, and return its results.

        A side whose key was changed first passes through an internal topic.
        """
        left = self.repartition() if self._rekeyed else self
        if other is self:
            right = left
        elif other._rekeyed:
            right = other.repartition()
        else:
            right = other
        label = name or self._app.topology.new_name("join")

        def make_operator(task: TaskContext) -> StreamJoin:
            return StreamJoin(
                task,
                label,
                key=left._key,
                left=left._value,
                right=right._value,
                joiner=task.left_out.wrap_joiner(label, joiner),
                window=window,
                how=how,
            )

        # `ports` names the operator's method for each parent. A self-join has one parent, which feeds both sides.
        node = left._add_node(
            "join",
            make_operator,
            name=label,
            other_parents=() if right is left else (right._node,),
            ports=("both",) if right is left else ("left", "right"),
            stores=(label, f"{label}-left", f"{label}-right"),
        )
        node.joined_key = left._key
        if how != "inner":  # pairs come at once, and records without a partner when they have waited
            # + 1, because a partner can still come at the very end of the wait
            node.delay = Delay(0, max(window.before_ms, window.after_ms) + window.grace_ms + 1, is_ordered=False)
        node.arguments = {
            "within": [window.before_ms, window.after_ms, window.storage_window_ms],
            "grace": window.grace_ms,
            "how": how,
            "types": [detect_encoding(serde) for serde in (left._key, left._value, right._value)],
        }
        return Stream(self._app, node, left._key, self._types.value)

    def _join_table(
        self, table: Table[Any, Any], joiner: Joiner, how: How, grace_ms: int | None, name: str | None
    ) -> Stream[K, Any]:
        """Add an operation that joins each record with the table's row for its key, and return the stream of results.

        With `grace_ms`, each record waits that long before the lookup, so that late changes of the table still count.
        This needs a table with `history`; otherwise it raises STREAMS_INVALID_TOPOLOGY.
        """
        stream = self.repartition() if self._rekeyed else self
        rows = table.readable()
        is_left_join = how == "left"
        label = name or self._app.topology.new_name("table_lookup")
        make: Callable[..., TableLookup]
        if grace_ms is None:
            make = partial(TableLookup, name=label, is_left_join=is_left_join, needs_key=not is_left_join)
        elif table.is_versioned:
            serdes = stream._key, stream._value
            make = partial(DelayedLookup, name=label, is_left_join=is_left_join, serdes=serdes, grace_ms=grace_ms)
        else:
            raise build_topology_error(
                "grace= needs a table that knows earlier rows. A join of tables with store= or on= knows none, even if"
                ' both have a history. Fix: use app.table(…, history="10m"), or a join of such tables by key. If you'
                " need the store of that join, give the stream a second join without store="
            )
        node: Node = stream._add_node(
            "table_lookup",
            lambda task: make(
                task,
                rows=rows.view(task),
                joiner=task.left_out.wrap_joiner(label, joiner),
                stores=list_table_stores(task.plan.get_node(label).parents[1]),
                key=rows._key,
                missed=MissedChanges(task, label, rows._key, describe_lookup(task.plan, task.plan.get_node(label))),
            ),
            name=label,
            other_parents=(rows._node,),
            ports=("process", "ignore"),  # the stream's records are processed; the table's changes cause no results
            stores=() if grace_ms is None else (label,),
        )
        if grace_ms is not None:  # records without a key, and late ones, do not wait
            node.delay = Delay(0, grace_ms, is_ordered=False)
        node.is_timed = grace_ms is not None  # a lookup that is due must run before later records are processed
        node.arguments = {"types": [detect_encoding(self._key), detect_encoding(self._value)]}
        return Stream(self._app, node, stream._key, self._types.value)

    def _join_global(
        self, table: GlobalTable[Any, Any], joiner: Joiner, on: Callable[..., Any] | None, how: How, name: str | None
    ) -> Stream[K, Any]:
        """Add a lookup in a global table to the topology, and return its results. `on` returns the key of the row."""
        row_key = adapt_to_key(on) if on else lambda key, value: key
        label = name or self._app.topology.new_name("global_join")

        def make(task: TaskContext) -> TableLookup:
            rows = GlobalRows(label, table, task, row_key)
            join = task.left_out.wrap_joiner(label, joiner)
            return TableLookup(task, label, rows, join, is_left_join=how == "left", needs_key=False)

        node = self._add_node("global_join", make, name=label)
        node.table = table.store
        return Stream(self._app, node, self._key, self._types.value, self._rekeyed)

    def to_table(self, *, store: str | None = None, name: str | None = None, ttl: Span | None = None) -> Table[K, V]:
        """Return a table with the latest value of each key. A record with the value None deletes its key.

        store   the name of the state, for `app.query`
        name    names the internal topic that the records pass first if their key was changed
        ttl     delete keys that get no record for so long, in stream time

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if `ttl` is wrong, or if a name is taken.

        last_order = orders.select_key(lambda order: order["user"]).to_table(store="last-order")
        """
        return add_table(self.repartition(name=name) if self._rekeyed else self, store, ttl=ttl)

    @overload
    def to(self, topic: str | Callable[[V], str], *, name: str | None = None) -> None: ...
    @overload
    def to(self, topic: Callable[[K, V], str], *, name: str | None = None) -> None: ...
    def to(self, topic: str | Callable[..., str], *, name: str | None = None) -> None:
        """Send all records to a topic, or each one to the topic that a function returns. Missing topics are created.

        The function gets the value, or key and value. Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if it has other
        parameters, or if `name` is taken.

        orders.to("checked-orders")
        orders.to(lambda order: f"orders-{order['country']}")
        """

        def make_sink_factory(topic: str) -> Callable[[TaskContext], Sink]:
            key, value = self._app.serdes(topic)
            if isinstance(self._key, WindowedSerde) and not isinstance(key, CustomSerde):
                key = self._key.adapt_for_other_apps()
            value = adapt_to_output(value, self._value)
            return lambda task: Sink(task, topic, key, add_json_fallback(value))

        if callable(topic):
            topics = adapt_to_batch(topic)
            rule = NoneRule(topic)

            def make_operator(task: TaskContext) -> SinkByRecord:
                return SinkByRecord(task, topics, lambda name: make_sink_factory(name)(task), rule.bind(task, node))

            node: Node = self._add_node("sink", make_operator, name=name)
        else:
            self._add_node("sink", make_sink_factory(topic), name=name, topic=topic)

    def _transform(
        self,
        operation: str,
        transform: Callable[[Records, NoneGuard], Records],
        function: Callable[..., Any],
        *,
        name: str | None,
        key: Serde | None = None,
        value: Serde | None = None,
        rekeyed: bool = False,
    ) -> Stream[Any, Any]:
        """Add an operation without state that applies `transform` to whole batches, and return its stream.

        `function` is the application's function that it calls. `key` and `value` are the serdes of the results, if they
        change. `rekeyed` says that the function changes keys.
        """
        rule = NoneRule(function)

        def make_operator(task: TaskContext) -> Transform:
            guard = rule.bind(task, node)
            return Transform(lambda records: transform(records, guard))

        node: Node = self._add_node(operation, make_operator, name=name)
        if operation in ("filter", "flat_map", "map", "peek", "select_key"):
            node.step = Step(function, self._key, self._value, new_keys=key)
        return Stream(self._app, node, key or self._key, value or self._value, rekeyed or self._rekeyed)


class Grouped(Flow[K, V]):
    """Records grouped by key, for aggregates, windows or `process`. `Stream.group_by` and `group_by_key` return it."""

    def windowed_by(
        self,
        windows: Windows,
        *,
        late: str | None = None,
        retention: Span | None = None,
        idle: Span | None = None,
    ) -> Windowed[Table, K, V]:
        """Group the records by key and window: `tumbling(…)`, `hopping(…)`, `sliding(…)` or `session(…)`.

        late        a topic for records that are too late for one of their windows. They are also counted. One
                    that an open session takes is not sent there
        retention   how long after its start a window is kept for queries, in stream time; for sliding windows and
                    sessions: after their end. Default: until no record can change it
        idle        how long a silent partition is awaited. If all are silent for so long, the stream time goes on
                    with the clock, so that the last windows close

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if `windows` is something else, if a duration is wrong, or if
        `retention` is shorter than a window with its grace.

        orders.group_by_key().windowed_by(tumbling("5m", grace="10s"), late="orders-late").final().count()
        """
        check_windows(windows)
        if late is not None:
            check_topic_argument("late", late)
        retention_ms = None if retention is None else parse_duration_ms("retention", retention, min_ms=windows.open_ms)
        idle_ms = None if idle is None else parse_duration_ms("idle", idle, min_ms=1)
        return Windowed(self, windows, late, retention_ms, idle_ms)

    def count(self, *, store: str | None = None, ttl: Span | None = None) -> Table[K, int]:
        """Return a table with the number of records of each key. Records without a key or value are skipped.

        store   the name of the state, for `app.query`
        ttl     delete keys that get no record for so long, in stream time

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if `ttl` is wrong, or if the name is taken.

        clicks.group_by_key().count(store="clicks-per-user")
        """
        counts = self._aggregate("count", lambda: 0, lambda key, value, count: count + 1, store, ttl)
        if ttl is None:
            counts._regroup = partial(_group_for_ranking, counts)
        return counts

    @overload
    def sum[New = Any](
        self: Grouped[K, New | None], *, store: str | None = None, ttl: Span | None = None
    ) -> Table[K, New]: ...
    @overload
    def sum[New = Any](
        self, function: Callable[[V], Summable[New] | None], *, store: str | None = None, ttl: Span | None = None
    ) -> Table[K, New]: ...
    @overload
    def sum[New = Any](
        self, function: Callable[[K, V], Summable[New] | None], *, store: str | None = None, ttl: Span | None = None
    ) -> Table[K, New]: ...
    def sum(
        self, function: Callable[..., Any] | None = None, *, store: str | None = None, ttl: Span | None = None
    ) -> Table[K, Any]:
        """Return a table with the sum of the numbers of each key.

        function   `function(value)` or `function(key, value)` returns the number. Default: the value itself
        store      the name of the state, for `app.query`
        ttl        delete keys that get no number for so long, in stream time

        None and NaN are left out, like NULL in SQL. A key that has nothing else has no result.
        Ints stay ints, and Decimals stay exact. Floats are added without rounding errors, as by `math.fsum`.

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if an argument is wrong, or if the name is taken.

        orders.group_by_key().sum(lambda order: order["cents"], store="spend")
        """
        return self._summarize(declare_sum(self, function), store, ttl)

    @overload
    def mean(  # type: ignore[overload-overlap]
        self: Grouped[K, float | None], *, store: str | None = None, ttl: Span | None = None
    ) -> Table[K, float]: ...
    @overload
    def mean(
        self: Grouped[K, Decimal | None], *, store: str | None = None, ttl: Span | None = None
    ) -> Table[K, Decimal]: ...
    @overload
    def mean[New = Any](
        self, function: Callable[[V], Divisible[New] | None], *, store: str | None = None, ttl: Span | None = None
    ) -> Table[K, New]: ...
    @overload
    def mean[New = Any](
        self, function: Callable[[K, V], Divisible[New] | None], *, store: str | None = None, ttl: Span | None = None
    ) -> Table[K, New]: ...
    def mean(
        self, function: Callable[..., Any] | None = None, *, store: str | None = None, ttl: Span | None = None
    ) -> Table[K, Any]:
        """Return a table with the average of the numbers of each key.

        function   `function(value)` or `function(key, value)` returns the number. Default: the value itself
        store      the name of the state, for `app.query`
        ttl        delete keys that get no number for so long, in stream time

        None and NaN are left out, like NULL in SQL. A key that has nothing else has no result.
        The result is a float, or a Decimal for Decimals.

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if an argument is wrong, or if the name is taken.

        orders.group_by_key().mean(lambda order: order["cents"])
        """
        return self._summarize(declare_mean(self, function), store, ttl)

    @overload
    def min[New = Any](
        self: Grouped[K, New | None], *, store: str | None = None, ttl: Span | None = None
    ) -> Table[K, New]: ...
    @overload
    def min[New = Any](
        self, function: Callable[[V], New | None], *, store: str | None = None, ttl: Span | None = None
    ) -> Table[K, New]: ...
    @overload
    def min[New = Any](
        self, function: Callable[[K, V], New | None], *, store: str | None = None, ttl: Span | None = None
    ) -> Table[K, New]: ...
    def min(
        self, function: Callable[..., Any] | None = None, *, store: str | None = None, ttl: Span | None = None
    ) -> Table[K, Any]:
        """Return a table with the smallest number, string or datetime of each key.

        function   `function(value)` or `function(key, value)` returns what is compared. Default: the value itself
        store      the name of the state, for `app.query`
        ttl        delete keys that get no number for so long, in stream time

        None and NaN are left out, like NULL in SQL. A key that has nothing else has no result.

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if an argument is wrong, or if the name is taken.

        orders.group_by_key().min(lambda order: order["cents"])
        """
        return self._summarize(declare_extreme(self, min, function), store, ttl)

    @overload
    def max[New = Any](
        self: Grouped[K, New | None], *, store: str | None = None, ttl: Span | None = None
    ) -> Table[K, New]: ...
    @overload
    def max[New = Any](
        self, function: Callable[[V], New | None], *, store: str | None = None, ttl: Span | None = None
    ) -> Table[K, New]: ...
    @overload
    def max[New = Any](
        self, function: Callable[[K, V], New | None], *, store: str | None = None, ttl: Span | None = None
    ) -> Table[K, New]: ...
    def max(
        self, function: Callable[..., Any] | None = None, *, store: str | None = None, ttl: Span | None = None
    ) -> Table[K, Any]:
        """Return a table with the largest number, string or datetime of each key.

        function   `function(value)` or `function(key, value)` returns what is compared. Default: the value itself
        store      the name of the state, for `app.query`
        ttl        delete keys that get no number for so long, in stream time

        None and NaN are left out, like NULL in SQL. A key that has nothing else has no result.

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if an argument is wrong, or if the name is taken.

        orders.group_by_key().max(lambda order: order["cents"])
        """
        return self._summarize(declare_extreme(self, max, function), store, ttl)

    @overload
    def top(
        self,
        n: int,
        function: Callable[[V], object] | None = None,
        *,
        distinct: Callable[[V], object] | Callable[[K, V], object] | None = None,
        store: str | None = None,
        ttl: Span | None = None,
    ) -> Table[K, list[V]]: ...
    @overload
    def top(
        self,
        n: int,
        function: Callable[[K, V], object],
        *,
        distinct: Callable[[V], object] | Callable[[K, V], object] | None = None,
        store: str | None = None,
        ttl: Span | None = None,
    ) -> Table[K, list[V]]: ...
    def top(
        self,
        n: int,
        function: Callable[..., Any] | None = None,
        *,
        distinct: Callable[..., Any] | None = None,
        store: str | None = None,
        ttl: Span | None = None,
    ) -> Table[K, Any]:
        """Return a table with a list of the `n` highest values of each key.

        function   `function(value)` or `function(key, value)` returns what is compared. Default: the value itself
        distinct   a function like `function`. Of the values for which it returns the same, only the highest counts
        store      the name of the state, for `app.query`
        ttl        delete keys that get no number for so long, in stream time

        None and NaN are left out, like NULL in SQL. A key that has nothing else has no result.
        The list has whole values, the highest first. Ties are in ascending order of the values, field by field.

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if an argument is wrong, or if the name is taken.
        It also raises that error for the changes of a table without `distinct`, which would list a row twice.

        orders.group_by_key().top(3, lambda order: order["cents"])
        """
        return self._summarize(declare_top(self, n, function, distinct), store, ttl)

    def reduce(
        self, function: Callable[[V, V], V], *, store: str | None = None, ttl: Span | None = None
    ) -> Table[K, V]:
        """Return a table that combines the values of each key with `function(combined, value)`.

        The first value of a key is its first result. Records without a key or value are skipped.

        store   the name of the state, for `app.query`
        ttl     delete keys that get no record for so long, in stream time

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if `ttl` is wrong, or if the name is taken.

        bids.group_by_key().reduce(max, store="highest-bid")
        """
        self._types.register_value_functions(function)

        def update(key: Any, value: Any, so_far: Any) -> Any:
            return value if so_far is None else function(so_far, value)

        return self._aggregate("reduce", lambda: None, warn_if_return_missing(function, update), store, ttl)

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
        """Call `function(value, ctx)` or `function(key, value, ctx)` for each record, with its key's state in `ctx`.

        Return a stream of what it passes to `ctx.forward`. `ctx` is a `KeyContext`. Records without a key are skipped.

        on_timer   `on_timer(key, ctx)` is called when a timer of `ctx.set_timer` is due
        store      the name of the state, for `app.query`
        idle       how long timers await a silent partition. If all are silent for so long, the stream time goes on
                   with the clock, so that the last timers come

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if the function has other parameters, if `idle` is wrong, or
        if the name is taken.

        def restart_timer(heartbeat, ctx):
            ctx.state = max(ctx.state or 0, ctx.timestamp_ms)  # a delayed heartbeat must not set the timer back
            ctx.set_timer(ctx.state + 60_000)
        silent = heartbeats.group_by_key().process(restart_timer, on_timer=lambda device, ctx: ctx.forward("silent"))
        """
        label = store or self._app.topology.new_name("process")
        key = self._key
        call = adapt_to_key(function, extra_arguments=1)
        on_timer_call = adapt_on_timer(on_timer)
        value = self._types.register_value_functions(function, on_timer)
        # `value` is a special serde if `on_timer` is annotated to return an enum or a UUID. Then state uses it, too.
        state = self._types.state if value is self._types.value else value
        rule = NoneRule(function, extra_arguments=1)
        node: Node = self._add_node(
            "process",
            lambda task: Process(task, label, key, state, call, on_timer_call, rule.bind(task, node)),
            name=label,
            stores=(label,),
            format=StoreFormat(key, value, "states"),
        )
        node.delay = None if on_timer is None else Delay()
        node.idle_ms = None if idle is None else parse_duration_ms("idle", idle, min_ms=1)
        return Stream(self._app, node, key, value)

    @overload
    def aggregate[First, New = Any](
        self,
        initial: Callable[[], First],
        update: Callable[[V, First | Any], Result[New]],
        *,
        store: str | None = None,
        ttl: Span | None = None,
    ) -> Table[K, New]: ...
    @overload
    def aggregate[First, New = Any](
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
        """Return a table with an aggregate of the records of each key. Records without a key or value are skipped.

        initial   returns the first aggregate of a key
        update    `update(value, aggregate)` or `update(key, value, aggregate)` returns the next aggregate. None deletes
                  it
        store     the name of the state, for `app.query`
        ttl       delete keys that get no record for so long, in stream time

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if a function has other parameters, if `ttl` is wrong, or if
        the name is taken.

        orders.group_by_key().aggregate(lambda: 0, lambda order, total: total + order["cents"], store="spend")
        """
        check_initial(initial)
        self._types.register_value_functions(initial, update)
        update_with_key = warn_if_return_missing(update, adapt_to_key(update, extra_arguments=1))
        return self._aggregate("aggregate", initial, update_with_key, store, ttl)

    def _aggregate(
        self,
        operation: str,
        initial: Callable[[], Any],
        update: Callable[[Any, Any, Any], Any],
        store: str | None,
        ttl: Span | None,
    ) -> Table[K, Any]:
        """Add an aggregate to the topology, whose `update` takes key, value and aggregate. Return its stored table."""
        name = store or self._app.topology.new_name(operation)
        key = self._key
        value = self._types.value
        state = self._types.state
        return add_stored_table(
            self, operation, lambda task: Aggregate(task, name, key, state, initial, update), value, store=name, ttl=ttl
        )

    def _summarize(self, summary: Summary, store: str | None, ttl: Span | None) -> Table[K, Any]:
        """Add `sum`, `mean`, `min`, `max` or `top` to the topology, and return its stored table."""
        name = store or self._app.topology.new_name(summary.name)
        key = self._key
        value = self._types.value
        table = add_stored_table(
            self, summary.name, lambda task: SummaryAggregate(task, name, key, summary), value, store=name, ttl=ttl
        )
        if summary.name == "max" and ttl is None:
            table._regroup = partial(_group_for_ranking, table)
        return table


def _group_for_ranking(results: Table[Any, Any], name: str | None) -> Grouped[str, Any]:
    """Add operations that bring the changes of a table into one group, as (key, result): `Flow._regroup`."""
    pairs = results.to_stream().map(lambda key, result: (key, result))
    return pairs.group_by(lambda pair: RANKING_KEY, name=name)


def _list_items(items: Iterable[Any]) -> list[Any]:
    """List the results of a call of `flat_map`. A generator may change an item later, so its items are copied."""
    return list(map(copy_if_mutable, items) if type(items) is GeneratorType else items)


Table.stream_type = Stream
