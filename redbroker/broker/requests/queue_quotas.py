"""The quotas of requests about queues. These pay for the jobs that they load, also if the response has none."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from time import monotonic
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.quotas import overdrawn
from redbroker.engine.loads import counting_loads
from redbroker.security.quota_rates import PAUSE_S_MAX
from redbroker.security.quotas import CONSUMER_BYTES

if TYPE_CHECKING:
    from redbroker.broker.request_context import RequestContext

AT_ONCE = 2
TURN_S = 15.0
"""A command waits a little longer for its response."""


@contextmanager
def _paying(quota: str, ctx: RequestContext, end_s: float) -> Iterator[None]:
    """Count what the block loads for a quota. It stops at `end_s`, or if the longest pause cannot make up for it."""
    quotas = ctx.broker.quotas

    def pay() -> None:
        if loads.nbytes:
            quotas.use(quota, loads.nbytes, ctx)
            loads.nbytes = 0

    def check() -> None:
        pay()
        if quotas.exceeded(quota, ctx) and ctx.throttle_ms >= PAUSE_S_MAX * 1000:
            raise overdrawn(quota)
        if monotonic() > end_s:
            message = f"The worker has stopped this after {TURN_S:.0f} seconds. fix: repeat it, or use --storage"
            raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, message)

    with counting_loads(check) as loads:
        check()
        try:
            yield
        finally:
            pay()


def semaphore_of(kind: str, ctx: RequestContext, at_once: int) -> asyncio.Semaphore:
    """Limits how many requests of a kind run at once for a user, with any number of clients."""
    return ctx.broker.turns.setdefault((ctx.session.holder, kind), asyncio.Semaphore(at_once))


@asynccontextmanager
async def turn(
    kind: str, quota: str, ctx: RequestContext, at_once: int = AT_ONCE, *, waits: bool = True
) -> AsyncIterator[None]:
    """Wait until few others of its kind run, and pay for what the block loads.

    `waits`: above the quota to consume, it first pauses as consumers do. Otherwise it could use all of their quota.
    """
    end_s = monotonic() + TURN_S
    async with semaphore_of(kind, ctx, at_once):
        while waits and quota == CONSUMER_BYTES and ctx.broker.quotas.exceeded(quota, ctx):
            if monotonic() + (pause_s := ctx.throttle_ms / 1000) > end_s:
                message = f"The quota {quota} is exceeded. Retry later, or increase the quota."
                raise KafkaError(ErrorCode.THROTTLING_QUOTA_EXCEEDED, message)
            ctx.throttle_ms = 0
            await asyncio.sleep(pause_s)
        with _paying(quota, ctx, end_s):
            yield
