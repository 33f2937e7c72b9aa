"""Reads the state of SQLAlchemy's sessions and connections that it does not publish."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from importlib import import_module
from typing import Any


def is_flushing(session: Any) -> bool:
    """Return whether a synchronous session is within `flush`, which calls the application's events."""
    return bool(session._flushing)


@contextlib.contextmanager
def as_if_flushing(session: Any) -> Iterator[None]:
    """Within the block, the `get_bind` of a session that routes by `_flushing` returns its engine for writes."""
    was_flushing = session._flushing
    session._flushing = True
    try:
        yield
    finally:
        session._flushing = was_flushing


def list_connections(session: Any) -> list[Any]:
    """Return the connections that the transaction of a session has opened, each once."""
    transaction = session.get_transaction()
    entries = transaction._connections.values() if transaction else ()
    return list(dict.fromkeys(connection for connection, *_ in entries))


def list_binds(session: Any) -> list[Any]:
    """Return the engines and connections in the `binds` of a session."""
    binds = session.binds if hasattr(session, "binds") else session._Session__binds  # private before 2.1
    return list(binds.values())


def list_mappers() -> list[Any]:
    """Return the mappers of all models in this process."""
    registries = import_module("sqlalchemy.orm.mapper")._all_registries()
    return [mapper for registry in registries for mapper in registry.mappers]


def is_in_outermost_savepoint(connection: Any) -> bool:
    """Return whether a connection has exactly one open savepoint."""
    savepoint = connection.get_nested_transaction()
    return savepoint is not None and savepoint._previous_nested is None


def get_sqlite3_connection(connection: Any) -> Any:
    """Return the `sqlite3.Connection` of a connection to SQLite, also if aiosqlite wraps it."""
    driver = connection.connection.driver_connection
    return getattr(driver, "_conn", driver)
