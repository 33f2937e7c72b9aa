"""The state machine of streams groups (KIP-1071). Members join, report and leave with heartbeats.

A heartbeat updates its member and the group, computes the target assignment if it is due, and moves the member towards
it. The machine creates no topics: its response names those that are missing.

The first member sets the topology. As in Kafka 4.4, it stays until the group is deleted, or becomes a classic group.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.machines.group import Expire, GroupContext, Refresh, Step, Tick
from redbroker.machines.members import check_deadlines, find_member, static_member
from redbroker.machines.reconciliation import LEAVE_STATIC, STABLE
from redbroker.machines.streams.assignor import Task, Tasks
from redbroker.machines.streams.group import StreamsGroup, configured_with, new_target, partitions_of, remove_members
from redbroker.machines.streams.internal_topics import Status
from redbroker.machines.streams.member import NO_TASKS, Client, Member, advance
from redbroker.machines.streams.topology import InternalTopic, Topology
from redbroker.machines.subscriptions import resolve

if TYPE_CHECKING:
    from redbroker.settings.config import Settings


@dataclass(frozen=True, slots=True)
class StreamsHeartbeat:
    """A heartbeat of a member. None and -1 mean unchanged. Returns `StreamsResponse`.

    `topology` is set if it joins. `owned`: the tasks that it runs now; it lists them by `subtopologies`, which may be
    without tasks. `shutdown` asks all members to stop.
    """

    member_id: str
    member_epoch: int
    instance_id: str | None = None
    rack_id: str | None = None
    rebalance_timeout_ms: int = -1
    topology: Topology | None = None
    owned: Tasks | None = None
    subtopologies: frozenset[str] = frozenset()
    process_id: str | None = None
    endpoint: tuple[str, int] | None = None
    tags: Mapping[str, str] | None = None
    offsets: Mapping[Task, int] | None = None
    end_offsets: Mapping[Task, int] | None = None
    shutdown: bool = False
    endpoints_epoch: int = 0
    client_id: str = ""
    client_host: str = ""


class Served(NamedTuple):
    """The partitions, by topic, for which a member answers queries at its endpoint."""

    endpoint: tuple[str, int]
    active: Mapping[str, list[int]]
    standby: Mapping[str, list[int]]


@dataclass(frozen=True, slots=True)
class StreamsResponse:
    """The response to a heartbeat. `assigned` and `endpoints` are None if the member knows them.

    `missing` are the internal topics to create. `wait_ms`: after this time, the member may get other tasks.
    """

    member_epoch: int
    assigned: Tasks | None = None
    statuses: Mapping[Status, str] = field(default_factory=dict)
    missing: tuple[InternalTopic, ...] = ()
    wait_ms: int | None = None
    endpoints_epoch: int = 0
    endpoints: list[Served] | None = None


Event = StreamsHeartbeat | Refresh | Expire | Tick


def step(group: Any, event: Event, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """Apply an event to a streams group, or to None if there is none; also what is due by now."""
    if group is not None:
        group = apply_deadlines(group, now_ms)
    try:
        match event:
            case StreamsHeartbeat(member_epoch=0, topology=Topology() as topology):
                joined, member = join(group, topology, event, settings, context)
                result = heartbeat(joined, member, event, now_ms, settings, context)
                return result if group else as_first(result)
            case StreamsHeartbeat():
                if event.member_epoch < 0 and event.shutdown and group and group.members and not group.shutdown_by:
                    group = replace(group, shutdown_by=event.member_id)  # also if the group has removed the member
                member = find_member(group.members if group else {}, event.member_id, event.instance_id)
                if event.member_epoch < 0:
                    return leave(group, member, event)
                check_epoch(member, event)
                return heartbeat(group, member, event, now_ms, settings, context)
            case Expire() if group is not None:
                return Step(remove_members(group, set(event.member_ids)))
    except KafkaError as error:
        return Step(group, error)
    return Step(group)


def apply_deadlines(group: StreamsGroup, now_ms: int) -> StreamsGroup:
    """Remove members that have not revoked their tasks in time, and end the delay of the first assignment."""
    missed, unchecked = check_deadlines(group.members, now_ms)
    if unchecked:
        group = replace(group, members={**group.members, **unchecked})
    if missed:
        group = remove_members(group, missed)
    return group if group.delayed_until_ms is None or now_ms < group.delayed_until_ms else new_target(group, now_ms)


# --- who sends the heartbeat -------------------------------------------------------------------------------------


def join(
    group: StreamsGroup | None, topology: Topology, event: StreamsHeartbeat, settings: Settings, context: GroupContext
) -> tuple[StreamsGroup, Member]:
    """Return the group, and the member that joins or joins again. A static one may have another member id."""
    if group is None:
        topics, _ = resolve(topology.topics, (), context.catalogue)
        group = StreamsGroup(topology, configured_with(topology, topics), topics)
    member = static_member(group.members, event.instance_id) or group.members.get(event.member_id)
    if member is None and len(group.members) >= settings.group_consumer_max_size:
        raise KafkaError(ErrorCode.GROUP_MAX_SIZE_REACHED, f"The group has {len(group.members)} members.")
    if member is not None and member.id != event.member_id and (not member.away or event.member_id in group.members):
        message = f"{event.instance_id!r} is still used by member {member.id}."
        raise KafkaError(ErrorCode.UNRELEASED_INSTANCE_ID, message)
    if topology.epoch >= group.topology.epoch and topology != group.topology:
        raise KafkaError(
            ErrorCode.INVALID_REQUEST,
            "The group has another topology, and cannot change it. Fix: start the new version with"
            " group.protocol=classic when the group is Empty, and change back when it is Empty again. This keeps the"
            " offsets. Or use another application.id.",
        )
    if member is None or not member.away:
        return group, member or Member(event.member_id)
    back = replace(member, id=event.member_id, epoch=0, previous_epoch=0, offsets={}, end_offsets={})
    members = {each.id: each for each in group.members.values() if each is not member} | {back.id: back}
    target = {back.id if member_id == member.id else member_id: each for member_id, each in group.target.items()}
    return replace(group, members=members, target=target), back


def as_first(result: Step) -> Step:
    """As in Kafka, the first heartbeat of a group changes neither the epoch of its endpoints nor `shutdown_by`."""
    group, response = (replace(each, endpoints_epoch=0) for each in (result.group, result.response))
    return replace(result, group=replace(group, shutdown_by=None), response=response)


def check_epoch(member: Member, event: StreamsHeartbeat) -> None:
    """Raise FENCED_MEMBER_EPOCH unless the member has its current epoch, or has only lost the last response."""
    if event.member_epoch == member.epoch:
        return
    lost_response = event.member_epoch == member.previous_epoch < member.epoch
    if lost_response and event.owned is not None and all(map(frozenset.issubset, event.owned, member.assigned)):
        return
    raise KafkaError(
        ErrorCode.FENCED_MEMBER_EPOCH,
        f"Member {member.id} has epoch {member.epoch}, not {event.member_epoch}."
        " It must revoke its tasks and join again.",
    )


def leave(group: StreamsGroup, member: Member, event: StreamsHeartbeat) -> Step:
    """A member leaves. A static member that leaves temporarily keeps its tasks until its session expires."""
    response = StreamsResponse(event.member_epoch)
    if event.member_epoch != LEAVE_STATIC:
        return Step(remove_members(group, {member.id}), response)
    since = dict.fromkeys(member.assigned.active, 0)
    away = replace(member, epoch=LEAVE_STATIC, state=STABLE, revoking=NO_TASKS, revoke_by_ms=None, since=since)
    return Step(replace(group, members={**group.members, away.id: away}), response)


# --- what it changes ---------------------------------------------------------------------------------------------


def heartbeat(
    before: StreamsGroup, known: Member, event: StreamsHeartbeat, now_ms: int, settings: Settings, context: GroupContext
) -> Step:
    """Apply the heartbeat of a member that is in the group, or that joins it."""
    member = updated_member(known, event)
    group = updated_group(before, member, now_ms, settings, context)
    check_tasks(group, member, event)
    due_ms = group.delayed_until_ms or group.target_ms + settings.group_streams_assignment_interval_ms
    if group.epoch > group.target_epoch and (now_ms >= due_ms or not (group.target_ms or group.delayed_until_ms)):
        group = new_target(group, now_ms)
    if not member.reconciled(group.target_epoch):
        others = [each for each in group.members.values() if each.id != member.id]
        member = advance(member, group.target.get(member.id, NO_TASKS), group.target_epoch, others, event.owned, now_ms)
    moved = member.assigned != known.assigned
    endpoints_changed = member.client.endpoint != known.client.endpoint or (moved and bool(member.client.endpoint))
    group = replace(
        group,
        members={**group.members, member.id: member},
        shutdown_by=group.shutdown_by or (member.id if event.shutdown else None),
        endpoints_epoch=group.endpoints_epoch + endpoints_changed,
    )
    # A member that reports other tasks may have lost a response. Kafka does not send them again; see the API's module.
    informed = event.member_epoch != 0 and not moved and event.owned in (None, member.assigned)
    waits = group.configured.ready and not member.reconciled(group.epoch)
    response = StreamsResponse(
        member.epoch,
        None if informed else member.assigned,
        dict(statuses(group, member)),
        group.configured.missing,
        (max(0, due_ms - now_ms) if group.epoch > group.target_epoch else 0) if waits else None,
        group.endpoints_epoch,
        None if event.endpoints_epoch == group.endpoints_epoch else endpoints(group),
    )
    renewed = {member.id} if event.member_epoch != known.epoch or event.member_epoch == 0 else ()
    return Step(before if group == before else group, response, touched=frozenset(renewed))


def updated_member(member: Member, event: StreamsHeartbeat) -> Member:
    """The member with the fields of its heartbeat."""
    known = member.client
    client = Client(
        event.client_id,
        event.client_host,
        event.instance_id or known.instance_id,
        event.rack_id or known.rack_id,
        known.rebalance_timeout_ms if event.rebalance_timeout_ms == -1 else max(0, event.rebalance_timeout_ms),
        known.topology_epoch if event.topology is None else event.topology.epoch,
        known.process_id if event.process_id is None else event.process_id,
        event.endpoint if event.member_epoch == 0 else event.endpoint or known.endpoint,
        known.tags if event.tags is None else event.tags,
    )
    return replace(
        member,
        client=client,
        offsets=member.offsets if event.offsets is None else event.offsets,
        end_offsets=member.end_offsets if event.end_offsets is None else event.end_offsets,
    )


def updated_group(
    group: StreamsGroup, member: Member, now_ms: int, settings: Settings, context: GroupContext
) -> StreamsGroup:
    """The group with this member, and the current topics and configs. If one of them is new, its epoch increases."""
    topics, _ = resolve(group.topology.topics, (), context.catalogue)
    configs = settings.group_streams_num_standby_replicas, settings.group_streams_rack_aware_assignment_tags
    known = group.members.get(member.id)
    static = member.instance_id is not None
    changed = known is None or placement(known.client, static) != placement(member.client, static)
    changed = changed or topics != group.topics or configs != (group.standby_replicas, group.required_tags)
    delay_ms = 0 if group.members else settings.group_streams_initial_rebalance_delay_ms
    return replace(
        group,
        topics=topics,
        configured=group.configured if topics == group.topics else configured_with(group.topology, topics),
        members={**group.members, member.id: member},
        epoch=group.epoch + changed,
        delayed_until_ms=now_ms + delay_ms if delay_ms else group.delayed_until_ms,
        session_timeout_ms=settings.group_streams_session_timeout_ms,
        standby_replicas=configs[0],
        required_tags=configs[1],
    )


def placement(client: Client, static: bool) -> object:
    """What leads to a new assignment if it changes. A static member can return at another host without one."""
    return (client.topology_epoch, client.rack_id, client.tags, client.process_id) if static else client


def check_tasks(group: StreamsGroup, member: Member, event: StreamsHeartbeat) -> None:
    """Raise INVALID_REQUEST if a member reports a task that the topology does not have, unless it got the task.

    A topic may have been created again with fewer partitions. The member must then revoke the others, and not stop.
    """
    if event.owned is not None and group.configured.ready:
        reported = {(each, 0) for each in event.subtopologies}.union(*event.owned)
        for subtopology, number in reported.difference(*member.assigned, *member.revoking):
            if not 0 <= number < group.configured.tasks.get(subtopology, 0):
                message = f"The topology has no task {subtopology[:100]}_{number}."
                raise KafkaError(ErrorCode.INVALID_REQUEST, message)


# --- what the response contains ----------------------------------------------------------------------------------


def statuses(group: StreamsGroup, member: Member) -> Iterator[tuple[Status, str]]:
    """What a member must know about its group, in Kafka's order."""
    own_epoch = member.client.topology_epoch
    epoch = group.topology.epoch
    if own_epoch < epoch:
        yield Status.STALE_TOPOLOGY, f"The topology of the member has epoch {own_epoch}, that of the group {epoch}."
    if group.epoch > group.target_epoch:
        config = "initial.rebalance.delay" if group.delayed_until_ms else "assignment.interval"
        yield Status.ASSIGNMENT_DELAYED, f"The assignment waits for streams.{config}.ms."
    if group.configured.problem:
        yield group.configured.problem
    if group.shutdown_by is not None:
        yield Status.SHUTDOWN_APPLICATION, f"Member {group.shutdown_by} has failed, and asks all members to stop."
    required = filter(None, map(str.strip, group.required_tags.split(",")))
    if tags := ", ".join(f"client.tag.{tag}" for tag in required if tag not in member.client.tags):
        yield Status.MISSING_CLIENT_TAGS, f"The group requires tags that the member lacks. Fix: set {tags}."


def endpoints(group: StreamsGroup) -> list[Served]:
    """The partitions of each member that has an endpoint."""
    sources = group.sources()
    return [
        Served(each.client.endpoint, *(partitions_of(tasks, sources) for tasks in each.assigned[:2]))
        for each in group.members.values()
        if each.client.endpoint
    ]
