"""A streams group (KIP-1071): the topology of a Kafka Streams application, its members, and their tasks.

    state        the group
    Empty        has no members. It keeps the topology and the committed offsets
    NotReady     waits for topics of the topology, or for their right number of partitions. No member has a task
    Assigning    has a new epoch, whose target assignment is not computed yet
    Reconciling  has members that are on the way to their target (member.py)
    Stable       has members with their whole target

A change of members, topics or configs increases the group epoch. `heartbeat.py` has the events.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from redbroker.base.later_fields import later_fields
from redbroker.machines.group import STREAMS_PROTOCOL, Session
from redbroker.machines.streams.assignor import Candidate, Task, Tasks, assign
from redbroker.machines.streams.internal_topics import Configured, configure
from redbroker.machines.streams.member import Member, member_from_json, tasks_from_json, tasks_to_json
from redbroker.machines.streams.topology import Topology, topology_from_json
from redbroker.machines.subscriptions import Known


@dataclass(frozen=True, slots=True)
class StreamsGroup:
    """A group. `topics` are those of the topology that exist; `configured` follows from both.

    `target` was computed at `target_ms` for `target_epoch`. The first one waits until `delayed_until_ms`.
    `shutdown_by` is the member that has asked all others to stop. `endpoints_epoch` increases when the tasks of an
    endpoint change.
    """

    topology: Topology
    configured: Configured
    topics: Mapping[str, Known] = field(default_factory=dict)
    members: Mapping[str, Member] = field(default_factory=dict)
    target: Mapping[str, Tasks] = field(default_factory=dict)
    epoch: int = 1
    target_epoch: int = 1
    target_ms: int = 0
    delayed_until_ms: int | None = None
    session_timeout_ms: int = 45_000
    standby_replicas: int = 0
    required_tags: str = ""
    shutdown_by: str | None = None
    endpoints_epoch: int = 0
    extra: Mapping[str, Any] = field(default_factory=dict)  # see later_fields.py

    @property
    def type(self) -> str:
        return "streams"

    @property
    def protocol_type(self) -> str:
        return STREAMS_PROTOCOL

    @property
    def assignor(self) -> str:
        return "sticky"

    @property
    def owners_known(self) -> bool:
        return True

    @property
    def state(self) -> str:
        """Kafka's name of the group's state."""
        if not self.members:
            return "Empty"
        if not self.configured.ready:
            return "NotReady"
        if self.epoch > self.target_epoch:
            return "Assigning"
        return "Stable" if all(each.reconciled(self.epoch) for each in self.members.values()) else "Reconciling"

    def sessions(self) -> dict[str, Session]:
        """The session of each member. Every heartbeat reaches the state machine, because its response has a status."""
        return {
            each.id: Session(
                self.session_timeout_ms, each.epoch, each.instance_id, reconciled=False, keeps_deadline=each.away
            )
            for each in self.members.values()
        }

    @property
    def next_deadline_ms(self) -> int | None:
        """The earliest deadline of a member, or the end of the first delay."""
        times = [due for each in self.members.values() for due in each.deadlines]
        return min(times if self.delayed_until_ms is None else [*times, self.delayed_until_ms], default=None)

    def not_before(self, due_ms: int) -> StreamsGroup:
        """The group, with members' deadlines at or after `due_ms`; the same object if nothing changes."""
        if all(due >= due_ms for each in self.members.values() for due in each.deadlines):
            return self
        return replace(self, members={name: each.not_before(due_ms) for name, each in self.members.items()})

    def subscribed(self, topic: str) -> bool:
        """Whether a member reads this topic."""
        return bool(self.members) and topic in self.topology.sources

    def sources(self) -> dict[str, dict[str, int]]:
        """By subtopology: the existing topics that it reads, with their numbers of partitions."""
        return {
            each.id: {name: self.topics[name].partitions for name in sorted(each.sources) if name in self.topics}
            for each in self.topology.subtopologies
        }

    def owners(self) -> dict[str, str]:
        """`topic:partition` -> `member id epoch client host`, for active tasks. Commits with an older epoch need it."""
        sources = self.sources()
        return {
            f"{topic}:{number}": f"{each.id} {epoch} {each.client_id[:200]} {each.client_host}"
            for each in self.members.values()
            for (subtopology, number), epoch in each.since.items()
            for topic, partitions in sources[subtopology].items()
            if number < partitions
        }

    def to_json(self) -> dict[str, Any]:
        """The stored value."""
        return {
            "type": self.type,
            "topology": self.topology.to_json(),
            "topics": {name: list(known) for name, known in self.topics.items()},
            "members": {each.id: each.to_json() for each in self.members.values()},
            "target": {member_id: tasks_to_json(each) for member_id, each in self.target.items()},
            **{name: getattr(self, name) for name in PLAIN},
            **self.extra,
        }


PLAIN = (
    "epoch",
    "target_epoch",
    "target_ms",
    "delayed_until_ms",
    "session_timeout_ms",
    "standby_replicas",
    "required_tags",
    "shutdown_by",
    "endpoints_epoch",
)
FIELDS = {"type", "topology", "topics", "members", "target", *PLAIN}


def from_json(value: Mapping[str, Any]) -> StreamsGroup:
    """Read `to_json`, also of newer versions."""
    topology = topology_from_json(value["topology"])
    topics = {name: Known(*known[:2]) for name, known in value["topics"].items()}
    return StreamsGroup(
        topology,
        configured_with(topology, topics),
        topics,
        {member_id: member_from_json(member_id, each) for member_id, each in value["members"].items()},
        {member_id: tasks_from_json(each) for member_id, each in value["target"].items()},
        extra=later_fields(value, FIELDS),
        **{name: value[name] for name in PLAIN},
    )


def configured_with(topology: Topology, topics: Mapping[str, Known]) -> Configured:
    """The tasks and the missing topics of a topology, if these topics exist."""
    return configure(topology, {name: known.partitions for name, known in topics.items()})


def partitions_of(tasks: Iterable[Task], sources: Mapping[str, Mapping[str, int]]) -> dict[str, list[int]]:
    """The partitions that these tasks read, by topic. `sources` are those of the group."""
    found: dict[str, list[int]] = {}
    for subtopology, number in sorted(tasks):
        for topic, partitions in sources[subtopology].items():
            if number < partitions:
                found.setdefault(topic, []).append(number)
    return found


def remove_members(group: StreamsGroup, member_ids: Collection[str]) -> StreamsGroup:
    """The group without these members; the same object if it has none of them."""
    members = {member_id: each for member_id, each in group.members.items() if member_id not in member_ids}
    if len(members) == len(group.members):
        return group
    target = {member_id: each for member_id, each in group.target.items() if member_id in members}
    group = replace(group, members=members, target=target, epoch=group.epoch + 1)
    if members:
        return group
    return replace(group, target_epoch=group.epoch, target_ms=0, delayed_until_ms=None, shutdown_by=None)


def new_target(group: StreamsGroup, now_ms: int) -> StreamsGroup:
    """The group with a target assignment for its epoch. It has no tasks unless the topics are ready."""
    target = {}
    if group.configured.ready:
        candidates = {
            each.id: Candidate(each.client.process_id, each.assigned, each.offsets) for each in group.members.values()
        }
        stateful = {each.id for each in group.topology.subtopologies if each.changelogs}
        target = assign(candidates, group.configured.tasks, stateful, group.standby_replicas)
    return replace(group, target=target, target_epoch=group.epoch, target_ms=now_ms, delayed_until_ms=None)
