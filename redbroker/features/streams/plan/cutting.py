"""The step that cuts the cycles of a plan with copies, where results depend on time. See `cycles.py`."""

from dataclasses import replace

from redbroker.features.streams.plan.copy_nodes import add_copies
from redbroker.features.streams.plan.cycles import Layout, find_cyclic, plan_cuts
from redbroker.features.streams.plan.delays import list_senders
from redbroker.features.streams.plan.graph import find_node
from redbroker.features.streams.plan.groups import connect
from redbroker.features.streams.plan.nodes import Node
from redbroker.features.streams.plan.plan import Plan


def cut_cycles(plan: Plan, layout: Layout[Node]) -> Plan:
    """Return the plan with the copies that cut its cycles, as far as the stored `layout` allows that."""
    cyclic = _find_timed_cycles(plan, layout)
    cuts = plan_cuts(plan.nodes, _list_internal_topics(plan), cyclic, layout)
    groups = connect(plan.nodes, layout.stored_groups)
    divided = cyclic.union(*(groups.get(node) for group in cuts for node in group))

    draft = plan.make_draft()
    in_draft = {node: find_node(draft, node.name) for node in plan.nodes}
    draft_layout = layout.translate(in_draft)
    for node in divided:
        if node.arguments.get("ttl"):  # other tasks must get its tombstones before the changes that follow them
            in_draft[node].is_timed = True
    for group, connections in cuts.items():
        draft_connections = [(in_draft[parent], in_draft[child]) for parent, child in connections]
        add_copies(draft, draft_connections, draft_layout, layout.find_stored_group(group))
    for node in draft.nodes[len(plan.nodes) :]:
        node.is_added = True

    stored_groups = {
        node.name: stored_group for node, stored_group in draft_layout.stored_groups.items() if not node.parents
    }
    return _sort_nodes(replace(Plan.from_graph(draft), stored_groups=stored_groups))


def _sort_nodes(plan: Plan) -> Plan:
    """Move each node before the first one that gets its records, if it is not there yet."""
    sorted_nodes: dict[Node, None] = {}

    def insert(node: Node) -> None:
        if node not in sorted_nodes:
            for sender in list_senders(node, plan.sinks_by_source):
                insert(sender)
            sorted_nodes[node] = None

    for node in plan.nodes:
        insert(node)
    return replace(plan, nodes=tuple(sorted_nodes))


def list_uncertain_topics(plan: Plan) -> list[str]:
    """Return the internal topics whose records may be processed in another order in a replay, where that matters.

    These topics are part of a cycle that was not cut, so their readers cannot wait for their senders.
    """
    sources = [source for subtopology in plan.subtopologies for source in subtopology.sources]
    cyclic = _find_timed_cycles(plan, Layout(stored_groups=plan.stored_groups_by_node))
    return [source.topic for source in sources if source.internal and not source.is_awaited and source.node in cyclic]


def list_uncut_joins(plan: Plan) -> list[str]:
    """Return the names of the operations that close the cycles of the uncertain topics."""
    cyclic = _find_timed_cycles(plan, Layout(stored_groups=plan.stored_groups_by_node))
    cuts = plan_cuts(plan.nodes, _list_internal_topics(plan), cyclic, Layout())
    children = {child for connections in cuts.values() for _, child in connections}
    if not children:  # the cycle passes topics that only the stored state keeps in one subtopology
        children = {node for node in cyclic if len(node.parents) > 1}
    # The name of a foreign-key join is that of the store of its step `answer`.
    return sorted({node.stores[0] if node.operation == "answer" else node.name for node in children})


def _find_timed_cycles(plan: Plan, layout: Layout[Node]) -> set[Node]:
    """Return the nodes of each subtopology that is in a cycle, and has or reaches a node that depends on time."""
    return find_cyclic(plan.nodes, _list_internal_topics(plan), layout, _list_time_dependent(plan))


def _list_internal_topics(plan: Plan) -> list[tuple[Node, Node]]:
    """Return the sink and the source node of each internal topic."""
    return [(sink, source) for source, sink in plan.sinks_by_source.items()]


def _list_time_dependent(plan: Plan) -> list[Node]:
    """Return the nodes whose results can depend on when records arrive. Those of other nodes end up the same.

    Besides those that use the time, these are the stores behind `merge` and `to_stream`, where order matters.
    """
    order_sensitive: set[Node] = set()
    for node in plan.nodes:
        senders = list_senders(node, plan.sinks_by_source)
        if node.operation in ("merge", "to_stream") or not order_sensitive.isdisjoint(senders):
            order_sensitive.add(node)
    return [node for node in plan.nodes if node.depends_on_time or (node.stores and node in order_sensitive)]
