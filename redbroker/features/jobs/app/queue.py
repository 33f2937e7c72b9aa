"""A job queue: `app.queue(…)` returns it.

emails = app.queue("emails", value=Email)

@emails.worker(concurrency=32)
async def send(mail: Email) -> None: ...

await emails.send(Email("ann"))                             # now
await emails.send(Email("ann"), delay="30m")                # later: waits in Redis, outside of the topic

A queue without `value=` can have many functions instead of one worker: see function.py.
"""

import asyncio
import functools
import logging
import random
import time
from collections.abc import Awaitable, Callable, Hashable, Mapping
from datetime import datetime
from typing import TYPE_CHECKING, Any, Literal, Protocol, cast, overload

from redbroker.app.sending.handler_call import CURRENT_CALL, runs_if_dropped, runs_in_app_loop
from redbroker.base.backoff import Backoff
from redbroker.base.command_lines import format_command
from redbroker.base.durations import Duration, to_ms, to_seconds
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.late_module import IMPORT_LOCK, LateModule
from redbroker.base.types import format_record_position
from redbroker.engine.metadata.configs import DLQ, DLQ_TRUSTED, KEEP, default_dlq_name, list_priority_topics
from redbroker.engine.shares.delayed import RecordLocation, new_id
from redbroker.features.jobs.app.awaited_job import AwaitedJob
from redbroker.features.jobs.app.blocking_queue import BlockingQueue
from redbroker.features.jobs.app.checked_options import (
    CheckedOptions,
    build_time_headers,
    check_job_options,
    check_user_headers,
    check_waiting_job,
    join_headers,
)
from redbroker.features.jobs.app.declaration import FunctionDeclaration
from redbroker.features.jobs.app.job import OnFailure
from redbroker.features.jobs.app.job_results import find_result_type
from redbroker.features.jobs.app.limits.job_keys import build_missing_key_error
from redbroker.features.jobs.app.plain import build_unsupported_error, prepare_kafka_group
from redbroker.features.jobs.app.schedule_log import DEFAULT_ZONE, check_zone, log_schedule
from redbroker.features.jobs.app.sent_job import SentJob
from redbroker.features.jobs.app.signature import UnknownCall
from redbroker.features.jobs.app.stores import has_only_kafka_apis, uses_workers
from redbroker.features.jobs.app.waiting_jobs import WaitingJobs
from redbroker.features.jobs.app.worker import (
    CONCURRENCY,
    DRAIN_S,
    ONLY,
    JobInbox,
    Target,
    Worker,
    check_inbox,
    declare_target,
)
from redbroker.features.jobs.rules.expiry import check_expiry_duration
from redbroker.features.jobs.rules.option_levels import INHERITED, Inherited, check_level
from redbroker.features.jobs.rules.records import (
    ID_HEADER,
    RESULT_HEADER,
    TTL_MS,
    UNIQUE_HEADER,
    UNIQUE_UNTIL_HEADER,
    Priority,
    UniqueUntil,
    parse_function_name,
)
from redbroker.features.jobs.rules.timetable import check_timetable
from redbroker.features.jobs.storage.changes import STORE_TIMEOUT_S
from redbroker.features.jobs.storage.option_rules import (
    check_not_template,
    check_schedule_name,
    check_skipping_name,
    check_unique,
    check_unscheduled,
)
from redbroker.features.jobs.storage.origin import Origin
from redbroker.features.jobs.storage.repeated import call_with_retries

if TYPE_CHECKING:
    from uuid import UUID

    from redbroker.app.sending.sender import Sender
    from redbroker.client.types import Sent
    from redbroker.features.jobs.app import job_uses, repeated_jobs
    from redbroker.features.jobs.app.asking import caller as asking
    from redbroker.features.jobs.app.function import JobFunction
    from redbroker.features.jobs.app.job import Job
    from redbroker.features.jobs.app.options import QueueOptions
    from redbroker.features.jobs.app.sets.new_jobs import NewSetJob
    from redbroker.features.jobs.app.worker_types import WorkerDecorator
else:
    asking = LateModule("redbroker.features.jobs.app.asking.caller")
    job_uses = LateModule("redbroker.features.jobs.app.job_uses")
    repeated_jobs = LateModule("redbroker.features.jobs.app.repeated_jobs")


log = logging.getLogger(__name__)


DEFAULT_TIMEOUT = "10s"
"""Of a request."""
REPLY_TYPES_MAX = 500
"""A program may create a new class for each request."""
SCHEDULE_RETRY_S = 1.0
"""The delay before schedules are stored again after an error."""


class WorkerMethod(Protocol):
    """`Queue.worker` for type checkers."""

    def __get__[V = bytes](self, queue: Queue[V], owner: Any, /) -> WorkerDecorator[V, Job]: ...


def checks_values(method: Callable[..., Any]) -> WorkerMethod:
    """Return `Queue.worker` unchanged, but typed as a `WorkerMethod`.

    With that type, type checkers verify that the decorated function accepts the values of its queue.
    """
    return cast("WorkerMethod", method)


class Queue[V = bytes]:
    """A job queue: it sends jobs whose values have the type V, and registers the functions that run them.

    `RedBroker.queue` creates it. This example uses all of its methods:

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
            print(await emails.request({"to": "ann"}, timeout="10s"))
    """

    def __init__(
        self, sender: Sender, options: QueueOptions, concurrency: int | None, drain_s: Duration | None
    ) -> None:
        self.app = sender.app
        self.sender = sender
        self._calls = sender.calls
        self.options = options
        self._functions_worker = Worker(
            CONCURRENCY if concurrency is None else concurrency,
            DRAIN_S if drain_s is None else to_seconds("drain_s", drain_s),
        )
        self._job_functions: list[JobFunction[..., Any, Any]] = []
        self._reply_types: set[tuple[str, object]] = set()  # see `_note_reply_type`
        self._has_function_options = concurrency is not None or drain_s is not None
        self._uses_keys = options.limit.per_key_max > 0  # whether a job may need or get a key that it is not sent with
        self._stores_calls = False  # Django's backend sets this, to store the value of each job with its state
        self._waiting_jobs = WaitingJobs(sender, options)
        self.name = options.name
        self.workers: list[Worker] = []
        """The worker of this process, if it has one."""
        self.schedules: list[Mapping[str, Any]] = []
        """The schedules that `every` has declared, as arguments for `send`."""
        self._keyless_count = random.randrange(1 << 16)  # it spreads jobs without a key over the partitions

    # --- workers -------------------------------------------------------------------------------------------------

    @checks_values
    def worker(
        self,
        function: Callable[..., Any] | None = None,
        /,
        *,
        concurrency: int = CONCURRENCY,
        timeout_s: Duration | Inherited | None = INHERITED,
        drain_s: Duration = DRAIN_S,
        own_process: bool | Inherited = INHERITED,
        on_failure: OnFailure | None = None,
        soft_timeout_s: Duration | Inherited | None = INHERITED,
        inbox: JobInbox | None = None,
    ) -> Any:
        """Register the function that runs all jobs of this queue. Use it as a decorator, with or without arguments.

        The function is called with the value of the job, and with a `Job` if it has such a parameter. If it returns,
        the job is finished. If it raises, the job is tried again as `retry` of the queue says.

            @emails.worker(concurrency=32, timeout_s="1m")
            async def send(mail: Email) -> None:
                await deliver(mail)

        concurrency  jobs that this process runs at once
        timeout_s    time limit of a job. After it, the function is cancelled and fails with a TimeoutError.
                     If it catches the CancelledError and returns, that counts as a success
        drain_s      time limit for running jobs when the app stops. Then they are cancelled, and another process runs
                     them again
        own_process  run a synchronous function in child processes, which a cancellation kills
        on_failure   is called as `on_failure(job, value, error)` when a job has failed for good. Default: as for the
                     queue
        soft_timeout_s  with `own_process`: after this time, the function gets `SoftTimeout`, and can clean up
        inbox        from `app.inbox(…)`. Each run is one transaction of its database, which is `job.db`. A job that
                     has committed before is skipped, and sends go through the outbox. See docs/guides/inbox.md

        An `INHERITED` option is that of the queue. None or False switches it off.

        Raises TypeError if the function cannot be called with the values of this queue, ValueError if an argument is
        wrong or the queue has a worker or functions already, and RuntimeError if the app is running.

        Other functions that are not async run in threads. Threads cannot be cancelled, and do not delay the end of the
        process.

        With `own_process=True`, which is tested on Linux and does not work on Windows:

        - A child starts when all others are busy, up to `concurrency`. Its hooks have ten minutes to start, which do
          not count for `timeout_s`. It is replaced if it has twice the memory that it had after its first job, and at
          least 256 MiB more.
        - Sending, progress, traces and synchronous `around_job` hooks work as in a thread. Context variables of async
          hooks are copied. If `pickle` cannot copy one, the log says so: set it in a synchronous hook.
        - A child writes to standard output, standard error and a `FileHandler` itself. Other log handlers that exist at
          the start get its records in the app, formatted in the child. Fields that JSON lacks arrive as strings.
        - Global variables that a child changes stay there. What it counts with `prometheus_client` reaches the app's
          metrics within a second.
        - Each child seeds the generators of `random`, numpy and PyTorch anew. For a seed of your own, set it in the
          function, or in a synchronous `around_process` hook.
        - A child is killed with SIGKILL, so no `finally` runs in it. Async hooks see the cancellation. Programs that it
          has started are killed, too, unless they have detached themselves.
        - Children ignore Ctrl-C and SIGTERM, so jobs can finish. Then their hooks have 5 s. They die with the app.
        - In `app.test()`, the function runs in a thread, so that mocks and coverage work. Nothing is killed there.
        """

        def register[H: Callable[..., Any]](function: H) -> H:
            if self._has_function_options:
                raise ValueError(
                    f"concurrency and drain_s of queue {self.name!r} are for its functions. Fix: write them into"
                    " @queue.worker(…)."
                )
            level = check_level(timeout_s=timeout_s, soft_timeout_s=soft_timeout_s, own_process=own_process)
            check_inbox(inbox, self.app)
            target = declare_target(function, self.options, level, on_failure=on_failure, inbox=inbox)
            worker = Worker(concurrency, to_seconds("drain_s", drain_s), {ONLY: target})
            worker.check_annotation(self.options.value_type)
            self._register(worker)
            return function

        return register if function is None else register(function)

    @property
    def function(self) -> FunctionDeclaration:
        """The decorator that declares a function whose calls are jobs: `@queue.function`, with or without options.

        It returns a `JobFunction`, whose `send` stores a job. A queue can have many such functions, if it was created
        without `value=`. `FunctionDeclaration` describes the options.
        """
        return FunctionDeclaration(self, self._add_function)

    def _add_function(self, name: str, target: Target) -> None:
        """Add a function to the worker of this queue. Raises ValueError if it has `value=`, or the name is taken."""
        if self.options.value_type is not bytes:
            raise ValueError(f"Queue {self.name!r} has value=, so it has one worker. Fix: remove value= for functions.")
        if name in self._functions_worker.targets:
            raise ValueError(f'Queue {self.name!r} has a function {name!r} already. Fix: function(name="…") for one.')
        self._register(self._functions_worker)
        self._functions_worker.targets[name] = target
        if target.key or target.limit.per_key_max:
            self._uses_keys = True

    def _register(self, worker: Worker) -> None:
        """Make this the worker of the queue. Raises ValueError if it has another, and RuntimeError if the app runs."""
        if self.sender.is_running:
            raise RuntimeError("The app is running, so it cannot add a worker. Fix: register it before the app starts.")
        if self.workers and self.workers[0] is not worker:
            existing = "a worker" if ONLY in self.workers[0].targets else "functions"
            raise ValueError(f"Queue {self.name!r} has {existing} already. Fix: use another queue.")
        self.workers[:] = [worker]

    def result_type(self, function: str) -> Any:
        """Return the annotated result type of the function with this name, or Any if this process does not have it.

        The function of `@queue.worker` has an empty name.
        """
        target = self._find_target(function)
        return Any if target is None else find_result_type(target.function)

    def _note_reply_type(self, function: str, reply: object = None) -> None:
        """Note for `redbroker check` that this process reads what a function returns. `reply` is as in `request`."""
        if len(self._reply_types) < REPLY_TYPES_MAX:
            self._reply_types.add((function, reply))

    def _find_target(self, function: str) -> Target | None:
        """Return the function with this name and its options, or None if this process does not have it."""
        return self.workers[0].targets.get(function) if self.workers else None

    def _decode_arguments(self, function: str, value: bytes) -> dict[str, Any] | None:
        """Return the arguments in the value of a job, or None if this process has no function that they fit."""
        target = self._functions_worker.targets.get(function)
        if target is None or target.signature is None:
            return None
        try:
            return target.signature.decode(value)
        except UnknownCall:
            return None

    # --- sending -------------------------------------------------------------------------------------------------

    @runs_in_app_loop
    async def send(
        self,
        value: V,
        *,
        key: str | bytes | None = None,
        headers: Any = (),
        delay: Duration | None = None,
        at: datetime | None = None,
        expires: Duration | datetime | Inherited | None = INHERITED,
        unique: str | None = None,
        unique_until: UniqueUntil = "end",
        priority: Priority = "normal",
        result: bool | Duration | Inherited = INHERITED,
        every: Duration | None = None,
        tz: str = "UTC",
        skip_if_busy: bool | None = None,
        timeout_s: Duration | Inherited | None = INHERITED,
        soft_timeout_s: Duration | Inherited | None = INHERITED,
    ) -> SentJob:
        """Send a job, wait until it is stored, and return a `SentJob` with its id.

            await emails.send(Email("ann"))
            await emails.send(Email("ann"), delay="30m", unique="invoice-42")

        key, headers  the key and the headers of the job's record. Its function finds them in `Job`
        delay, at     when the job can start: after a duration such as "30s", or at a time with a time zone
        expires       drop the job if it has not started by then: a duration that counts from when the job is due, or
                      a time with a time zone
        unique        store nothing if an unfinished job has the same `unique` string, function and priority. If the
                      string begins with `shared:`, a job of any function counts
        unique_until  with "start", a job that has started does not count for `unique`: this one runs after its end
        priority      high, normal or low, if the queue has priorities
        result        store the state of the job and what it returns, for `SentJob` and `app.job(id)`. They are kept
                      for an hour after its end, or for a duration such as "1d"
        every, tz     store a schedule that sends the job again and again, as `Queue.every` does. `unique` is its name
        skip_if_busy  with `every`: unless it is False, no job is sent while the previous one is unfinished
        timeout_s, soft_timeout_s  the time limits of each attempt at this job: see `Queue.worker`

        An `INHERITED` option is that of the job's function, or else of the queue. None or False switches it off.

        Raises `DeliveryError` if the job cannot be stored, also if its `unique` key has more than 1,000 bytes. Raises
        ValueError if an option is wrong in another way, or if the brokers do not support it.

        In a handler with `exactly_once` or `inbox`, the job is stored with the handler's results, or not at all. Then
        `is_new` is always true. If its `unique` key is taken, the id that you get may belong to no job.

        With `exactly_once`, two things are stored right before the commit, and remain if that fails, for example
        because the process is killed. The next attempt usually sends the same job, with the same id. If it does not:

        - A job with `delay`, `at` or `unique` still runs.
        - Any other job does not run. But with `result=`, its status is `waiting` for 30 days, unless you cancel it.

        If one job with a `unique` key has `result=`, give it to all with that key. The headers `job-id`, `job-result`,
        `job-unique`, `rb-unique-until`, `rb-sent`, `rb-expires`, `rb-time-limits`, `rb-job-set`, `rb-after-set`,
        `rb-lasting-id` and `redbroker-request` are reserved: with one of them, a warning is logged.
        """
        key = key.encode() if isinstance(key, str) else key
        if key is None and self._uses_keys:
            key = self._build_key(value)
        if expires is INHERITED:
            expires = self.options.defaults.expires
        if result is INHERITED:
            result = self.options.defaults.result if every is None else False  # a schedule has none
        if every is None:
            check_unscheduled(tz, skip_if_busy)
        self.sender.note_thread_send()
        has_limits = timeout_s is not INHERITED or soft_timeout_s is not INHERITED
        has_times = delay is not None or at is not None or expires is not None or every is not None
        has_state = result or unique is not None or unique_until != "end"
        if not (has_times or has_state or has_limits or headers) and CURRENT_CALL.get() is None:  # most jobs
            sent = await self._append_job(self.options.get_priority_topic(priority), value, key, ())
            return SentJob(format_record_position(sent.topic, sent.partition, sent.offset))
        options = check_job_options(
            self.options,
            key=key,
            headers=headers,
            delay=delay,
            at=at,
            expires=expires,
            unique=unique,
            unique_until=unique_until,
            priority=priority,
            result=result,
            timeout_s=timeout_s,
            soft_timeout_s=soft_timeout_s,
        )
        check_not_template(unique, value)
        needs_redbroker = delay is not None or at or unique or result
        if needs_redbroker and self.sender.late_start is not None:  # only the brokers know whether they support it
            await self.sender.encode(options.topic, value, key=options.key, headers=options.headers)  # waits for them
        if needs_redbroker and has_only_kafka_apis(self.sender, self.name):
            raise build_unsupported_error(self.name, "delay=, at=, every=, unique= or result=")
        outbox_sends = self.sender.outbox_sends
        if outbox_sends is not None:
            if every is not None:
                raise TypeError("With inbox=, a job goes through the outbox, which has no every=. Fix: use delay=.")
            job: SentJob = await outbox_sends.add_job(
                self,
                value,
                key=options.key,
                headers=options.headers,
                delay=delay,
                at=at,
                expires=expires,
                unique=unique,
                unique_until=unique_until,
                priority=priority,
                result=result,
                timeout_s=timeout_s,
                soft_timeout_s=soft_timeout_s,
            )
            return job
        if every is not None:
            if unique is None or delay is not None or at is not None or result:
                raise ValueError("every= needs unique=, the name of the schedule, and no delay, at or result.")
            if unique_until != "end":
                raise ValueError("A schedule cannot have unique_until. Fix: remove it.")
            check_schedule_name(unique)
            skip_if_busy = skip_if_busy is not False
            if skip_if_busy:
                check_skipping_name(unique)
            check_timetable(every, tz)
            check_expiry_duration(expires)
            headers = options.headers
            if options.expiry or options.time_limits:
                headers = join_headers(options, [options.expiry.build_undated_header()] if options.expiry else [])
            record = await self.sender.encode(options.topic, value, key=options.key, headers=headers)
            await self._waiting_jobs.schedule(record, every, tz, unique, skip_if_busy)
            return SentJob(unique)
        if options.start.is_later or unique or result or options.expiry or self.sender.results:
            send = functools.partial(self._send_with_id, value, options, unique_until)
            call = CURRENT_CALL.get()
            if call is None or call.noted_sends is None or self.sender.results is not None:  # no retry could skip it
                return await send()
            return await repeated_jobs.send_unless_stored(self.sender, self.name, value, options, unique_until, send)
        headers = join_headers(options, []) if has_limits else options.headers
        sent = await self._append_job(options.topic, value, options.key, headers, may_skip=True)
        return SentJob(format_record_position(sent.topic, sent.partition, sent.offset))

    async def _send_with_id(self, value: V, options: CheckedOptions, unique_until: UniqueUntil) -> SentJob:
        """Send a job with a generated id in its headers, because its offset cannot serve as the id.

        That applies to a job that is delayed, is unique, expires, has `result=`, or is sent by a handler with
        `exactly_once`. Such a handler collects all that it sends in a buffer, which is stored when it has returned.
        """
        topic, key, _, start, unique, keep_ms, expiry, _ = options
        buffer = self.sender.results
        job_id = new_id() if buffer is None else buffer.new_job_id()
        job_headers = [(ID_HEADER, job_id)]
        is_later = start.is_later
        if expiry is not None or is_later:
            job_headers += build_time_headers(options, self.sender.clock.now_ms(), unique_until)
        origin = None
        if keep_ms:
            origin = self._build_origin(value, options)
            keep_header = "" if origin.keep_ms == TTL_MS else str(origin.keep_ms)  # empty stands for the default
            job_headers.append((RESULT_HEADER, keep_header))
        if unique:
            job_headers.append((UNIQUE_HEADER, unique))
        if unique_until == "start":
            job_headers.append((UNIQUE_UNTIL_HEADER, unique_until))
        headers = join_headers(options, job_headers)

        location = None  # it stays unknown if the job is buffered, and with acks=0
        if is_later or unique:  # the job first waits in Redis, outside of the topic
            record = await self.sender.encode(topic, value, key=key, headers=headers)
            is_sent_to_worker_later = buffer is not None and uses_workers(self.sender)
            check_waiting_job(record, unique, through_worker=is_sent_to_worker_later)
            arguments = record, start.due_ms, start.delay_ms, job_id, unique, origin
            if buffer is None:
                location = await self._waiting_jobs.add(*arguments)
            else:
                store_job = functools.partial(self._waiting_jobs.add, *arguments)
                buffer.add_delayed_job(record, store_job)
        else:  # the job is appended to the topic; with `result=`, its first state is stored separately
            registration = None
            if origin is not None and buffer is None:
                registration = self._waiting_jobs.begin_registration(topic, job_id, origin)
            sent = await self._append_job(topic, value, key, headers)
            if sent.offset >= 0:
                location = RecordLocation(self.sender.engine.topics.all()[topic], sent.partition, job_id, sent.offset)
            if origin is not None and buffer is None:
                is_registered = registration is not None and location is not None and registration.finish(location)
                if not is_registered:
                    await self._waiting_jobs.register(job_id, origin, location)
            elif origin is not None and buffer is not None:
                store_state = functools.partial(self._waiting_jobs.register, job_id, origin, location=None)
                buffer.add_status(store_state)

        # If an unfinished job has the same `unique` key, nothing was stored, and `location` describes that job.
        stored_id = job_id if location is None else location.id
        is_new = stored_id == job_id
        if origin is None:
            return SentJob(stored_id, is_new=is_new)
        awaited = None if location is None else AwaitedJob(self.sender, self.name, location, is_new=is_new)
        return SentJob(stored_id, self.sender, self.name, origin.function, is_new=is_new, awaited=awaited)

    @overload
    async def request[R](
        self,
        /,
        value: V,
        *,
        reply: type[R],
        timeout: Duration = ...,
        key: str | bytes | None = ...,
        headers: Any = ...,
        priority: Priority = ...,
    ) -> R: ...
    @overload
    async def request(
        self,
        /,
        value: V,
        *,
        reply: object = ...,
        timeout: Duration = ...,
        key: str | bytes | None = ...,
        headers: Any = ...,
        priority: Priority = ...,
    ) -> Any: ...
    @runs_if_dropped
    async def request(
        self,
        value: V,
        *,
        reply: object = None,
        timeout: Duration = DEFAULT_TIMEOUT,
        key: str | bytes | None = None,
        headers: Any = (),
        priority: Priority = "normal",
    ) -> Any:
        """Ask the worker of this queue, wait for its reply, and return what its function has returned.

            price = await prices.request("apple", reply=Price, timeout="2s")

        reply    the type of the reply. Default: the function's annotation if this process has it, else that of JSON
        timeout  one time limit for the send, the wait for a worker, and the reply
        key, headers, priority  as for `send`

        If the function raises one of the queue's `answers`, so does this call. Raises `RequestFailed` if it raises
        anything else, `RequestTimeout` after `timeout`, and `DeliveryError` if Redis rejects the request. Raises
        RuntimeError in a handler or job with `exactly_once` or `inbox`, and ValueError if the brokers are Apache Kafka.

        A request gets one attempt and no dead letter, whatever `retry` and `dlq` say. It does not start after
        `timeout`, or after this call was cancelled. But one that has started runs to its end.
        """
        request = self._build_request(value, reply=reply, timeout=timeout, key=key, headers=headers, priority=priority)
        return await self._caller.ask(request)

    @functools.cached_property
    def _caller(self) -> asking.Caller:
        return asking.Caller(self.sender, self.name)

    def _build_request(
        self,
        value: V,
        *,
        reply: object = None,
        timeout: Duration = DEFAULT_TIMEOUT,
        key: str | bytes | None = None,
        headers: Any = (),
        priority: Priority = "normal",
    ) -> asking.Request:
        """Check the arguments of `request`, and start its time. Raises ValueError if one is wrong."""
        if not isinstance(reply, Hashable):  # it would fail only after the request has run
            raise TypeError(f"reply = {reply!r} is no type. Fix: reply={type(reply).__name__}.")
        key = key.encode() if isinstance(key, str) else key
        if key is None and self._uses_keys:
            key = self._build_key(value)
        function = self._find_function_name(value)
        self._note_reply_type(function, reply)
        target = self._functions_worker.targets.get(function)
        return asking.Request(
            topic=self.options.get_priority_topic(priority),
            priority=priority,
            value=value,
            key=key,
            headers=check_user_headers(headers) if headers else (),
            reply_type=self.result_type(function) if reply is None else reply,
            answers=self.options.answers if target is None else target.answers,
            timeout_ms=to_ms("timeout", timeout, min_ms=1),
            began_s=time.monotonic(),
        )

    def _build_set_job(self, value: bytes, options: Mapping[str, Any]) -> NewSetJob:
        """Return a job for a set, with these options of `send`. Raises ValueError if one is wrong."""
        if unfit_names := options.keys() & {"every", "tz", "skip_if_busy", "unique_until"}:
            raise ValueError(f"A job of a set cannot have {min(unfit_names)}=. Fix: remove it.")
        checked = check_job_options(self.options, **options)
        check_not_template(checked.unique, value)
        key = checked.key.encode() if isinstance(checked.key, str) else checked.key
        if key is None and self._uses_keys:
            key = self._build_key(value)
        with IMPORT_LOCK:
            from redbroker.features.jobs.app.sets.new_jobs import NewSetJob
        return NewSetJob(self.sender, self.options, value, checked._replace(key=key))

    def _build_origin(self, value: V, options: CheckedOptions) -> Origin:
        """Return the data that is stored with the state of a job with `result=`, such as its function and due time."""
        start = options.start
        due_ms = start.compute_due_ms(self.sender.clock.now_ms()) if start.delay_ms else start.due_ms
        call = cast("bytes", value).decode() if self._stores_calls else ""
        return Origin(self._find_function_name(value), options.keep_ms, due_ms, call=call)

    def every(
        self,
        every: Duration,
        value: V,
        *,
        unique: str,
        tz: str = DEFAULT_ZONE,
        expires: Duration | Inherited | None = INHERITED,
        skip_if_busy: bool = True,
        key: str | bytes | None = None,
        headers: Any = (),
        priority: Priority = "normal",
        timeout_s: Duration | Inherited | None = INHERITED,
        soft_timeout_s: Duration | Inherited | None = INHERITED,
    ) -> None:
        """Declare a job that is sent again and again. The app stores this schedule when it starts.

            reports.every("0 3 * * *", Report("daily"), unique="daily-report")

        every    as for cron, "0 3 * * *" for each day at 3:00, or an interval, such as "15m"
        tz       the time zone for cron, such as "Europe/Berlin". It is required if Django's zone gives other times
        expires  drop a job that has not started within this duration after its time
        unique   the name of the schedule. A schedule with the same name is replaced. `cancel` deletes it
        timeout_s, soft_timeout_s  the time limits of its jobs, as for `send`

        No job is sent while the previous one waits, runs, or waits for a retry: each job has the name of the schedule
        as its `unique` key. With `skip_if_busy=False`, one is sent at each time, and they can run side by side.

        Raises ValueError if an argument is wrong, or if another priority has a schedule with this name. Raises
        RuntimeError if the app is running: use `send` with `every=` then.

        Each time, one job is sent, however many processes there are. If no process runs at some of the times, the next
        one that starts sends one job for all of them, whose `sent_at` is the last of these times.

        If an hour repeats in autumn, "30 2 * * *" runs once, and hourly jobs run in both hours. If an hour is missing
        in spring, its jobs run once, when it ends. If the clock of Redis is set back, a job can run twice.
        """
        if self.sender.is_running:
            raise RuntimeError('The app is running. Fix: `await queue.send(…, every="…", unique="…")`.')
        check_timetable(every, tz)
        check_unique(unique)
        check_not_template(unique, value)
        level = check_level(expires=expires, timeout_s=timeout_s, soft_timeout_s=soft_timeout_s)
        if skip_if_busy:
            check_skipping_name(unique)
        options = check_job_options(self.options, key=key, headers=headers, priority=priority)
        if any(schedule["unique"] == unique and schedule["priority"] != priority for schedule in self.schedules):
            raise ValueError(f"Queue {self.name!r} has a schedule {unique!r} already. Fix: give one another name.")
        self.sender.to_bytes(options.topic, None, value)  # raises if it has another type
        if key is None and self._uses_keys:
            key = self._build_key(value)
        self.schedules.append(
            {
                "value": value,
                "key": key,
                "headers": options.headers,
                "priority": priority,
                "every": every,
                "tz": tz,
                "skip_if_busy": skip_if_busy,
                "unique": unique,
                **level,
            }
        )

    @runs_in_app_loop
    async def cancel(self, unique: str) -> bool:
        """Cancel the waiting jobs, and delete the schedule, with this `unique` key. Return whether there was one.

            was_cancelled = await emails.cancel("invoice-42")

        This includes the jobs of all functions and priorities. A job waits for its time, for a free worker, or for its
        next attempt. One that runs or is finished is not cancelled. Raises KafkaError if the call fails, and
        RuntimeError if the topic of the queue was deleted.
        """
        await self.sender.wait_for_start()
        job_uses.note_use(self.name, unique)
        return await self._waiting_jobs.cancel(unique)

    @property
    def blocking(self) -> BlockingQueue[V]:
        """This queue with synchronous `send`, `request` and `cancel`, for code such as Django and Flask.

        emails.blocking.send(Email("ann"), delay="30m")
        """
        return BlockingQueue(self, self.sender)

    async def create(self) -> None:
        """Create the share group of this queue, and store in its configs for how long finished jobs are kept (`keep=`).

        `redbroker worker` reads that config. If another value is stored already, only a process that runs the jobs of
        this queue replaces it; one that only sends does not.

        With Apache Kafka, this only sets Kafka's configs of the group. It raises ValueError if the queue uses features
        that Kafka lacks.
        """
        store = self._waiting_jobs.store
        keep = str(self.options.keep_ms)
        stored_keep = (await store.load_configs()).get(KEEP)
        if store.has_only_kafka_apis:
            await prepare_kafka_group(store, self.options, self.workers, has_schedules=bool(self.schedules))
            return
        await store.create(priorities=len(self.options.levels) > 1)
        if stored_keep is None or (self.workers and stored_keep != keep):
            await self._store_keep(keep, stored_keep)

    async def _store_keep(self, keep: str, stored_keep: str | None) -> None:
        """Store for how many ms finished jobs are kept. Without the permission on the topics, only log a warning."""
        try:
            await self._waiting_jobs.store.set_configs({KEEP: keep})
        except KafkaError as error:
            if error.code is not ErrorCode.TOPIC_AUTHORIZATION_FAILED:
                raise
            effect = "finished jobs are not deleted" if stored_keep is None else f"{KEEP} stays {stored_keep}"
            log.warning("Queue %s: keep= has no effect, and %s. %s", self.name, effect, error.message)
            return
        if stored_keep is not None:
            log.info("Queue %s: %s was %s, and is now %s, as keep= says.", self.name, KEEP, stored_keep, keep)

    async def begin(self) -> None:
        """Check the topics, store the declared schedules, and set those configs of the share group that are not set.

        Raises ValueError if a topic of the queue is compacted, or if the time zone of a schedule is unclear.
        """
        self._check_not_compacted()
        if self.workers:
            self._warn_of_unread_priorities()
        for schedule in self.schedules:
            description = self.name, schedule["unique"], schedule["every"], schedule["tz"], self.sender.clock.now_ms()
            check_zone(*description)
            await self.send(**schedule)
            log_schedule(*description)
        store = self._waiting_jobs.store
        if store.has_only_kafka_apis:
            return
        await self._declare_limits()
        await self._warn_of_old_schedules()
        stored_configs = await store.load_configs()
        missing_configs = {
            name: value for name, value in self.options.group_configs.items() if name not in stored_configs
        }
        if missing_configs:
            await call_with_retries(lambda: store.set_configs(missing_configs), STORE_TIMEOUT_S)
        await self._store_dlq(stored_configs)

    async def _declare_limits(self) -> None:
        """Store the limits under which this process runs jobs, before it joins the group.

        Processes without these limits look for them when the members change: see `RemovedLimits`.
        """
        for worker in self.workers:
            limits = worker.collect_limits(self.options.limit)
            if not limits:
                continue
            declare = functools.partial(
                self._waiting_jobs.store.take_permits,
                member="start",
                sequence=0,
                lease_ms=self.options.lock_ms,
                held_limits=[(name, *limit.totals, 0) for name, limit in limits.items()],
                wanted=[],
            )
            await call_with_retries(declare, STORE_TIMEOUT_S)

    async def _store_dlq(self, stored_configs: Mapping[str, str]) -> None:
        """Store a dead-letter topic that has not the default name. Only a process that runs jobs replaces another."""
        dlq = self.options.dlq
        if dlq is None or dlq == default_dlq_name(self.name):
            dlq = ""
        stored_dlq = stored_configs.get(DLQ, "")
        is_stored = dlq == stored_dlq and stored_configs.get(DLQ_TRUSTED) != "false"
        if is_stored or (stored_dlq not in ("", dlq) and not self.workers):
            return
        configs = {DLQ: dlq}
        if DLQ_TRUSTED in stored_configs:
            configs[DLQ_TRUSTED] = "true"  # a worker checks the permission
        try:
            await call_with_retries(lambda: self._waiting_jobs.store.set_configs(configs), STORE_TIMEOUT_S)
        except KafkaError as error:
            if error.code is not ErrorCode.GROUP_AUTHORIZATION_FAILED:
                raise
            log.warning("Queue %s: dlq= has no effect on Kafka clients and commands. %s", self.name, error.message)

    async def keep_schedules(self) -> None:
        """Store the schedules again when Redis has lost its data, or the topic was deleted. Runs until cancelled."""
        topics = self.sender.engine.topics
        topics_changed = asyncio.Event()
        unwatch = topics.watch(topics_changed.set)
        try:
            known_topic_ids = self._get_topic_ids()
            backoff = Backoff(SCHEDULE_RETRY_S)
            while True:
                await topics_changed.wait()
                topics_changed.clear()
                if self._get_topic_ids() == known_topic_ids:
                    continue
                log.warning("Queue %s: its topic is gone, so its schedules are stored again.", self.name)
                try:
                    await self.begin()
                    known_topic_ids = self._get_topic_ids()
                except KafkaError as error:
                    log.warning("Queue %s: its schedules cannot be stored: %s", self.name, error)
                    await backoff.sleep()
                    topics_changed.set()
        finally:
            unwatch()

    # --- inside --------------------------------------------------------------------------------------------------

    def _check_not_compacted(self) -> None:
        """Raise ValueError if a topic of this queue is compacted."""
        for name in self.options.topics:
            topic = self.sender.engine.topics.get(name)
            if topic is not None and topic.compacted:
                raise ValueError(
                    f"The topic {name} is compacted, so jobs with the same key would be lost. Fix: redbroker topic"
                    f" config {name} --set cleanup.policy=delete"
                )

    def _warn_of_unread_priorities(self) -> None:
        """Log a warning for each topic of a priority that exists, but that this app has not declared."""
        undeclared_topics = set(list_priority_topics(self.name)) - self.sender.topics.keys()
        for name in undeclared_topics:
            if name in self.sender.engine.topics.all():
                log.warning(
                    "Queue %s: its jobs in the topic %s do not run, because the queue has no priorities. Fix:"
                    " app.queue(%r, priorities=True). Delete the topic only if empty.",
                    self.name,
                    name,
                    self.name,
                )

    async def _warn_of_old_schedules(self) -> None:
        """Log a warning for each stored schedule that this version of the app seems to have left behind.

        That is a schedule whose function is now declared without `every=`, or is not in this process at all. It is not
        deleted: during a deployment, another version of the app may need it.
        """
        functions = self._functions_worker.targets
        if not functions:
            return
        declared_names = {schedule["unique"] for schedule in self.schedules}
        for topic_name in self.options.topics:
            topic = self.sender.engine.topics.get(topic_name)
            if topic is None:
                continue
            try:
                functions_by_schedule = await self._waiting_jobs.store.scheduled(topic)
            except KafkaError:
                continue
            for name, function in sorted(functions_by_schedule.items()):
                if name in declared_names:
                    continue
                if name in functions:  # `@queue.function(every=…)` names a schedule after its function
                    problem = "has no every="
                elif function not in functions:
                    problem = "is not in this process"
                else:
                    continue
                log.warning(
                    "Queue %s: the function %s %s, but its earlier schedule continues. Fix: %s",
                    self.name,
                    function or name,
                    problem,
                    format_command("queue cancel", self.name, name),
                )

    def _get_topic_ids(self) -> list[UUID | None]:
        """Return the id of each topic of this queue, or None for one that does not exist."""
        topics = map(self.sender.engine.topics.get, self.options.topics)
        return [None if topic is None else topic.id for topic in topics]

    def _append_job(
        self, topic: str, value: V, key: bytes | None, headers: Any, *, may_skip: bool = False
    ) -> Awaitable[Sent]:
        """Append a job that can start now to its topic, with the app's producer.

        With `may_skip`, a handler's retry does not append it again. That is of no use if its headers have a new id.
        """
        key_bytes, value_bytes = self.sender.to_bytes(topic, key, value)
        partition = self._choose_partition(topic, key)
        compares: Literal["all but partition", "nothing"] = "all but partition" if may_skip else "nothing"
        return self.sender.store(topic, value_bytes, key_bytes, headers, partition, compares=compares)

    def _choose_partition(self, topic_name: str, key: bytes | None) -> int | None:
        """Choose the partition for a job without a key, by round robin. Otherwise return None: the producer chooses.

        The producer would send jobs without a key to the same partition for a while. But a worker that uses a Kafka
        client reads only some of the partitions, so the other such workers would be idle.
        """
        if self.sender.late_start is not None and self.sender.instance is None:
            return None  # the app has started without Redis, for which the send waits. No topic is known yet
        topic = self.sender.engine.topics.get(topic_name)
        if key is not None or topic is None or topic.partitions == 1:
            return None
        self._keyless_count += 1
        return self._keyless_count % topic.partitions

    def _build_key(self, value: Any) -> bytes | None:
        """Return the key that the function of a job declares, if any. Raises ValueError if a limit lacks its key."""
        function = self._find_function_name(value)
        target = self._functions_worker.targets.get(function)
        if target is not None and target.key is not None:
            return target.key.fill(value)
        if self.options.limit.per_key_max or (target is not None and target.limit.per_key_max):
            raise build_missing_key_error(self.name, function)
        return None

    def _find_function_name(self, value: Any) -> str:
        """Return the name of the function that a job with this value calls; empty if the queue has one worker."""
        value_names_function = self._functions_worker.targets or self._stores_calls
        return parse_function_name(value) if value_names_function else ONLY
