"""Finds out whether an error comes from a lost connection, and whether the databases of an app can be reached."""

from __future__ import annotations

import asyncio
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
CONNECTION_STATES = ("08", "57P", "53300")
"""How the SQLSTATE begins if a connection has failed, the server stops or starts, or it has no connection left."""


def add_database(declared: Declarations, database: Database) -> None:
    """Let the handlers and jobs of an app wait while this database is away."""
    declared.databases.append(database)
    declared.create_database_probe = lambda: DatabaseProbe(declared.databases)


class DatabaseProbe:
    """Runs `SELECT 1` in the databases of the inboxes and the outbox. It has no thread or connection until then."""

    def __init__(self, databases: Iterable[Database]) -> None:
        by_source = {database.source: database for database in databases}
        self._statements = [Statements(database) for database in by_source.values()]
        self._probing: asyncio.Task[bool] | None = None

    def is_connection_error(self, error: BaseException) -> bool:
        """Return whether an error, or one of its causes, says that a connection to PostgreSQL has failed."""
        return any(map(_is_lost_connection, list_causes(error)))

    def is_timeout(self, error: BaseException, *, uses_database: bool) -> bool:
        """Return whether an error may be that of a call that has waited too long for the database or its pool."""
        for cause in list_causes(error):
            if isinstance(cause, TimeoutError) and uses_database:
                return True
            if _get_package(cause) == "sqlalchemy" and type(cause).__name__ == "TimeoutError":
                return True
        return False

    async def is_reachable(self) -> bool:
        """Return whether all databases answer. Concurrent calls share one probe."""
        if self._probing is None or self._probing.done():
            self._probing = asyncio.create_task(self._probe_all())
        return await await_shielded(self._probing)

    async def close(self) -> None:
        """Stop a running probe, and end its threads."""
        if self._probing is not None:
            await cancel_and_wait(self._probing)
            for statements in self._statements:
                await statements.close()

    async def _probe_all(self) -> bool:
        for statements in self._statements:
            # The first try may only find a stale connection, which it discards.
            if not (await self._answers(statements) or await self._answers(statements)):
                return False
        return True

    async def _answers(self, statements: Statements) -> bool:
        """Return whether a database answers. An error such as a missing permission is an answer, too."""
        try:
            async with timeout(PROBE_S):
                await statements.run("SELECT 1")
        except Exception as error:
            return not (self.is_connection_error(error) or self.is_timeout(error, uses_database=True))
        return True


def _is_lost_connection(error: BaseException) -> bool:
    """Return whether this very exception is that of a failed connection. SQLAlchemy and Django wrap such ones."""
    if getattr(error, "connection_invalidated", False) is True:  # the verdict of SQLAlchemy
        return True
    if isinstance(error, OSError):  # asyncpg lets those of its socket pass
        modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_tb(error.__traceback__))
        return any(module.partition(".")[0] in DRIVERS for module in modules)
    if _get_package(error) not in DRIVERS:
        return False
    state = getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)
    if state:
        return str(state).startswith(CONNECTION_STATES)
    # Without a state, the error does not come from a server.
    return any(base.__name__ == "OperationalError" for base in type(error).__mro__)


def _get_package(error: BaseException) -> str:
    return type(error).__module__.partition(".")[0]
