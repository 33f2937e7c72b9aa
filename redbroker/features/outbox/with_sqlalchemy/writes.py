"""Follows what the transactions of SQLAlchemy write, and refuses writes beside a handler with `inbox=`.

The listeners are on the class `Engine`, because a session can reach our database through any engine.
"""

import contextlib
import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from sqlalchemy import Connection, Engine, event

from redbroker.features.outbox.drivers import count_with_cursor
from redbroker.features.outbox.other_writes import find_handler_connection, is_write

WRITES = "_redbroker_writes"
"""An attribute that we add to a `Connection`. Its `info` would return to the pool."""
HAS_COMMITTED = "_redbroker_has_committed"
"""An attribute that we add to a session or connection at its first commit."""
BESIDE_HANDLER = (
    "Code under a handler with inbox= writes in a session or connection of its own, so each attempt would write again."
    " Fix: pass ctx.db to that code. For changes that must stay if the handler fails, use a second engine."
)
READ_CHANGED_TABLES = """SELECT 1 FROM pg_locks JOIN pg_class ON pg_class.oid = relation
    WHERE txid_current_if_assigned() IS NOT NULL AND pid = pg_backend_pid()
        AND mode = 'RowExclusiveLock' AND relkind = 'r' AND relpersistence <> 't'"""
"""Has rows if the transaction has changed a table, for example in a function that a SELECT has called."""


@dataclass(slots=True)
class Writes:
    """What the open transaction of a connection has written.

    has_changes    whether it has changed rows, apart from adding events
    event_topic    the topic of an event about which no commit or rollback has decided yet
    before_write   is called before each write, and may refuse it
    """

    has_changes: bool = False
    event_topic: str | None = None
    before_write: Callable[[], None] | None = None


def track_writes(connection: Connection) -> Writes:
    """Return the `Writes` of the open transaction of a connection, which are created at the first call."""
    writes: Writes | None = vars(connection).get(WRITES)
    if writes is None:
        writes = Writes()
        vars(connection)[WRITES] = writes
    return writes


@functools.cache
def listen_to_writes() -> None:
    """Add the listeners, once for all engines."""
    event.listen(Engine, "before_cursor_execute", check_statement, retval=True)  # else SQLAlchemy wraps the function
    event.listen(Engine, "rollback_savepoint", _forget_events)
    for name in ("commit", "prepare_twophase", "commit_twophase"):
        event.listen(Engine, name, _check_commit)
    for name in ("rollback", "rollback_twophase"):
        event.listen(Engine, name, _end_transaction)


def check_statement(
    connection: Connection, _cursor: object, sql: str, arguments: Any, _context: object, _is_many: bool
) -> tuple[str, Any]:
    """Note a write, or refuse it. Its commit would be too late: it may wait for a lock of the handler for ever."""
    if is_write(sql):
        if _is_beside_handler(connection):
            raise RuntimeError(BESIDE_HANDLER)
        writes = track_writes(connection)
        if writes.before_write is not None:
            writes.before_write()
        writes.has_changes = True
    return sql, arguments


def _check_commit(connection: Connection, *_: object) -> None:
    _end_transaction(connection)
    if _is_beside_handler(connection) and _has_changed_tables(connection):
        connection.invalidate()  # SQLAlchemy sends no rollback after a failed commit
        raise RuntimeError(BESIDE_HANDLER)
    vars(connection)[HAS_COMMITTED] = True


def _end_transaction(connection: Connection, *_: object) -> None:
    _forget_events(connection)
    vars(connection).pop(WRITES, None)


def _forget_events(connection: Connection, *_: object) -> None:
    """Note that the application has decided about its events. In doubt, a savepoint's rollback counts for all."""
    if writes := vars(connection).get(WRITES):
        writes.event_topic = None


def _is_beside_handler(connection: Connection) -> bool:
    """Return whether a handler with `inbox=` runs on another connection of this engine, or of a copy of it."""
    handler_connection = find_handler_connection()
    if handler_connection is connection or not isinstance(handler_connection, Connection):
        return False
    return handler_connection.dialect is connection.dialect


def _has_changed_tables(connection: Connection) -> bool:
    """Ask PostgreSQL whether the open transaction has changed a table. On SQLite, the statements have shown that."""
    if connection.dialect.name == "postgresql":
        with contextlib.suppress(connection.dialect.loaded_dbapi.Error):  # an aborted transaction commits nothing
            return count_with_cursor(connection.connection, READ_CHANGED_TABLES) > 0
    return False
