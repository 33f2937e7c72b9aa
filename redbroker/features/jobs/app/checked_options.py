"""Checks the options of one job. `Queue.send`, `Queue.every` and the outbox all do it here."""

from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.durations import Duration, StartTime, parse_start_time
from redbroker.client.config import warn_once
from redbroker.client.errors import DeliveryError, ProducerRecord
from redbroker.features.jobs.rules.expiry import Expiry, parse_expiry
from redbroker.features.jobs.rules.option_levels import (
    INHERITED,
    Inherited,
    add_time_limits,
    check_level,
    encode_time_limits,
    parse_result_keep_ms,
)
from redbroker.features.jobs.rules.records import (
    AFTER_SET_HEADER,
    GENERATED_ID,
    ID_HEADER,
    LASTING_ID_HEADER,
    RESERVED_HEADERS,
    RESULT_HEADER,
    SENT_HEADER,
    TIME_LIMITS_HEADER,
)
from redbroker.features.jobs.storage.batches import HEADERS_MAX
from redbroker.features.jobs.storage.option_rules import (
    check_unique,
    check_unique_until,
    find_unique_key_error,
    find_worker_error,
)

if TYPE_CHECKING:
    from redbroker.client.producer.transactions import EncodedRecord
    from redbroker.features.jobs.app.options import QueueOptions
    from redbroker.features.jobs.rules.records import Priority, UniqueUntil

DROPPED_HEADERS = (TIME_LIMITS_HEADER, LASTING_ID_HEADER)
"""Among the user's headers, these are those of another job."""


class CheckedOptions(NamedTuple):
    """The options of a job in the form in which they are stored.

    headers   those of the user, as pairs
    unique    empty if the job has no unique key
    keep_ms   for how long its result is kept; 0 without `result=`
    time_limits  the value of their header; empty if the send gives none
    """

    topic: str
    key: Any
    headers: Any
    start: StartTime
    unique: str
    keep_ms: int
    expiry: Expiry | None
    time_limits: str


def check_job_options(
    queue: QueueOptions,
    *,
    key: str | bytes | None = None,
    headers: Any = (),
    delay: Duration | None = None,
    at: datetime | None = None,
    expires: Duration | datetime | Inherited | None = INHERITED,
    unique: str | None = None,
    unique_until: UniqueUntil = "end",
    priority: Priority = "normal",
    result: bool | Duration | Inherited = INHERITED,
    timeout_s: Duration | Inherited | None = INHERITED,
    soft_timeout_s: Duration | Inherited | None = INHERITED,
) -> CheckedOptions:
    """Check and convert the options of `Queue.send`, with the defaults of the queue. Raises ValueError if one is wrong.

    The types of key and headers are checked later, when the record is encoded.
    """
    topic = queue.get_priority_topic(priority)
    if unique is not None:
        check_unique(unique)
    if unique_until != "end":
        check_unique_until(unique_until, unique)
    user_headers = check_user_headers(headers) if headers else ()
    start = parse_start_time(delay, at)
    if result is INHERITED:
        result = queue.defaults.result
    if expires is INHERITED:
        expires = queue.defaults.expires
    time_limits = ""
    if timeout_s is not INHERITED or soft_timeout_s is not INHERITED:
        time_limits = encode_time_limits(check_level(timeout_s=timeout_s, soft_timeout_s=soft_timeout_s))
    keep_ms = parse_result_keep_ms(result) if result else 0
    expiry = None if expires is None else parse_expiry(expires)
    return CheckedOptions(topic, key, user_headers, start, unique or "", keep_ms, expiry, time_limits)


def build_time_headers(options: CheckedOptions, now_ms: int, unique_until: UniqueUntil) -> list[tuple[str, str]]:
    """Return the headers with the times of a job that is sent at `now_ms`."""
    headers = [(SENT_HEADER, str(now_ms))]
    if options.expiry is not None:
        due_ms = options.start.compute_due_ms(now_ms) or now_ms
        headers.append(options.expiry.build_job_header(due_ms, may_follow=unique_until == "start"))
    return headers


def check_waiting_job(record: EncodedRecord | ProducerRecord, unique: str, *, through_worker: bool = False) -> None:
    """Raise DeliveryError if a delayed or unique job would be rejected: by Redis, or with `through_worker` by a worker.

    Without `through_worker`, only log a warning if a worker would reject it.

    The job may be stored much later, by a transaction or the outbox. Then its sender would not learn of the error.
    """
    if not unique and len(record.headers) <= HEADERS_MAX:
        return
    error = find_unique_key_error(unique)
    if error is None and through_worker:
        error = find_worker_error(len(record.headers))
    if error is not None:
        rejected_record = ProducerRecord(record.topic, record.value, record.key, record.headers)
        raise DeliveryError(error.code, error.message, rejected_record)
    warn_of_worker_limits(record)


def warn_of_worker_limits(record: EncodedRecord | ProducerRecord, schedule_name: str = "", timetable: str = "") -> None:
    """Log a warning once if a worker would reject a waiting job or a schedule, which Redis itself accepts."""
    if error := find_worker_error(len(record.headers), schedule_name, timetable):
        warn_once(f"Topic {record.topic}: a job or schedule cannot be stored with a kafka:// URL: {error.message}")


def check_user_headers(headers: Any) -> Any:
    """Return the user's headers of a job as pairs. Log a warning for each name that RedBroker uses for the job itself.

    Raises ValueError for the headers of another job with `result=`, because this job would replace its result.
    """
    if isinstance(headers, str | bytes) or not isinstance(headers, Iterable):
        return headers  # the type is wrong, for which the producer raises a clear error later
    pairs = tuple(headers.items() if isinstance(headers, Mapping) else headers)
    reserved_pairs = [pair for pair in pairs if _is_reserved(pair)]
    names = [name for name, _ in reserved_pairs]
    has_job_id = any(name == ID_HEADER and _is_generated_id(value) for name, value in reserved_pairs)
    if has_job_id and RESULT_HEADER in names:
        raise ValueError(
            f"The headers {ID_HEADER} and {RESULT_HEADER} are those of another job, whose result would be replaced."
            " Fix: pass on job.headers, not job.record.headers."
        )
    for name in names:
        if name == AFTER_SET_HEADER:  # a handler passes on the headers of its event
            continue
        warn_once(
            f"The header {name} is reserved for the job itself, so job.headers does not have it. Fix: give yours"
            " another name."
        )
    return tuple(pair for pair in pairs if not (_is_reserved(pair) and pair[0] in DROPPED_HEADERS))


def join_headers(options: CheckedOptions, job_headers: list[tuple[str, str]]) -> list[Any]:
    """Return all headers of a job. The user's with a reserved name come last, because the first of a name counts.

    Raises TypeError if the user's headers cannot be iterated.
    """
    if options.time_limits:
        job_headers = add_time_limits(job_headers, options.time_limits)
    user_headers = options.headers
    if not user_headers:
        return job_headers
    if not isinstance(user_headers, Iterable):
        raise TypeError(f"headers = {user_headers!r} is wrong: expected a dict, or pairs of a name and a value.")
    ordinary_headers = [pair for pair in user_headers if not _is_reserved(pair)]
    reserved_headers = [pair for pair in user_headers if _is_reserved(pair)]
    return [*ordinary_headers, *job_headers, *reserved_headers]


def _is_reserved(header: object) -> bool:
    """Return whether this is a pair of a reserved name and a value."""
    return isinstance(header, tuple | list) and len(header) == 2 and header[0] in RESERVED_HEADERS


def _is_generated_id(value: object) -> bool:
    """Return whether the value of a header has the form of the ids that the SDK generates."""
    if isinstance(value, bytes | bytearray | memoryview):
        value = bytes(value).decode(errors="replace")
    return isinstance(value, str) and GENERATED_ID.fullmatch(value) is not None
