"""Handles one job: calls the worker's function, and decides what happens if it fails.

    returns ──► its result is stored, if the sender wants it ──► accepted
    raises  ──► attempts left: released, and locked again after the backoff of `Retry`
             └── none, or it cannot be decoded: stored in the dead-letter topic, then accepted
    raises because of an outage ──► returned, and run again later in the same attempt: see `outages/`
    is cancelled, has expired, or its inbox knows it ──► accepted
    calls what this process does not know ──► returned, for a process with another version of the app

The job remains locked until one of these is done. So if this process dies, another one continues.
`endings.py` stores what has become of a job that ends for good.
"""

import asyncio
import contextlib
import dataclasses
import functools
import logging
import math
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from redbroker.app.calls.error_context import ErrorLog
from redbroker.app.calls.failures import LATE_ATTEMPT_S, REPORTED_ATTEMPT, Failures, is_failure
from redbroker.app.calls.fault_rule import Call
from redbroker.app.calls.handler import Handler
from redbroker.app.calls.outage_watch import format_reason
from redbroker.app.calls.timed_out_calls import JOB_FIX
from redbroker.app.handlers.handler_inbox import SKIPPED
from redbroker.app.retries import UNLIMITED_ATTEMPTS, USUAL_ATTEMPTS_MAX, Retry
from redbroker.base.durations import JOB_WAIT_MS_MAX
from redbroker.base.error_text import format_error, format_error_location
from redbroker.base.folded_log import RateLimitedLog, Reminders
from redbroker.base.troubles import Line, TroubleKey
from redbroker.client.errors import BrokenBatchError
from redbroker.client.tracing import record_error
from redbroker.features.jobs.app.attempt import Attempt, CanStop, RunningAttempts
from redbroker.features.jobs.app.committed_jobs import CommittedJobs
from redbroker.features.jobs.app.endings import JobEndings
from redbroker.features.jobs.app.failed_calls import SLOW_REPEAT_S, note_failed_call
from redbroker.features.jobs.app.failure_callbacks import FailureCallbacks
from redbroker.features.jobs.app.job import Job, OnFailure, TryAgain
from redbroker.features.jobs.app.job_results import encode_result, find_result_type, find_unstored_reason
from redbroker.features.jobs.app.options import Answers
from redbroker.features.jobs.app.processes.template import TemplateError
from redbroker.features.jobs.app.reporter import NO_ERROR
from redbroker.features.jobs.app.sets.job_set import find_set_of_job
from redbroker.features.jobs.app.sets.keeper import SetKeeper
from redbroker.features.jobs.app.signature import Signature, UnknownCall
from redbroker.features.jobs.app.soft_timeout import limit_test_thread
from redbroker.features.jobs.app.start_rule import GiveBack
from redbroker.features.jobs.app.worker import ONLY, InboxWatch, JobInbox
from redbroker.features.jobs.rules.expiry import EXPIRED_RESULT, read_expiry_ms
from redbroker.features.jobs.rules.option_levels import ResolvedOptions, read_time_limits
from redbroker.features.jobs.rules.records import (
    EXPIRES_HEADER,
    RESULT_HEADER,
    SET_HEADER,
    TIME_LIMITS_HEADER,
    parse_function_name,
    read_job_id,
    to_state_id,
    wants_result,
)
from redbroker.features.jobs.storage.repeated import call_with_retries
from redbroker.features.jobs.storage.results import UNFINISHED_MS

if TYPE_CHECKING:
    from redbroker.app.calls.chain import Chain
    from redbroker.app.sending.sender import Sender
    from redbroker.client.types import ConsumerRecord
    from redbroker.features.jobs.app.locked_partition import LockedJob
    from redbroker.features.jobs.app.options import QueueOptions
    from redbroker.features.jobs.app.outages.job_outages import JobOutages
    from redbroker.features.jobs.app.own_process import OwnProcesses
    from redbroker.features.jobs.app.reporter import Attempts, Reporter
    from redbroker.features.jobs.app.worker import Worker
    from redbroker.features.jobs.storage.store import QueueStore


log = logging.getLogger(__name__)

DEPLOY_MS = 3_600_000
"""For so long, a job waits for a process that knows its function and arguments. Then it fails."""
UNKNOWN_DELAY_MS = 5_000
UNKNOWN_DELAY_MS_MAX = 60_000
"""After this delay, such a job is offered again. Each returned job adds a millisecond, so that very many of them leave
time for the other jobs."""
UNKNOWN_REASONS_MAX = 100
UNKNOWN_FUNCTION = "(unknown)"
"""The name under which expired jobs are counted if this process lacks their function."""


class UnfinishedJob(Exception):
    """The error in the dead letter of a job whose last attempt has no outcome, or that a Kafka client has rejected.

    Redis does not know why an outcome is missing, so the message names each possible cause.
    """

    def __init__(self, attempts: int, rejected: bool = False) -> None:
        if rejected:
            message = "A worker that uses a Kafka client has rejected this job."
        else:
            message = (
                f"The job has no attempt left, and Redis has no result of attempt {attempts}, which may have succeeded."
                " Possible causes: its process ended, or was blocked for longer than the lock; the process could not"
                " store the outcome; Redis lost the outcome in a restart or failover; or the job was released by a"
                " Kafka client, or by a process that allows more attempts."
            )
        super().__init__(message)


@dataclasses.dataclass(frozen=True, slots=True)
class Callee:
    """A job function with all that `JobProcessor` needs to call it, to encode its result, and to count its attempts."""

    name: str
    handler: Handler
    options: ResolvedOptions
    retry: Retry
    signature: Signature | None
    encode_result: Callable[[Any], bytes]
    can_stop: CanStop
    stats: Attempts
    answers: Answers
    has_inbox: bool
    inbox_watch: InboxWatch | None


class JobProcessor:
    """Processes the jobs of one queue."""

    def __init__(
        self,
        queue: QueueOptions,
        worker: Worker,
        sender: Sender,
        store: QueueStore,
        chain: Chain,
        processes: OwnProcesses,
        reporter: Reporter,
        outages: JobOutages,
        failures: Failures,
        shown_names: Mapping[str, str],
        inbox_watches: Mapping[JobInbox | None, InboxWatch],
    ) -> None:
        self._failures = failures
        self._shown_names = shown_names
        self._queue = queue
        self._sender = sender
        self._store = store
        self._chain = chain
        self._counts = chain.counts
        self._tracebacks = chain.tracebacks
        self._reporter = reporter
        self._outages = outages
        self._now_s = sender.clock.now_s
        self._callees = dict[str, Callee]()
        for name, target in worker.targets.items():
            in_child = processes.functions.get((queue.name, name))
            function, signature = target.build_call()
            handler = chain.create_handler(function, target.options.timeout_s, Job, signature, in_child)
            handler.may_run_again = outages.excuses_refusals(target.retry)
            handler.timeout_fix = None if target.own_process else JOB_FIX
            self._set_soft_limit_for_tests(handler, target.options)
            encode: Callable[[Any], bytes]
            if in_child or target.inbox is not None:
                encode = bytes  # the child or the transaction has encoded the result
            else:
                encode = functools.partial(encode_result, result_type=find_result_type(target.function))
            self._callees[name] = Callee(
                name=name,
                handler=handler,
                options=target.options,
                retry=target.retry,
                signature=target.signature,
                encode_result=encode,
                can_stop=(lambda _: True) if target.own_process else handler.can_stop,
                stats=reporter.stats_by_function[name],
                answers=target.answers,
                has_inbox=target.inbox is not None,
                inbox_watch=inbox_watches.get(target.inbox),
            )
        self._callees_by_prefix = {
            callee.signature.value_prefix: callee for callee in self._callees.values() if callee.signature
        }
        self._single_callee = self._callees.get(ONLY)  # None in a queue with functions
        self._unknown_since_ms = dict[str, int]()  # for each reason why a call was unknown, when it first occurred
        self._unknown_job_count = 0
        self._old_jobs_log = RateLimitedLog(log)
        self._reminders = Reminders(log)
        self.sets = SetKeeper(queue, sender, store, failures.troubles)
        callbacks: dict[str | None, OnFailure | None] = {None: queue.on_failure}
        callbacks.update((name, target.on_failure) for name, target in worker.targets.items())
        self.failure_callbacks = FailureCallbacks(
            callbacks,
            chain,
            sender,
            find_function=self.find_function,
            decode=lambda record: self.decode(record)[1],
            sets=self.sets,
        )
        self.endings = JobEndings(
            queue,
            sender,
            store,
            chain=chain,
            reporter=reporter,
            outages=outages,
            sets=self.sets,
            failures=failures,
            failure_callbacks=self.failure_callbacks,
            committed_jobs=CommittedJobs(worker.targets, self.find_function),
        )
        self._last_unknown_job_ms = 0
        self.running_attempts = RunningAttempts()
        """The attempts at jobs with `result=` that run now."""

    @property
    def unknown_job_count(self) -> int:
        """How many times this process has lately put a job back because it lacks the function, or the arguments differ.

        Such jobs wait for another version of the app. The fetcher allows that many more jobs in flight, so that they do
        not block the others. Reading this property resets the count to 0 if no job was put back for twice
        `UNKNOWN_DELAY_MS_MAX`.
        """
        if self._unknown_job_count:
            quiet_ms = self._sender.clock.now_ms() - self._last_unknown_job_ms
            if quiet_ms > 2 * UNKNOWN_DELAY_MS_MAX:
                self._unknown_job_count = 0
        return self._unknown_job_count

    def find_function(self, record: ConsumerRecord) -> str | None:
        """Return the name of the function that a job calls, or None if this process does not have it."""
        if self._single_callee is not None:
            return ONLY
        if not isinstance(record.value, bytes):
            return None
        callee = self._callees_by_prefix.get(record.value[: record.value.find(b",")])
        with contextlib.suppress(ValueError):
            callee = callee or self._callees.get(parse_function_name(record.value))
        return None if callee is None else callee.name

    def has_expired(self, job: LockedJob) -> bool:
        """Return whether a job has had no attempt, and its time to start is over."""
        record = job.record
        expiry_ms = read_expiry_ms(record.headers, record.timestamp_ms)
        return expiry_ms != math.inf and job.attempt == 1 and self._sender.clock.now_ms() > expiry_ms

    async def expire(self, job: LockedJob, attempt: Attempt | None = None) -> None:
        """Finish a job that has expired, without calling its function. Pass an `attempt` that has begun.

        Raises KafkaError.
        """
        await job.confirm_lock()  # another process may have started it in time
        if attempt is None and wants_result(job.record):
            attempt = self.create_attempt(job)
        function = self.find_function(job.record)
        await self.endings.expire(job.record, attempt, UNKNOWN_FUNCTION if function is None else function)
        job.finish()

    async def process(self, job: LockedJob, span: Any, start_by_s: float = math.inf) -> GiveBack | None:
        """Decode a job, call its function, and finish the job: as succeeded, for a retry, or as a dead letter.

        If the job should go back without losing an attempt, as in an outage, return that instead of finishing it.

        This does not wait for the job's acknowledgement, which is sent in the background. `span` is the tracing span of
        the attempt, or None. Raises KafkaError if the dead letter or the state cannot be stored, and TemplateError if
        no child process can be started for `own_process=True`.

        After `start_by_s`, the job's permit may be another's. The job then goes back instead, and loses no attempt.
        """
        # This runs for each job, so the usual path stays in one function.
        record = job.record
        header_names = dict(record.headers) if record.headers else ()
        attempt = None  # only a job with `result=` stores the state of its attempts
        if RESULT_HEADER in header_names:
            attempt = self.create_attempt(job)
        try:
            callee, value = self.decode(record)
        except Exception as error:
            error.__traceback__ = None  # it contains none of the user's code
            return await self._handle_undecodable(job, attempt, error)
        handler = self._apply_time_limits(callee, record) if TIME_LIMITS_HEADER in header_names else callee.handler
        handler.check_threads()
        is_in_set = attempt is not None and SET_HEADER in header_names
        if is_in_set and (delay_ms := await self.sets.find_final_delay_ms(record)):
            return GiveBack(delay_ms, ends_turn=True)
        if is_in_set and not await self._admit_member(job, attempt, callee.retry):
            return None
        if attempt is not None and job.attempt > 1 and await self._is_stored_as_expired(record):
            await self.endings.end(record, "expired")
            job.finish()
            return None
        if attempt is not None and not await attempt.begin(min(job.attempt, callee.retry.attempts)):
            await self.endings.end(job.record, "cancelled")
            job.finish()
            return None
        if job.attempt > callee.retry.attempts:
            # The last allowed attempt has no stored outcome, for example because its process died.
            await self._handle_unfinished(job, attempt, callee.retry)
            return None
        if attempt is not None:
            self._warn_if_cancel_expired(record)
        if job.is_overdue():
            await job.confirm_lock()
        if EXPIRES_HEADER in header_names and self.has_expired(job):  # the calls so far may have waited for Redis
            await self.expire(job, attempt)
            return None
        context = None
        if handler.needs_context:
            context = Job(record, job.attempt, callee.name, is_last_attempt=job.attempt >= callee.retry.attempts)
            context.followed = attempt
            if is_in_set:
                context.set = find_set_of_job(self._sender, record)
            context._expects_outage = functools.partial(self._outages.expects_outage, job, callee.name, callee.retry)
        began_s = self._now_s()
        if began_s >= start_by_s:
            if attempt is not None:
                await attempt.store_returned()
            return GiveBack()
        call = self._outages.watch.begin_call(callee.name)
        earlier_skip_count = self._counts.inbox_skipped
        try:
            if attempt is None:
                result = await handler.run(value, context)
            else:
                result = await attempt.run(handler.run(value, context), self.running_attempts, can_stop=callee.can_stop)
        except asyncio.CancelledError:
            # If the lock is lost, another process may run the job by now, and the stored state is that process's.
            if attempt is not None and job.is_locked:
                await attempt.store_returned()
            self._keep_from_expiring(job, callee.retry)
            raise
        except TemplateError:
            raise  # it is no failure of the job
        except Exception as error:
            if callee.signature is not None:
                callee.signature.add_advice(error)
            record_error(span, error)
            return await self._handle_error(job, attempt, callee, call, error, self._now_s() - began_s)
        if result is not SKIPPED:
            callee.stats.add(self._now_s() - began_s)
            self._failures.success_counts[self._shown_names[callee.name]] += 1
            if callee.inbox_watch is not None:
                callee.inbox_watch.note_commit(record)
        if self._outages.paces:
            is_skipped = self._counts.inbox_skipped != earlier_skip_count  # that does not show that an outage is over
            self._outages.note_answer(job, callee.name, success=None if is_skipped else call)
        if job.attempt > 1:
            self._reporter.note_error(job, NO_ERROR)  # delete the error of the previous attempt
            self._failures.forget(self._shown_names[callee.name], job.name)
        if result is SKIPPED:
            await self.endings.end_committed(record, attempt)
        elif attempt is not None:
            encoded_result = callee.encode_result(result)
            if unstored_reason := find_unstored_reason(encoded_result):
                self._warn_of_unstored_result(callee, record, unstored_reason)
            await self.endings.end(record, "succeeded", attempt, encoded_result)
        else:
            self._counts.handled += 1  # all that `end` would do for a job without `result=`
        job.finish()
        return None

    async def _handle_error(
        self, job: LockedJob, attempt: Attempt | None, callee: Callee, call: Call, error: Exception, duration_s: float
    ) -> GiveBack | None:
        """Handle the error of a function. Return how its job waits for the end of an outage, or None if it does not."""
        if give_back := await self._excuse_for_outage(job, attempt, callee, call, error):
            self._chain.note_failure(job.record, error)
            return give_back
        callee.stats.add(duration_s, failed=True)
        await self._handle_failure(job, attempt, callee.retry, error, duration_s)
        return None

    def note_unstored_letter(self, line: Line, error: Exception) -> None:
        """Log and list that a dead letter cannot be stored. Its job returns when its lock has ended."""
        note_failed_call(
            self._failures.troubles,
            self._queue.name,
            line,
            cause="dead letters cannot be stored",
            error=error,
            remind_s=0.0,
            repeated_within_s=SLOW_REPEAT_S,
        )

    async def _admit_member(self, job: LockedJob, attempt: Attempt | None, retry: Retry) -> bool:
        """Return whether a job of a set may run. If it has ended before, or its set is cancelled, finish it instead."""
        if job.attempt > 1:  # a process may have died after storing its result, and before its report to the set
            await self.sets.report_end(job.record)
        status = await self.sets.check_start(job.record)
        if status == "unfinished":
            return True
        if status == "failed":  # its process may have died before `on_failure` had returned
            await self.failure_callbacks.call_and_finish(job, retry.attempts, UnfinishedJob(max(1, job.attempt - 1)))
            return False
        if status == "cancelled":
            await self.endings.end(job.record, "cancelled", attempt)
        job.finish()
        return False

    async def _is_stored_as_expired(self, record: ConsumerRecord) -> bool:
        """Return whether a process has dropped a job with `result=`, but has died before acknowledging it."""
        if read_expiry_ms(record.headers, record.timestamp_ms) == math.inf:
            return False
        state = await call_with_retries(functools.partial(self._store.read, to_state_id(read_job_id(record))))
        return state is not None and state.value == EXPIRED_RESULT

    def _keep_from_expiring(self, job: LockedJob, retry: Retry) -> None:
        """Count the interrupted first run of a job with `expires=` as an attempt, so that it is not dropped half done.

        Only the number of its attempt shows the next process that it has started.
        """
        record = job.record
        if job.attempt > 1 or read_expiry_ms(record.headers, record.timestamp_ms) == math.inf:
            return
        keeps_only_attempt = retry.attempts == 1 and not self.has_expired(job)
        if not keeps_only_attempt:
            job.finish("release")

    async def _excuse_for_outage(
        self, job: LockedJob, attempt: Attempt | None, callee: Callee, call: Call, error: Exception
    ) -> GiveBack | None:
        """Return how a job that has failed waits for the end of an outage, or None if it has used an attempt."""
        delay_s = await self._outages.excuse(
            job, callee.name, call, error, callee.retry, uses_database=callee.has_inbox
        )
        if delay_s is None:
            return None
        is_cancelled = attempt is not None and await attempt.store_returned()
        if is_cancelled:
            return None
        delay_ms = self._outages.add_resting(job, callee.name, delay_s)
        # Without a probe, only the next job of its key may be able to show that this one is at fault.
        return GiveBack(delay_ms, ends_turn=not self._outages.is_away(callee.name))

    def create_attempt(self, job: LockedJob) -> Attempt:
        """Return the object that stores the state of a job with `result=`, for as long as this process has its lock."""
        return Attempt(
            self._store,
            self._queue,
            job.record,
            job.partition.member_id,
            job.attempt,
            is_overdue=job.is_overdue,
        )

    def _warn_of_unstored_result(self, callee: Callee, record: ConsumerRecord, reason: str) -> None:
        """Log that a function has returned a value that cannot be stored. Each function has its own rate limit."""
        self._reminders.add(
            ("unstored result", callee.name),
            logging.WARNING,
            "Queue %s: result() raises JobError for job %.100s of %s. %.2000s",
            self._queue.name,
            read_job_id(record),
            callee.name or "its worker",
            reason,
        )

    def _apply_time_limits(self, callee: Callee, record: ConsumerRecord) -> Handler:
        """Return the handler for a job that was sent with time limits. Log a warning if its soft one needs a child."""
        level = read_time_limits(record.headers)
        options = callee.options.override(level)
        if level.get("soft_timeout_s") and not options.own_process:
            self._reminders.warn(
                "Queue %s: soft_timeout_s of a job has no effect, because %s has no child process. Fix: send it with"
                " timeout_s, or declare a synchronous function with own_process=True.",
                self._queue.name,
                callee.name or "its worker",
            )
        handler = callee.handler.copy_with_timeout(options.timeout_s)
        self._set_soft_limit_for_tests(handler, options)
        return handler

    def _set_soft_limit_for_tests(self, handler: Handler, options: ResolvedOptions) -> None:
        """Set the soft limit of the thread that replaces a child in `app.test()`. A real child sets its own."""
        handler.soft_limit = None
        if seconds := options.usable_soft_timeout_s:
            loop = asyncio.get_running_loop()
            handler.soft_limit = functools.partial(limit_test_thread, seconds, self._sender.clock, loop)

    def decode(self, record: ConsumerRecord) -> tuple[Callee, Any]:
        """Return the function of a job, and its value or its arguments.

        Raises UnknownCall if this process lacks the function or the arguments do not fit. Other errors mean that the
        record cannot be decoded.
        """
        if record.value.__class__ is BrokenBatchError:
            raise record.value
        if self._single_callee is not None:
            return self._single_callee, self._queue.topic.decode(record).value
        value = record.value or b""
        # This SDK writes `{"function":"resize",…`, so the bytes before the first comma identify the function. Only
        # if they match no function is the JSON parsed.
        prefix = value[: value.find(b",")]
        callee = self._callees_by_prefix.get(prefix) or self._callees.get(parse_function_name(value))
        if callee is None or callee.signature is None:
            raise UnknownCall(
                f"Queue {self._queue.name} has no function {parse_function_name(value)[:100]!r} in this process."
            )
        return callee, callee.signature.decode(value)

    async def _handle_undecodable(self, job: LockedJob, attempt: Attempt | None, error: Exception) -> GiveBack | None:
        """Handle a job that cannot be decoded: put it back for another version of the app, or count a failed attempt.

        The job is put back if this process lacks its function or the arguments do not fit (`UnknownCall`). During a
        deployment, other processes run a newer or older version, which may be able to call it.
        """
        if (
            isinstance(error, UnknownCall)
            and not self._store.has_only_kafka_apis
            and self._may_be_known_soon(job, str(error))
        ):
            return self._postpone_unknown_job(job, str(error))
        if attempt is not None and not await attempt.begin(job.attempt):
            await self.endings.end(job.record, "cancelled")
            job.finish()
            return None
        # Add the failure to the statistics of the job's function, if the value names one that this process has.
        with contextlib.suppress(ValueError, KeyError, TypeError):
            callee = self._single_callee or self._callees[parse_function_name(job.record.value)]
            callee.stats.add(duration_s=0.0, failed=True)
        retry = self._queue.retry
        if retry.attempts > USUAL_ATTEMPTS_MAX:  # further attempts would not make the job readable
            retry = dataclasses.replace(retry, attempts=USUAL_ATTEMPTS_MAX)
        await self._handle_failure(job, attempt, retry, error)
        return None

    def _warn_if_cancel_expired(self, record: ConsumerRecord) -> None:
        """Log a warning if a job is so old that Redis may have forgotten its cancellation.

        That matters only for a job that `cancel` could not take out of the queue, but that is unknown by then.
        """
        if self._sender.clock.now_ms() - record.timestamp_ms < UNFINISHED_MS:
            return
        message = "Queue %s: job %.100s starts more than 30 days after its time. A cancellation may have expired."
        self._old_jobs_log.add("old job", logging.WARNING, message, self._queue.name, read_job_id(record))

    def _postpone_unknown_job(self, job: LockedJob, reason: str) -> GiveBack:
        """Count a job that this process cannot call, and return with which delay it goes back.

        The delay grows by a second for each thousand such jobs, so that very many of them leave time for the others.
        """
        self._unknown_job_count += 1
        self._last_unknown_job_ms = self._sender.clock.now_ms()
        self._reporter.note_error(job, reason)
        is_function_missing = self.find_function(job.record) is None  # the other functions must not wait for it
        return GiveBack(self._choose_unknown_delay_ms(), ends_turn=is_function_missing)

    def _choose_unknown_delay_ms(self) -> int:
        # Round down to whole seconds, because neighbouring jobs with the same delay are stored together.
        extra_delay_ms = self._unknown_job_count // 1000 * 1000
        return min(UNKNOWN_DELAY_MS + extra_delay_ms, UNKNOWN_DELAY_MS_MAX)

    def _may_be_known_soon(self, job: LockedJob, reason: str) -> bool:
        """Return whether a job that this process cannot call should wait for another version of the app.

        `reason` is the error message that says why it cannot be called.

        The job should wait if it was sent less than `DEPLOY_MS` ago, or if this process first saw the reason less than
        `DEPLOY_MS` ago. The second rule is for old jobs, such as delayed ones, that become due during a deployment.
        """
        now_ms = self._sender.clock.now_ms()
        if reason not in self._unknown_since_ms and len(self._unknown_since_ms) < UNKNOWN_REASONS_MAX:
            self._unknown_since_ms[reason] = now_ms
        if reason in self._unknown_since_ms:
            message = "%s: %s Such jobs wait an hour for another version of the app."
            self._failures.troubles.note(
                TroubleKey(self._failures.owner, "unknown call", reason),
                "stopped",
                Line(log, logging.WARNING, message, job.name, reason),
                reason=reason,
                remedy="Run a version of the app that can call these jobs. They wait for it for an hour.",
                remind_s=math.inf,
                ends_in_s=self._choose_unknown_delay_ms() / 1000 + LATE_ATTEMPT_S,
            )
        job_age_ms = abs(now_ms - job.record.timestamp_ms)
        reason_age_ms = now_ms - self._unknown_since_ms.get(reason, 0)  # a reason that was not noted counts as old
        return job_age_ms < DEPLOY_MS or reason_age_ms < DEPLOY_MS

    async def _handle_unfinished(self, job: LockedJob, attempt: Attempt | None, retry: Retry) -> None:
        """Make a dead letter of a job that has no attempt left. If it was cancelled or has committed, only end it."""
        error = UnfinishedJob(job.attempt - 1)
        if await self.endings.bury_unfinished(job.record, attempt, job.attempt - 1, error):
            await self.failure_callbacks.call_and_finish(job, retry.attempts, error)
        else:
            job.finish()

    async def _handle_failure(
        self, job: LockedJob, attempt: Attempt | None, retry: Retry, error: Exception, duration_s: float = 0.0
    ) -> None:
        """Release a failed job for its next attempt, or make it a dead letter. If it was cancelled, only finish it."""
        attempt_number = job.attempt
        record = job.record
        function = self._shown_names.get(self.find_function(record) or ONLY, UNKNOWN_FUNCTION)
        delay_ms = choose_retry_delay_ms(retry, attempt_number, error)
        if delay_ms is None and isinstance(error, TryAgain):
            error._note_last_attempt()
        # Operators see the error while the job waits for a retry. Without a retry, its earlier error is deleted.
        reported_error = NO_ERROR if delay_ms is None else format_error(error) + format_error_location(error)
        self._reporter.note_error(job, reported_error)
        if delay_ms is None and await self.endings.end_if_committed(record, attempt, error):
            self._failures.forget(function, job.name)
            job.finish()
            return
        if attempt is not None:
            is_cancelled = await attempt.store_failure(format_error(error), delay_ms)
            if is_cancelled:
                log.info("%s was cancelled while it ran.", job.name)
                await self.endings.end(record, "cancelled", attempt)
                job.finish()
                return
        self._failures.note(
            function, job.name, error, attempt=attempt_number, delay_s=None if delay_ms is None else delay_ms / 1000
        )
        if delay_ms is None:
            await self.endings.bury(record, attempt, attempt_number, error, retry)
            await self.failure_callbacks.call_and_finish(job, retry.attempts, error)
            return
        self._chain.note_failure(record, error, is_planned=not is_failure(error))
        job.finish("release", delay_ms)
        self._counts.retried += 1
        ErrorLog(log, error).info(
            "%s: attempt %d%s failed, the next one is in %g s: %s%s",
            job.name,
            attempt_number,
            "" if retry.attempts == UNLIMITED_ATTEMPTS else f" of {retry.attempts}",
            delay_ms / 1000,
            format_error(error),
            format_error_location(error),
            exc_info=None if isinstance(error, TryAgain) else self._tracebacks.return_if_new(error),
        )
        line = None
        if retry.attempts == UNLIMITED_ATTEMPTS and attempt_number == REPORTED_ATTEMPT and is_failure(error):
            message = "%s has failed %d times, and is tried until it succeeds: %s"
            exc_info = self._tracebacks.share(error, job.name)
            arguments = (job.name, attempt_number, format_reason(error))
            line = Line(ErrorLog(log, error), logging.ERROR, message, *arguments, exc_info=exc_info)
        self._failures.note_retry(function, job.name, error, retry, attempt_number, line=line, duration_s=duration_s)


def choose_retry_delay_ms(retry: Retry, attempt_number: int, error: Exception) -> int | None:
    """Return the delay before the next attempt of a job that has failed with `error`, or None if it gets none."""
    if isinstance(error, TryAgain) and attempt_number < retry.attempts:
        return error.delay_ms
    if retry.again(attempt_number, error) and not isinstance(error, BrokenBatchError):
        return round(min(retry.pause_s(attempt_number) * 1000, JOB_WAIT_MS_MAX))
    return None
