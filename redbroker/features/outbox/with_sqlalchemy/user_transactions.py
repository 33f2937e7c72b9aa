"""Finds the connection of a transaction that the user's code has passed, and checks that a rollback undoes our rows."""

import asyncio
import functools
import inspect
import weakref
from collections.abc import Awaitable, Callable
from typing import Any

from sqlalchemy import Connection, Engine, Transaction, event
from sqlalchemy.orm import Session
from sqlalchemy.util import concurrency

from redbroker.features.outbox.drivers import unwrap_aiosqlite
from redbroker.features.outbox.with_sqlalchemy.internals import (
    is_flushing,
    is_in_outermost_savepoint,
    note_connection,
)
from redbroker.features.outbox.with_sqlalchemy.session_connections import (
    check_database,
    check_new_connection,
    choose_connection,
    commits_each_statement,
    watch_connections,
)

UNAWAITED_CALLS = "_redbroker_unawaited_calls"
"""An attribute that we add to a session or connection. A session may not be hashable, so it cannot be a key."""

_held_transactions = weakref.WeakSet[Transaction]()
"""The transactions on SQLite that a savepoint of `_hold_transaction_open` keeps open."""


@functools.cache
def listen_to_transactions() -> None:
    """Add the listeners of these checks, once for all sessions. Adding them to each session would be slow."""
    event.listen(Session, "after_begin", note_connection)
    event.listen(Session, "after_begin", check_new_connection)
    event.listen(Session, "before_commit", _refuse_commit_without_await)


def check_transaction(db: Any, engine: Engine, database: str, *, strict: bool) -> Connection:
    """Return the connection of a session or connection, in a transaction. Flush a session; begin one if needed.

    `database` is what `describe_database` returns for the engine.

    Raises if `check_database` refuses it, or if it commits each statement by itself. If a session has
    two connections to that database, a warning is logged, or with `strict`, RuntimeError is raised.
    """
    connection: Connection
    if hasattr(db, "get_bind"):  # a session, or a proxy for one
        session: Session = db
        # The flush locks the changed rows before the event gets its id. So if two transactions change the same row,
        # the ids of their events are in the order of their commits.
        if not is_flushing(session):
            session.flush()
        connection = choose_connection(session, engine.url)
        watch_connections(session, database, strict=strict)
    else:
        connection = db
    if not hasattr(connection, "exec_driver_sql"):
        raise TypeError("The first argument is wrong. Fix: pass your session or connection of SQLAlchemy.")
    check_database(connection.engine.url, engine.url, strict=strict)
    if not connection.in_transaction():
        connection.begin()
    if connection.dialect.name == "sqlite":
        _guard_sqlite_savepoint(connection)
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


def _guard_sqlite_savepoint(connection: Connection) -> None:
    """Make sure that the end of the open savepoint, if there is one, does not commit the transaction.

    By default, sqlite3 sends BEGIN only before the first change. If a SAVEPOINT comes earlier, SQLite takes it for the
    transaction, and its RELEASE commits. The listener is on this `Connection` alone, and does not return to the pool.
    """
    if not connection.in_nested_transaction():
        return
    driver = unwrap_aiosqlite(connection.connection.driver_connection)
    if driver.isolation_level is None or getattr(driver, "autocommit", None) is True:
        return  # the application sends BEGIN and COMMIT itself, if it wants them
    if not event.contains(connection, "release_savepoint", _hold_transaction_open):
        event.listen(connection, "release_savepoint", _hold_transaction_open)


def _hold_transaction_open(connection: Connection, name: str, _context: None) -> None:
    """Before the outermost savepoint is released, set a second one with its name, once in each transaction.

    RELEASE then ends only the second one. The first stays until the transaction commits or is rolled back.
    """
    transaction = connection.get_transaction()
    is_outermost = is_in_outermost_savepoint(connection)
    if is_outermost is False or transaction in _held_transactions:
        return
    connection.dialect.do_savepoint(connection, name)  # in doubt, for each savepoint
    if is_outermost and transaction is not None:
        _held_transactions.add(transaction)
