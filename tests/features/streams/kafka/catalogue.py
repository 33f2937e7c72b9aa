"""The topologies of scenarios.py in our DSL. A new operation needs one entry: the tests find its answers.

An entry gets the app and the arguments in the name of the topology. It returns the stream or table whose records count.
"""

from collections.abc import Callable
from datetime import timedelta
from typing import Any

from redbroker import RedBroker
from redbroker.features.streams.declare.stream import Flow, Grouped, Stream
from redbroker.features.streams.declare.table import Table
from redbroker.features.streams.plan.windows import SessionWindows, SlidingWindows, TimeWindows, Windows


def group(value: str | None) -> str | None:
    """The group of a value, which is also the key it refers to."""
    return None if value is None or value.startswith("-") else value[0]


def text(value: str | None) -> str:
    """A value in a result, as Java writes it."""
    return "null" if value is None else value


def join(left: str | None, right: str | None) -> str:
    """The joined value."""
    return f"{text(left)}+{text(right)}"


def aggregated(grouped: Grouped, result: str) -> Flow:
    if result == "count":
        return grouped.count()
    if result == "reduce":
        return grouped.reduce(lambda so_far, value: so_far + value)
    return grouped.aggregate(str, lambda value, so_far: so_far + text(value))


def stream_aggregate(app: RedBroker, by: str, result: str) -> Flow:
    stream = app.stream("input")
    return aggregated(stream.group_by_key() if by == "key" else stream.group_by(group), result)


def table_aggregate(app: RedBroker, result: str, **history: int) -> Flow:
    grouped = table(app, "input", history).group_by(group)
    if result == "count":
        return grouped.count()
    if result == "reduce":
        return grouped.reduce(lambda so_far, value: f"{so_far}+{value}", lambda so_far, value: f"{so_far}-{value}")
    return grouped.aggregate(str, lambda value, so_far: f"{so_far}+{value}", lambda value, so_far: f"{so_far}-{value}")


def table(app: RedBroker, topic: str, arguments: dict[str, Any]) -> Table:
    """A table; a versioned one if there is an argument like `left_history`."""
    history = arguments.get(f"{topic}_history")
    return app.table(topic, history=None if history is None else timedelta(milliseconds=history))


def table_table(app: RedBroker, **how: Any) -> Flow:
    return table(app, "left", how).join(table(app, "right", how), join, how=how["join"])


def table_chain(app: RedBroker, first: str, second: str) -> Flow:
    right = app.table("right")
    return app.table("left").join(right, join, how=first).join(right, join, how=second)


def group_for_windows(app: RedBroker) -> Any:
    """Group the input, with a string for each missing value: Kafka's windows count such records, and ours skip them."""
    return app.stream("input").map(lambda value: text(value) if value is None else value).group_by_key()


def windowed(app: RedBroker, windows: Windows, emit: str, result: str) -> Flow:
    grouped: Any = group_for_windows(app).windowed_by(windows)
    return aggregated(grouped if emit == "update" else grouped.final(), result)


def session(app: RedBroker, gap: int, grace: int, emit: str, result: str) -> Flow:
    windows: Any = group_for_windows(app).windowed_by(SessionWindows(gap, grace))
    windows = windows if emit == "update" else windows.final()
    if result == "count":
        return windows.count()
    return windows.aggregate(str, lambda value, so_far: so_far + text(value), merge=lambda one, other: one + other)


def sliding(app: RedBroker, difference: int, grace: int, emit: str, result: str) -> Flow:
    return windowed(app, SlidingWindows(difference, grace), emit, result)


def tumbling(app: RedBroker, size: int, grace: int, emit: str, result: str) -> Flow:
    return windowed(app, TimeWindows(size, size, grace), emit, result)


def hopping(app: RedBroker, size: int, advance: int, grace: int, emit: str, result: str) -> Flow:
    return windowed(app, TimeWindows(size, advance, grace), emit, result)


def stream_global(app: RedBroker, **how: str) -> Flow:
    return app.stream("left").join(app.global_table("right"), join, on=group, how=how["join"])


def foreign_key(app: RedBroker, **how: Any) -> Flow:
    return table(app, "left", how).join(table(app, "right", how), join, on=group, how=how["join"])


def stream_join(left: Stream, right: Stream, how: str, **window: int) -> Stream:
    return left.join(right, join, how=how, **{name: timedelta(milliseconds=ms) for name, ms in window.items()})


def stream_chain(app: RedBroker, first: str, second: str, **window: int) -> Stream:
    right = app.stream("right")
    return stream_join(stream_join(app.stream("left"), right, first, **window), right, second, **window)


def stream_table(app: RedBroker, right_history: int | None = None, **how: str) -> Stream:
    history = None if right_history is None else timedelta(milliseconds=right_history)
    return app.stream("left").join(app.table("right", history=history), join, how=how["join"])


def stream_table_chain(app: RedBroker, first: str, second: str) -> Stream:
    table = app.table("right")
    return app.stream("left").join(table, join, how=first).join(table, join, how=second)


def self_join(app: RedBroker, **window: int) -> Stream:
    stream = app.stream("input")
    return stream_join(stream, stream, "inner", **window)


CATALOGUE: dict[str, Callable[..., Any]] = {
    "foreign-key": foreign_key,
    "hopping": hopping,
    "merge": lambda app: app.stream("left").merge(app.stream("right")),
    "self": self_join,
    "session": session,
    "sliding": sliding,
    "stream-aggregate": stream_aggregate,
    "stream-global": stream_global,
    "stream-stream": lambda app, join, **window: stream_join(app.stream("left"), app.stream("right"), join, **window),
    "stream-stream-chain": stream_chain,
    "stream-table": stream_table,
    "stream-table-chain": stream_table_chain,
    "table": lambda app: app.table("input"),
    "table-aggregate": table_aggregate,
    "table-filter": lambda app: app.table("input").filter(lambda value: group(value) != "a"),
    "table-map-values": lambda app: app.table("input").map(lambda value: value + "!"),
    "table-table": table_table,
    "table-table-chain": table_chain,
    "to-table": lambda app: app.stream("input").to_table(),
    "tumbling": tumbling,
}
