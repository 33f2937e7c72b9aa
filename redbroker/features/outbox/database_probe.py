"""Asks the databases of an app whether they can serve."""

import asyncio
from collections.abc import Iterable
from typing import TYPE_CHECKING

from redbroker.app.calls.database_errors import DatabaseError
from redbroker.base.background import await_shielded, cancel_and_wait, start_own_task
from redbroker.features.outbox.database import Database, Statements

if TYPE_CHECKING:
    from redbroker.app.declarations.declarations import Declarations

PROBE_S = 10.0
CHECK_WRITABLE = """DO $$ BEGIN
    IF current_setting('transaction_read_only') = 'on' THEN RAISE read_only_sql_transaction; END IF;
END $$"""
"""It fails, so that its connection is discarded. A former primary may stay read-only for good."""
TAKE_ROOM = """DO $$ BEGIN
    CREATE TEMPORARY TABLE redbroker_probe ON COMMIT DROP AS SELECT generate_series(1, 10000);
EXCEPTION WHEN insufficient_privilege THEN NULL;
END $$"""
"""Fails on a full disk, where reads and small writes still succeed. Without the permission, only the work shows it."""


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
        self._may_be_full: set[Database] = set()
        self._probing: asyncio.Task[bool] | None = None

    def note_error(self, error: DatabaseError) -> None:
        """Note the error of a call, so that the next probe looks for its cause."""
        if error.is_read_only:
            self._may_be_read_only.update(self._statements)
        if error.is_disk_full:
            self._may_be_full.update(self._statements)

    async def can_serve(self) -> bool:
        """Return whether all databases accept writes. Concurrent calls share one probe."""
        if self._probing is None or self._probing.done():
            self._probing = start_own_task(self._probe_all())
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
        """Return whether a database accepts writes. Any error is an outage."""
        try:
            async with asyncio.timeout(PROBE_S):
                if database in self._may_be_read_only:
                    self._may_be_read_only.remove(database)
                    await database.drop_pooled_connections()
                await self._run_checks(database)
        except Exception as error:
            self.note_error(DatabaseError(error))
            return False
        return True

    async def _run_checks(self, database: Database) -> None:
        statements = self._statements[database]
        if database.dialect == "sqlite":
            await statements.run("SELECT 1")
            return
        await statements.run(CHECK_WRITABLE)
        if database in self._may_be_full:
            await statements.run(TAKE_ROOM)
            self._may_be_full.remove(database)
