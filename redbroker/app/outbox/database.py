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
DIALECTS = {
    "postgresql": ("CAST(EXTRACT(EPOCH FROM statement_timestamp()) * 1000 AS BIGINT)", "= ANY(?)"),
    "sqlite": ("CAST((julianday('now') - 2440587.5) * 86400000 AS INTEGER)", "IN (SELECT value FROM json_each(?))"),
}


class AsyncTransaction(Protocol):
    """An `AsyncSession` or `AsyncConnection` of SQLAlchemy."""

    @property
    def stream_scalars(self) -> Any: ...


class Database:
    """`source` is an engine of SQLAlchemy, or the alias of one of Django's databases."""

    def __init__(self, source: Any) -> None:
        self.source = source
        self.is_django = isinstance(source, str)
        if self.is_django and "://" in source:
            raise TypeError("A URL is no database. Fix: pass sqlalchemy.create_engine(url).")
        if self.is_django:
            return
        if not hasattr(source, "pool"):
            raise TypeError(f'A {type(source).__name__} is no database. Fix: pass an engine, or "default" for Django.')
        _translated("", source.dialect.name, "")
        if type(source.pool).__name__ in ("StaticPool", "SingletonThreadPool"):
            raise ValueError("This engine has no separate connections. Fix: use SQLite with a file, not in memory.")

    def within(self, db: Any, result: Callable[[Rows], Any], sql: str, *arguments: Any) -> Any:
        """Run a statement in the transaction `db`, and return `result` of its rows; a coroutine if `db` is async."""
        db = db() if hasattr(db, "session_factory") else db  # a scoped session
        if hasattr(db, "run_sync"):
            return _before_commit(db, self.within, result, sql, *arguments)
        return result(_execute(self._of_django(db) if self.is_django else self._of_sqlalchemy(db), sql, arguments))

    def _of_django(self, db: Any) -> Any:
        if getattr(db, "alias", None) != self.source:
            raise TypeError(f"The first argument is wrong. Fix: pass django.db.connections[{self.source!r}].")
        if db.get_autocommit():
            raise RuntimeError("No transaction is open. Fix: call this within `with transaction.atomic():`.")
        return db

    def _of_sqlalchemy(self, db: Any) -> Any:
        if hasattr(db, "get_bind"):
            db.flush()  # changed rows are locked before the event gets its id, so their events are in order
            db = db.connection()
        if not hasattr(db, "exec_driver_sql"):
            raise TypeError("The first argument is wrong. Fix: pass your session or connection of SQLAlchemy.")
        if (found := _place(db.engine.url)) != (wanted := _place(self.source.url)):
            raise ValueError(f"The transaction is in the database {found}, not in {wanted}. Fix: use the same engine.")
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
    """Runs one statement at a time. None leaves a lock or other state, so a frozen process delays no other one."""

    def __init__(self, database: Database) -> None:
        self._alias = database.source
        self._threads = Threads()
        self._lock = asyncio.Lock()
        self._engine: Any = None
        if not database.is_django:
            self._engine = database.source.execution_options(isolation_level="AUTOCOMMIT")

    async def run(self, sql: str, *arguments: Any) -> Rows:
        """Return the rows. Raises the errors of the driver, or TimeoutError."""
        rows: Rows
        async with self._lock, timeout(STATEMENT_S):
            if hasattr(self._engine, "sync_engine"):
                async with self._engine.begin() as db:
                    rows = await db.run_sync(_execute, sql, arguments)
            elif self._threads.late >= HANGING_MAX:
                raise TimeoutError(f"{HANGING_MAX} earlier statements still wait for the database")
            else:
                rows = await self._threads.run(self._in_thread, sql, arguments)
        return rows

    async def close(self) -> None:
        """End the threads."""
        if self._engine is None:
            with contextlib.suppress(Exception):
                async with timeout(CLOSE_S):
                    await self._threads.run(self._close_django)
        self._threads.close()

    def _in_thread(self, sql: str, arguments: Sequence[Any]) -> Rows:
        if self._engine is not None:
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
        if not db.in_atomic_block:  # that of a test
            db.close()


def problem_of(error: BaseException) -> str:
    """One line about an error, without the statement and its arguments."""
    text = f"{type(error).__name__}: {error}".splitlines()[0].replace("\0", "")[:1_000]
    is_missing = re.search(r'no such table|relation "\w+" does not exist', text)
    return f"{text}. Fix: add outbox_tables(…) to your models, and migrate" if is_missing else text


def _place(url: Any) -> str:
    return f"{url.host}:{url.port or 5432}/{url.database}" if url.host else str(url.database)


def _before_commit(db: Any, *call: Any) -> Any:
    """The coroutine of `db.run_sync`. If it is not awaited, the commit fails: it would store rows without events."""
    events = import_module("sqlalchemy.event")
    is_session = hasattr(db, "sync_session")
    commit = (db.sync_session, "before_commit") if is_session else (db.sync_connection, "commit")

    def refuse(plain: Any) -> None:
        if inspect.getcoroutinestate(later) == inspect.CORO_CREATED:
            later.close()
            if not is_session:
                plain.invalidate()  # SQLAlchemy sends no rollback after a failed commit
            raise RuntimeError("A call of outbox.add or inbox.is_new has not run before the commit. Fix: await it.")

    async def run() -> Any:
        events.remove(*commit, refuse)
        return await db.run_sync(*call)

    events.listen(*commit, refuse)
    later = run()
    return later


def _execute(db: Any, sql: str, arguments: Sequence[Any]) -> Rows:
    is_django = hasattr(db, "vendor")
    dialect, style = (db.vendor, "format") if is_django else (db.dialect.name, db.dialect.paramstyle)
    sql = _translated(sql, dialect, style)
    if dialect == "sqlite":
        arguments = tuple(json.dumps(each) if isinstance(each, list) else each for each in arguments)
    if is_django:
        with db.cursor() as cursor:
            cursor.execute(sql, arguments)
            return list(cursor.fetchall()) if cursor.description else []
    result = db.exec_driver_sql(sql, [arguments])
    return list(result.all()) if result.returns_rows else []


@functools.cache
def _translated(sql: str, dialect: str, style: str) -> str:
    if dialect not in DIALECTS:
        raise ValueError(f"The outbox and the inbox do not support {dialect}. Fix: use PostgreSQL or SQLite.")
    now, among = DIALECTS[dialect]
    mark = {"qmark": "?", "numeric_dollar": "${}"}.get(style, "%s")
    numbers = itertools.count(1)
    return re.sub(r"\?", lambda _: mark.format(next(numbers)), sql.replace("NOW_MS", now).replace("IN ?", among))
