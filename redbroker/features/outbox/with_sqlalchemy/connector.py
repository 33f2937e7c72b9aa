"""Runs our own statements in a thread, each on a connection of an engine."""

import asyncio
import contextlib
import functools
from collections.abc import Callable

from sqlalchemy import Engine, NullPool

from redbroker.client.config import warn_once
from redbroker.features.outbox.connection import SqlConnection
from redbroker.features.outbox.connector import CLOSE_S, Claim, Connector
from redbroker.features.outbox.own_transactions import call_or_discard
from redbroker.features.outbox.with_sqlalchemy.connection import SqlalchemyConnection
from redbroker.features.outbox.with_sqlalchemy.internals import describe_sqlalchemy, get_pool_limit, is_unknown_pool
from redbroker.features.outbox.with_sqlalchemy.kept_connection import KeptConnection
from redbroker.features.outbox.with_sqlalchemy.pool_priority import CLAIM, PoolPriority, install_priority

UNKNOWN_POOL = (
    "RedBroker does not know how this pool of {library} works. So while the pool is full, the relay of the outbox waits"
    " for a connection like a handler, and events are late. Fix: upgrade RedBroker, or keep the pool larger than the"
    " number of handlers that run at once."
)


class EngineConnector(Connector):
    """Returns the connection to the pool after each call. `pool_priority` lets the relay go first there.

    Without a pool, it keeps the connection until `release`.
    """

    def __init__(self, engine: Engine) -> None:
        super().__init__()
        self._engine = engine
        self._priority: PoolPriority | None = None
        self._kept: KeptConnection | None = None

    async def call[T](self, function: Callable[[SqlConnection], T]) -> T:
        if not self.needs_release:
            return await self._call_pooled(function)
        if self._kept is None:
            self._kept = KeptConnection(self._engine)
        return await self._run_blocking(functools.partial(self._kept.call, function))

    @property
    def needs_release(self) -> bool:
        return isinstance(self._engine.pool, NullPool) and self._engine.dialect.name == "postgresql"

    async def release(self) -> None:
        kept = self._kept
        self._kept = None
        if kept is not None:
            await self._try_to_close(kept.close)

    def prepare_claims(self) -> bool:
        """Make the current pool serve claims, if it has a limit. Call this each time: `dispose` replaces the pool."""
        pool = self._engine.pool
        if is_unknown_pool(pool):
            _warn_of_unknown_pool()
            return False
        if get_pool_limit(pool) is None:
            return False
        self._priority = install_priority(self._engine)
        return True

    async def call_with_claim[T](self, function: Callable[[SqlConnection], T], claim: Claim) -> T:
        def call_connected(connection: SqlConnection) -> T:
            CLAIM.set(None)  # a hook of the application may take a connection too
            return function(connection)

        token = CLAIM.set(claim)
        try:
            result = await self.call(call_connected)
        finally:
            with contextlib.suppress(ValueError):  # if Python garbage collects this coroutine in another context
                CLAIM.reset(token)
        if self._priority is not None and self._priority.has_missed(claim, self._engine):
            _warn_of_unknown_pool()
        return result

    async def close(self) -> None:
        if self._priority is not None:
            await self._try_to_close(self._priority.end_turns)
        await super().close()

    async def _call_pooled[T](self, function: Callable[[SqlConnection], T]) -> T:
        def call_in_thread() -> T:
            with self._engine.connect() as db:
                return call_or_discard(SqlalchemyConnection(db), function)

        return await self._run_in_thread(call_in_thread)

    async def _try_to_close(self, close: Callable[[], None]) -> None:
        with contextlib.suppress(Exception):
            async with asyncio.timeout(CLOSE_S):
                await self._run_blocking(close)

    async def _run_blocking[T](self, function: Callable[[], T]) -> T:
        """Return the result of a synchronous function that uses the engine."""
        return await self._run_in_thread(function)


def _warn_of_unknown_pool() -> None:
    warn_once(UNKNOWN_POOL.format(library=describe_sqlalchemy()))
