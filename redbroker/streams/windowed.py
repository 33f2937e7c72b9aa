"""What `windowed_by` returns: aggregates of each key and window.

orders.group_by_key().windowed_by(tumbling("1m"), late="orders-late").final().count().to("orders-per-minute")
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Generic, TypeVar, overload

from redbroker.streams.flow import Flow, K, New, Result, V
from redbroker.streams.functions import check_initial, fold, with_key
from redbroker.streams.operators.aggregation import Aggregation
from redbroker.streams.operators.key_windows import KeyWindowView
from redbroker.streams.operators.sessions import Sessions
from redbroker.streams.operators.sliding import Sliding
from redbroker.streams.operators.time_windows import FinalTimeWindows, TimeWindowUpdates
from redbroker.streams.stores.window_store import WindowView
from redbroker.streams.table import Table
from redbroker.streams.topology import StoreFormat, wrong
from redbroker.streams.values.windowed_key import WindowedKey, windowed
from redbroker.streams.windows import SessionWindows, SlidingWindows, TimeWindows, Windows

if TYPE_CHECKING:
    from redbroker.streams.context import TaskContext
    from redbroker.streams.operator import Operator
    from redbroker.streams.stores.view import View
    from redbroker.streams.stream import Stream
    from redbroker.streams.values.serdes import Serde


First = TypeVar("First")
To = TypeVar("To", bound=Flow[Any, Any])
"""The results are a table, or a stream."""


class Windowed(Flow[K, V], Generic[To, K, V]):
    """Records grouped by key and window. The results have a `WindowedKey`."""

    def __init__(
        self,
        flow: Flow[K, V],
        windows: Windows,
        late: str | None,
        retention_ms: int | None,
        idle_ms: int | None,
        final: bool = False,
    ) -> None:
        super().__init__(flow._app, flow._node, flow._key, flow._value)
        self._windows = windows
        self._late = late
        self._retention_ms = retention_ms
        self._final = final
        self._idle_ms = idle_ms

    def final(self) -> Windowed[Stream[Any, Any], K, V]:
        """Put out one result for each key and window, when the window closes. So the results are a stream.

        Kafka Streams: `emitStrategy(onWindowClose())`, or `suppress(untilWindowCloses(…))`.
        """
        if self._retention_ms is not None:
            raise wrong("final results are not kept. Fix: remove retention=, and query .to_table() of the results")
        return Windowed(self, self._windows, self._late, None, self._idle_ms, final=True)

    @overload
    def count(self: Windowed[Table, K, V], *, store: str | None = None) -> Table[WindowedKey[K], int]: ...
    @overload
    def count(self: Windowed[Stream, K, V], *, store: str | None = None) -> Stream[WindowedKey[K], int]: ...
    def count(self, *, store: str | None = None) -> Flow[Any, Any]:
        """Count the records of each key and window."""
        return self._aggregate("count", lambda: 0, lambda key, value, count: count + 1, lambda key, a, b: a + b, store)

    @overload
    def reduce(
        self: Windowed[Table, K, V], function: Callable[[V, V], V], *, store: str | None = None
    ) -> Table[WindowedKey[K], V]: ...
    @overload
    def reduce(
        self: Windowed[Stream, K, V], function: Callable[[V, V], V], *, store: str | None = None
    ) -> Stream[WindowedKey[K], V]: ...
    def reduce(self, function: Callable[[Any, Any], Any], *, store: str | None = None) -> Flow[Any, Any]:
        """Combine the values of each key and window: `function(combined, value)`. The first value is the start.

        The function also combines the results of sessions that become one.
        """
        self._types.values_of(function)

        def merge(key: Any, one: Any, other: Any) -> Any:
            return other if one is None else function(one, other)

        def update(key: Any, value: Any, so_far: Any) -> Any:
            return merge(key, so_far, value)

        return self._aggregate("reduce", lambda: None, fold(function, update), merge, store)

    @overload
    def aggregate(
        self: Windowed[Table, K, V],
        initial: Callable[[], First],
        update: Callable[[V, First | Any], Result[New]],
        *,
        merge: Callable[..., object] | None = None,
        store: str | None = None,
    ) -> Table[WindowedKey[K], New]: ...
    @overload
    def aggregate(
        self: Windowed[Table, K, V],
        initial: Callable[[], First],
        update: Callable[[K, V, First | Any], Result[New]],
        *,
        merge: Callable[..., object] | None = None,
        store: str | None = None,
    ) -> Table[WindowedKey[K], New]: ...
    @overload
    def aggregate(
        self: Windowed[Stream, K, V],
        initial: Callable[[], First],
        update: Callable[[V, First | Any], Result[New]],
        *,
        merge: Callable[..., object] | None = None,
        store: str | None = None,
    ) -> Stream[WindowedKey[K], New]: ...
    @overload
    def aggregate(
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
        """Aggregate the records of each key and window: `update(value, aggregate)` or `update(key, value, aggregate)`.

        The first aggregate of a window is `initial()`. Only sessions need `merge(one, other)`, or
        `merge(key, one, other)`: it returns the aggregate of two sessions that become one.
        """
        if merge is None and isinstance(self._windows, SessionWindows):
            raise wrong("sessions can become one. Fix: pass merge=, a function that returns the aggregate of two")
        check_initial(initial)
        self._types.values_of(initial, update, merge)
        return self._aggregate(
            "aggregate", initial, fold(update, with_key(update, 1)), with_key(merge or update, 1), store
        )

    def _aggregate(
        self,
        operation: str,
        initial: Callable[[], Any],
        update: Callable[[Any, Any, Any], Any],
        merge: Callable[[Any, Any, Any], Any],
        store: str | None,
    ) -> Flow[Any, Any]:
        windows = self._windows
        key = self._key
        name = store or self._app.topology.new_name(operation)
        value = self._types.value
        state = self._types.state
        of = Aggregation(
            name, key, self._value, state, initial, update, merge, self._final, self._retention_ms or 0, self._late
        )
        node = self._add(
            operation,
            lambda task: _operator(task, of, windows),
            name=name,
            stores=(name,),
            topic=self._late,
            format=_format(key, value, windows),
        )
        node.idle_ms = self._idle_ms
        node.arguments = {
            "grace": windows.grace_ms,
            "open": windows.open_ms,
            "final": of.final,
            "retention": of.retention_ms,
        }
        if self._final:
            return Table.stream_type(self._app, node, windowed(key), value)
        return Table(self._app, node, windowed(key), value, lambda task: _view(task, name, key, value, windows))


def _operator(task: TaskContext, of: Aggregation, windows: Windows) -> Operator:
    match windows:
        case TimeWindows():
            return (FinalTimeWindows if of.final else TimeWindowUpdates)(task, of, windows)
        case SlidingWindows():
            return Sliding(task, of, windows)
        case SessionWindows():
            return Sessions(task, of, windows)


def _view(task: TaskContext, store: str, key: Serde, value: Serde, windows: Windows) -> View:
    if isinstance(windows, TimeWindows):
        return WindowView(task.windows(store), key, value)
    return KeyWindowView(task.store(store), key, value)


def _format(key: Serde, value: Serde, windows: Windows) -> StoreFormat:
    match windows:
        case TimeWindows():
            return StoreFormat(key, value, "windows", windows.layout)
        case SlidingWindows(difference_ms):
            return StoreFormat(key, value, "key-windows", f"sliding {difference_ms}")
        case SessionWindows(gap_ms):
            return StoreFormat(key, value, "key-windows", f"session {gap_ms}")
