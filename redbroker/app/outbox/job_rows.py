"""Stores in Redis what `app.job(id)` needs for a row of the outbox that is a job with `result=`."""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, Any

from redbroker.app.jobs.duplicates import encode_duplicate, parse_first_id
from redbroker.app.jobs.stores import get_queue_store, get_store_timeout_s
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.jobs.origin import Origin
from redbroker.jobs.repeated import call_with_retries
from redbroker.jobs.store import ResultDroppedError

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender

log = logging.getLogger("redbroker.app.outbox.relay")

DUPLICATE_MS = 86_400_000
"""The id of a duplicate leads to the first job for so long after that is due, plus the duration in `result=`. The end
of the first job does not delete it, so a longer time would fill Redis if there are many duplicates."""
DENIED_CODES = (ErrorCode.TOPIC_AUTHORIZATION_FAILED, ErrorCode.GROUP_AUTHORIZATION_FAILED)
"""With `kafka://`, a process that may only send jobs cannot read or store results. It still sends the rows."""


def build_origin(job: dict[str, Any], value: bytes | None) -> Origin | None:
    """Return the first state of a job from the options and the value in its row. Without `result=`, it has none."""
    if not job["keep_ms"]:
        return None
    call = bytes(value or b"").decode() if job.get("stores_call") else ""
    return Origin(job["function"], job["keep_ms"], job["due_ms"], call=call)


async def is_known_duplicate(sender: Sender, job_id: str, job: dict[str, Any]) -> bool:
    """Return whether this row was sent before, and was a duplicate then. Raises KafkaError.

    It must not become a job now: the first one may have been cancelled through its id.
    """
    if not (job["unique"] and job["keep_ms"]):
        return False
    store = get_queue_store(sender, job["queue"])
    try:
        state = await call_with_retries(partial(store.read, job_id), get_store_timeout_s(sender))
    except KafkaError as error:
        if error.code not in DENIED_CODES:
            raise
        return False
    return state is not None and parse_first_id(state.value) is not None


async def store_duplicate(sender: Sender, topic: str, job_id: str, job: dict[str, Any], first_id: str) -> None:
    """Store that the id of a row leads to the job `first_id`, which has its `unique` key. Raises KafkaError."""
    store = get_queue_store(sender, job["queue"])

    async def store_first_id() -> None:
        first = await store.read(first_id)
        delay_ms = 0 if first is None else max(0, Origin.from_state(first).due_ms - first.now_ms)
        await store.end(job_id, topic, delay_ms + DUPLICATE_MS + job["keep_ms"], encode_duplicate(first_id))

    try:
        await call_with_retries(store_first_id, get_store_timeout_s(sender))
    except ResultDroppedError as reason:
        message = "Queue %s: job %s has the unique key of job %s, but its id does not lead there: %s"
        log.warning(message, job["queue"], job_id, first_id, reason)
    except KafkaError as error:
        if error.code not in DENIED_CODES:
            raise
        log.warning(
            "Queue %s: job %s has the unique key of job %s, but its id does not lead there: %s Fix: give this process"
            " the permissions to run the jobs of the queue.",
            job["queue"],
            job_id,
            first_id,
            error,
        )
