"""Prepares what the streams of an app need before they run: their stored description, and their topics."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING

from redbroker.app.retries import FAILURE_BYTES_MAX
from redbroker.app.streams.leftovers import check_empty, check_samples
from redbroker.app.topics.creation import READABLE_BYTES
from redbroker.app.topics.own_topics import FOR_WORK, complete, complete_for_work, for_dead_letters
from redbroker.engine.streams.applications import Applications
from redbroker.streams.continuation import adopt, adopt_topics
from redbroker.streams.description import Application, read_application
from redbroker.streams.topology import Node, Topology, wrong

if TYPE_CHECKING:
    from redbroker.app.topics.declared import DeclaredTopic
    from redbroker.engine import Engine


log = logging.getLogger("redbroker.streams.continuation")


async def create_joined(engine: Engine, topology: Topology, declared: Mapping[str, DeclaredTopic]) -> None:
    """Create missing topics without `partitions=` with as many partitions as the topics that they are joined with.

    The cluster's `num.partitions` may have changed since those were created.
    """
    for each in topology.subtopologies():
        found = {source.topic: await engine.topics.find(source.topic) for source in each.sources}
        sizes = {topic.partitions for topic in found.values() if topic is not None}
        for name in found if len(sizes) == 1 else ():
            if found[name] is None and name in declared and declared[name].new_partitions is None:
                await engine.topics.ensure(name, min(sizes), declared[name].configs)


async def prepare(engine: Engine, application_id: str, topology: Topology) -> None:
    """Compare the topology with the stored one, store it, and create its topics. If it is wrong, nothing is stored."""
    sizes: dict[str, int] = {}
    warnings: list[str] = []
    tables = sorted(name for name, each in topology.sources.items() if each.is_table and not each.is_read_twice)

    async def change(stored: bytes | None) -> bytes:
        before = Application(id=application_id) if stored is None else read_application(application_id, stored)
        topology.names = {}
        internal, changed = adopt_topics(before, topology.describe(application_id))
        topology.move_topics(internal)
        sizes.update(await _partitions(engine, topology))
        warnings[:] = _check_sizes(topology, sizes)
        names, now = adopt(before, topology.describe(application_id, sizes), warnings.append)
        for topic, needs_stop in changed.items():
            await check_empty(engine, before, topic, needs_stop)
        await check_samples(engine, topology, before, now)
        topology.names = names
        topology.stored = now
        topology.stored.is_sorted = True
        topology.stored.tables = tables
        topology.stored.starts |= {name: [] for name in tables if name in topology.stored.starts}
        return topology.stored.stored()

    applications = Applications(engine.storage, engine.durability, engine.settings.key_prefix)
    await applications.change(application_id, change)
    for text in warnings:
        log.warning("%s", text)
    topics = engine.topics
    for name in topology.internal:
        configs = {**FOR_WORK, "max.message.bytes": READABLE_BYTES}  # whatever the app has read fits
        await complete_for_work(topics, await topics.ensure(name, sizes[name], configs))
    for source in topology.sources.values():
        if source.dlq is not None:
            found = await topics.ensure(source.topic)
            nbytes = max(found.max_message_bytes + FAILURE_BYTES_MAX, READABLE_BYTES)
            configs = {**for_dead_letters(found), "max.message.bytes": nbytes}
            await complete(topics, await topics.ensure(source.dlq, found.partitions, configs), configs)
    for node in topology.nodes:
        if node.topic is not None:
            await engine.topics.ensure(node.topic)


async def has_earlier_version(engine: Engine, application_id: str) -> bool:
    """Whether the process that started last has a version that does not sort internal topics: after a return to it."""
    stored = await Applications(engine.storage, engine.durability, engine.settings.key_prefix).read(application_id)
    return stored is not None and not read_application(application_id, stored).is_sorted


def _check_sizes(topology: Topology, sizes: Mapping[str, int]) -> list[str]:
    """Raise if joined topics have different numbers of partitions. Returns warnings for numbers without an effect."""
    for each in topology.subtopologies():
        own = {source.topic: sizes[source.topic] for source in each.sources}
        if len(set(own.values())) > 1:
            numbers = ", ".join(f"{name} has {size}" for name, size in own.items())
            raise wrong(
                f"joined topics need equal numbers of partitions, but {numbers}. Fix: call .repartition() on one"
                " of the streams, so that it gets as many as the other"
            )
    return [
        f"{topic} keeps its {sizes[topic]} partitions. It gets {wanted} when the app is reset."
        for topic, (_, wanted) in topology.internal.items()
        if isinstance(wanted, int) and wanted != sizes[topic]
    ]


async def _partitions(engine: Engine, topology: Topology) -> dict[str, int]:
    """How many partitions each source topic has.

    A new internal one gets as many as the topics that are joined with it, or as the largest source of its records.
    """
    sizes: dict[str, int] = {}
    free: set[str] = set()  # topics whose number can still change
    largest: dict[Node, int] = {}  # parents come before their children, and a sink before the source of its topic
    for node in topology.nodes:
        if not node.parents and node.topic is not None and node.topic not in topology.internal:
            sizes[node.topic] = (await engine.topics.ensure(node.topic)).partitions
        largest[node] = max([largest[parent] for parent in node.parents], default=sizes.get(node.topic or "", 1))
        if node.operation == "sink" and node.topic in topology.internal:
            found = await engine.topics.find(node.topic)
            _, wanted = topology.internal[node.topic]
            if found is None and not isinstance(wanted, int):
                free.add(node.topic)
            wanted = largest[wanted] if isinstance(wanted, Node) else wanted or largest[node]
            sizes[node.topic] = found.partitions if found else wanted
    for each in topology.subtopologies():
        topics = {source.topic for source in each.sources}
        number = max(sizes[topic] for topic in (topics - free or topics))
        sizes |= dict.fromkeys(topics & free, number)
    return sizes
