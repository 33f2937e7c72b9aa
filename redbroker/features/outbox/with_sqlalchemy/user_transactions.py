"""Finds the connection of a transaction that the user's code has passed, and checks that a rollback undoes our rows."""

import asyncio
import functools
import inspect
from collections.abc import Awaitable, Callable
from typing import Any

from sqlalchemy import Connection, Engine, event
from sqlalchemy.orm import Session
from sqlalchemy.util import concurrency

from redbroker.features.outbox.drivers import unwrap_aiosqlite
from redbroker.features.outbox.with_sqlalchemy.internals import is_flushing, note_connection
from redbroker.features.outbox.with_sqlalchemy.session_connections import (
    check_database,
    check_new_connection,
    choose_connection,
    commits_each_statement,
    describe_database,
    watch_connections,
)
from redbroker.features.outbox.with_sqlalchemy.writes import call_before

UNAWAITED_CALLS = "_redbroker_unawaited_calls"
"""An attribute that we add to a session or connection. A session may not be hashable, so it cannot be a key."""

_sqlite_files: set[str] = set()
"""The databases of `begin_before_savepoints`."""


@functools.cache
def listen_to_transactions() -> None:
    """Add the listeners of these checks, once for all sessions. Adding them to each session would be slow."""
    event.listen(Session, "after_begin", note_connection)
    event.listen(Session, "after_begin", check_new_connection)
    event.listen(Session, "before_commit", _refuse_commit_without_await)
    call_before(Connection, "begin_nested", _begin_before_savepoint)


def begin_before_savepoints(sqlite_file: str) -> None:
    """From now on, make sure that each savepoint in this database is part of a transaction.

    By default, sqlite3 sends BEGIN only before the first change. If a SAVEPOINT comes earlier, SQLite takes it for the
    transaction, and its RELEASE commits: rows without their later event, or an event without its later rows.
    """
    _sqlite_files.add(sqlite_file)


def check_transaction(db: Any, engine: Engine, database: str) -> Connection:
    """Return the connection of a session or connection, in a transaction. Flush a session; begin one if needed.

    `database` is what `describe_database` returns for the engine.

    Raises if `check_database` refuses it, or if it commits each statement by itself. Raises RuntimeError if a session
    writes to that database on two connections.
    """
    connection: Connection
    if hasattr(db, "get_bind"):  # a session, or a proxy for one
        session: Session = db
        # The flush locks the changed rows before the event gets its id. So if two transactions change the same row,
        # the ids of their events are in the order of their commits.
        if not is_flushing(session):
            session.flush()
        connection = choose_connection(session, engine.url)
        watch_connections(session, connection, database)
    else:
        connection = db
    if not hasattr(connection, "exec_driver_sql"):
        raise TypeError("The first argument is wrong. Fix: pass your session or connection of SQLAlchemy.")
    check_database(connection.engine.url, engine.url)
    if not connection.in_transaction():
        connection.begin()
    if commits_each_statement(connection):
        raise RuntimeError("No transaction is open. Fix: use a connection without AUTOCOMMIT.")
    return connection


def unwrap_session(db: Any) -> Any:
    """Return the current session of a scoped one, and the synchronous side of an async one during its flush.

    The events of a flush are synchronous functions, which cannot await. Anything else is returned as it is.
    """
    if hasattr(db, "session_factory"):
        db = db()
    if hasattr(db, "sync_session") and is_flushing(db.sync_session):
        return db.sync_session
    return db


def call_in_async_transaction(db: Any, function: Callable[..., Any], *arguments: Any) -> Awaitable[Any]:
    """Call a function with the synchronous side of an async session or connection. Return an awaitable of its result.

    Within an event of SQLAlchemy, such as `before_commit`, it is called at once, because the caller cannot await.
    """
    if not concurrency.in_greenlet():
        return _require_await_before_commit(db, function, *arguments)
    sync_db = db.sync_session if hasattr(db, "sync_session") else db.sync_connection
    result = asyncio.get_running_loop().create_future()
    result.set_result(function(sync_db, *arguments))
    return result


def _require_await_before_commit(db: Any, *function_and_arguments: Any) -> Awaitable[Any]:
    """Return a coroutine that calls a synchronous function through `db.run_sync`.

    If the user forgets to await the coroutine, the commit of `db` raises RuntimeError. Otherwise that commit would
    store the user's rows without their events. A listener for the commit checks this, until the coroutine begins.
    """
    is_session = hasattr(db, "sync_session")
    sync_db = db.sync_session if is_session else db.sync_connection
    unawaited_calls = vars(sync_db).get(UNAWAITED_CALLS)
    if unawaited_calls is None:
        unawaited_calls = vars(sync_db)[UNAWAITED_CALLS] = set()
        if not is_session:
            event.listen(sync_db, "commit", _refuse_commit_without_await)

    async def run() -> Any:
        unawaited_calls.discard(coroutine)
        return await db.run_sync(*function_and_arguments)

    coroutine = run()
    unawaited_calls.add(coroutine)
    return coroutine


def _refuse_commit_without_await(sync_db: Session | Connection) -> None:
    for coroutine in vars(sync_db).get(UNAWAITED_CALLS, ()):
        if inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED:
            coroutine.close()
            if isinstance(sync_db, Connection):
                sync_db.invalidate()  # SQLAlchemy sends no rollback after the failed commit of a connection
            raise RuntimeError("A call of outbox.add or inbox.is_new has not run before the commit. Fix: await it.")


def _begin_before_savepoint(connection: Connection) -> None:
    if connection.dialect.name != "sqlite" or describe_database(connection.engine.url) not in _sqlite_files:
        return
    driver = unwrap_aiosqlite(connection.connection.driver_connection)
    if driver.isolation_level is None or getattr(driver, "autocommit", None) is True:
        return  # the application sends BEGIN and COMMIT itself, if it wants them
    if not connection.in_transaction():
        connection.begin()  # a listener of the application may send BEGIN
    if not driver.in_transaction:
        # A deferred transaction that has read cannot wait for the relay's writes, and fails at once.
        connection.exec_driver_sql("BEGIN IMMEDIATE")
