"""The quotas of requests that pay for the records that they load, also if the response has none."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from time import monotonic
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.quotas import make_overdrawn_error
from redbroker.engine.loads import counting_loads
from redbroker.security.quota_rates import PAUSE_S_MAX
from redbroker.security.quotas import CONSUMER_BYTES

if TYPE_CHECKING:
    from redbroker.broker.request_context import RequestContext

CONCURRENT_MAX = 2
TURN_S = 15.0
"""The longest time for the wait and the work of a request. A command waits a little longer for its response."""


@contextmanager
def _charge_loads(quota: str, ctx: RequestContext, deadline_s: float) -> Iterator[None]:
    """Count the bytes that the block loads from Redis for a quota of the client.

    The work is stopped with a KafkaError after `deadline_s`, or when the client is so far above its quota that the
    longest throttle time cannot make up for it.
    """
    quotas = ctx.broker.quotas

    def charge() -> None:
        """Move the bytes that were loaded since the last call to the quota."""
        if loads.nbytes:
            quotas.use(quota, loads.nbytes, ctx)
            loads.nbytes = 0

    def charge_and_check() -> None:
        """Charge the loaded bytes. Raise KafkaError if the quota is overdrawn, or if the deadline has passed."""
        charge()
        if quotas.throttle_if_exceeded(quota, ctx) and ctx.throttle_ms >= PAUSE_S_MAX * 1000:
            raise make_overdrawn_error(quota)
        if monotonic() > deadline_s:
            message = f"The worker has stopped this after {TURN_S:.0f} seconds. fix: repeat it, or use --storage"
            raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, message)

    with counting_loads(charge_and_check) as loads:
        loads.page_bytes = quotas.find_page_bytes(ctx)
        charge_and_check()
        try:
            yield
        finally:
            charge()


def get_user_semaphore(category: str, ctx: RequestContext, concurrent_max: int) -> asyncio.Semaphore:
    """Return the semaphore that limits a user's concurrent requests of one category, across all of its clients.

    It is created on first use, with the limit `concurrent_max`.
    """
    return ctx.broker.turns.setdefault((ctx.session.user_or_machine, category), asyncio.Semaphore(concurrent_max))


@asynccontextmanager
async def limit_and_charge(
    category: str,
    quota: str,
    ctx: RequestContext,
    concurrent_max: int = CONCURRENT_MAX,
    *,
    waits_for_quota: bool = True,
) -> AsyncIterator[None]:
    """Run the block within the user's limit of concurrent requests, and charge the bytes that it loads to `quota`.

    First wait until fewer than `concurrent_max` requests of this category and user run. The block is stopped with a
    KafkaError `TURN_S` after this call, or when the client is far above its quota.

    With `waits_for_quota`, a client that is above its quota to consume first sleeps for its throttle time, as consumers
    do. Otherwise these requests could use up the quota that the user's consumers need. If that sleep would end after
    the deadline, raise THROTTLING_QUOTA_EXCEEDED.
    """
    deadline_s = monotonic() + TURN_S
    async with get_user_semaphore(category, ctx, concurrent_max):
        while waits_for_quota and quota == CONSUMER_BYTES and ctx.broker.quotas.throttle_if_exceeded(quota, ctx):
            throttle_s = ctx.throttle_ms / 1000
            if monotonic() + throttle_s > deadline_s:
                message = f"The quota {quota} is exceeded. Retry later, or increase the quota."
                raise KafkaError(ErrorCode.THROTTLING_QUOTA_EXCEEDED, message)
            ctx.throttle_ms = 0  # the delay is served here, so the response must not cause it again
            await asyncio.sleep(throttle_s)
        with _charge_loads(quota, ctx, deadline_s):
            yield
