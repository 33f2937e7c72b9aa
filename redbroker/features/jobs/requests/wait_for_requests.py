"""WaitForRequests: Waits until a queue has requests of the SDK, or a caller has replies. Kafka does not have this API.

* With an `address`, it waits for the replies of that caller. With an empty one, it waits for requests.
* It waits up to `max_wait_ms`, but at most as long as a Fetch. The SDK sends it on a connection of its own.
* It returns no data. If `has_any` is true, the client gets them with CallQueues.
"""

import asyncio
import contextlib
import re
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.request_context import Draining, RequestContext
from redbroker.features.jobs.apis import WAIT_FOR_REQUESTS
from redbroker.features.jobs.requests.permissions import (
    MEMBER_PERMISSIONS,
    READER_PERMISSIONS,
    require_queue_permissions,
)
from redbroker.features.jobs.storage.keys import RequestKeys
from redbroker.features.jobs.storage.store import ADDRESS_PATTERN


@WAIT_FOR_REQUESTS
async def wait_for_requests(request: Any, ctx: RequestContext) -> Any:
    """Wait until the key with the requests or the replies exists."""
    require_queue_permissions(ctx, READER_PERMISSIONS if request.address else MEMBER_PERMISSIONS, request.queue)
    if request.address and not re.fullmatch(ADDRESS_PATTERN, request.address):
        raise KafkaError(ErrorCode.INVALID_REQUEST, "This is no address of a caller.")
    key = RequestKeys(ctx.settings.key_prefix, request.queue).find_watched(request.address)
    wait_s = min(request.max_wait_ms, ctx.settings.fetch_wait_ms_max) / 1000
    try:
        has_any = await ctx.delay(wait_for_key(key, wait_s, ctx))
    except Draining:
        raise KafkaError(ErrorCode.NOT_LEADER_OR_FOLLOWER, "This worker stops.") from None
    return WAIT_FOR_REQUESTS.Response(has_any=has_any)


async def wait_for_key(key: bytes, wait_s: float, ctx: RequestContext) -> bool:
    """Return whether a key exists, or its channel has a message within `wait_s`."""
    has_message = asyncio.Event()
    with ctx.engine.notifications.listening(key, lambda _: has_message.set()):
        if await ctx.engine.storage.call(key, "EXISTS", key):
            return True
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await has_message.wait()
    return has_message.is_set()
