"""Consumer groups and share groups: their current state, and how to move or delete their offsets.

A snapshot is one JSON value:

    {group, type, state, epoch, protocol, coordinator, lag, lag_s,
     partitions: [{topic, partition, committed, end, lag, lag_s, member, host, waiting, running, retrying, delayed}],
     members: [{member, client, host, instance, partitions, assigned: {topic: [partition]}, running}]}

`lag` counts the records from the committed offset, or the log start, to the high watermark; `lag_s` is the age of the
oldest of them (`redbroker/engine/groups/lag.py`).

The `committed` offset of a share group is the first record that is not finished. The fields `waiting` to `delayed`, and
`running` of a member, are None for other groups.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from redbroker.client.app.retries import retry_stems
from redbroker.engine.cluster.changes import places
from redbroker.engine.groups.group_types import owners_of
from redbroker.engine.groups.maintenance import require_empty
from redbroker.engine.groups.offsets import Commit
from redbroker.errors import ErrorCode, KafkaError, UsageError, did_you_mean, raised
from redbroker.machines.share_group import ShareGroup
from redbroker.operations.applications import applications_of
from redbroker.operations.lookups import everything, quoted, topic_named
from redbroker.operations.positions import Position, resolve
from redbroker.types import TopicPartition

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.cluster.topic import Topic
    from redbroker.engine.groups.lag import Lag
    from redbroker.machines.group import Group

Snapshot = dict[str, Any]
BACKLOG = ("waiting", "running", "retrying", "delayed")
"""The fields of `Backlog` in a snapshot."""


async def offsets_of(engine: Engine, name: str) -> Mapping[TopicPartition, int]:
    """Where a group continues in each partition that it has begun to read. Raises GROUP_ID_NOT_FOUND."""
    group = await engine.groups.get(name)
    if group is None:
        raise await not_found(engine, name)
    if not isinstance(group, ShareGroup):
        return {at: each.offset for at, each in (await engine.offsets.fetch(name)).items()}
    [found] = await engine.lags.read([name])
    lags = {at: raised(each) for at, each in raised(found).partitions.items()}
    return {at: lag.committed.offset for at, lag in lags.items() if lag.committed.offset >= 0}


async def not_found(engine: Engine, name: str, visible: Callable[[str], bool] = everything) -> KafkaError:
    """GROUP_ID_NOT_FOUND, with a similar `visible` name if there is one."""
    names = [each.name for each in await engine.groups.list() if visible(each.name)]
    meant = did_you_mean(name, names, "; `redbroker group list` shows all groups.")
    return KafkaError(ErrorCode.GROUP_ID_NOT_FOUND, f"there is no group {quoted(name)}{meant}")


async def snapshot(engine: Engine, name: str, visible: Callable[[str], bool] = everything) -> Snapshot:
    """The current state of a group. Raises GROUP_ID_NOT_FOUND, with a similar `visible` name if there is one."""
    [found] = await engine.lags.read([name])
    group, behind = raised(found)
    if group is None:
        raise await not_found(engine, name, visible)
    members = list(group.members.values())
    partitions = _partitions(behind, {key: _member(owner, members) for key, owner in owners_of(group).items()})
    protocol = getattr(group, "protocol", None) or getattr(group, "assignor", None)
    assigned = {each.id: _assigned(group, each, partitions) for each in members}
    backlogs = [lag.backlog for lag in map(raised, behind.values()) if lag.backlog]
    running = sum((Counter(each.members) for each in backlogs), Counter[str]())
    return {
        "group": name,
        "type": group.type,
        "state": group.state,
        "epoch": group.epoch,
        "protocol": protocol,
        "coordinator": _coordinator(engine, name),
        "lag": sum(row["lag"] for row in partitions),
        "lag_s": max((row["lag_s"] for row in partitions), default=0.0),
        "partitions": partitions,
        "members": [
            {
                "member": each.id,
                "client": each.client_id,
                "host": each.client_host,
                "instance": each.instance_id,
                "partitions": sum(map(len, assigned[each.id].values())),
                "assigned": assigned[each.id],
                "running": running[each.id] if isinstance(group, ShareGroup) else None,
            }
            for each in sorted(members, key=lambda each: str(each.id))
        ],
    }


def _coordinator(engine: Engine, name: str) -> str | None:
    """The worker that clients of the group connect to."""
    if not engine.workers.live():
        return None
    worker = engine.workers.coordinator(name)
    return f"{worker.host}:{worker.port}"


def _partitions(behind: Mapping[TopicPartition, Lag | KafkaError], held: Mapping[str, Any]) -> list[dict[str, Any]]:
    """A row for each partition that the group reads; `held` has the member of `topic:partition`."""
    rows = []
    for at, found in behind.items():
        lag, member = raised(found), held.get(f"{at.topic}:{at.partition}")
        rows.append(
            {
                "topic": at.topic, "partition": at.partition,
                "committed": lag.committed.offset if lag.committed.offset >= 0 else None,
                "end": lag.high_watermark, "lag": lag.records, "lag_s": round(lag.seconds, 1),
                "member": member.id if member else None, "client": member.client_id if member else None,
                "host": member.client_host if member else None,
                **{name: getattr(lag.backlog, name, None) for name in BACKLOG},
            }
        )  # fmt: skip
    return rows


def _assigned(group: Group, member: Any, rows: Iterable[Mapping[str, Any]]) -> dict[str, list[int]]:
    """The partitions of a member by topic. Those of a share group can have several members, so `rows` have none."""
    if isinstance(group, ShareGroup):
        names = {known.id: name for name, known in group.topics.items()}
        held = [(names[topic], number) for topic, number in member.assigned if topic in names]
    else:
        held = [(row["topic"], row["partition"]) for row in rows if row["member"] == member.id]
    found: dict[str, list[int]] = {}
    for topic, number in sorted(held):
        found.setdefault(topic, []).append(number)
    return found


def _member(owner: str, members: Iterable[Any]) -> Any:
    """The member whose id starts the owner's text (`member id epoch client host`); ids may contain spaces."""
    fitting = [each for each in members if owner.startswith(f"{each.id} ")]
    return max(fitting, key=lambda each: len(each.id), default=None)


# --- changes ------------------------------------------------------------------------------------------------------


async def require_no_streams(engine: Engine, name: str, instead: str) -> None:
    """Raise if a group belongs to a stream application: its offsets are stored with its state."""
    if await applications_of(engine).read(name) is not None:
        raise UsageError(f"{name} is a stream application, whose offsets belong to its state; fix: redbroker {instead}")


def retry_topics(engine: Engine, name: str, topics: Collection[str]) -> set[str]:
    """Return those of the topics in which the apps of a group retry records.

    If such a topic is read again, its records are handled again, in addition to those of the topic they came from.
    """
    stems = {stem for each in engine.topics.all() for stem in retry_stems(each, name)}
    return {each for each in topics if re.sub(r"\.retry-[0-9]+$", "", each) in stems - {each}}


async def selected(engine: Engine, name: str, words: Collection[str]) -> tuple[dict[str, list[int]], list[str]]:
    """Topic -> partitions to move, and the retry topics that are left out.

    `words` are `TOPIC` or `TOPIC:PARTITION`. Without them, these are the partitions with a committed offset whose topic
    exists. Retry topics are only included if they are named.
    """
    found: defaultdict[str, set[int]] = defaultdict(set)
    for word in words:
        topic_name, colon, index = word.rpartition(":")
        if colon and not index.isdecimal():
            raise UsageError(f"--topic takes TOPIC or TOPIC:PARTITION, not {word!r}")
        topic = topic_named(engine, topic_name or word)
        found[topic.name] |= {int(index)} if colon else set(range(topic.partitions))
    left_out: set[str] = set()
    if not words:
        committed = await offsets_of(engine, name)
        left_out = retry_topics(engine, name, {each for each, _ in committed})
        for each, partition in committed:
            if engine.topics.get(each) and each not in left_out:
                found[each].add(partition)
        if not found:
            raise UsageError(f"group {name} has no committed offsets; fix: name topics with --topic")
    return {each: sorted(found[each]) for each in sorted(found)}, sorted(left_out)


async def plan_seek(
    engine: Engine, name: str, position: Position, partitions: Mapping[str, Sequence[int]]
) -> list[dict[str, Any]]:
    """Return a row {topic, partition, from, to, change} for each of the partitions of a group. Changes nothing.

    `change` is the number of offsets that are skipped, or if it is negative, read again. `from` and `change` are None
    without a committed offset; a shift leaves such partitions out.

    Raises NON_EMPTY_GROUP if the group has members, because they would overwrite the new offsets.
    """
    await require_empty(engine.groups, engine.settings, name)
    committed = await offsets_of(engine, name) if await engine.groups.get(name) else {}
    rows: list[dict[str, Any]] = []
    for each, numbers in partitions.items():
        topic = engine.topics.all()[each]
        before = {at.partition: offset for at, offset in committed.items() if at.topic == each}
        wanted = [number for number in numbers if number in before or position.kind != "shift"]
        starts = await resolve(engine, topic, Position("start"), wanted)
        for number, offset in (await resolve(engine, topic, position, wanted, before)).items():
            old = before.get(number)
            change = None if old is None else offset - max(old, starts[number])
            rows.append({"topic": each, "partition": number, "from": old, "to": offset, "change": change})
    return rows


async def seek(engine: Engine, name: str, rows: Collection[Mapping[str, Any]]) -> None:
    """Commit the offsets of a plan: all of them, or none. Those of a share group are changed one after another.

    Raises `UsageError` if the plan no longer fits: another process has committed an offset, or retention has deleted
    the record. Raises NON_EMPTY_GROUP if the group has members. A repeated call changes nothing.
    """
    for topic in {row["topic"] for row in rows}:
        ends = {row["partition"]: row["to"] for row in rows if row["topic"] == topic}
        existing = topic_named(engine, topic)
        if unknown := set(ends).difference(range(existing.partitions)):
            raise UsageError(existing.partition_error(min(unknown)))
        bounds = await engine.log.bounds([(existing, number) for number in ends])
        for (number, offset), bound in zip(ends.items(), map(raised, bounds), strict=True):
            if not bound.log_start_offset <= offset <= bound.high_watermark:
                logs = f"has the offsets {bound.log_start_offset} to {bound.high_watermark}"
                raise UsageError(f"{topic}:{number} now {logs}, not {offset}. So nothing was moved; plan again.")
    moved = {TopicPartition(row["topic"], row["partition"]): row["to"] for row in rows}
    move = _seek_share if isinstance(await engine.groups.get(name), ShareGroup) else _seek_consumers
    async with engine.changes.recording("move offsets", group=name, offsets=places(moved)):
        await move(engine, name, rows)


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


async def _seek_share(engine: Engine, name: str, rows: Collection[Mapping[str, Any]]) -> None:
    before = await offsets_of(engine, name)
    offsets: dict[tuple[Topic, int], int] = {}
    for row in rows:
        if before.get(TopicPartition(row["topic"], row["partition"])) not in (row["from"], row["to"]):
            raise _moved_meanwhile(f"{row['topic']}:{row['partition']}")
        offsets[topic_named(engine, row["topic"]), row["partition"]] = row["to"]
    for result in await engine.share_offsets.move(name, offsets):
        raised(result)


def _moved_meanwhile(place: str) -> UsageError:
    return UsageError(
        f"Another process has committed an offset of {place} meanwhile. So nothing was moved; plan again."
    )


async def require_deletable(engine: Engine, name: str) -> int:
    """Return the number of committed offsets of a group. Raises if it does not exist, has members, or runs streams."""
    await require_no_streams(engine, name, f"streams delete {name}")
    await require_empty(engine.groups, engine.settings, name)
    return len(await offsets_of(engine, name))
