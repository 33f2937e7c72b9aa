"""Notices if a handler with `inbox=` ends its transaction in any way: with SQL, or on the connection of the driver.

A *sentinel* is set before the handler, and removed before our commit. It ends with its transaction. So if it can be
removed, this is still the same transaction, and no error has aborted it.

Some drivers commit each statement by itself after such an end. So `watch_transaction` refuses further statements.
"""

import contextlib
import logging
from collections.abc import Iterator, Sequence

from redbroker.app.calls.untraced import untraced
from redbroker.features.outbox.connection import Rows, SqlConnection
from redbroker.features.outbox.database import describe_error
from redbroker.features.outbox.dialects import execute, fill_in_arguments
from redbroker.features.outbox.drivers import is_idle
from redbroker.features.outbox.libpq import can_use_libpq, execute_in_libpq, needs_plain_begin

log = logging.getLogger(__name__)

PLAIN_CURSOR_MODULES = ("psycopg", "django.db.backends.postgresql.base")
"""A cursor class from another module may have hooks."""
SENTINEL = "redbroker_handler"
MUST_NOT_COMMIT = "A handler with inbox= must not commit, so its transaction is rolled back. Fix: remove the commit."
SET_SENTINEL = {
    # PostgreSQL runs the query of such a cursor at the commit. This one fails with our message, and so does the commit.
    "postgresql": f"DECLARE {SENTINEL} CURSOR WITH HOLD FOR SELECT CAST(concat('{MUST_NOT_COMMIT}') AS integer)",
    "sqlite": f"SAVEPOINT {SENTINEL}",
}
REMOVE_SENTINEL = {"postgresql": f"CLOSE {SENTINEL}", "sqlite": f"RELEASE SAVEPOINT {SENTINEL}"}
ENDED_EARLY = (
    "The transaction of inbox= has ended before the handler, so the event does not count as handled. What the handler"
    " has committed stays, and another attempt repeats it. Fix: remove COMMIT and ROLLBACK from the handler. To undo a"
    " part of its work, use a savepoint."
)


class EndedEarlyError(RuntimeError):
    """The transaction of a handler has ended before the handler."""

    def __init__(self) -> None:
        super().__init__(ENDED_EARLY)


def sentinel_prevents_commit(connection: SqlConnection) -> bool:
    """Return whether the database refuses a commit while the sentinel is set."""
    return connection.dialect == "postgresql"


def set_sentinel(connection: SqlConnection) -> None:
    """Set the sentinel on a synchronous connection. It must have written: sqlite3 begins a transaction only then."""
    _execute(connection, SET_SENTINEL[connection.dialect])


def can_begin_with_sentinel(connection: SqlConnection) -> bool:
    """Return whether `begin_with_sentinel` works."""
    return _may_execute_directly(connection) and needs_plain_begin(connection.driver)


def begin_with_sentinel(connection: SqlConnection, insert: str, arguments: Sequence[int | str]) -> Rows:
    """Begin a transaction, set its sentinel and run an INSERT, in one round trip. Return the ids that it returns."""
    sql = f"BEGIN; {SET_SENTINEL['postgresql']}; {fill_in_arguments(insert, arguments)}"
    return _execute_directly(connection, sql)


def remove_sentinel(connection: SqlConnection, *, may_commit: bool = False) -> None:
    """Remove the sentinel. Raises `EndedEarlyError` if it is gone, or the library's error after an abort.

    Without the latter, PostgreSQL would take our commit for a rollback, and report nothing.

    With `may_commit`, a COMMIT can follow in the same round trip. The library's own commit then finds nothing to do.
    """
    try:
        _execute(connection, REMOVE_SENTINEL[connection.dialect], may_commit=may_commit)
    except Exception as error:
        if SENTINEL in describe_error(error):  # the database names what does not exist
            raise EndedEarlyError from error
        raise


def log_early_end(handler_name: str) -> None:
    """Log that a handler has ended its transaction. The failure alone could pass for an ordinary retry."""
    log.error("%s: %s", handler_name, ENDED_EARLY)


def _execute(connection: SqlConnection, sql: str, *, may_commit: bool = False) -> None:
    if _may_execute_directly(connection):
        _execute_directly(connection, f"{sql}; COMMIT" if may_commit else sql)  # an error skips what follows
    else:
        with untraced():  # in a trace, the text of the sentinel would look like an error
            execute(connection, sql)


def _execute_directly(connection: SqlConnection, sql: str) -> Rows:
    """Run SQL in libpq, and return its rows. Raises the errors of Django or SQLAlchemy."""
    with connection.convert_errors(sql):
        return execute_in_libpq(connection.driver, sql)


def _may_execute_directly(connection: SqlConnection) -> bool:
    """Return whether statements may bypass Django or SQLAlchemy.

    They must not if the application looks at each statement: it may count them, or prepare the first one.
    """
    if not connection.may_be_bypassed():
        return False
    driver = connection.driver
    if not can_use_libpq(driver):
        return False
    return driver.cursor_factory.__module__ in PLAIN_CURSOR_MODULES and not connection.has_statement_hooks()


@contextlib.contextmanager
def watch_transaction(connection: SqlConnection, handler_name: str) -> Iterator[None]:
    """Within the block, statements raise `EndedEarlyError` once the transaction of a synchronous connection has ended.

    If the block raises after such an end, an error is logged.
    """
    is_watched = True

    def check() -> None:
        if is_watched and _has_ended_in_driver(connection):
            raise EndedEarlyError

    try:
        with connection.call_before_statements(check):
            yield
    except Exception as error:
        if isinstance(error, EndedEarlyError) or _has_ended_in_driver(connection):
            log_early_end(handler_name)
        raise
    finally:
        is_watched = False


def _has_ended_in_driver(connection: SqlConnection) -> bool:
    """Return whether the driver has no transaction, although Django or SQLAlchemy has one. This sends nothing.

    An unknown driver begins a new transaction, as PEP 249 demands. That has no sentinel, so we roll it back.
    """
    return connection.is_transaction_intact() and is_idle(connection.driver, connection.dialect)
