"""Handles one job: calls the worker's function, and decides what happens if it fails.

    returns ──► its result is stored, if the sender wants it ──► accepted
    raises  ──► attempts left: released, and locked again after the pause of `Retry`
             └── none, or it cannot be decoded: stored in the dead-letter topic, then accepted
    is cancelled ──► accepted
    calls what this process does not know ──► returned, for a process with another version of the app

The job remains locked until one of these is done. So if this process dies, another one continues.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.app.calls.handler import Handler
from redbroker.app.calls.processes.template import TemplateError
from redbroker.app.jobs.attempt import Attempt, CanStop
from redbroker.app.jobs.job import Job, TryAgain
from redbroker.app.jobs.job_results import encode_error, encode_result, result_type
from redbroker.app.jobs.signature import Signature, UnknownCall
from redbroker.app.jobs.worker import ONLY
from redbroker.app.retries import Retry, origin_of
from redbroker.app.sending.copies import send_to_dlq
from redbroker.base.earlier_names import logger_name
from redbroker.base.error_text import cause_of, line_of
from redbroker.base.types import record_name
from redbroker.client.errors import BrokenBatchError
from redbroker.client.tracing import record_error
from redbroker.jobs.records import function_of, wants_result

if TYPE_CHECKING:
    from redbroker.app.calls.chain import Chain
    from redbroker.app.jobs.locked_partition import LockedJob
    from redbroker.app.jobs.options import QueueOptions
    from redbroker.app.jobs.own_process import OwnProcesses
    from redbroker.app.jobs.reporter import Attempts, Reporter
    from redbroker.app.jobs.worker import Worker
    from redbroker.app.sending.sender import Sender
    from redbroker.client.types import ConsumerRecord
    from redbroker.jobs.store import QueueStore


log = logging.getLogger(logger_name(__name__))

DEPLOY_MS = 3_600_000
"""For so long, a job waits for a process that knows its function and arguments. Then it fails."""
UNKNOWN_PAUSE_MS = 5_000
UNKNOWN_PAUSE_MS_MAX = 60_000
"""Then it is offered again. Each returned job adds a millisecond, so that very many leave time for the others."""
UNKNOWN_REASONS_MAX = 100


class UnfinishedJob(Exception):
    """No process that began this job has finished it, or the job was rejected."""

    def __init__(self, attempts: int, rejected: bool = False) -> None:
        super().__init__(
            "A worker that uses a Kafka client has rejected this job."
            if rejected
            else f"{attempts} attempts ended without a result. For longer than the lock, the processes of the workers"
            " were dead or blocked, or could not reach Redis."
        )


class Callee(NamedTuple):
    """A `Target` that is ready for calls."""

    name: str
    handler: Handler
    retry: Retry
    signature: Signature | None
    encode: Callable[[Any], bytes]  # what the handler returns
    can_stop: CanStop
    ended: Attempts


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
    ) -> None:
        self._queue = queue
        self._sender = sender
        self._store = store
        self._chain = chain
        self._counts = chain.counts
        self._tracebacks = chain.tracebacks
        self._reporter = reporter
        self._now_s = sender.clock.now_s
        self._callees = dict[str, Callee]()
        for name, each in worker.targets.items():
            in_child = processes.functions.get((queue.name, name))
            handler = chain.handler(each.function, each.timeout_s, Job, each.signature, in_child)
            encode = bytes if in_child else functools.partial(encode_result, kind=result_type(each.function))
            can_stop = (lambda _: True) if each.own_process else handler.can_stop
            ended = reporter.attempts[name]
            self._callees[name] = Callee(name, handler, each.retry, each.signature, encode, can_stop, ended)
        self._by_head = {each.signature.head: each for each in self._callees.values() if each.signature}
        self._only = self._callees.get(ONLY)
        self._unknown = dict[str, int]()  # why calls were unknown, and when that was first so
        self._returned = 0
        self._returned_ms = 0
        self.attempts = set[Attempt]()
        """Those at jobs with `result=` that run now."""

    @property
    def unknown_jobs(self) -> int:
        """How many jobs this process has lately left to another version of the app."""
        if self._returned and self._sender.clock.now_ms() - self._returned_ms > 2 * UNKNOWN_PAUSE_MS_MAX:
            self._returned = 0
        return self._returned

    async def process(self, job: LockedJob, span: Any) -> None:
        """Return when the job is acknowledged, or when that is on its way. `Chain.attempt` calls this."""
        record = job.record
        attempt = Attempt(self._store, self._queue, record) if record.headers and wants_result(record) else None
        try:
            callee, value = self._decode(record)
        except Exception as error:
            error.__traceback__ = None  # it contains none of the user's code
            await self._undecodable(job, attempt, error)
            return
        handler = callee.handler
        handler.check_threads()
        if attempt is not None and not await attempt.begin(min(job.attempt, callee.retry.attempts)):
            job.finish()
            return
        if job.attempt > callee.retry.attempts:
            await self.bury(record, job.attempt - 1, UnfinishedJob(job.attempt - 1))
            job.finish()
            return
        context = None
        if handler.needs_context:
            context = Job(record, job.attempt, callee.name)
            context.followed = attempt
        began_s = self._now_s()
        try:
            if attempt is None:
                await handler.run(value, context)
            else:
                result = await attempt.run(handler.run(value, context), self.attempts, can_stop=callee.can_stop)
        except asyncio.CancelledError:
            if attempt is not None and job.is_locked:  # otherwise it may run in another process
                await attempt.returned()
            raise
        except TemplateError:
            job.finish("return")
            raise
        except Exception as error:
            callee.ended.add(self._now_s() - began_s, failed=True)
            record_error(span, error)
            await self._failed(job, attempt, callee.retry, error)
            return
        callee.ended.add(self._now_s() - began_s)
        if job.attempt > 1:
            self._reporter.note_error(job, "")
        if attempt is not None:
            await attempt.end(callee.encode(result))
        self._counts.handled += 1
        job.finish()

    def _decode(self, record: ConsumerRecord) -> tuple[Callee, Any]:
        """The function of a job, and its value or arguments."""
        if record.value.__class__ is BrokenBatchError:
            raise record.value
        if self._only is not None:
            return self._only, self._queue.topic.decode(record).value
        value = record.value or b""
        callee = self._by_head.get(value[: value.find(b",")]) or self._callees.get(function_of(value))
        if callee is None or callee.signature is None:
            raise UnknownCall(f"Queue {self._queue.name} has no function {function_of(value)[:100]!r} in this process.")
        return callee, callee.signature.decode(value)

    async def _undecodable(self, job: LockedJob, attempt: Attempt | None, error: Exception) -> None:
        """During a deployment, other processes may already know the type or the function, or may still know it."""
        if isinstance(error, UnknownCall) and not self._store.is_plain and self._may_be_known_soon(job, str(error)):
            self._returned, self._returned_ms = self._returned + 1, self._sender.clock.now_ms()
            seconds = self._returned // 1000  # neighbours with the same pause are stored together
            self._reporter.note_error(job, str(error))
            job.finish("return", min(UNKNOWN_PAUSE_MS + 1000 * seconds, UNKNOWN_PAUSE_MS_MAX))
        elif attempt is not None and not await attempt.begin(job.attempt):
            job.finish()
        else:
            with contextlib.suppress(ValueError, KeyError, TypeError):  # without its function, only the queue counts it
                (self._only or self._callees[function_of(job.record.value)]).ended.add(0.0, failed=True)
            await self._failed(job, attempt, self._queue.retry, error)

    def _may_be_known_soon(self, job: LockedJob, reason: str) -> bool:
        """Whether the job is new, or this reason is: an old job can be due during a deployment, too."""
        now_ms = self._sender.clock.now_ms()
        if reason not in self._unknown and len(self._unknown) < UNKNOWN_REASONS_MAX:
            self._unknown[reason] = now_ms
            log.warning("%s: %s Such jobs wait an hour for another version of the app.", job.name, reason)
        return min(abs(now_ms - job.record.timestamp_ms), now_ms - self._unknown.get(reason, 0)) < DEPLOY_MS

    async def _failed(self, job: LockedJob, followed: Attempt | None, retry: Retry, error: Exception) -> None:
        """Release a failed job for its next attempt, or make it a dead letter."""
        attempt = job.attempt
        record = job.record
        pause_ms = None
        if isinstance(error, TryAgain) and attempt < retry.attempts:
            pause_ms = error.delay_ms
        elif retry.again(attempt, error) and not isinstance(error, BrokenBatchError):
            pause_ms = round(retry.pause_s(attempt) * 1000)
        self._reporter.note_error(job, "" if pause_ms is None else cause_of(error) + line_of(error))
        if followed is not None and not await followed.failed(cause_of(error), pause_ms):
            log.info("%s was cancelled while it ran.", job.name)
            await followed.end(None)
            job.finish()
            return
        if pause_ms is None:
            await self.bury(record, attempt, error)
            job.finish()
            return
        self._chain.failed(record, error)
        job.finish("release", pause_ms)
        self._counts.retried += 1
        log.info(
            "%s: attempt %d of %d failed, the next one is in %g s: %s%s",
            job.name,
            attempt,
            retry.attempts,
            pause_ms / 1000,
            cause_of(error),
            line_of(error),
            exc_info=None if isinstance(error, TryAgain) else self._tracebacks.new(error),
        )

    async def bury(self, record: ConsumerRecord, attempts: int, error: Exception) -> None:
        """Store a job in the dead-letter topic, after its last attempt. Without one, log it.

        A batch that cannot be decoded becomes one letter, with the offset of its first job.
        """
        if isinstance(record.value, BrokenBatchError):
            if record.offset != record.value.first:
                return
            record, error = record._replace(value=record.value.batch), record.value
        self._chain.failed(record, error)
        if (before := origin_of(record)).topic != record.topic:  # by headers that were passed on: no place to resend it
            before = origin_of(record._replace(headers=()))
        before = before._replace(attempts=attempts - 1)
        if self._queue.dlq is not None:
            await send_to_dlq(self._sender, self._queue.dlq, record, error, self._queue.name, before)
        else:
            log.error(
                "%s failed for the last time. To keep such jobs, set dlq=True. The error: %s%s",
                record_name(before.topic, before.partition, before.offset),
                cause_of(error),
                line_of(error),
                exc_info=error,
            )
        if wants_result(record):
            await Attempt(self._store, self._queue, record).end(encode_error(error))
        self._counts.dead += 1
