"""What a topology needs so that a stream sees a table as of the time of its record.

A task processes the records of both in the order of time. That is enough unless one side is *delayed*: made of results
that come after their time, such as those of closed windows.

    a delayed stream   the table keeps the rows that it replaces meanwhile (`state/stores/replaced_rows.py`)
    a delayed table    its rows count from when they come. So they must come before any later record is processed
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import product
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from redbroker.features.streams.plan.nodes import Node, Source, TableStore
    from redbroker.features.streams.plan.plan import Plan

TableInput = Literal["topics", "delayed", "timers", "other"]


def list_table_stores(table: Node) -> list[TableStore]:
    """Return the stores from which the rows of a table are read or computed, except stores of windows."""
    stores = [node.table_store for node in list_store_nodes(table) if node.table_store is not None]
    return list(dict.fromkeys(stores))


@dataclass(frozen=True)
class LookupShape:
    """What a lookup must know of its topology to warn of changes that its records have missed.

    orders_ties      offsets decide whether a record sees a change with the same time: both can come from the same
                     topic, and no task upstream holds changes back
    stores           those of the task whose input changes the row of the same key, and its joins by foreign key
    windows          the grace and the retention, in ms, of each store of windows that it reads
    table_input      what makes its table: the rows of `topics`, `delayed` results, results of `timers` that another
                     task can hold back, or `other` operations
    """

    orders_ties: bool
    stores: list[str]
    windows: list[tuple[int, int]]
    table_input: TableInput


def describe_lookup(plan: Plan, lookup: Node) -> LookupShape:
    """Return the shape of a lookup."""
    stream, table = lookup.parents
    delays_ms = compute_result_delays(plan)
    gets_held_changes = any(delays_ms[source.node] is not None for source in list_sources(plan, table))
    table_input: TableInput
    if delays_ms[table] is not None:
        table_input = "timers" if gets_held_changes and delays_ms[table] == 0 else "delayed"
    elif all(node.operation == "table" for node in list_store_nodes(table)) and not any(
        source.internal for source in list_sources(plan, table)
    ):
        table_input = "topics"
    else:
        table_input = "other"
    windows = [node.arguments for node in list_store_nodes(table) if "retention" in node.arguments]
    shares_source = not find_origins(plan, stream).isdisjoint(find_origins(plan, table))
    return LookupShape(
        orders_ties=shares_source and not gets_held_changes,
        stores=_list_same_key_stores(table),
        windows=[(window["grace"], window["retention"]) for window in windows],
        table_input=table_input,
    )


def is_looked_up(plan: Plan, join: str) -> bool:
    """Return whether a lookup reads the results of the join by foreign key that has this name."""
    return any(join in _list_same_key_stores(lookup.parents[1]) for lookup in list_lookups(plan))


def find_origins(plan: Plan, node: Node) -> set[Node]:
    """Return the sources of the application's topics whose records cause the results of a node, through all tasks."""
    origins = set()
    for source in list_sources(plan, node):
        if source.topic in plan.internal:
            sink, _ = plan.internal[source.topic]
            origins |= find_origins(plan, sink)
        else:
            origins.add(source.node)
    return origins


def _list_same_key_stores(table: Node) -> list[str]:
    """Return the stores of a table, and those of the tables of its task that it is made of, which have its keys."""
    stores = list(table.stores[:1])
    if table.add_own_copy is not None:  # a join by foreign key, which reports its input like a store
        stores.append(table.name)
    for parent in table.parents:
        if parent.is_table or parent.operation == "table":  # the latter: the copy of a join by foreign key
            stores += _list_same_key_stores(parent)
    return list(dict.fromkeys(stores))


def list_store_nodes(table: Node) -> list[Node]:
    """Return the nodes from whose stores the rows of a table are read or computed."""
    if table.stores:
        return [table]
    return [node for parent in table.parents for node in list_store_nodes(parent)]


def mark_timed_lookups(plan: Plan) -> Plan:
    """Set `is_timed` for the lookups whose table is made of delayed results of the same task."""
    lookups = []
    for lookup in list_lookups(plan):
        _, table = lookup.parents
        if any(get_own_delay_ms(node) is not None for node in list_in_task(table)):
            lookups.append(replace(lookup, is_timed=True))
    return plan.with_changes(nodes=lookups)


def keep_rows_for_delayed_lookups(plan: Plan) -> Plan:
    """Set `TableStore.delays_ms`, so that a store keeps its replaced rows while delayed records can come."""
    delays_ms = compute_result_delays(plan)
    delays_by_store: dict[Node, dict[str, int]] = {}
    for lookup in list_lookups(plan):
        _, table = lookup.parents
        delay_ms = delays_ms[lookup]
        if delay_ms is None and _gets_expiries_from_other_tasks(plan, lookup):
            delay_ms = 0  # a quiet partition holds them back, like the results of timers
        if delay_ms is not None:
            for node in list_store_nodes(table):
                delays_by_store.setdefault(node, {})[lookup.name] = delay_ms
    nodes = [
        replace(node, table_store=replace(node.table_store, delays_ms=store_delays_ms))
        for node, store_delays_ms in delays_by_store.items()
        if node.table_store is not None
    ]
    return plan.with_changes(nodes=nodes)


def put_tables_first(plan: Plan) -> Plan:
    """Set `Source.priority`, so that a change of a lookup's table comes before a record with the same time."""
    sources = dict(plan.sources)
    lookups = list_lookups(plan)
    for _ in lookups:  # in rounds, because the stream of one lookup can feed the table of another
        for lookup in lookups:
            stream, table = lookup.parents
            table_topics = [source.topic for source in list_sources(plan, table)]
            stream_topics = [source.topic for source in list_sources(plan, stream) if source.topic not in table_topics]
            for table_topic, stream_topic in product(table_topics, stream_topics):
                if sources[table_topic].precedence <= sources[stream_topic].precedence:
                    sources[table_topic] = replace(sources[table_topic], priority=sources[stream_topic].priority + 1)
    return plan.with_changes(sources=sources.values())


def list_lookups(plan: Plan) -> list[Node]:
    return [node for node in plan.nodes if node.operation == "table_lookup"]


def get_own_delay_ms(node: Node) -> int | None:
    """Return how long after their time an operation can have results: 0 with timers. None if it has them at once.

    A source only passes on the delay of its sender. A table with a `ttl` hides expired rows before it deletes them.
    """
    if node.delay is None or not node.parents or node.arguments.get("ttl"):
        return None
    return node.delay.max_ms


def compute_result_delays(plan: Plan) -> dict[Node, int | None]:
    """Return how long after their time the results of each node can come, in all tasks. None if they come at once."""
    delays_ms: dict[Node, int | None] = {}
    for node in plan.nodes:
        parents = node.causing_parents
        if node in plan.sinks_by_source:
            parents = (plan.sinks_by_source[node],)
        input_delays_ms = [delay_ms for parent in parents if (delay_ms := delays_ms[parent]) is not None]
        own_delay_ms = get_own_delay_ms(node)
        if input_delays_ms or own_delay_ms is not None:
            delays_ms[node] = max(input_delays_ms, default=0) + (own_delay_ms or 0)
        else:
            delays_ms[node] = None
    return delays_ms


def _gets_expiries_from_other_tasks(plan: Plan, node: Node) -> bool:
    """Return whether rows that expire before an internal topic can cause results of a node."""
    for source in list_sources(plan, node):
        if source.topic in plan.internal:
            sink, _ = plan.internal[source.topic]
            has_ttl = any(sender.arguments.get("ttl") for sender in list_in_task(sink))
            if has_ttl or _gets_expiries_from_other_tasks(plan, sink):
                return True
    return False


def list_in_task(node: Node) -> list[Node]:
    """Return a node, and all nodes of the same task whose records cause its results."""
    nodes = [node]
    for child in nodes:  # the loop appends to the list
        nodes += [parent for parent in child.causing_parents if parent not in nodes]
    return nodes


def find_lookup_sources(lookup: Node, sources: Sequence[Source]) -> tuple[list[Source], list[Source]]:
    """Return those of `sources` that feed the stream of a lookup within its task, and those that feed its table."""
    stream_nodes, table_nodes = map(list_in_task, lookup.parents)
    stream_sources = [source for source in sources if source.node in stream_nodes]
    table_sources = [source for source in sources if source.node in table_nodes]
    return stream_sources, table_sources


def list_sources(plan: Plan, node: Node) -> list[Source]:
    """Return the sources of the same task whose records cause the results of a node."""
    nodes = list_in_task(node)
    return [source for source in plan.sources.values() if source.node in nodes]
