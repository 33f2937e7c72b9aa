"""Stores the dead letters of one subscription.

The cluster can refuse one, for example for lack of a permission. Its record then waits in front of its key, as a
`RefusedLetter`, and only the dead letter is tried again.
"""

import logging

from redbroker.app.calls.chain import Chain
from redbroker.app.calls.failed_records import NOW_DEAD, ByteSender, format_show_command, log_dead_letter, send_copy
from redbroker.app.calls.outage_watch import REASON_LENGTH_MAX, FailureOutcome
from redbroker.app.handlers.call.record_outages import RecordOutages
from redbroker.app.handlers.call.requested_records import RequestedRecords
from redbroker.app.handlers.commit.done_notes import DoneNotes
from redbroker.app.handlers.order.executor import Executor
from redbroker.app.handlers.order.partition_work import Failure
from redbroker.app.handlers.subscription import Subscription
from redbroker.app.sending.result_buffer import CopySender, ResultBuffer
from redbroker.app.sending.sender import Sender
from redbroker.app.topics.creation import AppTopics
from redbroker.base.error_text import parse_error_location
from redbroker.base.errors import KafkaError
from redbroker.base.folded_log import RateLimitedLog, Reminders
from redbroker.base.types import TopicPartition, format_record_position
from redbroker.client.errors import BrokenBatchError
from redbroker.client.failure_headers import (
    BEHIND_HEADER,
    HEADER_PREFIX,
    SOURCE_HEADER,
    build_failure_headers,
    find_earlier_attempts,
    parse_history,
)
from redbroker.client.types import ConsumerRecord

log = logging.getLogger(__name__)

DELAY_S_MIN = 1.0
DELAY_S_MAX = 60.0
"""A refused dead letter is tried again after as long as the refusals have lasted, within these limits."""
REFUSED = "%s has failed with %s, and its key waits. %s"


class RefusedLetter(ConsumerRecord):
    """A record that waits in memory with the headers of its dead letter. Its handler is not called again."""

    __slots__ = ()


class DeadLetters:
    """Makes dead letters of the records of one subscription, and logs them.

    buffer  with `exactly_once`, it keeps a dead letter until it is stored together with the offset of its record
    """

    def __init__(
        self,
        subscription: Subscription,
        *,
        topics: AppTopics,
        chain: Chain,
        sender: Sender,
        buffer: ResultBuffer | None,
        outages: RecordOutages,
        requested_records: RequestedRecords,
        done_notes: DoneNotes,
        executor: Executor,
    ) -> None:
        self._subscription = subscription
        self._topics = topics
        self._chain = chain
        self._sender = sender
        self._buffer = buffer
        self._outages = outages
        self._requested_records = requested_records
        self._done_notes = done_notes
        self._executor = executor
        self._reminders = Reminders(log)
        self._late_log = RateLimitedLog(log)  # for the dead letters that are stored after a refusal
        self._refused_since_s: float | None = None

    async def store(self, record: ConsumerRecord, error: Exception) -> Failure | None:
        """Store a record in the dead-letter topic, with the error in its headers.

        Return None if it is done, or else how it must wait because its dead letter was refused.
        """
        if type(record) is RefusedLetter:  # it has the error of its last attempt already
            return await self.store_again(record)
        source = self._subscription.topic.name
        history = find_earlier_attempts(record, source)
        headers = build_failure_headers(record, error, self._subscription.group, before=history)
        if source != history.topic:  # it has come with the headers of a failure, as from a dead-letter topic
            headers.append((SOURCE_HEADER, source.encode()))
        return await self._store(RefusedLetter(*record._replace(headers=headers)), error)

    async def store_again(self, dead_letter: RefusedLetter) -> Failure | None:
        """Try to store a dead letter that was refused. Return None if it is done, or else how it must wait again."""
        return await self._store(dead_letter, error=None)

    # --- inside --------------------------------------------------------------------------------------------------

    async def _store(self, dead_letter: RefusedLetter, error: Exception | None) -> Failure | None:
        """Store, log and count a dead letter, or return how it must wait. Only its first try has the `error` itself."""
        origin = parse_history(dead_letter)
        name = format_record_position(origin.topic, origin.partition, origin.offset)
        group = self._subscription.group
        try:
            topic = await self._topics.prepare_dead_letter_topic(self._subscription)
            copy = self._build_copy(dead_letter)
            sent = await send_copy(self._choose_sender(dead_letter), topic, copy, copy.headers, name)
        except KafkaError as refusal:
            return self._refuse(dead_letter, name, refusal, error)
        self._refused_since_s = None
        if error is None:
            command = format_show_command(sent)
            self._late_log.add(topic, logging.ERROR, NOW_DEAD, name, group, command, _read_reason(dead_letter))
        else:
            hint = self._outages.format_hint(error, self._subscription.retry)
            log_dead_letter(sent, error, name=name, group=group, failure_log=self._chain.failure_log, hint=hint)
        self._chain.counts.dead += 1
        self._requested_records.note_sent_away(dead_letter, "dead")  # for an operator who has asked to give it up
        return None

    def _refuse(self, dead_letter: RefusedLetter, name: str, refusal: KafkaError, error: Exception | None) -> Failure:
        """Log that a dead letter cannot be stored, and return how its record waits for the next try."""
        reason = _read_reason(dead_letter)
        topic = self._topics.choose_dead_letter_topic(self._subscription)
        explanation = f"The dead letter cannot be stored in {topic}: {refusal.message}"
        if error is None:
            self._reminders.add(refusal.code, logging.ERROR, REFUSED, name, reason, explanation)
        else:
            self._chain.failure_log.add(log, logging.ERROR, error, REFUSED, name, reason, explanation)
        now_s = self._sender.clock.now_s()
        if self._refused_since_s is None:
            self._refused_since_s = now_s
        return Failure(
            dead_letter,
            FailureOutcome.COUNTS,
            reason=reason,
            attempts=parse_history(dead_letter).attempts,
            delay_s=min(max(now_s - self._refused_since_s, DELAY_S_MIN), DELAY_S_MAX),
            refusal=explanation,
        )

    def _build_copy(self, dead_letter: RefusedLetter) -> ConsumerRecord:
        """Return the value and the headers to store."""
        value = dead_letter.value
        if isinstance(value, BrokenBatchError):  # it stands for a whole stored batch that is corrupt
            value = value.batch
        headers = list(dead_letter.headers)
        behind_offset = self._find_waiting_offset_before(dead_letter)
        if behind_offset is not None:
            headers.append((BEHIND_HEADER, str(behind_offset).encode()))
        return dead_letter._replace(value=value, headers=headers)

    def _choose_sender(self, record: ConsumerRecord) -> ByteSender:
        """Return what sends the dead letter of a record. With `exactly_once`, it is stored with the offset."""
        return self._sender if self._buffer is None else CopySender(self._buffer, record)

    def _find_waiting_offset_before(self, record: ConsumerRecord) -> int | None:
        """Return the offset of an earlier record that waits, if no commit can cover `record` until that one is done.

        The dead letter of `record` is then stored long before its commit, and a crash may store it a second time.
        """
        if self._buffer is not None:  # with `exactly_once`, a dead letter is stored together with its commit
            return None
        partition = TopicPartition(record.topic, record.partition)
        # A record is "held" if the offset cannot pass it, and the metadata of a commit cannot list it as done either.
        if not self._done_notes.is_held(partition, record.offset):
            return None
        return self._executor.find_failed_before(record)


def _read_reason(dead_letter: ConsumerRecord) -> str:
    """Return the error in the headers of a dead letter, and its line: `KeyError: 'IT' (shop.py:41 in bill)`."""
    headers = dict(dead_letter.headers)
    cause = headers[HEADER_PREFIX + "cause"] or b""
    traceback = headers.get(HEADER_PREFIX + "traceback") or b""
    first_line = cause.decode().partition("\n")[0][:REASON_LENGTH_MAX]
    location = parse_error_location(traceback.decode())
    return f"{first_line} ({location})" if location else first_line
