"""Stores copies of failed records, in retry topics and dead-letter topics."""

import logging
from functools import partial
from typing import Any, Protocol

from redbroker.app.calls.failure_log import FailureLog
from redbroker.base.backoff import Backoff
from redbroker.base.command_lines import format_command
from redbroker.base.error_text import format_error, format_error_location
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import format_record_position
from redbroker.client.failure_headers import Headers, History, build_failure_headers
from redbroker.client.types import ConsumerRecord, Sent

log = logging.getLogger(__name__)

SEND_AGAIN_S = 0.1
"""Delay before a copy is sent again, after the producer's `delivery_timeout_ms`."""
NOW_DEAD = "%s is now a dead letter of the group %r (`%s`): %s"


class ByteSender(Protocol):
    """Sends records whose key and value are bytes: `Sender`, or the `CopySender` of a transaction."""

    async def store(self, topic: str, value: bytes | None, key: bytes | None, headers: Any) -> Sent: ...


async def send_copy(sender: ByteSender, topic: str, record: ConsumerRecord, headers: Headers, name: str) -> Sent:
    """Store a copy of a failed record in `topic`, and return where. `name` is the record's name in log lines.

    While Redis is unreachable, retry until the caller is cancelled. Other errors are raised.
    """

    def should_retry(error: KafkaError) -> bool:
        if error.code is not ErrorCode.REQUEST_TIMED_OUT:
            return False
        log.warning("%s is not stored in %s yet, and is sent again: %s", name, topic, error)
        return True

    send = partial(sender.store, topic, record.value, record.key, headers)
    return await Backoff(SEND_AGAIN_S).retry(send, should_retry)


async def send_to_dlq(
    sender: ByteSender,
    dlq: str,
    record: ConsumerRecord,
    error: BaseException,
    group: str,
    before: History,
    failure_log: FailureLog,
    hint: str,
) -> None:
    """Store a job in the dead-letter topic, with the error in its headers, and log the command that shows it.

    `before` has its earlier attempts and its origin. `hint` ends the log line.
    """
    name = format_record_position(before.topic, before.partition, before.offset)
    headers = build_failure_headers(record, error, group, before=before)
    dead_letter = await send_copy(sender, dlq, record, headers, name)
    log_dead_letter(dead_letter, error, name=name, group=group, failure_log=failure_log, hint=hint)


def log_dead_letter(
    dead_letter: Sent, error: BaseException, *, name: str, group: str, failure_log: FailureLog, hint: str
) -> None:
    """Log that the record `name` has become a dead letter, and the command that shows it. `hint` ends the line."""
    cause = format_error(error) + format_error_location(error)
    if failure_log.is_reminder_due(error):  # the hint is only in the first of many lines
        cause += hint
    failure_log.add(log, logging.ERROR, error, NOW_DEAD, name, group, format_show_command(dead_letter), cause)


def format_show_command(dead_letter: Sent) -> str:
    """Return the command that shows a dead letter."""
    if dead_letter.offset < 0:  # it waits for a transaction, so it has no offset yet
        return format_command("dlq list", dead_letter.topic)
    return format_command("dlq show", dead_letter.topic, f"{dead_letter.partition}:{dead_letter.offset}")
