"""Groups with members change from one protocol to the other (KIP-848).

    classic group --- a member of the consumer protocol joins ------------------------> consumer group
    consumer group -- the last of them leaves, members of the classic protocol stay --> classic group

An empty group uses the protocol of its first member. A classic group can only change if its members are consumers with
readable metadata. Otherwise, the new member receives GROUP_ID_NOT_FOUND. group_consumer_migration_policy allows both
directions, one or none.

Any event can change the protocol, so `step` handles all events of consumer groups. The rules are in `consumer_group.py`
and `classic_members.py`.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.machines import classic_group, classic_members, consumer_group
from redbroker.machines.assignors import NONE, Partitions
from redbroker.machines.classic_group import EMPTY, PREPARING, ClassicGroup
from redbroker.machines.classic_group import Member as ClassicMember
from redbroker.machines.classic_members import update_rejoin_deadline
from redbroker.machines.consumer_group import ConsumerGroup
from redbroker.machines.group import CONSUMER_PROTOCOL, GroupContext, Step
from redbroker.machines.reconciliation import ClassicClient, Member
from redbroker.machines.subscriptions import resolve, with_ids

if TYPE_CHECKING:
    from redbroker.settings.config import Settings


def step(group: Any, event: Any, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """Apply an event to a consumer group, or a heartbeat of the consumer protocol to a classic group."""
    if isinstance(group, ClassicGroup):
        return upgrade(group, event, now_ms, settings, context)
    if type(event) not in classic_members.HANDLERS:
        return finish(consumer_group.step(group, event, now_ms, settings, context), group, now_ms, settings)
    if not group.members:
        return classic_group.step(to_classic(group, now_ms), event, now_ms, settings)
    return finish(classic_members.step(group, event, now_ms, settings, context), group, now_ms, settings)


# --- from one protocol to the other ------------------------------------------------------------------------------


def upgrade(group: ClassicGroup, event: Any, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """A member of the consumer protocol joins a classic group: change the group, or return an error."""
    if event.member_epoch != 0:
        return Step(
            group, KafkaError(ErrorCode.UNKNOWN_MEMBER_ID, f"{event.member_id!r} is not a member of the group.")
        )
    try:
        consumer = to_consumer(group, settings, context)
    except KafkaError as error:
        return Step(group, error)
    result = consumer_group.step(consumer, event, now_ms, settings, context)
    if isinstance(result.response, KafkaError):
        return Step(group, result.response)
    return replace(finish(result, None, now_ms, settings), wake=True)


def to_consumer(group: ClassicGroup, settings: Settings, context: GroupContext) -> ConsumerGroup:
    """Convert a classic group. Its members keep their partitions, and the generation becomes their epoch."""
    if not group.members:
        return ConsumerGroup(epoch=group.generation)
    rejected = KafkaError(ErrorCode.GROUP_ID_NOT_FOUND, "The group uses the classic protocol and cannot change.")
    allowed = settings.group_consumer_migration_policy in ("bidirectional", "upgrade")
    if group.protocol_type != CONSUMER_PROTOCOL or not allowed:
        raise rejected
    members: dict[str, Member] = {}
    taken: Partitions = NONE
    try:
        for each in group.members.values():
            read = context.read_subscription(each.metadata(group.protocol) or each.protocols[0][1])
            assigned = with_ids(context.read_assignment(each.assignment), context.catalogue) - taken
            taken |= assigned
            members[each.id] = Member(
                each.id,
                each.instance_id,
                read.rack,
                each.client_id,
                each.client_host,
                each.rebalance_timeout_ms,
                topics=tuple(sorted(set(read.topics))),
                epoch=group.generation,
                previous_epoch=group.generation,
                assigned=assigned,
                since=group.generation,
                classic=ClassicClient(each.session_timeout_ms, each.protocols),
            )
    except ValueError:
        raise rejected from None
    topics, _ = resolve({name for each in members.values() for name in each.topics}, (), context.catalogue)
    target = {each.id: each.assigned for each in members.values() if each.assigned}
    return ConsumerGroup(
        group.generation,
        members,
        target,
        topics,
        session_timeout_ms=settings.group_consumer_session_timeout_ms,
        target_epoch=group.generation,
    )


def finish(result: Step, before: ConsumerGroup | None, now_ms: int, settings: Settings) -> Step:
    """Complete a step: wake members that it concerns, and set the deadlines of classic members.

    If only classic members are left, the group becomes a classic group.
    """
    group = result.group
    if concerns_others(before, group):
        result = replace(result, wake=True)
    if group is None or group is before or not any(each.classic for each in group.members.values()):
        return result
    back = settings.group_consumer_migration_policy in ("bidirectional", "downgrade")
    if back and all(each.classic for each in group.members.values()):
        return replace(result, group=to_classic(group, now_ms), wake=True)
    members = {each.id: update_rejoin_deadline(group, each, now_ms) for each in group.members.values()}
    return result if members == group.members else replace(result, group=replace(group, members=members))


def concerns_others(before: ConsumerGroup | None, after: ConsumerGroup | None) -> bool:
    """Whether a change concerns other members: there is a new target, or a partition is free."""
    if before is None or after is None or before is after:
        return False
    return before.target_epoch != after.target_epoch or not held(before) <= held(after)


def held(group: ConsumerGroup) -> Partitions:
    """The partitions that members may be reading."""
    return NONE.union(*(each.held for each in group.members.values()))


def to_classic(group: ConsumerGroup, now_ms: int) -> ClassicGroup:
    """Convert a consumer group to a classic one with its classic members, which must join again.

    They know its generation, so their heartbeats receive REBALANCE_IN_PROGRESS and not ILLEGAL_GENERATION.
    """
    members = {
        each.id: ClassicMember(
            each.id,
            each.instance_id,
            each.client_id,
            each.client_host,
            each.classic.session_timeout_ms,
            each.rebalance_timeout_ms,
            each.classic.protocols,
        )
        for each in group.members.values()
        if each.classic
    }
    if not members:
        return ClassicGroup(EMPTY, group.epoch, CONSUMER_PROTOCOL, since_ms=now_ms)
    longest_ms = max(each.rebalance_timeout_ms for each in members.values())
    generation = max(group.members[member_id].epoch for member_id in members)
    return ClassicGroup(
        PREPARING,
        generation,
        CONSUMER_PROTOCOL,
        None,
        next(iter(members)),
        members,
        deadline_ms=now_ms + longest_ms,
        since_ms=now_ms,
    )
