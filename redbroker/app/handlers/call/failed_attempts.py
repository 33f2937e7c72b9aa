"""Decides what becomes of a record whose attempt has failed, and carries that out.

    it has another attempt ──► it waits in its place; with `keep_order=False`, a copy goes to a retry topic instead
    it has none ──► a copy goes to the dead-letter topic: see `dead_letters.py`

If the cluster refuses a copy, the record waits in its place instead.
A failure that an outage explains uses no attempt, and does not come here: see `record_outages.py`.
"""

import logging
from typing import NamedTuple

from redbroker.app.calls.chain import Chain
from redbroker.app.calls.failed_records import send_copy
from redbroker.app.calls.failures import Failures
from redbroker.app.calls.handler import Handler
from redbroker.app.calls.outage_watch import FailureOutcome, format_reason
from redbroker.app.handlers.call.dead_letters import REFUSED, DeadLetters
from redbroker.app.handlers.call.handler_functions import HandlerFunctions
from redbroker.app.handlers.call.record_outages import RecordOutages
from redbroker.app.handlers.call.requested_records import RequestedRecords
from redbroker.app.handlers.call.retry_log import RetryLog
from redbroker.app.handlers.call.send_memory import SendMemory
from redbroker.app.handlers.commit.done_notes import DoneNotes
from redbroker.app.handlers.order.partition_work import Failure
from redbroker.app.handlers.subscription import Subscription
from redbroker.app.retries import USUAL_ATTEMPTS_MAX
from redbroker.app.sending.result_buffer import CopySender, ResultBuffer
from redbroker.app.sending.sender import Sender
from redbroker.base.errors import KafkaError
from redbroker.base.retry_topics import choose_retry_topic
from redbroker.base.types import TopicPartition, format_record_position
from redbroker.client.failure_headers import (
    AT_FAULT_HEADER,
    RetriedRecord,
    build_failure_headers,
    find_earlier_attempts,
)
from redbroker.client.types import ConsumerRecord

log = logging.getLogger(__name__)


class FailedRecord(NamedTuple):
    """A record of a batch as it is stored, the number of its attempt, and why that has failed."""

    record: ConsumerRecord
    attempt: int
    error: Exception


class FailedAttempts:
    """Retries the failed records of one subscription, makes dead letters, and reports both.

    buffer    with `exactly_once`, it keeps the copies of a record until they are stored together with its offset
    problems  collects the failures for the list of problems
    """

    def __init__(
        self,
        subscription: Subscription,
        *,
        functions: HandlerFunctions,
        chain: Chain,
        sender: Sender,
        buffer: ResultBuffer | None,
        outages: RecordOutages,
        requested_records: RequestedRecords,
        send_memory: SendMemory,
        problems: Failures,
        dead_letters: DeadLetters,
        done_notes: DoneNotes,
    ) -> None:
        self._subscription = subscription
        self._retry = subscription.retry
        self._functions = functions
        self._chain = chain
        self._sender = sender
        self._buffer = buffer
        self._outages = outages
        self._requested_records = requested_records
        self._send_memory = send_memory
        self._problems = problems
        self._dead_letters = dead_letters
        self._done_notes = done_notes
        self._retry_log = RetryLog(subscription, chain.failure_log)

    def has_next_attempt(self, failed: FailedRecord) -> bool:
        """Return whether the option `retry` allows another attempt, and no operator has given the record up."""
        is_allowed = self._retry.again(failed.attempt, failed.error)
        return is_allowed and not self._requested_records.is_given_up(failed.record)

    async def retry_or_give_up(self, failed: FailedRecord, *, handler: Handler | None = None) -> Failure | None:
        """Give a failed record its next attempt, or else make it a dead letter.

        Return how the record must wait in its place, or None if it is done.

        handler  the one that has failed, if that is known
        """
        self._chain.note_failure(failed.record, failed.error)
        has_next_attempt = self.has_next_attempt(failed)
        self._note_problem(failed, handler, has_next_attempt=has_next_attempt)
        if not has_next_attempt:
            return await self._give_up(failed)
        waiting: Failure | None
        if self._retry.keep_order:  # it waits in memory, and holds up the later records of its key
            waiting = self._describe_wait(failed)
        else:
            waiting = await self._send_to_retry_topic(failed)
        self._chain.counts.retried += 1
        self._retry_log.add(self.format_origin(failed.record), failed.attempt, failed.error)
        return waiting

    async def wait_for_fix(self, failed: FailedRecord) -> Failure | None:
        """Return how a record must wait in its place, whatever the option `retry` says; None if it is given up."""
        if self._requested_records.is_given_up(failed.record):
            return await self.retry_or_give_up(failed)
        self._chain.note_failure(failed.record, failed.error)
        self._note_problem(failed, None, has_next_attempt=True)
        self._chain.counts.retried += 1
        self._retry_log.add(self.format_origin(failed.record), failed.attempt, failed.error, waits_for_fix=True)
        return self._describe_wait(failed)._replace(is_limited=False)

    def format_origin(self, record: ConsumerRecord) -> str:
        """Return the position of a record for log lines. In a retry topic, it is still that of the original record."""
        original = find_earlier_attempts(record, self._subscription.topic.name)
        return format_record_position(original.topic, original.partition, original.offset)

    # --- inside --------------------------------------------------------------------------------------------------

    async def _give_up(self, failed: FailedRecord) -> Failure | None:
        """Make a record a dead letter. If that is refused, return how it waits.

        A record that only an operator has given up then keeps its attempts, because one of them may still succeed.
        """
        waiting = await self._dead_letters.store(failed.record, failed.error)
        if waiting is None or not self._retry.again(failed.attempt, failed.error):
            return waiting
        return self._describe_wait(failed)._replace(refusal=waiting.refusal)

    def _describe_wait(self, failed: FailedRecord) -> Failure:
        """Return how a record waits in memory for its next attempt. It gets the headers that a retry would have."""
        headers = self._build_retry_headers(failed)
        retried_record = RetriedRecord(*failed.record._replace(headers=headers))
        return Failure(
            retried_record,
            FailureOutcome.COUNTS,  # it has used an attempt, unlike a failure in an outage
            reason=format_reason(failed.error),
            attempts=failed.attempt,
            delay_s=self._retry.pause_s(failed.attempt),
            is_limited=self._subscription.has_limited_attempts,
        )

    async def _send_to_retry_topic(self, failed: FailedRecord) -> Failure | None:
        """Store a copy of a failed record in its retry topic. If that is refused, return how it waits in its place."""
        record = failed.record
        subscription = self._subscription
        headers = self._build_retry_headers(failed)
        existing_topics = self._sender.engine.topics.all()
        number = min(failed.attempt, USUAL_ATTEMPTS_MAX)
        topic = choose_retry_topic(subscription.topic.name, subscription.group, number, existing_topics)
        name = self.format_origin(record)
        sender = self._sender if self._buffer is None else CopySender(self._buffer, record)
        try:
            with self._send_memory.hand_over(record, headers, self._sender.clock.now_ms()):
                await send_copy(sender, topic, record, headers, name)
        except KafkaError as refusal:
            explanation = f"The retry cannot be stored in {topic}: {refusal.message}"
            waiting = self._describe_wait(failed)
            self._chain.failure_log.add(log, logging.ERROR, failed.error, REFUSED, name, waiting.reason, explanation)
            return waiting._replace(refusal=explanation)
        self._requested_records.note_sent_away(record, "failed")  # for an operator who has asked to try it now
        return None

    def _build_retry_headers(self, failed: FailedRecord) -> list[tuple[str, bytes | None]]:
        """Return the headers for the next attempt of a record. They have its origin, its error, and when it is due."""
        record, attempt, error = failed
        due_ms = self._sender.clock.now_ms() + round(self._retry.pause_s(attempt) * 1000)
        history = find_earlier_attempts(record, self._subscription.topic.name)
        headers = build_failure_headers(record, error, self._subscription.group, due_ms, history)
        # Its error looks like an outage, but other records have succeeded meanwhile. The header remembers that, so its
        # next failure uses an attempt, too, even if no other record runs by then.
        if self._outages.is_at_fault(record):
            headers.append((AT_FAULT_HEADER, b"1"))
        return headers

    def _note_problem(self, failed: FailedRecord, handler: Handler | None, *, has_next_attempt: bool) -> None:
        """Add a failed attempt to the problems that operators see. If its handler is unknown, name all functions."""
        record, attempt, error = failed
        function = self._functions.format_names(self._functions.names if handler is None else [handler])
        origin = find_earlier_attempts(record, self._subscription.topic.name)
        position = (origin.partition, origin.offset)
        delay_s = self._retry.pause_s(attempt) if has_next_attempt else None
        is_left_over = self._done_notes.is_left_over(TopicPartition(record.topic, record.partition), record.offset)
        self._problems.note(function, position, error, attempt=attempt, delay_s=delay_s, is_left_over=is_left_over)
        goes_to_retry_topic = has_next_attempt and not self._retry.keep_order
        if goes_to_retry_topic:  # with `keep_order`, operators see it among the waiting keys instead
            self._problems.note_retry(function, position, error, self._retry, attempt)
