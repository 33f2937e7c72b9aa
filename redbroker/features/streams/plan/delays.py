"""How far records can be behind the stream time, because operations have held them back.

    orders ─┬─► final windows of 1 min ─┐
            └───────────────────────────┴─► merge ─► windows     these close 1 min later

Each operator has a *watermark*: the stream time of its task, minus the longest delay on any path to it. No record can
reach it any more that was in time and is older. So its windows close, and its records expire, by the watermark.

Whether a record is late depends on its own path: on the stream time that it carries (`Records.now_ms`). That is never
before the watermark, so a record in time finds its windows open. But on a fast path it is after the watermark, so it
must close nothing for other records.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from redbroker.features.streams.plan.nodes import Delay, Node
from redbroker.features.streams.plan.plan import Plan


def compute_input_delays(nodes: Iterable[Node]) -> dict[Node, Delay]:
    """Return the delay with which records reach each of these nodes. Parents must come before their children.

    A node is missing if no operation before it has results that come when they are due.
    """
    return _compute_input_delays({node: node.delay for node in nodes})


def _compute_input_delays(own_delays: Mapping[Node, Delay | None]) -> dict[Node, Delay]:
    delays: dict[Node, Delay] = {}
    for node in own_delays:
        if all(own_delays[parent] is None and parent not in delays for parent in node.parents):
            continue
        paths = [_add(delays.get(parent, Delay()), own_delays[parent] or Delay()) for parent in node.parents]
        delays[node] = Delay(
            min_ms=min(path.min_ms for path in paths),
            max_ms=max(path.max_ms for path in paths),
            is_ordered=len(paths) == 1 and paths[0].is_ordered,
        )
    return delays


def _add(first: Delay, second: Delay) -> Delay:
    """Return the delay of records that have both delays, one after the other."""
    return Delay(first.min_ms + second.min_ms, first.max_ms + second.max_ms, first.is_ordered and second.is_ordered)


def plan_source_delays(plan: Plan) -> Plan:
    """Set `Node.delay` for the sources of internal topics whose records can be behind the time of the reading task.

    The time of a task follows its fastest records. Those of a slower topic are behind it by the difference.
    """
    nodes = plan.nodes
    sinks = plan.sinks_by_source
    sources_of_task = {
        node: [source.node for source in subtopology.sources]
        for subtopology in plan.subtopologies
        for node in subtopology.nodes
    }
    own_delays = {node: node.delay for node in nodes}
    # Both count from the topics of the application, through all tasks, to the results of each node.
    shortest_ms: dict[Node, int] = {}
    longest_ms: dict[Node, int] = {}
    for node in nodes:
        inputs_ms = [shortest_ms.get(sender, 0) for sender in list_senders(node, sinks)]
        shortest_ms[node] = min(inputs_ms, default=0) + (node.delay or Delay()).min_ms
    for node in nodes:
        inputs_ms = [longest_ms.get(sender, 0) for sender in list_senders(node, sinks)]
        longest_ms[node] = max(inputs_ms, default=0)
        if node not in sinks:
            longest_ms[node] += (node.delay or Delay()).max_ms
            continue
        sources = sources_of_task[node]
        if len(sources) > 1:
            behind_ms = longest_ms[node] - min(shortest_ms[source] for source in sources)
        else:
            behind_ms = _compute_own_disorder_ms(sinks[node], own_delays)
        if behind_ms > 0:
            own_delays[node] = Delay(0, behind_ms, is_ordered=False)
        # If only internal topics move the time of the task, it can be as far behind as they are. The delay adds to it.
        if all(source in sinks for source in sources):
            longest_ms[node] += behind_ms
    return plan.with_changes(nodes=[replace(source, delay=own_delays[source]) for source in sinks])


def list_senders(node: Node, sinks: Mapping[Node, Node]) -> Sequence[Node]:
    """Return the nodes whose records a node gets: its parents, or the sink of its internal topic."""
    return [sinks[node]] if node in sinks else node.parents


def _compute_own_disorder_ms(sink: Node, own_delays: Mapping[Node, Delay | None]) -> int:
    """Return how far the records of an internal topic can be behind a stream time that only they move."""
    if sink.feeds_windows:  # the sink reduces the stream time of its records itself
        return 0
    return compute_disorder_ms(_compute_input_delays(own_delays).get(sink, Delay()))


def compute_disorder_ms(delay: Delay) -> int:
    """Return how far a record with this delay can be ahead of records that come after it."""
    return 0 if delay.is_ordered else delay.max_ms - delay.min_ms
