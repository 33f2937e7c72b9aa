"""Replies to a request in the log of its queue: a job with `REQUEST_HEADER`, whose caller waits for its result.

Callers store requests so until they are updated, which is after their repliers.
"""

import math
from functools import partial
from typing import TYPE_CHECKING, Any

from redbroker.features.jobs.rules.expiry import read_expiry_ms
from redbroker.features.jobs.rules.records import read_job_id, to_state_id
from redbroker.features.jobs.storage.repeated import call_with_retries

if TYPE_CHECKING:
    from redbroker.features.jobs.app.job_processor import JobProcessor
    from redbroker.features.jobs.app.locked_partition import LockedJob
    from redbroker.features.jobs.app.replying.request_calls import RequestCalls
    from redbroker.features.jobs.storage.store import QueueStore


async def reply_to_logged_request(
    store: QueueStore,
    processor: JobProcessor,
    calls: RequestCalls,
    job: LockedJob,
    span: Any,
    start_by_s: float = math.inf,
) -> None:
    """Run a request unless it has begun before, is withdrawn or has expired. Store its reply, and finish it."""
    record = job.record
    deadline_ms = int(min(read_expiry_ms(record.headers, record.timestamp_ms), 2**53))  # by the clock of Redis
    attempt = processor.create_attempt(job)
    state = await call_with_retries(partial(store.read, to_state_id(read_job_id(record))))
    if calls.clock.now_ms() > deadline_ms:
        calls.note_late(processor.find_function(record))
    elif state is None and await attempt.begin(1):
        reply, error = await calls.call(record, deadline_ms, span)
        await attempt.store_result(reply)
        if error is not None:
            await calls.call_on_failure(record, error)
    job.finish()
