"""Fires the timers of `process` by the time of the fastest task, as if the topic had one partition.

    reports:0 ─► task 0, at 15:00                             1. load the stream time of the fastest task: 15:00
    reports:1 ─► task 1, at 09:00, with a timer for 12:00     2. after that, load where `reports:1` ends
                                                              3. once task 1 has processed so much, fire up to 15:00

The stream time of task 1 stays, so none of its records becomes late. Without a timer, there are no requests.
"""

import asyncio
import math
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, NamedTuple

from redbroker.features.streams.run.tasks.log_ends import get_topic, load_end_offsets
from redbroker.features.streams.storage.keys import TaskKeys

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.features.streams.plan.nodes import Subtopology
    from redbroker.features.streams.run.clock import Clock
    from redbroker.features.streams.run.tasks.task import Task


TIMER_LOOK_S = 2.0
SENDING_S = 1.0
"""The delay between steps 1 and 2. A producer's batches for several partitions are not stored at the same moment."""


class Target(NamedTuple):
    """The timers of a task are due up to `time_ms` once it has processed each of its topics up to `ends`."""

    time_ms: int
    ends: Mapping[str, int]

    def is_reached(self, task: Task) -> bool:
        """Return whether the task has processed these records. One that holds it by a failure is not processed."""
        return all((task.inputs.by_topic[topic].offset or 0) >= end for topic, end in self.ends.items())

    def limit_to(self, ends: Mapping[str, int]) -> Target:
        """Return the target without the records that a failover has lost, if the topics now end there."""
        return Target(self.time_ms, {topic: min(end, ends[topic]) for topic, end in self.ends.items()})


class TimerWatch:
    """Passes the time of the fastest task to the tasks of this process whose timers it makes due.

    A time after that of `clock` comes from a producer whose clock is ahead, so it waits. A test passes None.
    """

    def __init__(self, engine: Engine, application_id: str, clock: Clock | None) -> None:
        self._engine = engine
        self._application_id = application_id
        self._clock = clock
        self._targets: dict[Task, Target] = {}  # those that were not reached at the last look

    async def refresh(self, tasks: Collection[Task], *, sending_s: float = 0) -> None:
        """Take the three steps for these tasks, and wake those that have due timers. Raises KafkaError."""
        with_timers = {task.subtopology for task in tasks if task.next_shared_timer_ms < math.inf}
        fastest_ms = {subtopology: await self._load_fastest_ms(subtopology) for subtopology in with_timers}
        if sending_s and any(_has_due_timer(task, fastest_ms) for task in tasks):
            await asyncio.sleep(sending_s)
        due_tasks = [task for task in tasks if _has_due_timer(task, fastest_ms)]
        logs = [(topic, task.partition) for task in due_tasks for topic in task.inputs.by_topic]
        all_ends = await load_end_offsets(self._engine, logs, with_open_transactions=True) if logs else {}

        earlier_targets = self._targets
        self._targets = {}
        for task in due_tasks:
            ends = {topic: all_ends[topic, task.partition] for topic in task.inputs.by_topic}
            target = Target(fastest_ms[task.subtopology], ends)
            # Under load, a task never reaches the newest ends. So a target stays until it is reached.
            if task in earlier_targets and not target.is_reached(task):
                target = earlier_targets[task].limit_to(ends)
            if target.is_reached(task):
                task.share_time(target.time_ms)
            else:
                self._targets[task] = target

    async def _load_fastest_ms(self, subtopology: Subtopology) -> int:
        """Return the largest stream time that a task of a subtopology has committed, in any process."""
        task_count = max(get_topic(self._engine, source.topic).partitions for source in subtopology.sources)
        if task_count == 1:
            return -1  # there is no other task
        requests = []
        for partition in range(task_count):
            keys = TaskKeys(self._engine.settings.key_prefix, self._application_id, subtopology.name, partition)
            requests.append(self._engine.storage.call(keys.task, "HGET", keys.task, "time"))
        fastest_ms = max(int(stored or -1) for stored in await asyncio.gather(*requests))
        return fastest_ms if self._clock is None else min(fastest_ms, self._clock.now_ms())


def _has_due_timer(task: Task, fastest_ms: Mapping[Subtopology, int]) -> bool:
    """Return whether the fastest task has reached a timer of a task that is behind it."""
    time_ms = fastest_ms.get(task.subtopology, -1)
    return task.time.now_ms < time_ms and task.next_shared_timer_ms <= time_ms
