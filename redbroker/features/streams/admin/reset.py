"""Deletes the state of stream applications. This works only over Redis."""

from itertools import product
from typing import TYPE_CHECKING

from redbroker.admin.positions import Position, resolve_position
from redbroker.admin.reports import catalog
from redbroker.base.errors import value_or_raise
from redbroker.engine.groups.group_types import get_owed_topics
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.groups.owed_topics import add_owed_topics
from redbroker.features.streams.admin.applications import get_application_store, load_application
from redbroker.features.streams.state.description import Application, RecordId
from redbroker.features.streams.storage.keys import TaskKeys
from redbroker.features.streams.storage.stored_state import delete_state

if TYPE_CHECKING:
    from redbroker.admin.over_redis import OverRedis


async def reset_application(
    cluster: OverRedis,
    name: str,
    to: Position,
    *,
    skipped: dict[str, list[RecordId]] | None = None,
    originals: dict[str, list[RecordId]] | None = None,
) -> dict[str, list[int]]:
    """Delete the state of a stream application without members, and let it begin anew at a position.

    Return the offsets at which it will begin, as `resolve_starts` does. It will not process the records in `skipped`.
    """
    application = await load_application(cluster.engine, name)
    starts = await resolve_starts(cluster, application, to)
    # This description replaces the stored one. It has no subtopologies, only says what to read.
    reset = Application(
        id=name,
        tables=application.tables,
        starts=starts,
        skipped=skipped or {},
        originals=originals or {},
        loaded=await _find_loaded_tables(cluster, application),
    )
    owed_topics = get_owed_topics(await cluster.engine.groups.get(name)).intersection(starts)
    await _delete_state(cluster, application, audited_as="reset stream application")
    await add_owed_topics(cluster.engine.groups, name, owed_topics)  # its old input must stay until it runs again
    await get_application_store(cluster.engine).change(name, lambda _: reset.stored())
    commits = [Commit(topic, index, offset) for topic in owed_topics for index, offset in enumerate(starts[topic])]
    if commits:  # it does not owe what it will skip
        await cluster.engine.offsets.commit(name, commits)
    return starts


async def _find_loaded_tables(cluster: OverRedis, application: Application) -> dict[str, int]:
    """Return the tables that were reference data from the first event on, so that a replay treats them alike."""
    engine = cluster.engine
    loaded = dict(application.loaded)
    for part in application.parts:
        topics = [operation.topic for operation in part.operations if operation.plan and operation.plan.reference]
        for topic, partition in product(topics, range(part.partitions)):
            key = TaskKeys(engine.settings.key_prefix, application.id, part.name, partition).task
            if loaded_ms := await engine.storage.call(key, "HGET", key, f"loaded {topic}"):
                loaded[f"{topic}:{partition}"] = int(loaded_ms)
    return loaded


async def resolve_starts(cluster: OverRedis, application: Application, to: Position) -> dict[str, list[int]]:
    """Return where an application begins after a reset to a position: topic -> the offset of each partition.

    Topics that it reads as tables begin at their start instead of at `to`, because a table also needs the rows that
    were last changed before `to`.
    """
    starts = {}
    source_topics = set(application.starts)
    for subtopology in application.parts:
        source_topics |= set(subtopology.topics) - set(subtopology.internal)
    for topic_name in sorted(source_topics):
        if topic := cluster.get_topics().get(topic_name):
            position = Position("start") if topic_name in application.tables else to
            offsets = await resolve_position(cluster, topic, position, range(topic.partitions))
            starts[topic_name] = list(offsets.values())
    return starts


async def list_trimmed_inputs(cluster: OverRedis, application: Application) -> list[str]:
    """Return the input topics of an application whose oldest records are deleted, for example by retention.

    Topics that are only compacted are left out, because they can begin later and still have the latest record of each
    key. With `compact,delete`, retention deletes the latest records, too.
    """
    topics = cluster.get_topics()
    deleting_names = {name for name, topic in topics.items() if topic.deleting or not topic.compacted}
    starts = await resolve_starts(cluster, application, Position("start"))
    return [name for name, offsets in starts.items() if max(offsets) > 0 and name in deleting_names]


def list_compacted_lookups(cluster: OverRedis, application: Application) -> list[str]:
    """Return the compacted topics from which the tables are made that the streams of an application look up."""
    operations = {operation.name: operation for part in application.parts for operation in part.operations}
    internal_topics = {topic for part in application.parts for topic in part.internal}
    sinks = {operation.topic: name for name, operation in operations.items() if operation.operation == "sink"}
    names = [operation.parents[1] for operation in operations.values() if operation.operation == "table_lookup"]
    source_topics = set()
    for name in names:  # the loop appends to the list, until it has all that leads to the tables
        operation = operations[name]
        senders = operation.parents
        if operation.operation == "source" and operation.topic in internal_topics:
            senders = [sinks[operation.topic]]
        elif operation.operation == "source":
            source_topics.add(operation.topic)
        names += [sender for sender in senders if sender not in names]
    return sorted(name for name, topic in cluster.get_topics().items() if name in source_topics and topic.compacted)


async def delete_application(cluster: OverRedis, name: str) -> None:
    """Delete a stream application without members: its state, and then its description."""
    application = await load_application(cluster.engine, name)
    await _delete_state(cluster, application, audited_as="delete stream application")
    await get_application_store(cluster.engine).delete(name)  # this comes last: an interrupted call can be repeated


async def _delete_state(cluster: OverRedis, application: Application, *, audited_as: str) -> None:
    """Delete the stores, the internal topics and the group of an application, and write one audit line.

    Raises NON_EMPTY_GROUP if it has members.
    """
    engine = cluster.engine
    name = application.id
    await cluster.load_report(catalog.GROUP_REQUIRE_EMPTY, name)
    await delete_state(engine.storage, engine.settings.key_prefix, name)
    internal_topics = {topic for subtopology in application.parts for topic in subtopology.internal}
    for topic in internal_topics & cluster.get_topics().keys():
        await cluster.delete_topic(topic)
    if await engine.groups.get(name) is not None:
        for result in await engine.groups.delete([name]):
            value_or_raise(result)
    await cluster.caller.audit_change(audited_as, application=name)
