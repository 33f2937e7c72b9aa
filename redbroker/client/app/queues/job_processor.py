"""Handles one job: calls the worker's function, and decides what happens if it fails.

    returns ──► its result is stored, if the sender wants it ──► accepted
    raises  ──► attempts left: released, and locked again after the pause of `Retry`
             └── none, or it cannot be decoded: stored in the dead-letter topic, then accepted

The job remains locked until one of these is done. So if this process dies, another one continues.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from redbroker.client.app.copies import ByteSender, send_to_dlq
from redbroker.client.app.error_text import LoggedTracebacks, cause_of, line_of
from redbroker.client.app.handlers import Handler
from redbroker.client.app.log_fields import LogFields, of_job
from redbroker.client.app.processor import Counts
from redbroker.client.app.queues.job import Job, TryAgain, id_of, wants_result
from redbroker.client.app.queues.job_results import encode_error, encode_result, result_type
from redbroker.client.app.queues.repeated import repeated
from redbroker.client.app.retries import origin_of
from redbroker.client.errors import BrokenBatchError
from redbroker.client.tracing import opentelemetry, processing, record_error
from redbroker.types import record_name

if TYPE_CHECKING:
    from redbroker.client.app.queues.locked_partition import LockedJob
    from redbroker.client.app.queues.options import QueueOptions
    from redbroker.client.app.queues.worker import Worker
    from redbroker.client.clock import Clock
    from redbroker.client.types import ConsumerRecord
    from redbroker.engine.shares.results import Results

__all__ = ["JobProcessor"]

log = logging.getLogger(__name__)


class JobProcessor:
    """Processes the jobs of one queue. `is_cancelled` returns whether the app cancelled the current task."""

    def __init__(
        self, queue: QueueOptions, worker: Worker, clock: Clock, sender: ByteSender, results: Results,
        is_cancelled: Callable[[], bool],
    ) -> None:  # fmt: skip
        self._queue, self._sender, self._results = queue, sender, results
        self._result_type = result_type(worker.function)
        self._handler = Handler(worker.function, worker.timeout_s, clock, is_cancelled, Job)
        self._needs_job = self._handler.needs_context
        self._tracebacks = LoggedTracebacks()
        self._traces = opentelemetry() is not None
        self.counts = Counts()
        self.failures: list[tuple[ConsumerRecord, Exception]] | None = None
        """Failed jobs with their exceptions, if a test sets a list."""

    def close(self) -> None:
        """End the threads of a function that is not async."""
        self._handler.close()

    async def process(self, job: LockedJob) -> None:
        """Return when the job is acknowledged, or when that is on its way."""
        with LogFields(of_job, job.record, self._queue.name, job.attempt):
            if self._traces:
                with processing(job.record, self._queue.name) as span:
                    await self._process(job, span)
            else:
                await self._process(job, None)

    async def _process(self, job: LockedJob, span: Any) -> None:
        record = job.record
        try:
            if record.value.__class__ is BrokenBatchError:
                raise record.value
            value = self._queue.topic.decode(record).value
        except Exception as error:
            error.__traceback__ = None  # it contains none of the user's code
            await self._failed(job, error)  # during a deployment, other processes may already know the type
            return
        self._handler.check_threads()
        try:
            result = await self._handler.run(value, Job(record, job.attempt) if self._needs_job else None)
        except Exception as error:
            if span is not None:
                record_error(span, error)
            await self._failed(job, error)
            return
        if record.headers and wants_result(record):
            await self._store_result(record, encode_result(result, self._result_type))
        self.counts.handled += 1
        job.finish()

    async def _failed(self, job: LockedJob, error: Exception) -> None:
        """Release a failed job for its next attempt, or make it a dead letter."""
        retry, attempt, record = self._queue.retry, job.attempt, job.record
        if isinstance(error, TryAgain) and attempt < retry.attempts:
            pause_ms = error.delay_ms
        elif retry.again(attempt, error) and not isinstance(error, BrokenBatchError):
            pause_ms = round(retry.pause_s(attempt) * 1000)
        else:
            await self.bury(record, attempt, error)
            job.finish()
            return
        if self.failures is not None:
            self.failures.append((record, error))
        job.finish("release", pause_ms)
        self.counts.retried += 1
        log.info(
            "%s: attempt %d of %d failed, the next one is in %g s: %s%s", job.name, attempt, retry.attempts,
            pause_ms / 1000, cause_of(error), line_of(error),
            exc_info=None if isinstance(error, TryAgain) else self._tracebacks.new(error),
        )  # fmt: skip

    async def bury(self, record: ConsumerRecord, attempts: int, error: Exception) -> None:
        """Store a job in the dead-letter topic, after its last attempt. Without one, log it.

        A batch that cannot be decoded becomes one letter, with the offset of its first job.
        """
        if isinstance(record.value, BrokenBatchError):
            if record.offset != record.value.first:
                return
            record, error = record._replace(value=record.value.batch), record.value
        if self.failures is not None:
            self.failures.append((record, error))
        before = origin_of(record)._replace(attempts=attempts - 1)
        if self._queue.dlq is not None:
            await send_to_dlq(self._sender, self._queue.dlq, record, error, self._queue.name, before, self._tracebacks)
        else:
            log.error(
                "%s failed for the last time. To keep such jobs, set dlq=True. The error: %s%s",
                record_name(before.topic, before.partition, before.offset), cause_of(error), line_of(error),
                exc_info=self._tracebacks.new(error),
            )  # fmt: skip
        if wants_result(record):
            await self._store_result(record, encode_error(error))
        self.counts.dead += 1

    async def _store_result(self, record: ConsumerRecord, result: bytes) -> None:
        """Store what the sender receives. While Redis is unreachable, this is repeated until the job is cancelled."""
        await repeated(lambda: self._results.store(id_of(record), result))
