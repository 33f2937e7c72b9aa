"""A job queue: `app.queue(…)` returns it.

emails = app.queue("emails", value=Email)

@emails.worker(concurrency=32)
async def send(mail: Email) -> None: ...

await emails.send(Email("ann"))                             # now
await emails.send(Email("ann"), delay="30m")                # later: waits in Redis, outside of the topic

A queue without `value=` can have many functions instead of one worker: see function.py.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import random
import shlex
from collections.abc import Callable, Iterable, Mapping
from datetime import datetime
from typing import TYPE_CHECKING, Any, Generic, Protocol, cast

from typing_extensions import TypeVar

from redbroker.app.jobs.awaited_job import AwaitedJob
from redbroker.app.jobs.blocking_queue import BlockingQueue
from redbroker.app.jobs.declaration import FunctionDeclaration
from redbroker.app.jobs.job import result_keep_ms
from redbroker.app.jobs.job_results import result_type
from redbroker.app.jobs.plain import prepare_plain, refusal
from redbroker.app.jobs.sent_job import SentJob
from redbroker.app.jobs.waiting_jobs import WaitingJobs
from redbroker.app.jobs.worker import CONCURRENCY, DRAIN_S, ONLY, Target, Worker
from redbroker.app.sending.handler_call import sends
from redbroker.app.sending.result_buffer import DelayedJob
from redbroker.base.durations import Duration, in_ms, in_seconds, time_limit_s
from redbroker.base.earlier_names import logger_name
from redbroker.base.errors import KafkaError
from redbroker.base.types import record_name
from redbroker.engine.metadata.configs import KEEP
from redbroker.engine.shares.delayed import Place, new_id
from redbroker.engine.shares.results import TTL_MS
from redbroker.jobs.changes import STORE_S
from redbroker.jobs.origin import Origin
from redbroker.jobs.records import HEADERS, ID, RESULT, UNIQUE, function_of, level_names
from redbroker.jobs.repeated import repeated
from redbroker.jobs.timetable import text_of

if TYPE_CHECKING:
    from uuid import UUID

    from redbroker.app.calls.handler_types import WorkerDecorator
    from redbroker.app.jobs.job import Job
    from redbroker.app.jobs.options import QueueOptions
    from redbroker.app.sending.sender import Sender
    from redbroker.client.types import Sent
    from redbroker.jobs.records import Priority


log = logging.getLogger(logger_name(__name__))

V = TypeVar("V", default=bytes)
H = TypeVar("H", bound=Callable[..., Any])

KEEP_S = 1.0
"""Pause before schedules are stored again after an error."""


class WorkerMethod(Protocol):
    """`Queue.worker` for type checkers."""

    def __get__(self, queue: Queue[V], owner: Any, /) -> WorkerDecorator[V, Job]: ...


def checks_values(method: Callable[..., Any]) -> WorkerMethod:
    """Let type checkers compare the function of a worker with the values of its queue."""
    return cast("WorkerMethod", method)


class Queue(Generic[V]):
    """Jobs whose values have the type V.

    `RedBroker.queue` creates it. Everything it can do:

        app = RedBroker("redis://localhost:6379")
        emails = app.queue("emails", value=dict)

        @emails.worker(concurrency=32)
        async def send(mail: dict) -> None:
            print(mail["to"])

        emails.every("0 3 * * *", {"to": "all"}, unique="newsletter", tz="Europe/Berlin")

        async with app:
            sent = await emails.send({"to": "ann"}, delay="30m", unique="invoice-42")
            print(sent.id, await emails.cancel("invoice-42"))
            print(await (await emails.send({"to": "ann"}, result=True)).result(timeout_s=10))
    """

    def __init__(
        self, sender: Sender, options: QueueOptions, concurrency: int | None, drain_s: Duration | None
    ) -> None:
        self.app = sender.app
        self.sender = sender
        self._calls = sender.calls
        self.options = options
        self._functions = Worker(
            CONCURRENCY if concurrency is None else concurrency,
            DRAIN_S if drain_s is None else in_seconds("drain_s", drain_s),
        )
        self._is_for_functions = concurrency is not None or drain_s is not None
        self._stores_calls = False  # see `Origin.call`
        self._waiting = WaitingJobs(sender, options)
        self.name = options.name
        self.workers: list[Worker] = []
        """The worker of this process, if it has one."""
        self.schedules: list[Mapping[str, Any]] = []
        """The arguments of `every`."""
        self._sent = random.randrange(1 << 16)  # jobs without a key

    # --- workers -------------------------------------------------------------------------------------------------

    @checks_values
    def worker(
        self,
        function: Callable[..., Any] | None = None,
        /,
        *,
        concurrency: int = CONCURRENCY,
        timeout_s: Duration | None = None,
        drain_s: Duration = DRAIN_S,
        own_process: bool = False,
    ) -> Any:
        """Register a function for jobs. It is called with the value, and with a `Job` if it has such a parameter.

        If it returns, the job is finished. If it raises, the job is tried again as `retry` of the queue says.

        concurrency  jobs that this process runs at once
        timeout_s    time limit of a job. After it, the function is cancelled and fails with a TimeoutError
        drain_s      time limit for running jobs when the app stops. Then they are cancelled, and another process runs
                     them again
        own_process  run a plain function in child processes, which a cancellation kills

        Other functions that are not async run in threads. Threads cannot be cancelled, and do not delay the end of the
        process.

        With `own_process=True`, which is tested on Linux and does not work on Windows:

        - A child starts when all others are busy, up to `concurrency`. Its hooks have ten minutes to start, which do
          not count for `timeout_s`. It is replaced if it has twice the memory that it had after its first job, and at
          least 256 MiB more.
        - Sending, progress, traces and plain `around_job` hooks work as in a thread. Context variables of async hooks
          are copied. If `pickle` cannot copy one, the log says so: set it in a plain hook.
        - A child writes to standard output, standard error and a `FileHandler` itself. Other log handlers that exist at
          the start get its records in the app, formatted in the child. Fields that JSON lacks arrive as text.
        - Global variables that a child changes stay there. So count Prometheus metrics in an async `around_job` hook.
        - All children draw the same numbers from numpy: call `numpy.random.seed()` in a plain `around_process` hook.
        - A child is killed with SIGKILL, so no `finally` runs in it. Async hooks see the cancellation. Programs that it
          has started are killed, too, unless they have detached themselves.
        - Children ignore Ctrl-C and SIGTERM, so jobs can finish. Then their hooks have 5 s. They die with the app.
        - In `app.test()`, the function runs in a thread, so that mocks and coverage work. Nothing is killed there.
        """

        def register(function: H) -> H:
            if self._is_for_functions:
                raise ValueError(
                    f"concurrency and drain_s of queue {self.name!r} are for its functions. Fix: write them into"
                    " @queue.worker(…)."
                )
            target = Target(function, self.options.retry, time_limit_s(timeout_s), own_process=own_process)
            worker = Worker(concurrency, in_seconds("drain_s", drain_s), {ONLY: target})
            worker.check_annotation(self.options.value_type)
            self._register(worker)
            return function

        return register if function is None else register(function)

    @property
    def function(self) -> FunctionDeclaration:
        """The decorator for the functions of a queue without `value=`: see `FunctionDeclaration`."""
        return FunctionDeclaration(self, self._add_function)

    def _add_function(self, name: str, target: Target) -> None:
        if self.options.value_type is not bytes:
            raise ValueError(f"Queue {self.name!r} has value=, so it has one worker. Fix: remove value= for functions.")
        if name in self._functions.targets:
            raise ValueError(f'Queue {self.name!r} has a function {name!r} already. Fix: function(name="…") for one.')
        self._register(self._functions)
        self._functions.targets[name] = target

    def _register(self, worker: Worker) -> None:
        if self.sender.is_running:
            raise RuntimeError("The app is running, so it cannot add a worker. Fix: register it before the app starts.")
        if self.workers and self.workers[0] is not worker:
            what = "a worker" if ONLY in self.workers[0].targets else "functions"
            raise ValueError(f"Queue {self.name!r} has {what} already. Fix: use another queue.")
        self.workers[:] = [worker]

    def result_type(self, function: str) -> Any:
        """The type of the results of a function, or of the worker. Any if this process does not have it."""
        target = self.workers[0].targets.get(function) if self.workers else None
        return result_type(None if target is None else target.function)

    # --- sending -------------------------------------------------------------------------------------------------

    @sends
    async def send(
        self,
        value: V,
        *,
        key: str | bytes | None = None,
        headers: Any = (),
        delay: Duration | None = None,
        at: datetime | None = None,
        unique: str | None = None,
        priority: Priority = "normal",
        result: bool | Duration = False,
        every: Duration | None = None,
        tz: str = "UTC",
    ) -> SentJob:
        """Send a job, and return when it is stored. Raises `DeliveryError` if that fails.

        key, headers  of the job's record. Its function gets them, too
        delay, at     when the job can start: after a duration such as "30s", or at a time with a time zone
        unique        store nothing if there is a job with this text and priority that is not finished. See also
                      `cancel`
        priority      high, normal or low, if the queue has priorities
        result        store the state of the job and what it returns, for `SentJob` and `app.job(id)`. They are kept
                      for an hour after its end, or for a duration such as "1d"
        every, tz     send the job again and again: see `every`

        In a handler with `exactly_once`, the job is stored with the results of the handler, or not at all. Then
        `is_new` is always true.

        await emails.send(Email("ann"), delay="30m", unique="invoice-42")

        A running job still has its `unique` text, so it cannot send its successor with the same one: add a number, or
        raise `TryAgain`. If one job with a text has `result=`, give it to all with that text. The headers `job-id`,
        `job-result` and `job-unique` are reserved.
        """
        topic = self.options.level(priority)
        if unique is not None:
            check_unique(unique)
        headers = own_headers(headers) if headers else ()
        key = key.encode() if isinstance(key, str) else key
        if (delay is not None or at or unique or result) and self._waiting.store.is_plain:
            raise refusal(self.name, "delay=, at=, every=, unique= or result=")
        if every is not None:
            if unique is None or delay is not None or at is not None or result:
                raise ValueError("every= needs unique=, the name of the schedule, and no delay, at or result.")
            await self._waiting.schedule(
                await self.sender.encode(topic, value, key=key, headers=headers), every, tz, unique
            )
            return SentJob(unique)
        due_ms, delay_ms = self._when(delay, at)
        is_later = due_ms > 0 or delay_ms > 0
        results = self.sender.results
        if not (is_later or unique or result or results):
            sent = await self._store(topic, value, key, headers)
            return SentJob(record_name(sent.topic, sent.partition, sent.offset))
        id = new_id() if results is None else results.new_job()
        added = [(ID, id)]
        origin = None
        if result:
            keep_ms = result_keep_ms(result)
            added.append((RESULT, "" if keep_ms == TTL_MS else str(keep_ms)))
            start_ms = due_ms or (delay_ms and self.sender.clock.now_ms() + delay_ms)
            call = cast("bytes", value).decode() if self._stores_calls else ""
            origin = Origin(self._function_of(value), keep_ms, start_ms, call=call)
        if unique:
            added.append((UNIQUE, unique))
        headers = (*headers, *added)
        place = None  # it is unknown if the job is stored later, and with acks=0
        if is_later or unique:
            record = await self.sender.encode(topic, value, key=key, headers=headers)
            add = functools.partial(self._waiting.add, record, due_ms, delay_ms, id, unique or "", origin)
            if results is None:
                place = await add()
            else:
                results.delay(DelayedJob(record.nbytes, add))
        else:
            sent = await self._store(topic, value, key, headers)
            if sent.offset >= 0:
                place = Place(self.sender.engine.topics.all()[topic], sent.partition, id, sent.offset)
            if origin is not None and results is None:
                await self._waiting.register(id, origin, place)
            elif origin is not None and results is not None:
                results.delay(DelayedJob(0, functools.partial(self._waiting.register, id, origin, None)))
        is_new = place is None or place.id == id
        if origin is None:
            return SentJob(id if place is None else place.id, is_new=is_new)
        awaited = place and AwaitedJob(self.sender, self.name, place, is_new=is_new)
        return SentJob(
            id if place is None else place.id, self.sender, self.name, origin.function, is_new=is_new, awaited=awaited
        )

    def every(
        self,
        every: Duration,
        value: V,
        *,
        unique: str,
        tz: str = "UTC",
        key: str | bytes | None = None,
        headers: Any = (),
        priority: Priority = "normal",
    ) -> None:
        """Declare a job that is sent again and again. The app stores this schedule when it starts.

        every    as for cron, "0 3 * * *" for each day at 3:00, or an interval, such as "15m"
        tz       the time zone for cron, such as "Europe/Berlin"
        unique   the name of the schedule. A schedule with the same name is replaced. `cancel` deletes it

        Each time, one job is sent, however many processes there are. Times at which none runs are made up for by
        one job.

        reports.every("0 3 * * *", Report("daily"), unique="daily-report")

        If an hour repeats in autumn, "30 2 * * *" runs once, and hourly jobs run in both hours. If an hour is missing
        in spring, its jobs run once, when it ends. If the clock of Redis is set back, a job can run twice.
        """
        if self.sender.is_running:
            raise RuntimeError('The app is running. Fix: `await queue.send(…, every="…", unique="…")`.')
        text_of(every, tz)
        check_unique(unique)
        headers = own_headers(headers or ())
        if any(each["unique"] == unique and each["priority"] != priority for each in self.schedules):
            raise ValueError(f"Queue {self.name!r} has a schedule {unique!r} already. Fix: give one another name.")
        self.sender.to_bytes(self.options.level(priority), None, value)  # raises if it has another type
        self.schedules.append(
            {
                "value": value,
                "key": key,
                "headers": headers,
                "priority": priority,
                "every": every,
                "tz": tz,
                "unique": unique,
            }
        )

    @sends
    async def cancel(self, unique: str) -> bool:
        """Cancel a job that waits, or delete a schedule, by its `unique` text.

        A job waits for its time, for a service, or for its next attempt. Returns False if there is none, because it
        runs or is finished.
        """
        return await self._waiting.cancel(unique)

    @property
    def blocking(self) -> BlockingQueue[V]:
        """The queue for code without async, such as Django and Flask.

        emails.blocking.send(Email("ann"), delay="30m")
        """
        return BlockingQueue(self, self.sender)

    async def create(self) -> None:
        """Create the share group, and store `keep` for `redbroker worker`. That of a process with workers wins."""
        store = self._waiting.store
        keep = str(self.options.keep_ms)
        stored = (await store.configs()).get(KEEP)
        if store.is_plain:
            await prepare_plain(store, self.options, self.workers, has_schedules=bool(self.schedules))
            return
        await store.create(len(self.options.levels) > 1)
        if stored is None or (self.workers and stored != keep):
            await store.configure({KEEP: keep})
            if stored is not None:
                log.warning("Queue %s: %s was %s, and is now %s, as keep= says.", self.name, KEEP, stored, keep)

    async def begin(self) -> None:
        """Store the schedules, and the configs of the share group unless they were changed."""
        for name in self.options.topics:
            topic = self.sender.engine.topics.get(name)
            if topic is not None and topic.compacted:
                raise ValueError(
                    f"The topic {name} is compacted, so jobs with the same key would be lost. Fix: redbroker topic"
                    f" config {name} --set cleanup.policy=delete"
                )
        for name in set(level_names(self.name)) - self.sender.topics.keys() if self.workers else ():
            if name in self.sender.engine.topics.all():
                log.warning(
                    "Queue %s: its jobs in the topic %s do not run, because the queue has no priorities. Fix:"
                    " app.queue(%r, priorities=True). Delete the topic only if empty.",
                    self.name,
                    name,
                    self.name,
                )
        for schedule in self.schedules:
            await self.send(**schedule)
        if (store := self._waiting.store).is_plain:
            return
        await self._warn_of_old_schedules()
        if missing := self.options.group_configs.keys() - (await store.configs()).keys():
            wanted = {name: self.options.group_configs[name] for name in missing}
            await repeated(lambda: store.configure(wanted), STORE_S)

    async def keep_schedules(self) -> None:
        """Store the schedules again when Redis has lost its data, or the topic was deleted. Runs until cancelled."""
        topics = self.sender.engine.topics
        changed = asyncio.Event()
        unwatch = topics.watch(changed.set)
        try:
            stored = self._topic_ids()
            while True:
                await changed.wait()
                changed.clear()
                if self._topic_ids() == stored:
                    continue
                log.warning("Queue %s: its topic is gone, so its schedules are stored again.", self.name)
                try:
                    await self.begin()
                    stored = self._topic_ids()
                except KafkaError as error:
                    log.warning("Queue %s: its schedules cannot be stored: %s", self.name, error)
                    await asyncio.sleep(KEEP_S)
                    changed.set()
        finally:
            unwatch()

    # --- inside --------------------------------------------------------------------------------------------------

    async def _warn_of_old_schedules(self) -> None:
        """A schedule stays if its function loses `every`, or is gone: during a deploy, another version may need it."""
        functions = self._functions.targets
        declared = {each["unique"] for each in self.schedules}
        for topic in filter(None, map(self.sender.engine.topics.get, self.options.topics)) if functions else ():
            with contextlib.suppress(KafkaError):
                for name, function in sorted((await self._waiting.store.scheduled(topic)).items()):
                    if name not in declared and (name in functions or function not in functions):
                        problem = "has no every=" if name in functions else "is not in this process"
                        log.warning(
                            "Queue %s: the function %s %s, but its earlier schedule continues. Fix: redbroker queue"
                            " cancel %s %s",
                            self.name,
                            function or name,
                            problem,
                            self.name,
                            shlex.quote(name),
                        )

    def _topic_ids(self) -> list[UUID | None]:
        found = map(self.sender.engine.topics.get, self.options.topics)
        return [None if topic is None else topic.id for topic in found]

    async def _store(self, topic: str, value: V, key: bytes | None, headers: Any) -> Sent:
        """Store a job that can start now."""
        key_bytes, value_bytes = self.sender.to_bytes(topic, key, value)
        return await self.sender.store(topic, value_bytes, key_bytes, headers, self._next_partition(topic, key))

    def _next_partition(self, name: str, key: bytes | None) -> int | None:
        """The partition of a job that can start now. Without keys, jobs use all partitions in turn.

        A producer would use one of them for a while, but Kafka's clients read only some.
        """
        topic = self.sender.engine.topics.get(name)
        if key is not None or topic is None or topic.partitions == 1:
            return None
        self._sent += 1
        return self._sent % topic.partitions

    def _when(self, delay: Duration | None, at: datetime | None) -> tuple[int, int]:
        """When a job is due, or 0, and its delay from now. Redis compares both with its own clock."""
        if at is None:
            return 0, 0 if delay is None else in_ms("delay", delay)
        if delay is not None:
            raise ValueError("delay and at cannot be combined. Fix: remove one of them.")
        if at.tzinfo is None:
            raise ValueError(f"at = {at!r} has no time zone. Fix: at=datetime(…, tzinfo=ZoneInfo('Europe/Berlin')).")
        return max(1, round(at.timestamp() * 1000)), 0

    def _function_of(self, value: Any) -> str:
        """The function that a job calls; empty if the queue has a worker."""
        return function_of(value) if self._functions.targets or self._stores_calls else ONLY


def check_unique(unique: object) -> None:
    """Raise ValueError if a job or schedule cannot have this name."""
    if not (isinstance(unique, str) and unique):
        raise ValueError(f"unique = {unique!r} is wrong: it is a text, as in unique='invoice-42'.")


def own_headers(headers: Any) -> Any:
    """The headers of a sender as pairs. Raises ValueError for one that RedBroker uses for the job itself."""
    if isinstance(headers, str | bytes) or not isinstance(headers, Iterable):
        return headers  # the producer says what is wrong
    pairs = tuple(headers.items() if isinstance(headers, Mapping) else headers)
    for each in pairs:
        if isinstance(each, tuple | list) and each and each[0] in HEADERS:
            raise ValueError(f"The header {each[0]} is reserved for the job itself. Fix: give yours another name.")
    return pairs
