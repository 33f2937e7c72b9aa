"""Asks PostgreSQL in one round trip whether a statement has anything to do. Its transaction would take five.

A precheck runs in the driver, and commits itself. So it keeps no lock, but it also lacks our isolation level, and what
the application's hooks set for a transaction. Where that could matter, the statement runs without a precheck.
"""

import contextlib
import math
import time
from collections.abc import Callable
from typing import Any

from redbroker.features.outbox.dialects import DIALECTS, Rows, commit_in_driver, is_of_django
from redbroker.features.outbox.sqlalchemy_internals import get_pg8000_process_id
from redbroker.features.outbox.table_schema import OUTBOX_TABLES, TableSchema, add_schema

DRIVERS = ("psycopg", "psycopg2", "asyncpg", "pg8000")
DISTRUST_S = 300.0
"""How long statements run without prechecks after one had no answer."""
NO = 0
YES = 1
UNKNOWN = 2
PRECHECK = f"""SELECT generate_series(1, CASE
    WHEN current_setting('transaction_isolation') = 'serializable' OR pg_is_in_recovery()
        OR row_security_active(CAST('redbroker_outbox' AS regclass)) THEN {UNKNOWN}
    WHEN {{condition}} THEN {YES} ELSE {NO} END)"""
"""The answer is the number of its rows, because asyncpg returns no more without preparing a statement.

A serializable read can make other transactions fail. A proxy may choose a replica, and a policy may hide rows.
"""


class Prechecks:
    """Skips statements on the shared tables of a PostgreSQL. `db` is a synchronous connection, as in `dialects`."""

    def __init__(self, schema: TableSchema) -> None:
        self._schema = schema
        self._distrusted_s = -math.inf

    def run_if(self, db: Any, condition: str, run: Callable[[], Rows]) -> Rows:
        """Return the rows of `run`, or none without calling it if the SQL condition is known to be false."""
        schema = self._schema.known_layout.shared_schema
        if schema is None or time.monotonic() - self._distrusted_s < DISTRUST_S or not _is_supported(db):
            return run()
        now_sql, _ = DIALECTS["postgresql"]
        query = PRECHECK.format(condition=condition.replace("NOW_MS", now_sql))
        answer = UNKNOWN
        with contextlib.suppress(Exception):  # if the database is away, `run` raises the library's exception
            answer = _count_rows(db, add_schema(query, OUTBOX_TABLES, schema))
        if answer == NO:
            return []
        rows = run()
        if answer == UNKNOWN:
            self._distrusted_s = time.monotonic()
        return rows


def is_direct(db: Any) -> bool:
    """Return whether a connection is known to reach PostgreSQL without a pooler. That invents the process id."""
    if not _is_supported(db):
        return False
    driver = db.connection if is_of_django(db) else db.connection.driver_connection
    if not is_of_django(db) and getattr(driver, "_pool", None) is not None:
        return False  # the engine's `creator` takes it from a pool of psycopg, to which `close` can return it
    if hasattr(driver, "get_server_pid"):  # asyncpg
        process_id = driver.get_server_pid()
    elif hasattr(driver, "info"):  # psycopg and psycopg2
        process_id = driver.info.backend_pid
    else:
        process_id = get_pg8000_process_id(driver)
    return process_id is not None and _count_rows(db, f"SELECT 1 WHERE pg_backend_pid() = {process_id}") == 1


def _is_supported(db: Any) -> bool:
    if is_of_django(db):
        return bool(db.get_autocommit())
    return db.dialect.driver in DRIVERS


def _count_rows(db: Any, query: str) -> int:
    """Run a query outside of a transaction, and return the number of its rows. Raises the errors of the driver."""
    if is_of_django(db):
        return _count_with_cursor(db.connection, query)
    driver = db.connection.dbapi_connection
    commit_in_driver(driver)  # a `checkout` event may have run a query
    if db.dialect.driver == "asyncpg":
        status = driver.run_async(lambda connection: connection.execute(query))
        return int(status.removeprefix("SELECT "))
    autocommit = driver.autocommit
    driver.autocommit = True
    try:
        return _count_with_cursor(driver, query)
    finally:
        driver.autocommit = autocommit


def _count_with_cursor(driver: Any, query: str) -> int:
    with contextlib.closing(driver.cursor()) as cursor:
        cursor.execute(query)
        return len(cursor.fetchall())
