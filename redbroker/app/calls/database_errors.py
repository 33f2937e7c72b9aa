"""What the error of a call says about a database, beyond what a probe can find. It may come from a child process."""

import re

from redbroker.app.retries import list_causes
from redbroker.base.tracebacks import list_lines

POSTGRESQL_DRIVERS = ("psycopg", "psycopg2", "psycopg_pool", "asyncpg", "pg8000")
DRIVER_FILE = re.compile(rf"(^|[/\\])({'|'.join(POSTGRESQL_DRIVERS)}|sqlalchemy[/\\]pool)[/\\]")
"""The frames of an error from a child have only the names of their files and functions."""
NO_CONNECTION_LEFT = re.compile("too many (clients|connections)|remaining connection slots")
"""When a connection is refused, psycopg has no SQLSTATE."""
TEMPORARY_FILE = re.compile("pgsql_tmp|temporary file")


class DatabaseError:
    """Reads those causes of an error that a driver or a pool has raised. SQLAlchemy and Django wrap them."""

    def __init__(self, error: BaseException) -> None:
        self._causes = [cause for cause in list_causes(error) if _is_from_driver(cause)]
        self._states = {get_state(cause) for cause in self._causes} - {""}

    @property
    def needs_probe(self) -> bool:
        """Whether a driver has failed, unless the server has only rejected a value: then it serves."""
        # SQLSTATE 22 is an invalid value, and 23 a violated constraint.
        is_about_data = all(state.startswith(("22", "23", "SQLITE_CONSTRAINT")) for state in self._states)
        return bool(self._causes) and (not (self._states and is_about_data) or self.has_lost_connection)

    @property
    def has_lost_connection(self) -> bool:
        """Whether the call had no usable connection."""
        return self.is_read_only or any(map(_is_lost_connection, self._causes))

    @property
    def is_read_only(self) -> bool:
        """Whether a write was refused. After a failover, pooled connections can lead to a server that is read-only."""
        return "25006" in self._states

    @property
    def has_no_connection_left(self) -> bool:
        """Whether the server has refused one more connection. A probe may still get one from the pool."""
        return "53300" in self._states or (not self._states and self._mentions(NO_CONNECTION_LEFT))

    @property
    def is_disk_full(self) -> bool:
        """Whether a table could not grow. Other writes may still succeed, in pages that have room."""
        return bool(self._states & {"53100", "SQLITE_FULL"}) and not self._mentions(TEMPORARY_FILE)

    @property
    def is_over_limit(self) -> bool:
        """Whether a statement, lock or transaction had too little time, or a query too little room for its files.

        Either the database is busy, or the work demands too much. Only other work can show which.
        """
        if self._states & {"57014", "55P03", "25P04", "53100", "SQLITE_BUSY"}:
            return True
        # This is `command_timeout` of asyncpg. The error of `timeout_s` has a message.
        return any(isinstance(cause, TimeoutError) and not cause.args for cause in self._causes)

    def _mentions(self, pattern: re.Pattern[str]) -> bool:
        return any(pattern.search(str(cause)) for cause in self._causes)


def _is_from_driver(error: BaseException) -> bool:
    """Return whether this very exception is of a driver, or has passed through one, as those of asyncpg's socket do."""
    if _get_package(error) in (*POSTGRESQL_DRIVERS, "sqlite3") or _is_invalidated(error):
        return True
    return bool(_list_driver_functions(error))


def _is_lost_connection(error: BaseException) -> bool:
    """Return whether this exception from a driver says that a connection has ended, or could not be had."""
    if _is_invalidated(error) or isinstance(error, OSError) or "connect" in _list_driver_functions(error):
        return True
    if state := get_state(error):
        return state.startswith(("08", "57P"))  # a connection error, or the server has ended the session
    # Without a state, the error does not come from a server.
    is_operational = any(base.__name__ == "OperationalError" for base in type(error).__mro__)
    return is_operational and _get_package(error) in POSTGRESQL_DRIVERS


def _is_invalidated(error: BaseException) -> bool:
    """Return whether SQLAlchemy has found the connection to be broken."""
    return getattr(error, "connection_invalidated", False) is True


def _list_driver_functions(error: BaseException) -> list[str]:
    return [function for file, _, function in list_lines(error) if DRIVER_FILE.search(file)]


def get_state(error: BaseException) -> str:
    """Return the SQLSTATE of a driver's exception, or SQLite's name for it, or an empty string."""
    for attribute in ("sqlstate", "pgcode", "sqlite_errorname"):
        if state := getattr(error, attribute, None):
            return str(state)
    if _get_package(error) == "pg8000" and error.args and isinstance(error.args[0], dict):
        return str(error.args[0].get("C", ""))  # the fields of the server's message
    return ""


def _get_package(error: BaseException) -> str:
    return type(error).__module__.partition(".")[0]
