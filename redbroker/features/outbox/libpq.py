"""Sends our fixed SQL through the libpq of a synchronous connection of psycopg 3.

A statement of psycopg releases the GIL about six times, and each time another handler's thread takes it. This releases
it once. It can also send BEGIN and further statements in one round trip.
"""

import sys
from importlib import import_module
from typing import Any

from redbroker.features.outbox.dialects import is_of_django

IDLE = 0
COMMAND_OK = 1
GREEN_THREAD_MODULES = ("gevent.monkey", "eventlet")
"""With them, a call that blocks in C would stop all threads."""


def get_driver(db: Any) -> Any:
    """Return the driver's connection below one of Django or SQLAlchemy."""
    return db.connection if is_of_django(db) else db.connection.dbapi_connection


def can_use_libpq(driver: Any) -> bool:
    """Return whether `execute_in_libpq` works with this connection of a driver."""
    psycopg = sys.modules.get("psycopg")
    if psycopg is None or not isinstance(driver, psycopg.Connection):
        return False
    return not driver.closed and not any(name in sys.modules for name in GREEN_THREAD_MODULES)


def needs_plain_begin(driver: Any) -> bool:
    """Return whether the driver would send a BEGIN without options before its next statement."""
    options = (driver.isolation_level, driver.read_only, driver.deferrable)
    return bool(driver.pgconn.transaction_status == IDLE and options == (None, None, None))


def execute_in_libpq(driver: Any, sql: str) -> int:
    """Run statements that return no rows. Return how many rows the last has changed. Raises the errors of psycopg."""
    with driver.lock:
        result = driver.pgconn.exec_(sql.encode("ascii" if sql.isascii() else driver.info.encoding))
    if result.status == COMMAND_OK:
        return int(result.command_tuples or 0)
    errors = import_module("psycopg.errors")
    if driver.closed:
        raise errors.OperationalError(driver.info.error_message)
    raise errors.error_from_result(result, encoding=driver.info.encoding)
