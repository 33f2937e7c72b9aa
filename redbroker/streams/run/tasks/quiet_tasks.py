"""Lets the task of a quiet partition release what it holds, such as timers and final windows.

`state/silence.py` has the rule. This module reads what it needs: the stream times of all tasks of a subtopology, and
after that where the topics of this process's tasks end. While nothing changes, it sends no request for its own tasks.
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.engine.keys import TaskKeys
from redbroker.streams.run.tasks.log_ends import get_topic
from redbroker.streams.state.silence import Look

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.streams.plan.nodes import Subtopology
    from redbroker.streams.run.tasks.task import Task


QUIET_LOOK_S = 1.0
GAP_S = 3.0
"""If two looks are further apart, Redis or this machine has stalled, and producers may have stalled with it."""
IDLE_AFTER_S = 30.0
IDLE_LOOK_S = 10.0
"""Once the times of other processes have stood still for `IDLE_AFTER_S`, they are read only so often."""


class QuietTasks:
    """Finds the tasks of this process whose partitions are quiet, and sets how far they may follow the others.

    subtopologies   those that hold results and read a topic of the application. The others have nothing to release,
                    or get the time of all partitions through their internal topics
    """

    def __init__(
        self,
        engine: Engine,
        application_id: str,
        subtopologies: Iterable[Subtopology],
        clock: Callable[[], int],
    ) -> None:
        self._engine = engine
        self._application_id = application_id
        self._clock = clock
        self.subtopologies = set(filter(_can_be_quiet, subtopologies))
        self._stored_times: defaultdict[Subtopology, StoredTimes] = defaultdict(StoredTimes)
        self._looked_at: dict[Task, tuple[int, int]] = {}  # the arrivals and the time of the others, at the last look
        self._last_look_s = math.inf
        self._lock = asyncio.Lock()

    async def refresh(self, all_tasks: Iterable[Task]) -> None:
        """Look at the partitions of all tasks of this process, and wake those that can release something now.

        Raises KafkaError if Redis fails. The wait of all tasks then begins again.
        """
        tasks = [task for task in all_tasks if task.subtopology in self.subtopologies]
        async with self._lock:
            try:
                await self._look(tasks)
            except KafkaError:
                _interrupt(tasks)
                raise

    async def _look(self, tasks: Sequence[Task]) -> None:
        """Give a new `Look` to each task for which it can change something."""
        clock_ms = self._clock()
        others_ms_by_task: dict[Task, int] = {}
        for subtopology in self.subtopologies:
            own_tasks = [task for task in tasks if task.subtopology is subtopology]
            _share_largest_lag(own_tasks)
            others_ms_by_task |= await self._load_others_ms(subtopology, own_tasks)
        # A time from a clock that is ahead would look like a lag of all other partitions.
        others_ms_by_task = {task: min(time_ms, clock_ms) for task, time_ms in others_ms_by_task.items()}
        facts = {task: (task.arrival_count, others_ms) for task, others_ms in others_ms_by_task.items()}
        changed_tasks = []
        for task, others_ms in others_ms_by_task.items():
            may_follow = task.time.silence.may_reach(task.next_result_ms, others_ms, clock_ms)
            if may_follow or facts[task] != self._looked_at.get(task):
                changed_tasks.append(task)
        ends = await self._load_ends(changed_tasks)
        self._looked_at = facts

        now_s = asyncio.get_running_loop().time()
        has_stalled = now_s - self._last_look_s > GAP_S
        self._last_look_s = now_s
        if has_stalled:
            _interrupt(tasks)
            clock_ms = self._clock()
        for task in changed_tasks:
            arrival_count, others_ms = facts[task]
            is_done = task.arrival_count == arrival_count and _has_processed(task, ends[task])
            if not is_done:
                del self._looked_at[task]  # the lag of these records is measured at the next look
            silence = task.time.silence
            silence.observe(Look(clock_ms, others_ms, task.time.seen_ms, sum(ends[task].values()), is_done))
            if task.time.seen_ms < task.next_result_ms <= silence.follow_ms:
                task.wake()

    async def _load_others_ms(self, subtopology: Subtopology, tasks: Sequence[Task]) -> dict[Task, int]:
        """Return for each of these tasks the largest stream time of the other tasks of their subtopology.

        It is -1 if other processes run some of them, and none of these holds a result: that saves the requests.
        """
        if not tasks:
            return {}
        partition_count = max(get_topic(self._engine, source.topic).partitions for source in subtopology.sources)
        if partition_count == 1:
            return {}
        times_ms = {task.partition: task.time.seen_ms for task in tasks}
        distant_partitions = [partition for partition in range(partition_count) if partition not in times_ms]
        if distant_partitions:
            if all(task.next_result_ms == math.inf for task in tasks):
                self._stored_times.pop(subtopology, None)
                return dict.fromkeys(tasks, -1)
            stored_times = self._stored_times[subtopology]
            now_s = asyncio.get_running_loop().time()
            if stored_times.is_outdated(now_s):
                stored_times.update(await self._load_stored_times(subtopology, distant_partitions), now_s)
            times_ms = {**stored_times.by_partition, **times_ms}
        leader = max(times_ms, key=times_ms.__getitem__)
        leader_ms = times_ms.pop(leader)
        second_ms = max(times_ms.values(), default=-1)
        return {task: second_ms if task.partition == leader else leader_ms for task in tasks}

    async def _load_stored_times(self, subtopology: Subtopology, partitions: Sequence[int]) -> dict[int, int]:
        """Read the stream time of the last commit of some tasks, by partition."""
        requests = []
        for partition in partitions:
            keys = TaskKeys(self._engine.settings.key_prefix, self._application_id, subtopology.name, partition)
            requests.append(self._engine.storage.call(keys.task, "HGET", keys.task, "seen"))
        replies = await asyncio.gather(*requests)
        return {partition: int(reply or -1) for partition, reply in zip(partitions, replies, strict=True)}

    async def _load_ends(self, tasks: Sequence[Task]) -> dict[Task, dict[str, int]]:
        """Return where each topic ends whose records end the silence of a task, with those of open transactions."""
        ends: dict[Task, dict[str, int]] = {task: {} for task in tasks}
        logs = []
        for task in tasks:
            topics = [get_topic(self._engine, name) for name in task.timing_topics]
            logs += [(task, topic) for topic in topics if task.partition < topic.partitions]
        if not logs:
            return ends
        all_bounds = await self._engine.log.bounds([(topic, task.partition) for task, topic in logs])
        for (task, topic), bounds in zip(logs, all_bounds, strict=True):
            if isinstance(bounds, KafkaError):
                raise bounds
            ends[task][topic.name] = bounds.log_end_offset
        return ends


class StoredTimes:
    """The stream times of the tasks of one subtopology that other processes run, as they were last read."""

    def __init__(self) -> None:
        self.by_partition: Mapping[int, int] = {}
        self._read_s = -math.inf
        self._changed_s = -math.inf

    def is_outdated(self, now_s: float) -> bool:
        """Return whether it is time to read them again."""
        return now_s - self._changed_s < IDLE_AFTER_S or now_s - self._read_s >= IDLE_LOOK_S

    def update(self, times_ms: Mapping[int, int], now_s: float) -> None:
        """Keep the times that were read at `now_s`."""
        if times_ms != self.by_partition:
            self._changed_s = now_s
        self.by_partition = times_ms
        self._read_s = now_s


def _can_be_quiet(subtopology: Subtopology) -> bool:
    """Return whether a subtopology holds results until a stream time that only its own partition can give it."""
    has_own_topic = not all(source.internal for source in subtopology.sources)
    return has_own_topic and any(node.delay is not None and node.stores for node in subtopology.nodes)


def _share_largest_lag(tasks: Sequence[Task]) -> None:
    """Give all these tasks the largest lag of any: if one was behind, their topics are not written in time order."""
    lag_ms = max((task.time.silence.lag_ms for task in tasks), default=0)
    for task in tasks:
        task.time.silence.lag_ms = lag_ms


def _has_processed(task: Task, ends: Mapping[str, int]) -> bool:
    """Return whether a task has processed its topics up to these offsets."""
    return all((task.inputs.by_topic[topic].offset or 0) >= end for topic, end in ends.items())


def _interrupt(tasks: Iterable[Task]) -> None:
    for task in tasks:
        task.time.silence.interrupt()
