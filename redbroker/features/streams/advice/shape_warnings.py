"""The warnings at the start of an app, about shapes of a topology whose results can differ from those of SQL.

The manual lists these shapes in docs/reference/details/streams.md#warnings-at-the-start.
"""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from redbroker.base.advice import Advice, Finding
from redbroker.features.streams.advice.join_shapes import list_lookup_warnings, list_window_join_warnings
from redbroker.features.streams.plan.cutting import list_uncertain_topics, list_uncut_joins
from redbroker.features.streams.plan.deadlines import find_deadlines
from redbroker.features.streams.plan.delays import list_senders
from redbroker.features.streams.plan.timing import Timing, needs_time_order

if TYPE_CHECKING:
    from redbroker.features.streams.plan.nodes import Node
    from redbroker.features.streams.plan.plan import Plan


UNCUT_CYCLE = Advice(
    __name__,
    "In a replay, records of {topics} can be processed after later ones, so results can differ. Lag has the"
    " same effect. The stored state keeps the join or merge {joins} in a task that cannot wait for them.",
    fix="`redbroker streams reset {application}`.",
    needs_reset=True,
)
READS_OWN_TOPIC = Advice(
    __name__,
    "The app writes {topic} and reads it again, but waits only for the senders of internal topics. So its"
    " records can be processed after later ones, and results can differ.",
    fix="go on with the stream itself, as in stream.to_table() or stream.repartition(), and reset the app.",
    needs_reset=True,
)
EXPIRED_ROWS_ARE_SEEN = Advice(
    __name__,
    "{topic} has changes of rows with a ttl, which expire by the time of their own partition. While that gets"
    " no records, later operations still see its expired rows.",
    fix="RedBroker(…, strict_order=True)",
)
ORDER_IS_LOST = Advice(
    __name__,
    "{operation} depends on the order of its records, but some come after later ones: a merge or join before it"
    " passes on delayed results and others.",
    fix="if the order matters, use an aggregate that does not depend on it: a window in place of timers or ttl, and"
    " in place of to_table a reduce that keeps the later value",
)


def list_shape_warnings(plan: Plan, application_id: str, *, strict_order: bool = False) -> list[Finding]:
    """Return a warning, with its fix, for each part of a topology whose results can differ from those of SQL."""
    warnings = _list_cycle_warnings(plan, application_id)
    warnings += _list_own_topic_warnings(plan)
    warnings += list_lookup_warnings(plan)
    warnings += list_order_warnings(plan)
    warnings += list_window_join_warnings(plan.nodes)
    if not strict_order:
        warnings += _list_late_expiry_warnings(plan)
    return warnings


def _list_cycle_warnings(plan: Plan, application_id: str) -> list[Finding]:
    """Return one warning if stored state keeps the app from cutting its cycles of internal topics."""
    topics = list_uncertain_topics(plan)
    if not topics:
        return []
    joins = list_uncut_joins(plan)
    return [UNCUT_CYCLE.about(topics=", ".join(topics), joins=", ".join(joins), application=application_id)]


def _list_own_topic_warnings(plan: Plan) -> list[Finding]:
    """Return a warning for each topic that the app writes with `to`, and reads again where time matters."""
    written_topics = {node.topic for node in plan.nodes if node.operation == "sink"}
    return [
        READS_OWN_TOPIC.about(topic=source.topic)
        for source in plan.sources.values()
        if source.topic in written_topics and source.depends_on_time and not source.internal
    ]


def _list_late_expiry_warnings(plan: Plan) -> list[Finding]:
    """Return a warning for each internal topic whose expiries are in time only with `strict_order`.

    No task can count these: until a quiet partition follows the others, it sends nothing that could be out of order.
    """
    timing = Timing(plan.subtopologies)
    partition_counts = {part.name: part.partitions for part in plan.stored.parts}
    warnings = []
    for topic, deadlines in find_deadlines(timing, strict_order=True).items():
        sender = timing.sender_by_topic[topic]
        needs_order = deadlines.compute_ms(0) == 0
        has_one_time = partition_counts.get(sender.name) == 1 or any(source.is_awaited for source in sender.sources)
        others = deadlines.leaders.difference(timing.get_upstream(sender))
        meets_other_topic = any(not source.internal for other in others for source in other.sources)
        if needs_order and (meets_other_topic or not has_one_time) and topic in _list_expiry_topics(sender.nodes):
            warnings.append(EXPIRED_ROWS_ARE_SEEN.about(topic=topic))
    return warnings


def _list_expiry_topics(nodes: Iterable[Node]) -> list[str | None]:
    """Return the topics to which these nodes of one task send something when a `ttl` has passed."""
    expiring: set[Node] = set()
    for node in nodes:
        if node.arguments.get("ttl") or not expiring.isdisjoint(node.causing_parents):
            expiring.add(node)
    return [node.topic for node in expiring if node.operation == "sink"]


def list_order_warnings(plan: Plan) -> list[Finding]:
    """Return a warning, with its fix, for each operation that needs the order of time, and does not get it."""
    return [
        ORDER_IS_LOST.about(operation=node.name) for node in _find_unordered_state(plan.nodes, plan.sinks_by_source)
    ]


def _find_unordered_state(nodes: Iterable[Node], sinks: Mapping[Node, Node]) -> list[Node]:
    """Return the operations that depend on the order of their records, and get delayed records mixed with others.

    These are `process`, `to_table` and stores with `ttl`, behind an outer join, or behind a merge or join of streams
    that has a delayed input.
    """
    delayed: set[Node] = set()  # the nodes whose results can have been held back
    mixed: set[Node] = set()  # and those where such results come after later ones
    affected = []
    for node in nodes:
        senders = list_senders(node, sinks)
        if node.operation == "table_lookup":  # the changes of the table have no results
            senders = senders[:1]
        is_stream_join = node.joined_key is not None
        is_input_delayed = not delayed.isdisjoint(senders)
        is_input_mixed = not mixed.isdisjoint(senders)
        if is_input_delayed or (node.delay is not None and node not in sinks):
            delayed.add(node)
        if is_input_mixed and needs_time_order(node):
            affected.append(node)
        elif node.arguments.get("final"):  # windows close in the order of time, whatever that of their records is
            continue
        elif is_input_mixed or (is_stream_join and node in delayed) or (node.operation == "merge" and is_input_delayed):
            mixed.add(node)
    return affected
