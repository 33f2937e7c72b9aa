"""The state machine of share groups (KIP-932).

    step(group, event, now_ms, settings, context) -> Step

Several members can read a partition. So no member must revoke one first: each heartbeat returns the member's whole part
of the target. The group is

    Empty          if it has no members. Only then, an operator can change its offsets
    Stable         otherwise, also until the target of its epoch is computed (group_share_assignment_interval_ms)

The `member_epoch` of a heartbeat is 0 to join, -1 to leave, or the last epoch that the member received. The previous
epoch is also accepted, because the response with the newer epoch may have been lost.

Errors: UNKNOWN_MEMBER_ID, FENCED_MEMBER_EPOCH, GROUP_MAX_SIZE_REACHED, NON_EMPTY_GROUP, GROUP_ID_NOT_FOUND.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.machines.assigned_group import (
    AssignedGroup,
    HeartbeatResponse,
    from_values,
    is_due,
    new_target,
    remove_members,
    update_intervals,
    update_topics,
    with_member,
)
from redbroker.machines.assignors import NONE
from redbroker.machines.group import Expire, GroupContext, Refresh, Step, Tick
from redbroker.machines.reconciliation import LEAVE, Member
from redbroker.machines.share_assignor import simple

if TYPE_CHECKING:
    from redbroker.settings.config import Settings

JOIN = 0


@dataclass(frozen=True, slots=True)
class ShareHeartbeat:
    """A heartbeat of a member. None means unchanged. Returns `HeartbeatResponse`.

    `session_timeout_ms`: 0 for that of the group. Only members in the SDK can have their own.
    """

    member_id: str
    member_epoch: int
    rack_id: str | None = None
    topics: tuple[str, ...] | None = None
    session_timeout_ms: int = 0
    client_id: str = ""
    client_host: str = ""

    @property
    def plain(self) -> bool:
        """Whether it only renews the session."""
        return self.rack_id is None and self.topics is None

    @property
    def subscribes(self) -> bool:
        """Whether it contains topics."""
        return self.topics is not None


@dataclass(frozen=True, slots=True)
class ChangeOffsets:
    """An operator changes how far the group has read the topics `moved`, or deletes that of the topics `forgotten`.

    NON_EMPTY_GROUP if the group has members. If there is no group, moved offsets create it.
    """

    moved: frozenset[str] = frozenset()
    forgotten: frozenset[str] = frozenset()


Event = ShareHeartbeat | ChangeOffsets | Refresh | Expire | Tick


@dataclass(frozen=True, slots=True)
class ShareGroup(AssignedGroup):
    """A share group. `read_topics` are all that its members have read: their partitions have its progress."""

    read_topics: frozenset[str] = frozenset()

    @property
    def type(self) -> str:
        return "share"

    @property
    def protocol_type(self) -> str:
        return "share"

    @property
    def assignor(self) -> str:
        """Kafka's name of the only assignor."""
        return "simple"

    @property
    def state(self) -> str:
        """Kafka's name of the group's state."""
        return "Stable" if self.members else "Empty"

    def to_json(self) -> dict[str, Any]:
        """The stored value."""
        return {"type": self.type, "read_topics": sorted(self.read_topics)} | self.values()


def from_json(value: Mapping[str, Any]) -> ShareGroup:
    """Read `to_json`, also of older and newer versions."""
    return ShareGroup(read_topics=frozenset(value["read_topics"]), **from_values(value, FIELDS))


FIELDS = ShareGroup().to_json().keys()


def step(group: ShareGroup | None, event: Event, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """Apply an event to a share group, or to None if there is none. It wakes other members if the target changes."""
    try:
        result = apply(group, event, now_ms, settings, context)
    except KafkaError as error:
        result = Step(group, error)
    if result.group is None:
        return result
    after = assign(result.group, now_ms)
    if not after.topics.keys() <= after.read_topics:
        read_topics = (after.read_topics | after.topics.keys()) & context.catalogue.keys()  # without deleted ones
        after = replace(after, read_topics=read_topics)
    return replace(result, group=after, wake=group is not None and group.target_epoch != after.target_epoch)


def apply(group: ShareGroup | None, event: Event, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """Like `step`, but a due assignment may be missing."""
    match event:
        case ShareHeartbeat(member_epoch=epoch) if epoch != LEAVE:
            session_ms = settings.group_share_session_timeout_ms
            interval_ms = settings.group_share_assignment_interval_ms
            current = update_intervals(group or ShareGroup(), session_ms, interval_ms)
            member = find_member(current, event, settings.group_share_max_size)
            return heartbeat(current, member, event, now_ms, context)
        case ShareHeartbeat():
            member = find_member(group or ShareGroup(), event, 0)
            return Step(group and remove_members(group, (member.id,)), HeartbeatResponse(member.id, LEAVE))
        case ChangeOffsets():
            return Step(change_offsets(group, event))
        case Refresh() if group is not None:
            return Step(update_topics(group, context))
        case Expire() if group is not None:
            return Step(remove_members(group, event.member_ids))
    return Step(group)


def change_offsets(group: ShareGroup | None, event: ChangeOffsets) -> ShareGroup | None:
    """The group, which now has progress in other topics."""
    if group is not None and group.members:
        raise KafkaError(ErrorCode.NON_EMPTY_GROUP, "The group has members. Stop them first.")
    if group is None and not event.moved:
        raise KafkaError(ErrorCode.GROUP_ID_NOT_FOUND, "There is no share group with this name.")
    current = group or ShareGroup()
    read_topics = (current.read_topics | event.moved) - event.forgotten
    return current if group and read_topics == group.read_topics else replace(current, read_topics=read_topics)


def find_member(group: ShareGroup, event: ShareHeartbeat, size_max: int) -> Member:
    """The member that sent a heartbeat, or a new one that joins. Raises an error if its id or epoch is wrong."""
    member = group.members.get(event.member_id)
    if member is None:
        if event.member_epoch != JOIN:
            raise KafkaError(ErrorCode.UNKNOWN_MEMBER_ID, f"{event.member_id!r} is not a member of the group.")
        if len(group.members) >= size_max:
            raise KafkaError(ErrorCode.GROUP_MAX_SIZE_REACHED, f"The group has {size_max} members.")
        return Member(event.member_id)
    if event.member_epoch not in (JOIN, LEAVE, member.epoch, member.previous_epoch):
        raise KafkaError(
            ErrorCode.FENCED_MEMBER_EPOCH,
            f"Member {member.id} has epoch {member.epoch}, not {event.member_epoch}. It must join again.",
        )
    return member


def heartbeat(group: ShareGroup, member: Member, event: ShareHeartbeat, now_ms: int, context: GroupContext) -> Step:
    """Apply a member's heartbeat, and return its part of the target."""
    updated = replace(
        member,
        rack_id=event.rack_id or member.rack_id,
        topics=member.topics if event.topics is None else tuple(sorted(set(event.topics))),
        session_timeout_ms=event.session_timeout_ms if event.member_epoch == JOIN else member.session_timeout_ms,
        client_id=event.client_id,
        client_host=event.client_host,
    )
    resubscribed = updated.topics != member.topics or member.id not in group.members
    if resubscribed:
        group = update_topics(with_member(group, updated), context, bump=True)
    group = assign(group, now_ms)
    if resubscribed or updated.epoch != group.target_epoch:
        topics = group.ids_of(updated)
        updated = replace(
            updated,
            assigned=frozenset(each for each in group.target.get(member.id, NONE) if each[0] in topics),
            epoch=group.target_epoch,
            since=group.target_epoch,
            previous_epoch=member.previous_epoch if member.epoch == group.target_epoch else member.epoch,
        )
    if updated != member:
        group = with_member(group, updated)
    full = event.member_epoch == JOIN or event.topics is not None
    response = HeartbeatResponse(
        member.id, updated.epoch, updated.assigned if full or updated.assigned != member.assigned else None
    )
    return Step(group, response, touched=frozenset({member.id} if event.member_epoch != member.epoch else ()))


def assign(group: ShareGroup, now_ms: int) -> ShareGroup:
    """The group with a new target assignment if one is due."""
    return new_target(group, simple, now_ms) if is_due(group, now_ms) else group
