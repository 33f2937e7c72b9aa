"""Runs the streams of an app: its group assigns partitions, and each task processes one partition of a subtopology.

Consumer.getchunk ──► Task.add ──► Task.run     in redbroker/streams/
     ▲ position           │ enough for now: pause the partition
     └── Task.open        ▼
        commits of the group, every second: only for its lag
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from redbroker.app.calls.runner import Runner
from redbroker.app.streams.failures import StreamFailures
from redbroker.app.streams.spans import StreamSpans
from redbroker.app.streams.topics import has_earlier_version
from redbroker.base.background import Tasks, stop
from redbroker.base.earlier_names import logger_name
from redbroker.base.errors import KafkaError
from redbroker.base.timeouts import timeout
from redbroker.base.types import TopicPartition
from redbroker.client.clock import Clock
from redbroker.client.connection import Connection
from redbroker.client.consumer.config import RebalanceListener
from redbroker.client.consumer.consumer import Consumer
from redbroker.client.errors import BrokenBatchError
from redbroker.client.tracing import opentelemetry
from redbroker.client.types import ConsumerRecord, OffsetAndMetadata
from redbroker.engine.interface import on_redis
from redbroker.engine.streams.stored_task import LOST
from redbroker.streams.batch_size import Turns
from redbroker.streams.continuation import check_partition
from redbroker.streams.counts import COMMITS, Counts
from redbroker.streams.stores.cache import CacheLimit
from redbroker.streams.tasks.purge import purge_regularly
from redbroker.streams.tasks.sizes import Sizes
from redbroker.streams.tasks.task import BLOCKED_S, Task
from redbroker.streams.tasks.upstream import Upstream
from redbroker.streams.topology import Subtopology, Topology
from redbroker.streams.values.serdes import SchemaSerde

if TYPE_CHECKING:
    from redbroker.app.config import StreamsConfig


log = logging.getLogger(logger_name(__name__))

POLL_MS = 1_000
COMMIT_S = 1.0
UPSTREAM_S = 0.1
UPSTREAM_IDLE_S = 1.0
"""How often to look how far the tasks upstream are: if something would be due, and otherwise."""
PAUSE_S = 0.001
"""The pause after that, for each task upstream. So the requests need a small part of the time."""
COMMIT_TIMEOUT_MS = 1_000
RETRY_S = 0.1
LOOK_S = 0.5
REJECTED_S = 5.0
"""How often to look whether Redis rejects the writes of a task, and after how long the app is not healthy."""
TaskName = tuple[str, int]


class StreamRunner(Runner, RebalanceListener):
    """Runs the tasks that the group assigns to this process, until it is cancelled or one fails.

    tasks   the tasks that are open, by the name of their subtopology and their partition
    """

    failure_message = "The streams failed and process no more records"

    def __init__(
        self,
        topology: Topology,
        application_id: str,
        connection: Connection,
        clock: Clock,
        config: StreamsConfig,
        settings: Mapping[str, Any],
        create_topics: Callable[[], Awaitable[None]],
    ) -> None:
        self.application_id = application_id
        self._connection = connection
        self._clock = clock
        self._topology = topology
        self._create_topics = create_topics
        self._creating = asyncio.Lock()
        subtopologies = topology.subtopologies()
        self._subtopologies = {source.topic: each for each in subtopologies for source in each.sources}
        self._internal = frozenset(topology.internal)
        self._cache = CacheLimit(config.state_cache_bytes)
        self._turns = Turns()
        api = opentelemetry()
        self._spans = None if api is None else StreamSpans(api, application_id)
        self.failures = StreamFailures(topology, application_id, clock, config.timestamp_after_max_ms)
        if uncertain := topology.uncertain():
            log.warning(
                "In a replay, records of %s can meet later ones, because a topic is joined before and after they get a"
                " new key. Fix: join a copy the second time: table.to_stream().repartition().to_table()",
                ", ".join(uncertain),
            )
        self._engine = on_redis(connection.engine)
        self._upstream = Upstream(self._engine, application_id, subtopologies, clock.now_ms)
        self.consumer = Consumer(
            storage=connection,
            group_id=application_id,
            enable_auto_commit=False,
            **{"auto_offset_reset": "earliest", **settings, "group_remote_assignor": "range"},
        )
        super().__init__(self.consumer)
        self.tasks: dict[TaskName, Task] = {}
        self._counts: Counter[tuple[str, str]] = Counter()
        self.sizes = Sizes(self._engine, self.tasks)
        self._blocked = asyncio.Event()  # a task has records, and waits for others
        self._running: dict[TaskName, asyncio.Task[None]] = {}
        self._loading: dict[TopicPartition, asyncio.Task[None]] = {}  # partitions that wait for a schema
        self._problem: str | None = None  # why tasks cannot commit, and the way out

    def _start_tasks(self) -> list[asyncio.Task[None]]:
        self.consumer.subscribe(self._subtopologies, listener=self)
        steps = [self._read(), self._commit_regularly(), self._keep_topics(), self.sizes.measure_regularly()]
        steps.append(self._watch_commits())
        if any(source.internal for each in self._subtopologies.values() for source in each.sources):
            steps += self._follow_upstream(), purge_regularly(self._engine, self.tasks)
        return [self._supervisor.start(each) for each in steps]

    async def _drain(self) -> None:
        await self._supervisor.stop()
        await self.on_revoked(self.consumer.assignment())

    def health(self) -> dict[str, Any]:
        """State, lag and counts of this process, without a request to Redis. The sizes of stores are samples."""
        health = self.consumer.health()
        tasks = list(self.tasks.values())
        times_ms: dict[str, int] = {}
        for each in tasks:
            if each.time.seen_ms >= 0:
                name = each.subtopology.name
                times_ms[name] = min(each.time.seen_ms, times_ms.get(name, each.time.seen_ms))
        names = [node.name for each in set(self._subtopologies.values()) for node in each.nodes]
        events = ("records", "late", "skipped", "dead")
        return {
            "application": self.application_id,
            "state": health.state if self._problem is None else "rejected",
            "problem": self._problem,
            "tasks": len(tasks),
            "lag_records": health.lag_records + sum(len(each.inputs) for each in tasks),
            "lag_s": health.lag_s,
            "undelivered": sum(each.commits.undelivered for each in tasks),
            "commits": self._counts[COMMITS],
            "stream_time_ms": times_ms,
            "operations": {name: {event: self._counts[name, event] for event in events} for name in names},
            "stores": {
                name: {"entries": size.entries, "bytes": size.nbytes} for name, size in self.sizes.by_store.items()
            },
        }

    async def is_settled(self) -> bool:
        """Whether all partitions are assigned to this process, and all their records are processed.

        Raises what has stopped the streams.
        """
        try:
            return await self._is_settled()
        except Exception:
            self._supervisor.check()  # then the consumer is closed, and its error is not the cause
            raise

    async def _is_settled(self) -> bool:
        self._supervisor.check()
        topics = [self._engine.topics.get(name) for name in self._subtopologies]
        partitions = {TopicPartition(each.name, number) for each in topics if each for number in range(each.partitions)}
        before = self._activity()
        running = {(each.name, number) for each, number in self._tasks_of(partitions)} <= self._running.keys()
        if None in topics or None in before or not running or not partitions <= self.consumer.assignment():
            return False
        for partition, end in (await self.consumer.end_offsets(*partitions)).items():
            if end != await self.consumer.position(partition):  # after a failover, it can be smaller
                return False
        if before != self._activity():  # one may have sent records to another
            return False
        return not await self._upstream.refresh([each for each in self.tasks.values() if each.awaited])

    def _activity(self) -> list[int | None]:
        """A number per task that grows with each commit; None while it is busy."""
        tasks = [self.tasks.get(name) for name in self._running]
        return [None if task is None or task.busy else task.commits.number for task in tasks]

    async def _read(self) -> None:
        while True:
            try:
                records = await self.consumer.getchunk(timeout_ms=POLL_MS)
            except BrokenBatchError as broken:
                await self._add_broken(broken)
                continue
            if not records:
                continue
            topic = records[0].topic
            partition = records[0].partition
            task = self.tasks.get((self._subtopologies[topic].name, partition))
            if task is not None and not await self._waits_for_schemas(task, records) and not task.add(topic, records):
                self.consumer.pause(TopicPartition(topic, partition), keep=True)

    async def _waits_for_schemas(self, task: Task, records: Sequence[ConsumerRecord]) -> bool:
        """Records whose times are in values with a missing schema have no order yet. Read them again later."""
        first = records[0]
        source = task.inputs.by_topic[records[0].topic].source
        if source.timestamp is None or not isinstance(values := source.value, SchemaSerde):
            return False
        if not values.schema.is_missing(records):
            return False
        at = TopicPartition(first.topic, first.partition)
        self.consumer.pause(at)
        await self.consumer.seek(at, first.offset)

        async def resume_later() -> None:
            try:
                await values.schema.load(records)
            finally:
                del self._loading[at]
            if (task.subtopology.name, at.partition) in self.tasks:
                self._resume(at.partition, at.topic)

        if at not in self._loading:
            self._loading[at] = self._supervisor.start(resume_later())
        return True

    async def _add_broken(self, broken: BrokenBatchError) -> None:
        """Continue after a batch that cannot be decoded. For its task, it is one record that fails."""
        topic, partition = broken.partition
        await self.consumer.seek(broken.partition, broken.end)
        task = self.tasks.get((self._subtopologies[topic].name, partition))
        if task is not None:
            task.add_broken(ConsumerRecord(topic, partition, broken.end - 1, -1, None, broken.batch), broken)

    async def _follow_upstream(self) -> None:
        """Let tasks go on that wait for others: at once if they have records, and otherwise after a moment."""
        loop = asyncio.get_running_loop()
        all_s = 0.0
        while True:
            began_s = loop.time()
            self._blocked.clear()
            is_turn = began_s > all_s
            if is_turn:
                all_s = began_s + UPSTREAM_IDLE_S
            tasks = [each for each in self.tasks.values() if is_turn or each.pause_s < UPSTREAM_IDLE_S]
            with contextlib.suppress(KafkaError):  # the next attempt follows
                await self._upstream.refresh([each for each in tasks if each.waits_for_others or is_turn])
            await asyncio.sleep(max(BLOCKED_S, PAUSE_S * self._upstream.tasks))
            with contextlib.suppress(TimeoutError):
                async with timeout(UPSTREAM_S):
                    await self._blocked.wait()

    async def _commit_regularly(self) -> None:
        while True:
            await asyncio.sleep(COMMIT_S)
            for task in self.tasks.values():
                task.wake_for_markers()
            await self._commit_offsets(self.tasks.values())

    async def _watch_commits(self) -> None:
        """Say why tasks cannot commit, if that takes longer than a failover."""
        loop = asyncio.get_running_loop()
        worked_s = loop.time()
        while True:
            await asyncio.sleep(LOOK_S)
            error = next(filter(None, (each.commits.error for each in self.tasks.values())), None)
            if error is None:
                if self._problem is not None:
                    log.warning("The streams of %s continue.", self.application_id)
                worked_s = loop.time()
                self._problem = None
            elif loop.time() - worked_s >= REJECTED_S:
                is_new = self._problem is None
                self._problem = _problem_of(error, self.application_id)
                if is_new:
                    log.error("%s", self._problem)

    async def _keep_topics(self) -> None:
        """Create deleted topics also if this process has no task: without topics, there are no partitions."""
        while True:
            await asyncio.sleep(COMMIT_S)
            try:
                await self._require_topics()
            except KafkaError as error:
                if not error.retriable:
                    raise

    async def _commit_offsets(self, tasks: Iterable[Task]) -> None:
        """Commit to the group what the tasks have stored. Only its lag depends on this."""
        offsets = {
            TopicPartition(topic, task.partition): OffsetAndMetadata(position.offset)
            for task in tasks
            for topic, position in task.commits.positions.items()
        }
        if offsets:
            try:
                await self.consumer.commit(offsets, timeout_ms=COMMIT_TIMEOUT_MS)
            except KafkaError:  # producers may have failed, too, and still have records: the input is not idle
                for task in self.tasks.values():
                    task.time.arrived(self._clock.now_ms())

    # --- tasks ---------------------------------------------------------------------------------------------------

    async def _run_task(self, subtopology: Subtopology, partition: int) -> None:
        """Run a task until cancelled. Raises what only a person can solve.

        If another process has taken the task, or a failover has lost its commits, it is taken again. But first the
        group confirms that it still belongs to this process.
        """
        name = subtopology.name, partition
        while True:
            task = Task(
                self._engine,
                self.application_id,
                subtopology,
                partition,
                self._clock,
                self.failures,
                Counts(self._counts),
                self._cache,
                self._turns,
                self._spans,
            )
            try:
                await self._require_topics()
                await self._open(task)
                await task.run(partial(self._resume, partition), self._blocked.set)
            except KafkaError as error:
                if not error.retriable and error.code not in LOST:
                    raise
                log.warning("Task %s:%d begins again after its last commit: %s", *name, error)
            self.tasks.pop(name, None)
            self._pause(subtopology, partition)
            await task.abandon()
            if self.consumer.membership is not None:
                await self.consumer.membership.next_response()
            await asyncio.sleep(RETRY_S)

    async def _require_topics(self) -> None:
        """Create the topics of the app again if one was deleted: internal ones with the partitions that they had."""
        topics = self._engine.topics
        wanted = {node.topic for node in self._topology.nodes} | {each.dlq for each in self._topology.sources.values()}
        async with self._creating:
            missing = sorted(name for name in wanted if name and topics.get(name) is None)
            if missing:
                log.warning("Topics of the streams were deleted, and are created again: %s", ", ".join(missing))
                await self._create_topics()

    async def _open(self, task: Task) -> None:
        """Take a task, and read its topics from where its last commit ends, whatever the group has committed."""
        consumer = self.consumer
        partition = task.partition

        def at_end(topic: str) -> bool:
            return consumer.at_end(TopicPartition(topic, partition))

        def read_to(topic: str) -> int:
            return consumer.polled_to(TopicPartition(topic, partition))

        owner = f"{consumer.config.client_id}@{socket.gethostname()}:{os.getpid()}"
        for topic, start in (await task.open(owner, at_end, read_to)).items():
            at = TopicPartition(topic, partition)
            if start is not None:
                await consumer.seek(at, start.offset, leader_epoch=start.leader_epoch)
            elif topic in self._internal:
                await consumer.seek_to_beginning(at)
            elif topic in self._topology.stored.starts:
                starts = self._topology.stored.starts[topic]
                await consumer.seek(at, starts[partition] if partition < len(starts) else 0)
                if self._topology.sources[topic].is_read_twice and any(starts[partition : partition + 1]):
                    log.warning(
                        "%s:%d is a stream and a table, and begins at offset %d after a reset. The table lacks earlier"
                        " rows. Fix: reset the app to the start.",
                        topic,
                        partition,
                        starts[partition],
                    )
            else:
                await consumer.seek_to_default(at)
                if consumer.config.auto_offset_reset != "earliest":
                    task.start_at(topic, await consumer.position(at))
            if topic in self._internal:
                consumer.default_to_beginning(at)
        self.tasks[task.subtopology.name, partition] = task  # before the first record arrives
        for source in task.subtopology.sources:
            self._resume(partition, source.topic)

    def _pause(self, subtopology: Subtopology, partition: int) -> None:
        """Read none of the topics of a task."""
        needed = {TopicPartition(source.topic, partition) for source in subtopology.sources}
        if here := needed & self.consumer.assignment():
            self.consumer.pause(*here)

    def _resume(self, partition: int, topic: str) -> None:
        at = TopicPartition(topic, partition)
        if at in self.consumer.assignment():
            self.consumer.resume(at)

    # --- rebalances ----------------------------------------------------------------------------------------------

    async def on_assigned(self, partitions: Iterable[TopicPartition]) -> None:
        """Start the tasks that have all their partitions now. Stop if a topic has more than the state allows."""
        if self.is_stopping:  # then nothing would stop them
            return
        assigned = self.consumer.assignment()
        for subtopology, partition in self._tasks_of(partitions):
            self._pause(subtopology, partition)
            try:
                check_partition(self._topology.stored, subtopology.name, partition)
            except KafkaError as error:
                self._supervisor.fail(error)
                return
            if assigned.issuperset(TopicPartition(source.topic, partition) for source in subtopology.sources):
                running = self._supervisor.start(self._run_task(subtopology, partition), stops=False)
                self._running[subtopology.name, partition] = running

    async def on_revoked(self, partitions: Iterable[TopicPartition]) -> None:
        """Store what the tasks have processed, and stop them. If that takes too long, the next owner repeats it."""
        tasks = await self._stop(partitions)
        is_earlier = False
        if any(each.awaited for each in tasks):
            with contextlib.suppress(KafkaError):
                is_earlier = await has_earlier_version(self._engine, self.application_id)
        closing = Tasks()
        for each in tasks:
            closing.start(each.close(for_earlier_version=is_earlier)).add_done_callback(_closed)
        await closing.wait(self.consumer.config.close_timeout_ms / 1000)
        closing.cancel()
        await asyncio.gather(*(each.abandon() for each in tasks))
        await self._commit_offsets(tasks)

    async def on_lost(self, partitions: Iterable[TopicPartition]) -> None:
        """Other processes own the tasks already."""
        await asyncio.gather(*(each.abandon() for each in await self._stop(partitions)))

    def _tasks_of(self, partitions: Iterable[TopicPartition]) -> list[tuple[Subtopology, int]]:
        found = {(self._subtopologies[each.topic], each.partition) for each in partitions}
        return sorted(found, key=lambda each: (each[0].name, each[1]))

    async def _stop(self, partitions: Iterable[TopicPartition]) -> list[Task]:
        """Stop the tasks of these partitions. Returns those that were open."""
        names = []
        for subtopology, partition in self._tasks_of(partitions):
            self._pause(subtopology, partition)  # the task may keep some of its partitions
            names.append((subtopology.name, partition))
        await stop(*(self._running.pop(name, None) for name in names))
        return [task for name in names if (task := self.tasks.pop(name, None)) is not None]


def _problem_of(error: KafkaError, application_id: str) -> str:
    """What to do if Redis rejects the writes of tasks."""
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


def _closed(closing: asyncio.Task[None]) -> None:
    """Log why a task could not store what it has processed. That can be after the time for it."""
    if not closing.cancelled() and (error := closing.exception()):
        log.info("A task was not closed, so its next owner repeats some work: %s", error)
