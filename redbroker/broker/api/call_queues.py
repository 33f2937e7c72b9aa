"""CallQueues: Delays, schedules, cancels and ends jobs of the SDK, and has their results. Kafka does not have this API.

* `Calls` in `redbroker/jobs/store.py` lists the calls, with their arguments and limits. Another one is
  UNSUPPORTED_VERSION. `broker/requests/queue_calls.py` has the permissions of each.
* The calls of a request run at the same time. Each has its own error, and none waits for an event.
* Those that can read much take turns. When they have used the bytes or the time of a request, the others do not begin.
  They are THROTTLING_QUOTA_EXCEEDED, and the client sends them again.
* Calls that store count for the client's quota to produce, those that read or cancel for its quota to consume.
  The jobs that a call loads count, too. Acknowledgements are free.
* Above the quota to consume, no call begins that counts for it. Otherwise LockJobs could get nothing.
"""

from __future__ import annotations

import asyncio
import math
from contextlib import nullcontext
from time import monotonic
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.quotas import Timed
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import short_message
from redbroker.broker.requests.queue_calls import LOADING, run
from redbroker.engine.log.log import values
from redbroker.jobs.call_format import CALLS_MAX, CONSUMING, JSON_BYTES_MAX
from redbroker.security.permissions import ERRORS, Permission
from redbroker.security.quotas import CONSUMER_BYTES, REQUEST_TIME

API = api(
    key=21_062,
    name="CallQueues",
    versions="0",
    flexible="0+",
    resource_permissions=(
        Permission.READ_GROUP,
        Permission.READ_TOPIC,
        Permission.WRITE_TOPIC,
        Permission.DESCRIBE_TOPIC,
        Permission.DESCRIBE_CONFIGS_GROUP,
        Permission.ALTER_CONFIGS_GROUP,
    ),
    request="""
        calls              []
            queue          str
            call           str
            topic_id       uuid
            arguments      bytes
            data           records
    """,
    response="""
        throttle_time_ms   i32
        error_code         i16
        error_message      str  0+  ?0+ =null
        results            []
            error_code     i16
            error_message  str  0+  ?0+ =null
            json           bytes
    """,
)
Result = API.response.struct("results")

FEW = ("read", "acknowledge", "copied")
FEW_AT_ONCE = 8
RESPONSE_BYTES = 4 << 20
TURNS_S = 0.1


@API
async def call_queues(request: Any, ctx: RequestContext) -> Any:
    if len(request.calls) > CALLS_MAX or sum(len(each.arguments) for each in request.calls) > JSON_BYTES_MAX:
        limits = f"{CALLS_MAX} calls, with {JSON_BYTES_MAX:,} bytes of arguments"
        raise KafkaError(ErrorCode.INVALID_REQUEST, f"A request can have at most {limits}.")
    turns = dict.fromkeys(LOADING, asyncio.Semaphore(1)) | dict.fromkeys(FEW, asyncio.Semaphore(FEW_AT_ONCE))
    quotas = ctx.broker.quotas
    nbytes = 0
    end_s = math.inf
    is_over_quota = any(each.call in CONSUMING for each in request.calls) and quotas.exceeded(CONSUMER_BYTES, ctx)

    async def result(call: Any) -> Any:
        nonlocal nbytes, end_s
        async with turns.get(call.call) or nullcontext():
            if call.call in turns:
                if nbytes > RESPONSE_BYTES or monotonic() > end_s or (is_over_quota and call.call in CONSUMING):
                    return Result(ErrorCode.THROTTLING_QUOTA_EXCEEDED)
                end_s = min(end_s, monotonic() + TURNS_S)
            timed = Timed(running := run(call, ctx))  # dispatch measures only the task of the request
            try:
                json = await (timed if quotas.active else running)
            except KafkaError as error:
                if error.code in ERRORS.values():
                    ctx.slow_down()
                return Result(error.code, short_message(error))
            finally:
                if quotas.active:
                    quotas.use(REQUEST_TIME, timed.seconds * 100, ctx)
            nbytes += len(json)
            return Result(json=json)

    return API.Response(results=await values(map(result, request.calls)))
