"""Follows what the transactions of SQLAlchemy write, and refuses writes beside a handler with `inbox=`.

This covers all engines, because a session can reach our database through any of them. So it must cost next to nothing:
the events of a dialect do, but any event of an engine slows down each of its transactions.
"""

import contextlib
import functools
import inspect
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from sqlalchemy import Connection, Dialect, NestedTransaction, Transaction, event

from redbroker.features.outbox.drivers import count_with_cursor
from redbroker.features.outbox.other_writes import find_handler_connection, is_write, note_thread_write, refuse_write

WRITES = "_redbroker_writes"
"""An attribute that we add to a `Connection`. Its `info` would return to the pool."""
LOOK = "_redbroker_look"
"""An attribute that we add to a `Connection`: a function that gets each of its statements before it runs."""
HAS_COMMITTED = "_redbroker_has_committed"
"""An attribute that we add to a session or connection at its first commit."""
BESIDE_HANDLER = (
    "Code under a handler with inbox= writes in a session or connection of its own, so each attempt would write again."
    " Fix: pass ctx.db to that code. For changes that must stay if the handler fails, use a second engine. With"
    " SQLite, that needs another file, because the handler locks this one."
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
    at_commit      the last one is called when it commits. The rollback of a savepoint removes those from within it
    savepoints     for each open one that has begun since: how long `at_commit` was then
    """

    has_changes: bool = False
    event_topic: str | None = None
    before_write: Callable[[], None] | None = None
    at_commit: list[Callable[[], None]] = field(default_factory=list)
    savepoints: list[int] = field(default_factory=list)

    def end_savepoint(self) -> int:
        """Forget the innermost savepoint, and return how many of `at_commit` are from before it."""
        return self.savepoints.pop() if self.savepoints else 0


def track_writes(connection: Connection) -> Writes:
    """Return the `Writes` of the open transaction of a connection, which are created at the first call."""
    writes: Writes | None = vars(connection).get(WRITES)
    if writes is None:
        writes = Writes()
        vars(connection)[WRITES] = writes
    return writes


def call_before(owner_class: type, name: str, before: Callable[[Any], None]) -> None:
    """Make a public method of SQLAlchemy first call `before` with its object. If that raises, it does not run."""
    method = getattr(owner_class, name)

    @functools.wraps(method)
    def call_both(owner: object, *args: Any, **kwargs: Any) -> Any:
        before(owner)
        return method(owner, *args, **kwargs)

    if inspect.iscoroutinefunction(method):  # for mocks
        inspect.markcoroutinefunction(call_both)
    setattr(owner_class, name, call_both)


@functools.cache
def listen_to_writes() -> None:
    """Set up the checks, once for all engines."""
    for name in ("do_execute", "do_executemany", "do_execute_no_params"):
        event.listen(Dialect, name, check_statement)
    call_before(Connection, "begin_nested", _note_savepoint)
    call_before(Transaction, "commit", _check_commit)
    call_before(Transaction, "rollback", _note_rollback)
    call_before(Transaction, "close", _note_rollback)


def check_statement(_cursor: object, sql: str, *arguments_and_context: Any) -> None:
    """Note a write, or refuse it. Its commit would be too late: it may wait for a lock of the handler for ever."""
    context = arguments_and_context[-1]
    if context is None:
        return
    connection = context.root_connection
    if look := vars(connection).get(LOOK):
        look(sql)
    if not is_write(sql):
        return
    if _is_beside(connection, find_handler_connection()):
        refuse_write(BESIDE_HANDLER)
    note_thread_write(lambda handler_connection: _is_beside(connection, handler_connection))
    writes = track_writes(connection)
    if writes.before_write is not None:
        writes.before_write()
    writes.has_changes = True


def _note_savepoint(connection: Connection) -> None:
    if writes := vars(connection).get(WRITES):
        writes.savepoints.append(len(writes.at_commit))


def _check_commit(transaction: Transaction) -> None:
    connection = transaction.connection
    if isinstance(transaction, NestedTransaction) and transaction.is_active:
        track_writes(connection).end_savepoint()
    if transaction is not connection.get_transaction():  # a savepoint, or it has ended
        return
    if _is_beside(connection, find_handler_connection()) and _has_changed_tables(connection):
        try:
            refuse_write(BESIDE_HANDLER)
        except RuntimeError:
            connection.invalidate()  # nothing must commit if the caller catches the error
            raise
    writes: Writes | None = vars(connection).get(WRITES)
    if writes is not None and writes.at_commit:
        writes.at_commit[-1]()
    _end_writes(connection)
    vars(connection)[HAS_COMMITTED] = True


def _note_rollback(transaction: Transaction) -> None:
    """Note that the application has decided about its events. In doubt, a savepoint's rollback counts for all."""
    connection = transaction.connection
    if transaction is connection.get_transaction():
        _end_writes(connection)
    elif isinstance(transaction, NestedTransaction) and transaction.is_active:
        writes = track_writes(connection)
        writes.event_topic = None
        del writes.at_commit[writes.end_savepoint() :]


def _end_writes(connection: Connection) -> None:
    if writes := vars(connection).pop(WRITES, None):
        writes.event_topic = None


def _is_beside(connection: Connection, handler_connection: object) -> bool:
    """Return whether a handler with `inbox=` has another connection of this engine, or of a copy of it."""
    if handler_connection is connection or not isinstance(handler_connection, Connection):
        return False
    return handler_connection.dialect is connection.dialect


def _has_changed_tables(connection: Connection) -> bool:
    """Ask PostgreSQL whether the open transaction has changed a table. On SQLite, the statements have shown that."""
    if connection.dialect.name == "postgresql":
        with contextlib.suppress(connection.dialect.loaded_dbapi.Error):  # an aborted transaction commits nothing
            return count_with_cursor(connection.connection, READ_CHANGED_TABLES) > 0
    return False
