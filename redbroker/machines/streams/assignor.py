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

from __future__ import annotations

import heapq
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
        return len(self.tasks) / len(self.members)


@dataclass(slots=True)
class Member:
    """A member with its new tasks. The active ones come first."""

    process: Process
    tasks: list[Task] = field(default_factory=list)


@dataclass(slots=True)
class Share:
    """The number of tasks per member, rounded up. When a member reaches it, the other members share the other tasks."""

    tasks: int
    members: int

    @property
    def size(self) -> int:
        return -(-self.tasks // self.members) if self.members else 0

    def count(self, member: Member) -> None:
        """Call this when the member has got a task."""
        if len(member.tasks) == self.size:
            self.tasks -= len(member.tasks)
            self.members -= 1


def assign(
    members: Mapping[str, Candidate], tasks: Mapping[str, int], stateful: Set[str], standby_replicas: int
) -> dict[str, Tasks]:
    """The target of each member. `tasks` is their number by subtopology id, and `stateful` has the ids with state."""
    if not members:
        return {}
    everything = [(name, number) for name, count in tasks.items() for number in range(count)]
    everything.sort(key=lambda task: (task[1], task[0]))  # so that a member keeps some tasks of each subtopology
    with_state = [task for task in everything if task[0] in stateful] if standby_replicas > 0 else []
    plan = Plan(members, len(everything) + len(with_state) * standby_replicas)
    plan.add_active(everything)
    active = {name: frozenset(member.tasks) for name, member in plan.members.items()}
    plan.add_standby(reversed(with_state), standby_replicas)
    return {name: Tasks(mine, frozenset(plan.members[name].tasks[len(mine) :])) for name, mine in active.items()}


class Plan:
    """An assignment while it is computed. `total` is the number of active and standby tasks."""

    def __init__(self, candidates: Mapping[str, Candidate], total: int) -> None:
        self.share = Share(total, len(candidates))
        self.processes: dict[str, Process] = {}
        self.members: dict[str, Member] = {}
        self.owners: dict[Task, Member] = {}
        self.holders: dict[Task, list[Member]] = {}  # the members that have the state of a task, the best one first
        copies: list[tuple[bool, int, str, Task]] = []
        for name, (process_id, tasks, offsets) in sorted(candidates.items()):
            process = self.processes.setdefault(process_id, Process())
            member = self.members[name] = Member(process)
            process.members.append(member)
            self.owners.update(dict.fromkeys(tasks.active, member))
            held = tasks.standby.union(offsets)
            copies += ((task not in tasks.standby, -offsets.get(task, 0), name, task) for task in held)
        for _, _, name, task in sorted(copies):
            self.holders.setdefault(task, []).append(self.members[name])

    def add_active(self, tasks: list[Task]) -> None:
        share = Share(len(tasks), len(self.members))
        for choose in (self.owner, self.holder):
            rest = []
            for task in tasks:
                if (member := choose(task)) and len(member.tasks) < share.size:
                    self.give(member, task)
                    share.count(member)
                else:
                    rest.append(task)
            tasks = rest
        self.spread((task, 1) for task in sorted(tasks))

    def add_standby(self, tasks: Iterable[Task], replicas: int) -> None:
        rest = []
        for task in tasks:
            wanted = replicas
            while wanted and (self.offer(self.owner(task), task) or self.offer(self.holder(task), task)):
                wanted -= 1
            if wanted:
                rest.append((task, wanted))
        self.spread(sorted(rest, reverse=True))

    def owner(self, task: Task) -> Member | None:
        """The member that has run the task, unless its process has got the task again."""
        member = self.owners.get(task)
        return member if member and task not in member.process.tasks else None

    def holder(self, task: Task) -> Member | None:
        """The best member with the state of the task. A worse one wins if it and its process both have less to do."""
        best = None
        for each in self.holders.get(task, ()):
            if task not in each.process.tasks and (
                best is None or (len(each.tasks) < len(best.tasks) and each.process.load < best.process.load)
            ):
                best = each
        return best

    def offer(self, member: Member | None, task: Task) -> bool:
        """Give a standby task to the member, unless it has its share."""
        if member is None or len(member.tasks) >= self.share.size:
            return False
        self.give(member, task)
        return True

    def give(self, member: Member, task: Task) -> None:
        member.tasks.append(task)
        member.process.tasks.add(task)
        self.share.count(member)

    def spread(self, wanted: Iterable[tuple[Task, int]]) -> None:
        """Step 3: give each task to this number of processes, if so many do not have it yet."""
        processes = list(self.processes.values())
        by_load = sorted((each.load, place) for place, each in enumerate(processes))  # a sorted list is a heap
        threads = [sorted((len(one.tasks), index) for index, one in enumerate(each.members)) for each in processes]
        for task, copies in wanted:
            asked = []
            given = 0
            while given < copies and by_load:
                _, place = heapq.heappop(by_load)
                asked.append(place)
                if task not in processes[place].tasks:
                    count, index = threads[place][0]
                    heapq.heapreplace(threads[place], (count + 1, index))
                    self.give(processes[place].members[index], task)
                    given += 1
            for place in asked:
                heapq.heappush(by_load, (processes[place].load, place))
