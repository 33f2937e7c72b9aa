"""The sticky assignor of streams groups. It computes which member runs which task, by Kafka's rules.

Each task is active in exactly one member:

1. It stays with the member that runs it, unless that member has its share.
2. Otherwise it goes to a member that has its state, unless that member has its share. Members with a standby task come
   first, then those that have reported the highest offset.
3. The other tasks go to the process with the fewest tasks per member, and there to the member with the fewest tasks.

The standby tasks of stateful subtopologies follow in the same three steps. A process never has a task twice, so there
are fewer standby tasks if there are too few processes. As in Kafka, tags and racks have no effect, and the result has
no warm-up tasks. Equal arguments have equal results.
"""

import heapq
import math
from collections.abc import Iterable, Mapping, Set
from dataclasses import dataclass, field
from typing import NamedTuple

Task = tuple[str, int]
"""(subtopology id, partition)"""


class Tasks(NamedTuple):
    """The tasks of a member, by role."""

    active: frozenset[Task] = frozenset()
    standby: frozenset[Task] = frozenset()
    warmup: frozenset[Task] = frozenset()


class Candidate(NamedTuple):
    """A member: its process, the tasks that are assigned to it now (not its target), and its reported task offsets."""

    process_id: str
    tasks: Tasks = Tasks()
    offsets: Mapping[Task, int] = {}


@dataclass(slots=True)
class Process:
    """An instance of the application. Its threads are the members."""

    members: list[Member] = field(default_factory=list)
    tasks: set[Task] = field(default_factory=set)

    @property
    def load(self) -> float:
        """The average number of tasks per member."""
        return len(self.tasks) / len(self.members)


@dataclass(slots=True)
class Member:
    """A member with its new tasks. The active ones come first."""

    process: Process
    tasks: list[Task] = field(default_factory=list)


@dataclass(slots=True)
class Share:
    """Keeps track of a member's fair share: `tasks` are left for the `members` that have not reached theirs."""

    tasks: int
    members: int

    @property
    def size(self) -> int:
        """The number of tasks per member, rounded up; 0 if all members have reached their share."""
        return math.ceil(self.tasks / self.members) if self.members else 0

    def note_task(self, member: Member) -> None:
        """Note that the member has got a task. If it has reached its share, the others share the remaining tasks."""
        if len(member.tasks) == self.size:
            self.tasks -= len(member.tasks)
            self.members -= 1


def assign(
    members: Mapping[str, Candidate], tasks: Mapping[str, int], stateful: Set[str], standby_replicas: int
) -> dict[str, Tasks]:
    """Return the target tasks of each member.

    `tasks` is the number of tasks by subtopology id. The tasks of the subtopologies in `stateful` also get up to
    `standby_replicas` standby copies.
    """
    if not members:
        return {}
    all_tasks: list[Task] = []
    for subtopology, count in tasks.items():
        all_tasks.extend((subtopology, partition) for partition in range(count))
    # By partition first, so that a member keeps some tasks of each subtopology.
    all_tasks.sort(key=lambda task: (task[1], task[0]))
    replicated_tasks = []
    if standby_replicas > 0:
        replicated_tasks = [(subtopology, partition) for subtopology, partition in all_tasks if subtopology in stateful]
    plan = Plan(members, total=len(all_tasks) + len(replicated_tasks) * standby_replicas)
    plan.add_active(all_tasks)
    active_by_member = {member_id: frozenset(member.tasks) for member_id, member in plan.members.items()}
    plan.add_standby(reversed(replicated_tasks), standby_replicas)
    target = {}
    for member_id, active in active_by_member.items():
        standby = plan.members[member_id].tasks[len(active) :]  # they were added after the active ones
        target[member_id] = Tasks(active, frozenset(standby))
    return target


class StateCopy(NamedTuple):
    """A member has the state of a task. These sort the best copy first: standby tasks, then the highest offset."""

    lacks_standby: bool
    negated_offset: int
    member_id: str
    task: Task


class Plan:
    """An assignment while it is computed. `total` is the number of active and standby tasks."""

    def __init__(self, candidates: Mapping[str, Candidate], total: int) -> None:
        self.share = Share(total, len(candidates))
        self.processes: dict[str, Process] = {}
        self.members: dict[str, Member] = {}
        self.previous_owners: dict[Task, Member] = {}  # the member in which each task is active now
        self.members_with_state: dict[Task, list[Member]] = {}  # the best one first
        copies: list[StateCopy] = []
        for member_id, (process_id, tasks, offsets) in sorted(candidates.items()):
            process = self.processes.setdefault(process_id, Process())
            member = Member(process)
            self.members[member_id] = member
            process.members.append(member)
            self.previous_owners.update(dict.fromkeys(tasks.active, member))
            for task in tasks.standby.union(offsets):
                lacks_standby = task not in tasks.standby
                copies.append(StateCopy(lacks_standby, -offsets.get(task, 0), member_id, task))
        for copy in sorted(copies):
            self.members_with_state.setdefault(copy.task, []).append(self.members[copy.member_id])

    def add_active(self, tasks: list[Task]) -> None:
        """Make each task active in one member: its previous owner, one with its state, or else the least loaded one.

        The first two get it only while they have less than their share of the active tasks.
        """
        active_share = Share(len(tasks), len(self.members))
        for find_member in (self.find_previous_owner, self.find_member_with_state):
            unassigned = []
            for task in tasks:
                member = find_member(task)
                if member and len(member.tasks) < active_share.size:
                    self.give(member, task)
                    active_share.note_task(member)
                else:
                    unassigned.append(task)
            tasks = unassigned
        self.spread((task, 1) for task in sorted(tasks))

    def add_standby(self, tasks: Iterable[Task], replicas: int) -> None:
        """Add `replicas` standby copies of each task: to its previous owner, members with its state, then others."""
        unassigned = []
        for task in tasks:
            missing_copies = replicas
            while missing_copies:
                accepted = self.offer_standby(self.find_previous_owner(task), task)
                if not accepted:
                    accepted = self.offer_standby(self.find_member_with_state(task), task)
                if not accepted:
                    unassigned.append((task, missing_copies))
                    break
                missing_copies -= 1
        self.spread(sorted(unassigned, reverse=True))

    def find_previous_owner(self, task: Task) -> Member | None:
        """Return the member that has run the task, or None if there is none or its process has got the task again."""
        member = self.previous_owners.get(task)
        return member if member and task not in member.process.tasks else None

    def find_member_with_state(self, task: Task) -> Member | None:
        """Return the member with the best copy of a task's state, among those whose process has not got the task.

        A member with a worse copy wins if it and its process both have less to do. Returns None if there is none.
        """
        best = None
        for member in self.members_with_state.get(task, ()):
            if task in member.process.tasks:
                continue
            if best is None or (len(member.tasks) < len(best.tasks) and member.process.load < best.process.load):
                best = member
        return best

    def offer_standby(self, member: Member | None, task: Task) -> bool:
        """Give a standby task to the member, unless it is None or has its share. Returns whether it got the task."""
        if member is None or len(member.tasks) >= self.share.size:
            return False
        self.give(member, task)
        return True

    def give(self, member: Member, task: Task) -> None:
        """Add a task to a member and its process, and count it towards the member's share of all tasks."""
        member.tasks.append(task)
        member.process.tasks.add(task)
        self.share.note_task(member)

    def spread(self, copies_by_task: Iterable[tuple[Task, int]]) -> None:
        """Give each task to this number of processes, the least loaded first, and there to the least loaded member.

        A process never gets a task twice, so a task gets fewer copies if there are too few processes.
        """
        processes = list(self.processes.values())
        # A heap of (load, process index), and for each process one of (tasks, member index). A sorted list is a heap.
        process_heap = sorted((process.load, index) for index, process in enumerate(processes))
        member_heaps = []
        for process in processes:
            member_heap = sorted((len(member.tasks), index) for index, member in enumerate(process.members))
            member_heaps.append(member_heap)
        for task, copies in copies_by_task:
            popped_indexes = []
            missing_copies = copies
            while missing_copies > 0 and process_heap:
                _, process_index = heapq.heappop(process_heap)
                popped_indexes.append(process_index)
                process = processes[process_index]
                if task in process.tasks:
                    continue
                member_heap = member_heaps[process_index]
                task_count, member_index = member_heap[0]
                heapq.heapreplace(member_heap, (task_count + 1, member_index))
                self.give(process.members[member_index], task)
                missing_copies -= 1
            for process_index in popped_indexes:
                heapq.heappush(process_heap, (processes[process_index].load, process_index))
