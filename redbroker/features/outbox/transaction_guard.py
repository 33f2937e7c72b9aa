"""Notices if a handler with `inbox=` ends its transaction in any way: with SQL, or on the connection of the driver.

A *sentinel* is set before the handler, and removed before our commit. It ends with its transaction. So if it can be
removed, this is still the same transaction, and no error has aborted it.

Some drivers commit each statement by itself after such an end. So `watch_transaction` refuses further statements.
"""

import contextlib
import logging
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from redbroker.features.outbox.database import describe_error
from redbroker.features.outbox.dialects import execute, fill_in_arguments, get_dialect, is_of_django
from redbroker.features.outbox.libpq import IDLE, can_use_libpq, execute_in_libpq, get_driver, needs_plain_begin
from redbroker.features.outbox.sqlalchemy_internals import (
    call_around_statements,
    can_raise_as_own_error,
    is_pg8000_idle,
    raise_as_own_error,
)

log = logging.getLogger(__name__)

PLAIN_CURSOR_MODULES = ("psycopg", "django.db.backends.postgresql.base")
"""A cursor class from another module may have hooks."""
UNDOCUMENTED_IN_DJANGO = ("needs_rollback", "execute_wrappers", "queries_logged", "wrap_database_errors")
"""Without these attributes of its connections, all statements go through Django."""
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


def sentinel_prevents_commit(connection: Any) -> bool:
    """Return whether the database refuses a commit while the sentinel is set."""
    return get_dialect(connection) == "postgresql"


def set_sentinel(connection: Any) -> None:
    """Set the sentinel on a synchronous connection. It must have written: sqlite3 begins a transaction only then."""
    _execute(connection, SET_SENTINEL[get_dialect(connection)])


def can_begin_with_sentinel(connection: Any) -> bool:
    """Return whether `begin_with_sentinel` works."""
    return _may_execute_directly(connection) and needs_plain_begin(get_driver(connection))


def begin_with_sentinel(connection: Any, insert: str, arguments: Sequence[int | str]) -> bool:
    """Begin a transaction, set its sentinel and run an INSERT, in one round trip. Return whether it stored a row."""
    sql = f"BEGIN; {SET_SENTINEL['postgresql']}; {fill_in_arguments(insert, arguments)}"
    return _execute_directly(connection, sql) > 0


def remove_sentinel(connection: Any) -> None:
    """Remove the sentinel. Raises `EndedEarlyError` if it is gone, or the library's error after an abort.

    Without the latter, PostgreSQL would take our commit for a rollback, and report nothing.
    """
    try:
        _execute(connection, REMOVE_SENTINEL[get_dialect(connection)])
    except Exception as error:
        if SENTINEL in describe_error(error):  # the database names what does not exist
            raise EndedEarlyError from error
        raise


def _execute(connection: Any, sql: str) -> None:
    if _may_execute_directly(connection):
        _execute_directly(connection, sql)
    else:
        execute(connection, sql)


def _execute_directly(connection: Any, sql: str) -> int:
    """Run SQL in libpq, and return the number of changed rows. Raises the errors of Django or SQLAlchemy."""
    driver = get_driver(connection)
    if is_of_django(connection):
        with connection.wrap_database_errors:
            return execute_in_libpq(driver, sql)
    try:
        return execute_in_libpq(driver, sql)
    except Exception as error:
        raise_as_own_error(connection, error, sql)
        raise


def _may_execute_directly(connection: Any) -> bool:
    """Return whether statements may bypass Django or SQLAlchemy."""
    if is_of_django(connection):
        is_known = all(hasattr(connection, name) for name in UNDOCUMENTED_IN_DJANGO)
    else:
        is_known = can_raise_as_own_error(connection)
    if not is_known:
        return False
    return _is_usable(connection) and can_use_libpq(get_driver(connection)) and not _has_statement_hooks(connection)


def _has_statement_hooks(connection: Any) -> bool:
    """Return whether the application looks at each statement. It may count them, or prepare the first one."""
    if get_driver(connection).cursor_factory.__module__ not in PLAIN_CURSOR_MODULES:
        return True
    if is_of_django(connection):
        wrapper_modules = {getattr(wrapper, "__module__", None) for wrapper in connection.execute_wrappers}
        return bool(connection.queries_logged or wrapper_modules - {__name__})
    events = connection.dispatch
    return bool(events.before_cursor_execute or events.after_cursor_execute or connection.dialect.dispatch.do_execute)


def _is_usable(connection: Any) -> bool:
    """Return whether Django or SQLAlchemy would accept a statement. If not, it must raise, because it cannot commit."""
    if is_of_django(connection):
        return not connection.needs_rollback
    return bool(connection.in_transaction() and not connection.invalidated)


@contextlib.contextmanager
def watch_transaction(connection: Any, handler_name: str) -> Iterator[None]:
    """Within the block, statements raise `EndedEarlyError` once the transaction of a synchronous connection has ended.

    If the block raises after such an end, an error is logged. The failure alone could pass for an ordinary retry.
    """
    is_watched = True

    def check() -> None:
        if is_watched and _has_ended_in_driver(connection):
            raise EndedEarlyError

    def check_and_run(run: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        check()
        return run(*args, **kwargs)

    try:
        if is_of_django(connection):
            with connection.execute_wrapper(check_and_run):
                yield
        else:
            call_around_statements(connection, check)
            yield
    except Exception as error:
        if isinstance(error, EndedEarlyError) or _has_ended_in_driver(connection):
            log.error("%s: %s", handler_name, ENDED_EARLY)
        raise
    finally:
        is_watched = False


def _has_ended_in_driver(connection: Any) -> bool:
    """Return whether the driver has no transaction, although Django or SQLAlchemy has one. This sends nothing."""
    if is_of_django(connection):
        if getattr(connection, "closed_in_transaction", False):
            return False
        driver = connection.connection
    else:
        if connection.invalidated or not connection.in_transaction():
            return False
        driver = connection.connection.driver_connection
    if get_dialect(connection) == "sqlite":
        return not driver.in_transaction
    if hasattr(driver, "is_in_transaction"):  # asyncpg
        return not driver.is_closed() and not driver.is_in_transaction()
    if hasattr(getattr(driver, "info", None), "transaction_status"):  # psycopg and psycopg2
        return bool(driver.info.transaction_status == IDLE)
    # Any other driver begins a new transaction, as PEP 249 demands. That has no sentinel, so we roll it back.
    return is_pg8000_idle(driver)
