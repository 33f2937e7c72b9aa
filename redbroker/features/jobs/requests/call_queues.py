"""CallQueues: Delays, schedules, cancels and ends jobs of the SDK, and has their results. Kafka does not have this API.

* `Calls` in `redbroker/features/jobs/storage/store.py` lists the calls, with their arguments and limits. Another one is
  UNSUPPORTED_VERSION. `features/jobs/requests/permissions.py` has the permissions of each.
* The calls of a request run at the same time. Each has its own error, and none waits for an event.
* If `end` has not stored the result, as in a full Redis, it has an `error_message` without an error code.
* Those that can read much take turns. When they have used the bytes or the time of a request, the others do not begin.
  They are THROTTLING_QUOTA_EXCEEDED, and the client sends them again.
* Calls that store count for the client's quota to produce, those that read or cancel for its quota to consume.
  The jobs that a call loads count, too. Acknowledgements and the calls for limits are free.
* Above the quota to consume, no call begins that counts for it. Otherwise LockJobs could get nothing.
"""

import asyncio
import math
from contextlib import nullcontext
from time import monotonic
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.error_messages import format_error_message
from redbroker.broker.quotas import Timed
from redbroker.broker.request_context import RequestContext
from redbroker.engine.log.log import gather_results
from redbroker.features.jobs.apis import CALL_QUEUES
from redbroker.features.jobs.requests.calls import LOADING_CALLS, run_call
from redbroker.features.jobs.storage.call_format import CALLS_MAX, CONSUMING_CALLS, JSON_BYTES_MAX
from redbroker.features.jobs.storage.store import ResultDroppedError
from redbroker.security.permissions import ERRORS
from redbroker.security.quotas import CONSUMER_BYTES, REQUEST_TIME

Result = CALL_QUEUES.response.struct("results")

LIMITED_CALLS = (
    "read",
    "acknowledge",
    "copied",
    "take_permits",
    "take_key_permits",
    "park",
    "parked_keys",
    "line_up",
    "advance_lines",
    "wake",
    "read_set",
    "cancel_set",
    "take_due_sets",
    "take_requests",
    "read_replies",
)
LIMITED_AT_ONCE = 8
"""So many of the `LIMITED_CALLS` of one request run at the same time."""
RESPONSE_BYTES = 4 << 20
"""When the results have more bytes, no further call begins that has waited for a semaphore."""
BEGIN_WINDOW_S = 0.1
"""Calls that wait for a semaphore can begin for so long after the first of them."""


@CALL_QUEUES
async def call_queues(request: Any, ctx: RequestContext) -> Any:
    """Run the calls of a request concurrently, and return the result or the error of each, in their order."""
    if len(request.calls) > CALLS_MAX or sum(len(call.arguments) for call in request.calls) > JSON_BYTES_MAX:
        limits = f"{CALLS_MAX} calls, with {JSON_BYTES_MAX:,} bytes of arguments"
        raise KafkaError(ErrorCode.INVALID_REQUEST, f"A request can have at most {limits}.")
    # Calls that can read much data are limited by a semaphore, which is found by the name of the call. All
    # `LOADING_CALLS` share one semaphore, and all `LIMITED_CALLS` share another.
    semaphores = dict.fromkeys(LOADING_CALLS, asyncio.Semaphore(1))
    semaphores |= dict.fromkeys(LIMITED_CALLS, asyncio.Semaphore(LIMITED_AT_ONCE))
    quotas = ctx.broker.quotas
    response_bytes = 0
    deadline_s = math.inf  # is set when the first call with a semaphore begins
    has_consuming_call = any(call.call in CONSUMING_CALLS for call in request.calls)
    is_over_quota = has_consuming_call and quotas.throttle_if_exceeded(CONSUMER_BYTES, ctx)

    async def run_within_limits(call: Any) -> Any:
        """Run one call and return its `Result`.

        A call that can read much data first waits for its semaphore. It is then rejected with THROTTLING_QUOTA_EXCEEDED
        if the response is already too large, if the deadline has passed, or if the call counts for the quota to consume
        and the client is above that quota. The client then sends the call again.
        """
        nonlocal response_bytes, deadline_s
        async with semaphores.get(call.call) or nullcontext():
            if call.call in semaphores:
                is_request_used_up = response_bytes > RESPONSE_BYTES or monotonic() > deadline_s
                if is_request_used_up or (is_over_quota and call.call in CONSUMING_CALLS):
                    return Result(ErrorCode.THROTTLING_QUOTA_EXCEEDED)
                deadline_s = min(deadline_s, monotonic() + BEGIN_WINDOW_S)
            running_call = run_call(call, ctx)
            # Each call runs in its own task, which dispatch does not measure. So its time is measured here, for the
            # quota of request time.
            timed_call = Timed(running_call)
            try:
                json = await (timed_call if quotas.active else running_call)
            except ResultDroppedError as dropped:
                # No error code: the call has not failed, and the job should end without its result.
                return Result(error_message=str(dropped), json=b"null")
            except KafkaError as error:
                if error.code in ERRORS.values():  # the client lacks a permission
                    ctx.slow_down()
                return Result(error.code, format_error_message(error))
            finally:
                if quotas.active:
                    quotas.use(REQUEST_TIME, timed_call.seconds * 100, ctx)  # this quota is in percent of a second
            response_bytes += len(json)
            return Result(json=json)

    results = await gather_results(map(run_within_limits, request.calls))
    return CALL_QUEUES.Response(results=results)
