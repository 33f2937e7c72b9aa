"""Runs a statement of the relay or the inbox in a short transaction of its own, on a connection of the application.

The connection keeps its settings. It is discarded after any error, because its state is unknown then.

A process that freezes must not keep locks. PostgreSQL ends its transaction after `IDLE_MS`. SQLite has no such limit,
so there the statement commits itself.
"""

from collections.abc import Callable, Sequence
from typing import Any

from redbroker.app.sending.handler_call import CURRENT_CALL
from redbroker.features.outbox.connection import Execute, Rows, SqlConnection
from redbroker.features.outbox.dialects import execute

IDLE_MS = 5_000
ISOLATION = "READ COMMITTED"
"""At a stricter level, our statements would fail by conflicts, and make the application's transactions fail."""


def call_or_discard[T](db: SqlConnection, function: Callable[[SqlConnection], T]) -> T:
    """Return `function(db)`. If that raises, discard the connection, unless it has the transaction of a test."""
    try:
        with CURRENT_CALL.set(None):  # it may run for a handler with `inbox=`, whose own writes must not pass by it
            return function(db)
    except BaseException:
        db.discard()
        raise


def run_between_begin_and_commit(db: SqlConnection, run: Execute[Rows], sql: str, arguments: Sequence[Any]) -> Rows:
    """Pass a statement to `run` in a new transaction, on a connection to PostgreSQL whose driver begins none."""
    execute(db, f"BEGIN ISOLATION LEVEL {ISOLATION}")
    rows = run_with_idle_limit(db, run, sql, arguments)
    execute(db, "COMMIT")
    return rows


def run_with_idle_limit(db: SqlConnection, run: Execute[Rows], sql: str, arguments: Sequence[Any]) -> Rows:
    """Make PostgreSQL end the open transaction if it is idle for `IDLE_MS`, and then pass a statement to `run`."""
    execute(db, f"SET LOCAL idle_in_transaction_session_timeout = {IDLE_MS}")
    return run(db, sql, arguments)
