"""Consumer groups and share groups: their current state, and how to move or delete their offsets."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from redbroker.admin.cluster import is_port, report
from redbroker.admin.lookups import find_topic, quoted, topic_named
from redbroker.admin.positions import Position, resolve
from redbroker.admin.reports import everything
from redbroker.base.errors import ErrorCode, KafkaError, UsageError, did_you_mean, raised
from redbroker.base.retry_topics import retry_stems
from redbroker.base.types import TopicPartition
from redbroker.engine.audit.changes import places
from redbroker.engine.groups.offsets import Commit

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.reports.groups import Snapshot
    from redbroker.engine import Engine


async def offsets_of(cluster: Cluster, name: str) -> Mapping[TopicPartition, int]:
    """Where a group continues in each partition that it has begun to read. Raises GROUP_ID_NOT_FOUND."""
    if (found := await report(cluster, "group.offsets", name)) is None:
        raise await not_found(cluster, name)
    return _by_partition(found)


def _by_partition(found: Mapping[str, Any] | None) -> dict[TopicPartition, int]:
    return {TopicPartition(topic, number): offset for topic, number, offset in (found["offsets"] if found else ())}


async def not_found(cluster: Cluster, name: str, visible: Callable[[str], bool] = everything) -> KafkaError:
    """GROUP_ID_NOT_FOUND, with a similar `visible` name if there is one."""
    names = [each.name for each in await cluster.groups.list() if visible(each.name)]
    meant = did_you_mean(name, names, "; `redbroker group list` shows all groups.")
    return KafkaError(ErrorCode.GROUP_ID_NOT_FOUND, f"there is no group {quoted(name)}{meant}")


async def snapshot(cluster: Cluster, name: str, visible: Callable[[str], bool] = everything) -> Snapshot:
    """The current state of a group. Raises GROUP_ID_NOT_FOUND, with a similar `visible` name if there is one."""
    seen: Snapshot | None = await report(cluster, "group.snapshot", name)
    if seen is None:
        raise await not_found(cluster, name, visible)
    return seen


# --- changes ------------------------------------------------------------------------------------------------------


async def require_no_streams(cluster: Cluster, name: str, instead: str) -> None:
    """Raise if a group belongs to a stream application: its offsets are stored with its state."""
    if await report(cluster, "group.is_application", name):
        raise UsageError(f"{name} is a stream application, whose offsets belong to its state; fix: redbroker {instead}")


def retry_topics(cluster: Cluster, name: str, topics: Collection[str]) -> set[str]:
    """Return those of the topics in which the apps of a group retry records.

    If such a topic is read again, its records are handled again, in addition to those of the topic they came from.
    """
    stems = {stem for each in cluster.topics.all() for stem in retry_stems(each, name)}
    return {each for each in topics if re.sub(r"\.retry-[0-9]+$", "", each) in stems - {each}}


async def internal_topics(cluster: Cluster, name: str) -> list[str]:
    """Return the repartition topics and changelogs of a streams group that exist. They have its state."""
    found = await report(cluster, "group.offsets", name) or {}
    return [each for each in found.get("internal", ()) if cluster.topics.get(each)]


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
            if cluster.topics.get(each) and each not in skipped:
                found[each].add(partition)
        if not found:
            raise UsageError(f"group {name} has no committed offsets; fix: name topics with --topic")
    return {each: sorted(found[each]) for each in sorted(found)}, sorted(left_out)


async def plan_seek(
    cluster: Cluster, name: str, position: Position, partitions: Mapping[str, Sequence[int]]
) -> list[dict[str, Any]]:
    """Return a row {topic, partition, from, to, change} for each of the partitions of a group. Changes nothing.

    `change` is the number of offsets that are skipped, or if it is negative, read again. `from` and `change` are None
    without a committed offset; a shift leaves such partitions out.

    Raises NON_EMPTY_GROUP if the group has members, because they would overwrite the new offsets.
    """
    await report(cluster, "group.require_empty", name)
    committed = _by_partition(await report(cluster, "group.offsets", name))
    rows: list[dict[str, Any]] = []
    for each, numbers in partitions.items():
        topic = cluster.topics.all()[each]
        before = {at.partition: offset for at, offset in committed.items() if at.topic == each}
        wanted = [number for number in numbers if number in before or position.kind != "shift"]
        starts = await resolve(cluster, topic, Position("start"), wanted)
        for number, offset in (await resolve(cluster, topic, position, wanted, before)).items():
            old = before.get(number)
            change = None if old is None else offset - max(old, starts[number])
            rows.append({"topic": each, "partition": number, "from": old, "to": offset, "change": change})
    return rows


async def seek(cluster: Cluster, name: str, rows: Collection[Mapping[str, Any]]) -> None:
    """Commit the offsets of a plan: all of them, or none. Those of a share group are changed one after another.

    Raises `UsageError` if the plan no longer fits: another process has committed an offset, or retention has deleted
    the record. Raises NON_EMPTY_GROUP if the group has members. A repeated call changes nothing.
    """
    for topic in {row["topic"] for row in rows}:
        ends = {row["partition"]: row["to"] for row in rows if row["topic"] == topic}
        existing = topic_named(cluster, topic)
        if unknown := set(ends).difference(range(existing.partitions)):
            raise UsageError(existing.partition_error(min(unknown)))
        bounds = await cluster.log.bounds([(existing, number) for number in ends])
        for (number, offset), bound in zip(ends.items(), map(raised, bounds), strict=True):
            if not bound.log_start_offset <= offset <= bound.high_watermark:
                logs = f"has the offsets {bound.log_start_offset} to {bound.high_watermark}"
                raise UsageError(f"{topic}:{number} now {logs}, not {offset}. So nothing was moved; plan again.")
    moved = {TopicPartition(row["topic"], row["partition"]): row["to"] for row in rows}
    found = await report(cluster, "group.offsets", name)
    share, before = bool(found and found["share"]), _by_partition(found)
    for at, row in zip(moved, rows, strict=True) if share or is_port(cluster) else ():  # else a script compares them
        if before.get(at) not in (row["from"], row["to"]):
            raise _moved_meanwhile(str(at))
    if is_port(cluster):
        await cluster.groups.move(name, moved, share=share)
        return
    async with cluster.changes.recording("move offsets", group=name, offsets=places(moved)):
        if share:
            offsets = {(topic_named(cluster, at.topic), at.partition): offset for at, offset in moved.items()}
            for result in await cluster.share_offsets.move(name, offsets):
                raised(result)
        else:
            await _seek_consumers(cluster, name, rows)


async def _seek_consumers(engine: Engine, name: str, rows: Collection[Mapping[str, Any]]) -> None:
    entries = {field.decode(): (entry, found.offset) for field, entry, found in await engine.offsets.entries(name)}
    known = []
    for row in rows:
        place = f"{row['topic']}:{row['partition']}"
        entry, offset = entries.get(place, (b"", -1))
        if offset not in (-1 if row["from"] is None else row["from"], row["to"]):
            raise _moved_meanwhile(place)
        known.append(entry)
    commits = [Commit(row["topic"], row["partition"], row["to"]) for row in rows]
    if changed := await engine.offsets.move(name, commits, known):
        raise _moved_meanwhile(f"{changed.topic}:{changed.partition}")


def _moved_meanwhile(place: str) -> UsageError:
    return UsageError(
        f"Another process has committed an offset of {place} meanwhile. So nothing was moved; plan again."
    )


async def require_deletable(cluster: Cluster, name: str) -> int:
    """Return the number of committed offsets of a group. Raises if it does not exist, has members, or runs streams."""
    await require_no_streams(cluster, name, f"streams delete {name}")
    await report(cluster, "group.require_empty", name)
    return len(await offsets_of(cluster, name))


async def delete_groups(cluster: Cluster, names: Sequence[str]) -> None:
    """Delete groups with their offsets. Raises the first error, after it has deleted the others."""
    results = await cluster.groups.delete(names)
    if not is_port(cluster):
        for name, error in zip(names, results, strict=True):
            await cluster.changes.record("delete group", group=name, failure=error)
    for result in results:
        raised(result)
