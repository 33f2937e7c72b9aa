"""Runs the worker of one queue: locks jobs, starts them, and renews their locks.

    ShareReader.read ──► waiting ──► running, at most `concurrency` ──► finished
          ▲                                                                │
          └────────────────── room for more jobs ◄─────────────────────────┘

A process locks only jobs that it can start soon: as many as it runs at once, and as many more as it has lately finished
in `SOON_S`. If they take longer than expected, those that wait are returned, so that other processes can start them.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import functools
import logging
import math
from collections import Counter, deque
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from redbroker.app.calls.chain import Chain
from redbroker.app.calls.runner import Runner
from redbroker.app.jobs.dead_jobs import DeadJobs
from redbroker.app.jobs.finished_jobs import FinishedJobs
from redbroker.app.jobs.job_processor import JobProcessor
from redbroker.app.jobs.levels import Turns
from redbroker.app.jobs.locked_partition import DELETED, LockedJob, LockedPartition
from redbroker.app.jobs.membership import REFUSED, ShareMembership
from redbroker.app.jobs.records import BatchDecoder
from redbroker.app.jobs.reporter import Reporter
from redbroker.app.jobs.scheduler import Scheduler
from redbroker.app.jobs.stores import store_of
from redbroker.base.background import Tasks, stop
from redbroker.base.earlier_names import logger_name
from redbroker.base.errors import KafkaError
from redbroker.base.timeouts import timeout
from redbroker.client.consumer.wakeup import Wakeup
from redbroker.engine.interface import on_redis
from redbroker.engine.shares.delayed import UNIQUE_KEY_BYTES_MAX
from redbroker.engine.shares.reader import Delivery, ShareRules
from redbroker.jobs.records import id_of, is_unique, unique_of
from redbroker.jobs.repeated import repeated

if TYPE_CHECKING:
    from redbroker.app.calls.hooks import Hook
    from redbroker.app.jobs.options import QueueOptions
    from redbroker.app.jobs.own_process import OwnProcesses
    from redbroker.app.jobs.worker import Worker
    from redbroker.app.sending.sender import Running, Sender
    from redbroker.engine.metadata.topic import Topic


log = logging.getLogger(logger_name(__name__))

SOON_S = 0.1
AHEAD_MAX = 5_000
"""How many jobs can wait in this process."""
WAIT_S_MAX = 1.0
"""Jobs that wait for longer are returned."""
READ_BYTES = 4 << 20
READ_WAIT_S = 60.0
ERROR_PAUSE_S = 0.5
LOOK_S = 5.0
"""How often a busy process counts the jobs that wait in the queue."""
LAST_CALLS_S = 5.0
"""Time limit for the last calls at a stop. If they fail, the locks end by themselves."""


class QueueRunner(Runner):
    """Runs a worker until it is cancelled or fails."""

    def __init__(
        self,
        queue: QueueOptions,
        worker: Worker,
        instance: Running,
        sender: Sender,
        hooks: Sequence[Hook],
        processes: OwnProcesses,
    ) -> None:
        super().__init__()
        engine = instance.connection.engine
        clock = sender.clock
        config = sender.config
        self.queue = queue
        self._worker = worker
        self._engine = engine
        self._clock = clock
        self._store = store = store_of(sender, queue.name)
        if wrong := worker.check_annotation(queue.value_type):
            log.error("Queue %r: %s", queue.name, wrong)
        self._chain = Chain(queue.name, queue.name, clock, self._is_cancelled, instance.failures, hooks)
        self.threads = self._chain.threads
        self.membership = ShareMembership(
            engine, store, queue.name, queue.topics, config.client_id, self._repartitioned
        )
        self._waiting: deque[LockedJob] = deque()
        self._running: set[LockedJob] = set()
        self.reporter = Reporter(
            store,
            clock,
            queue.name,
            self.membership.member_id,
            worker.targets,
            self._running,
            lambda: bool(self._running or self._waiting),
        )
        self.processor = JobProcessor(queue, worker, sender, store, self._chain, processes, self.reporter)
        self._limits = queue.limits(*worker.attempts)
        self._rules = ShareRules(self._limits, committed=True)
        self._decoder = BatchDecoder(config.batch_bytes_max)
        self._dead_jobs = DeadJobs(engine.log, store, self._decoder, self.processor)
        self._reader = store.reader(self.membership.member_id, lambda: self._rules, self._dead_jobs.take, clock.now_s)
        self._schedulers = [
            Scheduler(store, clock, functools.partial(self._topic, name)) for name in queue.topics if not store.is_plain
        ]
        self._finished_jobs = FinishedJobs(store, clock, self.membership, queue.keep_ms)
        self._levels: list[list[tuple[Topic, int]]] = [[] for _ in queue.levels]  # the partitions of each priority
        # reads of each priority
        self._turns = Turns(len(queue.levels))
        self._reads = Counter[int]()
        self._partitions: dict[tuple[bytes, int], LockedPartition] = {}
        self._suspect: LockedJob | None = None
        """A job in its last attempt whose process has died before. It may kill this one, too: so until it is finished,
        this process locks no other jobs, which would lose an attempt."""
        self._cancelled = Tasks()
        self._context = contextvars.copy_context()
        self._loop = asyncio.get_running_loop()
        self._now_s = self._loop.time
        self._ended = 0  # jobs whose task has ended
        self._ahead = 0  # how many jobs may wait
        self._read_at = worker.concurrency - 1  # read again with so many locked jobs
        self._room = asyncio.Event()
        self._locked = asyncio.Event()
        self._wakeup = Wakeup()
        self._locking = asyncio.Lock()
        self._is_paused = False
        self._returning: asyncio.TimerHandle | None = None
        self._warned = False
        self.first_job: asyncio.Event | None = None  # in a test, it begins only then: most use few of the queues

    @property
    def failure_message(self) -> str:
        return self.queue.failure_message

    def health(self) -> dict[str, Any]:
        """The state for `RedBroker.health`. `waiting`: jobs that can start, as far as this process knows."""
        counts = self._chain.counts
        waiting_ms = self._reader.oldest_ms
        if self._waiting:
            waiting_ms = self._waiting[0].record.timestamp_ms
        running_s = min((each.since_s for each in self._running), default=self._now_s())
        return {
            "queue": self.queue.name,
            "state": "running" if self.membership.joined or self.first_job else "joining",
            "partitions": len(self.membership.partitions),
            "waiting": len(self._waiting) + self._reader.unread,
            "oldest_waiting_s": 0.0 if waiting_ms is None else max(0, self._clock.now_ms() - waiting_ms) / 1000,
            "running": len(self._running),
            "oldest_running_s": round(self._now_s() - running_s, 3),
            "handled": counts.handled,
            "retried": counts.retried,
            "dead": counts.dead,
            "functions": self.reporter.health(),
        }

    async def run(self) -> None:
        if self.first_job is not None:
            self.membership.find_partitions()
            await self.first_job.wait()
        await super().run()

    def _start_tasks(self) -> list[asyncio.Task[None]]:
        start = self._supervisor.start
        self._reading, renewing = start(self._read()), start(self._renew_regularly())
        others = [self.membership.run(), self._finished_jobs.run(), *(each.run() for each in self._schedulers)]
        self._background = [start(each, stops=False) for each in others]
        return [self._reading, renewing, start(self.reporter.run()), *self._background]

    # --- for tests without a server ------------------------------------------------------------------------------

    async def pause(self, is_paused: bool) -> None:
        async with self._locking:
            self._is_paused = is_paused
        self._wakeup.wake()

    async def next_due_ms(self) -> int | None:
        """When the next job of the queue can be locked. It may be in the past; None if there is none."""
        if self.first_job is not None and not self.membership.joined:
            return 0 if self.first_job.is_set() else None
        found = list[int]()
        names = {topic.name for topic, _ in self.membership.partitions}
        if names != set(self.queue.topics):
            return 0
        if (engine := on_redis(self._engine)).shares.is_paused(self.queue.name):
            return None
        for topic, number in self.membership.partitions:
            if number == 0:  # in the order in which a job moves, so that none is missed on its way
                found += [each.next_ms for each in (await engine.delayed.schedules(topic)).values()]
            share = engine.shares.of(topic, number, self.queue.name)
            acquired = await share.acquire(self.membership.member_id, self._limits, end=0, most=0)
            [bounds] = await engine.log.bounds([(topic, number)])
            if isinstance(bounds, KafkaError) or acquired.next_offset < bounds.last_stable_offset:
                return 0
            found += [self._clock.now_ms() + each for each in (acquired.wait_ms, acquired.delayed_ms) if each >= 0]
        return min(found, default=None)

    async def has_started_all(self) -> bool:
        """Whether no job that is due can be started now."""
        if len(self._running) >= self._worker.concurrency:
            return True
        due_ms = await self.next_due_ms()
        return not self._waiting and (due_ms is None or due_ms > self._clock.now_ms())

    async def is_settled(self) -> bool:
        """Whether all jobs that are due are finished. The check awaits, so it counts only if nothing has changed."""
        before = self._ended
        return (
            not self._running
            and await self.has_started_all()
            and not self._running
            and not (self._dead_jobs or self._finished_jobs.busy)
            and all(each.idle for each in self._partitions.values())
            and before == self._ended
        )

    # --- reading -------------------------------------------------------------------------------------------------

    async def _read(self) -> None:
        """Lock jobs whenever there is room for some."""
        counted = 0
        counted_s = self._now_s()
        lately = 0.0
        lately_s = self._now_s()
        while not self.is_stopping:
            now_s = self._now_s()
            if now_s > counted_s and not self._store.is_plain:  # for Kafka, a job that is returned has had an attempt
                ended = self._ended - counted
                # The newest rate alone is not enough: one job that ends just after a read makes it very high.
                lately = ended + lately * math.exp((lately_s - now_s) / SOON_S)
                lately_s = now_s
                self._ahead = int(min(AHEAD_MAX, lately, ended / (now_s - counted_s) * SOON_S))
                counted = self._ended
                counted_s = now_s
            self._read_at = self._worker.concurrency + self._ahead - max(1, self._ahead // 2)
            held = len(self._running) + len(self._waiting)
            if held > self._read_at or (self._suspect is not None and self._suspect.is_locked):
                await self._wait_for_room()
                continue
            async with self._locking:
                found = not self._is_paused and await self._lock(self._worker.concurrency + self._ahead - held)
            if found:
                counted_s = self._now_s()
            elif self._is_paused:
                await self._wakeup.wait(asyncio.Event().wait())
            elif not self.is_stopping:
                await self._wakeup.wait(self._reader.wait(self.membership.partitions, READ_WAIT_S))

    async def _wait_for_room(self) -> None:
        """Wait until jobs have finished. Meanwhile, count those that wait in the queue, for `health`."""
        self._room.clear()
        while not self._room.is_set():
            try:
                async with timeout(LOOK_S):
                    await self._room.wait()
            except TimeoutError:
                with contextlib.suppress(KafkaError):
                    await self._reader.look(self.membership.partitions)

    async def _lock(self, most: int) -> bool:
        """Lock up to `most` jobs, and start them. Returns whether there can be more."""
        found = 0
        errors = list[KafkaError]()
        for each in self._partitions.values():
            each.begin_read()
        unknown = self.processor.unknown_jobs  # they must neither use up the room for jobs in flight, nor all reads
        if self._rules.limits.in_flight_max != (in_flight_max := self._limits.in_flight_max + unknown):
            self._rules = self._rules._replace(limits=self._limits._replace(in_flight_max=in_flight_max))
        for level in self._turns.next():
            partitions = self._levels[level]
            self._reads[level] += 1
            self._reader.new_first = unknown > 0 and self._reads[level] % 2 == 0
            first = self._reads[level] // (2 if unknown else 1) % max(1, len(partitions))  # it has an advantage
            partitions = partitions[first:] + partitions[:first]
            deliveries = await self._reader.read(partitions, max_records=most - found, max_bytes=READ_BYTES)
            for (topic, number), delivery in zip(partitions, deliveries, strict=True):
                if isinstance(delivery, KafkaError):
                    errors.append(delivery)
                elif delivery.ranges:
                    found += self._take(topic, number, delivery)
            if found:  # now, because a quota can delay the next read
                self._locked.set()
                self.reporter.locked.set()
                self._start()
            if found >= most:
                break
        if errors and not found:
            if errors[0].code in REFUSED:
                raise errors[0]
            if not errors[0].retriable:
                log.warning("Queue %s: reading failed, and is repeated: %s", self.queue.name, errors[0])
            await asyncio.sleep(ERROR_PAUSE_S)
        return bool(found or errors)

    def _take(self, topic: Topic, number: int, delivery: Delivery) -> int:
        """Queue jobs that this process has locked, and return their number."""
        partition = self._partition(topic, number)
        now_s = self._now_s()
        for record, each in self._decoder.records(topic.name, number, delivery):
            job = partition.lock(record, each.attempts, now_s, expired=each.expired)
            if job is None:
                continue
            if not (each.expired and each.attempts >= (self._limits.alone_from or 0)):
                self._waiting.append(job)
            elif self._suspect is not None and self._suspect.is_locked:
                job.finish("return")
            else:
                self._suspect = job
                self._waiting.appendleft(job)
        return delivery.records

    def _partition(self, topic: Topic, number: int) -> LockedPartition:
        partition = self._partitions.get((topic.hex, number))
        if partition is None:
            share = self._reader.share(topic, number)
            partition = self._partitions[topic.hex, number] = LockedPartition(
                share, self.membership.member_id, self._limits, self._clock, self._lost
            )
        return partition

    def _repartitioned(self) -> None:
        """The queue has other partitions now. This process keeps the jobs that it has locked."""
        partitions = self.membership.partitions
        self._reader.use(partitions)
        self._levels = [[each for each in partitions if each[0].name == name] for name in self.queue.topics]
        for each in self._schedulers:
            each.repartitioned()
        self._wakeup.wake()

    def _topic(self, name: str) -> Topic | None:
        """The topic with this name, if this process has joined."""
        return next((topic for topic, _ in self.membership.partitions if topic.name == name), None)

    # --- running -------------------------------------------------------------------------------------------------

    def _start(self) -> None:
        """Start jobs that wait, as many as may run at once."""
        waiting = self._waiting
        running = self._running
        create_task = self._loop.create_task
        now_s = self._now_s()
        while waiting and len(running) < self._worker.concurrency:
            job = waiting.popleft()
            if job.is_locked:
                running.add(job)
                job.since_s = now_s
                job.task = create_task(self._process(job), context=self._context.copy())
        if waiting and self._returning is None:
            self._returning = self._loop.call_later(WAIT_S_MAX, self._return_late)

    async def _process(self, job: LockedJob) -> None:
        try:
            if job.record.headers and await self._was_cancelled(job):
                job.finish()
            else:
                await self._chain.attempt(self.processor.process, job, job.record, job.attempt)
        except asyncio.CancelledError:
            job.finish("return")  # it has no effect if the lock was lost
        except KafkaError as error:
            job.abandon()
            log.error("%s: the dead letter cannot be stored, which is repeated later: %s", job.name, error)
        except Exception as error:
            self._supervisor.fail(error)
        finally:
            self._running.discard(job)
            self._ended += 1
            if self._waiting:
                self._start()
            if len(self._running) + len(self._waiting) <= self._read_at:
                self._room.set()

    async def _was_cancelled(self, job: LockedJob) -> bool:
        """Whether `Queue.cancel` has cancelled a job that can start now. From now on, it cannot."""
        record = job.record
        partition = job.partition.share.topic_partition
        if not is_unique(record):
            return False
        id, unique = (each[:UNIQUE_KEY_BYTES_MAX] for each in (id_of(record), unique_of(record)))

        async def begin() -> bool:
            try:
                return await self._store.begin_unique(*partition, record.offset, id, unique)
            except KafkaError as error:
                if error.code in DELETED:
                    job.abandon()
                    return False
                raise

        return not await repeated(begin)

    def _return_late(self) -> None:
        """Return the jobs that wait for too long."""
        self._returning = None
        until_s = self._now_s() - WAIT_S_MAX
        while self._waiting and self._waiting[0].since_s <= until_s:
            self._waiting.popleft().finish("return")
        self._room.set()
        if self._waiting:
            self._returning = self._loop.call_later(WAIT_S_MAX, self._return_late)

    # --- locks ---------------------------------------------------------------------------------------------------

    async def _renew_regularly(self) -> None:
        """Renew the locks of running and waiting jobs."""
        lock_s = self.queue.lock_ms / 1000
        failed = False
        while True:
            await self._locked.wait()
            await self._clock.sleep(lock_s / (20 if failed else 3))
            busy = [each for each in self._partitions.values() if each.jobs]
            if not busy:
                self._locked.clear()
            for attempt in self.processor.attempts:
                attempt.renew()
            results = await asyncio.gather(*(each.renew() for each in busy), return_exceptions=True)
            failed = any(isinstance(each, KafkaError) for each in results)
            for each in results:
                if isinstance(each, BaseException) and not isinstance(each, KafkaError):
                    raise each

    def _lost(self, name: str, task: asyncio.Task[None] | None, renewed_s: float) -> None:
        """Another process can have the job now, so cancel it here. `renewed_s`: when its lock was last renewed."""
        if task is not None:
            self._cancel(task)
        if not self._warned:
            self._warned = True
            lock_s = self.queue.lock_ms / 1000
            silent_s = self._clock.now_s() - renewed_s
            reason = "a person has moved the group, or Redis has lost the lock in a failover"
            if silent_s > lock_s:
                fix = "run blocking code in a function that is not async, or set a longer lock"
                reason = self._engine.groups.pauses.reason(silent_s, fix)
            log.warning(
                "Queue %s: the lock of job %s (%g s) has ended before the job, so it may run twice. Reason: %s.",
                self.queue.name,
                name,
                lock_s,
                reason,
            )

    def _cancel(self, task: asyncio.Task[None]) -> None:
        self._cancelled.keep(task).cancel()

    def _is_cancelled(self) -> bool:
        """Whether the app cancelled the current task, and not the worker's function itself."""
        return asyncio.current_task() in self._cancelled

    # --- stopping ------------------------------------------------------------------------------------------------

    async def _drain(self) -> None:
        """Lock no more jobs, and finish those that run. Their locks are renewed until the end."""
        for task in self._background:
            task.cancel()
        self._room.set()
        self._wakeup.wake()
        await asyncio.wait({self._reading, *self._background}, timeout=LAST_CALLS_S)  # it may just lock jobs
        await stop(self._reading)
        await self._finish_jobs()
        await self._supervisor.stop()
        await self._dead_jobs.close()
        await self._reader.close()
        self._chain.close()

    async def _finish_jobs(self) -> None:
        """Let running jobs finish within `drain_s`, and return all others."""
        if self._returning is not None:
            self._returning.cancel()
        while self._waiting:
            self._waiting.pop().finish("return")
        with contextlib.suppress(TimeoutError):
            async with timeout(LAST_CALLS_S):
                await self.membership.leave()  # the other members get the partitions now
        tasks = {each.task for each in self._running if each.task is not None}
        if tasks:
            _, late = await asyncio.wait(tasks, timeout=self._worker.drain_s)
            for task in late:
                self._cancel(task)
            if late:
                log.warning(
                    "Queue %s: %d jobs still ran after drain_s (%g s). They are returned, and run again.",
                    self.queue.name,
                    len(late),
                    self._worker.drain_s,
                )
                _, stuck = await asyncio.wait(late, timeout=LAST_CALLS_S)
                if stuck:
                    log.warning(
                        "Queue %s: %d jobs still run, because the function ignores that it is cancelled. They run again"
                        " when their locks end. Fix: raise CancelledError again.",
                        self.queue.name,
                        len(stuck),
                    )
        with contextlib.suppress(TimeoutError):
            async with timeout(LAST_CALLS_S):
                for each in self._partitions.values():
                    await each.flush()
                await self.reporter.report()
        for each in self._partitions.values():
            await each.close()
