"""Runs SQL through Django or SQLAlchemy: in the transaction of a caller, or as a statement that commits itself.

Statements have `?` for an argument, `IN ?` for a list, and `NOW_MS` for the time of the database.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import itertools
import json
import re
from collections.abc import Callable, Sequence
from importlib import import_module
from typing import Any, Protocol

from redbroker.app.calls.threads import Threads
from redbroker.base.timeouts import timeout

Rows = list[Any]
STATEMENT_S = 30.0
CLOSE_S = 1.0
HANGING_MAX = 8
DIALECTS = {  # the SQL for `NOW_MS`, and for `IN ?`
    "postgresql": ("CAST(EXTRACT(EPOCH FROM statement_timestamp()) * 1000 AS BIGINT)", "= ANY(?)"),
    "sqlite": ("CAST((julianday('now') - 2440587.5) * 86400000 AS INTEGER)", "IN (SELECT value FROM json_each(?))"),
}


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
        if self.is_django and "://" in source:
            raise TypeError("A URL is no database. Fix: pass sqlalchemy.create_engine(url).")
        if self.is_django:
            return
        if not hasattr(source, "pool"):
            raise TypeError(f'A {type(source).__name__} is no database. Fix: pass an engine, or "default" for Django.')
        _check_dialect(source.dialect.name)
        if type(source.pool).__name__ in ("StaticPool", "SingletonThreadPool"):
            raise ValueError("This engine has no separate connections. Fix: use SQLite with a file, not in memory.")

    def run_in_transaction(self, db: Any, make_result: Callable[[Rows], Any], sql: str, *arguments: Any) -> Any:
        """Run a statement in the transaction `db`. Return `make_result(rows)`, or a coroutine if `db` is async."""
        if hasattr(db, "session_factory"):  # a scoped session
            db = db()
        if hasattr(db, "run_sync"):  # async: `run_sync` calls this method again, with the synchronous counterpart
            return _require_await_before_commit(db, self.run_in_transaction, make_result, sql, *arguments)
        connection = self._check_django_transaction(db) if self.is_django else self._check_sqlalchemy_transaction(db)
        rows = _execute(connection, sql, arguments)
        return make_result(rows)

    def _check_django_transaction(self, db: Any) -> Any:
        """Return `db`. Raises unless it is Django's connection to this database, within a transaction."""
        if getattr(db, "alias", None) != self.source:
            raise TypeError(f"The first argument is wrong. Fix: pass django.db.connections[{self.source!r}].")
        if db.get_autocommit():
            raise RuntimeError("No transaction is open. Fix: call this within `with transaction.atomic():`.")
        return db

    def _check_sqlalchemy_transaction(self, db: Any) -> Any:
        """Return the connection of a session or connection, in a transaction. Flush a session; begin one if needed.

        Raises if it belongs to another database, or commits each statement by itself.
        """
        if hasattr(db, "get_bind"):  # a session
            # The flush locks the changed rows before the event gets its id. So if two transactions change the same row,
            # the ids of their events are in the order of their commits.
            db.flush()
            db = db.connection()
        if not hasattr(db, "exec_driver_sql"):
            raise TypeError("The first argument is wrong. Fix: pass your session or connection of SQLAlchemy.")
        actual = _describe_database(db.engine.url)
        expected = _describe_database(self.source.url)
        if actual != expected:
            raise ValueError(
                f"The transaction is in the database {actual}, not in {expected}. Fix: use the same engine."
            )
        if not db.in_transaction():
            db.begin()
        if db.dialect.name == "sqlite":
            driver = db.connection.driver_connection
            commits_itself = driver.isolation_level is None and not driver.in_transaction
        else:
            commits_itself = db.connection.dbapi_connection.autocommit
        if commits_itself:
            raise RuntimeError("No transaction is open. Fix: use a connection without AUTOCOMMIT.")
        return db


class Statements:
    """Runs statements that commit themselves, one at a time.

    No statement leaves a lock or other state behind, so a frozen process delays no other one.
    """

    def __init__(self, database: Database) -> None:
        self._alias = database.source
        self._threads = Threads()
        self._lock = asyncio.Lock()
        self._engine: Any = None
        if not database.is_django:
            self._engine = database.source.execution_options(isolation_level="AUTOCOMMIT")

    async def run(self, sql: str, *arguments: Any) -> Rows:
        """Run a statement, commit it, and return its rows. Raises the errors of the driver, or TimeoutError."""
        rows: Rows
        async with self._lock, timeout(STATEMENT_S):
            if hasattr(self._engine, "sync_engine"):  # an async engine of SQLAlchemy
                async with self._engine.begin() as db:
                    rows = await db.run_sync(_execute, sql, arguments)
            elif self._threads.late_call_count >= HANGING_MAX:
                raise TimeoutError(f"{HANGING_MAX} earlier statements still wait for the database")
            else:
                rows = await self._threads.run(self._run_in_thread, sql, arguments)
        return rows

    async def close(self) -> None:
        """Close the connection of Django, if that is used, and end the threads."""
        if self._engine is None:
            with contextlib.suppress(Exception):
                async with timeout(CLOSE_S):
                    await self._threads.run(self._close_django)
        self._threads.close()

    def _run_in_thread(self, sql: str, arguments: Sequence[Any]) -> Rows:
        """Run a statement with a synchronous driver. After an error, close Django's connection to get a new one."""
        if self._engine is not None:  # SQLAlchemy; None means Django
            with self._engine.begin() as db:
                return _execute(db, sql, arguments)
        db = import_module("django.db").connections[self._alias]
        try:
            if not (db.in_atomic_block or db.get_autocommit()):
                db.set_autocommit(True)
            return _execute(db, sql, arguments)
        except Exception:
            self._close_django()
            raise

    def _close_django(self) -> None:
        db = import_module("django.db").connections[self._alias]
        if not db.in_atomic_block:  # a test's transaction must stay open
            db.close()


def describe_error(error: BaseException) -> str:
    """Return one line about an error, without the statement and its arguments. For a missing table, add the fix."""
    line = f"{type(error).__name__}: {error}".splitlines()[0].replace("\0", "")[:1_000]
    is_table_missing = re.search(r'no such table|relation "\w+" does not exist', line)
    return f"{line}. Fix: add outbox_tables(…) to your models, and migrate" if is_table_missing else line


def _describe_database(url: Any) -> str:
    """Return `host:port/database` for a URL of SQLAlchemy, or the file of SQLite. It has no user and no password."""
    return f"{url.host}:{url.port or 5432}/{url.database}" if url.host else str(url.database)


def _require_await_before_commit(db: Any, *function_and_arguments: Any) -> Any:
    """Return a coroutine that calls a synchronous function through `db.run_sync`.

    If the user forgets to await the coroutine, the commit of `db` raises RuntimeError. Otherwise that commit would
    store the user's rows without their events. A listener for the commit checks this, until the coroutine begins.
    """
    events = import_module("sqlalchemy.event")
    is_session = hasattr(db, "sync_session")
    commit_event = (db.sync_session, "before_commit") if is_session else (db.sync_connection, "commit")

    def refuse_commit(sync_db: Any) -> None:
        if inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED:
            coroutine.close()
            if not is_session:
                sync_db.invalidate()  # SQLAlchemy sends no rollback after a failed commit
            raise RuntimeError("A call of outbox.add or inbox.is_new has not run before the commit. Fix: await it.")

    async def run() -> Any:
        events.remove(*commit_event, refuse_commit)
        return await db.run_sync(*function_and_arguments)

    events.listen(*commit_event, refuse_commit)
    coroutine = run()
    return coroutine


def _execute(db: Any, sql: str, arguments: Sequence[Any]) -> Rows:
    """Run a statement on a synchronous connection of Django or SQLAlchemy, and return its rows."""
    is_django = hasattr(db, "vendor")
    dialect = db.vendor if is_django else db.dialect.name
    parameter_style = "format" if is_django else db.dialect.paramstyle
    sql = _translate(sql, dialect, parameter_style)
    if dialect == "sqlite":  # it has no arrays
        arguments = tuple(json.dumps(argument) if isinstance(argument, list) else argument for argument in arguments)
    if is_django:
        with db.cursor() as cursor:
            cursor.execute(sql, arguments)
            return list(cursor.fetchall()) if cursor.description else []
    result = db.exec_driver_sql(sql, [arguments])
    return list(result.all()) if result.returns_rows else []


def _check_dialect(dialect: str) -> None:
    if dialect not in DIALECTS:
        raise ValueError(f"The outbox and the inbox do not support {dialect}. Fix: use PostgreSQL or SQLite.")


@functools.cache
def _translate(sql: str, dialect: str, parameter_style: str) -> str:
    """Replace `NOW_MS`, `IN ?` and `?` by what this database and driver use. Raises ValueError for other databases."""
    _check_dialect(dialect)
    now_sql, in_list_sql = DIALECTS[dialect]
    sql = sql.replace("NOW_MS", now_sql).replace("IN ?", in_list_sql)
    placeholder = {"qmark": "?", "numeric_dollar": "${}"}.get(parameter_style, "%s")
    positions = itertools.count(1)
    return re.sub(r"\?", lambda _: placeholder.format(next(positions)), sql)
