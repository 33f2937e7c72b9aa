"""WaitForResult: Returns the result of a job of the SDK as soon as it is stored. Kafka does not have this API.

* It waits up to `max_wait_ms`, but at most as long as a Fetch. The SDK sends it on a connection of its own.
* `value` is empty if the job has no result yet. If `has_waited` is false too, the client polls instead: the queue has
  no state under this id, the client is above its quota to consume, or the worker stops.
* What it loads and returns counts for the quota to consume.
"""

import asyncio
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.request_context import Draining, RequestContext
from redbroker.broker.requests.load_quotas import limit_and_charge
from redbroker.features.jobs.apis import WAIT_FOR_RESULT
from redbroker.features.jobs.requests.permissions import READER_PERMISSIONS, require_queue_permissions
from redbroker.features.jobs.rules.records import GENERATED_ID
from redbroker.features.jobs.storage.call_format import CALLS_MAX
from redbroker.features.jobs.storage.keys import ResultKeys
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.features.jobs.storage.results import parse_notified_result
from redbroker.security.quotas import CONSUMER_BYTES

if TYPE_CHECKING:
    from redbroker.features.jobs.storage.results import StoredJob


@WAIT_FOR_RESULT
async def wait_for_result(request: Any, ctx: RequestContext) -> Any:
    """Wait until a job of the queue has a result, and return it."""
    queue = request.queue
    job_id = request.job_id
    require_queue_permissions(ctx, READER_PERMISSIONS, queue)
    if not GENERATED_ID.fullmatch(job_id):
        raise KafkaError(ErrorCode.INVALID_REQUEST, "This is no id of a job.")
    if ctx.broker.quotas.throttle_if_exceeded(CONSUMER_BYTES, ctx):
        return WAIT_FOR_RESULT.Response()
    channel = ResultKeys(ctx.settings.key_prefix, job_id).result
    wait_s = min(request.max_wait_ms, ctx.settings.fetch_wait_ms_max) / 1000
    try:
        response = await ctx.delay(wait_on_channel(channel, queue, job_id, wait_s, ctx))
    except Draining:
        return WAIT_FOR_RESULT.Response()
    finally:
        ctx.engine.notifications.release(channel)  # otherwise the subscriptions of ended jobs would add up
    if ctx.permissions_changed:
        require_queue_permissions(ctx, READER_PERMISSIONS, queue)
    return response


async def wait_on_channel(channel: bytes, queue: str, job_id: str, wait_s: float, ctx: RequestContext) -> Any:
    """Load the state of a job after each notification, until it has a result or `wait_s` is over. Return the response.

    A small result is in its notification, and needs no further read. But a notification does not name a queue, and a
    job of another queue can get the id once this one has expired. So only the first notification after a read counts.
    """
    notifications = ctx.engine.notifications
    now_s = asyncio.get_running_loop().time
    end_s = now_s() + wait_s
    messages = list[bytes]()
    with notifications.reading(channel, messages.append):
        while True:
            messages.clear()
            counter = notifications.get_counter(channel)
            subscription = notifications.get_subscription(channel)
            job = await load_job(queue, job_id, ctx)
            if job is None or job.queue != queue:
                return WAIT_FOR_RESULT.Response()
            if job.value is not None:
                return WAIT_FOR_RESULT.Response(value=job.value)
            if now_s() >= end_s:
                return WAIT_FOR_RESULT.Response(has_waited=True)
            if notifications.get_subscription(channel) != subscription:
                continue  # the subscription has begun during the read, and the result may have come in between
            if not await notifications.wait({channel: counter}, required_growth=1, timeout_s=end_s - now_s()):
                return WAIT_FOR_RESULT.Response(has_waited=True)
            has_all_messages = subscription > 0 and notifications.get_subscription(channel) == subscription
            if messages and has_all_messages and (value := parse_notified_result(messages[0])):
                ctx.broker.quotas.use(CONSUMER_BYTES, len(value), ctx)
                return WAIT_FOR_RESULT.Response(value=value)


async def load_job(queue: str, job_id: str, ctx: RequestContext) -> StoredJob | None:
    """Load the state under a job's id, within the limits of the client. Of another queue's job, only `queue` is set."""
    async with limit_and_charge("call", CONSUMER_BYTES, ctx, CALLS_MAX, waits_for_quota=False):
        return await ctx.engine.part(JobParts).results.read(job_id, queue=queue)
