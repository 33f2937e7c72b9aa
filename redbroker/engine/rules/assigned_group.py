"""Groups whose partitions are assigned here, not by a member: consumer groups (KIP-848) and share groups (KIP-932).

A change of members, subscriptions or topics increases the group epoch, and leads to a new target assignment. Each
member reaches it with its own heartbeats.
"""

from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass, field, replace
from typing import Any

from redbroker.base.later_fields import extract_unknown_fields
from redbroker.engine.rules.assignors import Assignor, Partitions, Subscriber
from redbroker.engine.rules.group import GroupContext, Session
from redbroker.engine.rules.members import has_deadline_before
from redbroker.engine.rules.reconciliation import (
    Member,
    member_from_json,
    member_to_json,
    partitions_from_json,
    partitions_to_json,
)
from redbroker.engine.rules.subscriptions import KnownTopic, resolve_subscriptions


@dataclass(frozen=True, slots=True)
class HeartbeatResponse:
    """The response to a heartbeat.

    `assigned` are the partitions of the member, or None if they have not changed. `reconciled` is True if the member
    has all partitions of its target assignment, and need not revoke any.
    """

    member_id: str
    member_epoch: int
    assigned: Partitions | None = None
    reconciled: bool = True


@dataclass(frozen=True, slots=True)
class AssignedGroup:
    """What consumer groups and share groups have in common.

    `topics` are the existing topics that members subscribe to. `matches` has the topic names that each pattern matches,
    by `Member.search_key`.

    `target` is the target assignment: the partitions that each member should get. It was computed at `target_ms` for
    the group epoch `target_epoch`. If the group has a newer epoch, the next target is computed `assignment_interval_ms`
    after the last one.
    """

    epoch: int = 0
    members: Mapping[str, Member] = field(default_factory=dict)
    target: Mapping[str, Partitions] = field(default_factory=dict)
    topics: Mapping[str, KnownTopic] = field(default_factory=dict)
    matches: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    session_timeout_ms: int = 45_000
    assignment_interval_ms: int = 0
    target_epoch: int = 0
    target_ms: int = 0
    extra: Mapping[str, Any] = field(default_factory=dict)  # see later_fields.py

    @property
    def needs_assignment(self) -> bool:
        """Whether the group epoch has increased since the target assignment was computed."""
        return self.epoch > self.target_epoch

    @property
    def owners_known(self) -> bool:
        """Whether the assignments are complete. Unlike in a classic group, they always are, even in a rebalance."""
        return True

    def build_sessions(self) -> dict[str, Session]:
        """Return the session of each member, by member id."""
        return {member.id: self.build_session(member) for member in self.members.values()}

    def build_session(self, member: Member) -> Session:
        """Return a member's session: what its heartbeats and commits need to know without loading the group.

        Until the member has its whole target assignment, the session is not `reconciled`. Each heartbeat then goes
        through the state machine, which moves the member towards its target.
        """
        return Session(
            member.session_timeout_ms or self.session_timeout_ms,
            member.epoch,
            member.instance_id,
            reconciled=member.reconciled(self.epoch),
            keeps_deadline=member.is_away,
        )

    def subscribed_names(self, member: Member) -> set[str]:
        """Return the names of the topics that a member subscribes to, by name or pattern, even if they do not exist."""
        return {*member.topics, *self.matches.get(member.search_key, ())}

    def subscribed_ids(self, member: Member) -> frozenset[str]:
        """Return the ids of the existing topics that a member subscribes to."""
        return frozenset(self.topics[name].id for name in self.subscribed_names(member) if name in self.topics)

    def is_subscribed(self, topic: str) -> bool:
        """Return whether any member subscribes to this topic."""
        return any(topic in self.subscribed_names(member) for member in self.members.values())

    @property
    def next_deadline_ms(self) -> int | None:
        """The earliest deadline of a member, or the time of the next assignment."""
        deadlines_ms = []
        for member in self.members.values():
            deadlines_ms.extend(member.deadlines)
        if self.needs_assignment:
            deadlines_ms.append(self.target_ms + self.assignment_interval_ms)
        return min(deadlines_ms, default=None)

    def postpone_deadlines[G: AssignedGroup](self: G, due_ms: int) -> G:
        """Return the group with each deadline of a member that is before `due_ms` moved to `due_ms`.

        If there is no such deadline, return the same object.
        """
        if not has_deadline_before(self.members, due_ms):
            return self
        members = {member_id: member.postpone_deadlines(due_ms) for member_id, member in self.members.items()}
        return replace(self, members=members)

    def common_fields_to_json(self) -> dict[str, Any]:
        """Return the stored form of the fields that both types of groups have. `read_common_fields` reads it."""
        target = {member_id: partitions for member_id, partitions in self.target.items() if partitions}
        return {
            "epoch": self.epoch,
            "session_timeout_ms": self.session_timeout_ms,
            "assignment_interval_ms": self.assignment_interval_ms,
            "target_epoch": self.target_epoch,
            "target_ms": self.target_ms,
            "topics": {name: [topic.id, topic.partitions] for name, topic in self.topics.items()},
            "matches": {search_key: list(names) for search_key, names in self.matches.items()},
            "members": {member.id: member_to_json(member) for member in self.members.values()},
            "target": {member_id: partitions_to_json(partitions) for member_id, partitions in target.items()},
            **self.extra,
        }


def read_common_fields(value: Mapping[str, Any], field_names: Set[str]) -> dict[str, Any]:
    """Return the arguments for a group's class from its stored value, also one of an older or newer version.

    `field_names` are all fields that the class stores. Any others are kept in `extra`.
    """
    return {
        "extra": extract_unknown_fields(value, field_names),
        "epoch": value["epoch"],
        "session_timeout_ms": value["session_timeout_ms"],
        "assignment_interval_ms": value.get("assignment_interval_ms", 0),
        "target_epoch": value.get("target_epoch", value["epoch"]),
        "target_ms": value.get("target_ms", 0),
        # A topic is stored as [id, partitions]. A later version may append more items.
        "topics": {name: KnownTopic(*stored[:2]) for name, stored in value["topics"].items()},
        "matches": {search_key: tuple(names) for search_key, names in value["matches"].items()},
        "members": {member_id: member_from_json(member_id, stored) for member_id, stored in value["members"].items()},
        "target": {member_id: partitions_from_json(stored) for member_id, stored in value["target"].items()},
    }


# --- parts of events ---------------------------------------------------------------------------------------------


def with_member[G: AssignedGroup](group: G, member: Member) -> G:
    """Return the group with this member added, or replacing the one with its id."""
    return replace(group, members={**group.members, member.id: member})


def remove_members[G: AssignedGroup](group: G, member_ids: Iterable[str]) -> G:
    """Return the group without these members, in a new epoch; the same object if it has none of them.

    Topics and patterns that only these members subscribed to are removed, too.
    """
    removed_ids = set(member_ids)
    members = {member_id: member for member_id, member in group.members.items() if member_id not in removed_ids}
    if len(members) == len(group.members):
        return group
    subscribed_names: set[str] = set()
    for member in members.values():
        subscribed_names |= group.subscribed_names(member)
    search_keys = {member.search_key for member in members.values()}
    return replace(
        group,
        members=members,
        epoch=group.epoch + 1,
        topics={name: topic for name, topic in group.topics.items() if name in subscribed_names},
        matches={search_key: names for search_key, names in group.matches.items() if search_key in search_keys},
    )


def update_intervals[G: AssignedGroup](group: G, session_timeout_ms: int, assignment_interval_ms: int) -> G:
    """Return the group with this session timeout and assignment interval; the same object if it has them already."""
    if (group.session_timeout_ms, group.assignment_interval_ms) == (session_timeout_ms, assignment_interval_ms):
        return group
    return replace(group, session_timeout_ms=session_timeout_ms, assignment_interval_ms=assignment_interval_ms)


def update_topics[G: AssignedGroup](group: G, context: GroupContext, *, bump_epoch: bool = False) -> G:
    """Return the group with the topics that its members subscribe to now.

    The group epoch increases if these topics, or the matches of a pattern, have changed, and always with `bump_epoch`.
    Otherwise, the same object is returned.
    """
    names: set[str] = set()
    for member in group.members.values():
        names.update(member.topics)
    search_keys = (member.search_key for member in group.members.values())
    topics, matches = resolve_subscriptions(names, search_keys, context.catalogue, context.visible, group.matches)
    if not bump_epoch and topics == group.topics and matches == group.matches:
        return group
    return replace(group, epoch=group.epoch + 1, topics=topics, matches=matches)


def is_assignment_due(group: AssignedGroup, now_ms: int) -> bool:
    """Return whether the group needs a new target assignment, and may compute it now.

    The first target may be computed at once. Each later one waits until the assignment interval has passed.
    """
    due_ms = group.target_ms + group.assignment_interval_ms
    is_first_target = not group.target_epoch
    return group.needs_assignment and (is_first_target or now_ms >= due_ms)


def compute_target[G: AssignedGroup](group: G, assignor: Assignor, now_ms: int) -> G:
    """Run the assignor, and return the group with the result as the target assignment of its epoch."""
    subscribers = {}
    for member in group.members.values():
        subscribers[member.id] = Subscriber(group.subscribed_ids(member), member.instance_id, member.epochs)
    partition_counts = {topic.id: topic.partitions for topic in group.topics.values()}
    target = assignor(subscribers, partition_counts, group.target)
    return replace(
        group,
        target={member_id: partitions for member_id, partitions in target.items() if partitions},
        target_epoch=group.epoch,
        target_ms=now_ms if group.assignment_interval_ms else 0,  # without an interval, the time is not needed
    )
