"""Runs a statement of the relay or the inbox in a short transaction of its own, on a connection of the application.

The connection keeps its settings. It is discarded after any error, because its state is unknown then.

A process that freezes must not keep locks. PostgreSQL ends its transaction after `IDLE_MS`. SQLite has no such limit,
so there the statement commits itself.
"""

import contextlib
from collections.abc import Callable, Sequence
from typing import Any

from redbroker.client.config import warn_once
from redbroker.features.outbox.dialects import Rows, commit_in_driver, execute, execute_in_driver, is_of_django
from redbroker.features.outbox.table_schema import TableSchema

IDLE_MS = 5_000
ISOLATION = "ISOLATION LEVEL READ COMMITTED"
"""At a stricter level, our statements would fail by conflicts, and make the application's transactions fail."""


def call_or_discard[T](db: Any, function: Callable[[Any], T]) -> T:
    """Return `function(db)`. If that raises, discard the connection, unless it has the transaction of a test."""
    try:
        return function(db)
    except BaseException:
        if not is_of_django(db):
            db.invalidate()
        elif not db.in_atomic_block:
            if db.vendor == "postgresql" and db.connection is not None:
                db.connection.close()  # `db.close` alone would return it to Django's pool, if there is one
            db.close()
        raise


def run_with_sqlalchemy(db: Any, schema: TableSchema, sql: str, arguments: Sequence[Any]) -> Rows:
    """Run a statement on a synchronous connection from the engine's pool, commit it, and return its rows."""
    if db.dialect.name == "sqlite":
        return _run_on_sqlite(db, sql, arguments)
    return _run_on_postgresql(db, schema, sql, arguments)


def run_with_django(db: Any, schema: TableSchema, sql: str, arguments: Sequence[Any]) -> Rows:
    """Run a statement on this thread's connection, commit it, and return its rows. A test's transaction stays open."""
    if db.in_atomic_block:
        return schema.execute(db, sql, arguments)
    if not db.get_autocommit():
        db.set_autocommit(True)
    if db.vendor == "postgresql":
        return _run_between_begin_and_commit(db, schema, sql, arguments)
    _warn_of_deferred_transactions(db)
    return execute(db, sql, arguments)


def _run_on_postgresql(db: Any, schema: TableSchema, sql: str, arguments: Sequence[Any]) -> Rows:
    """Run a statement in a transaction that the driver begins, as it does for the application.

    So it works through PgBouncer if the engine does. All that it sets ends with the transaction.
    """
    driver = db.connection.dbapi_connection
    if driver.autocommit:
        return _run_between_begin_and_commit(db, schema, sql, arguments)
    # The level must be set before any query, so also before those of the application's `begin` events. After an error
    # here, the next statement fails too. SQLAlchemy sees that, and replaces all connections if the server is gone.
    with contextlib.suppress(db.dialect.loaded_dbapi.Error):
        commit_in_driver(driver)  # a `checkout` event may have run a query
        execute_in_driver(db, f"SET TRANSACTION {ISOLATION}")
    rows = _run_with_idle_limit(db, schema, sql, arguments)
    db.commit()
    return rows


def _run_between_begin_and_commit(db: Any, schema: TableSchema, sql: str, arguments: Sequence[Any]) -> Rows:
    """Run a statement in a transaction, on a connection to PostgreSQL whose driver begins none."""
    execute(db, f"BEGIN {ISOLATION}")
    rows = _run_with_idle_limit(db, schema, sql, arguments)
    execute(db, "COMMIT")
    return rows


def _run_with_idle_limit(db: Any, schema: TableSchema, sql: str, arguments: Sequence[Any]) -> Rows:
    execute(db, f"SET LOCAL idle_in_transaction_session_timeout = {IDLE_MS}")
    return schema.execute(db, sql, arguments)


def _run_on_sqlite(db: Any, sql: str, arguments: Sequence[Any]) -> Rows:
    """Run a statement that commits itself, and restore the driver's setting.

    SQLAlchemy's AUTOCOMMIT would restore its own default, and not what a `connect` event has set. It would also call
    the `begin` events, which may lock the whole database.
    """
    driver = db.connection.dbapi_connection
    isolation_level = driver.isolation_level
    driver.isolation_level = None
    rows = execute_in_driver(db, sql, arguments)
    driver.commit()  # with sqlite3's `autocommit=False`, a transaction is always open
    driver.isolation_level = isolation_level
    return rows


def _warn_of_deferred_transactions(db: Any) -> None:
    """Log a warning if Django's transactions on SQLite fail, instead of waiting, while another connection writes."""
    mode = db.settings_dict["OPTIONS"].get("transaction_mode") or "DEFERRED"
    if db.vendor == "sqlite" and mode.upper() == "DEFERRED":
        warn_once(
            "The outbox and the inbox write to SQLite in the background. A transaction of Django that reads before it"
            ' writes can then fail with "database is locked". Fix: add "OPTIONS": {"transaction_mode": "IMMEDIATE"} to'
            f' DATABASES["{db.alias}"].'
        )
