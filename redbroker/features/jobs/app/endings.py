"""Ends a job for good: stores its dead letter and its result, notifies its set, and counts it.

Each job that ends in this process passes `JobEndings.end` before it is acknowledged, except one that succeeds and has
no `result=`. If the process dies in between, another one gets the job, and ends it again.
"""

import logging
from typing import TYPE_CHECKING, Literal

from redbroker.app.calls.error_context import ErrorLog
from redbroker.app.calls.failed_records import send_to_dlq
from redbroker.app.calls.failures import Failures
from redbroker.app.calls.outage_watch import format_reason
from redbroker.app.retries import Retry
from redbroker.base.error_text import format_error, format_error_location
from redbroker.base.folded_log import RateLimitedLog
from redbroker.base.troubles import EXPIRED, SKIPPED_S, TroubleKey
from redbroker.base.types import format_record_position
from redbroker.client.errors import BrokenBatchError
from redbroker.client.failure_headers import parse_origin
from redbroker.engine.shares.delayed import UNIQUE_KEY_BYTES_MAX
from redbroker.features.jobs.app.attempt import Attempt
from redbroker.features.jobs.app.job_results import encode_error
from redbroker.features.jobs.rules.expiry import EXPIRED_ERROR, EXPIRED_RESULT
from redbroker.features.jobs.rules.records import (
    DEAD_LETTER_MEMBER,
    is_unique,
    read_job_id,
    read_unique_key,
    wants_result,
)
from redbroker.features.jobs.rules.set_ids import has_set
from redbroker.features.jobs.storage.store import ResultDroppedError

if TYPE_CHECKING:
    from redbroker.app.calls.chain import Chain
    from redbroker.app.sending.sender import Sender
    from redbroker.client.types import ConsumerRecord
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.jobs.app.committed_jobs import CommittedJobs
    from redbroker.features.jobs.app.failure_callbacks import FailureCallbacks
    from redbroker.features.jobs.app.options import QueueOptions
    from redbroker.features.jobs.app.outages.job_outages import JobOutages
    from redbroker.features.jobs.app.reporter import Reporter
    from redbroker.features.jobs.app.sets.keeper import SetKeeper
    from redbroker.features.jobs.storage.store import QueueStore

log = logging.getLogger(__name__)

FinalState = Literal["succeeded", "failed", "expired", "cancelled", "committed before"]


class JobEndings:
    """Ends the jobs of one queue. The caller acknowledges each job afterwards. All methods raise KafkaError."""

    def __init__(
        self,
        queue: QueueOptions,
        sender: Sender,
        store: QueueStore,
        *,
        chain: Chain,
        reporter: Reporter,
        outages: JobOutages,
        sets: SetKeeper,
        failures: Failures,
        failure_callbacks: FailureCallbacks,
        committed_jobs: CommittedJobs,
    ) -> None:
        self._failures = failures
        self._queue = queue
        self._sender = sender
        self._store = store
        self._chain = chain
        self._counts = chain.counts
        self._tracebacks = chain.tracebacks
        self._reporter = reporter
        self._outages = outages
        self._sets = sets
        self._failure_callbacks = failure_callbacks
        self._committed_jobs = committed_jobs
        self._log = RateLimitedLog(log)

    async def end(
        self, record: ConsumerRecord, state: FinalState, attempt: Attempt | None = None, result: bytes | None = None
    ) -> None:
        """Count a job that has ended. With an `attempt`, first store its encoded `result`, or None if cancelled."""
        if attempt is not None:
            try:
                await attempt.store_result(result)
            except ResultDroppedError as reason:
                self._note_dropped_result(record, reason)
        callback_follows = state == "failed" and self._failure_callbacks.has_callback(record)
        if has_set(record) and not callback_follows:  # otherwise `FailureCallbacks` notifies the set
            await self._sets.report_end(record)
        if state == "succeeded":
            self._counts.handled += 1
        elif state == "failed":
            self._counts.dead += 1
        elif state == "expired":
            self._counts.expired += 1

    async def end_committed(self, record: ConsumerRecord, attempt: Attempt | None) -> None:
        """End a job that its inbox knows, as a success. If it has a result already, that stays."""
        result = None if attempt is None else self._committed_jobs.encode_lost_result(record)
        await self.end(record, "committed before", attempt, result)

    async def end_if_committed(self, record: ConsumerRecord, attempt: Attempt | None, error: Exception) -> bool:
        """End a job whose last attempt seems to have failed as a success, if its inbox knows it. Return if it does."""
        if not await self._committed_jobs.has_committed(record):
            return False
        message = "Queue %s: job %.100s has committed its transaction, so it has succeeded despite this error: %s"
        ErrorLog(log, error).info(message, self._queue.name, read_job_id(record), format_error(error))
        self._counts.inbox_skipped += 1
        await self.end_committed(record, attempt)
        return True

    async def expire(self, record: ConsumerRecord, attempt: Attempt | None, function: str) -> None:
        """Drop a job that has not started in time. If it was cancelled, only store that."""
        # From this call on, the job cannot be cancelled.
        if attempt is not None and await attempt.store_failure(EXPIRED_ERROR, retry_delay_ms=None):
            await self.end(record, "cancelled", attempt)
            return
        await self.end(record, "expired", attempt, EXPIRED_RESULT)
        self._reporter.note_expired(function)
        message = "Queue %s: job %.100s of %s has expired before it could start, and is dropped."
        self._log.add("expired", logging.INFO, message, self._queue.name, read_job_id(record), function or "its worker")
        self._failures.troubles.note(
            TroubleKey(self._failures.owner, EXPIRED),
            "skipped",
            line=None,
            reason="jobs have expired before they could start",
            remedy="If they are needed, run more processes, or raise `expires`.",
            ends_in_s=SKIPPED_S,
        )

    async def bury_unless_cancelled(
        self, topic: Topic, record: ConsumerRecord, attempts: int, error: Exception
    ) -> bool:
        """Make a dead letter of a job that the reader has locked for that. Return False if it has not failed."""
        if is_unique(record):
            job_id = read_job_id(record)[:UNIQUE_KEY_BYTES_MAX]
            unique = read_unique_key(record)[:UNIQUE_KEY_BYTES_MAX]
            if not await self._store.begin_unique(topic, record.partition, record.offset, job_id, unique):
                await self.end(record, "cancelled")
                return False
        attempt = None
        if wants_result(record):
            attempt = Attempt(self._store, self._queue, record, DEAD_LETTER_MEMBER, attempts, is_overdue=lambda: False)
        return await self.bury_unfinished(record, attempt, attempts, error)

    async def bury_unfinished(
        self, record: ConsumerRecord, attempt: Attempt | None, attempts: int, error: Exception
    ) -> bool:
        """Make a dead letter of a job whose last attempt has no outcome.

        Return False instead if it was cancelled, or has committed the transaction of its inbox.
        """
        if await self.end_if_committed(record, attempt, error):
            return False
        if attempt is not None and await attempt.store_failure(format_error(error), retry_delay_ms=None):
            await self.end(record, "cancelled", attempt)
            return False
        await self.bury(record, attempt, attempts, error)
        return True

    async def bury(
        self,
        record: ConsumerRecord,
        attempt: Attempt | None,
        attempts: int,
        error: Exception,
        retry: Retry | None = None,
    ) -> None:
        """Store a job in the dead-letter topic after its last attempt, or log it without that topic.

        For a job with `result=`, the error is stored as its result. A batch that cannot be decoded becomes one dead
        letter, with the offset of its first job.
        """
        if isinstance(record.value, BrokenBatchError):
            if record.offset != record.value.first:
                return
            error = record.value
            record = record._replace(value=record.value.batch)
        self._chain.note_failure(record, error)
        history = parse_origin(record)
        if history.topic != record.topic:
            # The job's sender has copied the headers of a record from another topic. Ignore the origin in them:
            # otherwise a redrive would send this dead letter to that topic.
            history = parse_origin(record._replace(headers=()))
        history = history._replace(attempts=attempts - 1)  # the attempts before the one that has just failed
        if self._queue.dlq is not None:
            await send_to_dlq(
                self._sender,
                self._queue.dlq,
                record,
                error,
                group=self._queue.name,
                before=history,
                failure_log=self._chain.failure_log,
                hint=self._outages.watch.format_hint(error, retry),
            )
        else:
            name = format_record_position(history.topic, history.partition, history.offset)
            ErrorLog(log, error).error(
                "%s failed for the last time. To keep such jobs, set dlq=True. The error: %s%s",
                name,
                format_error(error),
                format_error_location(error),
                exc_info=self._tracebacks.share(error, name),
            )
            if attempt is None and not self._failure_callbacks.has_callback(record):  # no code learns of it
                self._note_dropped_job(error)
        await self.end(record, "failed", attempt, encode_error(error))

    def _note_dropped_job(self, error: Exception) -> None:
        self._failures.troubles.note(
            TroubleKey(self._failures.owner, "no dead letter"),
            "skipped",
            line=None,  # each job has its own
            reason=f"a job has failed for the last time, with {format_reason(error)}",
            remedy="Fix its error. To keep such jobs, set dlq=True.",
            ends_in_s=SKIPPED_S,
        )

    def _note_dropped_result(self, record: ConsumerRecord, reason: ResultDroppedError) -> None:
        """Count and log that a worker has dropped the result of a job. The job ends nevertheless."""
        self._counts.results_dropped += 1
        self._log.add(
            "dropped result",
            logging.ERROR,
            "%s has ended, but its result was not stored, so its status says that it has failed. Reason: %s",
            format_record_position(record.topic, record.partition, record.offset),
            reason,
        )
