"""Says whether a record is an original, or a retry, dead letter or resent copy of another one. There is no I/O here."""

import re
from typing import TYPE_CHECKING, Literal, NamedTuple

from redbroker.admin.dead_letters.letters import parse_dead_letter
from redbroker.admin.dead_letters.retries import RETRY_TOPIC
from redbroker.admin.reports.progress import select_retry_topics_of
from redbroker.admin.trace.lines import RecordPosition
from redbroker.base.resent_header import CORRECTED_HEADER, read_original_position
from redbroker.client.failure_headers import HEADER_PREFIX, parse_history
from redbroker.client.types import ConsumerRecord

if TYPE_CHECKING:
    from redbroker.client.failure_headers import History
    from redbroker.engine.metadata.topic import Topic
    from redbroker.wire.records import Record

ORIGINAL = re.compile(rb"([^/]+)/(\d{1,9})/(\d{1,19})/(\d{1,19})")


class Original(NamedTuple):
    """Identifies a record. One with the same position in a topic that was deleted has another timestamp."""

    timestamp_ms: int
    position: RecordPosition
    delayed_id: str = ""
    """The id of a job that waits beside the log, and so has no offset."""


class Copy(NamedTuple):
    """One stored form of a record."""

    kind: Literal["original", "resent", "retry", "dead letter"]
    position: RecordPosition
    record: Record
    original: Original
    group: str = ""
    """The only group that a retry or dead letter is about. All groups receive the other kinds."""
    attempts: int = 0
    due_ms: int = 0
    error: str = ""
    names_other_origin: bool = False
    """Whether its headers name another record than `original`, because a handler has passed on failure headers."""
    error_location: str = ""

    @property
    def is_repair(self) -> bool:
        """Whether an operator has sent it, so that its attempts begin again."""
        return self.kind == "resent" or (self.kind == "retry" and not self.attempts)


def classify_record(topic: Topic, partition: int, record: Record) -> Copy:
    """Return a record with its kind and its original, as its topic and its headers say."""
    position = RecordPosition(topic.name, partition, record.offset)
    history = parse_history(ConsumerRecord(topic.name, partition, *record))
    # Handlers can pass the headers of a retry on to other topics. There they mean nothing.
    # So a retry must be in a topic that is named like a retry topic.
    is_in_retry_topic = bool(history.due_ms and RETRY_TOPIC.fullmatch(topic.name))
    if is_in_retry_topic or select_retry_topics_of(history.topic, history.group, [topic.name]):
        cause = bytes(dict(record.headers).get(HEADER_PREFIX + "cause") or b"").decode(errors="replace")
        return _build_failure("retry", position, record, history, cause)
    if dead_letter := parse_dead_letter(topic, partition, record):
        cause = dead_letter.get_failure_header("cause")
        copy = _build_failure("dead letter", position, record, dead_letter.history, cause)
        return copy._replace(error_location=dead_letter.error_location)
    if original := _find_resent_original(record, topic.name):
        return Copy("resent", position, record, original)
    if history.attempts and not history.due_ms:  # a client has sent a dead letter again, with all its headers
        return Copy("resent", position, record, _get_origin(history))
    return Copy("original", position, record, Original(max(0, record.timestamp), position))


def find_corrected_original(copy: Copy) -> Original | None:
    """Return the record in whose place this one was sent to its topic with a corrected value, or None."""
    match = ORIGINAL.fullmatch(bytes(dict(copy.record.headers).get(CORRECTED_HEADER) or b""))
    if copy.kind != "original" or match is None or match[1] != copy.position.topic.encode():
        return None
    return Original(int(match[4]), RecordPosition(copy.position.topic, int(match[2]), int(match[3])))


def _build_failure(
    kind: Literal["retry", "dead letter"], position: RecordPosition, record: Record, history: History, error: str
) -> Copy:
    """Return a retry or a dead letter. If the record that has failed was a resent one, it belongs to the first."""
    return Copy(
        kind=kind,
        position=position,
        record=record,
        original=_find_resent_original(record, history.topic) or _get_origin(history),
        group=history.group,
        attempts=history.attempts,
        due_ms=history.due_ms,
        error=error,
    )


def _get_origin(history: History) -> Original:
    return Original(history.timestamp_ms, RecordPosition(history.topic, history.partition, history.offset))


def _find_resent_original(record: Record, topic: str) -> Original | None:
    """Return the original of a record that was resent to `topic`, or None if it was not resent."""
    match = ORIGINAL.fullmatch(read_original_position(record, topic) or b"")
    if match is None:
        return None
    return Original(int(match[4]), RecordPosition(topic, int(match[2]), int(match[3])))
