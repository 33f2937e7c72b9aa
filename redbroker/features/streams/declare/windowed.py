"""What `windowed_by` returns: aggregates of each key and window.

orders.group_by_key().windowed_by(tumbling("1m", grace="10s"), late="orders-late").final().count().to("per-minute")
"""

from collections.abc import Callable
from dataclasses import replace
from decimal import Decimal
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, TypeVar, overload

from redbroker.client.values.windowed_key import WindowedKey, make_windowed_serde
from redbroker.features.streams.declare.flow import Flow, K, Result, V
from redbroker.features.streams.declare.summaries import (
    RANKING_KEY,
    Divisible,
    Summable,
    declare_extreme,
    declare_mean,
    declare_sum,
    declare_top,
)
from redbroker.features.streams.declare.table import Table
from redbroker.features.streams.plan.joined_windows import compute_joined_retention_ms
from redbroker.features.streams.plan.nodes import Delay, StoreFormat, build_topology_error
from redbroker.features.streams.plan.windows import SessionWindows, SlidingWindows, TimeWindows, Windows
from redbroker.features.streams.run.functions import adapt_to_key, check_initial, declares_none, warn_if_return_missing
from redbroker.features.streams.run.operators.aggregation import Aggregation
from redbroker.features.streams.run.operators.key_windows import KeyWindowView
from redbroker.features.streams.run.operators.sessions import Sessions
from redbroker.features.streams.run.operators.sliding import Sliding
from redbroker.features.streams.run.operators.summaries import Summary
from redbroker.features.streams.run.operators.time_windows import FinalTimeWindows, TimeWindowUpdates
from redbroker.features.streams.run.operators.window_tombstones import WindowTombstones
from redbroker.features.streams.state.stores.window_store import WindowView

if TYPE_CHECKING:
    from redbroker.client.values.serdes import Serde
    from redbroker.features.streams.declare.stream import Stream
    from redbroker.features.streams.run.context import TaskContext
    from redbroker.features.streams.run.operator import Operator
    from redbroker.features.streams.state.stores.view import View


To = TypeVar("To", bound=Flow[Any, Any])
"""The results are a table, or a stream."""


class Windowed(Flow[K, V], Generic[To, K, V]):  # noqa: UP046 - see `K`
    """Records grouped by key and window, as `windowed_by` returns them. The keys of its results are `WindowedKey`s.

    Aggregates such as `count` and `sum` return a table that changes with each record; after `final`, a stream.
    """

    def __init__(
        self,
        flow: Flow[K, V],
        windows: Windows,
        late_topic: str | None,
        retention_ms: int | None,
        idle_ms: int | None,
        is_final: bool = False,
    ) -> None:
        super().__init__(flow._app, flow._node, flow._key, flow._value)
        self._windows = windows
        self._late_topic = late_topic
        self._retention_ms = retention_ms
        self._is_final = is_final
        self._idle_ms = idle_ms

    def final(self) -> "Windowed[Stream[Any, Any], K, V]":
        """Ask for only one result per key and window, when the window closes.

        The aggregate that follows, such as `count`, then returns a stream instead of a table.

        In Kafka Streams, this is `emitStrategy(onWindowClose())`, or `suppress(untilWindowCloses(…))`. Raises a
        KafkaError with STREAMS_INVALID_TOPOLOGY if `windowed_by` has got a `retention`, because final results are not
        kept.

        orders.group_by_key().windowed_by(tumbling("1m", grace="10s")).final().count().to("orders-per-minute")
        """
        if self._retention_ms is not None:
            raise build_topology_error(
                "final results are not kept. Fix: remove retention=, and query .to_table() of the results"
            )
        return Windowed(self, self._windows, self._late_topic, retention_ms=None, idle_ms=self._idle_ms, is_final=True)

    @overload
    def count(self: Windowed[Table, K, V], *, store: str | None = None) -> Table[WindowedKey[K], int]: ...
    @overload
    def count(self: Windowed[Stream, K, V], *, store: str | None = None) -> Stream[WindowedKey[K], int]: ...
    def count(self, *, store: str | None = None) -> Flow[Any, Any]:
        """Count the records of each key and window. Return a table, or a stream after `final`.

        `store` names the state, for `app.query`. Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if that name is
        taken.

        orders.group_by_key().windowed_by(tumbling("1m", grace="10s")).count(store="per-minute")
        """
        return self._aggregate(
            "count",
            initial=lambda: 0,
            update=lambda key, value, count: count + 1,
            merge=lambda key, count, other_count: count + other_count,
            store=store,
        )

    @overload
    def sum[New = Any](
        self: Windowed[Table, K, New | None], *, store: str | None = None
    ) -> Table[WindowedKey[K], New]: ...
    @overload
    def sum[New = Any](
        self: Windowed[Table, K, V], function: Callable[[V], Summable[New] | None], *, store: str | None = None
    ) -> Table[WindowedKey[K], New]: ...
    @overload
    def sum[New = Any](
        self: Windowed[Table, K, V], function: Callable[[K, V], Summable[New] | None], *, store: str | None = None
    ) -> Table[WindowedKey[K], New]: ...
    @overload
    def sum[New = Any](
        self: Windowed[Stream, K, New | None], *, store: str | None = None
    ) -> Stream[WindowedKey[K], New]: ...
    @overload
    def sum[New = Any](
        self: Windowed[Stream, K, V], function: Callable[[V], Summable[New] | None], *, store: str | None = None
    ) -> Stream[WindowedKey[K], New]: ...
    @overload
    def sum[New = Any](
        self: Windowed[Stream, K, V], function: Callable[[K, V], Summable[New] | None], *, store: str | None = None
    ) -> Stream[WindowedKey[K], New]: ...
    def sum(self, function: Callable[..., Any] | None = None, *, store: str | None = None) -> Flow[Any, Any]:
        """Compute the sum of the numbers of each key and window.

        Return a table, or a stream after `final`.

        function   `function(value)` or `function(key, value)` returns the number. Default: the value itself
        store      the name of the state, for `app.query`

        None and NaN are left out, like NULL in SQL. A window that has nothing else has no result.
        Ints stay ints, and Decimals stay exact. Floats are added without rounding errors, as by `math.fsum`.

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if an argument is wrong, or if the name is taken.

        orders.group_by_key().windowed_by(tumbling("1h", grace="10s")).sum(lambda order: order["cents"], store="spend")
        """
        return self._summarize(declare_sum(self, function), store)

    @overload
    def mean(  # type: ignore[overload-overlap]
        self: Windowed[Table, K, float | None], *, store: str | None = None
    ) -> Table[WindowedKey[K], float]: ...
    @overload
    def mean(
        self: Windowed[Table, K, Decimal | None], *, store: str | None = None
    ) -> Table[WindowedKey[K], Decimal]: ...
    @overload
    def mean[New = Any](
        self: Windowed[Table, K, V], function: Callable[[V], Divisible[New] | None], *, store: str | None = None
    ) -> Table[WindowedKey[K], New]: ...
    @overload
    def mean[New = Any](
        self: Windowed[Table, K, V], function: Callable[[K, V], Divisible[New] | None], *, store: str | None = None
    ) -> Table[WindowedKey[K], New]: ...
    @overload
    def mean(  # type: ignore[overload-overlap]
        self: Windowed[Stream, K, float | None], *, store: str | None = None
    ) -> Stream[WindowedKey[K], float]: ...
    @overload
    def mean(
        self: Windowed[Stream, K, Decimal | None], *, store: str | None = None
    ) -> Stream[WindowedKey[K], Decimal]: ...
    @overload
    def mean[New = Any](
        self: Windowed[Stream, K, V], function: Callable[[V], Divisible[New] | None], *, store: str | None = None
    ) -> Stream[WindowedKey[K], New]: ...
    @overload
    def mean[New = Any](
        self: Windowed[Stream, K, V], function: Callable[[K, V], Divisible[New] | None], *, store: str | None = None
    ) -> Stream[WindowedKey[K], New]: ...
    def mean(self, function: Callable[..., Any] | None = None, *, store: str | None = None) -> Flow[Any, Any]:
        """Compute the average of the numbers of each key and window.

        Return a table, or a stream after `final`.

        function   `function(value)` or `function(key, value)` returns the number. Default: the value itself
        store      the name of the state, for `app.query`

        None and NaN are left out, like NULL in SQL. A window that has nothing else has no result.
        The result is a float, or a Decimal for Decimals.

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if an argument is wrong, or if the name is taken.

        orders.group_by_key().windowed_by(tumbling("1h", grace="10s")).mean(lambda order: order["cents"])
        """
        return self._summarize(declare_mean(self, function), store)

    @overload
    def min[New = Any](
        self: Windowed[Table, K, New | None], *, store: str | None = None
    ) -> Table[WindowedKey[K], New]: ...
    @overload
    def min[New = Any](
        self: Windowed[Table, K, V], function: Callable[[V], New | None], *, store: str | None = None
    ) -> Table[WindowedKey[K], New]: ...
    @overload
    def min[New = Any](
        self: Windowed[Table, K, V], function: Callable[[K, V], New | None], *, store: str | None = None
    ) -> Table[WindowedKey[K], New]: ...
    @overload
    def min[New = Any](
        self: Windowed[Stream, K, New | None], *, store: str | None = None
    ) -> Stream[WindowedKey[K], New]: ...
    @overload
    def min[New = Any](
        self: Windowed[Stream, K, V], function: Callable[[V], New | None], *, store: str | None = None
    ) -> Stream[WindowedKey[K], New]: ...
    @overload
    def min[New = Any](
        self: Windowed[Stream, K, V], function: Callable[[K, V], New | None], *, store: str | None = None
    ) -> Stream[WindowedKey[K], New]: ...
    def min(self, function: Callable[..., Any] | None = None, *, store: str | None = None) -> Flow[Any, Any]:
        """Compute the smallest number, string or datetime of each key and window.

        Return a table, or a stream after `final`.

        function   `function(value)` or `function(key, value)` returns what is compared. Default: the value itself
        store      the name of the state, for `app.query`

        None and NaN are left out, like NULL in SQL. A window that has nothing else has no result.

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if an argument is wrong, or if the name is taken.

        orders.group_by_key().windowed_by(tumbling("1h", grace="10s")).min(lambda order: order["cents"])
        """
        return self._summarize(declare_extreme(self, min, function), store)

    @overload
    def max[New = Any](
        self: Windowed[Table, K, New | None], *, store: str | None = None
    ) -> Table[WindowedKey[K], New]: ...
    @overload
    def max[New = Any](
        self: Windowed[Table, K, V], function: Callable[[V], New | None], *, store: str | None = None
    ) -> Table[WindowedKey[K], New]: ...
    @overload
    def max[New = Any](
        self: Windowed[Table, K, V], function: Callable[[K, V], New | None], *, store: str | None = None
    ) -> Table[WindowedKey[K], New]: ...
    @overload
    def max[New = Any](
        self: Windowed[Stream, K, New | None], *, store: str | None = None
    ) -> Stream[WindowedKey[K], New]: ...
    @overload
    def max[New = Any](
        self: Windowed[Stream, K, V], function: Callable[[V], New | None], *, store: str | None = None
    ) -> Stream[WindowedKey[K], New]: ...
    @overload
    def max[New = Any](
        self: Windowed[Stream, K, V], function: Callable[[K, V], New | None], *, store: str | None = None
    ) -> Stream[WindowedKey[K], New]: ...
    def max(self, function: Callable[..., Any] | None = None, *, store: str | None = None) -> Flow[Any, Any]:
        """Compute the largest number, string or datetime of each key and window.

        Return a table, or a stream after `final`.

        function   `function(value)` or `function(key, value)` returns what is compared. Default: the value itself
        store      the name of the state, for `app.query`

        None and NaN are left out, like NULL in SQL. A window that has nothing else has no result.

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if an argument is wrong, or if the name is taken.

        orders.group_by_key().windowed_by(tumbling("1h", grace="10s")).max(lambda order: order["cents"])
        """
        return self._summarize(declare_extreme(self, max, function), store)

    @overload
    def top(
        self: Windowed[Table, K, V],
        n: int,
        function: Callable[[V], object] | None = None,
        *,
        distinct: Callable[[V], object] | Callable[[K, V], object] | None = None,
        store: str | None = None,
    ) -> Table[WindowedKey[K], list[V]]: ...
    @overload
    def top(
        self: Windowed[Table, K, V],
        n: int,
        function: Callable[[K, V], object],
        *,
        distinct: Callable[[V], object] | Callable[[K, V], object] | None = None,
        store: str | None = None,
    ) -> Table[WindowedKey[K], list[V]]: ...
    @overload
    def top(
        self: Windowed[Stream, K, V],
        n: int,
        function: Callable[[V], object] | None = None,
        *,
        distinct: Callable[[V], object] | Callable[[K, V], object] | None = None,
        store: str | None = None,
    ) -> Stream[WindowedKey[K], list[V]]: ...
    @overload
    def top(
        self: Windowed[Stream, K, V],
        n: int,
        function: Callable[[K, V], object],
        *,
        distinct: Callable[[V], object] | Callable[[K, V], object] | None = None,
        store: str | None = None,
    ) -> Stream[WindowedKey[K], list[V]]: ...
    def top(
        self,
        n: int,
        function: Callable[..., Any] | None = None,
        *,
        distinct: Callable[..., Any] | None = None,
        store: str | None = None,
    ) -> Flow[Any, Any]:
        """Compute a list of the `n` highest values of each key and window.

        Return a table, or a stream after `final`.

        function   `function(value)` or `function(key, value)` returns what is compared. Default: the value itself
        distinct   a function like `function`. Of the values for which it returns the same, only the highest counts
        store      the name of the state, for `app.query`

        None and NaN are left out, like NULL in SQL. A window that has nothing else has no result.
        The list has whole values, the highest first. Ties are in ascending order of the values, field by field.

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if an argument is wrong, or if the name is taken.
        It also raises that error for the changes of a table without `distinct`, which would list a row twice.

        orders.group_by_key().windowed_by(tumbling("1h", grace="10s")).top(3, lambda order: order["cents"])
        """
        return self._summarize(declare_top(self, n, function, distinct), store)

    @overload
    def reduce(
        self: Windowed[Table, K, V], function: Callable[[V, V], V], *, store: str | None = None
    ) -> Table[WindowedKey[K], V]: ...
    @overload
    def reduce(
        self: Windowed[Stream, K, V], function: Callable[[V, V], V], *, store: str | None = None
    ) -> Stream[WindowedKey[K], V]: ...
    def reduce(self, function: Callable[[Any, Any], Any], *, store: str | None = None) -> Flow[Any, Any]:
        """Combine the values of each key and window with `function(combined, value)`.

        Return a table, or a stream after `final`.

        The first value of a window is its first result. The function also combines the results of sessions that become
        one. `store` names the state, for `app.query`. Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if that name is
        taken.

        A session whose aggregate becomes None is deleted with its start and end, so later records do not join it.

        prices.group_by_key().windowed_by(tumbling("1h", grace="10s")).reduce(max)
        """
        self._types.register_value_functions(function)

        def merge(key: Any, combined: Any, other: Any) -> Any:
            return other if combined is None else function(combined, other)

        def update(key: Any, value: Any, so_far: Any) -> Any:
            return merge(key, so_far, value)

        checked_update = warn_if_return_missing(function, update)
        takes_none = declares_none(function)  # the value is its second parameter, as if the first were a key
        return self._aggregate("reduce", lambda: None, checked_update, merge, store, takes_none=takes_none)

    @overload
    def aggregate[First, New = Any](
        self: Windowed[Table, K, V],
        initial: Callable[[], First],
        update: Callable[[V, First | Any], Result[New]],
        *,
        merge: Callable[..., object] | None = None,
        store: str | None = None,
    ) -> Table[WindowedKey[K], New]: ...
    @overload
    def aggregate[First, New = Any](
        self: Windowed[Table, K, V],
        initial: Callable[[], First],
        update: Callable[[K, V, First | Any], Result[New]],
        *,
        merge: Callable[..., object] | None = None,
        store: str | None = None,
    ) -> Table[WindowedKey[K], New]: ...
    @overload
    def aggregate[First, New = Any](
        self: Windowed[Stream, K, V],
        initial: Callable[[], First],
        update: Callable[[V, First | Any], Result[New]],
        *,
        merge: Callable[..., object] | None = None,
        store: str | None = None,
    ) -> Stream[WindowedKey[K], New]: ...
    @overload
    def aggregate[First, New = Any](
        self: Windowed[Stream, K, V],
        initial: Callable[[], First],
        update: Callable[[K, V, First | Any], Result[New]],
        *,
        merge: Callable[..., object] | None = None,
        store: str | None = None,
    ) -> Stream[WindowedKey[K], New]: ...
    def aggregate(
        self,
        initial: Callable[[], Any],
        update: Callable[..., Any],
        *,
        merge: Callable[..., Any] | None = None,
        store: str | None = None,
    ) -> Flow[Any, Any]:
        """Aggregate the records of each key and window. Return a table, or a stream after `final`.

        initial   returns the first aggregate of a window
        update    `update(value, aggregate)` or `update(key, value, aggregate)` returns the next aggregate. None deletes
                  it
        merge     only for sessions: `merge(one, other)` or `merge(key, one, other)` returns the aggregate of two that
                  become one
        store     the name of the state, for `app.query`

        A session whose aggregate becomes None is deleted with its start and end, so later records do not join it.

        Raises a KafkaError with STREAMS_INVALID_TOPOLOGY if a function has other parameters, if sessions lack `merge`,
        or if the name is taken.

        orders.group_by_key().windowed_by(tumbling("1h", grace="10s")).aggregate(
            lambda: 0, lambda order, total: total + order["cents"]
        )
        """
        if merge is None and isinstance(self._windows, SessionWindows):
            raise build_topology_error(
                "sessions can become one. Fix: pass merge=, a function that returns the aggregate of two"
            )
        check_initial(initial)
        self._types.register_value_functions(initial, update, merge)
        update_with_key = warn_if_return_missing(update, adapt_to_key(update, extra_arguments=1))
        # Only sessions call the merge function. For other windows, `update` is a placeholder.
        merge_with_key = adapt_to_key(merge or update, extra_arguments=1)
        takes_none = declares_none(update, extra_arguments=1)
        return self._aggregate("aggregate", initial, update_with_key, merge_with_key, store, takes_none=takes_none)

    def _summarize(self, summary: Summary, store: str | None) -> Flow[Any, Any]:
        """Add `sum`, `mean`, `min`, `max` or `top` to the topology, and return its results."""
        return self._aggregate(summary.name, summary.initial, summary.update, summary.merge, store, summary=summary)

    def _group_for_ranking(self, results: Any, name: str | None) -> Windowed[Any, Any, Any]:
        """Add operations that bring the results of each window into one group, as (key, result): `Flow._regroup`.

        The timestamp of a result is within its tumbling window, so the same windows collect the results again.
        """
        stream = results if self._is_final else results.to_stream()
        pairs = stream.map(lambda window, result: (window.key, result))
        grouped = pairs.group_by(lambda pair: RANKING_KEY, name=name)
        windows = replace(self._windows, grace_ms=0) if self._is_final else self._windows  # final ones have waited
        return Windowed(
            grouped,
            windows,
            late_topic=None,
            retention_ms=self._retention_ms,
            idle_ms=self._idle_ms,
            is_final=self._is_final,
        )

    def _aggregate(
        self,
        operation: str,
        initial: Callable[[], Any],
        update: Callable[[Any, Any, Any], Any],
        merge: Callable[[Any, Any, Any], Any],
        store: str | None,
        *,
        takes_none: bool | None = False,
        summary: Summary | None = None,
    ) -> Flow[Any, Any]:
        """Add a windowed aggregate to the topology, whose functions all take the key.

        Return the stream of its results after `final()`, and otherwise their table.
        """
        windows = self._windows
        key = self._key
        name = store or self._app.topology.new_name(operation)
        value = self._types.value
        state: Serde = self._types.state
        convert_results = None
        if summary is not None:
            state = summary.make_serde(keeps_nothing=not isinstance(windows, TimeWindows))
            convert_results = summary.convert_to_window_results
        aggregation = Aggregation(
            store=name,
            key=key,
            value=self._value,
            result=state,
            initial=initial,
            update=update,
            merge=merge,
            is_final=self._is_final,
            retention_ms=self._retention_ms or 0,
            late_topic=self._late_topic,
            tombstones=WindowTombstones(name, update, takes_none=takes_none, warns=summary is None),
            operation=operation,
        )

        def make(task: TaskContext) -> Operator:
            joined_ms = compute_joined_retention_ms(task.plan.get_node(name), task.plan.nodes)
            retention_ms = max(aggregation.retention_ms, joined_ms)
            operator = _make_operator(task, replace(aggregation, retention_ms=retention_ms), windows)
            operator.convert_results = convert_results
            return operator

        node = self._add_node(
            operation,
            make,
            name=name,
            stores=(name,),
            topic=self._late_topic,
            format=_get_store_format(key, value, windows),
        )
        node.idle_ms = self._idle_ms
        node.delay = _compute_delay(windows) if self._is_final else None
        node.arguments = {
            "grace": windows.grace_ms,
            "open": windows.open_ms,
            "final": aggregation.is_final,
            "retention": aggregation.retention_ms,
        }
        windowed_key = make_windowed_serde(key)
        results: Flow[Any, Any]
        if self._is_final:
            results = Table.stream_type(self._app, node, windowed_key, value)
        else:
            results = Table(
                self._app, node, windowed_key, value, lambda task: _make_view(task, name, key, value, windows)
            )
        is_tumbling = isinstance(windows, TimeWindows) and windows.advance_ms == windows.size_ms
        if is_tumbling and (self._is_final or operation in ("count", "max")):
            results._regroup = partial(self._group_for_ranking, results)
        return results


def _make_operator(task: TaskContext, aggregation: Aggregation, windows: Windows) -> Operator:
    """Create the operator for this kind of windows in one task."""
    match windows:
        case TimeWindows():
            operator_class = FinalTimeWindows if aggregation.is_final else TimeWindowUpdates
            return operator_class(task, aggregation, windows)
        case SlidingWindows():
            return Sliding(task, aggregation, windows)
        case SessionWindows():
            return Sessions(task, aggregation, windows)


def _compute_delay(windows: Windows) -> Delay:
    """Return how long after its time a final result comes. Its time is that of the latest record in its window."""
    match windows:
        case TimeWindows():
            return Delay(windows.grace_ms, windows.open_ms, is_ordered=windows.advance_ms == windows.size_ms)
        case SlidingWindows():  # + 1, because these windows include their end
            return Delay(windows.grace_ms + 1, windows.open_ms + 1, is_ordered=False)
        case SessionWindows():
            delay_ms = windows.gap_ms + windows.grace_ms + 1
            return Delay(delay_ms, delay_ms)


def _make_view(task: TaskContext, store: str, key: Serde, value: Serde, windows: Windows) -> View:
    """Create the view with which other operators of a task read the windows in a store."""
    if isinstance(windows, TimeWindows):
        return WindowView(task.state.get_windows(store), key, value)
    return KeyWindowView(task.state.get_store(store), key, value)


def _get_store_format(key: Serde, value: Serde, windows: Windows) -> StoreFormat:
    """Return how a store with this kind of windows is laid out, for queries."""
    match windows:
        case TimeWindows():
            return StoreFormat(key, value, "windows", windows.layout)
        case SlidingWindows(difference_ms):
            return StoreFormat(key, value, "key-windows", f"sliding {difference_ms}")
        case SessionWindows(gap_ms):
            return StoreFormat(key, value, "key-windows", f"session {gap_ms}")
