"""Runs SQL through Django or SQLAlchemy: in the transaction of a caller, or in a short one of its own.

`dialects` describes how statements are written.
"""

import asyncio
import contextlib
import functools
import re
from collections.abc import Callable
from importlib import import_module
from typing import Any, Protocol

from redbroker.app.calls.threads import Threads
from redbroker.features.outbox.dialects import Rows as Rows
from redbroker.features.outbox.dialects import check_dialect
from redbroker.features.outbox.own_transactions import call_or_discard, run_with_django, run_with_sqlalchemy
from redbroker.features.outbox.prechecks import Prechecks
from redbroker.features.outbox.session_connections import describe_database
from redbroker.features.outbox.table_schema import TableSchema
from redbroker.features.outbox.tenant_tables import TenantTables
from redbroker.features.outbox.user_transactions import (
    call_in_async_transaction,
    check_django_transaction,
    check_sqlalchemy_transaction,
    listen_to_transactions,
    unwrap_session,
)

STATEMENT_S = 30.0
CLOSE_S = 1.0
HANGING_MAX = 8
REFUSAL = re.compile(r"^(?:- host: .*)?(connection to server .* failed: FATAL: .*)", re.MULTILINE)
"""psycopg and psycopg2 give each address of a server its own line, so PostgreSQL's words may not be in the first."""


class AsyncTransaction(Protocol):
    """An `AsyncSession` or `AsyncConnection` of SQLAlchemy."""

    @property
    def stream_scalars(self) -> Any: ...


class Database:
    """Runs statements in the transactions of the user's code.

    `source` is an engine of SQLAlchemy, or the alias of one of Django's databases. The constructor raises TypeError or
    ValueError if it is neither, or is not supported.
    """

    def __init__(self, source: Any) -> None:
        self.source = source
        self.is_django = isinstance(source, str)
        _check_source(source)
        self.schema = TableSchema(source)
        self.tenant_tables = TenantTables(self.schema)
        if not self.is_django:
            listen_to_transactions()

    @functools.cached_property
    def _description(self) -> str:
        return describe_database(self.source.url)

    @property
    def dialect(self) -> str:
        """The kind of database, as in `DIALECTS`."""
        if self.is_django:
            return str(import_module("django.db").connections[self.source].vendor)
        return str(self.source.dialect.name)

    async def drop_pooled_connections(self) -> None:
        """Make an engine open new connections. Django closes those of a thread after each failed call anyway."""
        if hasattr(self.source, "sync_engine"):
            await self.source.dispose()
        elif not self.is_django:
            self.source.dispose()

    def run_in_transaction(
        self, db: Any, make_result: Callable[[Rows], Any], sql: str, *arguments: Any, strict: bool = False
    ) -> Any:
        """Run a statement in the transaction `db`. Return `make_result(rows)`, or an awaitable if `db` is async."""

        def run(connection: Any) -> Any:
            return make_result(self.tenant_tables.execute(connection, sql, arguments))

        return self.call_in_transaction(db, run, strict=strict)

    def call_in_transaction(self, db: Any, function: Callable[[Any], Any], *, strict: bool) -> Any:
        """Call a function with the synchronous connection of the transaction `db`. A session is flushed first.

        Return its result, or an awaitable if `db` is async. Raises if `db` is no transaction of this database. With
        `strict`, a session must not have two connections to it.
        """
        db = unwrap_session(db)
        if hasattr(db, "run_sync"):  # async: this method is called again, with the synchronous counterpart
            return call_in_async_transaction(db, functools.partial(self.call_in_transaction, strict=strict), function)
        if self.is_django:
            return function(check_django_transaction(db, self.source))
        return function(check_sqlalchemy_transaction(db, self.source, self._description, strict=strict))


class Statements:
    """Runs statements one at a time, each in a transaction of its own: see `own_transactions`."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._threads = Threads()
        self._lock = asyncio.Lock()
        self._prechecks = Prechecks(database.schema)

    async def run(self, sql: str, *arguments: Any, only_if: str | None = None) -> Rows:
        """Run a statement, commit it, and return its rows. Raises the errors of the driver, or TimeoutError.

        If the SQL condition `only_if` is false, the statement may be skipped, and has no rows: see `prechecks`.
        """
        run_on = run_with_django if self._database.is_django else run_with_sqlalchemy

        def run_statement(db: Any) -> Rows:
            run = functools.partial(run_on, db, self._database.schema, sql, arguments)
            return run() if only_if is None else self._prechecks.run_if(db, only_if, run)

        return await self.call(run_statement)

    async def call[T](self, function: Callable[[Any], T]) -> T:
        """Call a function with a synchronous connection, which is discarded if it raises. Return its result."""
        async with self._lock, asyncio.timeout(STATEMENT_S):
            return await self._call(function)

    async def close(self) -> None:
        """Close the connection of Django, if that is used, and end the threads."""
        if self._database.is_django:
            with contextlib.suppress(Exception):
                async with asyncio.timeout(CLOSE_S):
                    await self._threads.run(self._close_django)
        self._threads.close()

    async def _call[T](self, function: Callable[[Any], T]) -> T:
        result: T
        if hasattr(self._database.source, "sync_engine"):  # an async engine of SQLAlchemy
            async with self._database.source.connect() as db:
                result = await db.run_sync(call_or_discard, function)
        elif self._threads.late_call_count >= HANGING_MAX:
            raise TimeoutError(f"{HANGING_MAX} earlier statements still wait for the database")
        else:
            result = await self._threads.run(self._call_in_thread, function)
        return result

    def _call_in_thread[T](self, function: Callable[[Any], T]) -> T:
        source = self._database.source
        if not self._database.is_django:
            with source.connect() as db:
                return call_or_discard(db, function)
        db = import_module("django.db").connections[source]
        result = call_or_discard(db, function)
        if not self._keeps_django_connection(db):
            self._close_django()
        return result

    def _keeps_django_connection(self, db: Any) -> bool:
        """Return whether the thread stays connected between statements. A connection of a pool is needed by others."""
        return getattr(db, "pool", None) is None

    def _close_django(self) -> None:
        db = import_module("django.db").connections[self._database.source]
        if not db.in_atomic_block:  # a test's transaction must stay open
            db.close()


def describe_error(error: BaseException) -> str:
    """Return one line about an error, without the statement and its arguments. For a missing table, add the fix."""
    if isinstance(error, TimeoutError) and not error.args:
        return "TimeoutError: no connection or no answer in time"
    message = str(error)
    if type(error).__name__ == "OperationalError" and (refusal := REFUSAL.search(message)):
        message = refusal[1]
    line = f"{type(error).__name__}: {message}".splitlines()[0].replace("\0", "")[:1_000]
    is_table_missing = re.search(r'no such table|relation "[^"]+" does not exist', line)
    return f"{line}. Fix: add outbox_tables(…) to your models, and migrate" if is_table_missing else line


def _check_source(source: Any) -> None:
    """Raise TypeError or ValueError unless `source` is a supported engine, or can be an alias of Django."""
    if isinstance(source, str):
        if "://" in source:
            raise TypeError("A URL is no database. Fix: pass sqlalchemy.create_engine(url).")
        return
    if not hasattr(source, "pool"):
        raise TypeError(f'A {type(source).__name__} is no database. Fix: pass an engine, or "default" for Django.')
    check_dialect(source.dialect.name)
    if type(source.pool).__name__ in ("StaticPool", "SingletonThreadPool"):
        raise ValueError("This engine has no separate connections. Fix: use SQLite with a file, not in memory.")
