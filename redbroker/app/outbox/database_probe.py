"""Finds out whether an error comes from a lost connection, and whether the databases of an app can be reached."""

from __future__ import annotations

import asyncio
import re
import traceback
from collections.abc import Iterable
from typing import TYPE_CHECKING

from redbroker.app.outbox.database import Database, Statements
from redbroker.app.retries import list_causes
from redbroker.base.background import await_shielded, cancel_and_wait
from redbroker.base.timeouts import timeout

if TYPE_CHECKING:
    from redbroker.app.declarations.declarations import Declarations

PROBE_S = 10.0
DRIVERS = ("psycopg", "psycopg2", "psycopg_pool", "asyncpg", "pg8000")
READ_ONLY_STATE = "25006"
"""After a failover, pooled connections, and for some seconds DNS, can lead to a server that is read-only."""
FULL_STATE = "53300"
FULL_MESSAGE = re.compile("too many (clients|connections)|remaining connection slots")
"""When a connection is refused, psycopg has no SQLSTATE."""
CONNECTION_STATES = ("08", "57P", FULL_STATE, READ_ONLY_STATE)
"""How the SQLSTATE begins if a connection has failed, or the server stops, starts, is full or is read-only."""
IS_WRITABLE = {"postgresql": "SELECT current_setting('transaction_read_only') = 'off'", "sqlite": "SELECT 1"}


def add_database(declared: Declarations, database: Database) -> None:
    """Let the handlers and jobs of an app wait while this database is away."""
    declared.databases.append(database)
    declared.create_database_probe = lambda: DatabaseProbe(declared.databases)


class DatabaseProbe:
    """Asks the databases of the inboxes and the outbox whether they accept writes. It has no thread until then."""

    def __init__(self, databases: Iterable[Database]) -> None:
        by_source = {database.source: database for database in databases}
        self._statements = {database: Statements(database) for database in by_source.values()}
        self._may_be_read_only: set[Database] = set()  # their pools are dropped before the next probe
        self._probing: asyncio.Task[bool] | None = None

    def is_connection_error(self, error: BaseException) -> bool:
        """Return whether an error, or one of its causes, says that there was no usable connection to PostgreSQL."""
        return any(map(_is_lost_connection, list_causes(error)))

    def is_server_full(self, error: BaseException) -> bool:
        """Return whether the server has refused one more connection. A probe may still get one from the pool."""
        driver_errors = [cause for cause in list_causes(error) if _get_package(cause) in DRIVERS]
        return any(_get_state(cause) == FULL_STATE or FULL_MESSAGE.search(str(cause)) for cause in driver_errors)

    def note_error(self, error: BaseException) -> None:
        """Note the error of a call. After a refused write, the next probe drops all pooled connections."""
        if READ_ONLY_STATE in map(_get_state, list_causes(error)):
            self._may_be_read_only.update(self._statements)

    async def is_reachable(self) -> bool:
        """Return whether all databases accept writes. Concurrent calls share one probe."""
        if self._probing is None or self._probing.done():
            self._probing = asyncio.create_task(self._probe_all())
        return await await_shielded(self._probing)

    async def close(self) -> None:
        """Stop a running probe, and end its threads."""
        if self._probing is not None:
            await cancel_and_wait(self._probing)
            for statements in self._statements.values():
                await statements.close()

    async def _probe_all(self) -> bool:
        for database in self._statements:
            # The first try may only find a stale connection, which it discards.
            if not (await self._probe(database) or await self._probe(database)):
                return False
        return True

    async def _probe(self, database: Database) -> bool:
        """Return whether a database accepts writes. An error such as a missing permission is no outage."""
        try:
            async with timeout(PROBE_S):
                if database in self._may_be_read_only:
                    self._may_be_read_only.remove(database)
                    await database.drop_pooled_connections()
                [(is_writable,)] = await self._statements[database].run(IS_WRITABLE[database.dialect])
        except Exception as error:
            return not (isinstance(error, TimeoutError) or self.is_connection_error(error))
        if not is_writable:
            self._may_be_read_only.add(database)
        return bool(is_writable)


def _is_lost_connection(error: BaseException) -> bool:
    """Return whether this very exception is that of a failed connection. SQLAlchemy and Django wrap such ones."""
    if getattr(error, "connection_invalidated", False) is True:  # the verdict of SQLAlchemy
        return True
    if _get_package(error) == "sqlalchemy" and type(error).__name__ == "TimeoutError":  # the pool has none left
        return True
    if isinstance(error, OSError):  # asyncpg lets those of its socket pass
        modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_tb(error.__traceback__))
        return any(module.partition(".")[0] in DRIVERS for module in modules)
    if _get_package(error) not in DRIVERS:
        return False
    if state := _get_state(error):
        return state.startswith(CONNECTION_STATES)
    # Without a state, the error does not come from a server.
    return any(base.__name__ == "OperationalError" for base in type(error).__mro__)


def _get_state(error: BaseException) -> str:
    """Return the SQLSTATE of a driver's exception, or an empty string."""
    return str(getattr(error, "sqlstate", None) or getattr(error, "pgcode", None) or "")


def _get_package(error: BaseException) -> str:
    return type(error).__module__.partition(".")[0]
