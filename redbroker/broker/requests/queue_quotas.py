"""The quotas of requests about queues. These pay for the jobs that they load, also if the response has none."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from redbroker.broker.quotas import overdrawn
from redbroker.engine.loads import counting_loads
from redbroker.security.quota_rates import PAUSE_S_MAX

if TYPE_CHECKING:
    from redbroker.broker.request_context import RequestContext

AT_ONCE = 2


def check_quota(quota: str, ctx: RequestContext) -> None:
    """Raise if the longest pause of the client cannot make up for what it has used."""
    if ctx.broker.quotas.exceeded(quota, ctx) and ctx.throttle_ms >= PAUSE_S_MAX * 1000:
        raise overdrawn(quota)


@asynccontextmanager
async def turn(kind: str, quota: str, ctx: RequestContext) -> AsyncIterator[None]:
    """For a request that can load many jobs. Few of each kind run at once for a user, with any number of clients."""
    async with ctx.broker.turns.setdefault((ctx.session.principal, kind), asyncio.Semaphore(AT_ONCE)):
        check_quota(quota, ctx)
        with counting_loads() as loads:
            try:
                yield
            finally:
                ctx.broker.quotas.use(quota, loads.nbytes, ctx)
