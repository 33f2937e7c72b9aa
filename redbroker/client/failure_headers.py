"""Writes and reads the headers of retries and dead letters, which hold the state of a failed record's attempts.

    redbroker-attempt           number of attempts so far
    redbroker-due-ms            time of the next attempt; in retry topics only
    redbroker-group             group whose handler failed
    redbroker-origin            topic/partition/offset/timestamp in ms of the original record
    redbroker-source            topic that the handler has read, if it is not that of the origin; in dead letters only
    redbroker-behind            offset of an earlier record that kept the group from committing; in dead letters only
    redbroker-cause             class and message of the exception
    redbroker-traceback         end of the traceback; in dead letters only
    redbroker-at-fault          present if the error is in `outage_on`, but other calls succeeded; in retries only
    redbroker-rerun             random id, if a user has sent the record to this group again; in retry topics only

`app/retries.py` says when a record is retried.
"""

import secrets
from collections.abc import Sequence
from typing import NamedTuple

from redbroker.base.error_text import format_error, format_traceback
from redbroker.client.types import ConsumerRecord

Headers = Sequence[tuple[str, bytes | None]]
HEADER_PREFIX = "redbroker-"
SOURCE_HEADER = HEADER_PREFIX + "source"
BEHIND_HEADER = HEADER_PREFIX + "behind"
RERUN_HEADER = HEADER_PREFIX + "rerun"
AT_FAULT_HEADER = HEADER_PREFIX + "at-fault"
CAUSE_LENGTH_MAX = 1_000
TRACEBACK_BYTES_MAX = 3_000
FAILURE_BYTES_MAX = 8_192
"""Most bytes that the headers of a failure add to a record. Retry and dead-letter topics accept that much more."""
RERUN_ID_LENGTH = 16


class RetriedRecord(ConsumerRecord):
    """A failed record that waits in memory. This process has set its headers, so the attempts in them are its own."""

    __slots__ = ()


class History(NamedTuple):
    """Where and when a record was first stored, before any retry, and how often its handler has failed since.

    `due_ms` is the time of the next attempt, or 0 if the record is not a retry. `group` is the group whose handler has
    failed, or "" if that is unknown.
    """

    attempts: int
    due_ms: int
    topic: str
    partition: int
    offset: int
    timestamp_ms: int
    group: str = ""


def format_origin(history: History) -> str:
    """Return `topic/partition/offset/timestamp` of the original record. Headers and the rows of an inbox store this."""
    return f"{history.topic}/{history.partition}/{history.offset}/{history.timestamp_ms}"


def parse_history(record: ConsumerRecord) -> History:
    """Return the earlier attempts and the origin that the headers of a record name.

    If the headers are missing or invalid, the record has no attempts and is its own origin.
    """
    headers = {name: value for name, value in record.headers if name.startswith(HEADER_PREFIX) and value is not None}
    if attempts := _parse_number(headers.get(HEADER_PREFIX + "attempt")):
        origin = headers.get(HEADER_PREFIX + "origin", b"").decode(errors="replace")
        topic, *numbers = origin.split("/")
        if len(numbers) == 3 and all(word.isascii() and word.isdigit() for word in numbers):
            partition, offset, timestamp_ms = (_parse_number(word.encode()) for word in numbers)
            # A rerun is a record that a user has sent to the group again. Without a cause, it has not failed since, so
            # the attempt in its header does not count.
            is_new_rerun = RERUN_HEADER in headers and HEADER_PREFIX + "cause" not in headers
            return History(
                attempts=0 if is_new_rerun else attempts,
                due_ms=_parse_number(headers.get(HEADER_PREFIX + "due-ms")),
                topic=topic,
                partition=partition,
                offset=offset,
                timestamp_ms=timestamp_ms,
                group=headers.get(HEADER_PREFIX + "group", b"").decode(errors="replace"),
            )
    return _build_first_history(record)


def _build_first_history(record: ConsumerRecord) -> History:
    """Return the history of a record that has no attempts, and is its own origin."""
    # This runs for each record, and the constructor takes several times as long.
    fields = (0, 0, record.topic, record.partition, record.offset, max(0, record.timestamp_ms), "")
    return tuple.__new__(History, fields)


def parse_origin(record: ConsumerRecord) -> History:
    """Return where a record was first sent, with 0 attempts. It is for records that are not in a retry topic.

    Such a record can still have the headers of a failure. If it is a dead letter that was sent again, it keeps the
    origin that they name. If a handler has passed on the headers of a retry, they describe another record, and are
    ignored.
    """
    if not record.headers:
        return _build_first_history(record)
    history = parse_history(record)
    if history.due_ms:  # only retries have a due time
        return _build_first_history(record)
    return history._replace(attempts=0) if history.attempts else history


def find_earlier_attempts(record: ConsumerRecord, topic: str) -> History:
    """Return the attempts and the origin of a record that a subscription reads in `topic` or in a retry topic."""
    is_first_attempt = record.topic == topic and type(record) is not RetriedRecord
    return parse_origin(record) if is_first_attempt else parse_history(record)


def build_failure_headers(
    record: ConsumerRecord, error: BaseException, group: str, due_ms: int | None = None, before: History | None = None
) -> list[tuple[str, bytes | None]]:
    """Return the headers for the copy of a failed record: its own ones, and new ones that describe this failure.

    `due_ms` is the time of the retry. Without it, the headers are those of a dead letter. `before` overrides the
    earlier attempts that the record's headers contain.
    """
    before = before or parse_history(record)
    history = before._replace(attempts=before.attempts + 1, group=group)
    headers = build_history_headers(record, history, format_error(error), due_ms)
    if due_ms is None and error.__traceback__ is not None:
        traceback = format_traceback(error, TRACEBACK_BYTES_MAX)
        headers.append((HEADER_PREFIX + "traceback", traceback.encode(errors="replace")))
    return headers


def build_history_headers(
    record: ConsumerRecord, history: History, cause: str, due_ms: int | None
) -> list[tuple[str, bytes | None]]:
    """Return a record's own headers, and new ones with the attempts, the group and the origin of `history`.

    `cause` describes the error of the last attempt. `due_ms` is the time of the next one, if there is one.
    """
    failure_headers: dict[str, str] = {
        "attempt": str(history.attempts),
        "group": history.group,
        "origin": format_origin(history),
        "cause": cause[:CAUSE_LENGTH_MAX],
    }
    if due_ms is not None:
        failure_headers["due-ms"] = str(due_ms)
        if rerun_id := read_rerun_id(record):
            failure_headers["rerun"] = rerun_id
    headers = [(name, value) for name, value in record.headers if not name.startswith(HEADER_PREFIX)]
    for name, value in failure_headers.items():
        headers.append((HEADER_PREFIX + name, value.encode(errors="replace")))
    return headers


def build_rerun_headers(headers: Headers, origin: History, group: str, now_ms: int) -> list[tuple[str, bytes | None]]:
    """Return the headers of a record that runs again for one group: its own ones, and those of a retry that is due."""
    rerun_headers = {
        "rerun": secrets.token_hex(RERUN_ID_LENGTH // 2),
        "attempt": "1",  # with 0, `parse_history` would ignore the origin
        "group": group,
        "origin": format_origin(origin),
        "due-ms": str(now_ms),
    }
    own_headers = [(name, value) for name, value in headers if not name.startswith(HEADER_PREFIX)]
    return [*own_headers, *((HEADER_PREFIX + name, value.encode()) for name, value in rerun_headers.items())]


def read_rerun_id(record: ConsumerRecord) -> str:
    """Return the id that all attempts of one rerun share, or an empty string if the record is of no rerun."""
    for name, value in record.headers:
        if name == RERUN_HEADER and value:
            return bytes(value[:RERUN_ID_LENGTH]).decode(errors="replace")
    return ""


def has_at_fault_header(record: ConsumerRecord) -> bool:
    """Return whether the last attempt of a retry has had an error of `outage_on` while other calls succeeded."""
    return any(name == AT_FAULT_HEADER for name, _ in record.headers)


def _parse_number(word: bytes | None) -> int:
    """Parse a header's value as a whole number. Return 0 if it is missing, is not all digits, or has 20 or more."""
    return int(word) if word is not None and word.isdigit() and len(word) < 20 else 0
