"""A job that is stored: what `send` returns, and `app.job(id)` in any process.

The sender of a job with `result=` stores where it is. So another process can take it out of the delayed jobs, and can
find out that it has ended without a result.
"""

import asyncio
import contextlib
import logging
import time
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from redbroker.app.calls.log_fields import get_current_fields
from redbroker.app.sending.handler_call import runs_if_dropped
from redbroker.base.durations import Duration, parse_wait_s
from redbroker.base.errors import KafkaError
from redbroker.base.late_module import LateModule
from redbroker.client.serializers import JSON, describe_error
from redbroker.engine.shares.delayed import RecordLocation
from redbroker.features.jobs.app.awaited_job import AwaitedJob, Gone
from redbroker.features.jobs.app.duplicates import parse_first_id
from redbroker.features.jobs.app.job_results import JobError, decode_result, has_succeeded
from redbroker.features.jobs.app.result_waits import ON_RESULT_WAIT, report_poll, report_result_wait
from redbroker.features.jobs.app.stores import get_queue_store
from redbroker.features.jobs.rules.expiry import EXPIRED_ERROR, EXPIRED_RESULT
from redbroker.features.jobs.rules.records import GENERATED_ID, NO_OFFSET
from redbroker.features.jobs.storage.origin import Origin, encode_no_result
from redbroker.features.jobs.storage.repeated import call_with_retries

if TYPE_CHECKING:
    from redbroker.app.sending.app_loop import AppLoop
    from redbroker.app.sending.sender import Sender
    from redbroker.features.jobs.app import job_uses, seen_errors
    from redbroker.features.jobs.storage.results import StoredJob
    from redbroker.features.jobs.storage.store import QueueStore
else:
    job_uses = LateModule("redbroker.features.jobs.app.job_uses")
    seen_errors = LateModule("redbroker.features.jobs.app.seen_errors")

__all__ = ["BlockingSentJob", "JobStatus", "SentJob"]

log = logging.getLogger(__name__)

State = Literal["delayed", "waiting", "running", "retrying", "succeeded", "failed", "cancelled", "expired"]
WAIT_RUNS_NO_JOB = (
    "In `with app.test() as t`, waiting for a result does not run the job. Fix: call t.settle() first, ask with"
    " request(…), or use `async with app.test()`."
)
TEST_WAIT_SHARE = 0.9
"""Such a wait ends a little early, so that an equal time limit around it does not hide that advice."""
STILL_CLOCK_S = 2.0
"""If a test waits for a retry of a job, and does not move its clock for so long, no other task is about to do that."""
REQUEST_TIMEOUT_S = 5.0
"""Time limit of `status` and `cancel` while Redis is unreachable: a web request waits."""
END_CHECK_S = 0.5
"""Time limit of the read that finds out whether a calling job has to wait for a result at all."""
NO_SUCH_JOB = (
    "There is no job with this id: it was sent without result=True, or its result has expired. For a duplicate, this"
    " applies to the earlier job with the same unique key."
)


@dataclass(frozen=True, slots=True)
class JobStatus:
    """The state of a job at one moment: `SentJob.status` returns it.

    state     delayed, waiting, running or retrying; at the end succeeded, failed, cancelled or expired
    function  the name of the job's function; empty in a queue with `@queue.worker`
    attempt   the number of the last attempt that has begun, or 0
    progress  what this attempt has last reported, or None. Up to 64 KiB of JSON, stored up to ten times per second
    result    what the function has returned, up to 1 MiB. It has the annotated type if this process has the function
    error     the class and message of the exception with which the job or its last attempt has failed. Do not show it
              in public
    """

    id: str
    queue: str
    function: str
    state: State
    attempt: int = 0
    progress: Any = None
    result: Any = None
    error: str | None = None

    @property
    def has_ended(self) -> bool:
        """Whether the job has succeeded, failed or expired, or was cancelled."""
        return self.state in ("succeeded", "failed", "cancelled", "expired")


class LoadedJob(NamedTuple):
    """What is stored of a job. `location` is None if it is unknown or not needed, or if the topic is gone."""

    state: StoredJob
    origin: Origin
    location: RecordLocation | None

    @property
    def first_id(self) -> str | None:
        """The id of the job that had the `unique` key, if the outbox has not stored this one for that reason."""
        return parse_first_id(self.state.value)


class SentJob[R = Any]:
    """A handle for a stored job, to wait for its result, read its status or cancel it.

    `send` and `app.job(id)` return it. Its methods need a job that was sent with `result=True`.

    id       the id of the job, as in `Job.id`. With `result=True`, it cannot be guessed and can stand in a URL
    is_new   False if an unfinished job has the same `unique` key. Then nothing was stored, and `id` is that of this job

        sent = await sums.send([1, 2], result=True)
        total = await sent.result(timeout_s=10)

    - `status` also returns None after a job has waited for 30 days beyond its time. If it was cancelled but is still
      in the outbox or in its queue then, it can run.
    - Results and cancellations survive a failover as jobs do. `attempt` and `progress` can then be older.
    - An end is final, with one exception. If a failover loses the beginning of an attempt, `cancel` can end a job that
      still runs. If that attempt succeeds, the job changes from `cancelled` to `succeeded`.
    - If its process dies, a job is `running` until its lock ends, and then `retrying`.
    - After `redbroker queue redrive`, a failed job is `waiting` again, with the same id. If the command used a Kafka
      login, the job stays `failed` until it begins.
    - While Redis is unreachable, `status` and `cancel` raise KafkaError after 5 s. So does `cancel` while a replica is
      missing. Call it again then: it may be done only in part.
    - While Redis is at `maxmemory`, a result above 4 KiB waits. If its process stops meanwhile, the job runs again.
    - A running job that is cancelled keeps its `unique` key until it has ended. A job that a share consumer of Kafka
      runs cannot be stopped.
    """

    __slots__ = (
        "_awaited",
        "_call",
        "_function",
        "_member_queues",
        "_queue",
        "_sender",
        "id",
        "is_new",
    )

    def __init__(
        self,
        id: str,
        sender: Sender | None = None,
        queue: str = "",
        function: str = "",
        *,
        is_new: bool = True,
        awaited: AwaitedJob | None = None,
    ) -> None:
        self.id = id
        self.is_new = is_new
        self._call = ""  # the value of the job, if it is stored with its state. Django's backend reads it
        self._sender = sender
        self._queue = queue
        self._function = function
        self._awaited = awaited
        self._member_queues: tuple[str, ...] = ()  # for the final job of a set

    async def result(self, timeout_s: Duration = 30.0) -> R:
        """Wait until the job has ended, and return what its function has returned.

            total = await sent.result(timeout_s=10)

        The result has the type that the function returns by its annotation, if this process has the function.
        Otherwise it has the types of JSON. It is stored for an hour, unless `result=` was another duration.

        Raises `JobError` if the job has failed for the last time, or if no result can come any more, for example
        because it was cancelled or has expired. Raises TimeoutError after `timeout_s`; the job continues then. Raises
        RuntimeError if it was sent without `result=`, or by the current handler with `exactly_once` or `inbox`.
        """
        sender = self._get_sender()
        job_uses.note_use(self.id)
        timeout_s = parse_wait_s("timeout_s", timeout_s)
        buffer = sender.results
        if buffer is not None and self.id in buffer.job_ids:
            raise RuntimeError(
                "The job is stored when the handler has returned (exactly_once=True), so it cannot wait for the result."
                " Fix: let the worker send the result to a topic."
            )
        self._check_committed("wait for its result")
        if not self._queue and await self.status() is None:  # after `app.job(id)`, this finds out the queue
            raise JobError(NO_SUCH_JOB)
        is_in_blocking_test = sender.calls.blocking_test is not None
        wait_s = timeout_s * TEST_WAIT_SHARE if is_in_blocking_test else timeout_s
        is_test_waiting = sender.instance is not None and sender.instance.under_test and get_current_fields() is None
        wait = self._wait_in_test if is_test_waiting else self._wait_for_result
        stored_result = await sender.calls.run_async(partial(wait, wait_s))
        if stored_result is None:
            message = f"Job {self.id} of queue {self._queue} has no result after {round(timeout_s, 1):g} s."
            if is_in_blocking_test:
                message += f" {WAIT_RUNS_NO_JOB}"
            raise TimeoutError(message)
        result: R = self._decode_result(stored_result)
        return result

    async def status(self) -> JobStatus | None:
        """Return the state of the job with its progress and result, or None if there is no such job (any more).

            status = await app.job(job_id).status()

        It does not wait for the job. Raises KafkaError if Redis is unreachable for 5 s, and RuntimeError if the job was
        sent without `result=`.
        """
        sender = self._get_sender()
        job_uses.note_use(self.id)
        if not self._has_valid_id:
            return None
        await sender.wait_for_start(REQUEST_TIMEOUT_S)
        load_status = partial(call_with_retries, self._load_status, REQUEST_TIMEOUT_S, setting="")
        return await sender.calls.run_async(load_status)

    @runs_if_dropped
    async def cancel(self) -> bool:
        """Cancel the job. Return False if there is no such job, or if it has succeeded, failed or expired.

            was_cancelled = await app.job(job_id).cancel()

        A job that waits does not start. A running one is stopped soon, unless it is a synchronous function in a thread:
        that must call `Job.raise_if_cancelled`. If it returns before it is stopped, it has succeeded.

        Raises KafkaError after 5 s if Redis is unreachable or a replica is missing: call it again then. Raises
        RuntimeError if the job was sent without `result=`, or by the current handler with `inbox`.

        A handler with `exactly_once` cannot cancel a job that it has just sent, because the job is not stored yet. The
        call then logs a warning and returns False, and the job runs.
        """
        sender = self._get_sender()
        self._check_committed("cancel it")
        job_uses.note_use(self.id)
        buffer = sender.results
        if buffer is not None and self.id in buffer.job_ids:
            log.warning(
                "Job %s is stored when the handler has returned (exactly_once=True), so the handler may not be able to"
                " cancel it. Fix: decide before you send the job.",
                self.id,
            )
        if not self._has_valid_id:
            return False
        await sender.wait_for_start(REQUEST_TIMEOUT_S)
        return await sender.calls.run_async(partial(call_with_retries, self._cancel, REQUEST_TIMEOUT_S, setting=""))

    @property
    def blocking(self) -> BlockingSentJob[R]:
        """This job with synchronous methods, for code such as Django and Flask: `app.job(id).blocking.status()`."""
        return BlockingSentJob(self._get_sender(), self)

    def __repr__(self) -> str:
        return f"SentJob(id={self.id!r})"

    # --- inside --------------------------------------------------------------------------------------------------

    @property
    def _calls(self) -> AppLoop | None:
        return None if self._sender is None else self._sender.calls

    def _get_sender(self) -> Sender:
        """Return the sender of the app. Raises RuntimeError if the job was sent without `result=`, and so has none."""
        if self._sender is None:
            raise RuntimeError("The result of this job is not stored. Fix: send it with result=True.")
        return self._sender

    def _check_committed(self, action: str) -> None:
        """Raise RuntimeError if the current handler with `inbox=` has sent this job: its row is not committed yet."""
        outbox_sends = self._get_sender().outbox_sends
        if outbox_sends is not None and self.id in outbox_sends.job_ids:
            raise RuntimeError(
                f"The job is stored when the handler has returned (inbox=), so the handler cannot {action}. Fix: store"
                " the id of the job, and use app.job(id) later."
            )

    @property
    def _store(self) -> QueueStore:
        return get_queue_store(self._get_sender(), self._queue)

    @property
    def _has_valid_id(self) -> bool:
        """Whether the id has the format of the ids that `send` generates.

        An id may come from a URL, and so be any string. One with another format is unknown without asking Redis.
        """
        return GENERATED_ID.fullmatch(self.id) is not None

    def _prepare_blocking_call(self) -> None:
        """Do what needs the thread of the caller, before a method of `BlockingSentJob` continues in the event loop."""

    async def _load_first(self) -> tuple[SentJob[R], LoadedJob | None]:
        """Return the job to which this id leads, and its state. That is this job, unless it is a duplicate."""
        job = await self._load()
        if job is None or job.first_id is None:
            return self, job
        first = SentJob[R](job.first_id, self._sender, self._queue)
        first_job = await first._load()
        if first_job is None or first_job.state.queue != job.state.queue:  # a unique key belongs to one queue
            return first, None
        self._function = first._function  # for the type of the result
        return first, first_job

    async def _wait_for_result(self, timeout_s: float) -> bytes | None:
        """Return the encoded result of the job to which this id leads, or None after `timeout_s`."""
        now_s = asyncio.get_running_loop().time
        end_s = now_s() + timeout_s
        stored_result = await self._wait_for_own_result(timeout_s)
        if parse_first_id(stored_result) is None:
            return stored_result
        first, job = await call_with_retries(self._load_first, REQUEST_TIMEOUT_S, setting="")
        if job is None:
            raise JobError(NO_SUCH_JOB)
        if job.state.value is not None:
            return job.state.value
        return await first._wait_for_own_result(max(0.0, end_s - now_s()))

    async def _wait_in_test(self, timeout_s: float) -> bytes | None:
        """Wait as `_wait_for_result` does, but raise TimeoutError soon if only the test's clock could end the wait."""
        clock = self._get_sender().clock
        while timeout_s > STILL_CLOCK_S:
            began_ms = clock.now_ms()
            stored_result = await self._wait_for_result(STILL_CLOCK_S)
            if stored_result is not None:
                return stored_result
            timeout_s -= STILL_CLOCK_S
            _, job = await self._load_first()
            if job is None or job.state.is_running or job.state.value is not None:
                continue
            if job.state.error and clock.now_ms() == began_ms:
                raise TimeoutError(
                    f"Job {self.id} of queue {self._queue} has failed with {job.state.error}. In a test, its retry"
                    " runs only when the clock moves. Fix: call t.advance(…) first."
                )
        return await self._wait_for_result(timeout_s)

    async def _wait_for_own_result(self, timeout_s: float) -> bytes | None:
        """Return the result that is stored under this id, or None after `timeout_s`. A calling job lends its slot."""
        lends_slot = ON_RESULT_WAIT.get() is not None and not await self._has_ended()
        wait = self._store.wait_for_result(self.id, timeout_s, self._find_final_error)
        if lends_slot:
            for queue in dict.fromkeys((self._queue, *self._member_queues)):
                wait = report_result_wait(queue, self.id, wait)
        return await wait

    async def _has_ended(self) -> bool:
        """Return whether the job is known to have ended. After an error, it is not."""
        with contextlib.suppress(KafkaError, TimeoutError):
            async with asyncio.timeout(END_CHECK_S):
                state = await self._store.read(self.id)
            return state is not None and state.has_ended
        return False

    async def _load(self) -> LoadedJob | None:
        """Load the state of the job and find out where it is. Return None if nothing is stored.

        This also updates what this object knows of the job: its queue, function, value and position.

        `state.value` is the encoded result, or None while there is none. If the job was cancelled or its topic is
        gone, no result can come any more, so the returned state has an encoded error there instead.
        """
        engine = self._get_sender().engine
        state = await self._store.read(self.id)
        if state is None:
            return None
        origin = Origin.from_state(state)
        self._call = origin.call
        self._queue = self._queue or state.queue
        self._function = self._function or origin.function
        if state.cancel and state.value is None and not state.is_running:
            # The job was cancelled and no process runs it, so none will ever store a result for it.
            state = state._replace(value=encode_no_result(self.id, self._queue, "cancelled"))
        if state.cancel and parse_first_id(state.value):
            # It was cancelled before it turned out to be a duplicate, so it does not lead to the other job.
            state = state._replace(value=encode_no_result(self.id, self._queue, "cancelled"))
        if state.sent:
            self._awaited = None  # forget the position: after a redrive, the stored one is another
        # An ended job needs no position, unless it was cancelled: that cancellation may have been done only in part,
        # and `_cancel` needs the position to complete it.
        has_ended_by_itself = state.value is not None and not state.cancel
        if not origin.topic or has_ended_by_itself:
            return LoadedJob(state, origin, location=None)
        topic = engine.topics.get(origin.topic)
        if topic is None or str(topic.id) != origin.topic_id:
            await engine.topics.reload()
            topic = engine.topics.get(origin.topic)
        if topic is None or str(topic.id) != origin.topic_id:
            state = state._replace(value=state.value or encode_no_result(self.id, state.queue, "lost"))
            return LoadedJob(state, origin, location=None)
        location = RecordLocation(topic, origin.partition, self.id, origin.offset, origin.unique)
        self._awaited = AwaitedJob(self._get_sender(), state.queue, location, is_new=True)
        return LoadedJob(state, origin, location)

    async def _find_final_error(self) -> bytes | None:
        """Return the encoded error with which the wait for the result ends, or None if a result can still come.

        If the result itself has just been stored, this returns it.
        """
        job = await self._load()
        if job is not None and job.state.value:
            return job.state.value
        gone = None
        if job is not None:
            gone = await self._find_why_gone(job.state)
        elif self._awaited is not None:
            gone = await self._awaited.find_why_gone()
        return gone.error if gone else None

    async def _find_why_gone(self, state: StoredJob) -> Gone | None:
        """Return why a job has left its queue although it seems to wait by its `state`. None if it has not."""
        seems_to_wait = state.value is None and not state.is_running
        if seems_to_wait and self._awaited is not None:
            return await self._awaited.find_why_gone()
        return None

    async def _load_status(self) -> JobStatus | None:
        """Load the status once, without retries."""
        first, job = await self._load_first()
        if job is None:
            return None
        status = await first._find_status(job)
        if status.error is not None:
            seen_errors.note_error_seen(self._get_sender(), first.id)
        if not status.has_ended:
            report_poll(status.queue, status.id)
        return status

    async def _can_give_result(self) -> bool:
        """Return whether the job still has its result, or can get one. Raises KafkaError."""
        job = await self._load()
        if job is None or job.state.cancel:
            return False
        status = await self._find_status(job)
        return status.state == "succeeded" or not status.has_ended

    async def _find_status(self, job: LoadedJob) -> JobStatus:
        """Return the status for the loaded state. A job that has left its queue without a result has ended."""
        state = job.state
        gone = await self._find_why_gone(state)
        if gone is not None:
            state = await self._store.read(self.id) or state  # the job may have left its queue by ending just now
            is_cancelled = state.value is None and gone.reason == "cancelled"
            state = state._replace(value=state.value or gone.error, cancel=state.cancel or is_cancelled)
        return self._build_status(state, job.origin)

    def _build_status(self, state: StoredJob, origin: Origin) -> JobStatus:
        """Convert the stored state of the job to its public status."""
        progress = JSON.decode(state.progress)
        status_with = partial(JobStatus, self.id, self._queue, self._function, attempt=state.attempt, progress=progress)
        if state.value is not None:
            final_state: State
            if has_succeeded(state.value):
                final_state = "succeeded"
            elif state.cancel:
                final_state = "cancelled"
            elif state.value == EXPIRED_RESULT:
                return status_with("expired")
            else:
                final_state = "failed"
            try:
                return status_with(final_state, result=self._decode_result(state.value))
            except JobError as error:
                return status_with(final_state, error=None if final_state == "cancelled" else str(error))
        if state.is_running:
            return status_with("running", error=state.error)
        if state.error == EXPIRED_ERROR:  # its result follows
            return status_with("waiting")
        # The job does not run now. `until` is the time until which its last attempt counted as running. A process that
        # puts the job back sets it to 0. Any other value means that the lock has expired, which uses up the attempt.
        has_lost_lock = state.attempt > 0 and state.until != b"0"
        if state.attempt > 1 or state.error or has_lost_lock:
            return status_with("retrying", error=state.error)
        return status_with("delayed" if origin.due_ms > state.now_ms else "waiting")

    async def _cancel(self) -> bool:
        """Try once to cancel the job. Return False if it is unknown, or has ended without being cancelled."""
        first, job = await self._load_first()
        if job is None:
            return False
        if await first._cancel_loaded(job):
            return True
        if first is not self or job.state.value is not None:
            return False
        # The job has got its result since it was loaded. That may say that it is a duplicate.
        first, job = await self._load_first()
        return first is not self and job is not None and await first._cancel_loaded(job)

    async def _cancel_loaded(self, job: LoadedJob) -> bool:
        """Cancel the job whose state is loaded. Return False if it has ended without being cancelled."""
        state = job.state
        if not state.cancel:
            has_ended = state.value or await self._find_why_gone(state)
            if has_ended:
                return False
        unknown_location = (None, 0, self.id, NO_OFFSET, "")  # without a topic, the store knows only the id
        topic, partition, job_id, offset, unique = job.location or unknown_location
        store = get_queue_store(self._get_sender(), state.queue)
        return await store.cancel(topic, partition, job_id, offset=offset, unique=unique, keep_ms=job.origin.keep_ms)

    def _decode_result(self, stored: bytes) -> Any:
        """Decode a stored result to the type that the function returns. Raises JobError if it is an error."""
        sender = self._get_sender()
        if not has_succeeded(stored):
            seen_errors.note_error_seen(sender, self.id)
        return decode_function_result(sender, self._queue, self._function, stored)


def decode_function_result(sender: Sender, queue_name: str, function: str, stored: bytes) -> Any:
    """Decode a stored result to the type that a function of an app returns. Raises JobError if it is an error."""
    queue = sender.queues.get(queue_name)
    if queue is not None:
        queue._note_reply_type(function)
    try:
        return decode_result(stored, Any if queue is None else queue.result_type(function))
    except ValueError as error:
        if function:  # another version of the function, with another return type, has run the job
            raise JobError(f"The job has succeeded, but its result has another type: {describe_error(error)}") from None
        raise


class BlockingSentJob[R = Any]:
    """A handle for a stored job with synchronous methods, to wait for its result, read its status or cancel it.

    `.blocking.send` and `SentJob.blocking` return it. Its methods need a job that was sent with `result=True`, and
    raise RuntimeError otherwise.

    id       the id of the job, as in `Job.id`
    is_new   False if an unfinished job has the same `unique` key. Then nothing was stored, and `id` is that of this job
    """

    def __init__(self, sender: Sender, job: SentJob[R]) -> None:
        self._sender = sender
        self._job = job
        self.id = job.id
        self.is_new = job.is_new

    def result(self, timeout_s: Duration = 30.0) -> R:
        """Block until the job has ended, and return what its function has returned.

            total = sums.blocking.send([1, 2], result=True).result(timeout_s=10)

        Raises `JobError` if the job has failed for the last time, or if no result can come any more, for example
        because it was cancelled or has expired. Raises TimeoutError after `timeout_s`; the job continues then.
        """
        end_s = time.monotonic() + parse_wait_s("timeout_s", timeout_s)
        self._job._prepare_blocking_call()
        return self._sender.calls.run(
            lambda: self._job.result(end_s - time.monotonic()), only_reads=True, needs_jobs=True
        )

    def status(self) -> JobStatus | None:
        """Return the state of the job with its progress and result, or None if there is no such job (any more).

        Raises KafkaError if Redis is unreachable for 5 s.
        """
        self._job._prepare_blocking_call()
        return self._sender.calls.run(self._job.status, only_reads=True)

    def cancel(self) -> bool:
        """Cancel the job. Return False if there is no such job, or if it has succeeded, failed or expired.

        A job that waits does not start. A running one is stopped soon, unless it is a synchronous function in a thread.
        Raises KafkaError after 5 s if Redis is unreachable or a replica is missing: call it again then.
        """
        self._job._prepare_blocking_call()
        return self._sender.calls.run(self._job.cancel)

    def __repr__(self) -> str:
        return repr(self._job)
