"""Groups whose partitions are assigned here, not by a member: consumer groups (KIP-848) and share groups (KIP-932).

A change of members, subscriptions or topics increases the group epoch, and leads to a new target assignment. Each
member reaches it with its own heartbeats.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

from redbroker.base.later_fields import later_fields
from redbroker.machines.assignors import Assignor, Partitions, Subscriber
from redbroker.machines.group import GroupContext, Session
from redbroker.machines.reconciliation import (
    Member,
    member_from_json,
    member_to_json,
    partitions_from_json,
    partitions_to_json,
)
from redbroker.machines.subscriptions import Known, resolve


@dataclass(frozen=True, slots=True)
class HeartbeatResponse:
    """The response to a heartbeat. `assigned` is None if it is unchanged; `reconciled`: the member has all of it."""

    member_id: str
    member_epoch: int
    assigned: Partitions | None = None
    reconciled: bool = True


@dataclass(frozen=True, slots=True)
class AssignedGroup:
    """A group. `topics` are those that members read; `matches` are the topics of each search.

    `target` is the assignment that was computed at `target_ms` for `target_epoch`. If the group has a newer epoch, the
    next one is computed `assignment_interval_ms` later.
    """

    epoch: int = 0
    members: Mapping[str, Member] = field(default_factory=dict)
    target: Mapping[str, Partitions] = field(default_factory=dict)
    topics: Mapping[str, Known] = field(default_factory=dict)
    matches: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    session_timeout_ms: int = 45_000
    assignment_interval_ms: int = 0
    target_epoch: int = 0
    target_ms: int = 0
    extra: Mapping[str, Any] = field(default_factory=dict)  # see later_fields.py

    @property
    def needs_assignment(self) -> bool:
        """Whether the target of the group's epoch is not computed yet."""
        return self.epoch > self.target_epoch

    @property
    def owners_known(self) -> bool:
        """Always True: each member has an assignment at any time."""
        return True

    def sessions(self) -> dict[str, Session]:
        """The session of each member."""
        return {each.id: self.session_of(each) for each in self.members.values()}

    def session_of(self, member: Member) -> Session:
        """The session of a member. Until it is reconciled, each heartbeat must reach the state machine."""
        return Session(
            member.session_timeout_ms or self.session_timeout_ms,
            member.epoch,
            member.instance_id,
            reconciled=member.reconciled(self.epoch),
            keeps_deadline=member.away,
        )

    def names_of(self, member: Member) -> set[str]:
        """The names of the topics that a member subscribes to, even if they do not exist."""
        return {*member.topics, *self.matches.get(member.search, ())}

    def ids_of(self, member: Member) -> frozenset[str]:
        """The ids of the existing topics that a member subscribes to."""
        return frozenset(self.topics[name].id for name in self.names_of(member) if name in self.topics)

    def subscribed(self, topic: str) -> bool:
        """Whether a member subscribes to this topic."""
        return any(topic in self.names_of(member) for member in self.members.values())

    @property
    def next_deadline_ms(self) -> int | None:
        """The earliest deadline of a member, or the time of the next assignment."""
        times = [due for each in self.members.values() for due in each.deadlines]
        if self.needs_assignment:
            times.append(self.target_ms + self.assignment_interval_ms)
        return min(times, default=None)

    def not_before(self: G, due_ms: int) -> G:
        """The group, with members' deadlines at or after `due_ms`; the same object if nothing changes."""
        if all(due >= due_ms for each in self.members.values() for due in each.deadlines):
            return self
        return replace(self, members={name: each.not_before(due_ms) for name, each in self.members.items()})

    def values(self) -> dict[str, Any]:
        """The stored values that `from_values` reads."""
        return {
            "epoch": self.epoch,
            "session_timeout_ms": self.session_timeout_ms,
            "assignment_interval_ms": self.assignment_interval_ms,
            "target_epoch": self.target_epoch,
            "target_ms": self.target_ms,
            "topics": {name: [known.id, known.partitions] for name, known in self.topics.items()},
            "matches": {search: list(names) for search, names in self.matches.items()},
            "members": {each.id: member_to_json(each) for each in self.members.values()},
            "target": {member: partitions_to_json(each) for member, each in self.target.items() if each},
            **self.extra,
        }


G = TypeVar("G", bound=AssignedGroup)


def from_values(value: Mapping[str, Any], known: Set[str]) -> dict[str, Any]:
    """Read `AssignedGroup.values`, also of older and newer versions. Returns the arguments of the group's class.

    `known` are the names of all fields that the class stores.
    """
    return {
        "extra": later_fields(value, known),
        "epoch": value["epoch"],
        "session_timeout_ms": value["session_timeout_ms"],
        "assignment_interval_ms": value.get("assignment_interval_ms", 0),
        "target_epoch": value.get("target_epoch", value["epoch"]),
        "target_ms": value.get("target_ms", 0),
        "topics": {name: Known(*known[:2]) for name, known in value["topics"].items()},
        "matches": {search: tuple(names) for search, names in value["matches"].items()},
        "members": {member_id: member_from_json(member_id, each) for member_id, each in value["members"].items()},
        "target": {member_id: partitions_from_json(each) for member_id, each in value["target"].items()},
    }


# --- parts of events ---------------------------------------------------------------------------------------------


def with_member(group: G, member: Member) -> G:
    """The group with a new or changed member."""
    return replace(group, members={**group.members, member.id: member})


def remove_members(group: G, member_ids: Iterable[str]) -> G:
    """The group without these members; the same object if it has none of them."""
    members = {member_id: each for member_id, each in group.members.items() if member_id not in set(member_ids)}
    if len(members) == len(group.members):
        return group
    left = replace(group, members=members)
    read = set().union(*map(left.names_of, members.values()))
    searches = {each.search for each in members.values()}
    return replace(
        left,
        epoch=group.epoch + 1,
        topics={name: known for name, known in group.topics.items() if name in read},
        matches={search: names for search, names in group.matches.items() if search in searches},
    )


def update_intervals(group: G, session_timeout_ms: int, assignment_interval_ms: int) -> G:
    """The group with the current settings; the same object if nothing changes."""
    if (group.session_timeout_ms, group.assignment_interval_ms) == (session_timeout_ms, assignment_interval_ms):
        return group
    return replace(group, session_timeout_ms=session_timeout_ms, assignment_interval_ms=assignment_interval_ms)


def update_topics(group: G, context: GroupContext, *, bump: bool = False) -> G:
    """The group with the current topics. If they changed, or with `bump`, its epoch increases."""
    members = group.members.values()
    names = {name for each in members for name in each.topics}
    topics, matches = resolve(
        names, (each.search for each in members), context.catalogue, context.visible, group.matches
    )
    if not bump and topics == group.topics and matches == group.matches:
        return group
    return replace(group, epoch=group.epoch + 1, topics=topics, matches=matches)


def is_due(group: AssignedGroup, now_ms: int) -> bool:
    """Whether a new target must be computed now: there is none, or the last one is older than the interval."""
    due_ms = group.target_ms + group.assignment_interval_ms
    return group.needs_assignment and (not group.target_epoch or now_ms >= due_ms)


def new_target(group: G, assignor: Assignor, now_ms: int) -> G:
    """The group with a new target assignment."""
    subscribers = {
        each.id: Subscriber(group.ids_of(each), each.instance_id, each.epochs) for each in group.members.values()
    }
    partitions = {known.id: known.partitions for known in group.topics.values()}
    target = assignor(subscribers, partitions, group.target)
    return replace(
        group,
        target={member: each for member, each in target.items() if each},
        target_epoch=group.epoch,
        target_ms=now_ms if group.assignment_interval_ms else 0,
    )
