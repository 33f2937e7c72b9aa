"""A member of a streams group, and how it gets from its current tasks to its target assignment.

Its states are those of `reconciliation.py`, with tasks instead of partitions. There are two rules:

* A task becomes active only after its last member has revoked it.
* The members of a process share a directory of state, so only one of them can have a task, as active or as standby.

A member that changes the role of a task keeps it meanwhile, so that it need not open the state again. As in Kafka 4.4,
no member ever has a warm-up task.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import asdict, dataclass, field, fields, replace
from typing import Any

from redbroker.base.later_fields import later_fields
from redbroker.machines.group import LaterValue
from redbroker.machines.reconciliation import (
    LEAVE_STATIC,
    STABLE,
    UNRELEASED,
    UNREVOKED,
    partitions_from_json,
    partitions_to_json,
)
from redbroker.machines.streams.assignor import Task, Tasks

NO_TASKS = Tasks()
ENTRY_BYTES = 20
"""What an offset or a tag takes in the stored group, without its texts."""


@dataclass(frozen=True, slots=True)
class Client:
    """What a member says about itself. `endpoint` is the host and port at which it answers queries."""

    id: str = ""
    host: str = ""
    instance_id: str | None = None
    rack_id: str | None = None
    rebalance_timeout_ms: int = -1
    topology_epoch: int = -1
    process_id: str = ""
    endpoint: tuple[str, int] | None = None
    tags: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Member:
    """One member. It may run `assigned`. It must revoke `revoking` and has not confirmed it yet.

    `since` is the epoch in which it got each active task. `offsets` and `end_offsets` are what it has reported about
    the changelogs of the tasks whose state it has.
    """

    id: str
    client: Client = Client()
    epoch: int = 0
    previous_epoch: int = 0
    state: str = STABLE
    assigned: Tasks = NO_TASKS
    revoking: Tasks = NO_TASKS
    since: Mapping[Task, int] = field(default_factory=dict)
    revoke_by_ms: int | None = None
    offsets: Mapping[Task, int] = field(default_factory=dict)
    end_offsets: Mapping[Task, int] = field(default_factory=dict)
    extra: Mapping[str, Any] = field(default_factory=dict)  # see later_fields.py

    @property
    def client_id(self) -> str:
        return self.client.id

    @property
    def client_host(self) -> str:
        return self.client.host

    @property
    def instance_id(self) -> str | None:
        return self.client.instance_id

    @property
    def rebalance_timeout_ms(self) -> int:
        return self.client.rebalance_timeout_ms

    @property
    def nbytes(self) -> int:
        """The size of what it has reported."""
        client = self.client
        texts = [client.process_id, client.endpoint[0] if client.endpoint else "", *map("".join, client.tags.items())]
        texts += [subtopology for subtopology, _ in (*self.offsets, *self.end_offsets)]
        return sum(map(len, texts)) + ENTRY_BYTES * len(texts)

    @property
    def away(self) -> bool:
        """Whether it is a static member that has left temporarily."""
        return self.epoch == LEAVE_STATIC

    @property
    def deadlines(self) -> list[int]:
        """Its deadline to revoke tasks, if it has to."""
        return [] if self.revoke_by_ms is None else [self.revoke_by_ms]

    def not_before(self, due_ms: int) -> Member:
        """The member, with a deadline at or after `due_ms`."""
        return self if self.revoke_by_ms is None else replace(self, revoke_by_ms=max(self.revoke_by_ms, due_ms))

    def reconciled(self, epoch: int) -> bool:
        """Whether the member has its whole target of this epoch."""
        return self.state == STABLE and self.epoch == epoch

    def to_json(self) -> dict[str, Any]:
        """The stored value, without the id."""
        return {
            **asdict(self.client),
            "epoch": self.epoch,
            "previous_epoch": self.previous_epoch,
            "state": self.state,
            "assigned": tasks_to_json(self.assigned),
            "revoking": tasks_to_json(self.revoking),
            "revoke_by_ms": self.revoke_by_ms,
            **{name: [[*task, number] for task, number in getattr(self, name).items()] for name in BY_TASK},
            **self.extra,
        }


def advance(
    member: Member, target: Tasks, epoch: int, others: Collection[Member], owned: Tasks | None, now_ms: int
) -> Member:
    """The member after a heartbeat. It revokes first, then gets free tasks, then waits.

    `target` belongs to `epoch`. `owned` are the tasks that the member reports to have, or None.
    """
    if member.state == UNREVOKED and still_owned(member.revoking, owned):
        return member
    has = member.assigned
    free = free_tasks(member, target, others)
    revoke = Tasks(has.active - target.active, has.standby - target.standby - target.active)
    keep = Tasks(has.active & target.active, (has.standby - revoke.standby) | (has.active & free.standby))
    moved = replace(member, previous_epoch=member.epoch)
    if any(revoke) and still_owned(revoke, owned):
        return replace(
            moved,
            epoch=member.epoch + (member.state == UNREVOKED),
            state=UNREVOKED,
            assigned=keep,
            revoking=revoke,
            since={task: member.since[task] for task in has.active},
            revoke_by_ms=now_ms + member.rebalance_timeout_ms,
        )
    assigned = Tasks(keep.active | free.active, (keep.standby - free.active) | free.standby)
    return replace(
        moved,
        epoch=epoch,
        state=STABLE if assigned == target else UNRELEASED,
        assigned=assigned,
        revoking=NO_TASKS,
        since=dict.fromkeys(free.active, epoch) | {task: member.since[task] for task in keep.active},
        revoke_by_ms=None,
    )


def free_tasks(member: Member, target: Tasks, others: Iterable[Member]) -> Tasks:
    """The tasks of its target that a member does not have yet, and can get now.

    As in Kafka, a task that it has just revoked returns with the next heartbeat.
    """
    revoked = member.revoking.active | member.revoking.standby
    active = target.active - member.assigned.active - revoked
    standby = target.standby - member.assigned.standby - revoked
    for other in others:
        for held in (other.assigned, other.revoking):
            active -= held.active
            if other.client.process_id == member.client.process_id:
                active = active - held.standby
                standby = standby - held.active - held.standby
    return Tasks(active, standby)


def still_owned(revoking: Tasks, owned: Tasks | None) -> bool:
    """Whether a member may still have one of these tasks."""
    return owned is None or any(first & second for first, second in zip(revoking, owned, strict=True))


# --- the stored value --------------------------------------------------------------------------------------------

BY_TASK = ("since", "offsets", "end_offsets")


def tasks_to_json(tasks: Tasks) -> dict[str, Any]:
    """The numbers of the tasks, by their role and subtopology."""
    return {role: partitions_to_json(each) for role, each in tasks._asdict().items() if each}


def tasks_from_json(value: Mapping[str, Any]) -> Tasks:
    """Read `tasks_to_json`. A later version may assign warm-up tasks, for which this one has no rules."""
    if unknown := value.keys() - {"active", "standby"}:
        raise LaterValue(f"{min(unknown)} tasks")
    return Tasks(**{role: partitions_from_json(each) for role, each in value.items()})


FIELDS = Member("").to_json().keys()


def member_from_json(member_id: str, value: Mapping[str, Any]) -> Member:
    """Read `Member.to_json`, also of newer versions."""
    if value["state"] not in (STABLE, UNREVOKED, UNRELEASED):
        raise LaterValue(f"a member in the state {value['state']}")
    client = Client(**{each.name: value[each.name] for each in fields(Client)})
    since, offsets, end_offsets = ({(each[0], each[1]): each[2] for each in value[name]} for name in BY_TASK)
    return Member(
        member_id,
        replace(client, endpoint=client.endpoint and (client.endpoint[0], client.endpoint[1])),
        value["epoch"],
        value["previous_epoch"],
        value["state"],
        tasks_from_json(value["assigned"]),
        tasks_from_json(value["revoking"]),
        since,
        value["revoke_by_ms"],
        offsets,
        end_offsets,
        later_fields(value, FIELDS),
    )
