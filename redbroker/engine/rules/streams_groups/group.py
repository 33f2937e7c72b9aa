"""A streams group (KIP-1071): the topology of a Kafka Streams application, its members, and their tasks.

    state        the group
    Empty        has no members. It keeps the topology and the committed offsets
    NotReady     waits for topics of the topology, or for their right number of partitions. No member has a task
    Assigning    has a new epoch, whose target assignment is not computed yet
    Reconciling  has members that are on the way to their target (member.py)
    Stable       has members with their whole target

A change of members, topics or configs increases the group epoch. `heartbeat.py` has the events.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from redbroker.base.later_fields import extract_unknown_fields
from redbroker.engine.rules.group import STREAMS_PROTOCOL, Session
from redbroker.engine.rules.members import has_deadline_before
from redbroker.engine.rules.streams_groups.assignor import Candidate, Task, Tasks, assign
from redbroker.engine.rules.streams_groups.internal_topics import Configured, configure
from redbroker.engine.rules.streams_groups.member import Member, member_from_json, tasks_from_json, tasks_to_json
from redbroker.engine.rules.streams_groups.topology import Topology, topology_from_json
from redbroker.engine.rules.subscriptions import KnownTopic


@dataclass(frozen=True, slots=True)
class StreamsGroup:
    """A group. `topics` are those of the topology that exist; `configured` follows from both.

    `target` was computed at `target_ms` for `target_epoch`. The first one waits until `delayed_until_ms`.
    `shutdown_by` is the member that has asked all others to stop. `endpoints_epoch` increases when the tasks of an
    endpoint change.
    """

    topology: Topology
    configured: Configured
    topics: Mapping[str, KnownTopic] = field(default_factory=dict)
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
        if self.needs_assignment:
            return "Assigning"
        return "Stable" if all(member.reconciled(self.epoch) for member in self.members.values()) else "Reconciling"

    @property
    def needs_assignment(self) -> bool:
        """Whether the target of the group's epoch is not computed yet."""
        return self.epoch > self.target_epoch

    def build_sessions(self) -> dict[str, Session]:
        """Return the session of each member, by member id.

        None counts as reconciled: every heartbeat must reach the state machine, because its response has a status.
        """
        return {
            member.id: Session(
                self.session_timeout_ms,
                member.epoch,
                member.instance_id,
                reconciled=False,
                keeps_deadline=member.is_away,
            )
            for member in self.members.values()
        }

    @property
    def next_deadline_ms(self) -> int | None:
        """The earliest deadline of a member, or the end of the delay before the first assignment."""
        deadlines_ms = []
        for member in self.members.values():
            deadlines_ms.extend(member.deadlines)
        if self.delayed_until_ms is not None:
            deadlines_ms.append(self.delayed_until_ms)
        return min(deadlines_ms, default=None)

    def postpone_deadlines(self, due_ms: int) -> StreamsGroup:
        """Return the group with the members' earlier deadlines postponed to `due_ms`; the same object if none is."""
        if not has_deadline_before(self.members, due_ms):
            return self
        members = {member_id: member.postpone_deadlines(due_ms) for member_id, member in self.members.items()}
        return replace(self, members=members)

    def is_subscribed(self, topic: str) -> bool:
        """Return whether the group has members, and its topology reads this topic."""
        return bool(self.members) and topic in self.topology.sources

    def collect_sources(self) -> dict[str, dict[str, int]]:
        """Return the existing topics that each subtopology reads: `{subtopology id: {topic: number of partitions}}`."""
        sources = {}
        for subtopology in self.topology.subtopologies:
            existing_names = [name for name in sorted(subtopology.sources) if name in self.topics]
            sources[subtopology.id] = {name: self.topics[name].partitions for name in existing_names}
        return sources

    def describe_owners(self) -> dict[str, str]:
        """Return who reads each partition in an active task: `topic:partition` -> `member_id epoch client_id host`.

        The epoch is that in which the member got the task. Commits with an older member epoch are checked by it.
        """
        sources = self.collect_sources()
        owners = {}
        for member in self.members.values():
            for (subtopology, partition), epoch in member.since.items():
                owner = f"{member.id} {epoch} {member.client_id[:200]} {member.client_host}"
                for topic, partition_count in sources[subtopology].items():
                    if partition < partition_count:
                        owners[f"{topic}:{partition}"] = owner
        return owners

    def to_json(self) -> dict[str, Any]:
        """Return the value to store. `configured` is left out, because it follows from the topology and the topics."""
        return {
            "type": self.type,
            "topology": self.topology.to_json(),
            "topics": {name: list(topic) for name, topic in self.topics.items()},
            "members": {member.id: member.to_json() for member in self.members.values()},
            "target": {member_id: tasks_to_json(tasks) for member_id, tasks in self.target.items()},
            **{name: getattr(self, name) for name in VERBATIM_FIELDS},
            **self.extra,
        }


VERBATIM_FIELDS = (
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
"""The fields of `StreamsGroup` that are stored without a conversion."""
FIELDS = {"type", "topology", "topics", "members", "target", *VERBATIM_FIELDS}


def from_json(value: Mapping[str, Any]) -> StreamsGroup:
    """Build a streams group from its stored value, also one of a newer version."""
    topology = topology_from_json(value["topology"])
    topics = {name: KnownTopic(*stored[:2]) for name, stored in value["topics"].items()}
    return StreamsGroup(
        topology=topology,
        configured=configure_topology(topology, topics),
        topics=topics,
        members={member_id: member_from_json(member_id, stored) for member_id, stored in value["members"].items()},
        target={member_id: tasks_from_json(stored) for member_id, stored in value["target"].items()},
        extra=extract_unknown_fields(value, FIELDS),
        **{name: value[name] for name in VERBATIM_FIELDS},
    )


def configure_topology(topology: Topology, topics: Mapping[str, KnownTopic]) -> Configured:
    """Return the numbers of tasks, the missing topics and the problem of a topology, if exactly these topics exist."""
    return configure(topology, {name: topic.partitions for name, topic in topics.items()})


def list_task_partitions(tasks: Iterable[Task], sources: Mapping[str, Mapping[str, int]]) -> dict[str, list[int]]:
    """Return the partitions that these tasks read, by topic. `sources` is from `StreamsGroup.collect_sources`."""
    partitions_by_topic: dict[str, list[int]] = {}
    for subtopology, partition in sorted(tasks):
        for topic, partition_count in sources[subtopology].items():
            if partition < partition_count:
                partitions_by_topic.setdefault(topic, []).append(partition)
    return partitions_by_topic


def remove_members(group: StreamsGroup, member_ids: Collection[str]) -> StreamsGroup:
    """Return the group without these members, in a new epoch; the same object if it has none of them.

    A group that becomes empty needs no assignment, and forgets its delay and a request to shut down.
    """
    members = {member_id: member for member_id, member in group.members.items() if member_id not in member_ids}
    if len(members) == len(group.members):
        return group
    target = {member_id: tasks for member_id, tasks in group.target.items() if member_id in members}
    group = replace(group, members=members, target=target, epoch=group.epoch + 1)
    if members:
        return group
    return replace(group, target_epoch=group.epoch, target_ms=0, delayed_until_ms=None, shutdown_by=None)


def compute_target(group: StreamsGroup, now_ms: int) -> StreamsGroup:
    """Return the group with a new target assignment for its epoch, which is empty unless the topics are ready."""
    target = {}
    if group.configured.ready:
        candidates = {}
        for member in group.members.values():
            candidates[member.id] = Candidate(member.client.process_id, member.assigned, member.offsets)
        stateful_ids = {subtopology.id for subtopology in group.topology.subtopologies if subtopology.changelogs}
        target = assign(candidates, group.configured.tasks, stateful_ids, group.standby_replicas)
    return replace(group, target=target, target_epoch=group.epoch, target_ms=now_ms, delayed_until_ms=None)
