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

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, ClassVar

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
from redbroker.engine.rules.assignors import ASSIGNORS, DEFAULT_ASSIGNOR, NO_PARTITIONS, Partitions, choose_assignor
from redbroker.engine.rules.group import (
    CONSUMER_PROTOCOL,
    Expire,
    GroupContext,
    Refresh,
    Session,
    Step,
    Tick,
    TypedEvent,
)
from redbroker.engine.rules.members import check_deadlines, find_member, find_static_member
from redbroker.engine.rules.reconciliation import (
    JOIN,
    LEAVE_STATIC,
    STABLE,
    UNCHANGED_TIMEOUT,
    UNRELEASED,
    UNREVOKED,
    Member,
    advance,
    revoke_unsubscribed,
)
from redbroker.engine.rules.reservation import Reserve, reserve
from redbroker.engine.rules.subscriptions import compile_pattern
from redbroker.engine.rules.topic_readers import TopicReaders, readers_from_json, readers_to_json

if TYPE_CHECKING:
    from redbroker.engine.rules.member_label import MemberLabel
    from redbroker.settings.config import Settings


@dataclass(frozen=True, slots=True)
class ConsumerHeartbeat(TypedEvent):
    """A heartbeat of a member of a consumer group. The response is `HeartbeatResponse`.

    A field that is None, or a rebalance timeout of -1, has not changed since the last heartbeat. An empty `pattern`
    means that the member has none. `owned` are the partitions that the member reads now. `principal` is empty without
    ACLs. If `session_timeout_ms` is 0, that of the group applies. Only members in the SDK can have their own.
    `label` is read only when the member joins. With `owes_topics`, the group must handle all records of `topics`.
    """

    group_type = "consumer"

    member_id: str
    member_epoch: int
    instance_id: str | None = None
    rack_id: str | None = None
    rebalance_timeout_ms: int = UNCHANGED_TIMEOUT
    session_timeout_ms: int = 0
    topics: tuple[str, ...] | None = None
    pattern: str | None = None
    assignor: str | None = None
    owned: Partitions | None = None
    client_id: str = ""
    client_host: str = ""
    principal: str = ""
    label: MemberLabel | None = None
    owes_topics: bool = False

    @property
    def only_renews_session(self) -> bool:
        """Whether it reports and changes nothing, and so only renews the session."""
        fields = (self.rack_id, self.topics, self.pattern, self.assignor, self.owned)
        return self.rebalance_timeout_ms == UNCHANGED_TIMEOUT and all(value is None for value in fields)

    @property
    def subscribes(self) -> bool:
        """Whether it contains topics or a pattern."""
        return self.topics is not None or bool(self.pattern)

    @property
    def needs_full_response(self) -> bool:
        """Whether the member needs its assignment even if it is unchanged.

        It does if it joins, or if it sends all fields, which a client does after it has lost a response.
        """
        has_subscription = self.topics is not None or self.pattern is not None
        has_all_fields = has_subscription and self.rebalance_timeout_ms != UNCHANGED_TIMEOUT and self.owned is not None
        return self.member_epoch == JOIN or has_all_fields


@dataclass(frozen=True, slots=True)
class ChangeOwedTopics(TypedEvent):
    """The event that changes `ConsumerGroup.owed_topics` without a member, as for a rename."""

    group_type = "consumer"

    added: frozenset[str] = frozenset()
    removed: frozenset[str] = frozenset()
    member_epoch: ClassVar[int] = JOIN  # like a join, it converts a classic group


Event = ConsumerHeartbeat | ChangeOwedTopics | Reserve | Refresh | Expire | Tick


@dataclass(frozen=True, slots=True)
class ConsumerGroup(AssignedGroup):
    """A consumer group. `assignor` has computed the target.

    `handlers` has the service and the handler of the last subscription that has joined for each topic. It outlives the
    members, so that a service can find the group that it had before its name was changed.

    `owed_topics` are those that its handlers or streams have subscribed to. They outlive the members, too: the default
    retention keeps what the group has not handled there (`janitor/owed.py`), and its offsets do not expire.
    """

    assignor: str = DEFAULT_ASSIGNOR
    handlers: Mapping[str, tuple[str, str]] = field(default_factory=dict)
    readers: TopicReaders = field(default_factory=dict)
    owed_topics: frozenset[str] = frozenset()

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
        return "Stable" if all(member.reconciled(self.epoch) for member in self.members.values()) else "Reconciling"

    def build_session(self, member: Member) -> Session:
        """Return a member's session: what its heartbeats and commits need to know without loading the group.

        A member of the classic protocol counts as `reconciled` unless it must join again. Only then do its heartbeats
        go through the state machine.
        """
        session = AssignedGroup.build_session(self, member)
        if member.classic is None:
            return session
        timeout_ms = member.classic.session_timeout_ms
        reconciled = not self.must_rejoin(member)
        return session._replace(timeout_ms=timeout_ms, reconciled=reconciled, classic=True)

    def must_rejoin(self, member: Member) -> bool:
        """Return whether a classic member must join again, because only JoinGroup can change its assignment.

        It must if the group has a new target assignment, or if the member has to revoke partitions. It also must if it
        waits for partitions of other members, and they have released all of them.
        """
        if member.epoch != self.target_epoch or member.state == UNREVOKED:
            return True
        if member.state != UNRELEASED:
            return False
        awaited = self.target.get(member.id, NO_PARTITIONS) - member.assigned
        return awaited.isdisjoint(find_held_by_others(self, member.id))

    def describe_owners(self) -> dict[str, str]:
        """Return the owner of each partition that a member has or is still revoking.

        The keys are `topic:partition`, and the values `member_id epoch client_id client_host`. The epoch is that in
        which the member got the partition. It decides whether a commit with an outdated member epoch is still accepted.
        """
        names_by_id = {topic.id: name for name, topic in self.topics.items()}
        owners = {}
        for member in self.members.values():
            for (topic_id, partition), epoch in sorted(member.epochs.items()):
                name = names_by_id.get(topic_id, topic_id)
                owners[f"{name}:{partition}"] = f"{member.id} {epoch} {member.client_id} {member.client_host}"
        return owners

    def find_static_member(self, instance_id: str | None) -> Member | None:
        """Return the member with this group.instance.id, or None."""
        return find_static_member(self.members, instance_id)

    def to_json(self) -> dict[str, Any]:
        """Return the value to store."""
        value = {"type": self.type, "assignor": self.assignor} | self.common_fields_to_json()
        if self.handlers:
            value["handlers"] = {topic: list(names) for topic, names in self.handlers.items()}
        if self.owed_topics:
            value["owed_topics"] = sorted(self.owed_topics)
        return value | readers_to_json(self.readers)


def from_json(value: Mapping[str, Any]) -> ConsumerGroup:
    """Build a consumer group from its stored value, also one of an older or newer version."""
    handlers = {topic: (service, handler) for topic, (service, handler, *_) in value.get("handlers", {}).items()}
    readers = readers_from_json(value.get("readers", ()))
    return ConsumerGroup(
        assignor=value["assignor"],
        handlers=handlers,
        readers=readers,
        owed_topics=frozenset(value.get("owed_topics", ())),
        **read_common_fields(value, FIELDS),
    )


FIELDS = ConsumerGroup().to_json().keys() | {"handlers", "readers", "owed_topics"}
HANDLERS_MAX = 100
"""A group remembers the handlers of so many topics."""


# --- events ------------------------------------------------------------------------------------------------------


def step(group: Any, event: Event, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """Apply an event to a consumer group, or to None if there is none. Also apply deadlines and a due assignment."""
    result = apply_event(group, event, now_ms, settings, context)
    return assign_if_due(result, now_ms)


def apply_event(group: Any, event: Event, now_ms: int, settings: Settings, context: GroupContext) -> Step:
    """Apply the deadlines that have passed, and then the event. A `KafkaError` becomes the response.

    The group in the result may still need a new target assignment.
    """
    if group is not None:
        group = apply_deadlines(group, now_ms)
    session_ms = settings.group_consumer_session_timeout_ms
    interval_ms = settings.group_consumer_assignment_interval_ms
    configured_group = update_intervals(group or ConsumerGroup(), session_ms, interval_ms)
    try:
        match event:
            case ConsumerHeartbeat(member_epoch=epoch) if epoch == JOIN:
                joined_group = remember_owed_topics(remember_handler(configured_group, event), event)
                return join(joined_group, event, now_ms, settings, context)
            case ConsumerHeartbeat(member_epoch=epoch) if epoch < 0:  # LEAVE or LEAVE_STATIC
                return leave(configured_group, event)
            case ConsumerHeartbeat():
                member = find_sender(configured_group, event)
                return apply_heartbeat(remember_owed_topics(configured_group, event), member, event, now_ms, context)
            case ChangeOwedTopics():
                return Step(change_owed_topics(configured_group, added=event.added, removed=event.removed))
            case Reserve():  # the new name of a renamed group holds partitions here, so that the old name gets none
                return reserve(configured_group, event, context)
            case Refresh() if group is not None:
                return Step(update_topics(configured_group, context))
            case Expire() if group is not None:
                return Step(remove_members(group, event.member_ids))
    except KafkaError as error:
        return Step(group, error)
    return Step(group)


def join(
    group: ConsumerGroup, event: ConsumerHeartbeat, now_ms: int, settings: Settings, context: GroupContext
) -> Step:
    """Apply the heartbeat of a member that joins, or joins again.

    A static member may come back with another member id, if the old one has left temporarily or was a classic member.
    Otherwise this raises UNRELEASED_INSTANCE_ID. It raises GROUP_MAX_SIZE_REACHED if a new member finds the group full.
    """
    static_member = group.find_static_member(event.instance_id)
    if static_member is None or static_member.id == event.member_id:  # no other member has this instance id
        member = static_member or group.members.get(event.member_id)
        if member is None:
            if len(group.members) >= settings.group_consumer_max_size:
                raise KafkaError(
                    ErrorCode.GROUP_MAX_SIZE_REACHED, f"The group has {settings.group_consumer_max_size} members."
                )
            member = Member(event.member_id)
        elif member.is_away:  # a static member that has left temporarily is back, with the same id
            member = replace(member, epoch=0, previous_epoch=0)
        return apply_heartbeat(group, member, event, now_ms, context)
    may_be_replaced = static_member.is_away or static_member.classic is not None
    if not may_be_replaced:
        raise KafkaError(
            ErrorCode.UNRELEASED_INSTANCE_ID, f"{event.instance_id!r} is still used by member {static_member.id}."
        )
    group, member = replace_static(group, static_member, event.member_id)
    return apply_heartbeat(group, member, event, now_ms, context)


def remember_handler(group: ConsumerGroup, event: ConsumerHeartbeat) -> ConsumerGroup:
    """Return the group with the service and the handler of a joining member, stored under its topic.

    With them, a service can later find the group that it had before its name was changed. Only a handler of the SDK is
    stored: its member has a label, one topic, and a pattern for its retry topics.
    """
    if event.label is None or not event.pattern or event.topics is None or len(event.topics) != 1:
        return group
    handlers = {**group.handlers, event.topics[0]: (event.label.service, event.label.handler)}
    return group if len(handlers) > HANDLERS_MAX else replace(group, handlers=handlers)


def remember_owed_topics(group: ConsumerGroup, event: ConsumerHeartbeat) -> ConsumerGroup:
    """Return the group with the topics that a handler or stream subscribes to, or without those of another client.

    A member with a label but without `owes_topics` changes nothing: it may be a handler of version 0.12.0.
    """
    if event.topics is None:
        return group
    if event.owes_topics:
        return change_owed_topics(group, added=frozenset(event.topics))
    if event.member_epoch == JOIN and event.label is None:
        return change_owed_topics(group, removed=frozenset(event.topics))
    return group


def change_owed_topics(
    group: ConsumerGroup, *, added: frozenset[str] = frozenset(), removed: frozenset[str] = frozenset()
) -> ConsumerGroup:
    """Return the group with changed `owed_topics`, or the same object. Those that a member of an app reads stay."""
    removed &= group.owed_topics
    if removed:
        removed = removed.difference(*(member.topics for member in group.members.values() if member.label))
    owed_topics = (group.owed_topics - removed) | added
    return group if owed_topics == group.owed_topics else replace(group, owed_topics=owed_topics)


def replace_static(group: ConsumerGroup, old_member: Member, new_id: str) -> tuple[ConsumerGroup, Member]:
    """Give a static member a new member id. It keeps its partitions and its target, and begins at epoch 0.

    Returns the group without the old member, and the new member, which the caller must add to it.
    """
    members = {member.id: member for member in group.members.values() if member is not old_member}
    target = dict(group.target)
    if old_member.id in target:
        target[new_id] = target.pop(old_member.id)
    new_member = replace(old_member, id=new_id, epoch=0, previous_epoch=0, label=None)
    return replace(group, members=members, target=target), new_member


def find_sender(group: ConsumerGroup, event: ConsumerHeartbeat) -> Member:
    """Return the member that has sent a heartbeat. Raises `KafkaError` if its ids or its epoch are wrong.

    The member's previous epoch is accepted, too, because the response with its current epoch may have been lost. But
    then the heartbeat must report the member's partitions, and all of them must still be assigned to it.
    """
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


def apply_heartbeat(
    group: ConsumerGroup, member: Member, event: ConsumerHeartbeat, now_ms: int, context: GroupContext
) -> Step:
    """Apply a member's heartbeat, and move the member towards its target assignment.

    The response contains the assignment only if it has changed, or if the member may not know it.
    """
    updated = update_member(member, event)
    new_group, updated = reconcile(group, member, updated, context=context, owned=event.owned, now_ms=now_ms)
    sends_assignment = event.needs_full_response or updated.assigned != member.assigned
    response = HeartbeatResponse(
        member_id=updated.id,
        member_epoch=updated.epoch,
        assigned=updated.assigned if sends_assignment else None,
        reconciled=updated.reconciled(new_group.epoch),
    )
    if new_group == group:
        new_group = group  # the same object means that nothing needs to be stored
    # With the member's current epoch, `Groups.heartbeat` has renewed the session already.
    renews_session = event.member_epoch != member.epoch or event.member_epoch == JOIN
    touched = frozenset({updated.id}) if renews_session else frozenset()
    return Step(new_group, response, touched=touched)


def reconcile(
    group: ConsumerGroup,
    member: Member,
    updated: Member,
    *,
    context: GroupContext,
    owned: Partitions | None,
    now_ms: int,
) -> tuple[ConsumerGroup, Member]:
    """Put an updated member into the group, and move it one step towards its target assignment.

    `member` is the member before its request, and `updated` has the fields of the request. If the subscription has
    changed, the group epoch increases. If a new target assignment is due, it is computed first. `owned` are the
    partitions that the member reports to have, or None if it sends no report. Returns the new group and member.
    """
    resubscribed = (updated.topics, updated.search_key) != (member.topics, member.search_key)
    is_new_group = not group.epoch
    if resubscribed or is_new_group:
        group = update_topics(with_member(group, updated), context, bump_epoch=True)
        updated = revoke_unsubscribed(updated, group.subscribed_ids(updated), now_ms)
    group = update_target(group, now_ms, at_once=resubscribed and bool(member.assigned))
    if not updated.reconciled(group.target_epoch):
        target = group.target.get(updated.id, NO_PARTITIONS)
        if group.needs_assignment:  # the target is outdated, and may have topics that the member has unsubscribed from
            subscribed_ids = group.subscribed_ids(updated)
            target = frozenset((topic_id, index) for topic_id, index in target if topic_id in subscribed_ids)
        updated = advance(
            updated,
            target,
            target_epoch=group.target_epoch,
            held_by_others=find_held_by_others(group, updated.id),
            owned=owned,
            now_ms=now_ms,
        )
    return with_member(group, updated), updated


def update_member(member: Member, event: ConsumerHeartbeat) -> Member:
    """Return the member with the fields that its heartbeat sets. Raises `KafkaError` for a bad assignor or pattern."""
    if event.assignor is not None and event.assignor not in ASSIGNORS:
        raise KafkaError(
            ErrorCode.UNSUPPORTED_ASSIGNOR,
            f"{event.assignor[:100]!r} is not an assignor. Use one of: {', '.join(ASSIGNORS)}.",
        )
    if event.pattern:
        compile_pattern(event.pattern)  # raises if it is invalid
    keeps_timeout = event.rebalance_timeout_ms == UNCHANGED_TIMEOUT
    return replace(
        member,
        instance_id=event.instance_id or member.instance_id,
        rack_id=event.rack_id or member.rack_id,
        rebalance_timeout_ms=member.rebalance_timeout_ms if keeps_timeout else event.rebalance_timeout_ms,
        session_timeout_ms=event.session_timeout_ms if event.member_epoch == JOIN else member.session_timeout_ms,
        assignor=event.assignor or member.assignor,
        topics=member.topics if event.topics is None else tuple(sorted(set(event.topics))),
        pattern=member.pattern if event.pattern is None else event.pattern,
        principal=event.principal,
        client_id=event.client_id,
        client_host=event.client_host,
        label=event.label if event.member_epoch == JOIN else member.label,
        classic=None,
    )


def leave(group: ConsumerGroup, event: ConsumerHeartbeat) -> Step:
    """Handle the heartbeat with which a member leaves: remove the member.

    A static member that leaves only temporarily stays in the group, with its partitions, until its session expires.
    """
    member = find_member(group.members, event.member_id, event.instance_id)
    response = HeartbeatResponse(member.id, event.member_epoch)
    if event.member_epoch == LEAVE_STATIC and member.instance_id is not None:
        absent_member = replace(member, epoch=LEAVE_STATIC, revoking=NO_PARTITIONS, revoke_by_ms=None, state=STABLE)
        return Step(with_member(group, absent_member), response)
    return Step(remove_members(group, (member.id,)), response)


# --- parts of several events -------------------------------------------------------------------------------------


def apply_deadlines(group: ConsumerGroup, now_ms: int) -> ConsumerGroup:
    """Return the group without the members that have missed a deadline.

    If a deadline is long overdue, Redis or all workers were down. That member stays, and gets a new deadline.
    """
    missed_ids, postponed_members = check_deadlines(group.members, now_ms)
    if postponed_members:
        group = replace(group, members={**group.members, **postponed_members})
    return remove_members(group, missed_ids)


def assign_if_due(result: Step, now_ms: int) -> Step:
    """Return `result`, with a new target assignment for its group if one is due."""
    if result.group is None or not result.group.needs_assignment:
        return result
    return replace(result, group=update_target(result.group, now_ms))


def update_target(group: ConsumerGroup, now_ms: int, *, at_once: bool = False) -> ConsumerGroup:
    """Return the group with a new target assignment, computed by the assignor that most members prefer.

    The same object is returned if the target is current, or if the assignment interval has not passed since it was
    computed. `at_once` ignores the interval. Callers set it if a member with partitions has changed its subscription,
    because the member may no longer subscribe to these partitions.
    """
    is_urgent = at_once and group.needs_assignment
    if not (is_urgent or is_assignment_due(group, now_ms)):
        return group
    assignor_name = choose_assignor(member.assignor for member in group.members.values())
    group = compute_target(group, ASSIGNORS[assignor_name], now_ms)
    return replace(group, assignor=assignor_name)


def find_held_by_others(group: ConsumerGroup, member_id: str) -> Partitions:
    """Return the partitions that all other members have or are still revoking."""
    return NO_PARTITIONS.union(*(member.held for member in group.members.values() if member.id != member_id))
