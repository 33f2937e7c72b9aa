"""Members of the classic protocol in a consumer group (KIP-848).

There is no leader, because the server assigns. JoinGroup returns at once, and the generation is the member epoch. After
a new assignment, REBALANCE_IN_PROGRESS makes the member join again. Cooperative members continue to read meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.machines import consumer_group
from redbroker.machines.assigned_group import remove_members
from redbroker.machines.classic_group import (
    Heartbeat,
    JoinGroup,
    JoinGroupResponse,
    LeaveGroup,
    LeaveGroupResponse,
    SyncGroup,
    SyncGroupResponse,
    rebalance_timeout,
    weight,
)
from redbroker.machines.consumer_group import ConsumerGroup, assign_if_due, reconcile
from redbroker.machines.group import CONSUMER_PROTOCOL, GroupContext, Step
from redbroker.machines.members import find_member
from redbroker.machines.reconciliation import UNREVOKED, ClassicClient, Member
from redbroker.machines.subscriptions import with_ids

if TYPE_CHECKING:
    from redbroker.settings.config import Settings


def step(group: ConsumerGroup, event: Any, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """Apply an event of the classic protocol to a consumer group; also what is due by now."""
    group = consumer_group.apply_deadlines(group, now_ms)
    try:
        result = HANDLERS[type(event)](group, event, now_ms, settings, context)
    except KafkaError as error:
        result = Step(group, error)
    return assign_if_due(result, now_ms)


def join(group: ConsumerGroup, event: JoinGroup, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """JoinGroup: the response comes at once. The generation is the member epoch, and there is no leader."""
    subscription = check_join(group, event, settings, context)
    static = group.static(event.instance_id)
    if not event.member_id and event.instance_id is None and event.known_id_required:
        return Step(group, JoinGroupResponse(ErrorCode.MEMBER_ID_REQUIRED, event.new_member_id))
    member_id = event.member_id or event.new_member_id
    if event.member_id and event.instance_id is not None:
        find_member(group.members, event.member_id, event.instance_id)
    if static is not None and static.id != member_id:
        group, member = consumer_group.replace_static(group, static, member_id)
    else:
        member = group.members.get(member_id) or Member(member_id)
    if member_id not in group.members and static is None and len(group.members) >= settings.group_consumer_max_size:
        return Step(group, JoinGroupResponse(ErrorCode.GROUP_MAX_SIZE_REACHED, ""))
    timeout_ms = rebalance_timeout(event)
    updated = replace(
        member,
        instance_id=event.instance_id or member.instance_id,
        rack_id=subscription.rack or member.rack_id,
        rebalance_timeout_ms=timeout_ms,
        topics=tuple(sorted(set(subscription.topics))),
        pattern="",
        client_id=event.client_id,
        client_host=event.client_host,
        revoke_by_ms=None,
        classic=ClassicClient(
            event.session_timeout_ms,
            event.protocols,
            sync_by_ms=now_ms + timeout_ms,
            extra=member.classic.extra if member.classic else {},
        ),
    )
    owned = with_ids(subscription.owned, context.catalogue)
    group, updated = reconcile(group, member, updated, context, owned, now_ms)
    protocol = event.protocols[0][0]
    response = JoinGroupResponse(ErrorCode.NONE, updated.id, updated.epoch, CONSUMER_PROTOCOL, protocol)
    return Step(group, response, touched=frozenset({updated.id}))


def check_join(group: ConsumerGroup, event: JoinGroup, settings: Settings, context: GroupContext) -> Any:
    """The subscription in a JoinGroup. Raises an error if the member cannot join."""
    shortest_ms = settings.group_min_session_timeout_ms
    longest_ms = settings.group_max_session_timeout_ms
    if not shortest_ms <= event.session_timeout_ms <= longest_ms:
        raise KafkaError(ErrorCode.INVALID_SESSION_TIMEOUT)
    if weight(event.protocols) > settings.group_member_bytes_max:
        raise KafkaError(ErrorCode.INVALID_REQUEST, "The metadata exceeds group_member_bytes_max.")
    others = [each.classic for each in group.members.values() if each.classic and each.id != event.member_id]
    names = {name for name, _ in event.protocols}
    common = names.intersection(*({name for name, _ in each.protocols} for each in others))
    if event.protocol_type != CONSUMER_PROTOCOL or not common:
        raise KafkaError(ErrorCode.INCONSISTENT_GROUP_PROTOCOL)
    try:
        return context.read_subscription(event.protocols[0][1])
    except ValueError:
        raise KafkaError(
            ErrorCode.INCONSISTENT_GROUP_PROTOCOL, "The metadata is not a subscription of a consumer."
        ) from None


def sync(group: ConsumerGroup, event: SyncGroup, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """SyncGroup: return the member's partitions."""
    member, classic = classic_member(group, event.member_id, event.instance_id)
    if event.generation != member.epoch:
        raise KafkaError(ErrorCode.ILLEGAL_GENERATION)
    protocol, metadata = classic.protocols[0]
    if event.protocol_type not in (None, CONSUMER_PROTOCOL) or event.protocol not in (None, protocol):
        raise KafkaError(ErrorCode.INCONSISTENT_GROUP_PROTOCOL)
    if group.target_epoch > member.epoch and member.state != UNREVOKED:
        raise KafkaError(ErrorCode.REBALANCE_IN_PROGRESS)
    names = {known.id: name for name, known in group.topics.items()}
    partitions = sorted((names[topic], number) for topic, number in member.assigned if topic in names)
    assignment = context.write_assignment(partitions, context.read_subscription(metadata).version)
    synced = replace(member, classic=replace(classic, sync_by_ms=None))
    group = replace(group, members={**group.members, member.id: synced})
    return Step(group, SyncGroupResponse(CONSUMER_PROTOCOL, protocol, assignment), touched=frozenset({member.id}))


def heartbeat(group: ConsumerGroup, event: Heartbeat, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """Heartbeat: renew the session. Returns REBALANCE_IN_PROGRESS if the member must join again."""
    member, _ = classic_member(group, event.member_id, event.instance_id)
    if event.generation != member.epoch:
        raise KafkaError(ErrorCode.ILLEGAL_GENERATION)
    response = KafkaError(ErrorCode.REBALANCE_IN_PROGRESS) if group.must_rejoin(member) else None
    return Step(group, response, touched=frozenset({member.id}))


def leave(group: ConsumerGroup, event: LeaveGroup, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """LeaveGroup: remove members of both protocols. A static member may be named by its instance id alone."""
    gone: list[str] = []
    errors: list[ErrorCode] = []
    for leaver in event.leavers:
        static = group.static(leaver.instance_id)
        try:
            member_id = leaver.member_id or (static.id if static else "")
            gone.append(find_member(group.members, member_id, leaver.instance_id).id)
            errors.append(ErrorCode.NONE)
        except KafkaError as error:
            errors.append(error.code)
    return Step(remove_members(group, gone), LeaveGroupResponse(tuple(errors)))


def classic_member(group: ConsumerGroup, member_id: str, instance_id: str | None) -> tuple[Member, ClassicClient]:
    """A member that uses the classic protocol. Raises an error for any other."""
    member = find_member(group.members, member_id, instance_id)
    if member.classic is None:
        raise KafkaError(ErrorCode.UNKNOWN_MEMBER_ID, f"{member_id!r} does not use the classic protocol.")
    return member, member.classic


def update_rejoin_deadline(group: ConsumerGroup, member: Member, now_ms: int) -> Member:
    """Set the deadline to join again if the member must, or remove it."""
    if member.classic is None or group.must_rejoin(member) == (member.classic.rejoin_by_ms is not None):
        return member
    due = now_ms + member.rebalance_timeout_ms if member.classic.rejoin_by_ms is None else None
    return replace(member, classic=replace(member.classic, rejoin_by_ms=due))


HANDLERS: dict[type[Any], Callable[[ConsumerGroup, Any, int, Any, GroupContext], Step]] = {
    JoinGroup: join,
    SyncGroup: sync,
    Heartbeat: heartbeat,
    LeaveGroup: leave,
}
