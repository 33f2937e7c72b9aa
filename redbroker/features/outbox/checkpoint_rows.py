"""Reads and writes the table `redbroker_groups`. `checkpoints.py` says what it is for.

    id                    stamp                     progress
    database              the id of the database
    group/topic/number    that of the checkpoint    its commit

Both statements also look for the *proof*: rows that handlers have committed to the inbox since the last checkpoint. A
failover can lose these, and still have that checkpoint. A row of `is_new` or of a job may lie in a tenant's database,
or be rolled back. So it is looked for only if the server is no longer the one that has got it.
"""

import asyncio
import contextlib
import functools
import secrets
import time
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from types import MappingProxyType
from typing import NamedTuple

from redbroker.base.troubles import Troubles
from redbroker.base.types import split_into_chunks
from redbroker.features.outbox.added_tables import AddedTable
from redbroker.features.outbox.checkpoints import Checkpoint
from redbroker.features.outbox.connection import Rows, SqlConnection
from redbroker.features.outbox.connector import Claim
from redbroker.features.outbox.database import Database, Statements
from redbroker.features.outbox.inbox_marks import DATABASE_ROW
from redbroker.features.outbox.table_schema import ON_SHARED_INBOX

type Proof = Mapping[str, int]
"""Has the id of each row, and that of the server on which it need not be looked for, or `NO_SERVER`."""

NO_SERVER = 0
NO_PROOF: Proof = MappingProxyType({})
PROOF_ROW = "proof"
SERVER_ROW = "server"
ROWS_AT_ONCE = 200
OVERDUE_S = 1.0
"""When a checkpoint has waited for so long, new calls wait for it."""
CREATE_DATABASE_ID = f"""INSERT INTO redbroker_groups (id, stamp, progress) VALUES ('{DATABASE_ROW}', ?, '')
    ON CONFLICT DO NOTHING"""
HAS_PROOF = "(SERVER_ID = ? OR (SELECT count(*) FROM redbroker_inbox WHERE id IN ?) = ?)"
LOAD = f"""SELECT id, stamp, progress FROM redbroker_groups WHERE id IN ?
    UNION ALL SELECT '{SERVER_ROW}', SERVER_ID, ''
    UNION ALL SELECT '{PROOF_ROW}', CAST({HAS_PROOF} AS integer), ''{ON_SHARED_INBOX}"""
NEW_ROW = "(CAST(? AS text), CAST(? AS bigint), CAST(? AS bigint), CAST(? AS text))"
STORE = f"""INSERT INTO redbroker_groups (id, stamp, progress)
    SELECT column1, column3, column4 FROM (VALUES {{rows}}) AS new_rows
    WHERE column2 <= COALESCE((SELECT stamp FROM redbroker_groups AS old_rows WHERE old_rows.id = column1), 0)
        AND (SELECT stamp FROM redbroker_groups WHERE id = '{DATABASE_ROW}') = ?
        AND {HAS_PROOF}
    ORDER BY column1
    ON CONFLICT (id) DO UPDATE SET progress = excluded.progress, stamp = CASE
        WHEN excluded.stamp > redbroker_groups.stamp THEN excluded.stamp ELSE redbroker_groups.stamp + 1 END
    RETURNING id, stamp, SERVER_ID{ON_SHARED_INBOX}"""
"""Each new row has its id, the stamp that the table must have, the new stamp, and the progress."""


class StoredState(NamedTuple):
    """What the database has, at one moment. `database_id` is None if no group has used it."""

    database_id: int | None
    checkpoints: Mapping[str, Checkpoint]
    has_proof: bool

    def get_stamp(self, row_id: str) -> int:
        """Return the stamp of a checkpoint, or 0 without one."""
        return self.checkpoints[row_id].stamp if row_id in self.checkpoints else 0


class NextCheckpoint(NamedTuple):
    """A checkpoint that is stored only if the database has `needed_stamp`."""

    needed_stamp: int
    checkpoint: Checkpoint


class FirstInPool(Statements):
    """Statements that get the next free connection of a full pool. Behind all handlers, a commit would time out."""

    async def _call[T](self, function: Callable[[SqlConnection], T]) -> T:
        if not self._connector.prepare_claims():
            return await self._connector.call(function)
        return await self._connector.call_with_claim(function, Claim(may_open=False))


class CheckpointRows:
    """The table of one inbox, for one run of its app. Its groups share a connection: each calls it within `use`.

    The methods return None if the table cannot be used, and raise the errors of `Statements.run`.
    """

    def __init__(self, database: Database, troubles: Troubles) -> None:
        self._database = database
        self.table = AddedTable("redbroker_groups", database, troubles)
        self._statements = FirstInPool(database)
        self._running_stores: dict[asyncio.Event, float] = {}  # when each has begun, by the event of its end
        self._user_count = 0
        self.server_id = NO_SERVER
        """That of the server which has run the last statement."""

    @contextlib.asynccontextmanager
    async def use(self) -> AsyncIterator[None]:
        """Keep the connection during the block. The last user gives it up."""
        self._user_count += 1
        try:
            yield
        finally:
            self._user_count -= 1
            if not self._user_count:
                statements = self._statements
                self._statements = FirstInPool(self._database)
                await statements.close()

    async def reconnect(self) -> None:
        """Make the next statement use a new connection."""
        await self._statements.call(lambda db: db.discard())
        await self._database.drop_pooled_connections()

    async def has_table(self) -> bool:
        """Return whether the table can be used. That rarely needs a statement."""
        return await self.table.check(self._statements)

    async def create_database_id(self) -> None:
        """Give the database a random id, unless it has one. Its dumps and replicas then have the same."""
        await self.table.run(self._statements, CREATE_DATABASE_ID, secrets.randbits(48))

    async def load(self, row_ids: Collection[str], proof: Proof = NO_PROOF) -> StoredState | None:
        """Return the checkpoints with these ids, and whether the inbox has all rows of `proof`."""
        rows = await self.table.run(self._statements, LOAD, [DATABASE_ROW, *row_ids], *_list_arguments(proof))
        if rows is None:
            return None
        stamps = {row_id: stamp for row_id, stamp, _ in rows}
        checkpoints = {row_id: Checkpoint.decode(stamp, progress) for row_id, stamp, progress in rows if progress}
        self.server_id = stamps[SERVER_ROW]
        return StoredState(stamps.get(DATABASE_ROW), checkpoints, has_proof=bool(stamps[PROOF_ROW]))

    async def store(
        self, database_id: int, checkpoints: Mapping[str, NextCheckpoint], proof: Proof
    ) -> dict[str, int] | None:
        """Store checkpoints by id, and return their stamps. It leaves out those for which the database is too old."""
        stamps: dict[str, int] = {}
        for row_ids in split_into_chunks(list(checkpoints), ROWS_AT_ONCE):
            values: list[object] = []
            for row_id in row_ids:
                needed_stamp, checkpoint = checkpoints[row_id]
                values += [row_id, needed_stamp, checkpoint.stamp, checkpoint.encode()]
            sql = _build_store(len(row_ids))
            rows = await self._run_store(sql, *values, database_id, *_list_arguments(proof))
            if rows is None:
                return None
            for row_id, stamp, server_id in rows:
                stamps[row_id] = stamp
                self.server_id = server_id
        return stamps

    async def wait_for_overdue_store(self) -> None:
        """Wait for the oldest `store` if it is overdue. Calls that follow each other never leave it SQLite's lock."""
        if not self._running_stores:
            return
        ended, began_s = next(iter(self._running_stores.items()))
        if time.monotonic() - began_s >= OVERDUE_S:
            await ended.wait()

    async def _run_store(self, sql: str, *arguments: object) -> Rows | None:
        ended = asyncio.Event()
        self._running_stores[ended] = time.monotonic()
        try:
            return await self.table.run(self._statements, sql, *arguments)
        finally:
            del self._running_stores[ended]
            ended.set()


def _list_arguments(proof: Proof) -> tuple[int, list[str], int]:
    """Return the arguments of `HAS_PROOF`."""
    server_ids = set(proof.values())
    server_id = server_ids.pop() if len(server_ids) == 1 else NO_SERVER
    return server_id, list(proof), len(proof)


@functools.cache
def _build_store(row_count: int) -> str:
    return STORE.format(rows=", ".join([NEW_ROW] * row_count))
