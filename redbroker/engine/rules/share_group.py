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

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.rules.assigned_group import (
    AssignedGroup,
    HeartbeatResponse,
    compute_target,
    is_assignment_due,
    read_common_fields,
    remove_members,
    update_intervals,
    update_topics,
    with_member,
)
from redbroker.engine.rules.assignors import NO_PARTITIONS
from redbroker.engine.rules.group import Expire, GroupContext, Refresh, Step, Tick, TypedEvent
from redbroker.engine.rules.reconciliation import LEAVE, Member
from redbroker.engine.rules.share_assignor import simple

if TYPE_CHECKING:
    from redbroker.engine.rules.member_label import MemberLabel
    from redbroker.settings.config import Settings

JOIN = 0
"""The member epoch in the heartbeat with which a member joins."""


@dataclass(frozen=True, slots=True)
class ShareHeartbeat(TypedEvent):
    """A heartbeat of a member of a share group. The response is `HeartbeatResponse`.

    A field that is None has not changed since the last heartbeat. If `session_timeout_ms` is 0, that of the group
    applies. Only members in the SDK can have their own. `label` is read only when the member joins.
    """

    group_type = "share"

    member_id: str
    member_epoch: int
    rack_id: str | None = None
    topics: tuple[str, ...] | None = None
    session_timeout_ms: int = 0
    client_id: str = ""
    client_host: str = ""
    label: MemberLabel | None = None

    @property
    def only_renews_session(self) -> bool:
        """Whether it changes nothing, and so only renews the session."""
        return self.rack_id is None and self.topics is None

    @property
    def subscribes(self) -> bool:
        """Whether it contains topics."""
        return self.topics is not None


@dataclass(frozen=True, slots=True)
class ChangeOffsets(TypedEvent):
    """An operator sets the group's offsets in the topics `moved`, or deletes its offsets in the topics `forgotten`.

    The response is NON_EMPTY_GROUP if the group has members. If there is no group, setting offsets creates it.
    """

    group_type = "share"

    moved: frozenset[str] = frozenset()
    forgotten: frozenset[str] = frozenset()


Event = ShareHeartbeat | ChangeOffsets | Refresh | Expire | Tick


@dataclass(frozen=True, slots=True)
class ShareGroup(AssignedGroup):
    """A share group. `read_topics` are all topics that its members have read, in which it has stored progress."""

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
        """Return the value to store."""
        return {"type": self.type, "read_topics": sorted(self.read_topics)} | self.common_fields_to_json()


def from_json(value: Mapping[str, Any]) -> ShareGroup:
    """Build a share group from its stored value, also one of an older or newer version."""
    return ShareGroup(read_topics=frozenset(value["read_topics"]), **read_common_fields(value, FIELDS))


FIELDS = ShareGroup().to_json().keys()


def step(group: ShareGroup | None, event: Event, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """Apply an event to a share group, or to None if there is none. A `KafkaError` becomes the response.

    After the event, compute a new target assignment if one is due; the result then wakes the other members. Also add
    newly subscribed topics to `read_topics`, the topics in which the group has progress.
    """
    try:
        result = apply_event(group, event, now_ms, settings, context)
    except KafkaError as error:
        result = Step(group, error)
    if result.group is None:
        return result
    new_group = update_target(result.group, now_ms)
    has_new_topics = not new_group.topics.keys() <= new_group.read_topics
    if has_new_topics:
        old_and_new_topics = new_group.read_topics | new_group.topics.keys()
        read_topics = old_and_new_topics & context.catalogue.keys()  # without deleted topics
        new_group = replace(new_group, read_topics=read_topics)
    has_new_target = group is not None and group.target_epoch != new_group.target_epoch
    return replace(result, group=new_group, wake=has_new_target)


def apply_event(group: ShareGroup | None, event: Event, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """Apply an event, or raise `KafkaError`. The group in the result may still need a new target assignment."""
    match event:
        case ShareHeartbeat(member_epoch=epoch) if epoch != LEAVE:
            session_ms = settings.group_share_session_timeout_ms
            interval_ms = settings.group_share_assignment_interval_ms
            configured_group = update_intervals(group or ShareGroup(), session_ms, interval_ms)
            member = find_sender(configured_group, event, settings.group_share_max_size)
            return apply_heartbeat(configured_group, member, event, now_ms, context)
        case ShareHeartbeat():  # the member leaves
            group = group or ShareGroup()
            member = find_sender(group, event, size_max=0)  # the limit applies only to members that join
            return Step(remove_members(group, (member.id,)), HeartbeatResponse(member.id, LEAVE))
        case ChangeOffsets():
            return Step(change_offsets(group, event))
        case Refresh() if group is not None:
            return Step(update_topics(group, context))
        case Expire() if group is not None:
            return Step(remove_members(group, event.member_ids))
    return Step(group)


def change_offsets(group: ShareGroup | None, event: ChangeOffsets) -> ShareGroup | None:
    """Return the group after an operator has set (`event.moved`) or deleted (`event.forgotten`) offsets of topics.

    This only updates `read_topics`, the topics in which the group has progress. If there is no group, setting offsets
    creates it, and deleting them raises GROUP_ID_NOT_FOUND. Raises NON_EMPTY_GROUP if the group has members.
    """
    if group is None:
        if not event.moved:
            raise KafkaError(ErrorCode.GROUP_ID_NOT_FOUND, "There is no share group with this name.")
        group = ShareGroup()
    if group.members:
        raise KafkaError(ErrorCode.NON_EMPTY_GROUP, "The group has members. Stop them first.")
    read_topics = (group.read_topics | event.moved) - event.forgotten
    if read_topics == group.read_topics:
        return group
    return replace(group, read_topics=read_topics)


def find_sender(group: ShareGroup, event: ShareHeartbeat, size_max: int) -> Member:
    """Return the member that has sent a heartbeat, or a new one if it joins.

    Raises `KafkaError` if its id or epoch is wrong, or if it is new and the group has `size_max` members.
    """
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


def apply_heartbeat(
    group: ShareGroup, member: Member, event: ShareHeartbeat, now_ms: int, context: GroupContext
) -> Step:
    """Apply a member's heartbeat, and assign it its whole part of the target at once.

    The response contains the assignment only if it has changed, or if the member joins or sends its topics.
    """
    updated = replace(
        member,
        rack_id=event.rack_id or member.rack_id,
        topics=member.topics if event.topics is None else tuple(sorted(set(event.topics))),
        session_timeout_ms=event.session_timeout_ms if event.member_epoch == JOIN else member.session_timeout_ms,
        client_id=event.client_id,
        client_host=event.client_host,
        label=event.label if event.member_epoch == JOIN else member.label,
    )
    resubscribed = updated.topics != member.topics or member.id not in group.members
    if resubscribed:
        group = update_topics(with_member(group, updated), context, bump_epoch=True)
    group = update_target(group, now_ms)
    if resubscribed or updated.epoch != group.target_epoch:
        subscribed_ids = group.subscribed_ids(updated)
        target = group.target.get(member.id, NO_PARTITIONS)
        updated = replace(
            updated,
            assigned=frozenset((topic_id, index) for topic_id, index in target if topic_id in subscribed_ids),
            epoch=group.target_epoch,
            since=group.target_epoch,
            previous_epoch=member.previous_epoch if member.epoch == group.target_epoch else member.epoch,
        )
    if updated != member:
        group = with_member(group, updated)
    sends_assignment = event.member_epoch == JOIN or event.topics is not None or updated.assigned != member.assigned
    response = HeartbeatResponse(member.id, updated.epoch, updated.assigned if sends_assignment else None)
    # With the member's current epoch, `Groups.heartbeat` has renewed the session already.
    renews_session = event.member_epoch != member.epoch
    touched = frozenset({member.id}) if renews_session else frozenset()
    return Step(group, response, touched=touched)


def update_target(group: ShareGroup, now_ms: int) -> ShareGroup:
    """Return the group with a new target assignment if one is due, or else the same object."""
    return compute_target(group, simple, now_ms) if is_assignment_due(group, now_ms) else group
