"""Members of the classic protocol in a consumer group (KIP-848).

There is no leader, because the server assigns. JoinGroup returns at once, and the generation is the member epoch. After
a new assignment, REBALANCE_IN_PROGRESS makes the member join again. Cooperative members continue to read meanwhile.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.rules import consumer_group
from redbroker.engine.rules.assigned_group import remove_members, with_member
from redbroker.engine.rules.classic_group import (
    Heartbeat,
    JoinGroup,
    JoinGroupResponse,
    LeaveGroup,
    LeaveGroupResponse,
    SyncGroup,
    SyncGroupResponse,
    collect_protocol_names,
    count_bytes,
    get_rebalance_timeout_ms,
)
from redbroker.engine.rules.consumer_group import ConsumerGroup, assign_if_due, reconcile
from redbroker.engine.rules.group import CONSUMER_PROTOCOL, GroupContext, Step
from redbroker.engine.rules.members import find_member
from redbroker.engine.rules.reconciliation import UNREVOKED, ClassicClient, Member
from redbroker.engine.rules.subscriptions import convert_to_topic_ids

if TYPE_CHECKING:
    from redbroker.settings.config import Settings


def step(group: ConsumerGroup, event: Any, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """Apply an event of the classic protocol to a consumer group. Also apply deadlines and a due assignment."""
    group = consumer_group.apply_deadlines(group, now_ms)
    try:
        result = HANDLERS[type(event)](group, event, now_ms, settings, context)
    except KafkaError as error:
        result = Step(group, error)
    return assign_if_due(result, now_ms)


def join(group: ConsumerGroup, event: JoinGroup, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """Handle JoinGroup in a consumer group: add or update the member, and move it towards its target assignment.

    The response comes at once. Its generation is the member epoch. It names no leader, because the server assigns.
    """
    subscription = check_join(group, event, settings, context)
    static_member = group.find_static_member(event.instance_id)
    if not event.member_id and event.instance_id is None and event.known_id_required:
        return Step(group, JoinGroupResponse(ErrorCode.MEMBER_ID_REQUIRED, event.new_member_id))
    member_id = event.member_id or event.new_member_id
    if event.member_id and event.instance_id is not None:
        find_member(group.members, event.member_id, event.instance_id)  # raises unless both ids are of one member
    if static_member is not None and static_member.id != member_id:  # it has restarted, and gets a new id
        group, member = consumer_group.replace_static(group, static_member, member_id)
    else:
        member = group.members.get(member_id) or Member(member_id)
    is_new = member_id not in group.members and static_member is None
    if is_new and len(group.members) >= settings.group_consumer_max_size:
        return Step(group, JoinGroupResponse(ErrorCode.GROUP_MAX_SIZE_REACHED, member_id=""))
    updated = update_member(member, event, subscription, now_ms)
    owned = convert_to_topic_ids(subscription.owned, context.catalogue)
    group, updated = reconcile(group, member, updated, context=context, owned=owned, now_ms=now_ms)
    protocol, _ = event.protocols[0]
    response = JoinGroupResponse(ErrorCode.NONE, updated.id, updated.epoch, CONSUMER_PROTOCOL, protocol)
    return Step(group, response, touched=frozenset({updated.id}))


def update_member(member: Member, event: JoinGroup, subscription: Any, now_ms: int) -> Member:
    """Return the member with the fields of its JoinGroup, and with a deadline for its SyncGroup."""
    timeout_ms = get_rebalance_timeout_ms(event)
    classic = ClassicClient(
        event.session_timeout_ms,
        event.protocols,
        sync_by_ms=now_ms + timeout_ms,
        extra=member.classic.extra if member.classic else {},
    )
    return replace(
        member,
        instance_id=event.instance_id or member.instance_id,
        rack_id=subscription.rack or member.rack_id,
        rebalance_timeout_ms=timeout_ms,
        topics=tuple(sorted(set(subscription.topics))),
        pattern="",
        client_id=event.client_id,
        client_host=event.client_host,
        revoke_by_ms=None,
        classic=classic,
    )


def check_join(group: ConsumerGroup, event: JoinGroup, settings: Settings, context: GroupContext) -> Any:
    """Check a JoinGroup, and return the subscription in its first protocol. Raises `KafkaError` if it cannot join."""
    shortest_ms = settings.group_min_session_timeout_ms
    longest_ms = settings.group_max_session_timeout_ms
    if not shortest_ms <= event.session_timeout_ms <= longest_ms:
        raise KafkaError(ErrorCode.INVALID_SESSION_TIMEOUT)
    if count_bytes(event.protocols) > settings.group_member_bytes_max:
        raise KafkaError(ErrorCode.INVALID_REQUEST, "The metadata exceeds group_member_bytes_max.")
    common_protocols = collect_protocol_names(event.protocols)
    for member in group.members.values():
        if member.classic and member.id != event.member_id:
            common_protocols &= collect_protocol_names(member.classic.protocols)
    if event.protocol_type != CONSUMER_PROTOCOL or not common_protocols:
        raise KafkaError(ErrorCode.INCONSISTENT_GROUP_PROTOCOL)
    _, metadata = event.protocols[0]
    try:
        return context.read_subscription(metadata)
    except ValueError:
        raise KafkaError(
            ErrorCode.INCONSISTENT_GROUP_PROTOCOL, "The metadata is not a subscription of a consumer."
        ) from None


def sync(group: ConsumerGroup, event: SyncGroup, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """Handle SyncGroup: respond with the member's partitions, and remove its deadline for this request."""
    member, classic = find_classic_member(group, event.member_id, event.instance_id)
    if event.generation != member.epoch:
        raise KafkaError(ErrorCode.ILLEGAL_GENERATION)
    protocol, metadata = classic.protocols[0]
    if event.protocol_type not in (None, CONSUMER_PROTOCOL) or event.protocol not in (None, protocol):
        raise KafkaError(ErrorCode.INCONSISTENT_GROUP_PROTOCOL)
    # After a new target assignment, the member must join again. But a member that must revoke partitions keeps its old
    # epoch until it has done so, and needs this response to learn which partitions it may keep.
    if group.target_epoch > member.epoch and member.state != UNREVOKED:
        raise KafkaError(ErrorCode.REBALANCE_IN_PROGRESS)
    names_by_id = {topic.id: name for name, topic in group.topics.items()}
    partitions = sorted(
        (names_by_id[topic_id], index) for topic_id, index in member.assigned if topic_id in names_by_id
    )
    assignment = context.write_assignment(partitions, context.read_subscription(metadata).version)
    synced = replace(member, classic=replace(classic, sync_by_ms=None))
    group = with_member(group, synced)
    return Step(group, SyncGroupResponse(CONSUMER_PROTOCOL, protocol, assignment), touched=frozenset({member.id}))


def heartbeat(group: ConsumerGroup, event: Heartbeat, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """Handle Heartbeat: renew the session. The response is REBALANCE_IN_PROGRESS if the member must join again."""
    member, _ = find_classic_member(group, event.member_id, event.instance_id)
    if event.generation != member.epoch:
        raise KafkaError(ErrorCode.ILLEGAL_GENERATION)
    response = KafkaError(ErrorCode.REBALANCE_IN_PROGRESS) if group.must_rejoin(member) else None
    return Step(group, response, touched=frozenset({member.id}))


def leave(group: ConsumerGroup, event: LeaveGroup, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """Handle LeaveGroup: remove members of both protocols. A static member may be named by its instance id alone."""
    leaving_ids: list[str] = []
    errors: list[ErrorCode] = []
    for leaver in event.leavers:
        member_id = leaver.member_id
        static_member = group.find_static_member(leaver.instance_id)
        if not member_id and static_member:
            member_id = static_member.id
        try:
            member = find_member(group.members, member_id, leaver.instance_id)
        except KafkaError as error:
            errors.append(error.code)
        else:
            leaving_ids.append(member.id)
            errors.append(ErrorCode.NONE)
    return Step(remove_members(group, leaving_ids), LeaveGroupResponse(tuple(errors)))


def find_classic_member(group: ConsumerGroup, member_id: str, instance_id: str | None) -> tuple[Member, ClassicClient]:
    """Return a member, and its state for the classic protocol.

    Raises `KafkaError` if the member is unknown or uses the consumer protocol.
    """
    member = find_member(group.members, member_id, instance_id)
    if member.classic is None:
        raise KafkaError(ErrorCode.UNKNOWN_MEMBER_ID, f"{member_id!r} does not use the classic protocol.")
    return member, member.classic


def update_rejoin_deadline(group: ConsumerGroup, member: Member, now_ms: int) -> Member:
    """Return a classic member with a deadline to join again if it must, and without one if it need not.

    A deadline that is already running stays. Members of the consumer protocol are returned unchanged.
    """
    if member.classic is None:
        return member
    must_rejoin = group.must_rejoin(member)
    has_deadline = member.classic.rejoin_by_ms is not None
    if must_rejoin == has_deadline:
        return member
    rejoin_by_ms = now_ms + member.rebalance_timeout_ms if must_rejoin else None
    return replace(member, classic=replace(member.classic, rejoin_by_ms=rejoin_by_ms))


HANDLERS: dict[type[Any], Callable[[ConsumerGroup, Any, int, Any, GroupContext], Step]] = {
    JoinGroup: join,
    SyncGroup: sync,
    Heartbeat: heartbeat,
    LeaveGroup: leave,
}
