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
from redbroker.client.failure_headers import BEHIND_HEADER, SOURCE_HEADER, Headers, History, build_failure_headers
from redbroker.client.types import ConsumerRecord, Sent

log = logging.getLogger(__name__)

SEND_AGAIN_S = 0.1
"""Delay before a copy is sent again, after the producer's `delivery_timeout_ms`."""


class ByteSender(Protocol):
    """Sends records whose key and value are bytes: `Sender`, or the `Results` of a transaction."""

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
    source: str | None = None,
    behind_offset: int | None = None,
    hint: str = "",
) -> None:
    """Store a record in the dead-letter topic, with the error in its headers, and log the command that shows it.

    `before` has the record's earlier attempts and its origin. `source` is the topic of the subscription. It differs
    from that of the origin if the record has come with the headers of a failure, for example from a dead-letter topic.
    `behind_offset` is that of an earlier record which waits for a retry, so that the group cannot commit this one.
    `hint` ends the log line.
    """
    name = format_record_position(before.topic, before.partition, before.offset)
    headers = build_failure_headers(record, error, group, before=before)
    if source is not None and source != before.topic:
        headers.append((SOURCE_HEADER, source.encode()))
    if behind_offset is not None:
        headers.append((BEHIND_HEADER, str(behind_offset).encode()))
    dead_letter = await send_copy(sender, dlq, record, headers, name)
    if dead_letter.offset >= 0:
        command = format_command("dlq show", dead_letter.topic, f"{dead_letter.partition}:{dead_letter.offset}")
    else:  # it waits for a transaction, so it has no offset yet
        command = format_command("dlq list", dead_letter.topic)
    cause = format_error(error) + format_error_location(error)
    if failure_log.is_reminder_due(error):  # the hint is only in the first of many lines
        cause += hint
    message = "%s is now a dead letter of the group %r (`%s`): %s"
    failure_log.add(log, logging.ERROR, error, message, name, group, command, cause)
