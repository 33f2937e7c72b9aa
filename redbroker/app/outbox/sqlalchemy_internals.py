"""Reads the state of SQLAlchemy's sessions and connections that it does not publish."""

from __future__ import annotations

from typing import Any


def is_flushing(session: Any) -> bool:
    """Return whether a synchronous session is within `flush`, which calls the application's events."""
    return bool(session._flushing)


def list_binds(session: Any) -> list[Any]:
    """Return the engines and connections of a session: first those in its transaction, then those of its `binds`."""
    transaction = session.get_transaction()
    used_binds = transaction._connections if transaction else {}
    declared_binds = session.binds if hasattr(session, "binds") else session._Session__binds  # private before 2.1
    return [*used_binds, *declared_binds.values()]


def is_in_outermost_savepoint(connection: Any) -> bool:
    """Return whether a connection has exactly one open savepoint."""
    savepoint = connection.get_nested_transaction()
    return savepoint is not None and savepoint._previous_nested is None


def get_sqlite3_connection(connection: Any) -> Any:
    """Return the `sqlite3.Connection` of a connection to SQLite, also if aiosqlite wraps it."""
    driver = connection.connection.driver_connection
    return getattr(driver, "_conn", driver)
