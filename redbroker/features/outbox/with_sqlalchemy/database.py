"""The database of a synchronous engine of SQLAlchemy, and all that an async engine has in common with it."""

import contextlib
import functools
import sys
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

from sqlalchemy import Connection, Engine
from sqlalchemy.orm import Session

from redbroker.app.calls.threads import Threads
from redbroker.features.outbox.connection import SqlConnection
from redbroker.features.outbox.connector import Connector
from redbroker.features.outbox.database import Database
from redbroker.features.outbox.dialects import check_dialect
from redbroker.features.outbox.lost_events import ReportLoss
from redbroker.features.outbox.open_transaction import OpenTransaction
from redbroker.features.outbox.table_schema import TableSchema
from redbroker.features.outbox.with_sqlalchemy.connection import SqlalchemyConnection, get_translated_schema
from redbroker.features.outbox.with_sqlalchemy.connector import EngineConnector
from redbroker.features.outbox.with_sqlalchemy.internals import get_pool_limit
from redbroker.features.outbox.with_sqlalchemy.open_transaction import JOIN_MODE, SessionTransaction, keep_open
from redbroker.features.outbox.with_sqlalchemy.session_connections import describe_database
from redbroker.features.outbox.with_sqlalchemy.uncommitted import (
    free_forgotten_sessions,
    listen_to_sessions,
    watch_events,
)
from redbroker.features.outbox.with_sqlalchemy.user_transactions import (
    begin_before_savepoints,
    call_in_async_transaction,
    check_transaction,
    listen_to_transactions,
    unwrap_session,
)
from redbroker.features.outbox.with_sqlalchemy.writes import listen_to_writes, track_writes


class EngineDatabase(Database):
    """The constructor raises ValueError if the database or the pool of the engine is not supported."""

    def __init__(self, engine: Engine) -> None:
        check_dialect(engine.dialect.name)
        if type(engine.pool).__name__ in ("StaticPool", "SingletonThreadPool"):
            raise ValueError("This engine has no separate connections. Fix: use SQLite with a file, not in memory.")
        super().__init__(engine, TableSchema(self._open_new_connection, get_translated_schema(engine)))
        self._engine = engine
        self.uses_pg8000 = engine.dialect.driver == "pg8000"
        listen_to_transactions()
        listen_to_writes()
        if engine.dialect.name == "sqlite":
            begin_before_savepoints(self._description)

    @functools.cached_property
    def _description(self) -> str:
        return describe_database(self._engine.url)

    @property
    def dialect(self) -> str:
        return self._engine.dialect.name

    @property
    def pool_size(self) -> int:
        pool = self._engine.pool
        return int(pool.size()) if hasattr(pool, "size") else 0

    @property
    def pool_limit(self) -> int | None:
        return get_pool_limit(self._engine.pool)

    def create_connector(self, *, is_for_relay: bool) -> Connector:
        return EngineConnector(self._engine)

    async def connect_driver(self, threads: Threads) -> Any:
        return await threads.run(self._connect_driver)

    async def drop_pooled_connections(self) -> None:
        self._engine.dispose()

    def forget_inherited_connections(self) -> None:
        self._engine.dispose(close=False)

    @contextlib.contextmanager
    def open_transaction(self, handler_name: str) -> Iterator[OpenTransaction]:
        with (
            self._engine.begin() as connection,
            Session(connection, join_transaction_mode=JOIN_MODE) as session,
            keep_open(session, connection),
        ):
            yield SessionTransaction(session, SqlalchemyConnection(connection))

    def call_in_transaction[T](self, db: Any, function: Callable[[SqlalchemyConnection], T]) -> T | Awaitable[T]:
        """Call a function with the connection of `db`, which can be async even if the engine is not."""
        db = unwrap_session(db)
        if hasattr(db, "run_sync"):  # async: this method is called again, with the synchronous counterpart
            return call_in_async_transaction(db, self.call_in_transaction, function)
        connection = check_transaction(db, self._engine, self._description)
        return function(SqlalchemyConnection(connection))

    def prepare_for_events(self) -> None:
        listen_to_sessions()

    def store_event(
        self, db: Any, insert: Callable[[SqlConnection], str], topic: str, report_loss: ReportLoss
    ) -> str | Awaitable[str]:
        """Call `insert` in the transaction `db`, and watch whether a commit follows."""
        is_scoped = hasattr(db, "session_factory")
        handled_error = sys.exception()  # an async session inserts in a greenlet, which has none
        db = unwrap_session(db)

        def insert_and_watch(connection: SqlalchemyConnection) -> str:
            writes = track_writes(connection.unwrapped)
            had_changes = writes.has_changes
            event_id = insert(connection)
            writes.has_changes = had_changes
            writes.event_topic = topic
            watch_events(
                db, connection.unwrapped, writes, report_loss, is_scoped=is_scoped, handled_error=handled_error
            )
            return event_id

        return self.call_in_transaction(db, insert_and_watch)

    def find_lost_events(self) -> None:
        free_forgotten_sessions()

    def _connect_driver(self) -> Any:
        """Return a new connection of the driver, from an empty copy of the pool, which has the application's hooks."""
        pooled = self._engine.pool.recreate().connect()
        pooled.rollback()  # such a hook may have begun a transaction
        driver = pooled.driver_connection
        pooled.detach()
        return driver

    @contextlib.contextmanager
    def _open_new_connection(self, current: SqlConnection) -> Iterator[SqlConnection]:
        """Open a new connection. The engine's pool may have none free, or one with the `search_path` of a tenant."""
        assert isinstance(current, SqlalchemyConnection)
        engine = self._engine
        if engine.dialect.is_async and not current.is_async:  # synchronous code cannot use it
            engine = current.unwrapped.engine
        pool = engine.pool.recreate()
        try:
            with Connection(engine, pool.connect()) as db:
                yield SqlalchemyConnection(db)
        finally:
            pool.dispose()
