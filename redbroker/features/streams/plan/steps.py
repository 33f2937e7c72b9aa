"""Makes the plan of an app from its declaration and its stored layout.

Each step takes a plan and returns another one, and changes nothing. To plan a new fact, give `Node` or `Source` a field
for it, write a step that sets it with `Plan.with_changes`, and list the step after those whose results it reads.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace

from redbroker.base.advice import Finding
from redbroker.features.streams.plan.continuation import adopt, adopt_topics
from redbroker.features.streams.plan.cutting import cut_cycles
from redbroker.features.streams.plan.delays import plan_source_delays
from redbroker.features.streams.plan.describing import describe_plan
from redbroker.features.streams.plan.expiry_order import mark_timed_expiries
from redbroker.features.streams.plan.graph import Graph
from redbroker.features.streams.plan.key_placement import mark_met_sources
from redbroker.features.streams.plan.lookups import keep_rows_for_delayed_lookups, mark_timed_lookups, put_tables_first
from redbroker.features.streams.plan.plan import Plan
from redbroker.features.streams.plan.references import mark_references
from redbroker.features.streams.plan.stored_layout import find_stored_layout
from redbroker.features.streams.plan.timing import mark_awaited_topics, mark_time_dependence, mark_window_feeders
from redbroker.features.streams.state.description import Application

STEPS: tuple[Callable[[Plan], Plan], ...] = (
    mark_timed_expiries,
    mark_timed_lookups,
    keep_rows_for_delayed_lookups,
    put_tables_first,
    mark_awaited_topics,
    mark_window_feeders,
    plan_source_delays,
    mark_time_dependence,
    mark_met_sources,
    mark_references,
)
"""The steps that add facts, once it is certain which task has each operation."""


def make_plan(declared: Graph, previous: Application | None = None) -> Plan:
    """Return the plan of an app. `previous` is the description that its last start has stored, if there is one.

    Raises STREAMS_INVALID_TOPOLOGY if it is unclear which of the stored internal topics is which.
    """
    plan = Plan.from_graph(declared)
    layout = find_stored_layout(plan, previous or Application())
    if layout is not None:
        plan = cut_cycles(plan, layout)
    if previous is not None:
        topics, must_be_empty = adopt_topics(previous, describe_plan(plan, previous.id))
        plan = replace(move_topics(plan, topics), must_be_empty=must_be_empty)
    for step in STEPS:
        plan = step(plan)
    return plan


def move_topics(plan: Plan, topics: Mapping[str, str]) -> Plan:
    """Point the sinks and sources of all internal topics to the topics that the app really uses.

    `topics` has the actual topic for each internal topic's name in the topology, such as `repartition-1`. After a
    change of the topology, that can be a topic that an earlier version has created under another name.
    """
    moved = {topic: topics[sink.name.removesuffix("-sink")] for topic, (sink, _) in plan.internal.items()}
    return plan.with_changes(
        nodes=[replace(node, topic=moved[node.topic]) for node in plan.nodes if node.topic in moved]
    )


def adopt_state(
    plan: Plan,
    previous: Application,
    partition_counts: Mapping[str, int],
    warn: Callable[[Finding], None] = lambda finding: None,
) -> Plan:
    """Return the plan with the names that its subtopologies and stores have in Redis, and the description to store.

    This comes after `make_plan`, because the caller must look up the `partition_counts` of the plan's topics. Raises
    STREAMS_INVALID_TOPOLOGY if stored state would be lost or misread. `warn` gets the changes that affect results.
    """
    names, description = adopt(previous, describe_plan(plan, previous.id, partition_counts), warn)
    own_sources = [source for source in plan.sources.values() if not source.internal]
    tables = sorted(source.topic for source in own_sources if source.is_table and not source.is_read_twice)
    # Tables are read from their beginning, so drop the start offsets that a reset has stored for them.
    starts: dict[str, list[int]] = description.starts | {topic: [] for topic in tables if topic in description.starts}
    stored = description.model_copy(update={"is_sorted": True, "tables": tables, "starts": starts})
    return replace(plan, names=names, stored=stored)
