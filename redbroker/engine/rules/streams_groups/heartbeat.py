"""The state machine of streams groups (KIP-1071). Members join, report and leave with heartbeats.

A heartbeat updates its member and the group, computes the target assignment if it is due, and moves the member towards
it. The machine creates no topics: its response names those that are missing.

The first member sets the topology. As in Kafka 4.4, it stays until the group is deleted, or becomes a classic group.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.rules.group import Expire, GroupContext, Refresh, Step, Tick, TypedEvent
from redbroker.engine.rules.members import check_deadlines, find_member, find_static_member
from redbroker.engine.rules.reconciliation import JOIN, LEAVE_STATIC, STABLE, UNCHANGED_TIMEOUT
from redbroker.engine.rules.streams_groups.assignor import Task, Tasks
from redbroker.engine.rules.streams_groups.group import (
    StreamsGroup,
    compute_target,
    configure_topology,
    list_task_partitions,
    remove_members,
)
from redbroker.engine.rules.streams_groups.internal_topics import Status
from redbroker.engine.rules.streams_groups.member import NO_TASKS, Client, Member, advance
from redbroker.engine.rules.streams_groups.topology import InternalTopic, Topology
from redbroker.engine.rules.subscriptions import resolve_subscriptions

if TYPE_CHECKING:
    from redbroker.settings.config import Settings


@dataclass(frozen=True, slots=True)
class StreamsHeartbeat(TypedEvent):
    """A heartbeat of a member. None and -1 mean unchanged. Returns `StreamsResponse`.

    `topology` is set if it joins. `owned`: the tasks that it runs now; it lists them by `subtopologies`, which may be
    without tasks. `shutdown` asks all members to stop.
    """

    group_type = "streams"

    member_id: str
    member_epoch: int
    instance_id: str | None = None
    rack_id: str | None = None
    rebalance_timeout_ms: int = UNCHANGED_TIMEOUT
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


class EndpointPartitions(NamedTuple):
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
    endpoints: list[EndpointPartitions] | None = None


Event = StreamsHeartbeat | Refresh | Expire | Tick


def step(group: Any, event: Event, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """Apply the deadlines that have passed, and then an event, to a streams group, or to None if there is none.

    A `KafkaError` becomes the response.
    """
    if group is not None:
        group = apply_deadlines(group, now_ms)
    try:
        match event:
            case StreamsHeartbeat(member_epoch=epoch, topology=Topology() as topology) if epoch == JOIN:
                joined_group, member = join(group, topology, event, settings, context)
                result = apply_heartbeat(joined_group, member, event, now_ms=now_ms, settings=settings, context=context)
                return result if group else adjust_first_heartbeat(result)
            case StreamsHeartbeat():
                members = group.members if group else {}
                is_leaving = event.member_epoch < 0
                if is_leaving and event.shutdown and members and not group.shutdown_by:
                    group = replace(group, shutdown_by=event.member_id)  # also if the group has removed the member
                member = find_member(members, event.member_id, event.instance_id)
                if is_leaving:
                    return leave(group, member, event)
                check_epoch(member, event)
                return apply_heartbeat(group, member, event, now_ms=now_ms, settings=settings, context=context)
            case Expire() if group is not None:
                return Step(remove_members(group, set(event.member_ids)))
    except KafkaError as error:
        return Step(group, error)
    return Step(group)


def apply_deadlines(group: StreamsGroup, now_ms: int) -> StreamsGroup:
    """Remove members that have not revoked their tasks in time, and compute the first target if its delay is over."""
    missed_ids, postponed_members = check_deadlines(group.members, now_ms)
    if postponed_members:
        group = replace(group, members={**group.members, **postponed_members})
    if missed_ids:
        group = remove_members(group, missed_ids)
    if group.delayed_until_ms is not None and now_ms >= group.delayed_until_ms:
        group = compute_target(group, now_ms)
    return group


# --- who sends the heartbeat -------------------------------------------------------------------------------------


def join(
    group: StreamsGroup | None, topology: Topology, event: StreamsHeartbeat, settings: Settings, context: GroupContext
) -> tuple[StreamsGroup, Member]:
    """Return the group, which is created if there is none, and the member that joins or joins again.

    A static member that has left temporarily may come back with another member id. Raises `KafkaError` if the group is
    full, the instance id is in use, or the member has another topology that is not an older one.
    """
    if group is None:
        topics, _ = resolve_subscriptions(topology.topics, search_keys=(), catalogue=context.catalogue)
        group = StreamsGroup(topology, configure_topology(topology, topics), topics)
    member = find_static_member(group.members, event.instance_id) or group.members.get(event.member_id)
    if member is None and len(group.members) >= settings.group_consumer_max_size:
        raise KafkaError(ErrorCode.GROUP_MAX_SIZE_REACHED, f"The group has {len(group.members)} members.")
    if member is not None and member.id != event.member_id:
        may_change_id = member.is_away and event.member_id not in group.members
        if not may_change_id:
            message = f"{event.instance_id!r} is still used by member {member.id}."
            raise KafkaError(ErrorCode.UNRELEASED_INSTANCE_ID, message)
    if topology.epoch >= group.topology.epoch and topology != group.topology:
        raise KafkaError(
            ErrorCode.INVALID_REQUEST,
            "The group has another topology, and cannot change it. Fix: start the new version with"
            " group.protocol=classic when the group is Empty, and change back when it is Empty again. This keeps the"
            " offsets. Or use another application.id.",
        )
    if member is None:
        return group, Member(event.member_id)
    if member.is_away:
        return replace_static(group, member, event.member_id)
    return group, member


def replace_static(group: StreamsGroup, old_member: Member, new_id: str) -> tuple[StreamsGroup, Member]:
    """Let a static member come back under `new_id`, with its tasks and its target. Returns the group and the member."""
    new_member = replace(old_member, id=new_id, epoch=0, previous_epoch=0, offsets={}, end_offsets={})
    members = {member.id: member for member in group.members.values() if member is not old_member}
    members[new_id] = new_member
    target = {new_id if member_id == old_member.id else member_id: tasks for member_id, tasks in group.target.items()}
    return replace(group, members=members, target=target), new_member


def adjust_first_heartbeat(result: Step) -> Step:
    """Reset `endpoints_epoch` and `shutdown_by`: as in Kafka, the heartbeat that creates a group changes neither."""
    group = replace(result.group, endpoints_epoch=0, shutdown_by=None)
    response = replace(result.response, endpoints_epoch=0)
    return replace(result, group=group, response=response)


def check_epoch(member: Member, event: StreamsHeartbeat) -> None:
    """Raise FENCED_MEMBER_EPOCH unless the member has its current epoch, or has only lost the last response."""
    if event.member_epoch == member.epoch:
        return
    lost_response = event.member_epoch == member.previous_epoch < member.epoch
    if lost_response and event.owned is not None:
        tasks_by_role = zip(event.owned, member.assigned, strict=True)
        if all(owned <= assigned for owned, assigned in tasks_by_role):
            return
    raise KafkaError(
        ErrorCode.FENCED_MEMBER_EPOCH,
        f"Member {member.id} has epoch {member.epoch}, not {event.member_epoch}."
        " It must revoke its tasks and join again.",
    )


def leave(group: StreamsGroup, member: Member, event: StreamsHeartbeat) -> Step:
    """Remove a member. A static one that leaves temporarily stays, with its tasks, until its session expires."""
    response = StreamsResponse(event.member_epoch)
    if event.member_epoch != LEAVE_STATIC:
        return Step(remove_members(group, {member.id}), response)
    # It will come back at epoch 0, so its tasks count as assigned since that epoch.
    since = dict.fromkeys(member.assigned.active, 0)
    absent_member = replace(member, epoch=LEAVE_STATIC, state=STABLE, revoking=NO_TASKS, revoke_by_ms=None, since=since)
    return Step(replace(group, members={**group.members, absent_member.id: absent_member}), response)


# --- what it changes ---------------------------------------------------------------------------------------------


def apply_heartbeat(
    old_group: StreamsGroup,
    old_member: Member,
    event: StreamsHeartbeat,
    *,
    now_ms: int,
    settings: Settings,
    context: GroupContext,
) -> Step:
    """Apply the heartbeat of a member that is in the group, or that joins it.

    This updates the member and the group, computes the target if it is due, and moves the member towards it.
    """
    member = update_member(old_member, event)
    group = update_group(old_group, member, now_ms, settings, context)
    check_tasks(group, member, event)

    assignment_due_ms = group.delayed_until_ms or (group.target_ms + settings.group_streams_assignment_interval_ms)
    is_first_without_delay = not group.target_ms and not group.delayed_until_ms
    if group.needs_assignment and (now_ms >= assignment_due_ms or is_first_without_delay):
        group = compute_target(group, now_ms)
    if not member.reconciled(group.target_epoch):
        others = [other for other in group.members.values() if other.id != member.id]
        target = group.target.get(member.id, NO_TASKS)
        member = advance(
            member, target, target_epoch=group.target_epoch, others=others, owned=event.owned, now_ms=now_ms
        )

    tasks_changed = member.assigned != old_member.assigned
    # A new `endpoints_epoch` makes the responses to all members list again which endpoint has which partitions.
    endpoints_epoch = group.endpoints_epoch
    if member.client.endpoint != old_member.client.endpoint or (tasks_changed and member.client.endpoint):
        endpoints_epoch += 1
    requested_shutdown_by = member.id if event.shutdown else None
    group = replace(
        group,
        members={**group.members, member.id: member},
        shutdown_by=group.shutdown_by or requested_shutdown_by,
        endpoints_epoch=endpoints_epoch,
    )

    response = build_response(group, member, event, tasks_changed, assignment_in_ms=max(0, assignment_due_ms - now_ms))
    if group == old_group:
        group = old_group  # the same object means that nothing needs to be stored
    # With the member's current epoch, `Groups.heartbeat` has renewed the session already.
    renews_session = event.member_epoch != old_member.epoch or event.member_epoch == JOIN
    touched = frozenset({member.id}) if renews_session else frozenset()
    return Step(group, response, touched=touched)


def update_member(member: Member, event: StreamsHeartbeat) -> Member:
    """Return the member with the fields that its heartbeat sets. The others keep their values."""
    old_client = member.client
    if event.rebalance_timeout_ms == UNCHANGED_TIMEOUT:
        rebalance_timeout_ms = old_client.rebalance_timeout_ms
    else:
        rebalance_timeout_ms = max(0, event.rebalance_timeout_ms)
    keeps_endpoint = event.member_epoch != JOIN and not event.endpoint
    client = Client(
        id=event.client_id,
        host=event.client_host,
        instance_id=event.instance_id or old_client.instance_id,
        rack_id=event.rack_id or old_client.rack_id,
        rebalance_timeout_ms=rebalance_timeout_ms,
        topology_epoch=old_client.topology_epoch if event.topology is None else event.topology.epoch,
        process_id=old_client.process_id if event.process_id is None else event.process_id,
        endpoint=old_client.endpoint if keeps_endpoint else event.endpoint,
        tags=old_client.tags if event.tags is None else event.tags,
    )
    return replace(
        member,
        client=client,
        offsets=member.offsets if event.offsets is None else event.offsets,
        end_offsets=member.end_offsets if event.end_offsets is None else event.end_offsets,
    )


def update_group(
    group: StreamsGroup, member: Member, now_ms: int, settings: Settings, context: GroupContext
) -> StreamsGroup:
    """Return the group with this member, and with the current topics and settings.

    Its epoch increases if one of them has changed in a way that needs a new assignment. The first member of an empty
    group begins the initial delay.
    """
    topics, _ = resolve_subscriptions(group.topology.topics, search_keys=(), catalogue=context.catalogue)
    standby_replicas = settings.group_streams_num_standby_replicas
    required_tags = settings.group_streams_rack_aware_assignment_tags
    old_member = group.members.get(member.id)
    member_changed = old_member is None or affects_assignment(old_member.client, member.client)
    topics_changed = topics != group.topics
    settings_changed = standby_replicas != group.standby_replicas or required_tags != group.required_tags
    delay_ms = 0 if group.members else settings.group_streams_initial_rebalance_delay_ms
    return replace(
        group,
        topics=topics,
        configured=configure_topology(group.topology, topics) if topics_changed else group.configured,
        members={**group.members, member.id: member},
        epoch=group.epoch + 1 if member_changed or topics_changed or settings_changed else group.epoch,
        delayed_until_ms=now_ms + delay_ms if delay_ms else group.delayed_until_ms,
        session_timeout_ms=settings.group_streams_session_timeout_ms,
        standby_replicas=standby_replicas,
        required_tags=required_tags,
    )


def affects_assignment(old: Client, new: Client) -> bool:
    """Return whether a change of what a member says about itself needs a new assignment.

    Any change does, unless the member is static: it can return at another host without one.
    """
    if new.instance_id is None:
        return old != new
    return (
        old.topology_epoch != new.topology_epoch
        or old.rack_id != new.rack_id
        or old.tags != new.tags
        or old.process_id != new.process_id
    )


def check_tasks(group: StreamsGroup, member: Member, event: StreamsHeartbeat) -> None:
    """Raise INVALID_REQUEST if a member reports a task that the topology does not have, unless it got the task.

    A topic may have been created again with fewer partitions. The member must then revoke the others, and not stop.
    """
    if event.owned is None or not group.configured.ready:
        return
    # A subtopology that is listed without tasks must exist, too: check its first task.
    first_tasks = {(subtopology, 0) for subtopology in event.subtopologies}
    reported = first_tasks.union(*event.owned)
    for subtopology, partition in reported.difference(*member.assigned, *member.revoking):
        task_count = group.configured.tasks.get(subtopology, 0)
        if not 0 <= partition < task_count:
            raise KafkaError(ErrorCode.INVALID_REQUEST, f"The topology has no task {subtopology[:100]}_{partition}.")


# --- what the response contains ----------------------------------------------------------------------------------


def build_response(
    group: StreamsGroup, member: Member, event: StreamsHeartbeat, tasks_changed: bool, assignment_in_ms: int
) -> StreamsResponse:
    """Return the response to a heartbeat that was applied, without the tasks and endpoints that the member knows.

    `assignment_in_ms` is the time until the next target may be computed. `wait_ms` in the response says after what time
    the member may get other tasks: 0 while it is on the way to its target, and None if no change is expected.
    """
    # A member that reports other tasks may have lost a response. Kafka does not send them again; see the API's module.
    knows_tasks = event.member_epoch != JOIN and not tasks_changed and event.owned in (None, member.assigned)
    knows_endpoints = event.endpoints_epoch == group.endpoints_epoch
    if not group.configured.ready or member.reconciled(group.epoch):
        wait_ms = None
    elif group.needs_assignment:
        wait_ms = assignment_in_ms
    else:
        wait_ms = 0
    return StreamsResponse(
        member_epoch=member.epoch,
        assigned=None if knows_tasks else member.assigned,
        statuses=dict(collect_statuses(group, member)),
        missing=group.configured.missing,
        wait_ms=wait_ms,
        endpoints_epoch=group.endpoints_epoch,
        endpoints=None if knows_endpoints else list_endpoints(group),
    )


def collect_statuses(group: StreamsGroup, member: Member) -> Iterator[tuple[Status, str]]:
    """Yield each status that the member must know of, with its message, in Kafka's order."""
    own_epoch = member.client.topology_epoch
    epoch = group.topology.epoch
    if own_epoch < epoch:
        yield Status.STALE_TOPOLOGY, f"The topology of the member has epoch {own_epoch}, that of the group {epoch}."
    if group.needs_assignment:
        config = "initial.rebalance.delay" if group.delayed_until_ms else "assignment.interval"
        yield Status.ASSIGNMENT_DELAYED, f"The assignment waits for streams.{config}.ms."
    if group.configured.problem:
        yield group.configured.problem
    if group.shutdown_by is not None:
        yield Status.SHUTDOWN_APPLICATION, f"Member {group.shutdown_by} has failed, and asks all members to stop."
    required_tags = [tag.strip() for tag in group.required_tags.split(",")]
    missing_tags = [tag for tag in required_tags if tag and tag not in member.client.tags]
    if missing_tags:
        tags = ", ".join(f"client.tag.{tag}" for tag in missing_tags)
        yield Status.MISSING_CLIENT_TAGS, f"The group requires tags that the member lacks. Fix: set {tags}."


def list_endpoints(group: StreamsGroup) -> list[EndpointPartitions]:
    """Return the endpoint of each member that has one, with the partitions of its active and standby tasks."""
    sources = group.collect_sources()
    endpoints = []
    for member in group.members.values():
        if member.client.endpoint:
            active = list_task_partitions(member.assigned.active, sources)
            standby = list_task_partitions(member.assigned.standby, sources)
            endpoints.append(EndpointPartitions(member.client.endpoint, active, standby))
    return endpoints
