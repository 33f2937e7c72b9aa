"""Finds reasons not to keep a connection beyond the pool: for notifications, while that is full, or without one.

Unless the user has asked for it with `poll=None`, it must not be one that the application may need.
"""

from redbroker.features.outbox.connection import SqlConnection
from redbroker.features.outbox.database import Database
from redbroker.features.outbox.drivers import get_process_id
from redbroker.features.outbox.prechecks import is_direct

SPARE_CONNECTIONS = 30
"""So many connections of the server must be free, and those of one more pool."""

HAS_TWO_PHASE_COMMITS = "current_setting('max_prepared_transactions') <> '0'"
LACKS_IDLE_LIMIT = "current_setting('idle_session_timeout', true) IS NULL"
HAS_LIMIT = """EXISTS (SELECT 1 FROM pg_roles WHERE rolname = session_user AND rolconnlimit >= 0)
    OR EXISTS (SELECT 1 FROM pg_database WHERE datname = current_database() AND datconnlimit >= 0)"""
"""Such a limit is often just the sum of the pools."""
FREE_CONNECTIONS = "CAST(current_setting('max_connections') AS integer) - (SELECT count(datid) FROM pg_stat_activity)"
BLOCKS_DROP = """EXISTS (SELECT 1 FROM pg_stat_database WHERE datname = current_database() AND CASE WHEN numbackends = 1
    THEN EXISTS (SELECT 1 FROM pg_locks WHERE classid = CAST('pg_database' AS regclass) AND objid = datid
        AND mode IN ('AccessExclusiveLock', 'ShareLock')) END)"""
"""DROP DATABASE waits five seconds for the last connection. Only that one reads pg_locks, which is expensive."""


def build_obstacle_query(database: Database, *, is_requested: bool) -> str:
    """Return a query that has one row with a reason, or none. `is_requested`: the user has passed `poll=None`."""
    reasons = {HAS_TWO_PHASE_COMMITS: "max_prepared_transactions is set, and a prepared transaction cannot notify"}
    if not is_requested:
        needed_count = SPARE_CONNECTIONS + database.pool_size
        reasons[LACKS_IDLE_LIMIT] = "PostgreSQL before 14 would not end the connection of a frozen process"
        reasons[HAS_LIMIT] = "its role or database has a connection limit"
        reasons[f"{FREE_CONNECTIONS} < {needed_count}"] = f"the server has fewer than {needed_count} free connections"
        reasons[BLOCKS_DROP] = "the database is being dropped or copied"
    cases = " ".join(f"WHEN {condition} THEN '{reason}'" for condition, reason in reasons.items())
    return f"SELECT reason FROM unnest(ARRAY[CASE {cases} END]) AS reason WHERE reason IS NOT NULL"


def has_spare_connection(database: Database, db: SqlConnection) -> bool:
    """Return whether one more connection takes nothing from the application."""
    if database.dialect == "sqlite":
        return database.pool_limit != 1  # such a pool makes writers take turns, so that none fails
    needed_count = SPARE_CONNECTIONS + database.pool_size
    query = f"SELECT 1 WHERE {HAS_LIMIT} OR {FREE_CONNECTIONS} < {needed_count}"
    is_scarce = db.run_and_commit(database.schema.execute, query, ())
    return not is_scarce and is_direct(db)  # the limits of a pooler are unknown


def may_keep_unpooled(db: SqlConnection) -> bool:
    """Return whether a connection to PostgreSQL from an engine without a pool may stay open between statements.

    The limits of the server do not count behind a pooler, which invents the process id.
    """
    if not db.can_count_rows() or db.has_foreign_pool():
        return False
    process_id = get_process_id(db.driver)
    if process_id is None:
        return False
    is_scarce = f"{HAS_LIMIT} OR {FREE_CONNECTIONS} < {SPARE_CONNECTIONS}"
    return not db.count_rows(f"SELECT 1 WHERE pg_backend_pid() = {process_id} AND ({is_scarce})")
