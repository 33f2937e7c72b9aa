"""Consumer groups and share groups: their current state, and how to move or delete their offsets."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypedDict

from redbroker.admin.cluster import MovedMeanwhileError, RefusedError
from redbroker.admin.lookups import find_topic, quoted
from redbroker.admin.positions import Place, PlaceError, Position, exact_offsets, resolve
from redbroker.base.errors import ErrorCode, KafkaError, UsageError, did_you_mean
from redbroker.base.retry_topics import retry_stems
from redbroker.base.types import TopicPartition
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.reports.groups import Snapshot

Move = TypedDict("Move", {"topic": str, "partition": int, "from": int | None, "to": int, "change": int | None})
"""A row of a plan. `change` is the number of offsets that are skipped, or if it is negative, read again. `from` and
`change` are None without a committed offset."""


async def offsets_of(cluster: Cluster, name: str) -> Mapping[TopicPartition, int]:
    """Where a group continues in each partition that it has begun to read. Raises GROUP_ID_NOT_FOUND."""
    if (found := await cluster.report("group.offsets", name)) is None:
        raise await not_found(cluster, name)
    return _by_partition(found)


def _by_partition(found: Mapping[str, Any] | None) -> dict[TopicPartition, int]:
    return {TopicPartition(topic, number): offset for topic, number, offset in (found["offsets"] if found else ())}


async def not_found(cluster: Cluster, name: str) -> KafkaError:
    """GROUP_ID_NOT_FOUND, with a similar name that the caller sees."""
    names = [each.name for each in await cluster.groups() if cluster.caller.sees_group(each.name)]
    meant = did_you_mean(name, names, "; `redbroker group list` shows all groups.")
    return KafkaError(ErrorCode.GROUP_ID_NOT_FOUND, f"there is no group {quoted(name)}{meant}")


async def snapshot(cluster: Cluster, name: str) -> Snapshot:
    """The current state of a group. Raises GROUP_ID_NOT_FOUND, with a similar name if there is one."""
    seen: Snapshot | None = await cluster.report("group.snapshot", name)
    if seen is None:
        raise await not_found(cluster, name)
    return seen


# --- changes ------------------------------------------------------------------------------------------------------


async def require_no_streams(cluster: Cluster, name: str, instead: str) -> None:
    """Raise `RefusedError` if a group belongs to a stream application: its offsets are stored with its state."""
    if await cluster.report("group.is_application", name):
        raise RefusedError(
            f"{name} is a stream application, whose offsets belong to its state; fix: redbroker {instead}"
        )


def retry_topics(cluster: Cluster, name: str, topics: Collection[str]) -> set[str]:
    """Return those of the topics in which the apps of a group retry records.

    If such a topic is read again, its records are handled again, in addition to those of the topic they came from.
    """
    stems = {stem for each in cluster.topics() for stem in retry_stems(each, name)}
    return {each for each in topics if re.sub(r"\.retry-[0-9]+$", "", each) in stems - {each}}


async def internal_topics(cluster: Cluster, name: str) -> list[str]:
    """Return the repartition topics and changelogs of a streams group that exist. They have its state."""
    found = await cluster.report("group.offsets", name) or {}
    return [each for each in found.get("internal", ()) if cluster.topics().get(each)]


async def selected(cluster: Cluster, name: str, words: Collection[str]) -> tuple[dict[str, list[int]], list[str]]:
    """Topic -> partitions to move, and the retry topics that are left out.

    `words` are `TOPIC` or `TOPIC:PARTITION`. Without them, these are the partitions with a committed offset whose topic
    exists. Retry topics are only included if they are named. So are the internal topics of a streams group, whose
    records would count twice.
    """
    found: defaultdict[str, set[int]] = defaultdict(set)
    for word in words:
        topic_name, colon, index = word.rpartition(":")
        if colon and not index.isdecimal():
            raise UsageError(f"--topic takes TOPIC or TOPIC:PARTITION, not {word!r}")
        topic = await find_topic(cluster, topic_name or word)
        found[topic.name] |= {int(index)} if colon else set(range(topic.partitions))
    left_out: set[str] = set()
    if not words:
        committed = await offsets_of(cluster, name)
        left_out = retry_topics(cluster, name, {each for each, _ in committed})
        skipped = left_out.union(await internal_topics(cluster, name))
        for each, partition in committed:
            if cluster.topics().get(each) and each not in skipped:
                found[each].add(partition)
        if (await cluster.report("group.offsets", name) or {}).get("share") and name in cluster.topics():
            for row in (await snapshot(cluster, name))["partitions"]:  # of a queue, also where no job has run yet
                found[row["topic"]].add(row["partition"])
        if not found:
            raise UsageError(f"group {name} has no committed offsets; fix: name topics with --topic")
    return {each: sorted(found[each]) for each in sorted(found)}, sorted(left_out)


async def plan_seek(
    cluster: Cluster, name: str, position: Position, partitions: Mapping[str, Sequence[int]]
) -> list[Move]:
    """Return a row for each of the partitions of a group; for a shift, only with a committed offset. Changes nothing.

    Raises NON_EMPTY_GROUP if the group has members, because they would overwrite the new offsets.
    """
    await cluster.report("group.require_empty", name)
    committed = _by_partition(await cluster.report("group.offsets", name))
    rows: list[Move] = []
    for each, numbers in partitions.items():
        topic = cluster.topics()[each]
        before = {at.partition: offset for at, offset in committed.items() if at.topic == each}
        wanted = [number for number in numbers if number in before or position.kind != "shift"]
        starts = await resolve(cluster, topic, Position("start"), wanted)
        for number, offset in (await resolve(cluster, topic, position, wanted, before)).items():
            old = before.get(number)
            change = None if old is None else offset - max(old, starts[number])
            rows.append({"topic": each, "partition": number, "from": old, "to": offset, "change": change})
    return rows


def targets_of(plan: Iterable[Move]) -> dict[TopicPartition, int]:
    """The new offsets of a plan."""
    return {TopicPartition(row["topic"], row["partition"]): row["to"] for row in plan}


async def carry_out(cluster: Cluster, name: str, plan: Collection[Move], *, empties: bool = False) -> None:
    """Commit the offsets of a plan: all of them, or none. A repeated call changes nothing.

    Raises `UsageError` if the plan no longer fits: another process has committed an offset, or retention has deleted
    the record. `empties`: the plan is for "end", so a queue also loses its delayed jobs.
    """
    offsets = targets_of(plan)
    planned = {TopicPartition(row["topic"], row["partition"]): row["from"] for row in plan}
    await _require_movable(cluster, name, offsets)
    try:
        await exact_offsets(cluster, offsets)
    except PlaceError as error:
        raise UsageError(f"{error.message} So nothing was moved; plan again.") from None
    found = await cluster.report("group.offsets", name)
    committed = _by_partition(found)
    for at, to in offsets.items():
        if committed.get(at) not in (planned[at], to):
            raise MovedMeanwhileError(at)
    await cluster.move_offsets(name, offsets, planned, share=bool(found and found["share"]))
    await cluster.remove_delayed(offsets if empties else (), name)


async def seek(
    cluster: Cluster, name: str, places: Mapping[TopicPartition, Place], *, force: bool = False
) -> dict[TopicPartition, int]:
    """Commit offsets without a plan, and return them. Raises NON_EMPTY_GROUP if the group has members."""
    await _require_movable(cluster, name, places, force=force)
    await cluster.report("group.require_empty", name)
    offsets = await exact_offsets(cluster, places)
    found = await cluster.report("group.offsets", name)
    await cluster.move_offsets(name, offsets, {}, share=bool(found and found["share"]))
    await cluster.remove_delayed([at for at, place in places.items() if place == "end"], name)
    return offsets


async def _require_movable(
    cluster: Cluster, name: str, partitions: Iterable[TopicPartition], *, force: bool = False
) -> None:
    cluster.caller.require_change(Permission.READ_GROUP, name)
    if not force:
        await require_no_streams(cluster, name, f"streams reset {name} --to start")
    for topic in {at.topic for at in partitions}:
        cluster.caller.require_change(Permission.READ_TOPIC, topic)


async def require_deletable(cluster: Cluster, name: str, *, force: bool = False) -> None:
    """Raise if a group has members, or belongs to a stream application."""
    cluster.caller.require_change(Permission.DELETE_GROUP, name)
    if not force:
        await require_no_streams(cluster, name, f"streams delete {name}")
    await cluster.report("group.require_empty", name)


async def delete_groups(cluster: Cluster, names: Sequence[str], *, force: bool = False) -> None:
    """Delete groups with their offsets. If all are deletable, the first error is raised after the others are gone."""
    for name in names:
        await require_deletable(cluster, name, force=force)
    for name, error in zip(names, await cluster.delete_groups(names), strict=True):
        if error is not None:
            raise await not_found(cluster, name) if error.code is ErrorCode.GROUP_ID_NOT_FOUND else error
