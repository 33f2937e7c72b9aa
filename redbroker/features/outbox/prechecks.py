"""Asks PostgreSQL in one round trip whether a statement has anything to do. Its transaction would take five.

A precheck runs in the driver, and commits itself. So it keeps no lock, but it also lacks our isolation level, and what
the application's hooks set for a transaction. Where that could matter, the statement runs without a precheck.
"""

import contextlib
import math
import time
from collections.abc import Callable

from redbroker.features.outbox.connection import Rows, SqlConnection
from redbroker.features.outbox.dialects import DIALECTS
from redbroker.features.outbox.drivers import get_process_id
from redbroker.features.outbox.table_schema import OUTBOX_TABLES, TableSchema, add_schema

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
    """Skips statements on the shared tables of a PostgreSQL."""

    def __init__(self, schema: TableSchema) -> None:
        self._schema = schema
        self._distrusted_s = -math.inf

    def run_if(self, db: SqlConnection, condition: str, run: Callable[[], Rows]) -> Rows:
        """Return the rows of `run`, or none without calling it if the SQL condition is known to be false."""
        schema = self._schema.known_layout.shared_schema
        if schema is None or time.monotonic() - self._distrusted_s < DISTRUST_S or not db.can_count_rows():
            return run()
        now_sql = DIALECTS["postgresql"]["NOW_MS"]
        query = PRECHECK.format(condition=condition.replace("NOW_MS", now_sql))
        answer = UNKNOWN
        with contextlib.suppress(Exception):  # if the database is away, `run` raises the library's exception
            answer = db.count_rows(add_schema(query, OUTBOX_TABLES, schema))
        if answer == NO:
            return []
        rows = run()
        if answer == UNKNOWN:
            self._distrusted_s = time.monotonic()
        return rows


def is_direct(db: SqlConnection) -> bool:
    """Return whether a connection is known to reach PostgreSQL without a pooler. That invents the process id."""
    if not db.can_count_rows() or db.has_foreign_pool():
        return False
    process_id = get_process_id(db.driver)
    return process_id is not None and db.count_rows(f"SELECT 1 WHERE pg_backend_pid() = {process_id}") == 1
