"""Runs statements on a synchronous `Connection` of SQLAlchemy. Its driver may be async."""

import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any

from sqlalchemy import Connection, Engine

from redbroker.features.outbox.connection import Execute, Rows, SqlConnection
from redbroker.features.outbox.dialects import execute_in_driver
from redbroker.features.outbox.drivers import commit_in_driver, count_with_cursor, is_from_psycopg_pool
from redbroker.features.outbox.own_transactions import ISOLATION, run_between_begin_and_commit, run_with_idle_limit
from redbroker.features.outbox.with_sqlalchemy.internals import (
    call_around_statements,
    can_raise_as_own_error,
    raise_as_own_error,
)
from redbroker.features.outbox.with_sqlalchemy.writes import LOOK, check_statement, track_writes

KNOWN_DRIVERS = ("psycopg", "psycopg2", "asyncpg", "pg8000")
"""The drivers for PostgreSQL with which `count_rows` works."""


class SqlalchemyConnection(SqlConnection):
    """Wraps a `Connection`."""

    def __init__(self, db: Connection) -> None:
        self._db = db
        self.dialect = db.dialect.name
        self.parameter_style = db.dialect.paramstyle
        self.is_async = db.dialect.is_async

    @property
    def unwrapped(self) -> Connection:
        return self._db

    @property
    def driver(self) -> Any:
        return self._db.connection.driver_connection

    @property
    def _sync_driver(self) -> Any:
        """The connection of the driver. For an async driver, it is SQLAlchemy's synchronous adapter."""
        return self._db.connection.dbapi_connection

    @property
    def translated_schema(self) -> str | None:
        return get_translated_schema(self._db)

    def fetch_rows(self, sql: str, arguments: Sequence[Any]) -> Rows:
        result = self._db.exec_driver_sql(sql, [arguments])
        return list(result.all()) if result.returns_rows else []

    def change_rows(self, sql: str, arguments: Sequence[Any]) -> int:
        return self._db.exec_driver_sql(sql, [arguments]).rowcount

    def open_driver_cursor(self) -> Any:
        return self._db.connection.cursor()

    def run_and_commit(self, execute_in_schema: Execute[Rows], sql: str, arguments: Sequence[Any]) -> Rows:
        if self.dialect == "sqlite":
            return self._run_on_sqlite(sql, arguments)
        return self._run_on_postgresql(execute_in_schema, sql, arguments)

    def discard(self) -> None:
        self._db.invalidate()

    def can_count_rows(self) -> bool:
        return self._db.dialect.driver in KNOWN_DRIVERS

    def count_rows(self, query: str) -> int:
        driver = self._sync_driver
        commit_in_driver(driver)  # a `checkout` event may have run a query
        if self._db.dialect.driver == "asyncpg":
            status = driver.run_async(lambda connection: connection.execute(query))
            return int(status.removeprefix("SELECT "))
        autocommit = driver.autocommit
        driver.autocommit = True
        try:
            return count_with_cursor(driver, query)
        finally:
            driver.autocommit = autocommit

    def has_foreign_pool(self) -> bool:
        """Return whether the engine's `creator` has taken the connection from a pool of psycopg."""
        return is_from_psycopg_pool(self.driver)

    def may_be_bypassed(self) -> bool:
        return can_raise_as_own_error(self._db) and self.is_transaction_intact()

    def has_statement_hooks(self) -> bool:
        events = self._db.dispatch
        dialect_events = self._db.dialect.dispatch
        has_dialect_hook = any(listener is not check_statement for listener in dialect_events.do_execute)
        return bool(events.before_cursor_execute or events.after_cursor_execute or has_dialect_hook)

    @contextlib.contextmanager
    def convert_errors(self, sql: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            raise_as_own_error(self._db, error, sql)
            raise

    def call_before_statements(self, check: Callable[[], None]) -> AbstractContextManager[object]:
        """Call `check` before each statement from now on, until the `Connection` is closed."""
        call_around_statements(self._db, check)
        return contextlib.nullcontext()

    @contextlib.contextmanager
    def show_statements(self, look: Callable[[str], None]) -> Iterator[None]:
        vars(self._db)[LOOK] = look
        try:
            yield
        finally:
            del vars(self._db)[LOOK]

    def call_at_commit(self, callback: Callable[[], None]) -> None:
        track_writes(self._db).at_commit.append(callback)

    def list_commit_callbacks(self) -> Iterable[object]:
        return reversed(track_writes(self._db).at_commit)

    def is_transaction_intact(self) -> bool:
        return self._db.in_transaction() and not self._db.invalidated

    def _run_on_postgresql(self, execute_in_schema: Execute[Rows], sql: str, arguments: Sequence[Any]) -> Rows:
        """Run a statement in a transaction that the driver begins, as it does for the application.

        So it works through PgBouncer if the engine does. All that it sets ends with the transaction.
        """
        driver = self._sync_driver
        if driver.autocommit:
            return run_between_begin_and_commit(self, execute_in_schema, sql, arguments)
        # The level must be set before any query, so also before those of the application's `begin` events. After an
        # error here, the next statement fails too. SQLAlchemy sees that, and replaces all connections if the server is
        # gone.
        with contextlib.suppress(self._db.dialect.loaded_dbapi.Error):
            commit_in_driver(driver)  # a `checkout` event may have run a query
            # RDS Proxy pins a connection at any other SET than SET LOCAL, so this is not SET TRANSACTION.
            execute_in_driver(self, f"SET LOCAL transaction_isolation = '{ISOLATION}'")
        rows = run_with_idle_limit(self, execute_in_schema, sql, arguments)
        self._db.commit()
        return rows

    def _run_on_sqlite(self, sql: str, arguments: Sequence[Any]) -> Rows:
        """Run a statement that commits itself, and restore the driver's setting.

        SQLAlchemy's AUTOCOMMIT would restore its own default, and not what a `connect` event has set. It would also
        call the `begin` events, which may lock the whole database.
        """
        driver = self._sync_driver
        isolation_level = driver.isolation_level
        driver.isolation_level = None
        rows = execute_in_driver(self, sql, arguments)
        driver.commit()  # with sqlite3's `autocommit=False`, a transaction is always open
        driver.isolation_level = isolation_level
        return rows


def get_translated_schema(bind: Engine | Connection) -> str | None:
    """Return the default schema in the `schema_translate_map` of an engine or connection."""
    translate_map = bind.get_execution_options().get("schema_translate_map") or {}
    return translate_map.get(None)
