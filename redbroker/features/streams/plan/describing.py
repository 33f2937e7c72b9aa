"""Describes a plan: for people, and for Redis, where the next version of the app finds it."""

from collections.abc import Mapping

from redbroker.features.streams.plan.delays import list_senders
from redbroker.features.streams.plan.fingerprint import compute_fingerprint
from redbroker.features.streams.plan.nodes import Node
from redbroker.features.streams.plan.plan import Plan
from redbroker.features.streams.plan.timing import Timing
from redbroker.features.streams.plan.waits import find_waits
from redbroker.features.streams.state.description import (
    Application,
    Operation,
    OperationPlan,
    StoredState,
    SubtopologyDescription,
)
from redbroker.features.streams.state.values.encodings import detect_encoding


def describe_plan(plan: Plan, application_id: str, partition_counts: Mapping[str, int] | None = None) -> Application:
    """Return a description of all operations, topics and stores. `partition_counts` has those of the known topics."""
    partition_counts = partition_counts or {}
    origins = _find_origins(plan)
    timing = Timing(plan.subtopologies)
    parts = []
    for subtopology, waits in find_waits(plan).items():
        topics = sorted(source.topic for source in subtopology.sources)
        stores = {}
        for node in subtopology.nodes:
            for index, name in enumerate(node.stores):
                stores[name] = _describe_store(node, index, origins[node])
        part = SubtopologyDescription(
            name=subtopology.name,
            topics=topics,
            internal=[topic for topic in topics if topic in plan.internal],
            partitions=max(partition_counts.get(topic, 0) for topic in topics),
            operations=[_describe_operation(plan, timing, node) for node in subtopology.nodes],
            stores=stores,
            wait_ms=waits.wait_ms if waits.meets_others else None,
            own_wait_ms=waits.follow_after_ms if waits.followed_topics else None,
        )
        parts.append(part)
    return Application(id=application_id, parts=parts, orders=plan.types.get_field_orders())


def _describe_operation(plan: Plan, timing: Timing, node: Node) -> Operation:
    """Describe one node, with a hash of the application's functions in it: for a source, of `timestamp=`."""
    if node.parents:
        code = compute_fingerprint(node.make)
        arguments = dict(node.arguments)
    else:
        source = plan.sources[str(node.topic)]
        code = compute_fingerprint(source.timestamp)
        arguments = {"timestamp": source.timestamp is not None}
    if node.is_added:  # "" if it only transports the records
        arguments["original"] = "" if node.original is None else node.get_declared().name
    return Operation(
        name=node.name,
        operation=node.operation,
        parents=[parent.name for parent in node.parents],
        topic=node.topic,
        stores=list(node.stores),
        table=node.table,
        named=node.stores[0] if node.stores else "",
        place=plan.nodes.index(node),
        code=code,
        arguments=arguments,
        plan=_describe_planned_fields(plan, timing, node),
    )


def _describe_planned_fields(plan: Plan, timing: Timing, node: Node) -> OperationPlan:
    planned = OperationPlan()
    if node.original is not None and (node.stores or not node.parents):  # the others only compute from such a copy
        original = node.get_declared()
        planned.copy_of = original.name if original.parents else str(original.topic)
    if node.delay is not None:
        planned.delay_ms = node.delay.min_ms, node.delay.max_ms
    if node.table_store is not None:
        planned.delayed_lookups = sorted(node.table_store.delays_ms)
    if node.parents:
        return planned
    source = plan.sources[str(node.topic)]
    planned.is_awaited = source.is_awaited
    if source.reference is not None:
        planned.reference = "always" if source.reference.events_have_timestamp else "if loaded later"
    if source.internal and timing.is_timed_topic(source.topic):
        senders = timing.get_upstream(timing.sender_by_topic[source.topic])
        planned.awaits_held_results = any(earlier.delay for sender in senders for earlier in sender.nodes)
    return planned


def _find_origins(plan: Plan) -> dict[Node, set[str]]:
    """Return the topics from which the records of each node come. Internal topics are followed to their origins."""
    origins: dict[Node, set[str]] = {}
    for node in plan.nodes:
        senders = list_senders(node, plan.sinks_by_source)
        origins[node] = {topic for sender in senders for topic in origins[sender]} if senders else {str(node.topic)}
    return origins


def _describe_store(node: Node, index: int, origins: set[str]) -> StoredState:
    """Describe the store `node.stores[index]`. Only the first store of a node with a `format` can be queried."""
    store = StoredState(operation=node.operation, origins=sorted(origins))
    if node.format is None or index > 0:
        return store
    key = detect_encoding(node.format.key)
    value = detect_encoding(node.format.value)
    return store.model_copy(update={"kind": node.format.kind, "key": key, "value": value, "window": node.format.window})
