"""How far the tasks are that send to an internal topic. Tasks that read it do not pass them (`stream_time.py`).

All tasks store their offsets and stream time in Redis, so any process can read them there. A task that has processed
all its records limits nothing, whatever its time is.

In a replay, the tasks also wait for each other before they send: otherwise the fast ones would fill the internal topics
with records that cannot be processed yet.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from operator import ge
from typing import TYPE_CHECKING

from redbroker.base.earlier_names import logger_name
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.keys import TaskKeys
from redbroker.streams.stream_time import Limit, read_cause
from redbroker.streams.tasks.inputs import LIVE_MS

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.streams.tasks.task import Task
    from redbroker.streams.topology import Subtopology


log = logging.getLogger(logger_name(__name__))

STUCK_S = 15.0
"""After so long, the log names a task for which others wait."""


@dataclass
class Reached:
    """How far the tasks are that send to a topic.

    behind        the stream time of those that have more to process, by partition
    working       the same without those that can only get more through a circle of topics, as in a foreign-key join
    fastest_ms    the largest stream time of all
    caught_up_s   all of them have sent the results of what their topics had at this time
    causes        see `StreamTime`
    """

    behind: dict[int, int] = field(default_factory=dict)
    working: dict[int, int] = field(default_factory=dict)
    fastest_ms: int = -1
    caught_up_s: float = math.inf
    causes: dict[int, str] = field(default_factory=dict)

    def slowest_ms(self) -> float:
        """The smallest time of those that have more to process; infinite if there is none."""
        return min(self.behind.values(), default=math.inf)

    def slowest_other_ms(self, own: int) -> float:
        """The time that one of them must not pass by far. It does not wait for a task that could only wait for it."""
        return min((time_ms for partition, time_ms in self.working.items() if partition != own), default=math.inf)


class Progress:
    """What one task has processed, by the clock.

    Under load, it is never at its end. So it is asked whether it has sent the results of what was there before:

        10:00  its topics end at 70    10:01  it has processed 75, in commit 8    10:02  commit 8 is delivered
    """

    def __init__(self) -> None:
        self.caught_up_s = -math.inf
        self._asked_s = -math.inf
        self._ends: Sequence[int] = ()
        self._commit: int | None = 0  # that has processed the records before `ends`
        self._offsets: Sequence[int] = ()
        self._stuck_s: float | None = None  # since when it is the slowest one, and has processed nothing

    def look(self, now_s: float, offsets: Sequence[int], ends: Sequence[int], commit: int, delivered: float) -> None:
        """The task has processed `offsets` of `ends`, and delivered the outputs of this commit and those before."""
        if self._offsets != offsets:
            self._offsets = offsets
            self._stuck_s = None
        if self._commit is None and all(map(ge, offsets, self._ends)):
            self._commit = commit
        if self._commit is not None and self._commit <= delivered:
            self.caught_up_s = self._asked_s
            self._asked_s = now_s
            self._ends = ends
            self._commit = commit if all(map(ge, offsets, ends)) else None
            if self._commit is not None and self._commit <= delivered:
                self.caught_up_s = now_s

    def is_stuck(self, now_s: float) -> bool:
        """Whether the slowest task has processed nothing for a while. True only once."""
        if self._stuck_s is None:
            self._stuck_s = now_s
        if now_s - self._stuck_s < STUCK_S:
            return False
        self._stuck_s = math.inf
        return True


class Upstream:
    """The tasks that send to others. `refresh` sets the limits of some tasks."""

    def __init__(
        self, engine: Engine, application_id: str, subtopologies: Iterable[Subtopology], clock: Callable[[], int]
    ) -> None:
        self._engine = engine
        self._application_id = application_id
        self._clock = clock
        self._senders: dict[str, Subtopology] = {}  # by internal topic
        self._awaited: set[str] = set()  # topics that no task reads before their senders are there
        for each in subtopologies:
            self._awaited |= {source.topic for source in each.sources if source.awaited}
            self._senders |= {node.topic: each for node in each.nodes if node.topic and node.operation == "sink"}
        self._reading = asyncio.Lock()
        self._progress: defaultdict[bytes, Progress] = defaultdict(Progress)  # by task

    @property
    def tasks(self) -> int:
        """How many tasks are read."""
        return len(self._progress)

    async def refresh(self, tasks: Sequence[Task]) -> bool:
        """Read how far the tasks upstream are, then where the records end that they had sent until then.

        Returns whether a task can go on now.
        """
        async with self._reading:
            return await self._refresh(tasks)

    async def _refresh(self, tasks: Sequence[Task]) -> bool:
        reading = [(each, each.inputs.latest_ms) for each in tasks if each.awaited and not each.time.has_next_limit]
        live_until_ms = self._clock() + 2 * LIVE_MS
        began_s = self._now_s()
        reached = dict[str, Reached]()
        for task in [each for each in tasks if each.ahead.is_large]:
            senders = [await self._find(topic, reached) for topic in self._awaited & task.ahead.topics]
            task.ahead.reached(min((each.slowest_other_ms(task.partition) for each in senders), default=math.inf))
        for task, _ in reading:
            for topic in task.awaited:
                await self._find(topic, reached)
        ends = iter(await self._ends([(topic, task.partition) for task, _ in reading for topic in task.awaited]))
        moved = False
        for task, latest_ms in reading:
            senders = [reached[topic] for topic in task.awaited]
            sent = dict(zip(task.awaited, ends, strict=False))
            slowest_ms = min(each.slowest_ms() for each in senders)
            caught_up_s = min(each.caught_up_s for each in senders)
            own = {task.time.seen_ms: cause} if (cause := task.time.cause(task.time.seen_ms)) else {}
            task.time.causes = own | {time_ms: name for each in senders for time_ms, name in each.causes.items()}
            task.inputs.live_until_ms = live_until_ms if began_s - caught_up_s <= 2 * LIVE_MS / 1000 else -1
            if caught_up_s >= task.inputs.mark[0]:
                slowest_ms = max(slowest_ms, task.inputs.mark[1] + 1)
                task.inputs.mark = (began_s, latest_ms)
            if task.time.set_limit(Limit(slowest_ms, max(each.fastest_ms for each in senders), sent, latest_ms)):
                task.wake()
                moved = True
        return moved

    async def _find(self, topic: str, reached: dict[str, Reached]) -> Reached:
        """How far the senders of a topic are.

        Redis reads their outboxes after their offsets: results are there from the commit of their records until their
        topics have them.
        """
        if topic in reached:
            return reached[topic]
        reached[topic] = Reached()  # in a circle of topics, each one is looked at once
        sender = self._senders[topic]
        storage = self._engine.storage
        before = [await self._find(each.topic, reached) for each in sender.sources if each.internal]
        topics = [each.topic for each in sender.sources]
        numbers = range(max(self._topic(each).partitions for each in topics))
        tasks = [
            TaskKeys(self._engine.settings.key_prefix, self._application_id, sender.name, number) for number in numbers
        ]
        names = [f"sent {topic}", "cause", "commit", "delivered", *(f"in {each}" for each in topics)]
        replies = []
        asked_s = min([self._now_s(), *(each.caught_up_s for each in before)])
        for task in tasks:
            replies.append(storage.call(task.task, "HMGET", task.task, *names, "time", "due"))
            replies.append(storage.call(task.outbox, "LLEN", task.outbox))
        ends, *answers = await asyncio.gather(
            self._ends([(each, number) for number in numbers for each in topics]), *replies
        )
        found = Reached()
        is_done = not any(each.behind for each in before)
        gets_more = any(reached[each.topic].behind for each in sender.sources if each.awaited)
        coming_ms = max((reached[each.topic].fastest_ms for each in sender.sources if each.awaited), default=-1)
        for number, task in enumerate(tasks):
            (sent, cause, commit, delivered, *stored, now, due), waiting = answers[2 * number : 2 * number + 2]
            found.causes |= read_cause(cause)
            sent_ms = int(sent or -1)
            offsets = [int(offset or 0) for offset in stored]
            until = ends[number * len(topics) : (number + 1) * len(topics)]
            # Without records, it learns the time a bit later. If results are due then, that is work like a record.
            offsets.append(now_ms := int(now or -1))
            until.append(coming_ms if now_ms < int(due or -1) <= coming_ms else -1)
            if waiting or gets_more or not all(map(ge, offsets, until)):
                found.working[number] = sent_ms
            if number in found.working or not is_done:
                found.behind[number] = sent_ms
            found.fastest_ms = max(found.fastest_ms, sent_ms)
            progress = self._progress[task.task]
            progress.look(asked_s, offsets, until, int(commit or 0), math.inf if not waiting else int(delivered or 0))
            found.caught_up_s = min(found.caught_up_s, progress.caught_up_s)
        slowest = min(found.behind, key=found.behind.__getitem__, default=None)
        if slowest is not None and is_done and self._progress[tasks[slowest].task].is_stuck(self._now_s()):
            log.warning(
                "Task %s:%d has processed nothing for %.0f s, and others wait for it. Either one of its functions takes"
                " so long, or its process was killed: then another one continues when its session expires.",
                sender.name,
                slowest,
                STUCK_S,
            )
        reached[topic] = found
        return found

    async def _ends(self, logs: Sequence[tuple[str, int]]) -> list[int]:
        """Where some logs end; 0 if a topic does not have this partition."""
        there = [(topic, number) for name, number in logs if number < (topic := self._topic(name)).partitions]
        found = iter(await self._engine.log.bounds(there))
        ends = []
        for name, number in logs:
            bounds = next(found) if number < self._topic(name).partitions else None
            if isinstance(bounds, KafkaError):
                raise bounds
            ends.append(0 if bounds is None else bounds.last_stable_offset)
        return ends

    def _now_s(self) -> float:
        return asyncio.get_running_loop().time()

    def _topic(self, name: str) -> Topic:
        topic = self._engine.topics.get(name)
        if topic is None:
            raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"Topic {name} does not exist.")
        return topic
