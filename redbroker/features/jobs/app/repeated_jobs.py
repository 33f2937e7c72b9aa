"""Lets the retry of a handler skip a job with a generated id that an earlier attempt has stored.

Other jobs are records, which `Sender.store` skips. A job is sent again if the handler would otherwise miss it: if a
handler has cancelled its `unique` key, or has used its handle and it can give no result.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.errors import KafkaError
from redbroker.client.producer.validation import encode_record
from redbroker.features.jobs.app.job_uses import Use, watch_use
from redbroker.features.jobs.storage.repeated import call_with_retries

if TYPE_CHECKING:
    from redbroker.app.sending.handler_call import StoredSend
    from redbroker.app.sending.sender import Sender
    from redbroker.features.jobs.app.checked_options import CheckedOptions
    from redbroker.features.jobs.app.sent_job import SentJob
    from redbroker.features.jobs.rules.records import UniqueUntil

SendJob = Callable[[], Awaitable["SentJob"]]


class EarlierJob(NamedTuple):
    """A job that an attempt has stored: the `outcome` of its `StoredSend`. While it is on its way, that is a task."""

    job: SentJob
    cancellation: Use | None
    use_of_handle: Use | None


async def send_unless_stored(
    sender: Sender, queue: str, value: Any, options: CheckedOptions, unique_until: UniqueUntil, send: SendJob
) -> SentJob:
    """Await `send()` within a handler. But if an earlier attempt has stored an equal job, return that one."""
    key, value = sender.to_bytes(options.topic, options.key, value)
    key, value, headers, _ = encode_record(
        options.topic, key, value, options.headers, encode_key=None, encode_value=None
    )
    other_options = options._replace(key=None, headers=None)
    stored = sender.claim((other_options, unique_until), key, value, headers)
    if stored.outcome is not None and (earlier_job := await _find_earlier_job(stored)):
        return earlier_job
    cancellation = watch_use(queue, options.unique) if options.unique else None
    # If the handler is cancelled meanwhile, the job may be stored. Only a task that goes on can find that out.
    sending = sender.calls.start_call(_send_and_note(send, stored, cancellation, has_result=options.keep_ms > 0))
    sending.add_done_callback(lambda _: sending.cancelled() or sending.exception())  # so asyncio does not log it
    if not sending.done():
        stored.outcome = sending
        await asyncio.wait([sending])
    return sending.result()


async def _send_and_note(send: SendJob, stored: StoredSend, cancellation: Use | None, *, has_result: bool) -> SentJob:
    """Send a job, and note it in `stored` unless that fails or its `unique` key is taken."""
    try:
        job = await send()
    finally:
        stored.outcome = None
    if job.is_new:
        use_of_handle = watch_use(job.id) if has_result else None
        stored.outcome = EarlierJob(job, cancellation, use_of_handle)
    return job


async def _find_earlier_job(stored: StoredSend) -> SentJob | None:
    """Return the job that an earlier attempt has stored, or None if it must be sent again."""
    if isinstance(stored.outcome, asyncio.Task):
        await asyncio.wait([stored.outcome])
    await asyncio.sleep(0)  # otherwise a loop of skipped sends would block the event loop
    if not isinstance(stored.outcome, EarlierJob):
        return None
    job, cancellation, use_of_handle = stored.outcome
    if cancellation is not None and cancellation.has_happened:
        return None
    if use_of_handle is None or not use_of_handle.has_happened:
        return job
    try:
        can_give_result = await call_with_retries(job._can_give_result)
    except KafkaError:
        return None
    return job if can_give_result else None
