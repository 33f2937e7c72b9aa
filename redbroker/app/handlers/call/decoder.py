"""Decodes a record for its handler, and deals with those that cannot be decoded, or whose type has no handler."""

import logging
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from redbroker.app.calls.chain import Chain
from redbroker.app.calls.handler import Handler
from redbroker.app.handlers.call.dead_letters import DeadLetters, RefusedLetter
from redbroker.app.handlers.call.failed_attempts import FailedAttempts, FailedRecord
from redbroker.app.handlers.call.handler_functions import HandlerFunctions, decode_with_type
from redbroker.app.handlers.commit.partition_ledger import PartitionLedger
from redbroker.app.handlers.event_group import EventGroup
from redbroker.app.handlers.order.partition_work import raise_if_waiting
from redbroker.app.handlers.subscription import Subscription
from redbroker.app.values.value_types import format_type
from redbroker.base.command_lines import format_command
from redbroker.base.folded_log import Reminders
from redbroker.base.types import TopicPartition
from redbroker.client.errors import BrokenBatchError
from redbroker.client.failure_headers import find_earlier_attempts, parse_history
from redbroker.client.tracing import record_error
from redbroker.client.types import ConsumerRecord
from redbroker.engine.rules.skipped_events import format_resend_command

log = logging.getLogger(__name__)

LOGGED_TYPES_MAX = 100
"""Further types without a handler are not logged, because records can name any number of types."""


class RecordDecoder:
    """Decodes the records of one subscription. It notes skipped ones in the `ledgers`, which become part of commits."""

    def __init__(
        self,
        subscription: Subscription,
        *,
        functions: HandlerFunctions,
        chain: Chain,
        failed_attempts: FailedAttempts,
        dead_letters: DeadLetters,
        ledgers: Mapping[TopicPartition, PartitionLedger],
    ) -> None:
        self._subscription = subscription
        self._handlers = functions.by_type
        self._chain = chain
        self._failed_attempts = failed_attempts
        self._dead_letters = dead_letters
        self._ledgers = ledgers
        self._logged_types: set[str] = set()
        self._reminders = Reminders(log)

    async def decode(self, record: ConsumerRecord, span: Any) -> tuple[Handler, ConsumerRecord] | None:
        """Return the handler for a record, and the record with the types of its topic.

        Return None if the record is done without a handler: it is undecodable and was skipped or made a dead letter,
        only its dead letter was missing, it is a retry of another group, or its type has no handler.
        Raises `NotDone` if the record must wait, because it is undecodable or its dead letter is refused.
        """
        if type(record) is RefusedLetter:
            raise_if_waiting(await self._dead_letters.store_again(record))
            return None
        topic = self._subscription.topic
        if isinstance(record.value, BrokenBatchError):  # it stands for a whole stored batch that is corrupt
            await self._handle_undecodable(record, record.value)
            return None
        is_retry = record.topic != topic.name
        if is_retry and self._subscription.is_other_group(parse_history(record).group):  # groups may share its topic
            return None
        try:
            event_type, decoded = decode_with_type(self._subscription, record)
        except Exception as error:
            record_error(span, error)
            await self._handle_undecodable(record, error)
            return None
        if event_type in self._handlers:
            return self._handlers[event_type], decoded
        self._skip_unhandled(event_type, record)
        return None

    async def _wait_for_fix(self, record: ConsumerRecord, error: Exception) -> None:
        """Raise `NotDone` for a record that cannot be decoded, so that it waits, unless an operator has given it up."""
        attempt = find_earlier_attempts(record, self._subscription.topic.name).attempts + 1
        raise_if_waiting(await self._failed_attempts.wait_for_fix(FailedRecord(record, attempt, error)))

    async def _handle_undecodable(self, record: ConsumerRecord, error: Exception) -> None:
        """Do what the option `undecodable` says: let the record wait, make it a dead letter, or skip it."""
        policy = self._subscription.undecodable_policy
        if policy == "raise":
            await self._wait_for_fix(record, error)
            return
        error.__traceback__ = None  # it contains none of the user's code
        self._chain.note_failure(record, error)
        if policy == "dead-letter":
            raise_if_waiting(await self._dead_letters.store(record, error))
        else:
            self._chain.counts.skipped += 1
            if ledger := self._ledgers.get(TopicPartition(record.topic, record.partition)):
                ledger.note_undecodable()  # commits store the number of such records in their metadata
            name = self._failed_attempts.format_origin(record)
            message = "%s cannot be decoded and is skipped: %s"
            self._chain.failure_log.add(log, logging.ERROR, error, message, name, str(error))

    def _skip_unhandled(self, event_type: Any, record: ConsumerRecord) -> None:
        """Count and log an event whose type has no handler.

        The partition's ledger puts the skip into the metadata of a commit, so that an operator can resend the event.
        `event_type` is a string if the record names a type that the topic does not declare.
        """
        subscription = self._subscription
        assert isinstance(subscription.handler, EventGroup)
        self._chain.counts.unhandled += 1
        type_name = subscription.handler._types.read_stored_name(event_type, record)
        is_undeclared = isinstance(event_type, str)
        is_retry = record.topic != subscription.topic.name
        ledger = self._ledgers.get(TopicPartition(record.topic, record.partition))
        if ledger is not None and not is_retry:  # commits note only the events of the topic itself
            ledger.note_skip(record.offset, type_name)
        if len(self._logged_types) < LOGGED_TYPES_MAX:
            self._logged_types.add(type_name)
        if type_name not in self._logged_types:  # too many other types are logged already
            return
        if is_retry:
            advice = self._advise_rerun(record)
        else:
            advice = _advise_resending(subscription.group, type_name, is_declared=not is_undeclared)
        self._reminders.add(  # it logs the first event of a type at once, and later ones with their number
            (type_name, is_retry),
            logging.WARNING if is_undeclared or is_retry else logging.INFO,
            "Group %r has no handler for the type %s of %s, and skips such events. Once it has one, %s",
            subscription.group,
            repr(event_type[:100]) if is_undeclared else format_type(event_type),
            self._failed_attempts.format_origin(record),
            advice,
        )

    def _advise_rerun(self, record: ConsumerRecord) -> str:
        """Return the end of a log line, with the command that gives the group a skipped retry again."""
        original = find_earlier_attempts(record, self._subscription.topic.name)
        position = f"{original.partition}:{original.offset}"
        command = format_command("group rerun", self._subscription.group, original.topic, position)
        return f"give it this retry: {command}"


@lru_cache(maxsize=1_000)  # a group may skip most of its records
def _advise_resending(group: str, type_name: str, *, is_declared: bool) -> str:
    """Return the end of a log line, with the command that gives a group the skipped events of a type."""
    command = format_resend_command(group, [type_name] if is_declared else [])
    return f"give it the skipped events: {command}"
