"""The warnings at the start of an app, about joins with tables whose results can differ from those of SQL."""

from collections.abc import Sequence
from itertools import product
from typing import TYPE_CHECKING

from redbroker.base.advice import Advice, Finding
from redbroker.features.streams.plan.joined_windows import is_windowed, list_table_joins, list_window_stores
from redbroker.features.streams.plan.lookups import (
    compute_result_delays,
    find_origins,
    get_own_delay_ms,
    list_in_task,
    list_lookups,
    list_sources,
    list_store_nodes,
)

if TYPE_CHECKING:
    from redbroker.features.streams.plan.nodes import Node
    from redbroker.features.streams.plan.plan import Plan


TABLE_OF_DELAYED_RESULTS = Advice(
    __name__,
    "The table of {lookup} is made of results that come after their time. A record sees those that have come,"
    " and in a replay perhaps later ones.",
    fix="join the results as a stream, with before=, after= and grace=",
)
DELAYED_RECORDS_MEET_WINDOWS = Advice(
    __name__,
    "The records of {lookup} come after their time, and get windows as they are then, or none that has closed.",
    fix="add final() to these windows, and join their results as a stream, with within= and grace=",
)
JOINED_BEFORE_OWN_CHANGE = Advice(
    __name__,
    "The records of {lookup} also change its table, and are joined before they do, because their operations are"
    " declared first.",
    fix="to see the change, declare the table first. For the previous value, use process()",
)
ARRIVES_TWICE = Advice(
    __name__,
    "The records of {lookup} also change its table, but through another internal topic. If records of a key"
    " have the same time, one can see the changes of later ones.",
    fix="call repartition() once, after the key is set, and use that stream for both the table and the join",
)
ROWS_OUTLIVE_WINDOWS = Advice(
    __name__,
    "{join} joins the windows of {windows} with rows that can change after these windows are deleted. Its"
    " results then lack the window.",
    fix="join a copy that is kept, as in windows.to_stream().to_table()",
)


def list_lookup_warnings(plan: Plan) -> list[Finding]:
    """Return a warning, with its fix, for each lookup whose records do not get the row of their time."""
    delays_ms = compute_result_delays(plan)
    warnings = []
    for lookup in list_lookups(plan):
        _, table = lookup.parents
        if delays_ms[table]:
            warnings.append(TABLE_OF_DELAYED_RESULTS.about(lookup=lookup.name))
        if delays_ms[lookup] is not None and _reads_windows(table):
            warnings.append(DELAYED_RECORDS_MEET_WINDOWS.about(lookup=lookup.name))
        if _passes_own_change(plan, lookup):
            warnings.append(JOINED_BEFORE_OWN_CHANGE.about(lookup=lookup.name))
        if delays_ms[lookup] is None and delays_ms[table] is None and _arrives_twice(plan, lookup):
            warnings.append(ARRIVES_TWICE.about(lookup=lookup.name))
    return warnings


def _arrives_twice(plan: Plan, lookup: Node) -> bool:
    """Return whether a record can reach a lookup through one topic of its task, and its table through another."""
    stream, table = lookup.parents
    for stream_source, table_source in product(list_sources(plan, stream), list_sources(plan, table)):
        stream_origins = find_origins(plan, stream_source.node)
        table_origins = find_origins(plan, table_source.node)
        if stream_source is not table_source and not stream_origins.isdisjoint(table_origins):
            return True
    return False


def _reads_windows(table: Node) -> bool:
    """Return whether the rows of a table are read or computed from a store of windows, which keeps no earlier ones."""
    return any(node.table_store is None for node in list_store_nodes(table))


def _passes_own_change(plan: Plan, lookup: Node) -> bool:
    """Return whether a record can reach a lookup before it has changed a store that the lookup reads.

    A record passes the children of a node in the order of their declaration, each with all that follows it.
    """
    stream, table = lookup.parents
    to_stream = list_in_task(stream)
    if any(map(get_own_delay_ms, [lookup, *to_stream])):
        return False
    to_stores = {earlier for node in list_in_task(table) if node.stores for earlier in list_in_task(node)}
    for fork in to_stores.intersection(to_stream):
        has_joined = False
        for child in plan.nodes:
            if fork not in child.parents:
                continue
            if has_joined and child in to_stores:
                return True
            has_joined |= child in to_stream
    return False


def list_window_join_warnings(nodes: Sequence[Node]) -> list[Finding]:
    """Return a warning, with its fix, for each join that may need a window at any time after it has closed."""
    warnings = []
    for join, tables in list_table_joins(nodes):
        names = sorted({windows.name for table in tables for windows in list_window_stores(table)})
        if names and not all(map(is_windowed, tables)):
            warnings.append(ROWS_OUTLIVE_WINDOWS.about(join=join.name, windows=", ".join(names)))
    return warnings
