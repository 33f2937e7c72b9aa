"""Stores in Redis what has become of a row that is a job: for `app.job(id)`, and in case the row is sent again."""

import logging
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import ConsumerRecord
from redbroker.features.jobs.app.duplicates import encode_duplicate
from redbroker.features.jobs.app.job import Job
from redbroker.features.jobs.app.stores import get_queue_store, get_store_timeout_s
from redbroker.features.jobs.rules.records import NO_OFFSET
from redbroker.features.jobs.storage.origin import Origin
from redbroker.features.jobs.storage.repeated import call_with_retries
from redbroker.features.jobs.storage.store import ResultDroppedError
from redbroker.wire.records import Record, iter_records

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender
    from redbroker.client.producer.transactions import EncodedRecord
    from redbroker.engine.shares.delayed import RecordLocation
    from redbroker.features.jobs.app.queue import Queue
    from redbroker.features.jobs.app.worker import JobInbox
    from redbroker.features.jobs.storage.results import StoredJob

log = logging.getLogger(__name__)

DUPLICATE_MS = 86_400_000
"""The id of a duplicate leads to the first job for so long after that is due, plus the duration in `result=`. The end
of the first job does not delete it, so a longer time would fill Redis if there are many duplicates."""
DUPLICATE_WITHOUT_RESULT_MS = 3_600_000
"""For how long a duplicate without `result=` is known. Only a relay that sends its row again needs that."""
DENIED_CODES = (ErrorCode.TOPIC_AUTHORIZATION_FAILED, ErrorCode.GROUP_AUTHORIZATION_FAILED)
"""With `kafka://`, a process that may only send jobs cannot read or store results. It still sends the rows."""


class RowPast(NamedTuple):
    """Whether Redis has lost a row, and whether it may have lost anything of the row's topic lately."""

    is_resent: bool
    may_have_gone_back: Callable[[], bool]


NO_PAST = RowPast(is_resent=False, may_have_gone_back=lambda: False)


def get_unique_key(job: dict[str, Any]) -> str:
    """Return the unique key in the options of a row, or an empty string.

    A stored row of a job with `unique_until="start"` can have it in the field `unique_until_start` instead.
    """
    return job.get("unique") or job.get("unique_until_start") or ""


def build_origin(job: dict[str, Any], value: bytes | None) -> Origin | None:
    """Return the first state of a job from the options and the value in its row. Without `result=`, it has none."""
    if not job["keep_ms"]:
        return None
    call = bytes(value or b"").decode() if job.get("stores_call") else ""
    return Origin(job["function"], job["keep_ms"], job["due_ms"], call=call)


async def load_job_state(sender: Sender, job_id: str, job: dict[str, Any]) -> StoredJob | None:
    """Return what Redis knows of the job of a row, or None. Raises KafkaError."""
    if not (get_unique_key(job) or job["keep_ms"]):
        return None
    store = get_queue_store(sender, job["queue"])
    try:
        return await call_with_retries(partial(store.read, job_id), get_store_timeout_s(sender))
    except KafkaError as error:
        if error.code not in DENIED_CODES:
            raise
        return None


def needs_sending(state: StoredJob, *, is_resent: bool = False) -> bool:
    """Return whether a row must be sent although Redis has this state for its id.

    It must not if the job has ended, or was a duplicate: both have a result. Nor if a relay has stored the job's
    position, which it does when the job is safe. Any other state does not prove that the job is stored.

    The state is in another slot than the job, so it can outlast it. The position thus counts neither for a row that
    `is_resent`, nor for a job that has waited beside the log and not begun: storing that again changes nothing.
    """
    if state.value is not None:
        return False
    origin = Origin.from_state(state)
    is_repeatable = origin.offset == NO_OFFSET and not state.attempt
    return is_resent or is_repeatable or not origin.topic


async def add_waiting_job(
    queue: Queue[Any],
    job_id: str,
    job: dict[str, Any],
    record: EncodedRecord,
    origin: Origin | None,
    past: RowPast,
) -> RecordLocation:
    """Store a delayed or unique job. Return where it is, or the job that has its unique key. Raises DeliveryError.

    After Redis has gone back, a job can wait although it has run. An inbox will skip it, so it must not stand for
    another job with its key. So a row goes without the key if such a job has it. One that is sent again also does so
    if it has run itself, or if the key is taken at all.
    """
    add = partial(queue._waiting_jobs.add, record, due_ms=job["due_ms"], delay_ms=0, id=job_id, origin=origin)
    unique = get_unique_key(job)
    target = queue._find_target(job["function"]) if unique else None
    if target is None or target.inbox is None:
        return await add(unique=unique)
    if past.is_resent and await _has_run(target.inbox, record.topic, record):
        return await add(unique="")
    location = await add(unique=unique)
    if location.id == job_id:
        return location
    if past.is_resent or (past.may_have_gone_back() and await _will_be_skipped(queue, target.inbox, location)):
        return await add(unique="")
    return location


async def _has_run(inbox: JobInbox, topic: str, record: EncodedRecord | Record) -> bool:
    """Return whether an inbox knows a job with a unique key. It does so by the job's id, so any position serves."""
    stored_record = ConsumerRecord(topic, 0, 0, 0, key=record.key, value=record.value, headers=tuple(record.headers))
    return await inbox._knows(Job(stored_record, attempt=1))


async def _will_be_skipped(queue: Queue[Any], inbox: JobInbox, location: RecordLocation) -> bool:
    """Return whether the job that has a unique key has run before, or has ended by now. Raises KafkaError."""
    try:
        batch = await queue._waiting_jobs.store.read_unique(location.topic, location.id, location.unique)
    except KafkaError as error:
        if error.retriable:
            raise
        return False  # this process may not read jobs, or its worker is one of 0.12.0
    return batch is None or await _has_run(inbox, location.topic.name, next(iter_records(batch)))


async def store_duplicate(sender: Sender, topic: str, job_id: str, job: dict[str, Any], first_id: str) -> None:
    """Store that the id of a row leads to the job `first_id`, which has its `unique` key. Raises KafkaError."""
    store = get_queue_store(sender, job["queue"])

    async def store_first_id() -> None:
        keep_ms = DUPLICATE_WITHOUT_RESULT_MS
        if job["keep_ms"]:
            first = await store.read(first_id)
            delay_ms = 0 if first is None else max(0, Origin.from_state(first).due_ms - first.now_ms)
            keep_ms = delay_ms + DUPLICATE_MS + job["keep_ms"]
        await store.end(job_id, topic, keep_ms, encode_duplicate(first_id))

    # Without `result=`, the id has no use, and a job that runs once more is within the promise.
    level = logging.WARNING if job["keep_ms"] else logging.DEBUG
    try:
        await call_with_retries(store_first_id, get_store_timeout_s(sender))
    except ResultDroppedError as reason:
        message = "Queue %s: job %s has the unique key of job %s, but its id does not lead there: %s"
        log.log(level, message, job["queue"], job_id, first_id, reason)
    except KafkaError as error:
        if error.code not in DENIED_CODES:
            raise
        log.log(
            level,
            "Queue %s: job %s has the unique key of job %s, but its id does not lead there: %s\nFix: give this process"
            " the permissions to run the jobs of the queue.",
            job["queue"],
            job_id,
            first_id,
            error,
        )
