"""Looks at the partitions for which the tasks of this process wait, and sets the overdue time of each task.

`state/silence.py` has the rule. While no task waits, there are no requests.
"""

import asyncio
import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.features.streams.run.tasks.log_ends import get_topic, load_end_offsets
from redbroker.features.streams.state.silence import Overdue, Partition, Reading, Silence
from redbroker.features.streams.state.stored_waits import decode_reading, list_reading_fields
from redbroker.features.streams.storage.keys import TaskKeys

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.features.streams.plan.nodes import Subtopology
    from redbroker.features.streams.plan.waits import Waits
    from redbroker.features.streams.run.tasks.task import Task


LOOKS_PER_WAIT = 20
"""So a wait takes at most a tenth longer than it should."""
LOOK_MIN_S = 0.05
LOOK_MAX_S = 1.0
FOLLOW_LOOK_MAX_S = 10.0
"""Takes the place of `LOOK_MAX_S` if tasks only wait to release their own results. That can last all night."""
STALL_S = 3.0
"""If a look comes so much too late, Redis or this machine has stalled, and producers may have stalled with it."""


class SilenceWatch:
    """Watches the partitions that are awaited for one length of time, `wait_ms`."""

    def __init__(
        self,
        engine: Engine,
        application_id: str,
        all_waits: Mapping[Subtopology, Waits],
        clock: Callable[[], int],
        wait_ms: int,
    ) -> None:
        self.wait_ms = wait_ms
        self._engine = engine
        self._application_id = application_id
        self._readers = {source.topic: reader for reader in all_waits for source in reader.sources}
        holds_up_others = any(waits.meets_others and waits.wait_ms == wait_ms for waits in all_waits.values())
        self._look_max_s = LOOK_MAX_S if holds_up_others else FOLLOW_LOOK_MAX_S
        self._clock = clock
        self._silence = Silence(wait_ms)
        self._is_urgent = False
        self._expected_s = math.inf  # when the next look should have its answers
        self._stalled_ms = 0  # so much time does not count as silence
        self._lock = asyncio.Lock()

    def get_interval_s(self) -> float:
        """Return the time until the next look. It is short while each look releases another chunk of a backlog."""
        if self._is_urgent:
            return LOOK_MIN_S
        return min(max(LOOK_MIN_S, self.wait_ms / 1000 / LOOKS_PER_WAIT), self._look_max_s)

    def restart(self) -> None:
        """Begin the wait again, because producers may have been unable to write."""
        self._silence.restart()

    async def refresh(self, tasks: Sequence[Task]) -> list[Task]:
        """Look at the partitions that these tasks await. Wake and return the tasks that may go further now.

        Raises KafkaError if Redis fails. The wait then begins again.
        """
        async with self._lock:
            try:
                return await self._look(tasks)
            except KafkaError:
                self.restart()
                raise
            finally:
                self._expected_s = asyncio.get_running_loop().time() + self.get_interval_s()

    async def _look(self, tasks: Sequence[Task]) -> list[Task]:
        # The times of the tasks are noted first: the look covers all that was written before them.
        latest_ms_by_task = {task: task.latest_ms for task in tasks if self._awaits_others(task)}
        followers = [task for task in tasks if self._may_follow(task)]
        watched_topics = {topic for task in latest_ms_by_task for topic in task.waits.watched_topics}
        followed_topics = {topic for task in followers for topic in task.waits.followed_topics}
        readings = await self._load_readings(watched_topics | followed_topics, tasks)
        with_rows = {task.subtopology for task in followers if _has_unfollowed_topic(task)}
        seen_ms = {subtopology: await self._load_seen_ms(subtopology, tasks) for subtopology in with_rows}
        followers = [task for task in followers if _is_passed(task, readings, seen_ms.get(task.subtopology, -1))]
        watched_topics.update(*(task.waits.followed_topics for task in followers))
        await self._observe(readings, _select(readings, watched_topics))
        clock_ms = self._clock() - self._stalled_ms
        aged_ms = {part: self._silence.observe_seen(part.name, time_ms, clock_ms) for part, time_ms in seen_ms.items()}

        self._is_urgent = False
        released = []
        for task in tasks:
            awaited = None
            before = (task.time.overdue_ms, task.time.follow_ms, task.wait.overdue.is_all_silent)
            if task in followers:
                awaited = self._let_follow(task, readings, aged_ms.get(task.subtopology, -1))
            if task in latest_ms_by_task:
                awaited = self._release(task, latest_ms_by_task[task], readings) or awaited
            elif task.waits.wait_ms == self.wait_ms:
                task.wait.overdue = Overdue()
            if before != (task.time.overdue_ms, task.time.follow_ms, task.wait.overdue.is_all_silent):
                task.wake()
                released.append(task)
            task.report_wait(self.wait_ms, awaited)
        return released

    def _awaits_others(self, task: Task) -> bool:
        """Return whether a task knows an incomplete time, is far ahead, or soon wants to go on with the clock."""
        if not task.waits.inputs or task.waits.wait_ms != self.wait_ms:
            return False
        if task.latest_ms > task.time.complete_ms or _is_far_ahead(task):
            return True
        return task.wait.has_several_partitions and task.idle_deadline_ms <= self._clock() + self.wait_ms

    def _may_follow(self, task: Task) -> bool:
        """Return whether a task holds a result that the other partitions can have made due."""
        if not task.waits.followed_topics or task.waits.follow_after_ms != self.wait_ms:
            return False
        return task.time.seen_ms < task.next_result_ms <= self._clock() and not task.wait.has_recent_failure

    def _release(self, task: Task, latest_ms: int, readings: Mapping[Partition, Reading]) -> Partition | None:
        """Let a task go to the overdue time, but not beyond `latest_ms`. Return the partition that it still awaits."""
        partitions = _select(readings, task.waits.watched_topics)
        overdue = self._silence.find_overdue(partitions)
        task.wait.overdue = overdue
        overdue_ms = latest_ms if overdue.is_all_silent else min(overdue.time_ms, latest_ms)
        task.time.overdue_ms = max(task.time.overdue_ms, overdue_ms)
        self._is_urgent |= overdue.has_backlog and task.wait.holds_record
        if _is_far_ahead(task):
            slowest = min(partitions, key=lambda partition: readings[partition].time_ms)
            task.wait.usable_ms = max(readings[slowest].time_ms, task.time.overdue_ms)
            if task.wait.usable_ms < task.time.reached_ms:
                return slowest
        if latest_ms <= max(task.time.overdue_ms, task.time.complete_ms):
            return None
        return _find_awaited(task, readings, partitions)

    def _let_follow(self, task: Task, readings: Mapping[Partition, Reading], seen_ms: int) -> Partition | None:
        """Let a task whose own partition is behind follow the others. Return the partition that it still awaits.

        `seen_ms` is the largest time that a task of its subtopology had seen a whole wait ago.
        """
        partitions = _select(readings, task.waits.followed_topics)
        overdue = self._silence.find_overdue(partitions)
        # The row of a table can have moved the time of another task. That counts only if no events come any more.
        overdue_ms = max(overdue.time_ms, seen_ms) if overdue.is_all_silent else overdue.time_ms
        # A later time comes from a clock that is ahead, and must not close the windows of other partitions.
        task.time.follow_ms = min(overdue_ms, self._clock() - self.wait_ms)
        return None if task.next_result_ms <= task.time.follow_ms else _find_awaited(task, readings, partitions)

    # --- requests ------------------------------------------------------------------------------------------------

    async def _load_readings(self, topics: Collection[str], tasks: Sequence[Task]) -> dict[Partition, Reading]:
        """Return how far each partition of these topics is read. Only those of other processes need a request."""
        readings: dict[Partition, Reading] = {}
        for task in tasks:
            if not task.inputs.by_topic.keys().isdisjoint(topics):
                readings |= {(topic, task.partition): reading for topic, reading in task.wait.get_readings().items()}
        distant = []
        for topic in topics:
            partitions = [(topic, number) for number in range(get_topic(self._engine, topic).partitions)]
            distant += [partition for partition in partitions if partition not in readings]
        stored_readings = await asyncio.gather(*(self._load_stored_reading(*partition) for partition in distant))
        return readings | dict(zip(distant, stored_readings, strict=True))

    async def _load_stored_reading(self, topic: str, number: int) -> Reading:
        keys = TaskKeys(self._engine.settings.key_prefix, self._application_id, self._readers[topic].name, number)
        names = list_reading_fields(topic)
        values = await self._engine.storage.call(keys.task, "HMGET", keys.task, *names)
        return decode_reading(dict(zip(names, values, strict=True)), topic)

    async def _load_seen_ms(self, subtopology: Subtopology, tasks: Sequence[Task]) -> int:
        """Return the largest time that a task of a subtopology has seen. Those of other processes need a request."""
        seen_ms = {task.partition: task.time.seen_ms for task in tasks if task.subtopology is subtopology}
        task_count = max(get_topic(self._engine, source.topic).partitions for source in subtopology.sources)
        requests = []
        for number in range(task_count):
            if number not in seen_ms:
                keys = TaskKeys(self._engine.settings.key_prefix, self._application_id, subtopology.name, number)
                requests.append(self._engine.storage.call(keys.task, "HGET", keys.task, "seen"))
        return max([*seen_ms.values(), *(int(stored or -1) for stored in await asyncio.gather(*requests))])

    async def _observe(self, readings: Mapping[Partition, Reading], partitions: Sequence[Partition]) -> None:
        """Load where some partitions end, and pass that to the rule."""
        ends = await load_end_offsets(self._engine, partitions, with_open_transactions=True) if partitions else {}
        late_s = asyncio.get_running_loop().time() - self._expected_s
        if late_s > STALL_S:
            self._stalled_ms += round(late_s * 1000)
        self._silence.observe(readings, ends, self._clock() - self._stalled_ms)


def list_wait_lengths_ms(all_waits: Iterable[Waits]) -> list[int]:
    """Return the lengths of time for which an application needs a `SilenceWatch`."""
    lengths_ms = set()
    for waits in all_waits:
        if waits.inputs:
            lengths_ms.add(waits.wait_ms)
        if waits.followed_topics:
            lengths_ms.add(waits.follow_after_ms)
    return sorted(lengths_ms)


def _select(readings: Mapping[Partition, Reading], topics: Collection[str]) -> list[Partition]:
    return [(topic, number) for topic, number in readings if topic in topics]


def _is_far_ahead(task: Task) -> bool:
    """Return whether a task has sent many records that may wait for a partition in the memory of a later task."""
    return task.wait.sends_waiting_records and task.ahead.is_large


def _has_unfollowed_topic(task: Task) -> bool:
    """Return whether a topic without events for its results, such as a table, can move the time of a task."""
    own_topics = {source.topic for source in task.subtopology.sources if not source.internal}
    return not own_topics <= task.waits.followed_topics


def _is_passed(task: Task, readings: Mapping[Partition, Reading], seen_ms: int) -> bool:
    """Return whether another partition, or `seen_ms`, has reached the time of the next result that a task holds."""
    partitions = _select(readings, task.waits.followed_topics)
    return task.next_result_ms <= max(seen_ms, *(readings[partition].time_ms for partition in partitions))


def _find_awaited(task: Task, readings: Mapping[Partition, Reading], partitions: Sequence[Partition]) -> Partition:
    """Return the slowest of those partitions whose records can reach a task."""
    own_topics = task.inputs.by_topic
    feeding = [(topic, number) for topic, number in partitions if topic not in own_topics or number == task.partition]
    return min(feeding, key=lambda partition: (readings[partition].time_ms, partition))
