"""The nodes that store the copy of a table, as a foreign-key join needs of its own: see `plan/layout/cycles.py`."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from redbroker.features.streams.declare.flow import Flow
from redbroker.features.streams.plan.graph import Graph, find_node
from redbroker.features.streams.plan.joined_windows import compute_copy_retention_ms
from redbroker.features.streams.plan.nodes import StoreFormat
from redbroker.features.streams.run.operators.early_responses import Numbering, OrderedResponses
from redbroker.features.streams.run.operators.partial_copy import CopiedTable
from redbroker.features.streams.run.operators.table_source import TableSource
from redbroker.features.streams.run.operators.window_copy import WindowCopy
from redbroker.features.streams.state.stores.view import StoredView

if TYPE_CHECKING:
    from redbroker.client.values.serdes import Serde
    from redbroker.features.streams.plan.nodes import Node
    from redbroker.features.streams.run.context import TaskContext
    from redbroker.features.streams.run.operator import Operator
    from redbroker.features.streams.run.operators.foreign_key import Responses
    from redbroker.features.streams.state.stores.view import View


def make_copy_operator(task: TaskContext, copy: str, table: Flow[Any, Any], *, with_old: bool) -> Operator:
    """Create the operator of the copy with this name, which keeps each row for as long as `table` has it."""
    kept_ms = compute_copy_retention_ms(task.plan.get_node(copy), task.plan.nodes)
    if kept_ms is None:
        return TableSource(task, copy, table._key, table._value, with_old)
    return WindowCopy(task, copy, table._key, table._value, with_old, kept_ms)


def make_copied_table(
    task: TaskContext, copy: str, table: Flow[Any, Any], make_view: Callable[[TaskContext], View]
) -> CopiedTable:
    """Return the object with which a task reads `table` for its partial `copy`. `make_view` is that of the table."""
    original = task.plan.get_node(table._node.name)
    sender = next(part for part in task.plan.subtopologies if original in part.nodes)
    return CopiedTable(copy, table._key, table._value, lambda: task.open_other_task(sender), make_view)


@dataclass
class ReferringRows:
    """Where the last step of a foreign-key join finds the rows that refer to others: in their table, or in a copy.

    make_view   creates the view of the table itself
    referring   the node that sends the subscriptions
    response    the serde of the responses
    """

    table: Flow[Any, Any]
    make_view: Callable[[TaskContext], View]
    referring: Node
    response: Serde

    def add_copy(self, draft: Graph, label: str) -> Node:
        """Number the changes of the table before they are subscribed, and add a stored copy of them. Return that."""
        table = self.table._in_draft(draft)
        key = table._key
        value = table._value
        numbering: Node = table._add_node(
            "number", lambda task: Numbering(task, str(task.plan.get_node(source.name).topic)), name=f"{label}-number"
        )
        numbering.original = table._node
        find_node(draft, self.referring.name).parents = (numbering,)
        source = Flow(table._app, numbering, key, value)._send_to_copy_topic(label, is_table=True)
        copy = Flow(table._app, source)._add_node(
            "table",
            lambda task: make_copy_operator(task, label, table, with_old=True),
            name=label,
            stores=(label,),
            format=StoreFormat(key, value),
        )
        copy.original = numbering
        return copy

    def make_operator(self, task: TaskContext, rows: Node, make_responses: Callable[[View], Responses]) -> Operator:
        """Create the operator that joins the responses with the table of the node `rows`, which may be the copy."""
        if rows.original is None:
            return make_responses(self.make_view(task))
        key = self.table._key
        view = StoredView(task.state.get_store(rows.stores[0]), key, self.table._value)
        [source] = rows.parents
        return OrderedResponses(task, str(source.topic), make_responses(view), key, self.response)
