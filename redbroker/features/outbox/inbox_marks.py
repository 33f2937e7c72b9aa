"""Marks events as handled: one statement inserts the rows of one or many into the inbox, and shows which are new."""

import functools
from collections.abc import Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from redbroker.app.calls.untraced import untraced
from redbroker.features.outbox.connection import Execute, Rows, SqlConnection
from redbroker.features.outbox.database import Database, Statements
from redbroker.features.outbox.dialects import execute
from redbroker.features.outbox.table_schema import ON_SHARED_INBOX, TableSchema

if TYPE_CHECKING:
    from redbroker.app.calls.context import Context
    from redbroker.app.handlers.batch_context import BatchRecord
    from redbroker.features.jobs.app.job import Job

type InboxEvent = Context | BatchRecord | Job

ID_LENGTH = 32
INSERT = """INSERT INTO redbroker_inbox (id, expires_ms) SELECT {row_id}, NOW_MS + ? FROM {entries}
    WHERE {condition} ORDER BY value ON CONFLICT DO NOTHING RETURNING id"""
"""An entry is the id of a row, followed by the ids of the rows that its event may have under earlier names.

All transactions insert in the same order. So those with overlapping events wait for each other, and never deadlock.
"""
LISTED_ENTRY = "SELECT CAST(? AS text) AS value"
LISTED_ENTRIES_MAX = 2
"""So many are written into the statement, which the database plans faster than a list: an event, and its witness."""
MANY_ENTRIES = "STRINGS ?"
DELETE = "DELETE FROM redbroker_inbox WHERE id IN ?" + ON_SHARED_INBOX
FIND = "SELECT 1 FROM redbroker_inbox WHERE id IN ?" + ON_SHARED_INBOX
DATABASE_ROW = "database"
READ_STAMPS = "SELECT id, stamp FROM redbroker_groups WHERE id IN (?, ?)"


class MissingRowError(Exception):
    """The inbox lacks the row of the record before, or the database a checkpoint. So it may have gone back."""


class OtherDatabaseError(Exception):
    """A handler's connection leads to a database that is not that of its group."""


class CommittedRow(NamedTuple):
    """A row that the inbox had when a call has committed. If it `is_new`, that call has inserted it."""

    id: str
    is_new: bool


@dataclass(slots=True)
class TransactionGuard:
    """What the transaction of a call must find in its database, and what it has left there: see `group_watch.py`."""

    database_id: int
    checkpoint_id: str
    stamp: int
    """Without a witness, the checkpoint must have this stamp, or a later one."""
    witness_id: str | None
    committed_rows: list[CommittedRow] = field(default_factory=list)

    def note_commit(self, marks: Sequence[Mark], new_marks: Sequence[Mark]) -> None:
        """Note the rows without which the transaction, or what has let it skip its events, would be lost."""
        if new_marks:
            self.committed_rows = [CommittedRow(new_marks[0].row_id, is_new=True)]
        else:  # with earlier ids, it is unknown which row the inbox has
            self.committed_rows = [CommittedRow(mark.row_id, is_new=False) for mark in marks if not mark.earlier_ids]


CURRENT_GUARD = ContextVar[TransactionGuard | None]("redbroker_transaction_guard", default=None)
CURRENT_USER_ROWS = ContextVar[list[str] | None]("redbroker_user_rows", default=None)
"""Gets the ids of the rows that `is_new` inserts or finds during a call of a handler."""


class Mark(NamedTuple):
    """The ids of the rows by which an inbox knows an event."""

    event: InboxEvent
    row_id: str
    """The row that decides whether the event is new. A replay has rows of its own."""
    usual_id: str
    """The row without `replay`. A replay stores it as well, so that the event stays known when `replay` is removed."""
    earlier_ids: Sequence[str]
    """The rows under the earlier names of the group, or for the position of a job. With any, the event is known."""
    reserved_ids: Sequence[str]
    """Those of `earlier_ids` that are stored, too, so that the former name skips the event after a rollback."""

    @property
    def deciding_ids(self) -> tuple[str, ...]:
        """The event is new if all of these rows can be inserted."""
        return self.row_id, *self.reserved_ids


def insert_marks(
    schema: TableSchema,
    connection: SqlConnection,
    marks: Sequence[Mark],
    keep_ms: int,
    *,
    is_shared: bool,
    run_listed: Execute[Rows] = execute,
    guard: TransactionGuard | None = None,
) -> list[Mark]:
    """Insert the rows of these events in the open transaction. Return the marks of those that are new, in order.

    Of several copies of an event, only the first can be new. If another open transaction has marked one of the events,
    this waits for its end.

    Without `is_shared`, `search_path` chooses the table. That is right only after the user has chosen a tenant: until
    then, a connection from the pool has the tenant of its last transaction.

    `run_listed` runs the statement if it has no list among its arguments.

    With a `guard`, this raises OtherDatabaseError or MissingRowError. The transaction must then be rolled back.
    """
    first_copies: dict[str, Mark] = {}
    entries = []
    for mark in marks:
        if first_copies.setdefault(mark.row_id, mark) is mark:
            entries += [row_id + "".join(mark.earlier_ids) for row_id in {mark.usual_id, *mark.deciding_ids}]
    # The witness is inserted, and not read: at SERIALIZABLE, a read would conflict with the marks of other handlers.
    witness_id = None if guard is None else guard.witness_id
    if witness_id is not None:
        entries.append(witness_id)
    earlier_count = max(len(mark.earlier_ids) for mark in marks)
    if len(entries) <= LISTED_ENTRIES_MAX:
        sql = _build_insert(earlier_count, listed_count=len(entries), is_shared=is_shared)
        rows = schema.run_with(run_listed, connection, sql, (keep_ms, *entries))
    else:
        sql = _build_insert(earlier_count, listed_count=0, is_shared=is_shared)
        rows = schema.execute(connection, sql, (keep_ms, entries))
    inserted_ids = {row_id for (row_id,) in rows}
    if guard is not None and (witness_id is None or witness_id in inserted_ids):
        _check_database(schema, connection, guard)
    return [mark for mark in first_copies.values() if inserted_ids.issuperset(mark.deciding_ids)]


def delete_marks(schema: TableSchema, connection: SqlConnection, marks: Sequence[Mark]) -> None:
    """Delete the rows that make these events known, in the transaction that has just inserted them."""
    row_ids = [row_id for mark in marks for row_id in mark.deciding_ids]
    schema.execute(connection, DELETE, (row_ids,))


async def is_marked(database: Database, mark: Mark) -> bool:
    """Return whether the shared inbox knows an event. This does not wait for open transactions."""
    statements = Statements(database)
    try:
        return bool(await statements.run(FIND, [mark.row_id, *mark.earlier_ids]))
    finally:
        await statements.close()


def _check_database(schema: TableSchema, connection: SqlConnection, guard: TransactionGuard) -> None:
    """Check a transaction that has found no witness. Raise unless it is in the right database, and needed none."""
    with untraced():
        stamps = dict(schema.execute(connection, READ_STAMPS, (DATABASE_ROW, guard.checkpoint_id)))
    if stamps.get(DATABASE_ROW) != guard.database_id:
        raise OtherDatabaseError("The connection leads to another database than that of the group.")
    if guard.witness_id is not None or stamps.get(guard.checkpoint_id, 0) < guard.stamp:
        raise MissingRowError("The database lacks what was handled before this record, so it is checked first.")


@functools.cache
def _build_insert(earlier_count: int, *, listed_count: int, is_shared: bool) -> str:
    """Return the statement for entries with so many earlier ids. It takes the lifetime of a row, and the entries."""
    row_id, *earlier_ids = (
        f"substr(value, {1 + index * ID_LENGTH}, {ID_LENGTH})" for index in range(1 + earlier_count)
    )
    conditions = [f"NOT EXISTS (SELECT 1 FROM redbroker_inbox AS known WHERE known.id = {id_})" for id_ in earlier_ids]
    listed_entries = " UNION ALL ".join([LISTED_ENTRY] * listed_count)
    sql = INSERT.format(
        row_id=row_id,
        entries=f"({listed_entries}) AS entries" if listed_count else MANY_ENTRIES,
        condition=" AND ".join(conditions) or "true",
    )
    return sql + ON_SHARED_INBOX if is_shared else sql
