"""Reports about groups of all types. Those about one group are None if it does not exist.

A snapshot is one JSON value:

    {group, type, state, epoch, protocol, coordinator, lag, lag_s, problem,
     partitions: [{topic, partition, committed, end, lag, lag_s, member, host, waiting, running, retrying, delayed}],
     members: [{member, client, host, instance, partitions, assigned: {topic: [partition]}, standby, running}]}

`lag` counts the records from the committed offset, or the log start, to the high watermark; `lag_s` is the age of the
oldest of them (`redbroker/engine/groups/lag.py`).

The `committed` offset of a share group is the first record that is not finished. The fields `waiting` to `delayed`, and
`running` of a member, are None for other groups.

In a streams group, `assigned` has the partitions of a member's active tasks, and `standby` those of its standby tasks.
`problem` says why it gets no tasks. Both are empty for other groups, and workers before 0.6 do not send them.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, TypeGuard

from redbroker.admin.reports.applications import applications_of
from redbroker.base.errors import KafkaError, raised
from redbroker.engine.groups.group_types import owners_of
from redbroker.engine.groups.maintenance import require_empty
from redbroker.machines.later_group import LaterGroup
from redbroker.machines.share_group import ShareGroup
from redbroker.machines.subscriptions import resolve

if TYPE_CHECKING:
    from redbroker.admin.reports import Question
    from redbroker.base.types import TopicPartition
    from redbroker.engine import Engine
    from redbroker.engine.groups.lag import GroupLag, Lag
    from redbroker.engine.groups.offsets import Committed
    from redbroker.machines.group import Group
    from redbroker.machines.streams.group import StreamsGroup

Snapshot = dict[str, Any]
BACKLOG = ("waiting", "running", "retrying", "delayed")
"""The fields of `Backlog` in a snapshot."""


async def offsets(engine: Engine, asked: Question) -> dict[str, Any] | None:
    """{share, offsets: [[topic, partition, offset]]}: where a group continues in the partitions that it has begun.

    `internal` are the repartition topics and changelogs of a streams group. Workers before 0.6 do not send it.
    """
    group = await engine.groups.get(asked.name)
    if group is None:
        return None
    begun = await committed(engine, asked.name, group)
    visible = [[*at, each.offset] for at, each in begun.items() if asked.sees_topic(at.topic)]
    internal = sorted(filter(asked.sees_topic, group.topology.internal)) if _is_streams(group) else []
    return {"share": isinstance(group, ShareGroup), "offsets": visible, "internal": internal}


async def committed(engine: Engine, name: str, group: Group | None) -> Mapping[TopicPartition, Committed]:
    """Where a group continues in each partition that it has begun."""
    if not isinstance(group, ShareGroup):
        return await engine.offsets.fetch(name)
    [found] = await engine.lags.read([name])
    return {
        at: lag.committed
        for at, each in raised(found).partitions.items()
        if (lag := raised(each)).committed.offset >= 0
    }


async def empty(engine: Engine, asked: Question) -> None:
    """Raise NON_EMPTY_GROUP if a group has members."""
    await require_empty(engine.groups, engine.settings, asked.name)


async def is_application(engine: Engine, asked: Question) -> bool:
    """Whether the name is that of a stream application."""
    return await applications_of(engine).read(asked.name) is not None


async def snapshot(engine: Engine, asked: Question) -> Snapshot | None:
    """The current state of a group."""
    name = asked.name
    [found] = await engine.lags.read([name])
    group, behind = _visible(raised(found), asked)
    if group is None:
        return None
    members = list(group.members.values())
    partitions = _partitions(behind, {key: _member(owner, members) for key, owner in owners_of(group).items()})
    protocol = getattr(group, "protocol", None) or getattr(group, "assignor", None)
    assigned = {each.id: _assigned(group, each, partitions, asked) for each in members}
    backlogs = [lag.backlog for lag in map(raised, behind.values()) if lag.backlog]
    running = sum((Counter(each.members) for each in backlogs), Counter[str]())
    return {
        "group": name,
        "type": group.type,
        "state": group.state,
        "epoch": group.epoch,
        "protocol": protocol,
        "coordinator": _coordinator(engine, asked),
        "lag": sum(row["lag"] for row in partitions),
        "lag_s": max((row["lag_s"] for row in partitions), default=0.0),
        "problem": _problem(engine, group, asked),
        "partitions": partitions,
        "members": [
            {
                "member": each.id,
                "client": each.client_id,
                "host": each.client_host,
                "instance": each.instance_id,
                "partitions": sum(map(len, assigned[each.id].values())),
                "assigned": assigned[each.id],
                "standby": _standby(group, each, asked),
                "running": running[each.id] if isinstance(group, ShareGroup) else None,
            }
            for each in sorted(members, key=lambda each: str(each.id))
        ],
    }


def _coordinator(engine: Engine, asked: Question) -> str | None:
    """The worker that clients of the group connect to."""
    if not engine.workers.live():
        return None
    worker = engine.workers.coordinator(asked.name, asked.listener)
    return f"{worker.host}:{worker.port}"


def _partitions(behind: Mapping[TopicPartition, Lag | KafkaError], held: Mapping[str, Any]) -> list[dict[str, Any]]:
    """A row for each partition that the group reads; `held` has the member of `topic:partition`."""
    rows = []
    for at, found in behind.items():
        lag = raised(found)
        member = held.get(f"{at.topic}:{at.partition}")
        rows.append(
            {
                "topic": at.topic,
                "partition": at.partition,
                "committed": lag.committed.offset if lag.committed.offset >= 0 else None,
                "end": lag.high_watermark,
                "lag": lag.records,
                "lag_s": round(lag.seconds, 1),
                "member": member.id if member else None,
                "client": member.client_id if member else None,
                "host": member.client_host if member else None,
                **{name: getattr(lag.backlog, name, None) for name in BACKLOG},
            }
        )
    return rows


def _assigned(group: Group, member: Any, rows: Iterable[Mapping[str, Any]], asked: Question) -> dict[str, list[int]]:
    """The partitions of a member by topic. Those of a share group can have several members, so `rows` have none."""
    if isinstance(group, ShareGroup):
        names = {known.id: name for name, known in group.topics.items() if asked.sees_topic(name)}
        held = [(names[topic], number) for topic, number in member.assigned if topic in names]
    else:
        held = [(row["topic"], row["partition"]) for row in rows if row["member"] == member.id]
    found: dict[str, list[int]] = {}
    for topic, number in sorted(held):
        found.setdefault(topic, []).append(number)
    return found


def _is_streams(group: Group) -> TypeGuard[StreamsGroup]:
    """The modules of streams groups are only imported when one is read: each command would load them."""
    return group.type == "streams" and not isinstance(group, LaterGroup)


def _standby(group: Group, member: Any, asked: Question) -> dict[str, list[int]]:
    """The partitions of a member's standby tasks, by topic."""
    if not _is_streams(group) or not member.assigned.standby:
        return {}
    from redbroker.machines.streams.group import partitions_of

    held = partitions_of(member.assigned.standby, group.sources())
    return {topic: numbers for topic, numbers in held.items() if asked.sees_topic(topic)}


def _problem(engine: Engine, group: Group, asked: Question) -> str | None:
    """Why the members of a streams group get no tasks. The text can name any topic of the topology.

    Most problems stop the application. So for an empty group, it is what the next member would find.
    """
    if not _is_streams(group):
        return None
    from redbroker.machines.streams.group import configured_with
    from redbroker.machines.streams.internal_topics import Status

    problem = group.configured.problem
    if problem and not group.members:
        with contextlib.suppress(KafkaError):
            topics, _ = resolve(group.topology.topics, (), engine.topics.all())
            problem = configured_with(group.topology, topics).problem
    if problem is None or (not group.members and problem[0] is Status.MISSING_INTERNAL_TOPICS):
        return None
    if not all(map(asked.sees_topic, group.topology.names)):
        return "A topic is missing, or has the wrong number of partitions. You may not describe all of them."
    return problem[1]


def _member(owner: str, members: Iterable[Any]) -> Any:
    """The member whose id starts the owner's text (`member id epoch client host`); ids may contain spaces."""
    fitting = [each for each in members if owner.startswith(f"{each.id} ")]
    return max(fitting, key=lambda each: len(each.id), default=None)


def _visible(found: GroupLag, asked: Question) -> GroupLag:
    """The lag of the visible topics."""
    return found._replace(partitions={at: lag for at, lag in found.partitions.items() if asked.sees_topic(at.topic)})


# --- lag: rows {group, state, topic, lag, lag_s, error} -----------------------------------------------------------


async def lag(engine: Engine, asked: Question) -> list[dict[str, Any]] | None:
    """The rows of one group."""
    [found] = await engine.lags.read([asked.name])
    return _shown(_visible_rows(asked.name, raised(found), asked), asked) or None


async def all_lags(engine: Engine, asked: Question) -> list[dict[str, Any]]:
    """The rows of all visible groups. One that cannot be read has a row with the error."""
    states = {each.name: each.state for each in await engine.groups.list() if asked.sees_group(each.name)}
    rows: list[dict[str, Any]] = []
    for name, found in zip(states, await engine.lags.read([*states]), strict=True):
        if isinstance(found, KafkaError):
            rows.append(no_lag(name, states[name]) | {"lag": None, "lag_s": None, "error": str(found)})
        else:
            rows += _visible_rows(name, found, asked)
    return _shown(rows, asked)


def _visible_rows(name: str, found: GroupLag, asked: Question) -> list[dict[str, Any]]:
    """If all topics of a group are hidden, its lag is unknown, not 0."""
    seen = _visible(found, asked)
    unknown = {"lag": None, "lag_s": None, "error": "it reads only topics that you may not describe"}
    return [row | unknown if found.partitions and not seen.partitions else row for row in rows_of(name, seen)]


def _shown(rows: Iterable[dict[str, Any]], asked: Question) -> list[dict[str, Any]]:
    return [row | {"error": row["error"] and asked.shown(row["error"])} for row in rows]


def no_lag(name: str, state: str) -> dict[str, Any]:
    """The row of a group that reads no topic."""
    return {"group": name, "state": state, "topic": None, "lag": 0, "lag_s": 0.0, "error": None}


def rows_of(name: str, found: GroupLag) -> list[dict[str, Any]]:
    """One row per topic that the group reads; one row without a topic if it reads none. Empty without the group."""
    if found.group is None:
        return []
    empty = no_lag(name, found.group.state)
    rows: dict[str, dict[str, Any]] = {}
    for at, lag in found.partitions.items():
        row = rows.setdefault(at.topic, empty | {"topic": at.topic})
        if isinstance(lag, KafkaError):
            row |= {"lag": None, "lag_s": None, "error": str(lag)}
        elif row["error"] is None:
            row |= {"lag": row["lag"] + lag.records, "lag_s": max(row["lag_s"], round(lag.seconds, 1))}
    return list(rows.values()) or [empty]
