"""The state machine of the consumer protocol (KIP-848).

    step(group, event, now_ms, settings, context) -> Step

`context` has all topics. A change of members, subscriptions or topics increases the group epoch and leads to a new
target assignment. Each member reaches it with its own heartbeats (`reconciliation.py`). The group is

    Empty          if it has no members
    Assigning      until the target of its epoch is computed (group_consumer_assignment_interval_ms)
    Reconciling    until all members have reached the target
    Stable         after that

The `member_epoch` of a heartbeat is 0 to join, -1 to leave, -2 to leave temporarily (static members), or the last epoch
that the member received. The previous epoch is also accepted if the member only owns assigned partitions: the response
with the newer epoch may have been lost.

Errors: UNKNOWN_MEMBER_ID, FENCED_MEMBER_EPOCH, FENCED_INSTANCE_ID, UNRELEASED_INSTANCE_ID, GROUP_MAX_SIZE_REACHED,
INVALID_REGULAR_EXPRESSION, and GROUP_ID_NOT_FOUND if a classic group cannot be converted.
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
from redbroker.machines.assignors import ASSIGNORS, DEFAULT_ASSIGNOR, NONE, Partitions, preferred
from redbroker.machines.group import CONSUMER_PROTOCOL, Expire, GroupContext, Refresh, Session, Step, Tick
from redbroker.machines.members import check_deadlines, find_member, static_member
from redbroker.machines.reconciliation import (
    LEAVE_STATIC,
    STABLE,
    UNRELEASED,
    UNREVOKED,
    Member,
    advance,
    unsubscribe,
)
from redbroker.machines.subscriptions import matcher

if TYPE_CHECKING:
    from redbroker.settings.config import Settings


@dataclass(frozen=True, slots=True)
class ConsumerHeartbeat:
    """A heartbeat of a member. None and -1 mean unchanged. Returns `HeartbeatResponse`.

    `pattern`: empty for none. `owned`: the partitions that the member reads now. `principal`: empty without ACLs.
    `session_timeout_ms`: 0 for that of the group. Only members in the SDK can have their own.
    """

    member_id: str
    member_epoch: int
    instance_id: str | None = None
    rack_id: str | None = None
    rebalance_timeout_ms: int = -1
    session_timeout_ms: int = 0
    topics: tuple[str, ...] | None = None
    pattern: str | None = None
    assignor: str | None = None
    owned: Partitions | None = None
    client_id: str = ""
    client_host: str = ""
    principal: str = ""

    @property
    def plain(self) -> bool:
        """Whether it only renews the session."""
        fields = (self.rack_id, self.topics, self.pattern, self.assignor, self.owned)
        return self.rebalance_timeout_ms == -1 and all(each is None for each in fields)

    @property
    def subscribes(self) -> bool:
        """Whether it contains topics or a pattern."""
        return self.topics is not None or bool(self.pattern)

    @property
    def full(self) -> bool:
        """Whether the member joins, or sends all fields because it lost a response. It then needs its assignment."""
        all_fields = self.rebalance_timeout_ms != -1 and (self.topics is not None or self.pattern is not None)
        return self.member_epoch == 0 or (all_fields and self.owned is not None)


Event = ConsumerHeartbeat | Refresh | Expire | Tick


@dataclass(frozen=True, slots=True)
class ConsumerGroup(AssignedGroup):
    """A consumer group. `assignor` has computed the target."""

    assignor: str = DEFAULT_ASSIGNOR

    @property
    def type(self) -> str:
        return "consumer"

    @property
    def protocol_type(self) -> str:
        return CONSUMER_PROTOCOL

    @property
    def state(self) -> str:
        """Kafka's name of the group's state."""
        if not self.members:
            return "Empty"
        if self.needs_assignment:
            return "Assigning"
        return "Stable" if all(each.reconciled(self.epoch) for each in self.members.values()) else "Reconciling"

    def session_of(self, member: Member) -> Session:
        """The session of a member. A classic one only needs the state machine if it must join again."""
        session = AssignedGroup.session_of(self, member)
        if member.classic is None:
            return session
        timeout_ms = member.classic.session_timeout_ms
        reconciled = not self.must_rejoin(member)
        return session._replace(timeout_ms=timeout_ms, reconciled=reconciled, classic=True)

    def must_rejoin(self, member: Member) -> bool:
        """Whether a classic member must join again, because only JoinGroup can change its assignment."""
        if member.epoch != self.target_epoch or member.state == UNREVOKED:
            return True
        wanted = self.target.get(member.id, NONE) - member.assigned
        return member.state == UNRELEASED and not wanted & held_by_others(self, member.id)

    def owners(self) -> dict[str, str]:
        """`topic:partition` -> `member id epoch client host`. Commits with an older epoch need the epoch."""
        names = {known.id: name for name, known in self.topics.items()}
        return {
            f"{names.get(topic, topic)}:{number}": f"{each.id} {epoch} {each.client_id} {each.client_host}"
            for each in self.members.values()
            for (topic, number), epoch in sorted(each.epochs.items())
        }

    def static(self, instance_id: str | None) -> Member | None:
        """The member with this group.instance.id."""
        return static_member(self.members, instance_id)

    def to_json(self) -> dict[str, Any]:
        """The stored value."""
        return {"type": self.type, "assignor": self.assignor} | self.values()


def from_json(value: Mapping[str, Any]) -> ConsumerGroup:
    """Read `to_json`, also of older and newer versions."""
    return ConsumerGroup(assignor=value["assignor"], **from_values(value, FIELDS))


FIELDS = ConsumerGroup().to_json().keys()


# --- events ------------------------------------------------------------------------------------------------------


def step(group: Any, event: Event, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """Apply an event to a consumer group, or to None if there is none; also what is due by now."""
    return assign_if_due(apply(group, event, now_ms, settings, context), now_ms)


def apply(group: Any, event: Event, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """Like `step`, but a due assignment may be missing."""
    if group is not None:
        group = apply_deadlines(group, now_ms)
    session_ms = settings.group_consumer_session_timeout_ms
    interval_ms = settings.group_consumer_assignment_interval_ms
    current = update_intervals(group or ConsumerGroup(), session_ms, interval_ms)
    try:
        match event:
            case ConsumerHeartbeat(member_epoch=0):
                return join(current, event, now_ms, settings, context)
            case ConsumerHeartbeat(member_epoch=epoch) if epoch < 0:
                return leave(current, event)
            case ConsumerHeartbeat():
                return heartbeat(current, current_member(current, event), event, now_ms, context)
            case Refresh() if group is not None:
                return Step(update_topics(current, context))
            case Expire() if group is not None:
                return Step(remove_members(group, event.member_ids))
    except KafkaError as error:
        return Step(group, error)
    return Step(group)


def join(
    group: ConsumerGroup, event: ConsumerHeartbeat, now_ms: int, settings: Settings, context: GroupContext
) -> Step:
    """A member joins or joins again; a static one may have another member id."""
    static = group.static(event.instance_id)
    if static is None or static.id == event.member_id:
        member = static or group.members.get(event.member_id)
        if member is None:
            if len(group.members) >= settings.group_consumer_max_size:
                raise KafkaError(
                    ErrorCode.GROUP_MAX_SIZE_REACHED, f"The group has {settings.group_consumer_max_size} members."
                )
            member = Member(event.member_id)
        elif member.away:
            member = replace(member, epoch=0, previous_epoch=0)
        return heartbeat(group, member, event, now_ms, context)
    if not (static.away or static.classic):
        raise KafkaError(
            ErrorCode.UNRELEASED_INSTANCE_ID, f"{event.instance_id!r} is still used by member {static.id}."
        )
    group, member = replace_static(group, static, event.member_id)
    return heartbeat(group, member, event, now_ms, context)


def replace_static(group: ConsumerGroup, static: Member, member_id: str) -> tuple[ConsumerGroup, Member]:
    """Replace the member id of a static member. Returns the group without it, and the new member."""
    own_target = {member_id: group.target[static.id]} if static.id in group.target else {}
    group = replace(
        group,
        members={each.id: each for each in group.members.values() if each is not static},
        target={each: has for each, has in group.target.items() if each != static.id} | own_target,
    )
    return group, replace(static, id=member_id, epoch=0, previous_epoch=0)


def current_member(group: ConsumerGroup, event: ConsumerHeartbeat) -> Member:
    """The member that sent a heartbeat. Raises an error if its ids or its epoch are wrong."""
    member = find_member(group.members, event.member_id, event.instance_id)
    if event.member_epoch == member.epoch:
        return member
    lost_response = event.member_epoch == member.previous_epoch and event.member_epoch < member.epoch
    if lost_response and event.owned is not None and event.owned <= member.assigned:
        return member
    raise KafkaError(
        ErrorCode.FENCED_MEMBER_EPOCH,
        f"Member {member.id} has epoch {member.epoch}, not {event.member_epoch}."
        " It must revoke its partitions and join again.",
    )


def heartbeat(
    group: ConsumerGroup, member: Member, event: ConsumerHeartbeat, now_ms: int, context: GroupContext
) -> Step:
    """Apply a member's heartbeat, and move the member towards its target assignment."""
    changed, updated = reconcile(group, member, updated_member(member, event), context, event.owned, now_ms)
    changed_or_lost = event.full or updated.assigned != member.assigned
    response = HeartbeatResponse(
        updated.id, updated.epoch, updated.assigned if changed_or_lost else None, updated.reconciled(changed.epoch)
    )
    anew = event.member_epoch != member.epoch or event.member_epoch == 0
    return Step(group if changed == group else changed, response, touched=frozenset({updated.id} if anew else ()))


def reconcile(
    group: ConsumerGroup, member: Member, updated: Member, context: GroupContext, owned: Partitions | None, now_ms: int
) -> tuple[ConsumerGroup, Member]:
    """Replace `member` by `updated`, and move it one step towards its target. Returns the group and the member."""
    resubscribed = (updated.topics, updated.search) != (member.topics, member.search)
    if resubscribed or not group.epoch:
        group = update_topics(with_member(group, updated), context, bump=True)
        updated = unsubscribe(updated, group.ids_of(updated), now_ms)
    group = assign(group, now_ms, at_once=resubscribed and bool(member.assigned))
    if not updated.reconciled(group.target_epoch):
        target = group.target.get(updated.id, NONE)
        if group.needs_assignment:
            topics = group.ids_of(updated)
            target = frozenset(each for each in target if each[0] in topics)
        updated = advance(updated, target, group.target_epoch, held_by_others(group, updated.id), owned, now_ms)
    return with_member(group, updated), updated


def updated_member(member: Member, event: ConsumerHeartbeat) -> Member:
    """The member with the fields of its heartbeat. Raises an error for an unknown assignor or an invalid pattern."""
    if event.assignor is not None and event.assignor not in ASSIGNORS:
        raise KafkaError(
            ErrorCode.UNSUPPORTED_ASSIGNOR,
            f"{event.assignor[:100]!r} is not an assignor. Use one of: {', '.join(ASSIGNORS)}.",
        )
    if event.pattern:
        matcher(event.pattern)
    return replace(
        member,
        instance_id=event.instance_id or member.instance_id,
        rack_id=event.rack_id or member.rack_id,
        rebalance_timeout_ms=member.rebalance_timeout_ms
        if event.rebalance_timeout_ms == -1
        else event.rebalance_timeout_ms,
        session_timeout_ms=event.session_timeout_ms if event.member_epoch == 0 else member.session_timeout_ms,
        assignor=event.assignor or member.assignor,
        topics=member.topics if event.topics is None else tuple(sorted(set(event.topics))),
        pattern=member.pattern if event.pattern is None else event.pattern,
        principal=event.principal,
        client_id=event.client_id,
        client_host=event.client_host,
        classic=None,
    )


def leave(group: ConsumerGroup, event: ConsumerHeartbeat) -> Step:
    """A member leaves. A static member that leaves temporarily keeps its partitions until its session expires."""
    member = find_member(group.members, event.member_id, event.instance_id)
    response = HeartbeatResponse(member.id, event.member_epoch)
    if event.member_epoch == LEAVE_STATIC and member.instance_id is not None:
        away = replace(member, epoch=LEAVE_STATIC, revoking=NONE, revoke_by_ms=None, state=STABLE)
        return Step(with_member(group, away), response)
    return Step(remove_members(group, (member.id,)), response)


# --- parts of several events -------------------------------------------------------------------------------------


def apply_deadlines(group: ConsumerGroup, now_ms: int) -> ConsumerGroup:
    """Remove members that missed a deadline. If no worker checked it, the deadline begins again."""
    missed, unchecked = check_deadlines(group.members, now_ms)
    return remove_members(replace(group, members={**group.members, **unchecked}) if unchecked else group, missed)


def assign_if_due(result: Step, now_ms: int) -> Step:
    """The step, with a new target assignment if it is due."""
    if result.group is None or not result.group.needs_assignment:
        return result
    return replace(result, group=assign(result.group, now_ms))


def assign(group: ConsumerGroup, now_ms: int, *, at_once: bool = False) -> ConsumerGroup:
    """The group with a new target assignment, by the assignor that most members prefer.

    It is the same object if its target is current, or if the last one is younger than the assignment interval.
    `at_once` ignores the interval: a member still has partitions that it no longer subscribes to.
    """
    if not is_due(group, now_ms) and not (at_once and group.needs_assignment):
        return group
    assignor = preferred(each.assignor for each in group.members.values())
    return replace(new_target(group, ASSIGNORS[assignor], now_ms), assignor=assignor)


def held_by_others(group: ConsumerGroup, member_id: str) -> Partitions:
    """The partitions that other members have or still revoke."""
    return NONE.union(*(each.held for each in group.members.values() if each.id != member_id))
