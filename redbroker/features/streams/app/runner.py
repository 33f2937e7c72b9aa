"""Runs the streams of an app: its group assigns partitions, and each task processes one partition of a subtopology.

Consumer.getchunk ──► Task.add ──► Task.run     in redbroker/features/streams/
     ▲ position           │ enough for now: pause the partition
     └── Task.open        ▼
        commits of the group, every second: only for its lag
"""

import asyncio
import contextlib
import logging
import os
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from redbroker.app.calls.labels import build_own_label
from redbroker.app.calls.runner import Runner
from redbroker.base.background import TaskSet, cancel_and_wait
from redbroker.base.backoff import Backoff
from redbroker.base.errors import KafkaError
from redbroker.base.periodic import repeat, shorten_to_tick, sleep_to_tick
from redbroker.base.progress import STALLED_S, DueStep, RerunCause
from redbroker.base.troubles import Line, Owner, TroubleKey
from redbroker.base.types import TopicPartition
from redbroker.client.clock import Clock, ManualClock
from redbroker.client.connection import Connection
from redbroker.client.consumer.config import RebalanceListener
from redbroker.client.consumer.consumer import Consumer
from redbroker.client.consumer.health import measure_oldest_s
from redbroker.client.errors import BrokenBatchError
from redbroker.client.tracing import load_opentelemetry
from redbroker.client.types import ConsumerRecord, OffsetAndMetadata
from redbroker.client.values.serdes import SchemaSerde
from redbroker.engine.interface import require_redis
from redbroker.engine.reports.service_reports import Flow
from redbroker.features.streams.advice.shape_warnings import list_shape_warnings
from redbroker.features.streams.advice.starts import TABLE_LACKS_ROWS
from redbroker.features.streams.app.failures import StreamFailures, describe_hold
from redbroker.features.streams.app.spans import StreamSpans
from redbroker.features.streams.plan.continuation import check_partition
from redbroker.features.streams.plan.nodes import Subtopology
from redbroker.features.streams.plan.plan import Plan
from redbroker.features.streams.plan.waits import find_waits
from redbroker.features.streams.run.batch_size import Turns
from redbroker.features.streams.run.counts import COMMITS, Counts
from redbroker.features.streams.run.outputs.delivery import SENT
from redbroker.features.streams.run.tasks.purge import purge_regularly
from redbroker.features.streams.run.tasks.silence_watch import SilenceWatch, list_wait_lengths_ms
from redbroker.features.streams.run.tasks.sizes import StoreSizes
from redbroker.features.streams.run.tasks.task import Task
from redbroker.features.streams.run.tasks.timer_watch import SENDING_S, TIMER_LOOK_S, TimerWatch
from redbroker.features.streams.run.tasks.upstream import Upstream
from redbroker.features.streams.run.tasks.waiter import BLOCKED_MIN_DELAY_S
from redbroker.features.streams.state.description import Application
from redbroker.features.streams.state.stores.cache import CacheLimit
from redbroker.features.streams.storage.stored_task import needs_new_start

if TYPE_CHECKING:
    from redbroker.app.config import StreamsConfig
    from redbroker.app.noted_failures import NotedFailures
    from redbroker.features.streams.run.tasks.commits import Position


log = logging.getLogger(__name__)

POLL_S = 1.0
COMMIT_S = 1.0
UPSTREAM_S = 0.1
UPSTREAM_IDLE_S = 1.0
"""How often to look how far the tasks upstream are: if something would be due, and otherwise."""
DELAY_PER_TASK_S = 0.001
"""The delay after that, for each task upstream. So the requests need a small part of the time."""
COMMIT_TIMEOUT_MS = 1_000
CHECK_COMMITS_S = 5.0
RETRY_S = 0.1
LOOK_S = 0.5
REJECTED_S = 5.0
"""How often to look whether Redis rejects the writes of a task, and after how long the app is not healthy."""
TaskName = tuple[str, int]


class StreamRunner(Runner, RebalanceListener):
    """Runs the tasks that the group assigns to this process, until it is cancelled.

    A record that fails holds only its task (`run/holds.py`).

    tasks   the tasks that are open, by the name of their subtopology and their partition
    """

    kind = "streams"
    failure_message = "The streams failed and process no more records"

    def __init__(
        self,
        plan: Plan,
        *,
        application_id: str,
        service_name: str,
        connection: Connection,
        clock: Clock,
        config: StreamsConfig,
        settings: Mapping[str, Any],
        create_topics: Callable[[], Awaitable[Application]],
        test_failures: NotedFailures | None,
    ) -> None:
        self.application_id = application_id
        self.name = f"The streams of {application_id}"
        self._connection = connection
        self._troubles = connection._troubles
        self._owner = Owner(application_id)
        self._clock = clock
        self._plan = plan
        self._stored = plan.stored
        self._create_topics = create_topics
        self._create_topics_lock = asyncio.Lock()
        subtopologies = plan.subtopologies
        self._subtopologies: dict[str, Subtopology] = {}  # by the topics that they read
        for subtopology in subtopologies:
            for source in subtopology.sources:
                self._subtopologies[source.topic] = subtopology
        self._internal = frozenset(plan.internal)
        self._cache = CacheLimit(config.state_cache_bytes)
        self._turns = Turns()
        otel_api = load_opentelemetry()
        self._spans = None if otel_api is None else StreamSpans(otel_api, application_id)
        self._failed_records = StreamFailures(
            plan,
            application_id,
            clock=clock,
            after_max_ms=config.timestamp_after_max_ms,
            troubles=self._troubles,
            test_failures=test_failures,
        )
        for warning in list_shape_warnings(plan, application_id, strict_order=config.strict_order):
            warning.log()
        self._engine = require_redis(connection.engine)
        self._waits = find_waits(plan, strict_order=config.strict_order)
        real_clock: Clock | None = clock
        if isinstance(clock, ManualClock):  # the clock of a test stands still, so no wait would end
            self._waits = {subtopology: waits.keep_only_following() for subtopology, waits in self._waits.items()}
            real_clock = None
        self._timer_watch = TimerWatch(self._engine, application_id, real_clock)
        self._upstream = Upstream(
            self._engine,
            application_id,
            subtopologies,
            clock.now_ms,
            strict_order=config.strict_order,
            waits=self._waits,
        )
        self._silence_watches = [
            SilenceWatch(self._engine, application_id, self._waits, clock.now_ms, wait_ms)
            for wait_ms in list_wait_lengths_ms(self._waits.values())
        ]
        self.consumer = Consumer(
            storage=connection,
            group_id=application_id,
            enable_auto_commit=False,
            **{**settings, "group_remote_assignor": "range"},
        )
        self.consumer.commits.restarts_after_truncation = True
        self.consumer._label = build_own_label(service_name, handler="streams")
        super().__init__(self.consumer)
        self.tasks: dict[TaskName, Task] = {}
        self._counts: Counter[tuple[str, str]] = Counter()
        self.sizes = StoreSizes(self._engine, self.tasks)
        self._blocked = asyncio.Event()  # a task has records, and waits for others
        self._running: dict[TaskName, asyncio.Task[None]] = {}
        self._loading: dict[TopicPartition, asyncio.Task[None]] = {}  # partitions that wait for a schema
        self._task_errors: dict[TaskName, KafkaError] = {}  # why tasks begin again, until they are open
        self._problem: str | None = None  # why tasks cannot commit, and the way out
        self._last_look: object = None  # see `_have_looked_again`

    def _start_tasks(self) -> list[asyncio.Task[None]]:
        """Subscribe to the source topics, and start the runner's background loops.

        Stream tasks start when they are assigned.
        """
        self.consumer.subscribe(self._subtopologies, listener=self)
        loops = [self._read_records(), self._commit_regularly(), self._keep_topics(), self.sizes.measure_regularly()]
        loops += self._watch_commits(), self._check_commits_regularly()
        if any(source.internal for source in self._plan.sources.values()):
            loops += self._follow_upstream(), purge_regularly(self._engine, self.tasks)
        loops += map(self._watch_silence, self._silence_watches)
        if any(waits.shares_time for waits in self._waits.values()):
            loops.append(self._watch_timers())
        return [self._supervisor.start(loop) for loop in loops]

    async def _drain(self) -> None:
        """Stop the background loops, and then store and stop all stream tasks."""
        await self._supervisor.stop()
        try:
            await self.on_revoked(self.consumer.assignment())
        finally:
            self._troubles.end_all(lambda key: key.owner.group == self.application_id)

    @property
    def commit_count(self) -> int:
        """How many commits the tasks of this process have stored."""
        return self._counts[COMMITS]

    def count_records(self) -> list[tuple[Flow, int]]:
        """Return the records that this process has read from each source, and stored in each topic, for the map."""
        written = {node.topic: 0 for node in self._plan.nodes if node.operation == "sink" and node.topic}
        written |= {topic: count for (topic, event), count in self._counts.items() if event == SENT}
        counts = [(Flow(topic), count) for topic, count in written.items() if topic not in self._plan.internal]
        for topic, source in self._plan.sources.items():
            if not source.internal:
                flow = Flow(topic, self.application_id, source.dlq or "")
                counts.append((flow, self._counts[source.node.name, "records"]))
        return counts

    def health(self) -> dict[str, Any]:
        """Return the state, lag and counts of this process, without a request to Redis.

        The sizes of stores are samples.
        """
        health = self.consumer.health()
        tasks = list(self.tasks.values())
        times_ms: dict[str, int] = {}
        for task in tasks:
            if task.time.seen_ms >= 0:  # otherwise, the task has no stream time yet
                name = task.subtopology.name
                times_ms[name] = min(task.time.seen_ms, times_ms.get(name, task.time.seen_ms))
        waiting_records = [record for task in tasks for record in task.inputs.list_first_records()]
        holds = [hold for task in tasks for hold in task.holds.current]
        oldest_hold = min(holds, key=lambda hold: hold.since_ms, default=None)
        held_s = 0.0 if oldest_hold is None else max(0, self._clock.now_ms() - oldest_hold.since_ms) / 1000
        held_count = len({hold.task_name for hold in holds})
        operations = {}
        for subtopology in set(self._subtopologies.values()):
            for node in subtopology.nodes:
                operations[node.name] = {
                    event: self._counts[node.name, event]
                    for event in ("records", "late", "out_of_order", "skipped", "dead", "unmatched")
                }
        return {
            "application": self.application_id,
            "state": health.state if self._problem is None else "rejected",
            "problem": self._problem or (oldest_hold and describe_hold(oldest_hold)),
            "tasks": len(tasks),
            "held_tasks": held_count,
            "held_s": held_s,
            "lag_records": health.lag_records + sum(len(task.inputs) for task in tasks) + held_count,
            "lag_s": max(health.lag_s, held_s, measure_oldest_s(waiting_records, self._clock.now_ms())),
            "undelivered": sum(task.commits.undelivered for task in tasks),
            "commits": self.commit_count,
            "stream_time_ms": times_ms,
            "operations": operations,
            "stores": {
                name: {"entries": size.entries, "bytes": size.nbytes} for name, size in self.sizes.by_store.items()
            },
        }

    def list_due_steps(self) -> list[DueStep]:
        """Return the due steps of the consumer and of each task, whose name stands in place of a partition."""
        due_steps = self.consumer._list_due_steps()
        busy_limit_s = max(STALLED_S, self.consumer.config.stuck_after_ms / 1000)
        for name in self._running:
            subtopology_name, partition = name
            task_name = f"{subtopology_name}:{partition}"
            task = self.tasks.get(name)
            if task is None:
                due_steps.append(DueStep("run", task_name, reason=self._task_errors.get(name)))
                continue
            if task.holds.is_waiting or task.holds.awaits_table:  # the failure is reported, and no restart would help
                continue
            due_steps += task.commits.list_due_steps(task_name)
            if task.is_busy and not task.has_waiting_records and not task.awaits_held_task:
                reason = task.commits.error or "a function of the task has not returned"
                due_steps.append(DueStep("handle", task_name, task.commits.number, reason, busy_limit_s))
        return due_steps

    def count_reruns(self) -> Counter[RerunCause]:
        """Return how often tasks had to go back to their last commit, by cause."""
        reruns = self.consumer.commits.reruns.copy()
        del reruns["failed_commit"]  # the commits of the group only show the lag
        return reruns

    async def is_settled(self) -> bool:
        """Return whether all partitions are assigned to this process, and all their records are processed.

        Records that wait for the next attempt of a held task do not count.

        Raises what has stopped the streams.
        """
        try:
            return await self._is_settled()
        except Exception:
            self._supervisor.raise_if_failed()  # a failed runner has closed the consumer: raise the real cause
            raise

    async def _is_settled(self) -> bool:
        """Return whether this process runs all tasks, they have processed all records, and none has work left."""
        self._supervisor.raise_if_failed()
        topics = [self._engine.topics.get(name) for name in self._subtopologies]
        partitions: set[TopicPartition] = set()
        for topic in filter(None, topics):
            partitions.update(TopicPartition(topic.name, partition) for partition in range(topic.partitions))
        idle_markers = self._list_idle_markers()
        task_names = {(subtopology.name, partition) for subtopology, partition in self._find_tasks(partitions)}
        if None in topics or None in idle_markers:  # a topic is missing, or a task is busy or not open
            return False
        if not task_names <= self._running.keys() or not partitions <= self.consumer.assignment():
            return False
        for partition, end in (await self.consumer.end_offsets(*partitions)).items():
            if self._is_paused_by_failure(partition):
                continue
            if end != await self.consumer.position(partition):  # after a failover, `end` can also be the smaller one
                return False
        for task in self.tasks.values():
            task.wake_for_markers()
        if idle_markers != self._list_idle_markers():  # one task may have sent records to another
            return False
        # A task that waits for the tasks upstream may be able to continue once it learns how far they are. It can also
        # learn that from `_follow_upstream` meanwhile, and then this call finds nothing new. The markers show both.
        for watch in self._silence_watches:
            await watch.refresh(list(self.tasks.values()))
        await self._timer_watch.refresh(list(self.tasks.values()))
        await self._upstream.refresh(list(self.tasks.values()))
        free_tasks = [task for task in self.tasks.values() if not task.holds.is_held and not task.has_held_sender]
        if any(task.has_waiting_result for task in free_tasks):
            return False
        return idle_markers == self._list_idle_markers() and self._have_looked_again()

    def _list_idle_markers(self) -> list[object]:
        """Return a value for each running task that changes when it works; None for one that is busy or not open."""
        return [self._get_idle_marker(self.tasks.get(name)) for name in self._running]

    def _get_idle_marker(self, task: Task | None) -> object:
        if task is None:
            return None
        if task.holds.is_waiting or (task.holds.awaits_table and self._has_waiting_global_table()):
            return task.commits.number  # waking it has no effect
        return None if task.is_busy and not task.is_resting else task.activity_marker

    def _has_waiting_global_table(self) -> bool:
        """Return whether a task of a global table waits for its next attempt."""
        waiting_tasks = [task for task in self.tasks.values() if task.holds.is_waiting]
        return any(source.is_global for task in waiting_tasks for source in task.subtopology.sources)

    def _is_paused_by_failure(self, partition: TopicPartition) -> bool:
        """Return whether a partition is not read, because its task is held or waits for one that is."""
        task = self.tasks.get((self._subtopologies[partition.topic].name, partition.partition))
        if task is None or task.has_room(partition.topic):
            return False
        return task.holds.is_held or task.awaits_held_task

    def _have_looked_again(self) -> bool:
        """Return whether the tasks that wait for a held one have found no work since anything has changed.

        Otherwise wake them. They look for work regularly, so not everything that lets them go on wakes them.
        """
        resting_tasks = [task for task in self.tasks.values() if task.is_resting]

        def describe_state() -> object:
            return self._clock.now_ms(), self.commit_count, [task.activity_marker for task in resting_tasks]

        if not resting_tasks or describe_state() == self._last_look:
            return True
        for task in resting_tasks:
            task.wake()
        self._last_look = describe_state()
        return False

    async def _read_records(self) -> None:
        """Pass the consumer's records to their tasks until cancelled. A partition whose task has enough is paused."""
        while True:
            try:
                records = await self.consumer.getchunk(timeout_ms=1000 * shorten_to_tick(POLL_S))
            except BrokenBatchError as broken:
                await self._add_broken(broken)
                continue
            if not records:
                continue
            topic = records[0].topic
            partition = records[0].partition
            task = self.tasks.get((self._subtopologies[topic].name, partition))
            if task is None or await self._postpone_for_schemas(task, records):
                continue
            has_room = task.add(topic, records)
            if not has_room:
                self.consumer.pause(TopicPartition(topic, partition), keep=True)

    async def _postpone_for_schemas(self, task: Task, records: Sequence[ConsumerRecord]) -> bool:
        """Postpone `records` if their timestamps cannot be read yet. Return whether they were postponed.

        A task orders its records by time. If the source takes that time from the value, and the schema of the values is
        not loaded yet, the order is unknown. So this pauses and rewinds the partition, and starts a background task
        that loads the schema and then resumes it.
        """
        first = records[0]
        source = task.inputs.by_topic[records[0].topic].source
        value_serde = source.value
        if source.timestamp is None or not isinstance(value_serde, SchemaSerde):
            return False
        if not value_serde.schema.needs_load(records):
            return False
        topic_partition = TopicPartition(first.topic, first.partition)
        self.consumer.pause(topic_partition)
        await self._seek(topic_partition, first.offset)

        async def resume_later() -> None:
            try:
                await value_serde.schema.load(records)
            finally:
                del self._loading[topic_partition]
            if (task.subtopology.name, topic_partition.partition) in self.tasks:
                self._resume(topic_partition.partition, topic_partition.topic)

        if topic_partition not in self._loading:
            self._loading[topic_partition] = self._supervisor.start(resume_later())
        return True

    async def _add_broken(self, broken: BrokenBatchError) -> None:
        """Seek past a batch that cannot be decoded, and give it to its task as one record that fails."""
        topic, partition = broken.partition
        leader_epoch = await self._seek(broken.partition, broken.end)
        task = self.tasks.get((self._subtopologies[topic].name, partition))
        if task is not None:
            record = ConsumerRecord(
                topic,
                partition,
                offset=broken.end - 1,
                timestamp_ms=-1,
                key=None,
                value=broken.batch,
                leader_epoch=leader_epoch,
            )
            task.add_broken(record, broken)

    async def _seek(self, topic_partition: TopicPartition, offset: int) -> int:
        """Continue at an offset that was fetched. Keep and return the leader epoch, which shows a truncation."""
        leader_epoch = self.consumer.commits.get_leader_epoch(topic_partition)
        await self.consumer.seek(topic_partition, offset, leader_epoch=leader_epoch)
        return leader_epoch

    async def _follow_upstream(self) -> None:
        """Keep checking how far the tasks upstream are, and wake the tasks that can continue. Runs until cancelled.

        A task that reads an internal topic must not pass, in stream time, the upstream tasks that write to it. A check
        begins when a task becomes blocked by that, or else after `UPSTREAM_S`. It covers the tasks that wait for
        others, except those that have been blocked for long. Every `UPSTREAM_IDLE_S`, a check covers all tasks.
        """
        loop = asyncio.get_running_loop()
        next_full_refresh_s = 0.0
        while True:
            began_s = loop.time()
            self._blocked.clear()
            is_full_refresh = began_s > next_full_refresh_s
            if is_full_refresh:
                next_full_refresh_s = began_s + UPSTREAM_IDLE_S
            tasks = list(self.tasks.values())
            if not is_full_refresh:
                tasks = [task for task in tasks if task.backoff_s < UPSTREAM_IDLE_S and task.waits_for_others]
                if tasks:  # they may wait for a quiet task, which must follow the time of the others
                    tasks += [task for task in self.tasks.values() if task.holds_results and task not in tasks]
            with contextlib.suppress(KafkaError):  # the next round tries again
                await self._upstream.refresh(tasks)
            await asyncio.sleep(max(BLOCKED_MIN_DELAY_S, DELAY_PER_TASK_S * self._upstream.task_count))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(UPSTREAM_S):
                    await self._blocked.wait()

    async def _watch_silence(self, watch: SilenceWatch) -> None:
        """Let tasks go on without the partitions that have been silent for a whole wait. Runs until cancelled."""
        while True:
            with contextlib.suppress(KafkaError):  # the next round tries again
                released = await watch.refresh(list(self.tasks.values()))
                if any(task.awaited_topics for task in released):
                    await self._upstream.refresh(released)
            await sleep_to_tick(watch.get_interval_s())

    async def _watch_timers(self) -> None:
        """Let the timers fire that the records of other partitions have made due. Runs until cancelled."""

        async def look() -> None:
            await self._timer_watch.refresh(list(self.tasks.values()), sending_s=SENDING_S)

        await repeat(f"The check of the timers of {self.application_id}", look, TIMER_LOOK_S)

    async def _commit_regularly(self) -> None:
        """Commit the offsets of all tasks to the consumer group every `COMMIT_S`, until cancelled.

        Before that, wake each task that has read past its last record. If it has only read transaction markers, no
        record wakes it, but it must still store its new position.
        """
        while True:
            await sleep_to_tick(COMMIT_S)
            for task in self.tasks.values():
                task.wake_for_markers()
            await self._commit_offsets(self.tasks.values())

    async def _watch_commits(self) -> None:
        """Report why tasks cannot commit if that takes longer than a failover, and show it in `health`.

        Runs until cancelled.
        """
        key = TroubleKey(self._owner, "commits")
        loop = asyncio.get_running_loop()
        last_success_s = loop.time()

        def look() -> None:
            nonlocal last_success_s
            error = next(filter(None, (task.commits.error for task in self.tasks.values())), None)
            if error is None:
                self._troubles.end(key, Line(log, logging.WARNING, "The streams of %s continue.", self.application_id))
                last_success_s = loop.time()
                self._problem = None
            elif loop.time() - last_success_s >= REJECTED_S:
                self._problem = _describe_problem(error, self.application_id)
                self._troubles.note(
                    key,
                    "stopped",
                    Line(log, logging.ERROR, "%s", self._problem),
                    reason=f"the results cannot be stored: {error.message}",
                    remedy="Remove that cause. The streams then continue by themselves, so a restart does not help.",
                    count=0,
                    waited_s=REJECTED_S,
                )

        await repeat(f"The report of rejected commits of {self.application_id}", look, LOOK_S)

    async def _check_commits_regularly(self) -> None:
        """Let each task begin again whose commits Redis has lost, until cancelled."""
        while True:
            await sleep_to_tick(CHECK_COMMITS_S)
            with contextlib.suppress(KafkaError):  # the next round tries again
                await asyncio.gather(*(task.check_commits() for task in self.tasks.values()))

    async def _keep_topics(self) -> None:
        """Check regularly whether topics of the streams were deleted, and create them again. Runs until cancelled.

        A task also does this when it starts. But once the topics are gone, no partitions are assigned, so no task
        starts.
        """
        while True:
            await sleep_to_tick(COMMIT_S)
            try:
                await self._recreate_missing_topics()
            except KafkaError as error:
                if not error.retriable:
                    raise

    async def _commit_offsets(self, tasks: Iterable[Task]) -> None:
        """Commit the offsets that these tasks have stored to the consumer group.

        Tasks continue from the offsets that they store themselves. The group's offsets only show lag and losses, so a
        KafkaError is not raised.
        """
        offsets: dict[TopicPartition, OffsetAndMetadata] = {}
        for task in tasks:
            metadata = task.counts.stored_ledger
            for topic, position in sorted(task.commits.positions.items()):
                offsets[TopicPartition(topic, task.partition)] = OffsetAndMetadata(position.offset, metadata)
                metadata = ""  # so that the losses of a task count once
        if offsets:
            try:
                await self.consumer.commit(offsets, timeout_ms=COMMIT_TIMEOUT_MS)
            except KafkaError:
                # Producers may be unable to reach Redis, too, and still hold records. So restart the wait after which
                # the tasks consider their input idle, or a partition silent.
                for task in self.tasks.values():
                    task.time.note_arrival(self._clock.now_ms())
                for watch in self._silence_watches:
                    watch.restart()

    # --- tasks ---------------------------------------------------------------------------------------------------

    async def _run_task(self, subtopology: Subtopology, partition: int) -> None:
        """Run the stream task of one partition until cancelled, and open it again after errors that can pass.

        Those are retriable errors, and the loss of the task: another process has taken it over, or a failover has lost
        its commits. Before the task is opened again, a heartbeat of the group confirms that it still belongs to this
        process. What fails in its work only holds the task. All other errors are about its storage, and are raised.
        """
        name = subtopology.name, partition
        backoff = Backoff(RETRY_S)
        while True:
            task = Task(
                self._engine,
                self.application_id,
                subtopology,
                partition,
                clock=self._clock,
                failures=self._failed_records,
                counts=Counts(self._counts),
                cache=self._cache,
                turns=self._turns,
                spans=self._spans,
                overtakable=self._upstream.overtakable,
                waits=self._waits[subtopology],
                troubles=self._troubles,
            )
            try:
                await self._recreate_missing_topics()
                await self._open_task(task)
                self._task_errors.pop(name, None)
                resume_topic = partial(self._resume, partition)
                notify_blocked = self._blocked.set
                await task.run(resume_topic, notify_blocked)
            except KafkaError as error:
                if not needs_new_start(error):
                    raise
                log.warning("Task %s:%d begins again after its last commit: %s", *name, error)
                self._task_errors[name] = error
                if name in self.tasks:  # otherwise it has processed nothing
                    self.consumer.commits.reruns["restart"] += 1
            self.tasks.pop(name, None)
            self._pause_task(subtopology, partition)
            await task.abandon()
            if self.consumer.membership is not None:
                await self.consumer.membership.wait_for_heartbeat()
            await backoff.sleep()

    async def _recreate_missing_topics(self) -> None:
        """Create the topics of the app again if one was deleted: internal ones with the partitions that they had."""
        topics = self._engine.topics
        topic_names = {node.topic for node in self._plan.nodes} | {source.dlq for source in self._plan.sources.values()}
        async with self._create_topics_lock:
            missing = sorted(name for name in topic_names if name and topics.get(name) is None)
            if missing:
                log.warning("Topics of the streams were deleted, and are created again: %s", ", ".join(missing))
                self._stored = await self._create_topics()  # a reset can have changed the description
                self._failed_records.stored = self._stored

    async def _open_task(self, task: Task) -> None:
        """Make this process the owner of a task in Redis, and start reading the task's partitions.

        Reading continues at the offsets that the task stored with its last commit, not at those of the consumer group.
        """
        consumer = self.consumer
        partition = task.partition

        def at_end(topic: str) -> bool:
            return consumer.at_end(TopicPartition(topic, partition))

        def read_to(topic: str) -> int:
            return consumer.polled_to(TopicPartition(topic, partition))

        def read_epoch(topic: str) -> int:
            return consumer.commits.get_leader_epoch(TopicPartition(topic, partition))

        owner = f"{consumer.config.client_id}@{socket.gethostname()}:{os.getpid()}"
        positions = await task.open(owner, at_end, read_to, read_epoch)
        for topic, position in positions.items():
            topic_partition = TopicPartition(topic, partition)
            if position is None:
                await self._seek_to_first_record(task, topic_partition)
            else:
                offset = await self._rewind_to_truncation(task, topic_partition, position)
                await consumer.seek(topic_partition, offset, leader_epoch=position.leader_epoch)
            if topic in self._internal:
                consumer.default_to_beginning(topic_partition)
        self.tasks[task.subtopology.name, partition] = task  # before the first record arrives
        for source in task.subtopology.sources:
            self._resume(partition, source.topic)

    async def _rewind_to_truncation(self, task: Task, topic_partition: TopicPartition, position: Position) -> int:
        """Return the offset at which a task continues: its stored one, or that of an earlier truncation of the log.

        After a truncation, the task forgets the lost offsets, because new records get them.
        """
        if self.consumer.config.auto_offset_reset == "none":  # the consumer raises an error instead
            return position.offset
        end = await self.consumer.commits.find_truncation_offset(topic_partition, position.leader_epoch)
        remembered_end = task.inputs.by_topic[topic_partition.topic].remembered_end
        if end is None or end >= remembered_end:
            return position.offset
        effect = "It keeps the results of the lost records, and continues with the new ones."
        if topic_partition.topic in self._internal:
            effect += " Records that an earlier task sends again can count twice."
        log.error(
            "%s: a restart or failover truncated the log to offset %d, but a stream task had read up to offset %d. %s",
            topic_partition,
            end,
            remembered_end,
            effect,
        )
        self.consumer.commits.count_truncation(topic_partition, position.leader_epoch, end)
        task.rewind(topic_partition.topic, end)
        return min(position.offset, end)

    async def _seek_to_first_record(self, task: Task, topic_partition: TopicPartition) -> None:
        """Seek to where a task begins a topic that it has never read.

        That is the start of an internal topic, the offset that a reset has set, or what `auto_offset_reset` says.
        """
        consumer = self.consumer
        topic, partition = topic_partition
        if topic in self._internal:
            await consumer.seek_to_beginning(topic_partition)
        elif topic in self._stored.starts:
            reset_offsets = self._stored.starts[topic]
            offset = reset_offsets[partition] if partition < len(reset_offsets) else 0
            await consumer.seek(topic_partition, offset)
            if offset and self._plan.sources[topic].is_read_twice:
                TABLE_LACKS_ROWS.about(topic=topic, partition=partition, offset=offset).log()
        else:
            await consumer.seek_to_default(topic_partition)
            await consumer.position(topic_partition)
            task.store_start(topic)

    def _pause_task(self, subtopology: Subtopology, partition: int) -> None:
        """Pause those partitions of a task that are assigned to this process."""
        task_partitions = {TopicPartition(source.topic, partition) for source in subtopology.sources}
        if assigned := task_partitions & self.consumer.assignment():
            self.consumer.pause(*assigned)

    def _resume(self, partition: int, topic: str) -> None:
        """Resume reading a partition of a topic, if it is still assigned to this process."""
        topic_partition = TopicPartition(topic, partition)
        if topic_partition in self.consumer.assignment():
            self.consumer.resume(topic_partition)

    # --- rebalances ----------------------------------------------------------------------------------------------

    async def on_assigned(self, partitions: Iterable[TopicPartition]) -> None:
        """Start the tasks that have all their partitions now.

        Fail the runner if a topic with state has got more partitions.
        """
        if self.is_stopping:  # tasks that start now would never be stopped
            return
        assigned = self.consumer.assignment()
        for subtopology, partition in self._find_tasks(partitions):
            self._pause_task(subtopology, partition)
            try:
                check_partition(self._stored, subtopology.name, partition)
            except KafkaError as error:
                self._supervisor.fail(error)
                return
            if assigned.issuperset(TopicPartition(source.topic, partition) for source in subtopology.sources):
                running = self._supervisor.start(self._run_task(subtopology, partition), stops=False)
                self._running[subtopology.name, partition] = running

    async def on_revoked(self, partitions: Iterable[TopicPartition]) -> None:
        """Store what the tasks have processed, and stop them. If that takes too long, the next owner repeats it."""
        tasks = await self._stop_tasks(partitions)
        closing = TaskSet()
        for task in tasks:
            closing.start(task.close()).add_done_callback(self._note_closed)
        await closing.wait(self.consumer.config.close_timeout_ms / 1000)
        self.consumer.commits.reruns["interrupted"] += len(closing)
        closing.cancel()
        await asyncio.gather(*(task.abandon() for task in tasks))
        await self._commit_offsets(tasks)

    async def on_lost(self, partitions: Iterable[TopicPartition]) -> None:
        """Stop and abandon the tasks of these partitions without a last commit: other processes own them already."""
        tasks = await self._stop_tasks(partitions)
        await asyncio.gather(*(task.abandon() for task in tasks))

    def _note_closed(self, closing: asyncio.Task[None]) -> None:
        """Count and log the exception of `closing`, the asyncio task that ran `Task.close`, if it has one.

        This is a done callback, so that it also sees an error that occurs after `on_revoked` has stopped waiting.
        """
        if not closing.cancelled() and (error := closing.exception()):
            self.consumer.commits.reruns["interrupted"] += 1
            log.info("A task was not closed, so its next owner repeats some work: %s", error)

    def _find_tasks(self, partitions: Iterable[TopicPartition]) -> list[tuple[Subtopology, int]]:
        """Return the (subtopology, partition) of each task that reads one of these partitions, sorted."""
        tasks = {(self._subtopologies[topic], partition) for topic, partition in partitions}
        return sorted(tasks, key=lambda task: (task[0].name, task[1]))

    async def _stop_tasks(self, partitions: Iterable[TopicPartition]) -> list[Task]:
        """Pause and cancel the tasks of these partitions, and forget them. Return those that were open."""
        names = []
        for subtopology, partition in self._find_tasks(partitions):
            self._pause_task(subtopology, partition)  # the task may keep some of its partitions
            names.append((subtopology.name, partition))
        await cancel_and_wait(*(self._running.pop(name, None) for name in names))
        return [self.tasks.pop(name) for name in names if name in self.tasks]


def _describe_problem(error: KafkaError, application_id: str) -> str:
    """Return the message for tasks whose writes Redis rejects, with the fix."""
    fix = "`redbroker doctor` shows what Redis needs"
    if "maxmemory" in error.message:
        fix = (
            f"raise maxmemory, or free memory. `redbroker memory` shows what fills it, and `redbroker streams describe"
            f" {application_id}` the size of each store"
        )
    return (
        f"The streams of {application_id} cannot store their results: {error.message.rstrip('.')}. They wait, and then"
        f" continue by themselves, so a restart does not help. Fix: {fix}."
    )
