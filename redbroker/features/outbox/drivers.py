"""Works on the connection of a driver: psycopg, psycopg2, asyncpg, pg8000, sqlite3 or aiosqlite.

The application chooses the driver, so none is imported. Each is recognised by its attributes. Some are private.
If a version of the driver lacks one, the answer is "unknown", and the caller takes a slower way.
"""

import contextlib
from typing import Any

from redbroker.features.outbox.connection import Rows

IDLE = 0
"""The transaction status of libpq for a connection without a transaction."""


def read_cursor(cursor: Any) -> Rows:
    """Return the rows of the statement that a cursor has run. It may have none."""
    return list(cursor.fetchall()) if cursor.description else []


def count_with_cursor(driver: Any, query: str) -> int:
    """Run a query on a new cursor, and return the number of its rows."""
    with contextlib.closing(driver.cursor()) as cursor:
        cursor.execute(query)
        return len(cursor.fetchall())


def commit_in_driver(driver: Any) -> None:
    """Commit the open transaction of a driver's connection, if there is one."""
    if not type(driver).__module__.startswith("pg8000"):
        driver.commit()
    elif not _is_pg8000_idle(driver):
        # Its `commit` takes three round trips. Without a transaction, a pooler passes them to different connections.
        with contextlib.closing(driver.cursor()) as cursor:
            cursor.execute("COMMIT")


def is_idle(driver: Any, dialect: str) -> bool:
    """Return whether a connection is known to have no transaction. This sends nothing."""
    if dialect == "sqlite":
        return not driver.in_transaction
    if hasattr(driver, "is_in_transaction"):  # asyncpg
        return not driver.is_closed() and not driver.is_in_transaction()
    if hasattr(getattr(driver, "info", None), "transaction_status"):  # psycopg and psycopg2
        return bool(driver.info.transaction_status == IDLE)
    return _is_pg8000_idle(driver)


def get_process_id(driver: Any) -> int | None:
    """Return the process id that PostgreSQL or a pooler has sent to a connection, or None if that is unknown."""
    if hasattr(driver, "get_server_pid"):  # asyncpg
        return int(driver.get_server_pid())
    if hasattr(driver, "info"):  # psycopg and psycopg2
        return int(driver.info.backend_pid)
    key_data = getattr(driver, "_backend_key_data", None)  # pg8000
    return int.from_bytes(key_data[:4], signed=True) if isinstance(key_data, bytes) else None


def is_from_psycopg_pool(driver: Any) -> bool:
    """Return whether a connection belongs to a pool of psycopg, to which its `close` can return it."""
    return getattr(driver, "_pool", None) is not None


def unwrap_aiosqlite(driver: Any) -> Any:
    """Return the `sqlite3.Connection` of a connection to SQLite, also if aiosqlite wraps it."""
    return getattr(driver, "_conn", driver)


def _is_pg8000_idle(driver: Any) -> bool:
    return getattr(driver, "_transaction_status", "unknown") in (b"I", None)  # None before its first statement
