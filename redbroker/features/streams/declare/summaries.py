"""Checks the arguments of `sum`, `mean`, `min`, `max` and `top`, and makes a `Summary` of them."""

from collections.abc import Callable
from typing import Any, Protocol

from redbroker.base.arguments import check_whole_number
from redbroker.features.streams.declare.flow import Flow
from redbroker.features.streams.plan.nodes import build_topology_error
from redbroker.features.streams.run.functions import adapt_to_key
from redbroker.features.streams.run.operators.summaries import (
    Pick,
    Summary,
    make_extreme,
    make_mean,
    make_sum,
    make_table_sum,
    make_top,
)

Function = Callable[..., Any]

RANKING_KEY = "all"
"""The key under which `Stream.top` and `Table.top` list the keys that they rank."""


class Summable[Number = Any](Protocol):
    """A number whose sum is a `Number`. For a bool, that is an int."""

    def __add__(self, other: int, /) -> Number: ...


class Divisible[Number = Any](Protocol):
    """A number whose mean is a `Number`. For an int, that is a float."""

    def __truediv__(self, other: int, /) -> Number: ...


def declare_sum(flow: Flow[Any, Any], function: Function | None, *, subtracts: bool = False) -> Summary:
    """Return the summary of `sum`. With `subtracts`, rows can leave it again."""
    pick = _adapt_function(flow, function)
    return make_table_sum(pick) if subtracts else make_sum(pick, flow._types.state)


def declare_mean(flow: Flow[Any, Any], function: Function | None) -> Summary:
    """Return the summary of `mean`."""
    return make_mean(_adapt_function(flow, function))


def declare_extreme(flow: Flow[Any, Any], choose: Callable[[Any, Any], Any], function: Function | None) -> Summary:
    """Return the summary of `min` or `max`. `choose` is Python's function of that name."""
    return make_extreme(choose, _adapt_function(flow, function), flow._types.state)


def declare_top(flow: Flow[Any, Any], n: int, function: Function | None, distinct: Function | None) -> Summary:
    """Return the summary of `top`. Raises STREAMS_INVALID_TOPOLOGY if it could list one row of a table twice."""
    n = check_whole_number("n", n)
    if n < 1:
        raise build_topology_error(f"top({n}) would list nothing. Fix: pass at least 1")
    if distinct is None and _has_table_changes(flow):
        raise build_topology_error(
            "top gets each change of a table, so it would list one row several times. Fix: call top on the count"
            " itself, as in count().top(3); or put final() before a windowed aggregate; or pass distinct=, a function"
            " that names the row, to list each row with the highest number that it has ever had"
        )
    identify = None if distinct is None else _adapt_function(flow, distinct)
    return make_top(n, _adapt_function(flow, function), identify, flow._types.kept_values)


def rank_keys(results: Flow[Any, Any], n: int, function: Function | None, store: str | None) -> Any:
    """Add the operations that list the `n` keys with the highest results as (key, result), and return the last one.

    `results` is what an aggregate has returned. Raises STREAMS_INVALID_TOPOLOGY if its keys cannot be ranked exactly.
    """
    if results._regroup is None:
        raise build_topology_error(
            "top ranks keys only directly after count() or max() of a grouped stream without ttl, or after an aggregate"
            " with final(). Windows must be tumbling. Fix: to rank records, call group_by(…).top(…) of a stream"
        )
    pick = _adapt_function(results, function)
    pairs = results._regroup(None if store is None else f"{store}-ranking")
    # A count or maximum only grows, so the highest result of a key is its current one.
    return pairs.top(n, lambda key, pair: pick(pair[0], pair[1]), distinct=lambda pair: pair[0], store=store)


def _adapt_function(flow: Flow[Any, Any], function: Function | None) -> Pick:
    """Return a version of the application's function that takes key and value. The default returns the value."""
    if function is None:
        return lambda key, value: value
    pick = adapt_to_key(function)
    flow._types.register_value_functions(function)
    return pick


def _has_table_changes(flow: Flow[Any, Any]) -> bool:
    """Return whether the changes of a table reach a flow without passing an operation that has a store to query."""
    internal_topics = flow._app.topology.internal
    upstream = [flow._node]
    for node in upstream:  # the loop appends the senders of each node
        if node.operation == "to_stream":
            return True
        if node.operation == "source" and node.topic in internal_topics:
            sink, _ = internal_topics[node.topic]
            upstream.append(sink)
        elif node.format is None:
            upstream += [parent for parent in node.causing_parents if parent not in upstream]
    return False
