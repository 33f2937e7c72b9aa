"""Runs SQL through Django or SQLAlchemy: in the transaction of a caller, or in a short one of its own.

`dialects` describes how statements are written.
"""

import asyncio
import contextvars
import functools
import re
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Any, Protocol, Self

from redbroker.app.calls.threads import Threads
from redbroker.app.calls.untraced import untraced
from redbroker.base.background import cancel_and_wait, start_own_task
from redbroker.features.outbox.connection import Rows, SqlConnection
from redbroker.features.outbox.connector import Connector
from redbroker.features.outbox.dialects import check_dialect
from redbroker.features.outbox.lost_events import ReportLoss
from redbroker.features.outbox.open_transaction import OpenAsyncTransaction, OpenTransaction
from redbroker.features.outbox.prechecks import Prechecks
from redbroker.features.outbox.table_schema import TableSchema
from redbroker.features.outbox.tenant_tables import TenantTables

STATEMENT_S = 30.0
KEEP_S = 3.0
"""Without a pool, statements share a connection for so long. Then it is closed, even if further ones follow.

An open connection keeps a serverless database awake, and takes a server from a pooler in session mode. DROP DATABASE
waits five seconds for it.
"""
REFUSAL = re.compile(r"^(?:- host: .*)?(connection to server .* failed: FATAL: .*)", re.MULTILINE)
"""psycopg and psycopg2 give each address of a server its own line, so PostgreSQL's words may not be in the first."""


class AsyncTransaction(Protocol):
    """An `AsyncSession` or `AsyncConnection` of SQLAlchemy."""

    @property
    def stream_scalars(self) -> Any: ...


class Database(ABC):
    """The database of an outbox or inbox. `libraries.create_database` chooses the subclass for Django or SQLAlchemy.

    `source` is what the user has passed: an engine of SQLAlchemy, or the alias of one of Django's databases.
    """

    is_django = False
    is_async = False
    uses_pg8000 = False

    def __init__(self, source: object, schema: TableSchema) -> None:
        self.source = source
        self.schema = schema
        self.tenant_tables = TenantTables(schema)
        self.doubt_listeners: set[Callable[[], None]] = set()
        """They are called, in any thread, when there is a sign that the database may have been replaced."""

    def note_doubt(self) -> None:
        """Make the groups of an inbox look whether their database has gone back."""
        for listener in self.doubt_listeners.copy():
            listener()

    @property
    @abstractmethod
    def dialect(self) -> str:
        """The kind of database, as in `DIALECTS`. Reading it does not connect."""

    @property
    def pool_size(self) -> int:
        """How many connections the pool of an engine keeps open. It is 0 without such a pool."""
        return 0

    @property
    @abstractmethod
    def pool_limit(self) -> int | None:
        """How many connections the pool can have, or None if there is no limit."""

    def check_supported(self) -> None:
        """Raise ValueError if this kind of database is not supported. The start of an app calls this."""
        check_dialect(self.dialect)

    @abstractmethod
    def create_connector(self, *, is_for_relay: bool) -> Connector:
        """Return what gets the connections for one `Statements`."""

    @abstractmethod
    async def connect_driver(self, threads: Threads) -> Any:
        """Connect as the application does, and return the connection of the driver. It belongs to no pool."""

    @abstractmethod
    async def drop_pooled_connections(self) -> None:
        """Make the pool open new connections from now on."""

    def forget_inherited_connections(self) -> None:  # noqa: B027 - only SQLAlchemy needs it
        """In a forked process, make the pool open new connections, and leave those of the parent alone."""

    def copy_for_other_loop(self) -> Self:
        """Return a `Database` for use outside of the application's event loop. Only an async one needs a copy."""
        return self

    @abstractmethod
    def open_transaction(self, handler_name: str) -> AbstractContextManager[OpenTransaction]:
        """Open the transaction of a synchronous handler. It commits after the block, or rolls back if that raises."""

    def open_async_transaction(self) -> AbstractAsyncContextManager[OpenAsyncTransaction]:
        """Open the transaction of an async handler, which ends with the block. Raises TypeError unless `is_async`."""
        raise TypeError("The database is not async.")

    @abstractmethod
    def call_in_transaction[T](self, db: Any, function: Callable[[SqlConnection], T]) -> T | Awaitable[T]:
        """Call a function with the synchronous connection of the user's transaction `db`. A session is flushed first.

        Return its result, or an awaitable if `db` is async. Raises if `db` is no transaction of this database.
        """

    def run_in_transaction(self, db: Any, make_result: Callable[[Rows], Any], sql: str, *arguments: Any) -> Any:
        """Run a statement in the transaction `db`. Return `make_result(rows)`, or an awaitable if `db` is async."""

        def run(connection: SqlConnection) -> Any:
            return make_result(self.tenant_tables.execute(connection, sql, arguments))

        return self.call_in_transaction(db, run)

    def run_in_test_transaction(self, sql: str, *arguments: Any) -> Rows | None:
        """Run a statement in the transaction in which the library runs this thread's test. Return None without one."""
        return None

    def prepare_for_events(self) -> None:  # noqa: B027 - only SQLAlchemy needs it
        """Set up what `store_event` needs. An outbox calls this when it is declared."""

    def store_event(
        self, db: Any, insert: Callable[[SqlConnection], str], topic: str, report_loss: ReportLoss
    ) -> str | Awaitable[str]:
        """Call `insert`, which stores an event for `topic` and returns its id, as `call_in_transaction` does.

        `report_loss` is called later if the transaction is dropped by mistake.
        """
        return self.call_in_transaction(db, insert)

    def find_lost_events(self) -> None:  # noqa: B027 - only SQLAlchemy needs it
        """Report the losses of `store_event` that would otherwise show only later. It may be slow, as for a test."""


class Statements:
    """Runs statements one at a time, each in a transaction of its own: see `own_transactions`."""

    def __init__(self, database: Database, *, is_for_relay: bool = False) -> None:
        self._database = database
        self._connector = database.create_connector(is_for_relay=is_for_relay)
        self._lock = asyncio.Lock()
        self._prechecks = Prechecks(database.schema)
        self._release_task: asyncio.Task[None] | None = None
        self.failure_count = 0

    async def run(self, sql: str, *arguments: Any, only_if: str | None = None) -> Rows:
        """Run a statement, commit it, and return its rows. Raises the errors of the driver, or TimeoutError.

        If the SQL condition `only_if` is false, the statement may be skipped, and has no rows: see `prechecks`.
        """

        def run_statement(db: SqlConnection) -> Rows:
            run = functools.partial(db.run_and_commit, self._database.schema.execute, sql, arguments)
            return run() if only_if is None else self._prechecks.run_if(db, only_if, run)

        return await self.call(run_statement)

    async def call[T](self, function: Callable[[SqlConnection], T]) -> T:
        """Call a function with a synchronous connection, which is discarded if it raises. Return its result."""
        try:
            async with self._lock, asyncio.timeout(STATEMENT_S):
                self._plan_release()
                with untraced():
                    return await self._call(function)
        except Exception:
            self.failure_count += 1
            self._database.note_doubt()  # a restore or a failover ends the connections
            raise

    async def close(self) -> None:
        """Give up the connections that are kept between statements, and end the threads."""
        await cancel_and_wait(self._release_task)
        await self._connector.close()

    def _plan_release(self) -> None:
        """Close the connection of the next statement after `KEEP_S`, unless that is planned already or needless."""
        is_planned = self._release_task is not None and not self._release_task.done()
        if not is_planned and self._connector.needs_release:
            # The caller's context may belong to a handler, or lead to the thread and the connection of a test.
            self._release_task = start_own_task(self._release_later(), context=contextvars.Context())

    async def _release_later(self) -> None:
        await asyncio.sleep(KEEP_S)
        async with self._lock:
            await self._connector.release()

    async def _call[T](self, function: Callable[[SqlConnection], T]) -> T:
        return await self._connector.call(function)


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
