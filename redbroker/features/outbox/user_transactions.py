"""Finds the connection of a transaction that the user's code has passed, and checks that a rollback undoes our rows."""

import asyncio
import functools
import inspect
import weakref
from collections.abc import Callable
from importlib import import_module
from typing import Any

from redbroker.features.outbox.session_connections import (
    check_database,
    check_new_connection,
    choose_connection,
    commits_each_statement,
    watch_connections,
)
from redbroker.features.outbox.sqlalchemy_internals import (
    get_sqlite3_connection,
    is_flushing,
    is_in_outermost_savepoint,
    note_connection,
)

UNAWAITED_CALLS = "_redbroker_unawaited_calls"
"""An attribute that we add to a session or connection. A session may not be hashable, so it cannot be a key."""

_held_transactions = weakref.WeakSet[Any]()
"""The transactions on SQLite that a savepoint of `_hold_transaction_open` keeps open."""


@functools.cache
def listen_to_transactions() -> None:
    """Add the listeners of these checks, once for all sessions. Adding them to each session would be slow."""
    events = import_module("sqlalchemy.event")
    session_class = import_module("sqlalchemy.orm.session").Session
    events.listen(session_class, "after_begin", note_connection)
    events.listen(session_class, "after_begin", check_new_connection)
    events.listen(session_class, "before_commit", _refuse_commit_without_await)


def check_django_transaction(db: Any, alias: str) -> Any:
    """Return the connection of `db`. Raises unless it is Django's connection to this database, within a transaction."""
    if getattr(db, "alias", None) != alias:
        raise TypeError(f"The first argument is wrong. Fix: pass django.db.connections[{alias!r}].")
    django_db = import_module("django.db")
    if db is django_db.connection:  # this proxy searches for the thread's connection again for each attribute
        db = django_db.connections[alias]
    if db.get_autocommit():
        raise RuntimeError("No transaction is open. Fix: call this within `with transaction.atomic():`.")
    return db


def check_sqlalchemy_transaction(db: Any, engine: Any, database: str, *, strict: bool) -> Any:
    """Return the connection of a session or connection, in a transaction. Flush a session; begin one if needed.

    `database` is what `describe_database` returns for the engine.

    Raises if `check_database` refuses it, or if it commits each statement by itself. If a session has
    two connections to that database, a warning is logged, or with `strict`, RuntimeError is raised.
    """
    if hasattr(db, "get_bind"):  # a session
        # The flush locks the changed rows before the event gets its id. So if two transactions change the same row,
        # the ids of their events are in the order of their commits.
        if not is_flushing(db):
            db.flush()
        session = db
        db = choose_connection(session, engine.url)
        watch_connections(session, database, strict=strict)
    if not hasattr(db, "exec_driver_sql"):
        raise TypeError("The first argument is wrong. Fix: pass your session or connection of SQLAlchemy.")
    check_database(db.engine.url, engine.url, strict=strict)
    if not db.in_transaction():
        db.begin()
    if db.dialect.name == "sqlite":
        _guard_sqlite_savepoint(db)
    if commits_each_statement(db):
        raise RuntimeError("No transaction is open. Fix: use a connection without AUTOCOMMIT.")
    return db


def unwrap_session(db: Any) -> Any:
    """Return the current session of a scoped one, and the synchronous side of an async one during its flush.

    The events of a flush are synchronous functions, which cannot await. Anything else is returned as it is.
    """
    if hasattr(db, "session_factory"):
        db = db()
    if hasattr(db, "sync_session") and is_flushing(db.sync_session):
        return db.sync_session
    return db


def call_in_async_transaction(db: Any, function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a function with the synchronous side of an async session or connection. Return an awaitable of its result.

    Within an event of SQLAlchemy, such as `before_commit`, it is called at once, because the caller cannot await.
    """
    if not import_module("sqlalchemy.util.concurrency").in_greenlet():
        return _require_await_before_commit(db, function, *arguments)
    sync_db = db.sync_session if hasattr(db, "sync_session") else db.sync_connection
    result = asyncio.get_running_loop().create_future()
    result.set_result(function(sync_db, *arguments))
    return result


def _require_await_before_commit(db: Any, *function_and_arguments: Any) -> Any:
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
            import_module("sqlalchemy.event").listen(sync_db, "commit", _refuse_commit_without_await)

    async def run() -> Any:
        unawaited_calls.discard(coroutine)
        return await db.run_sync(*function_and_arguments)

    coroutine = run()
    unawaited_calls.add(coroutine)
    return coroutine


def _refuse_commit_without_await(sync_db: Any) -> None:
    for coroutine in vars(sync_db).get(UNAWAITED_CALLS, ()):
        if inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED:
            coroutine.close()
            if hasattr(sync_db, "exec_driver_sql"):
                sync_db.invalidate()  # SQLAlchemy sends no rollback after the failed commit of a connection
            raise RuntimeError("A call of outbox.add or inbox.is_new has not run before the commit. Fix: await it.")


def _guard_sqlite_savepoint(connection: Any) -> None:
    """Make sure that the end of the open savepoint, if there is one, does not commit the transaction.

    By default, sqlite3 sends BEGIN only before the first change. If a SAVEPOINT comes earlier, SQLite takes it for the
    transaction, and its RELEASE commits. The listener is on this `Connection` alone, and does not return to the pool.
    """
    if not connection.in_nested_transaction():
        return
    driver = get_sqlite3_connection(connection)
    if driver.isolation_level is None or getattr(driver, "autocommit", None) is True:
        return  # the application sends BEGIN and COMMIT itself, if it wants them
    events = import_module("sqlalchemy.event")
    if not events.contains(connection, "release_savepoint", _hold_transaction_open):
        events.listen(connection, "release_savepoint", _hold_transaction_open)


def _hold_transaction_open(connection: Any, name: str, _context: None) -> None:
    """Before the outermost savepoint is released, set a second one with its name, once in each transaction.

    RELEASE then ends only the second one. The first stays until the transaction commits or is rolled back.
    """
    transaction = connection.get_transaction()
    is_outermost = is_in_outermost_savepoint(connection)
    if is_outermost is False or transaction in _held_transactions:
        return
    connection.dialect.do_savepoint(connection, name)  # in doubt, for each savepoint
    if is_outermost:
        _held_transactions.add(transaction)
