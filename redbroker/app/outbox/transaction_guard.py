"""Notices if a handler with `inbox=` ends its transaction in any way: with SQL, or on the connection of the driver.

A *mark* is set before the handler, and removed before our commit. It ends with its transaction. So if it can be
removed, this is still the same transaction, and no error has aborted it.

Some drivers commit each statement by itself after such an end. So `watch_transaction` refuses further statements.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator
from importlib import import_module
from typing import Any

from redbroker.app.outbox.database import describe_error
from redbroker.app.outbox.dialects import execute, get_dialect, is_of_django

log = logging.getLogger("redbroker.app.outbox.inbox")

MARK = "redbroker_handler"
MUST_NOT_COMMIT = "A handler with inbox= must not commit, so its transaction is rolled back. Fix: remove the commit."
SET_MARK = {
    # PostgreSQL runs the query of such a cursor at the commit. This one fails with our message, and so does the commit.
    "postgresql": f"DECLARE {MARK} CURSOR WITH HOLD FOR SELECT CAST(concat('{MUST_NOT_COMMIT}') AS integer)",
    "sqlite": f"SAVEPOINT {MARK}",
}
REMOVE_MARK = {"postgresql": f"CLOSE {MARK}", "sqlite": f"RELEASE SAVEPOINT {MARK}"}
ENDED_EARLY = (
    "The transaction of inbox= has ended before the handler, so the event does not count as handled. What the handler"
    " has committed stays, and another attempt repeats it. Fix: remove COMMIT and ROLLBACK from the handler. To undo a"
    " part of its work, use a savepoint."
)
PSYCOPG_IDLE = 0


class EndedEarlyError(RuntimeError):
    """The transaction of a handler has ended before the handler."""

    def __init__(self) -> None:
        super().__init__(ENDED_EARLY)


def mark_prevents_commit(connection: Any) -> bool:
    """Return whether the database refuses a commit while the mark is set."""
    return get_dialect(connection) == "postgresql"


def set_mark(connection: Any) -> None:
    """Mark the transaction of a synchronous connection. It must have written already: sqlite3 begins it only then."""
    execute(connection, SET_MARK[get_dialect(connection)])


def remove_mark(connection: Any) -> None:
    """Remove the mark. Raises `EndedEarlyError` if it is gone, and the library's error if the transaction is aborted.

    Without the latter, PostgreSQL would take our commit for a rollback, and report nothing.
    """
    try:
        execute(connection, REMOVE_MARK[get_dialect(connection)])
    except Exception as error:
        if MARK in describe_error(error):  # the database names what does not exist
            raise EndedEarlyError from error
        raise


@contextlib.contextmanager
def watch_transaction(connection: Any, handler_name: str) -> Iterator[None]:
    """Within the block, statements raise `EndedEarlyError` once the transaction of a synchronous connection has ended.

    If the block raises after such an end, an error is logged. The failure alone could pass for an ordinary retry.
    """
    try:
        with _before_each_statement(connection, _check_not_ended):
            yield
    except Exception as error:
        if isinstance(error, EndedEarlyError) or _has_ended_in_driver(connection):
            log.error("%s: %s", handler_name, ENDED_EARLY)
        raise


@contextlib.contextmanager
def _before_each_statement(connection: Any, check: Callable[[Any], None]) -> Iterator[None]:
    """Within the block, call `check(connection)` before each statement that Django or SQLAlchemy runs on it."""

    def check_and_run(run: Callable[..., Any], *arguments: Any) -> Any:
        check(connection)
        return run(*arguments)

    def on_statement(*_: object) -> None:
        check(connection)

    if is_of_django(connection):
        with connection.execute_wrapper(check_and_run):
            yield
        return
    events = import_module("sqlalchemy.event")
    events.listen(connection, "before_cursor_execute", on_statement)
    try:
        yield
    finally:
        events.remove(connection, "before_cursor_execute", on_statement)


def _check_not_ended(connection: Any) -> None:
    if _has_ended_in_driver(connection):
        raise EndedEarlyError


def _has_ended_in_driver(connection: Any) -> bool:
    """Return whether the driver has no transaction, although Django or SQLAlchemy has one. This sends nothing."""
    if is_of_django(connection):
        if connection.closed_in_transaction:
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
    return bool(driver.info.transaction_status == PSYCOPG_IDLE)
