"""Consumer groups and share groups: their current state, and how to move or delete their offsets."""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, TypedDict

from redbroker.admin.cluster import MovedMeanwhileError, RefusedError
from redbroker.admin.group_positions import load_noted_positions, load_read_starts, store_positions
from redbroker.admin.lookups import find_topic, quote_name
from redbroker.admin.positions import Place, PlaceError, Position, resolve_exact_offsets, resolve_position
from redbroker.admin.reports import catalog
from redbroker.base.command_lines import continue_message, format_command
from redbroker.base.errors import ErrorCode, KafkaError, UsageError, suggest_similar_name
from redbroker.base.retry_topics import list_retry_stems
from redbroker.base.types import TopicPartition
from redbroker.engine.rules.group_position import GroupPosition
from redbroker.engine.rules.skipped_events import parse_ledger
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.reports.groups import GroupOffsets, GroupSnapshot

Move = TypedDict("Move", {"topic": str, "partition": int, "from": int | None, "to": int, "change": int | None})
"""How a plan moves the offset of one partition.

`change` is the number of offsets that are skipped, or if it is negative, read again. `from` and `change` are None
without a committed offset.
"""


async def load_offsets(cluster: Cluster, name: str) -> Mapping[TopicPartition, int]:
    """Return where a group continues in each partition that it has begun to read. Raises GROUP_ID_NOT_FOUND."""
    report = await cluster.load_report(catalog.GROUP_OFFSETS, name)
    if report is None:
        raise await build_not_found_error(cluster, name)
    return _index_by_partition(report)


def _index_by_partition(report: GroupOffsets | None) -> dict[TopicPartition, int]:
    """Return the offsets in a report by their partitions. A group that does not exist (None) has none."""
    if report is None:
        return {}
    return {TopicPartition(topic, partition): offset for topic, partition, offset in report["offsets"]}


def _is_share_group(report: GroupOffsets | None) -> bool:
    return report is not None and report["share"]


async def build_not_found_error(cluster: Cluster, name: str) -> KafkaError:
    """Return GROUP_ID_NOT_FOUND for a group. Its message suggests a similar name that the caller sees."""
    groups = await cluster.list_groups()
    visible_names = [group.name for group in groups if cluster.caller.sees_group(group.name)]
    suggestion = suggest_similar_name(name, visible_names, "; `redbroker group list` shows all groups.")
    return KafkaError(ErrorCode.GROUP_ID_NOT_FOUND, f"there is no group {quote_name(name)}{suggestion}")


async def load_snapshot(cluster: Cluster, name: str) -> GroupSnapshot:
    """Load the current state of a group. Raises GROUP_ID_NOT_FOUND, with a similar name if there is one."""
    report = await cluster.load_report(catalog.GROUP_SNAPSHOT, name)
    if report is None:
        raise await build_not_found_error(cluster, name)
    return report


# --- changes ------------------------------------------------------------------------------------------------------


async def require_no_streams(cluster: Cluster, name: str, fix_command: str) -> None:
    """Raise `RefusedError` if the group `name` belongs to a stream application.

    Such an application stores its offsets together with its state, so they must not be changed alone. The message
    recommends `fix_command` instead.
    """
    if await cluster.load_report(catalog.GROUP_IS_APPLICATION, name):
        raise RefusedError(f"{name} is a stream application, whose offsets belong to its state; fix: {fix_command}")


def select_retry_topics(cluster: Cluster, name: str, topics: Collection[str]) -> set[str]:
    """Return those of `topics` that are retry topics of the group `name`.

    A seek leaves them out by default: the group would otherwise handle a record twice, once from its original topic and
    once from the retry topic.
    """
    # A retry topic is called STEM.retry-N, and its stem is made of the original topic and the group.
    stems = {stem for topic in cluster.get_topics() for stem in list_retry_stems(topic, name)}
    retry_topics = set()
    for topic in topics:
        stem = re.sub(r"\.retry-[0-9]+$", "", topic)
        has_retry_suffix = stem != topic
        if has_retry_suffix and stem in stems:
            retry_topics.add(topic)
    return retry_topics


async def load_internal_topics(cluster: Cluster, name: str) -> list[str]:
    """Return the names of the existing repartition and changelog topics of a streams group. Other groups have none."""
    report = await cluster.load_report(catalog.GROUP_OFFSETS, name)
    if report is None:
        return []
    return [topic for topic in report["internal"] if cluster.get_topics().get(topic)]


async def select_partitions(
    cluster: Cluster, name: str, selectors: Collection[str]
) -> tuple[dict[str, list[int]], list[str]]:
    """Return the partitions whose offsets a seek of a group moves, by topic, and the retry topics that it leaves out.

    `selectors` are the values of `--topic`: `TOPIC` or `TOPIC:PARTITION`. Without any, the group's own partitions are
    selected. Raises `UsageError` if it has none.
    """
    if selectors:
        partitions = await _parse_selectors(cluster, selectors)
        retry_topics: set[str] = set()
    else:
        partitions, retry_topics = await _find_partitions_of_group(cluster, name)
        if not partitions:
            raise UsageError(f"group {name} has no committed offsets; fix: name a topic")
    sorted_partitions = {topic: sorted(partitions[topic]) for topic in sorted(partitions)}
    return sorted_partitions, sorted(retry_topics)


async def _parse_selectors(cluster: Cluster, selectors: Iterable[str]) -> dict[str, set[int]]:
    """Return topic -> partitions for strings such as `orders` (all its partitions) and `orders:3`."""
    partitions: defaultdict[str, set[int]] = defaultdict(set)
    for selector in selectors:
        topic_name, colon, partition = selector.rpartition(":")
        if colon and not partition.isdecimal():
            raise UsageError(f"--topic takes TOPIC or TOPIC:PARTITION, not {selector!r}")
        topic = await find_topic(cluster, topic_name or selector)
        if colon:
            partitions[topic.name].add(int(partition))
        else:
            partitions[topic.name].update(range(topic.partitions))
    return partitions


async def _find_partitions_of_group(cluster: Cluster, name: str) -> tuple[dict[str, set[int]], set[str]]:
    """Return the partitions in which a group has an offset, by topic, and separately the names of its retry topics.

    The partitions leave out deleted topics. They also leave out retry topics and the internal topics of a streams
    group: their records derive from other topics, so a seek in both would handle them twice. For a job queue, the
    partitions in which no job has run yet are added.
    """
    offsets = await load_offsets(cluster, name)
    # Records also wait in retry topics in which the group has no offset yet, such as a repair for a stopped group.
    retry_topics = select_retry_topics(cluster, name, cluster.get_topics())
    skipped_topics = retry_topics.union(await load_internal_topics(cluster, name))
    partitions: defaultdict[str, set[int]] = defaultdict(set)
    for topic, partition in offsets:
        if cluster.get_topics().get(topic) and topic not in skipped_topics:
            partitions[topic].add(partition)
    report = await cluster.load_report(catalog.GROUP_OFFSETS, name)
    is_queue = _is_share_group(report) and name in cluster.get_topics()
    if is_queue:
        group = await load_snapshot(cluster, name)
        for row in group["partitions"]:
            partitions[row["topic"]].add(row["partition"])
    return partitions, retry_topics


async def resolve_moves(
    cluster: Cluster, name: str, position: Position, partitions: Mapping[str, Sequence[int]]
) -> list[Move]:
    """Return how a group's offset in each of these partitions would move to a position. This changes nothing.

    A position of the kind "shift" is relative to the committed offset, so partitions without one are left out. Raises
    NON_EMPTY_GROUP if the group has members, because they would overwrite the new offsets.
    """
    await cluster.load_report(catalog.GROUP_REQUIRE_EMPTY, name)
    committed = _index_by_partition(await cluster.load_report(catalog.GROUP_OFFSETS, name))
    moves: list[Move] = []
    for topic_name, topic_partitions in partitions.items():
        topic = cluster.get_topics()[topic_name]
        old_offsets = {key.partition: offset for key, offset in committed.items() if key.topic == topic_name}
        if position.kind == "shift":
            topic_partitions = [partition for partition in topic_partitions if partition in old_offsets]
        log_starts = await resolve_position(cluster, topic, Position("start"), topic_partitions)
        new_offsets = await resolve_position(cluster, topic, position, topic_partitions, current=old_offsets)
        for partition, new_offset in new_offsets.items():
            old_offset = old_offsets.get(partition)
            change = None
            if old_offset is not None:
                # If retention has deleted the records at the old offset, the group would continue at the log start
                # anyway. So those records do not count as skipped.
                change = new_offset - max(old_offset, log_starts[partition])
            moves.append(
                {"topic": topic_name, "partition": partition, "from": old_offset, "to": new_offset, "change": change}
            )
    return moves


def get_target_offsets(plan: Iterable[Move]) -> dict[TopicPartition, int]:
    """Return the new offset of each partition in a plan."""
    return {TopicPartition(move["topic"], move["partition"]): move["to"] for move in plan}


async def apply_plan(cluster: Cluster, name: str, plan: Collection[Move], *, remove_delayed: bool = False) -> None:
    """Commit the offsets of a plan for a group: all of them, or none. A repeated call changes nothing.

    Raises `UsageError` if the plan no longer fits: another process has committed an offset, or retention has deleted
    the record. Set `remove_delayed` for a plan that moves to the end: then a queue also loses its delayed jobs.
    """
    new_offsets = get_target_offsets(plan)
    old_offsets = {TopicPartition(move["topic"], move["partition"]): move["from"] for move in plan}
    await _require_movable(cluster, name, new_offsets)
    try:
        await resolve_exact_offsets(cluster, new_offsets)  # only checks that the logs still have them
    except PlaceError as error:
        raise UsageError(continue_message(error.message, " So nothing was moved; plan again.")) from None
    report = await cluster.load_report(catalog.GROUP_OFFSETS, name)
    committed = _index_by_partition(report)
    for partition, new_offset in new_offsets.items():
        # The new offset is accepted, too, so that this call can be repeated.
        if committed.get(partition) not in (old_offsets[partition], new_offset):
            raise MovedMeanwhileError(partition)
    await _move(cluster, name, new_offsets, planned=old_offsets, report=report)
    await cluster.remove_delayed(new_offsets if remove_delayed else (), queue=name)


async def seek(
    cluster: Cluster, name: str, positions: Mapping[TopicPartition, Place], *, force: bool = False
) -> dict[TopicPartition, int]:
    """Commit offsets for a group without a plan, and return them. Raises NON_EMPTY_GROUP if the group has members.

    A queue also loses the delayed jobs of the partitions whose position is "end".
    """
    await _require_movable(cluster, name, positions, force=force)
    await cluster.load_report(catalog.GROUP_REQUIRE_EMPTY, name)
    offsets = await resolve_exact_offsets(cluster, positions)
    report = await cluster.load_report(catalog.GROUP_OFFSETS, name)
    await _move(cluster, name, offsets, planned={}, report=report)
    emptied = [partition for partition, position in positions.items() if position == "end"]
    await cluster.remove_delayed(emptied, queue=name)
    return offsets


async def _move(
    cluster: Cluster,
    name: str,
    offsets: Mapping[TopicPartition, int],
    planned: Mapping[TopicPartition, int | None],
    report: GroupOffsets | None,
) -> None:
    """Set the offsets of a group, and keep what its commits say about skipped events.

    The commit of a consumer group can also list finished records after its offset. A move forward keeps that list.
    After a move backward, or to the same offset, all later records run again.

    `planned` has the offsets that the group had when the move was planned, or is empty without a plan. `report` has its
    present offsets, and is None if it does not exist yet.
    """
    if report is None or _is_share_group(report):
        await cluster.move_offsets(name, offsets, planned=planned, share=_is_share_group(report))
        return
    positions = {partition: GroupPosition(offset) for partition, offset in offsets.items()}
    noted_positions = await load_noted_positions(cluster, name)
    old_offsets = {}
    for partition in offsets.keys() & noted_positions.keys():
        # If a plan is applied again, the group is at the new offset already, but has got there by a move forward.
        planned_offset = planned.get(partition)
        old_offsets[partition] = noted_positions[partition].offset if planned_offset is None else planned_offset
    for partition, read_start in (await load_read_starts(cluster, old_offsets)).items():
        if offsets[partition] > read_start:
            positions[partition] = noted_positions[partition].advance_to(offsets[partition])
    ledgers = await load_skipped_metadata(cluster, name, offsets)
    await store_positions(cluster, name, positions, planned=planned, ledgers=ledgers)


async def _require_movable(
    cluster: Cluster, name: str, partitions: Iterable[TopicPartition], *, force: bool = False
) -> None:
    """Raise unless the caller may read the group and these topics. Without `force`, refuse a stream application."""
    cluster.caller.require_change(Permission.READ_GROUP, name)
    if not force:
        await require_no_streams(cluster, name, format_command("streams reset", name, options=["--to", "start"]))
    for topic in {partition.topic for partition in partitions}:
        cluster.caller.require_change(Permission.READ_TOPIC, topic)


async def require_deletable(cluster: Cluster, name: str, *, force: bool = False) -> None:
    """Raise if the caller may not delete a group, or it has members. Without `force`, refuse a stream application."""
    await cluster.require_permission(Permission.DELETE_GROUP, name)
    if not force:
        await require_no_streams(cluster, name, format_command("streams delete", name))
    await cluster.load_report(catalog.GROUP_REQUIRE_EMPTY, name)


async def delete_groups(cluster: Cluster, names: Sequence[str], *, force: bool = False) -> None:
    """Delete groups with their offsets. All are checked first, so if one is refused, none is deleted.

    If the deletion itself fails for some groups, the others are deleted, and then the first error is raised.
    """
    for name in names:
        await require_deletable(cluster, name, force=force)
    errors = await cluster.delete_groups(names)
    for name, error in zip(names, errors, strict=True):
        if error is None:
            continue
        if error.code is ErrorCode.GROUP_ID_NOT_FOUND:
            raise await build_not_found_error(cluster, name)
        raise error


async def load_skipped_metadata(
    cluster: Cluster, group: str, new_offsets: Mapping[TopicPartition, int]
) -> dict[TopicPartition, str]:
    """Return by partition the metadata that lists the events which a group has skipped for lack of a handler.

    A seek or a rename commits it with `new_offsets`, so that these events can still be resent. Where an offset moves
    forward, each range of skipped events is closed: it must not grow over the records that the move passes.
    """
    rows = await cluster.load_report(catalog.GROUP_SKIPPED, group)
    metadata = {}
    for row in rows:
        partition = TopicPartition(row["topic"], row["partition"])
        ledger = parse_ledger(row["ledger"])
        if new_offsets.get(partition, 0) > row["committed"]:  # what a seek passes over must not be resent
            for skipped in ledger.ranges:
                skipped.is_closed = True
        metadata[partition] = ledger.encode()
    return metadata
