"""The database of an async engine of SQLAlchemy. Importing this module needs greenlet."""

import contextlib
import copy
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from typing import Any, Self

from sqlalchemy import Engine
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession
from sqlalchemy.util import greenlet_spawn

from redbroker.app.calls.threads import Threads
from redbroker.features.outbox.connection import SqlConnection
from redbroker.features.outbox.connector import Connector
from redbroker.features.outbox.open_transaction import OpenAsyncTransaction, Turns
from redbroker.features.outbox.own_transactions import call_or_discard
from redbroker.features.outbox.with_sqlalchemy.connection import SqlalchemyConnection
from redbroker.features.outbox.with_sqlalchemy.connector import EngineConnector
from redbroker.features.outbox.with_sqlalchemy.database import EngineDatabase
from redbroker.features.outbox.with_sqlalchemy.open_transaction import JOIN_MODE, SessionTransaction, keep_open
from redbroker.features.outbox.with_sqlalchemy.session_turns import SessionTurns


class AsyncEngineDatabase(EngineDatabase):
    """Runs the synchronous code of `EngineDatabase` in greenlets of SQLAlchemy, and not in threads."""

    is_async = True

    def __init__(self, engine: AsyncEngine) -> None:
        super().__init__(engine.sync_engine)
        self.source = engine
        self._async_engine = engine

    def create_connector(self, *, is_for_relay: bool) -> Connector:
        return AsyncEngineConnector(self._async_engine)

    async def connect_driver(self, threads: Threads) -> Any:
        return await greenlet_spawn(self._connect_driver)

    async def drop_pooled_connections(self) -> None:
        await self._async_engine.dispose()

    def copy_for_other_loop(self) -> Self:
        """Return a copy with a new pool. A connection works only in the event loop that has opened it."""
        engine = self._engine
        options = engine.get_execution_options()
        database = copy.copy(self)
        database._engine = Engine(engine.pool.recreate(), engine.dialect, engine.url, execution_options=options)
        database._async_engine = AsyncEngine(database._engine)
        return database

    @contextlib.asynccontextmanager
    async def open_async_transaction(self) -> AsyncIterator[OpenAsyncTransaction]:
        async with (
            self._async_engine.begin() as async_connection,
            AsyncSession(async_connection, join_transaction_mode=JOIN_MODE) as session,
        ):
            connection = async_connection.sync_connection
            assert connection is not None  # it has been started
            sync_transaction = SessionTransaction(session.sync_session, SqlalchemyConnection(connection))
            with keep_open(session.sync_session, connection):
                yield AsyncSessionTransaction(session, sync_transaction)


class AsyncEngineConnector(EngineConnector):
    """Calls the functions in the event loop, where the connections of an async engine belong."""

    def __init__(self, engine: AsyncEngine) -> None:
        super().__init__(engine.sync_engine)
        self._async_engine = engine

    async def _call_pooled[T](self, function: Callable[[SqlConnection], T]) -> T:
        async with self._async_engine.connect() as db:
            return await db.run_sync(lambda sync_db: call_or_discard(SqlalchemyConnection(sync_db), function))

    async def _run_blocking[T](self, function: Callable[[], T]) -> T:
        return await greenlet_spawn(function)


@dataclass(slots=True)
class AsyncSessionTransaction:
    """The `OpenAsyncTransaction` of a session."""

    db: AsyncSession
    sync: SessionTransaction

    async def run_sync[T](self, function: Callable[[], T]) -> T:
        return await self.db.run_sync(lambda _session: function())

    def start_turns(self) -> Turns:
        return SessionTurns(self.db, self.sync.connection.unwrapped)
