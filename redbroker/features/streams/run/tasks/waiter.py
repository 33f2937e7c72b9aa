"""What a task does while it has nothing to process: it waits for records, for other tasks, or for the clock."""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

from redbroker.base.background import start_own_task
from redbroker.base.errors import KafkaError
from redbroker.features.streams.run.tasks.inputs import LIVE_MS
from redbroker.features.streams.run.tasks.log_ends import load_end_offsets

if TYPE_CHECKING:
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.streams.run.clock import Clock
    from redbroker.features.streams.run.tasks.committer import Committer
    from redbroker.features.streams.run.tasks.input_buffer import InputBuffer
    from redbroker.features.streams.run.tasks.operator_context import OperatorContext
    from redbroker.features.streams.run.tasks.pipeline import Pipeline


BLOCKED_MIN_DELAY_S = 0.005
BLOCKED_MAX_DELAY_S = 0.1
"""How long a blocked task waits before it looks again whether it can go on."""
PATIENCE = 10
"""The delay is the time that a task has been blocked, divided by this. So it is hardly later, and asks rarely."""


class Waiter:
    """Lets one task wait until there is work.

    is_blocked   the task has records, but none can be processed yet
    is_working   it does not sleep with everything stored and delivered
    wake_count   how often `wake` was called
    """

    def __init__(
        self, context: OperatorContext, pipeline: Pipeline, buffer: InputBuffer, committer: Committer, clock: Clock
    ) -> None:
        self._context = context
        self._pipeline = pipeline
        self._buffer = buffer
        self._committer = committer
        self._clock = clock
        self.is_blocked = False
        self.is_working = True
        self.wake_count = 0
        self._blocked_since_s = math.inf
        self._wake_clock_ms = math.inf  # when the sleep ends
        self._is_pausing = False  # between two looks of a blocked task
        self._woken = asyncio.Event()

    @property
    def is_busy(self) -> bool:
        """Whether the task has something to process, to store or to deliver."""
        return self.is_working or self._woken.is_set() or self._clock.now_ms() >= self._wake_clock_ms

    @property
    def is_held_back(self) -> bool:
        """Whether a timer or window of this task would be due, if slower tasks upstream did not hold its time back."""
        time = self._context.time
        latest_ms = max(time.seen_ms, time.fastest_upstream_ms)
        return self._pipeline.next_due_ms <= latest_ms and time.reached_ms < latest_ms

    @property
    def has_waited(self) -> bool:
        """Whether the task was blocked, and has made no progress since."""
        return self.is_blocked and self._blocked_since_s < math.inf

    @property
    def is_resting(self) -> bool:
        """Whether the task is blocked, has stored all that it could process, and was not woken since."""
        return self._is_pausing and not self._woken.is_set()

    @property
    def backoff_s(self) -> float:
        """How long the task may wait before it looks at the other tasks again. It grows while the task is blocked."""
        blocked_s = asyncio.get_running_loop().time() - self._blocked_since_s
        return max(0, blocked_s) / PATIENCE

    def wake(self) -> None:
        """End the wait, so that the task looks for work."""
        self.wake_count += 1
        self._woken.set()

    def reset_backoff(self) -> None:
        """Note that the task has made progress, so that `backoff_s` begins at 0 again."""
        self._blocked_since_s = math.inf

    async def confirm_ends(self) -> None:
        """Load where the task's topics end, so that it can take the records that are here now.

        If that fails, they go on waiting.
        """
        context = self._context
        counts = context.inputs.count_waiting()
        logs = [(topic, context.partition) for topic in context.inputs.by_topic]
        with contextlib.suppress(KafkaError):
            ends = await load_end_offsets(context.engine, logs)
            context.inputs.confirm_ends(counts, {topic: end for (topic, _), end in ends.items()})

    async def wait(self, on_blocked: Callable[[], None], flush: Callable[[], Awaitable[None]]) -> None:
        """Wait until there may be work.

        A task with records that must wait calls `on_blocked`, and waits only a moment. One without records calls
        `flush`, which stores and delivers everything, and then sleeps.
        """
        self._woken.clear()
        inputs = self._context.inputs
        self.is_blocked = len(inputs) > 0
        if self.is_blocked:
            self._blocked_since_s = min(self._blocked_since_s, asyncio.get_running_loop().time())
            # For a long wait, the runner's own polling is frequent enough.
            if self.backoff_s < BLOCKED_MAX_DELAY_S and not self._context.wait.holds_record:
                on_blocked()
            await self._wait_for_other_tasks()
            return
        for topic, task_input in inputs.by_topic.items():
            if self._buffer.read_to(topic) > (task_input.offset or 0):  # only markers follow the last record
                self._buffer.skip_to_read_end(topic)
                self._committer.has_changes = True
        await self._committer.commits.finish()
        if self._woken.is_set():  # then the next commit does what `flush` would do
            return
        await flush()
        if not self._woken.is_set():
            await self._sleep()

    async def _sleep(self) -> None:
        """Sleep until `wake`, a timer of the clock, or the end of `idle=`.

        `idle=` is how long the inputs may be silent before the stream time goes on with the clock. When that wait
        ends, the stream time is moved if the inputs are confirmed to be idle. Otherwise the wait begins again.
        """
        time = self._context.time
        idle_deadline_ms = self.compute_idle_deadline() if self._context.wait.may_follow_clock else math.inf
        self.is_working = False
        self._wake_clock_ms = min(idle_deadline_ms, self._pipeline.next_due_clock_ms)
        waits: list[asyncio.Task[Any]] = [start_own_task(self._woken.wait())]
        if self._wake_clock_ms < math.inf:
            waits.append(start_own_task(self._clock.sleep_until(int(self._wake_clock_ms))))
        try:
            await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for waiting in waits:
                waiting.cancel()
        self.is_working = True
        has_idle_wait_ended = not self._woken.is_set() and self._wake_clock_ms == idle_deadline_ms
        if not has_idle_wait_ended:
            return
        clock_ms = self._clock.now_ms()
        if not await self._confirm_idle():
            time.note_arrival(self._clock.now_ms())
        elif clock_ms >= self.compute_idle_deadline():  # nothing has arrived meanwhile
            time.follow_clock(clock_ms)

    def compute_idle_deadline(self) -> float:
        """Return the time of the clock at which the stream time should follow it; infinite without `idle=`.

        If tasks upstream hold the time back, the clock helps only by making the results due that they hold.
        """
        time = self._context.time
        due_ms = self._pipeline.next_due_ms
        if self.is_held_back:
            due_ms = time.held_upstream.release_ms
            if due_ms <= time.seen_ms:
                return math.inf
        elif time.now_ms < due_ms <= time.reached_ms:  # it waits for a partition, and a later time would not help
            return math.inf
        return time.compute_idle_deadline(due_ms, self._pipeline.idle_ms)

    async def _confirm_idle(self) -> bool:
        """Return whether the inputs are really idle: producers can write, and all that they have written is processed.

        That no records arrive does not prove it, because Redis could be refusing writes. A commit that succeeds quickly
        shows that it accepts them.
        """
        began_ms = self._clock.now_ms()
        await self._committer.commit_and_wait()
        inputs = self._context.inputs
        logs = self._list_feeding_logs()
        all_bounds = await self._context.engine.log.bounds(logs)
        for (topic, _), bounds in zip(logs, all_bounds, strict=True):
            if isinstance(bounds, KafkaError):
                return False
            # Tasks upstream look as if they were at their end while an open transaction hides records from them.
            read_end = self._buffer.read_to(topic.name) if topic.name in inputs.by_topic else bounds.last_stable_offset
            if bounds.log_end_offset > max(0, read_end):
                return False
        has_awaited_topic = any(source.is_awaited for source in self._context.subtopology.sources)
        are_senders_live = not has_awaited_topic or inputs.live_until_ms >= 0  # -1 if senders lag behind
        return self._clock.now_ms() - began_ms < LIVE_MS and are_senders_live

    def _list_feeding_logs(self) -> list[tuple[Topic, int]]:
        """Return the task's own partitions, and all partitions of the topics that reach it through awaited topics."""
        context = self._context
        own_topics = context.inputs.by_topic
        names = set(own_topics)
        for source in context.subtopology.sources:
            if source.is_awaited:
                origins = context.failures.find_upstream(source.node).values()
                names.update(origin.topic for origin in origins if origin is not None)
        logs = []
        for name in names:
            if topic := context.engine.topics.get(name):
                partitions = [context.partition] if name in own_topics else range(topic.partitions)
                logs += [(topic, partition) for partition in partitions]
        return logs

    async def _wait_for_other_tasks(self) -> None:
        """Report how far this task is, because others may wait for it. Then wait a moment, or until `wake`.

        An input that is catching up also stops waiting for records that its log does not have any more.
        """
        engine = self._context.engine
        await self._committer.commits.finish()
        if self._committer.commits.can_trim:
            await self._committer.begin_commit()
        inputs = self._context.inputs
        if inputs.confirms_ends and self.backoff_s >= BLOCKED_MAX_DELAY_S and not self._context.wait.holds_record:
            await self.confirm_ends()  # a failover can lose records, so that the last ends are never reached
        for name, task_input in self._context.inputs.by_topic.items():
            topic = engine.topics.get(name) if task_input.is_catching_up else None
            if topic is None:
                continue
            self._buffer.skip_to_read_end(name)  # retention may have deleted the records
            [bounds] = await engine.log.bounds([(topic, self._context.partition)])
            if not isinstance(bounds, KafkaError):
                task_input.note_log_end(bounds.log_end_offset)
        delay_s = min(BLOCKED_MAX_DELAY_S, max(BLOCKED_MIN_DELAY_S, self.backoff_s))
        if self._context.wait.holds_record:
            delay_s = BLOCKED_MAX_DELAY_S
        self._is_pausing = True
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(delay_s):
                await self._woken.wait()
        self._is_pausing = False
