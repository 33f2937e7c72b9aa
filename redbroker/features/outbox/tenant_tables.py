"""Chooses the outbox for a transaction of the application: the shared one, or the one that its `search_path` finds.

An event goes where a relay is expected. That is the tenant's own table if it has had a relay, and otherwise the shared
one. The shared one does not count if it is missing, or if only tenants have had relays.
"""

import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

from redbroker.features.outbox.connection import Rows, SqlConnection
from redbroker.features.outbox.dialects import execute, execute_in_driver, execute_insert
from redbroker.features.outbox.table_schema import NO_SCHEMAS, OUTBOX_TABLES, TableSchema, names_table

SERVED_TABLES = """SELECT 1 FROM pg_class WHERE relname = 'redbroker_relay'
    AND (pg_relation_size(pg_class.oid) > 0 OR pg_stat_get_tuples_deleted(pg_class.oid) > 0)"""
"""The tables redbroker_relay that have ever had a row. This needs no permission to read them.

A table without a cluster is empty after its relay has stopped. The page stays until VACUUM, and the statistics until
a crash.
"""
FOUND_TABLE_ID = "COALESCE(CAST(CAST(to_regclass('redbroker_outbox') AS oid) AS bigint), 0)"
"""The id of the outbox that `search_path` finds, or 0."""
CHOOSE_TABLE = f"""SELECT {FOUND_TABLE_ID},
    (SELECT nspname FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
        WHERE pg_class.oid = to_regclass('redbroker_outbox')),
    CASE
        WHEN to_regclass('redbroker_outbox') IS NULL THEN false
        WHEN EXISTS ({SERVED_TABLES} AND pg_class.oid = to_regclass('redbroker_relay')) THEN true
        WHEN EXISTS ({SERVED_TABLES} AND relnamespace = (SELECT oid FROM pg_namespace WHERE nspname = ?)) THEN false
        ELSE EXISTS ({SERVED_TABLES})
    END"""
"""Takes the shared schema. Returns the id and the schema of the outbox that `search_path` finds, and whether to use it.

Only the last case looks at the tables of all tenants.
"""
FINDS_NO_OTHER_OUTBOX = (
    "to_regclass('redbroker_outbox') IS NULL OR pg_table_is_visible(CAST('redbroker_outbox' AS regclass))"
)
"""`add_schema` changes only the second name."""


class Table(NamedTuple):
    """An outbox. `schema` is None on SQLite."""

    schema: str | None
    is_shared: bool


class Choice(NamedTuple):
    """The outbox for a transaction. It is right as long as `search_path` finds the table with `found_table_id`."""

    table: Table
    found_table_id: int
    uses_found_table: bool


class TenantTables:
    """Runs statements in the transactions of the application, each on the outbox of its tenant."""

    def __init__(self, shared: TableSchema) -> None:
        self._shared = shared

    def execute(self, db: SqlConnection, sql: str, arguments: Sequence[Any]) -> Rows:
        """Run a statement in the open transaction of a connection, and return its rows."""
        has_choice = names_table(sql, OUTBOX_TABLES) and self._shared.load_layout(db).has_tenant_tables
        if has_choice and self._choose(db, is_hidden=False).uses_found_table:
            return execute(db, sql, arguments)
        return self._shared.execute(db, sql, arguments)

    def insert(self, db: SqlConnection, insert: str, values: Sequence[Any]) -> Table:
        """Run the `INSERT … WHERE` of events in the open transaction of a connection. Return the table that has them.

        The application sees only the INSERT, because its tests may count the queries of `add`. But a hook of it may
        set `search_path` just before that. So the INSERT checks the choice, and stores nothing if it was wrong.
        """
        layout = self._shared.load_layout(db)
        if layout == NO_SCHEMAS:
            execute(db, insert, values)
            return Table(schema=None, is_shared=True)
        if not layout.has_tenant_tables:
            if self._shared.execute_insert(db, _add_condition(insert, FINDS_NO_OTHER_OUTBOX), values):
                return Table(layout.shared_schema, is_shared=True)
            self._shared.forget_layout()  # the first tenant has got its tables
        choice = self._choose(db, is_hidden=True)
        checked_insert = _add_condition(insert, f"{FOUND_TABLE_ID} = ?")
        if not self._insert_into(db, choice, checked_insert, (*values, choice.found_table_id)):
            choice = self._choose(db, is_hidden=False)
            self._insert_into(db, choice, insert, values)
        return choice.table

    def _choose(self, db: SqlConnection, *, is_hidden: bool) -> Choice:
        """Ask the database which outbox to use. `is_hidden`: the application's hooks for statements do not run."""
        shared_schema = self._shared.load_layout(db).shared_schema
        run = _execute_hidden if is_hidden else execute
        [(found_table_id, found_schema, uses_found_table)] = run(db, CHOOSE_TABLE, (shared_schema,))
        uses_found_table = uses_found_table or shared_schema is None
        schema = found_schema if uses_found_table else shared_schema
        return Choice(Table(schema, is_shared=schema == shared_schema), found_table_id, uses_found_table)

    def _insert_into(self, db: SqlConnection, choice: Choice, insert: str, values: Sequence[Any]) -> bool:
        if choice.uses_found_table:
            return execute_insert(db, insert, values)
        return self._shared.execute_insert(db, insert, values)


def _execute_hidden(db: SqlConnection, sql: str, arguments: Sequence[Any]) -> Rows:
    """Run a query on the catalog of PostgreSQL that the application does not see.

    It fails only if the transaction is unusable. Then it runs again, to raise the exception of Django or SQLAlchemy.
    """
    try:
        return execute_in_driver(db, sql, arguments)
    except Exception:
        return execute(db, sql, arguments)


@functools.cache
def _add_condition(insert: str, condition: str) -> str:
    """Return an INSERT that stores its row only if this condition is true, too."""
    return insert.replace(" WHERE ", f" WHERE ({condition}) AND ", 1)
