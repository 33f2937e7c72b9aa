"""Calls `on_failure` for a job that has failed for good.

    dead letter and result ─► on_failure ─► its set, if it has one ─► acknowledgement

So if the process dies during the call, another one gets the job, and calls the function again. The function itself may
be what ends the process. Therefore its last call comes after the acknowledgement.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from redbroker.app.calls.error_context import ErrorLog
from redbroker.app.calls.handler import START_PERMIT, Handler
from redbroker.app.calls.threads import HELD_BY_THREADS
from redbroker.app.retries import USUAL_ATTEMPTS_MAX
from redbroker.base.error_text import format_error, format_error_location
from redbroker.features.jobs.app.job import Job, OnFailure
from redbroker.features.jobs.app.sets.job_set import find_set_of_job
from redbroker.features.jobs.app.worker import EXTRA_DELIVERIES, ByPosition

if TYPE_CHECKING:
    from collections.abc import Mapping

    from redbroker.app.calls.chain import Chain
    from redbroker.app.sending.sender import Sender
    from redbroker.client.types import ConsumerRecord
    from redbroker.features.jobs.app.locked_partition import LockedJob
    from redbroker.features.jobs.app.sets.keeper import SetKeeper

log = logging.getLogger(__name__)

TIMEOUT_S = 60.0


class FailureCallbacks:
    """The `on_failure` functions of one queue.

    callbacks       by the name of the job function. That of None is for jobs whose function this process lacks
    find_function   returns the name of a job's function, or None
    decode          returns the arguments or the value of a job
    """

    def __init__(
        self,
        callbacks: Mapping[str | None, OnFailure | None],
        chain: Chain,
        sender: Sender,
        *,
        find_function: Callable[[ConsumerRecord], str | None],
        decode: Callable[[ConsumerRecord], Any],
        sets: SetKeeper,
    ) -> None:
        self._sets = sets
        self._chain = chain
        self._sender = sender
        self._find_function = find_function
        self._decode = decode
        self._handlers = {
            name: Handler(
                callback,
                TIMEOUT_S,
                sender.clock,
                kind=Job,
                signature=ByPosition(),
                threads=chain.threads,
                storage_url=chain.storage_url,
            )
            for name, callback in callbacks.items()
            if callback is not None
        }

    def has_callback(self, record: ConsumerRecord) -> bool:
        """Return whether a job has an `on_failure`."""
        return bool(self._handlers) and self._find_function(record) in self._handlers

    async def call_and_finish(self, job: LockedJob, attempts_max: int, error: Exception) -> None:
        """Call the `on_failure` of a job whose dead letter is stored, if it has one, and acknowledge the job."""
        if not self.has_callback(job.record):
            job.finish()
            return
        if is_last_call(job, attempts_max):
            job.finish()
            await job.partition.wait_for_acknowledgement(job.record.offset)
        try:
            await self.call(job.record, min(job.attempt, attempts_max), error)
        except asyncio.CancelledError:
            job.finish("release")  # the app stops. If the job were returned, its failed attempt would not count
            raise
        job.finish()

    async def call(self, record: ConsumerRecord, attempt: int, error: Exception) -> None:
        """Call the `on_failure` of a job that has one. If that raises or takes too long, only log it."""
        function = self._find_function(record)
        job = Job(record, attempt, function or "", is_last_attempt=True)
        job.set = find_set_of_job(self._sender, record)
        arguments = None
        with contextlib.suppress(Exception):  # that may be why the job has failed
            arguments = self._decode(record)
        # The call is no attempt: it needs no permit, and its thread must not keep one if it hangs.
        START_PERMIT.set(None)
        HELD_BY_THREADS.set(None)
        try:
            await self._handlers[function].run((arguments, error), job)
        except Exception as callback_error:
            self._chain.note_failure(record, callback_error)
            ErrorLog(log, callback_error).error(
                "%s: on_failure of job %.100s has failed, and is not called again: %s%s",
                record.topic,
                job.id,
                format_error(callback_error),
                format_error_location(callback_error),
                exc_info=self._chain.tracebacks.return_if_new(callback_error),
            )
        await self._sets.report_end(record)  # only now, so that the final job sees what the call has done


def is_last_call(job: LockedJob, attempts_max: int) -> bool:
    """Return whether a job's `on_failure` may have ended so many processes that it gets only one more call."""
    if job.follows_expired_lock:
        # An error that is not retried leaves attempts over, and without a limit they would never be used up.
        attempts_max = min(attempts_max, USUAL_ATTEMPTS_MAX)
    return job.attempt >= attempts_max + EXTRA_DELIVERIES
