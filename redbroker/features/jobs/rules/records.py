"""What the record of a job says, and in which topics and partitions it can be."""

import hashlib
import re
from typing import Literal, NamedTuple

from pydantic_core import from_json

from redbroker.base.durations import JOB_WAIT_MS_MAX
from redbroker.base.resent_header import is_resent
from redbroker.base.types import AFTER_SET_HEADER as AFTER_SET_HEADER
from redbroker.base.types import ConsumerRecord, format_record_position
from redbroker.engine.shares.delayed import ID_CHARACTERS
from redbroker.wire.records import Record

ID_HEADER = "job-id"
"""The header with the id of a job that got one before it was in the log."""
RESULT_HEADER = "job-result"
"""The header of a job with `result=`. It says for how many ms the result is stored, and is empty for the default."""
UNIQUE_HEADER = "job-unique"
"""The header with the argument `unique=`."""
UNIQUE_UNTIL_HEADER = "rb-unique-until"
UNTIL_START = (UNIQUE_UNTIL_HEADER, b"start")
"""The header of a job with `unique_until="start"`."""
EXPIRES_HEADER = "rb-expires"
SENT_HEADER = "rb-sent"
"""When a job was sent, in ms since 1970, if it enters its queue later. Its timestamp is the time when it is due."""
SET_HEADER = "rb-job-set"
TIME_LIMITS_HEADER = "rb-time-limits"
LASTING_ID_HEADER = "rb-lasting-id"
"""The id by which an inbox knows a job that can come again with another `ID_HEADER`, or has none."""
REQUEST_HEADER = "redbroker-request"
"""The header of a request in the log: see `app/replying/logged_requests.py`."""
RESERVED_HEADERS = (
    SET_HEADER,
    AFTER_SET_HEADER,
    ID_HEADER,
    RESULT_HEADER,
    UNIQUE_HEADER,
    EXPIRES_HEADER,
    SENT_HEADER,
    UNIQUE_UNTIL_HEADER,
    TIME_LIMITS_HEADER,
    LASTING_ID_HEADER,
    REQUEST_HEADER,
)
TTL_MS = 3_600_000
"""How long Redis keeps a result, unless its sender chooses a time."""
GENERATED_ID = re.compile(f"[0-9a-f]{{{ID_CHARACTERS}}}")
"""The form of the ids that the SDK generates."""
DEAD_LETTER_MEMBER = ""
"""The member of a delivery whose record is locked to become a dead letter."""
NO_OFFSET = -1
"""The offset of a job that is not in the log, or not known to be."""
UNIQUE_PARTITION = 0
"""The partition of the jobs with a unique key, however many the topic has."""

UniqueUntil = Literal["start", "end"]
Priority = Literal["high", "normal", "low"]
PRIORITIES: tuple[Priority, ...] = ("high", "normal", "low")


def find_header(record: ConsumerRecord | Record, name: str) -> bytes | None:
    """Return the value of the first header with this name, or None."""
    for header_name, value in record.headers:
        if header_name == name:
            return value
    return None


def read_job_id(record: ConsumerRecord) -> str:
    """Return the id of a job: that in its header, or else the name of its record, such as `mails:0:42`."""
    for name, value in record.headers:
        if name == ID_HEADER and value is not None:
            return value.decode(errors="replace")
    return format_record_position(record.topic, record.partition, record.offset)


def read_lasting_id(record: ConsumerRecord | Record) -> bytes | None:
    """Return an id that each record of a job has, and no other job. Return None if only its position identifies it.

    A job that waits beside the log can get another position after Redis has gone back. Each such job has an id.
    """
    job_id = bytes(find_header(record, LASTING_ID_HEADER) or find_header(record, ID_HEADER) or b"")
    is_generated = GENERATED_ID.fullmatch(job_id.decode(errors="replace"))  # another producer's need not be unique
    return job_id if is_generated else None


def to_state_id(job_id: str) -> str:
    """Return the id under which the state of a job is stored.

    That is the job's id if the SDK could have generated it. Another producer's id is hashed, so no app can ask for it.
    """
    return job_id if GENERATED_ID.fullmatch(job_id) else digest("header " + job_id)


def digest(string: str) -> str:
    """Return the SHA-256 of a string in hex, for use as an id that cannot collide with the ids that senders create."""
    return hashlib.sha256(string.encode()).hexdigest()


def digest_value(value: bytes | None) -> str:
    """Return the digest of the value of a job. A record with the job's id and another digest is another job."""
    return hashlib.sha256(value or b"").hexdigest()[:24]


class JobDelivery(NamedTuple):
    """One lock of a member on the record of a job. `attempt` is the count of the share group.

    `is_overdue` says that the member has not renewed the lock in time, by its own clock. The state of the job does not
    show that another member has locked the record, until that one begins.
    """

    topic: str
    partition: int
    offset: int
    digest: str
    member: str
    attempt: int
    is_overdue: bool = False

    @property
    def record_name(self) -> str:
        """The name of the record, such as `mails:0:42`."""
        return f"{self.topic}:{self.partition}:{self.offset}"


def build_delivery(record: ConsumerRecord, member: str, attempt: int) -> JobDelivery:
    """Return what identifies the lock of a member on the record of a job, in this attempt."""
    value_digest = digest_value(record.value)
    return JobDelivery(record.topic, record.partition, record.offset, value_digest, member, attempt)


def wants_result(record: ConsumerRecord | Record) -> bool:
    """Return whether a job was sent with `result=`."""
    return RESULT_HEADER in dict(record.headers)


def is_request(record: ConsumerRecord | Record) -> bool:
    """Return whether a record is a request. A dead letter that was sent again has no caller."""
    names = dict(record.headers)
    return REQUEST_HEADER in names and RESULT_HEADER in names and not is_resent(record.headers)


def read_result_keep_ms(record: ConsumerRecord | Record) -> int:
    """Return for how long the result of a job is stored. If its header is empty or invalid, return the default."""
    header = find_header(record, RESULT_HEADER)
    if not header or not header.isdigit() or len(header) >= 20:  # no 64-bit integer has so many digits
        return TTL_MS
    return min(JOB_WAIT_MS_MAX, int(header) or TTL_MS)


def read_sent_ms(record: ConsumerRecord) -> int:
    """Return when a job was sent. For a dead letter that was sent again, that is the time of its new record."""
    header = find_header(record, SENT_HEADER)
    if not header or not header.isdigit() or len(header) > 14 or is_resent(record.headers):  # a datetime has no more
        return record.timestamp_ms
    return int(header)


def is_unique(record: ConsumerRecord) -> bool:
    """Return whether a job was sent with `unique=`."""
    return UNIQUE_HEADER in dict(record.headers)


def read_unique_key(record: ConsumerRecord | Record) -> str:
    """Return the unique key of a job, or an empty string if it has none."""
    for name, value in record.headers:
        if name == UNIQUE_HEADER:
            return bytes(value or b"").decode(errors="replace")
    return ""


def parse_function_name(value: bytes | None) -> str:
    """Return the name of the function that a job with this value calls. Raises ValueError if it is no such call."""
    try:
        name = from_json(value or b"")["function"]
    except ValueError, TypeError, KeyError:
        name = None
    if not isinstance(name, str):
        raise ValueError('The queue has functions, so a job is JSON such as {"function": "name", "arguments": {}}.')
    return name
