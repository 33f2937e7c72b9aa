"""How long the windows of a joined table are needed.

A window is deleted from its store when it has closed, but it is still a row of its table. If the row that it is joined
with changes after that, the join must still find it. So windows are kept until those that they are joined with close.
"""

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from redbroker.features.streams.plan.delays import compute_input_delays
from redbroker.features.streams.plan.nodes import Delay

if TYPE_CHECKING:
    from redbroker.features.streams.plan.nodes import Node


def compute_joined_retention_ms(windows: Node, nodes: Sequence[Node]) -> int:
    """Return the retention that joins need of a windowed table. It is 0 if no windows of a partner close later."""
    delays = compute_input_delays(nodes)

    def get_delay_ms(node: Node) -> int:
        return delays.get(node, Delay()).max_ms

    retention_ms = 0
    for _, tables in list_table_joins(nodes):
        if windows in tables:
            close_ms = max(_get_open_ms(table) + get_delay_ms(table) for table in tables if is_windowed(table))
            retention_ms = max(retention_ms, close_ms - get_delay_ms(windows))
    return retention_ms if retention_ms > _get_open_ms(windows) else 0


def compute_copy_retention_ms(copy: Node, nodes: Sequence[Node]) -> int | None:
    """Return how long after its end a window stays in a stored copy. It is None if the rows are not windows."""
    if not is_windowed(copy):
        return None
    retentions_ms = [_get_open_ms(copy), compute_joined_retention_ms(copy, nodes)]
    for windows in list_window_stores(copy):
        retentions_ms += [windows.arguments["retention"], compute_joined_retention_ms(windows, nodes)]
    return max(retentions_ms) + 1  # sessions and sliding windows include their end


def list_table_joins(nodes: Sequence[Node]) -> Iterator[tuple[Node, set[Node]]]:
    """Yield each operation that joins rows of tables, with the nodes that store or deliver these rows."""
    for node in nodes:
        is_table_join = node.operation == "join" and not node.stores
        if is_table_join or node.operation == "answer":  # `answer` reads the other table of a foreign-key join
            yield node, _find_stored_tables(node)


def _find_stored_tables(join: Node) -> set[Node]:
    """Return the nearest nodes before a join that have a store, or read a topic."""
    tables = set()
    upstream = list(join.parents)
    for node in upstream:  # the loop appends the parents of nodes that only compute their rows
        if node.stores or not node.parents:
            tables.add(node)
        else:
            upstream += [parent for parent in node.parents if parent not in upstream]
    return tables


def list_window_stores(table: Node) -> list[Node]:
    """Return the stores of windows that all rows of a stored table come from: itself, or those behind a copy."""
    if table.original is None:
        return [table] if table.format is not None and table.format.window else []
    declared = table.get_declared()
    origins = {declared} if declared.stores or not declared.parents else _find_stored_tables(declared)
    if not all(map(is_windowed, origins)):
        return []
    return [windows for origin in origins for windows in list_window_stores(origin)]


def is_windowed(table: Node) -> bool:
    return bool(list_window_stores(table))


def _get_open_ms(table: Node) -> int:
    return max(int(windows.arguments["open"]) for windows in list_window_stores(table))
