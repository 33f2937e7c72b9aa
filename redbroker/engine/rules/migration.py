"""Groups with members change from one protocol to the other (KIP-848).

    classic group --- a member of the consumer protocol joins ------------------------> consumer group
    consumer group -- the last of them leaves, members of the classic protocol stay --> classic group

An empty group uses the protocol of its first member. A classic group can only change if its members are consumers with
readable metadata. Otherwise, the new member receives GROUP_ID_NOT_FOUND. group_consumer_migration_policy allows both
directions, one or none.

Any event can change the protocol, so `step` handles all events of consumer groups. The rules are in `consumer_group.py`
and `classic_members.py`.
"""

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.rules import classic_group, classic_members, consumer_group
from redbroker.engine.rules.assignors import NO_PARTITIONS, Partitions
from redbroker.engine.rules.classic_group import EMPTY, PREPARING, ClassicGroup
from redbroker.engine.rules.classic_group import Member as ClassicMember
from redbroker.engine.rules.classic_members import update_rejoin_deadline
from redbroker.engine.rules.consumer_group import ConsumerGroup
from redbroker.engine.rules.group import CONSUMER_PROTOCOL, GroupContext, Step
from redbroker.engine.rules.reconciliation import JOIN, ClassicClient, Member
from redbroker.engine.rules.subscriptions import convert_to_topic_ids, resolve_subscriptions

if TYPE_CHECKING:
    from redbroker.settings.config import Settings


def step(group: Any, event: Any, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """Apply an event to a consumer group, or a heartbeat of the consumer protocol to a classic group.

    The group in the result may have the other protocol.
    """
    if isinstance(group, ClassicGroup):
        return upgrade(group, event, now_ms, settings, context)
    is_classic_event = type(event) in classic_members.HANDLERS
    if not is_classic_event:
        result = consumer_group.step(group, event, now_ms, settings, context)
    elif group.members:
        result = classic_members.step(group, event, now_ms, settings, context)
    else:  # an empty group takes the protocol of its first member
        return classic_group.step(to_classic(group, now_ms), event, now_ms, settings)
    return finish_step(result, group, now_ms, settings)


# --- from one protocol to the other ------------------------------------------------------------------------------


def upgrade(group: ClassicGroup, event: Any, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """Convert a classic group to a consumer group, and apply the heartbeat with which a member joins it.

    Any other heartbeat of the consumer protocol gets UNKNOWN_MEMBER_ID. After any error, the group stays classic.
    """
    if event.member_epoch != JOIN:
        message = f"{event.member_id!r} is not a member of the group."
        return Step(group, KafkaError(ErrorCode.UNKNOWN_MEMBER_ID, message))
    try:
        converted = to_consumer(group, settings, context)
    except KafkaError as error:
        return Step(group, error)
    result = consumer_group.step(converted, event, now_ms, settings, context)
    if isinstance(result.response, KafkaError):
        return Step(group, result.response)
    result = finish_step(result, before=None, now_ms=now_ms, settings=settings)
    return replace(result, wake=True)


def to_consumer(group: ClassicGroup, settings: Settings, context: GroupContext) -> ConsumerGroup:
    """Convert a classic group. Its members keep their partitions, and the generation becomes their epoch.

    Raises GROUP_ID_NOT_FOUND if the settings forbid it, or if the members are not consumers with readable metadata.
    """
    if not group.members:
        return ConsumerGroup(epoch=group.generation)
    rejection = KafkaError(ErrorCode.GROUP_ID_NOT_FOUND, "The group uses the classic protocol and cannot change.")
    may_upgrade = settings.group_consumer_migration_policy in ("bidirectional", "upgrade")
    if group.protocol_type != CONSUMER_PROTOCOL or not may_upgrade:
        raise rejection
    try:
        members = convert_classic_members(group, context)
    except ValueError:
        raise rejection from None
    topic_names: set[str] = set()
    for member in members.values():
        topic_names.update(member.topics)
    topics, _ = resolve_subscriptions(topic_names, search_keys=(), catalogue=context.catalogue)
    return ConsumerGroup(
        epoch=group.generation,
        members=members,
        target={member.id: member.assigned for member in members.values() if member.assigned},
        topics=topics,
        session_timeout_ms=settings.group_consumer_session_timeout_ms,
        target_epoch=group.generation,
    )


def convert_classic_members(group: ClassicGroup, context: GroupContext) -> dict[str, Member]:
    """Return the members of a classic group as members of a consumer group. Raises ValueError for unreadable bytes.

    If several members were assigned the same partition, the first one keeps it.
    """
    members: dict[str, Member] = {}
    taken: Partitions = NO_PARTITIONS
    for member in group.members.values():
        metadata = member.get_metadata(group.protocol)
        if not metadata:
            _, metadata = member.protocols[0]
        subscription = context.read_subscription(metadata)
        named_partitions = context.read_assignment(member.assignment)
        assigned = convert_to_topic_ids(named_partitions, context.catalogue) - taken
        taken |= assigned
        members[member.id] = Member(
            id=member.id,
            instance_id=member.instance_id,
            rack_id=subscription.rack,
            client_id=member.client_id,
            client_host=member.client_host,
            rebalance_timeout_ms=member.rebalance_timeout_ms,
            topics=tuple(sorted(set(subscription.topics))),
            epoch=group.generation,
            previous_epoch=group.generation,
            assigned=assigned,
            since=group.generation,
            classic=ClassicClient(member.session_timeout_ms, member.protocols),
        )
    return members


def finish_step(result: Step, before: ConsumerGroup | None, now_ms: int, settings: Settings) -> Step:
    """Return the result of an event in a consumer group, with its consequences for the other members.

    `before` is the group before the event, or None if there was no consumer group. The result wakes the other members
    if there is a new target assignment or a free partition. If only members of the classic protocol are left, the group
    becomes a classic group, if the settings allow it. Otherwise, each classic member that must join again gets a
    deadline for that.
    """
    group = result.group
    if concerns_others(before, group):
        result = replace(result, wake=True)
    if group is None or group is before:
        return result
    has_classic_members = any(member.classic for member in group.members.values())
    if not has_classic_members:
        return result
    may_downgrade = settings.group_consumer_migration_policy in ("bidirectional", "downgrade")
    if may_downgrade and all(member.classic for member in group.members.values()):
        return replace(result, group=to_classic(group, now_ms), wake=True)
    members = {member.id: update_rejoin_deadline(group, member, now_ms) for member in group.members.values()}
    return result if members == group.members else replace(result, group=replace(group, members=members))


def concerns_others(before: ConsumerGroup | None, after: ConsumerGroup | None) -> bool:
    """Return whether other members should learn of a change: there is a new target, or a partition has become free."""
    if before is None or after is None or before is after:
        return False
    if before.target_epoch != after.target_epoch:
        return True
    freed = collect_held_partitions(before) - collect_held_partitions(after)
    return bool(freed)


def collect_held_partitions(group: ConsumerGroup) -> Partitions:
    """Return the partitions that members may be reading: those that they have or are still revoking."""
    return NO_PARTITIONS.union(*(member.held for member in group.members.values()))


def to_classic(group: ConsumerGroup, now_ms: int) -> ClassicGroup:
    """Convert a consumer group to a classic one with its classic members, which must join again.

    The generation is the highest epoch of these members. A member sends its epoch as the generation, so the heartbeats
    of those with this epoch receive REBALANCE_IN_PROGRESS, and not ILLEGAL_GENERATION.
    """
    members = {}
    for member in group.members.values():
        if member.classic:
            members[member.id] = ClassicMember(
                id=member.id,
                instance_id=member.instance_id,
                client_id=member.client_id,
                client_host=member.client_host,
                session_timeout_ms=member.classic.session_timeout_ms,
                rebalance_timeout_ms=member.rebalance_timeout_ms,
                protocols=member.classic.protocols,
            )
    if not members:
        return ClassicGroup(state=EMPTY, generation=group.epoch, protocol_type=CONSUMER_PROTOCOL, since_ms=now_ms)
    longest_timeout_ms = max(member.rebalance_timeout_ms for member in members.values())
    generation = max(group.members[member_id].epoch for member_id in members)
    return ClassicGroup(
        state=PREPARING,
        generation=generation,
        protocol_type=CONSUMER_PROTOCOL,
        protocol=None,
        leader=next(iter(members)),
        members=members,
        deadline_ms=now_ms + longest_timeout_ms,
        since_ms=now_ms,
    )
