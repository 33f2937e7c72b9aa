"""Runs a loop of the product beside a test."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import anyio


@asynccontextmanager
async def running(loop: Callable[[], Awaitable[object]]) -> AsyncIterator[None]:
    """Run the function during the block, then cancel it. If it raises an error, the test fails."""
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(loop)
        yield
        tasks.cancel_scope.cancel()
