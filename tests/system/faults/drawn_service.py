"""The clients of a service with drawn options: one sends records and jobs, and others handle them.

`place.topic` is the name of the service. `promise_checker.py` describes the lines that it writes to the history.
"""

import asyncio
import contextlib
import itertools
import math
import random
import re
import time
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import asdict
from typing import Any
from zlib import crc32

from redbroker import Admin, BatchContext, Consumer, Context, Job, KafkaError, RedBroker, Retry, TopicPartition
from tests.support.any_release import WAITS_BY_DEFAULT
from tests.system.faults.drawn_options import HANDLER_DELAY_S, HandlerOptions, choose_key, draw_service
from tests.system.faults.history import History
from tests.system.faults.place import DELIVERY_S, IN_FLIGHT_MAX, RETRY_S, Place

VALUE = re.compile(rb"[\w.-]+/[\w.-]+/\d+( [\w.-]+#\d+)?")
"""A value, `service/writer/number`. If a handler has sent it, the name of that call follows."""
JOB_EVERY = 3
"""The writer sends two records and then a job."""
POISON_EVERY = 25
"""One of so many values fails at every attempt. If those are unlimited, it fails at the first `FAILURES_MAX`."""
FAILURES_MAX = 2
FAILURE_CHANCE = 0.1
HANG_CHANCE = 0.005
"""That a call lasts for longer than its `timeout_s`."""
WORK_S = (0, 0, 0.01, 0.05, 0.3)
UNIQUE_KEYS = 4
RETRY_TOPICS_MAX = 20
IDLE_S = 5.0
"""After this time without a call, all work is done."""


class PlannedFailure(Exception):
    """Fails a call on purpose."""

    def __init__(self) -> None:
        super().__init__("on purpose")


class DrawnService:
    """The app of one process. `last_call_s` is when a handler or job last began."""

    def __init__(self, name: str, url: str, history: History, **settings: Any) -> None:
        self.options = draw_service(name)
        self.last_call_s = time.monotonic()
        self._history = history
        self._call_numbers = itertools.count()
        self.app = RedBroker(url, delivery_timeout_ms=int(DELIVERY_S * 1_000), **settings)
        self.records = self.app.topic(name, key=str, value=str, partitions=self.options.handler.partitions)
        self.app.topic(f"{name}.results", key=str, value=str, partitions=1)
        self._sends = self.app.topic(f"{name}.sends", value=str, partitions=1)
        self.sender_of_jobs = self._declare_queue()
        self._subscribe()

    # --- the handler ---------------------------------------------------------------------------------------------

    def _subscribe(self) -> None:
        name = self.options.name
        handler = self.options.handler
        function: Callable[..., Any] = self._handle if handler.is_async else self._handle_in_thread
        if handler.batch:
            function = self._handle_batch if handler.is_async else self._handle_batch_in_thread
        options = drop_unset(
            batch=handler.batch,
            batch_wait=handler.batch_wait_s,
            parallel_by_key=handler.parallel_by_key,
            concurrency=handler.concurrency,
            timeout_s=handler.timeout_s,
            to=f"{name}.results" if handler.has_results else None,
            drain_s=handler.drain_s,
            exactly_once=handler.exactly_once or None,
            session_timeout_ms=handler.session_timeout_ms,
        )
        choose = choose_failure_options if WAITS_BY_DEFAULT else spell_out_failure_options
        subscribe = self.records.subscribe(group=name, **options, **choose(handler, f"{name}.dlq"))
        subscribe(function)

    async def _handle(self, value: str, ctx: Context) -> str:
        with self._record_call(value, ctx) as output:
            if self.options.handler.sends != "nothing":
                await self._choose_sender().send(self._choose_event(value, output))
            await asyncio.sleep(draw_work_s(self.options.handler.timeout_s))
        return output

    def _handle_in_thread(self, value: str, ctx: Context) -> str:
        with self._record_call(value, ctx) as output:
            if self.options.handler.sends != "nothing":
                self._choose_sender().send_blocking(self._choose_event(value, output))
            time.sleep(draw_work_s(self.options.handler.timeout_s))
        return output

    async def _handle_batch(self, values: list[str], ctx: BatchContext) -> list[str | None]:
        outputs: list[str | None] = [None] * len(values)
        for index, record in enumerate(ctx.records):
            with record:
                outputs[index] = await self._handle(values[index], record)
        return outputs

    def _handle_batch_in_thread(self, values: list[str], ctx: BatchContext) -> list[str | None]:
        outputs: list[str | None] = [None] * len(values)
        for index, record in enumerate(ctx.records):
            with record:
                outputs[index] = self._handle_in_thread(values[index], record)
        return outputs

    def _choose_sender(self) -> Sender:
        """Return what sends the handler's output."""
        if self.options.handler.sends in ("record", "same record"):
            return Sender(self._sends)
        if self.options.handler.sends == "job":
            return self.sender_of_jobs()
        return self.sender_of_jobs(delay=HANDLER_DELAY_S)

    def _choose_event(self, value: str, output: str) -> str:
        return value if self.options.handler.sends == "same record" else output

    def _record_call(self, value: str, ctx: Context) -> contextlib.AbstractContextManager[str]:
        may_fail = ctx.attempt <= FAILURES_MAX or self.options.handler.attempts_max < math.inf
        fails = may_fail and (random.random() < FAILURE_CHANCE or is_poison(value))
        return self._call("record", value, ctx, fails=fails)

    # --- the queue -----------------------------------------------------------------------------------------------

    def _declare_queue(self) -> Callable[..., Sender]:
        """Declare the queue and its function. Return what makes a `Sender` of jobs from the options of `send`."""
        jobs = self.options.jobs
        queue_options: dict[str, Any] = {
            "lock": jobs.lock_s,
            "retry": Retry(attempts=jobs.attempts, backoff_s=jobs.backoff_s),
            "dlq": jobs.has_dlq or None,
            "partitions": jobs.partitions,
            "priorities": "priority" in jobs.send_options,
        }
        limits: dict[str, Any] = {"concurrency": jobs.concurrency, "drain_s": jobs.drain_s}
        if jobs.is_function:
            run = self._run_function if jobs.is_async else self._run_function_in_thread
            functions = self.app.queue(self.options.queue, **queue_options, **limits)
            function = functions.function(name="work", timeout_s=jobs.timeout_s)(run)
            return lambda **options: Sender(function.options(**options))
        queue = self.app.queue(self.options.queue, value=str, **queue_options)
        queue.worker(timeout_s=jobs.timeout_s, **limits)(self._run_job if jobs.is_async else self._run_job_in_thread)
        return lambda **options: Sender(queue, **options)

    async def _run_job(self, output: str, job: Job) -> None:
        with self._job_call(output, job):
            await asyncio.sleep(draw_work_s(self.options.jobs.timeout_s))

    def _run_job_in_thread(self, output: str, job: Job) -> None:
        with self._job_call(output, job):
            time.sleep(draw_work_s(self.options.jobs.timeout_s))

    async def _run_function(self, job: Job, output: str) -> None:
        await self._run_job(output, job)

    def _run_function_in_thread(self, job: Job, output: str) -> None:
        self._run_job_in_thread(output, job)

    def _job_call(self, output: str, job: Job) -> contextlib.AbstractContextManager[str]:
        value = output.partition(" ")[0]
        fails = random.random() < FAILURE_CHANCE or is_poison(value)
        return self._call("job", output, job, fails=fails)

    @contextlib.contextmanager
    def _call(self, kind: str, value: str, context: Context | Job, *, fails: bool) -> Iterator[str]:
        """Write the start and the end of a call to the history. Yields what the call sends and returns."""
        self.last_call_s = time.monotonic()
        call = f"{self._history.by}#{next(self._call_numbers)}"
        record = context.record
        words = {"kind": kind, "value": value, "call": call, "attempt": context.attempt}
        position = f"{record.topic}:{record.partition}:{record.offset}"
        self._history.add("service-call", "invoke", position=position, **words)
        try:
            yield f"{value} {call}"
            if fails:
                raise PlannedFailure
        except (Exception, asyncio.CancelledError) as error:
            self._history.add("service-call", "fail", error=type(error).__name__, **words)
            raise
        self._history.add("service-call", "ok", **words)


class Sender:
    """Sends values to a topic, a queue or a job function, with these options."""

    def __init__(self, target: Any, **options: Any) -> None:
        self._target = target
        self._options = options

    async def send(self, value: str) -> Any:
        return await self._target.send(value, **self._options)

    def send_blocking(self, value: str) -> Any:
        return self._target.blocking.send(value, **self._options)


def choose_failure_options(handler: HandlerOptions, dlq: str) -> dict[str, Any]:
    """Return `retry` and `dlq`, each only if it is drawn."""
    retry_arguments = drop_unset(attempts=handler.attempts, backoff_s=handler.backoff_s, keep_order=handler.keep_order)
    return drop_unset(retry=Retry(**retry_arguments) if retry_arguments else None, dlq=dlq if handler.has_dlq else None)


def spell_out_failure_options(handler: HandlerOptions, dlq: str) -> dict[str, Any]:
    """Return the options with which 0.12.0 does about the same. Its batches cannot wait in their place."""
    keep_order = not handler.has_retry_topics and not handler.batch
    attempts = handler.attempts_max
    if attempts == math.inf:
        attempts = None if keep_order else RETRY_TOPICS_MAX
    options = {"retry": Retry(attempts, backoff_s=handler.backoff_s or 1, keep_order=keep_order)}
    return options | drop_unset(dlq=dlq if handler.attempts_max < math.inf else None)


def drop_unset(**arguments: Any) -> dict[str, Any]:
    """Return the arguments that are not None."""
    return {name: value for name, value in arguments.items() if value is not None}


def is_poison(value: str) -> bool:
    """Return whether every attempt at a value fails."""
    return crc32(value.encode()) % POISON_EVERY == 0


def draw_work_s(timeout_s: float | None) -> float:
    """Return how long a call works."""
    if timeout_s is not None and random.random() < HANG_CHANCE:
        return 1.5 * timeout_s
    return random.uniform(0, random.choice(WORK_S))


# --- the clients -------------------------------------------------------------------------------------------------


async def service_runs(place: Place) -> None:
    """Handle records and jobs until the end of the run, and then those that are left."""
    service = DrawnService(place.topic, place.url, place.history)
    async with started(place, lambda: service.app) as is_running:
        place.history.add("service-start", "ok" if is_running else "fail", waits_by_default=WAITS_BY_DEFAULT)
        await place.stopped()
        while is_running and not place.replaced and time.monotonic() < service.last_call_s + IDLE_S:  # noqa: ASYNC110
            await asyncio.sleep(RETRY_S)
        health = service.app.health()
        place.history.add("service-health", "info", service=place.topic, health=health)


async def service_writes(place: Place) -> None:
    """Send records and jobs at the rate of `place`, until the end of the run."""
    service = DrawnService(place.topic, place.url, place.history)
    in_flight: set[asyncio.Task[None]] = set()
    async with started(place, service.app.sending), asyncio.TaskGroup() as sends:
        for number in itertools.count():
            if place.stop.is_set():
                break
            if len(in_flight) < IN_FLIGHT_MAX:
                kind = "record" if number % JOB_EVERY else "job"
                task = sends.create_task(send(service, place.history, kind, f"{place.topic}/{place.name}/{number}"))
                in_flight.add(task)
                task.add_done_callback(in_flight.discard)
            await asyncio.sleep(1 / place.rate)


@contextlib.asynccontextmanager
async def started(place: Place, make_context: Callable[[], Any]) -> AsyncIterator[bool]:
    """Start an app, and try again while the storage is down. Yields False if the run has ended before."""
    async with contextlib.AsyncExitStack() as stack:
        is_running = False
        while not (is_running or place.stop.is_set()):
            try:
                await stack.enter_async_context(make_context())
                is_running = True
            except KafkaError as error:
                place.history.add("error", "info", error=str(error))
                await asyncio.sleep(RETRY_S)
        yield is_running


async def send(service: DrawnService, history: History, kind: str, value: str) -> None:
    """Send a record or a job, and write to the history what has become of it."""
    options = draw_send_options(service.options.jobs.send_options) if kind == "job" else {}
    history.add("service-send", "invoke", kind=kind, value=value, **options)
    try:
        if kind == "record":
            await service.records.send(value, key=choose_key(value))
            is_stored = True
        else:
            job = await service.sender_of_jobs(**options).send(value)
            is_stored = job.is_new
    except KafkaError as error:
        history.add("service-send", "info", kind=kind, value=value, error=str(error))
    else:
        history.add("service-send", "ok" if is_stored else "fail", kind=kind, value=value)


def draw_send_options(allowed: tuple[str, ...]) -> dict[str, Any]:
    """Return the options of one job."""
    options = {
        "priority": random.choice(["high", "low"]),
        "delay": random.choice([0.1, 1, 4]),
        "unique": f"unique-{random.randrange(UNIQUE_KEYS)}",
        "result": True,
    }
    return {name: options[name] for name in allowed if random.random() < 0.5}


async def describe_service(name: str, url: str, history: History) -> None:
    """Write the options of a service to the history, and what its topics have at the end."""
    options = draw_service(name)
    history.add("service", "ok", **asdict(options))
    async with Admin(url) as admin:
        partition_counts = await admin.list_topics()
    for topic, role in options.topics.items():
        for number in range(partition_counts.get(topic, 0)):
            records = await read_partition(url, TopicPartition(topic, number))
            history.add("service-log", "ok", service=name, role=role, log=f"{topic}:{number}", records=records)


async def read_partition(url: str, partition: TopicPartition) -> list[tuple[int, str]]:
    """Return the offset and the value of each committed record. Raises TimeoutError if that takes too long.

    It reads up to the high watermark. If Redis has lost the end of a transaction, that ends only when a consumer waits.
    """
    records = []
    async with Consumer(storage=url, isolation_level="read_uncommitted") as consumer:
        end_offsets = await consumer.end_offsets(partition)
    consumer = Consumer(storage=url, auto_offset_reset="earliest", isolation_level="read_committed")
    async with asyncio.timeout(DELIVERY_S), consumer:
        consumer.assign([partition])
        while await consumer.position(partition) < end_offsets[partition]:
            for record in await consumer.getmany(1_000, timeout_ms=100):
                value = VALUE.search(record.value)  # a job function stores it in an object with its arguments
                records.append((record.offset, value[0].decode() if value else repr(record.value)))
    return records
