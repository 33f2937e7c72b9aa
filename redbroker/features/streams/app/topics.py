"""Prepares what the streams of an app need before they run: their stored description, and their topics."""

import contextlib
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from redbroker.app.topics.durability import ensure_as_durable
from redbroker.app.topics.own_topics import add_missing_configs, add_missing_work_configs, build_dead_letter_configs
from redbroker.base.advice import Finding
from redbroker.base.command_lines import continue_message
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.failure_headers import FAILURE_BYTES_MAX
from redbroker.client.work_topics import READABLE_BYTES, WORK_TOPIC_CONFIGS
from redbroker.features.streams.advice.starts import PARTITIONS_KEPT, SENDER_OUTDATED
from redbroker.features.streams.app.leftovers import check_samples, check_topic_is_drained
from redbroker.features.streams.app.names import refuse_changed_id
from redbroker.features.streams.app.regrouping import check_groupings
from redbroker.features.streams.declare.topology import Topology, find_plan, keep_plan
from redbroker.features.streams.plan.nodes import Node, build_topology_error
from redbroker.features.streams.plan.plan import Plan
from redbroker.features.streams.plan.steps import adopt_state, make_plan
from redbroker.features.streams.state.description import Application, read_application
from redbroker.features.streams.storage.applications import Applications

if TYPE_CHECKING:
    from redbroker.app.topics.declared import DeclaredTopic
    from redbroker.engine import Engine


async def create_joined_topics(engine: Engine, topology: Topology, declared: Mapping[str, DeclaredTopic]) -> None:
    """Create missing topics without `partitions=` with as many partitions as the topics that they are joined with.

    The cluster's `num.partitions` may have changed since those were created. If none exists, `partitions=` decides.
    """
    for joined_topics in find_plan(topology).list_joined_topics():
        missing_names = []
        partition_counts = set()
        for name in joined_topics:
            topic = await engine.topics.find(name)
            if topic is None:
                missing_names.append(name)
            else:
                partition_counts.add(topic.partitions)
        if not partition_counts:
            declared_counts = [declared[name].new_partitions for name in missing_names if name in declared]
            partition_counts = {count for count in declared_counts if count is not None}
        if len(partition_counts) != 1:
            continue
        [partition_count] = partition_counts
        for name in missing_names:
            if name in declared and declared[name].new_partitions is None:
                await engine.topics.ensure(name, partition_count, declared[name].configs)


async def prepare(
    engine: Engine, application_id: str, topology: Topology, *, only_sends: bool = False, awaits_hooks: bool = False
) -> Plan:
    """Make the plan that continues the stored state, store its description, and create its topics. Return the plan.

    It has the names that subtopologies, stores and internal topics have in Redis, and `topology` remembers it. Raises
    STREAMS_INVALID_TOPOLOGY if it is wrong or cannot continue with the stored state. Then no description is stored.

    A process that `only_sends` runs no streams, so it replaces no stored description: it only gets the names for its
    queries, and creates the topics that the application has named. It does store the first description, so that other
    processes can query the application before its streams have started.

    With `awaits_hooks`, the functions of the streams may lack their data, so the caller must `check_groupings` later.
    """
    partition_counts: dict[str, int] = {}
    warnings: list[Finding] = []

    async def adopt_stored(stored: bytes | None) -> bytes:
        """Make the plan that fits the `stored` description, and return the description to store.

        This is called again if another process changes the description meanwhile.
        """
        previous = Application(id=application_id) if stored is None else read_application(application_id, stored)
        plan = make_plan(topology, previous)
        partition_counts.update(await _plan_partition_counts(engine, plan))
        warnings[:] = _check_partition_counts(plan, partition_counts)
        plan = adopt_state(plan, previous, partition_counts, warnings.append)
        if stored is None:
            await refuse_changed_id(engine, plan.stored)
        for topic, needs_stop in plan.must_be_empty.items():
            await check_topic_is_drained(engine, previous, topic, needs_stop)
        await check_samples(engine, plan, previous, plan.stored)
        if stored is not None and not (only_sends or awaits_hooks):
            await check_groupings(engine, plan)
        keep_plan(topology, plan)
        return plan.stored.stored()  # the description, encoded as bytes

    applications = Applications(engine.storage, engine.durability, engine.settings.key_prefix)
    if only_sends and (deployed := await applications.read(application_id)) is not None:
        with _advise_sender():
            await adopt_stored(deployed)
    else:
        await applications.change(application_id, adopt_stored)
        for warning in warnings:
            warning.log()
        await _create_internal_topics(engine, find_plan(topology), partition_counts)
    plan = find_plan(topology)
    await _create_named_topics(engine, plan)
    return plan


def follow_deployment(topology: Topology, stored: Application) -> None:
    """Find the stores of a process that only sends again, after a reset or a deployment has changed the description.

    If its code does not fit any more, it finds stores by their names alone, like a process that declares no streams.
    """
    parts = [*topology.stored.parts, *stored.parts]
    partition_counts = {topic: part.partitions for part in parts for topic in part.topics}
    try:
        keep_plan(topology, adopt_state(make_plan(topology, stored), stored, partition_counts))
    except KafkaError:
        keep_plan(topology, replace(make_plan(topology), stored=Application(id=stored.id)))
        SENDER_OUTDATED.about(application=stored.id).log()


@contextlib.contextmanager
def _advise_sender() -> Iterator[None]:
    """Add to a refusal that the reset that it advises would delete the state of the processes that run the streams."""
    try:
        yield
    except KafkaError as error:
        if error.code is not ErrorCode.STREAMS_INVALID_TOPOLOGY:
            raise
        advice = "This process only sends. If the streams run with newer code, update it instead."
        raise KafkaError(error.code, continue_message(error.message.removesuffix("."), f". {advice}")) from None


async def _create_internal_topics(engine: Engine, plan: Plan, partition_counts: Mapping[str, int]) -> None:
    """Create the internal topics that do not exist. Those that exist get the configs that they need and lack."""
    topics = engine.topics
    for name in plan.internal:
        # An internal topic must accept the largest record that the app can read from a source.
        configs = {**WORK_TOPIC_CONFIGS, "max.message.bytes": READABLE_BYTES}
        internal_topic = await topics.ensure(name, partition_counts[name], configs)
        await add_missing_work_configs(topics, internal_topic)


async def _create_named_topics(engine: Engine, plan: Plan) -> None:
    """Create the other topics that do not exist. Dead-letter topics that exist get the configs that they lack."""
    topics = engine.topics
    for source in plan.sources.values():
        if source.dlq is not None:
            source_topic = await topics.ensure(source.topic)
            max_bytes = max(source_topic.max_message_bytes + FAILURE_BYTES_MAX, READABLE_BYTES)
            configs = {**build_dead_letter_configs(source_topic), "max.message.bytes": max_bytes}
            dlq_topic = await ensure_as_durable(
                topics, source.dlq, source_topic.partitions, configs, sources=[source_topic]
            )
            await add_missing_configs(topics, dlq_topic, configs)
    for node in plan.nodes:
        if node.topic is not None and node.topic not in plan.internal:
            await topics.ensure(node.topic)


def _check_partition_counts(plan: Plan, partition_counts: Mapping[str, int]) -> list[Finding]:
    """Raise STREAMS_INVALID_TOPOLOGY if joined topics have different numbers of partitions.

    Return a warning for each `partitions=` that has no effect, because its internal topic exists with another number.
    """
    for joined_topics in plan.list_joined_topics():
        joined_counts = {name: partition_counts[name] for name in joined_topics}
        if len(set(joined_counts.values())) > 1:
            numbers = ", ".join(f"{name} has {count}" for name, count in joined_counts.items())
            raise build_topology_error(
                f"joined topics need equal numbers of partitions, but {numbers}. Fix: call .repartition() on one"
                " side, so that it gets as many as the other. For a table, use app.stream(…).repartition().to_table()"
            )
    return [
        PARTITIONS_KEPT.about(topic=topic, existing=partition_counts[topic], declared=declared_count)
        for topic, (_, declared_count) in plan.internal.items()
        if isinstance(declared_count, int) and declared_count != partition_counts[topic]
    ]


async def _plan_partition_counts(engine: Engine, plan: Plan) -> dict[str, int]:
    """Return how many partitions each topic that the topology reads has, or will get.

    Missing source topics are created.

    A new internal topic gets as many as the topics that are joined with it, or as the largest source of its records.
    """
    partition_counts: dict[str, int] = {}
    flexible_topics: set[str] = set()  # new internal topics, whose number of partitions can still be adapted
    # For each node, the most partitions of any topic that leads to it. One pass is enough, because parents come before
    # their children, and a sink comes before the source of its topic.
    largest_source: dict[Node, int] = {}
    for node in plan.nodes:
        if node.parents:
            largest_source[node] = max(largest_source[parent] for parent in node.parents)
        else:
            if node.topic is not None and node.topic not in plan.internal:
                partition_counts[node.topic] = (await engine.topics.ensure(node.topic)).partitions
            largest_source[node] = partition_counts.get(node.topic or "", 1)
        if node.operation == "sink" and node.topic is not None and node.topic in plan.internal:
            existing = await engine.topics.find(node.topic)
            _, declared = plan.internal[node.topic]
            if existing is not None:
                partition_counts[node.topic] = existing.partitions
            elif isinstance(declared, int):
                partition_counts[node.topic] = declared or largest_source[node]
            else:  # None, or a node whose records must be in the same partitions
                partition_counts[node.topic] = largest_source[declared or node]
                flexible_topics.add(node.topic)
    # Flexible topics get the same number as the fixed ones with which they are joined.
    for joined_topics in plan.list_joined_topics():
        topics = set(joined_topics)
        fixed_topics = topics - flexible_topics
        shared_count = max(partition_counts[topic] for topic in fixed_topics or topics)
        partition_counts |= dict.fromkeys(topics & flexible_topics, shared_count)
    return partition_counts
