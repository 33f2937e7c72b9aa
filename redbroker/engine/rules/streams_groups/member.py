"""A member of a streams group, and how it gets from its current tasks to its target assignment.

Its states are those of `reconciliation.py`, with tasks instead of partitions. There are two rules:

* A task becomes active only after its last member has revoked it.
* The members of a process share a directory of state, so only one of them can have a task, as active or as standby.

A member that changes the role of a task keeps it meanwhile, so that it need not open the state again. As in Kafka 4.4,
no member ever has a warm-up task.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import asdict, dataclass, field, fields, replace
from typing import Any

from redbroker.base.later_fields import extract_unknown_fields
from redbroker.engine.rules.group import LaterValue
from redbroker.engine.rules.reconciliation import (
    LEAVE_STATIC,
    STABLE,
    UNRELEASED,
    UNREVOKED,
    partitions_from_json,
    partitions_to_json,
)
from redbroker.engine.rules.streams_groups.assignor import Task, Tasks

NO_TASKS = Tasks()
ENTRY_BYTES = 20
"""What an offset or a tag takes in the stored group, without its strings."""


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
        """The approximate stored size of what it has reported: process id, endpoint, tags and offsets."""
        client = self.client
        endpoint_host = client.endpoint[0] if client.endpoint else ""
        strings = [client.process_id, endpoint_host]
        strings += [name + value for name, value in client.tags.items()]
        strings += [subtopology for subtopology, _ in (*self.offsets, *self.end_offsets)]
        return sum(map(len, strings)) + ENTRY_BYTES * len(strings)

    @property
    def is_away(self) -> bool:
        """Whether it is a static member that has left temporarily."""
        return self.epoch == LEAVE_STATIC

    @property
    def deadlines(self) -> list[int]:
        """Its deadline to revoke tasks, if it has to."""
        return [] if self.revoke_by_ms is None else [self.revoke_by_ms]

    def postpone_deadlines(self, due_ms: int) -> Member:
        """Return the member with its deadline postponed to `due_ms`, if it has an earlier one."""
        return self if self.revoke_by_ms is None else replace(self, revoke_by_ms=max(self.revoke_by_ms, due_ms))

    def reconciled(self, epoch: int) -> bool:
        """Return whether the member has its whole target of this epoch."""
        return self.state == STABLE and self.epoch == epoch

    def to_json(self) -> dict[str, Any]:
        """Return the value to store, without the member id."""
        return {
            **asdict(self.client),
            "epoch": self.epoch,
            "previous_epoch": self.previous_epoch,
            "state": self.state,
            "assigned": tasks_to_json(self.assigned),
            "revoking": tasks_to_json(self.revoking),
            "revoke_by_ms": self.revoke_by_ms,
            "since": task_numbers_to_json(self.since),
            "offsets": task_numbers_to_json(self.offsets),
            "end_offsets": task_numbers_to_json(self.end_offsets),
            **self.extra,
        }


def advance(
    member: Member, target: Tasks, *, target_epoch: int, others: Collection[Member], owned: Tasks | None, now_ms: int
) -> Member:
    """Move a member one step towards its target, and return it.

    The member first revokes what is not in its target, and does not reach `target_epoch` before it has confirmed that.
    Then it gets the tasks that are free, and waits for the rest.

    `others` are the other members. `owned` are the tasks that the member reports to have, or None without a report.
    """
    if member.state == UNREVOKED and may_still_own(member.revoking, owned):
        return member
    current = member.assigned
    free = find_free_tasks(member, target, others)
    # A task that only changes its role stays with the member, so that it need not open the state again.
    to_revoke = Tasks(active=current.active - target.active, standby=current.standby - target.standby - target.active)
    demoted = current.active & free.standby
    kept = Tasks(active=current.active & target.active, standby=(current.standby - to_revoke.standby) | demoted)
    if any(to_revoke) and may_still_own(to_revoke, owned):
        has_just_revoked = member.state == UNREVOKED
        return replace(
            member,
            epoch=member.epoch + 1 if has_just_revoked else member.epoch,
            previous_epoch=member.epoch,
            state=UNREVOKED,
            assigned=kept,
            revoking=to_revoke,
            since={task: member.since[task] for task in current.active},
            revoke_by_ms=now_ms + member.rebalance_timeout_ms,
        )
    assigned = Tasks(active=kept.active | free.active, standby=(kept.standby - free.active) | free.standby)
    kept_since = {task: member.since[task] for task in kept.active}
    return replace(
        member,
        epoch=target_epoch,
        previous_epoch=member.epoch,
        state=STABLE if assigned == target else UNRELEASED,
        assigned=assigned,
        revoking=NO_TASKS,
        since=dict.fromkeys(free.active, target_epoch) | kept_since,
        revoke_by_ms=None,
    )


def find_free_tasks(member: Member, target: Tasks, others: Iterable[Member]) -> Tasks:
    """Return the tasks of its target that a member does not have yet, and can get now.

    A task cannot become active while it is active in another member. It cannot get any role while another member of
    the same process has it, because they share the directory of its state. As in Kafka, a task that the member has just
    revoked returns only with the next heartbeat.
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


def may_still_own(revoking: Tasks, owned: Tasks | None) -> bool:
    """Return whether a member that reports `owned` may still have a task of `revoking`, in the same role."""
    if owned is None:
        return True
    return any(revoked & reported for revoked, reported in zip(revoking, owned, strict=True))


# --- the stored value --------------------------------------------------------------------------------------------


def task_numbers_to_json(numbers: Mapping[Task, int]) -> list[list[Any]]:
    """Return an epoch or offset of each task as `[[subtopology, partition, number], …]`."""
    return [[*task, number] for task, number in numbers.items()]


def task_numbers_from_json(stored: list[list[Any]]) -> dict[Task, int]:
    """Return the epoch or offset of each task from the value that `task_numbers_to_json` has returned."""
    return {(subtopology, partition): number for subtopology, partition, number, *_ in stored}


def tasks_to_json(tasks: Tasks) -> dict[str, Any]:
    """Return tasks as `{role: {subtopology: [partition, …]}}`, without the roles that have none."""
    return {role: partitions_to_json(role_tasks) for role, role_tasks in tasks._asdict().items() if role_tasks}


def tasks_from_json(value: Mapping[str, Any]) -> Tasks:
    """Build tasks from the value that `tasks_to_json` has returned.

    Raises LaterValue for another role: a later version may assign warm-up tasks, for which this one has no rules.
    """
    if unknown_roles := value.keys() - {"active", "standby"}:
        raise LaterValue(f"{min(unknown_roles)} tasks")
    return Tasks(**{role: partitions_from_json(stored) for role, stored in value.items()})


FIELDS = Member("").to_json().keys()


def member_from_json(member_id: str, value: Mapping[str, Any]) -> Member:
    """Build a member from its stored value, also one of a newer version. Raises LaterValue for an unknown state."""
    if value["state"] not in (STABLE, UNREVOKED, UNRELEASED):
        raise LaterValue(f"a member in the state {value['state']}")
    client = Client(**{client_field.name: value[client_field.name] for client_field in fields(Client)})
    if client.endpoint:  # JSON has made it a list
        client = replace(client, endpoint=(client.endpoint[0], client.endpoint[1]))
    return Member(
        id=member_id,
        client=client,
        epoch=value["epoch"],
        previous_epoch=value["previous_epoch"],
        state=value["state"],
        assigned=tasks_from_json(value["assigned"]),
        revoking=tasks_from_json(value["revoking"]),
        since=task_numbers_from_json(value["since"]),
        revoke_by_ms=value["revoke_by_ms"],
        offsets=task_numbers_from_json(value["offsets"]),
        end_offsets=task_numbers_from_json(value["end_offsets"]),
        extra=extract_unknown_fields(value, FIELDS),
    )
