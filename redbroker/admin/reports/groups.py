"""Reports about one group of any type: its offsets, and a snapshot of its partitions and members."""

import contextlib
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final, NotRequired, TypedDict, TypeGuard

from redbroker.admin.applications import is_application_name
from redbroker.admin.reports.dead_letters import DeadLetterRow
from redbroker.admin.reports.lag import drop_hidden_topics
from redbroker.admin.reports.last_services import find_last_services
from redbroker.admin.reports.outages import OutageRow, load_outage_rows
from redbroker.admin.reports.skipped import SkippedRow, count_skipped
from redbroker.admin.reports.waiting_keys import WaitingKeyRow, build_key_rows, count_keys, load_reports
from redbroker.base.errors import KafkaError, value_or_raise
from redbroker.engine.groups.group_types import find_partition_owners
from redbroker.engine.groups.lag_types import NotDue
from redbroker.engine.groups.maintenance import require_empty
from redbroker.engine.rules.later_group import LaterGroup
from redbroker.engine.rules.reconciliation import get_label
from redbroker.engine.rules.share_group import ShareGroup
from redbroker.engine.rules.subscriptions import resolve_subscriptions

if TYPE_CHECKING:
    from redbroker.admin.reports import ReportRequest
    from redbroker.base.types import TopicPartition
    from redbroker.engine import Engine
    from redbroker.engine.groups.lag import Lag
    from redbroker.engine.groups.offsets import Committed
    from redbroker.engine.rules.group import Group
    from redbroker.engine.rules.streams_groups.group import StreamsGroup

BACKLOG_KEYS: Final = ("waiting", "running", "retrying", "delayed")
"""The keys of a `GroupPartitionRow` that count the unfinished records of a share group."""


class GroupOffsets(TypedDict):
    """Where a group continues in the partitions that it has begun to read."""

    share: bool
    """Whether it is a share group."""
    offsets: list[tuple[str, int, int]]
    """The topic, the partition and the offset. In a response of a worker, each is a list."""
    internal: list[str]
    """The repartition topics and changelogs of a streams group."""
    services: NotRequired[dict[str, str]]
    """By topic, the service that has last read it with this group."""


class GroupPartitionRow(TypedDict):
    """A partition that a group reads."""

    topic: str
    partition: int
    committed: int | None
    """None before the first commit. In a share group, it is the first record that is not finished."""
    end: int
    """The high watermark."""
    lag: int
    """The number of records from the committed offset, or the log start, to the high watermark."""
    lag_s: float
    """The age of the oldest of these records (`redbroker/engine/groups/lag.py`)."""
    # As in a `LagRow`:
    due: int
    due_s: float
    not_due: NotDue | None
    done: int
    # The member that owns the partition, if any:
    member: str | None
    client: str | None
    host: str | None
    # The unfinished records by their state. They are None unless it is a share group:
    waiting: int | None
    running: int | None
    retrying: int | None
    delayed: int | None


class MemberRow(TypedDict):
    """A member of a group."""

    member: str
    client: str
    host: str
    instance: str | None
    partitions: int
    """The number of partitions in `assigned`."""
    assigned: dict[str, list[int]]
    """Its partitions by topic. In a streams group, these are the partitions of its active tasks."""
    standby: dict[str, list[int]]
    """The partitions of its standby tasks; empty unless it is a streams group."""
    running: int | None
    """The number of records that it has locked; None unless it is a share group."""
    # From its label, or None if it has none:
    service: str | None
    process: str | None
    """`host:pid`, as the member reports them."""
    handler: str | None
    """The names of its functions, or `streams`."""


class GroupSnapshot(TypedDict):
    """The current state of a group. `lag` and `lag_s` are the sum and the maximum over its partitions."""

    group: str
    type: str
    state: str
    epoch: int
    protocol: str | None
    coordinator: str | None
    lag: int
    lag_s: float
    problem: str | None
    """Why a streams group gets no tasks; None for other groups."""
    skipped: list[SkippedRow]
    """The events for whose types the group had no handler."""
    outages: list[OutageRow]
    """What its members wait for now."""
    waiting_keys: list[WaitingKeyRow]
    """The oldest ones of each cause."""
    waiting_key_count: int
    open_dead_letters: NotRequired[list[DeadLetterRow] | None]
    """Only `redbroker group describe` adds it, because that reads other topics. None if they cannot be read."""
    partitions: list[GroupPartitionRow]
    members: list[MemberRow]


async def load_offsets(engine: Engine, request: ReportRequest) -> GroupOffsets | None:
    """Return a group's offsets in the topics that the reader may see, or None if the group does not exist."""
    group = await engine.groups.get(request.name)
    if group is None:
        return None
    commits = await load_committed_offsets(engine, request.name, group)
    offsets = [
        (topic, partition, commit.offset) for (topic, partition), commit in commits.items() if request.sees_topic(topic)
    ]
    internal_topics = []
    if _is_streams_group(group):
        internal_topics = sorted(filter(request.sees_topic, group.topology.internal_topics))
    services = {topic: service for topic, service in find_last_services(group).items() if request.sees_topic(topic)}
    is_share_group = isinstance(group, ShareGroup)
    return {"share": is_share_group, "offsets": offsets, "internal": internal_topics, "services": services}


async def load_committed_offsets(engine: Engine, name: str, group: Group | None) -> Mapping[TopicPartition, Committed]:
    """Load where a group continues in each partition that it has begun to read.

    A share group commits no offsets, so its offset is that of the first record that is not finished.
    """
    if not isinstance(group, ShareGroup):
        return await engine.offsets.fetch(name)
    [group_lag] = await engine.lags.read([name])
    commits = {}
    for partition, lag in value_or_raise(group_lag).partitions.items():
        commit = value_or_raise(lag).committed
        if commit.offset >= 0:  # it is negative if the group has not begun to read the partition
            commits[partition] = commit
    return commits


async def require_no_members(engine: Engine, request: ReportRequest) -> None:
    """Raise NON_EMPTY_GROUP if the requested group has members."""
    await require_empty(engine.groups, engine.settings, request.name)


async def is_application(engine: Engine, request: ReportRequest) -> bool:
    """Return whether a stream application has the requested name."""
    return await is_application_name(engine, request.name)


async def load_snapshot(engine: Engine, request: ReportRequest) -> GroupSnapshot | None:
    """Return the current state of a group, without the topics that the reader may not see. None if it does not exist.

    Raises `KafkaError` if the group or one of these partitions cannot be read.
    """
    [group_lag] = await engine.lags.read([request.name])
    group_lag = value_or_raise(group_lag)
    group, lags_or_errors = drop_hidden_topics(group_lag, request)
    if group is None:
        return None
    lags = {partition: value_or_raise(lag) for partition, lag in lags_or_errors.items()}
    partition_rows = _build_partition_rows(group, lags)
    member_rows = _build_member_rows(group, lags.values(), partition_rows, request)
    key_reports = await load_reports(engine, request.name, group_lag)
    key_rows = build_key_rows(request.name, key_reports, request)
    return {
        "group": request.name,
        "type": group.type,
        "state": group.state,
        "epoch": group.epoch,
        # A classic group has a `protocol`. The newer types of groups can have an `assignor` instead.
        "protocol": getattr(group, "protocol", None) or getattr(group, "assignor", None),
        "coordinator": _find_coordinator(engine, request),
        "lag": sum(row["lag"] for row in partition_rows),
        "lag_s": max((row["lag_s"] for row in partition_rows), default=0.0),
        "problem": _describe_streams_problem(engine, group, request),
        "skipped": [] if isinstance(group, ShareGroup) else await count_skipped(engine, request),
        "outages": await load_outage_rows(engine, request.name, group),
        "waiting_keys": key_rows,
        "waiting_key_count": count_keys(key_reports, key_rows),
        "partitions": partition_rows,
        "members": member_rows,
    }


def _find_coordinator(engine: Engine, request: ReportRequest) -> str | None:
    """Return the address of the worker that clients of the group connect to, or None if no worker runs."""
    if not engine.workers.live():
        return None
    worker = engine.workers.coordinator(request.name, request.listener)
    return f"{worker.host}:{worker.port}"


def _build_partition_rows(group: Group, lags: Mapping[TopicPartition, Lag]) -> list[GroupPartitionRow]:
    """Return a row for each partition in `lags`, with the member of the group that owns it."""
    members = list(group.members.values())
    owners = {key: _find_member(owner, members) for key, owner in find_partition_owners(group).items()}
    rows: list[GroupPartitionRow] = []
    for (topic, partition), lag in lags.items():
        member = owners.get(f"{topic}:{partition}")
        backlog = lag.backlog
        rows.append(
            {
                "topic": topic,
                "partition": partition,
                "committed": lag.committed.offset if lag.committed.offset >= 0 else None,
                "end": lag.high_watermark,
                "lag": lag.records,
                "lag_s": round(lag.seconds, 1),
                "due": lag.due,
                "due_s": round(lag.due_s, 1),
                "not_due": lag.not_due,
                "done": lag.done,
                "member": member.id if member else None,
                "client": member.client_id if member else None,
                "host": member.client_host if member else None,
                "waiting": backlog.waiting if backlog else None,
                "running": backlog.running if backlog else None,
                "retrying": backlog.retrying if backlog else None,
                "delayed": backlog.delayed if backlog else None,
            }
        )
    return rows


def _find_member(owner: str, members: Iterable[Any]) -> Any:
    """Return the member that `owner` names, or None. `owner` has the form `<member id> <epoch> <client> <host>`.

    Member ids may contain spaces, so `owner` cannot be split. Instead, take the member with the longest id that `owner`
    begins with.
    """
    candidates = [member for member in members if owner.startswith(f"{member.id} ")]
    return max(candidates, key=lambda member: len(member.id), default=None)


def _build_member_rows(
    group: Group, lags: Iterable[Lag], partition_rows: list[GroupPartitionRow], request: ReportRequest
) -> list[MemberRow]:
    """Return a row for each member of a group, sorted by member id."""
    locked_by_member = Counter[str]()
    for lag in lags:
        if lag.backlog:
            locked_by_member += Counter(lag.backlog.members)
    members: list[Any] = sorted(group.members.values(), key=lambda member: str(member.id))
    rows: list[MemberRow] = []
    for member in members:
        assigned = _list_assigned_partitions(group, member, partition_rows, request)
        label = get_label(member)
        rows.append(
            {
                "member": member.id,
                "client": member.client_id,
                "host": member.client_host,
                "instance": member.instance_id,
                "partitions": sum(len(partitions) for partitions in assigned.values()),
                "assigned": assigned,
                "standby": _list_standby_partitions(group, member, request),
                "running": locked_by_member[member.id] if isinstance(group, ShareGroup) else None,
                "service": label.service if label else None,
                "process": label.process if label else None,
                "handler": label.handler if label else None,
            }
        )
    return rows


def _list_assigned_partitions(
    group: Group, member: Any, partition_rows: Iterable[GroupPartitionRow], request: ReportRequest
) -> dict[str, list[int]]:
    """Return the partitions of a member by topic, as far as the reader may see them."""
    if isinstance(group, ShareGroup):  # members share partitions there, so `partition_rows` name no member
        names_by_id = {topic.id: name for name, topic in group.topics.items() if request.sees_topic(name)}
        assigned = [
            (names_by_id[topic_id], partition) for topic_id, partition in member.assigned if topic_id in names_by_id
        ]
    else:
        assigned = [(row["topic"], row["partition"]) for row in partition_rows if row["member"] == member.id]
    partitions_by_topic: dict[str, list[int]] = {}
    for topic, partition in sorted(assigned):
        partitions_by_topic.setdefault(topic, []).append(partition)
    return partitions_by_topic


def _is_streams_group(group: Group) -> TypeGuard[StreamsGroup]:
    """Return whether this is a streams group, and not a `LaterGroup`, which a newer release has stored.

    It does not use `isinstance(group, StreamsGroup)`, because every command would then have to import that class.
    """
    return group.type == "streams" and not isinstance(group, LaterGroup)


def _list_standby_partitions(group: Group, member: Any, request: ReportRequest) -> dict[str, list[int]]:
    """Return the visible partitions of a member's standby tasks by topic. Only streams groups have such tasks."""
    if not _is_streams_group(group) or not member.assigned.standby:
        return {}
    from redbroker.engine.rules.streams_groups.group import list_task_partitions

    partitions_by_topic = list_task_partitions(member.assigned.standby, group.collect_sources())
    return {topic: partitions for topic, partitions in partitions_by_topic.items() if request.sees_topic(topic)}


def _describe_streams_problem(engine: Engine, group: Group, request: ReportRequest) -> str | None:
    """Return why the members of a streams group get no tasks. None if there is no problem, and for other groups.

    Most problems make the application stop, so its group is often empty. For an empty group, this returns the problem
    that the next member would have with the topics as they are now.
    """
    if not _is_streams_group(group):
        return None
    from redbroker.engine.rules.streams_groups.group import configure_topology
    from redbroker.engine.rules.streams_groups.internal_topics import Status

    problem = group.configured.problem
    if problem and not group.members:  # the topics may have changed since the last member left
        with contextlib.suppress(KafkaError):
            topics, _ = resolve_subscriptions(group.topology.topics, search_keys=(), catalogue=engine.topics.all())
            problem = configure_topology(group.topology, topics).problem
    if problem is None:
        return None
    status, message = problem
    if not group.members and status is Status.MISSING_INTERNAL_TOPICS:
        return None  # they are created when the next member joins
    sees_all_topics = all(map(request.sees_topic, group.topology.all_topic_names))
    if not sees_all_topics:  # the message can name any topic of the topology
        return "A topic is missing, or has the wrong number of partitions. You may not describe all of them."
    return message
