"""Sends our fixed SQL through the libpq of a synchronous connection of psycopg 3.

A statement of psycopg releases the GIL about six times, and each time another handler's thread takes it. This releases
it once. It can also send BEGIN or COMMIT in one round trip with other statements.

Only an application that has loaded psycopg can have such a connection, so nothing here loads it.
"""

import sys
from typing import TYPE_CHECKING, Any, TypeGuard

from redbroker.features.outbox.drivers import IDLE

if TYPE_CHECKING:
    import psycopg


COMMAND_OK = 1
TUPLES_OK = 2
GREEN_THREAD_MODULES = ("gevent.monkey", "eventlet")
"""With them, a call that blocks in C would stop all threads."""


def can_use_libpq(driver: object) -> TypeGuard[psycopg.Connection[Any]]:
    """Return whether `execute_in_libpq` works with this connection of a driver."""
    if sys.modules.get("psycopg") is None:
        return False
    import psycopg

    if not isinstance(driver, psycopg.Connection):
        return False
    return not driver.closed and not any(name in sys.modules for name in GREEN_THREAD_MODULES)


def needs_plain_begin(driver: psycopg.Connection[Any]) -> bool:
    """Return whether the driver would send a BEGIN without options before its next statement."""
    options = (driver.isolation_level, driver.read_only, driver.deferrable)
    return driver.pgconn.transaction_status == IDLE and options == (None, None, None)


def execute_in_libpq(driver: psycopg.Connection[Any], sql: str) -> list[tuple[str]]:
    """Run statements, and return the rows of the last, which have one ASCII string. Raises the errors of psycopg."""
    with driver.lock:
        result = driver.pgconn.exec_(sql.encode("ascii" if sql.isascii() else driver.info.encoding))
    if result.status in (COMMAND_OK, TUPLES_OK):
        return [((result.get_value(index, 0) or b"").decode(),) for index in range(result.ntuples)]
    from psycopg import errors

    if driver.closed:
        raise errors.OperationalError(driver.info.error_message)
    raise errors.error_from_result(result, encoding=driver.info.encoding)
