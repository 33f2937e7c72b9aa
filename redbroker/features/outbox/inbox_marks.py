"""Marks events as handled: one statement inserts the rows of one or many into the inbox, and tells which are new."""

import functools
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from redbroker.features.outbox.connection import Execute, SqlConnection
from redbroker.features.outbox.database import Database, Statements
from redbroker.features.outbox.dialects import execute_insert
from redbroker.features.outbox.table_schema import ON_SHARED_INBOX, TableSchema

if TYPE_CHECKING:
    from redbroker.app.calls.context import Context
    from redbroker.app.handlers.batch_context import BatchRecord
    from redbroker.features.jobs.app.job import Job

type InboxEvent = Context | BatchRecord | Job

ID_LENGTH = 32
INSERT = """INSERT INTO redbroker_inbox (id, expires_ms) SELECT {row_id}, NOW_MS + ? FROM {entries}
    WHERE {condition} ORDER BY value ON CONFLICT DO NOTHING"""
"""An entry is the id of a row, followed by the ids of the rows that its event may have under earlier names.

All transactions insert in the same order. So those with overlapping events wait for each other, and never deadlock.
"""
ONE_ENTRY = "(SELECT CAST(? AS text) AS value) AS entries"  # the database plans it faster than a list
MANY_ENTRIES = "STRINGS ?"
DELETE = "DELETE FROM redbroker_inbox WHERE id IN ?" + ON_SHARED_INBOX
FIND = "SELECT 1 FROM redbroker_inbox WHERE id IN ?" + ON_SHARED_INBOX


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
    insert_row: Execute[bool] = execute_insert,
) -> list[Mark]:
    """Insert the rows of these events in the open transaction. Return the marks of those that are new, in order.

    Of several copies of an event, only the first can be new. If another open transaction has marked one of the events,
    this waits for its end.

    Without `is_shared`, `search_path` chooses the table. That is right only after the user has chosen a tenant: until
    then, a connection from the pool has the tenant of its last transaction.

    `insert_row` runs the statement if it has only one row.
    """
    first_copies: dict[str, Mark] = {}
    entries = []
    for mark in marks:
        if first_copies.setdefault(mark.row_id, mark) is mark:
            entries += [row_id + "".join(mark.earlier_ids) for row_id in {mark.usual_id, *mark.deciding_ids}]
    has_one_row = len(entries) == 1
    earlier_count = max(len(mark.earlier_ids) for mark in marks)
    sql = _build_insert(earlier_count, has_one_row=has_one_row, is_shared=is_shared)
    if has_one_row:
        is_new = schema.run_with(insert_row, connection, sql, (keep_ms, entries[0]))
        return [marks[0]] if is_new else []
    inserted_ids = {row_id for (row_id,) in schema.execute(connection, sql, (keep_ms, entries))}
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


@functools.cache
def _build_insert(earlier_count: int, *, has_one_row: bool, is_shared: bool) -> str:
    """Return the statement for entries with so many earlier ids. It takes the lifetime of a row, and the entries."""
    row_id, *earlier_ids = (
        f"substr(value, {1 + index * ID_LENGTH}, {ID_LENGTH})" for index in range(1 + earlier_count)
    )
    conditions = [f"NOT EXISTS (SELECT 1 FROM redbroker_inbox AS known WHERE known.id = {id_})" for id_ in earlier_ids]
    sql = INSERT.format(
        row_id=row_id,
        entries=ONE_ENTRY if has_one_row else MANY_ENTRIES,
        condition=" AND ".join(conditions) or "true",
    )
    if not has_one_row:
        sql += " RETURNING id"
    return sql + ON_SHARED_INBOX if is_shared else sql
