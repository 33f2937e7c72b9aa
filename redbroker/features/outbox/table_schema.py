"""Finds the schema of PostgreSQL that has the shared tables, and names it in the statements.

With a schema for each tenant, `search_path` changes from one transaction to the next, and each schema can have the
tables. The relay reads only one outbox: the shared one, which a new connection finds. `tenant_tables` says which
events go there.
"""

import contextlib
import contextvars
import functools
import re
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

from redbroker.app.calls.untraced import untraced
from redbroker.client.config import warn_once
from redbroker.features.outbox.connection import Execute, Rows, SqlConnection
from redbroker.features.outbox.dialects import execute, execute_in_driver, execute_insert

LIST_SCHEMAS = """SELECT nspname, pg_table_is_visible(pg_class.oid) FROM pg_class
    JOIN pg_namespace ON pg_namespace.oid = relnamespace WHERE relname = 'redbroker_outbox'"""
"""Returns each schema that has an outbox, and whether it is the one that `search_path` finds."""
OUTBOX_TABLES = "outbox|relay|sent"
INBOX_TABLES = "inbox|groups"
ON_SHARED_INBOX = " /* shared */"
"""A statement that ends with this uses the inbox beside the shared outbox, whatever `search_path` finds."""
ENGINE_MAP_IS_IGNORED = (
    "The schema_translate_map of the engine names the schema {translated}, but the outbox and the inbox use the tables"
    " in {shared}, which a new connection finds. Fix: for the tables in {translated}, set search_path in the engine's"
    " connect_args. To share those in {shared}, drop {translated}.redbroker_outbox when it is empty."
)


class Layout(NamedTuple):
    """Where a database has outboxes."""

    shared_schema: str | None
    """None if a new connection finds no outbox. Then `search_path` chooses the tables."""
    has_tenant_tables: bool
    """Whether any other schema has an outbox."""


NO_SCHEMAS = Layout(shared_schema=None, has_tenant_tables=False)
"""The layout of SQLite, and of a PostgreSQL without the tables."""


class TableSchema:
    """Runs statements on the shared tables of an engine or a database of Django, whatever `search_path` they meet.

    The first statement looks for the schema, and so does the next one after an error.

    open_connection     opens a new connection that bypasses the pool. It gets the connection that is in use
    translated_schema   the default schema in the `schema_translate_map` of the engine
    """

    def __init__(
        self,
        open_connection: Callable[[SqlConnection], AbstractContextManager[SqlConnection]],
        translated_schema: str | None,
    ) -> None:
        self._open_connection = open_connection
        self._translated_schema = translated_schema
        # A tenant's inbox needs no relay, and has the rows of what was handled. So `search_path` may choose it.
        self._tables = f"{OUTBOX_TABLES}|{INBOX_TABLES if self._translated_schema else 'groups'}"
        self._layout = NO_SCHEMAS
        self._relay_context = contextvars.Context()

    @property
    def known_layout(self) -> Layout:
        """The layout that `load_layout` remembers, or `NO_SCHEMAS`."""
        return self._layout

    def use_current_context(self) -> None:
        """From now on, look for the shared schema with the context variables of the caller, which starts a relay.

        An application can run a process for each tenant, whose hooks read that tenant from a context variable.
        """
        self._relay_context = contextvars.copy_context()
        self.forget_layout()

    def execute(self, db: SqlConnection, sql: str, arguments: Sequence[Any]) -> Rows:
        """Run a statement in the open transaction of a connection, and return its rows."""
        return self.run_with(execute, db, sql, arguments)

    def execute_insert(self, db: SqlConnection, sql: str, arguments: Sequence[Any]) -> bool:
        """Run an INSERT in the open transaction of a connection, and return whether it has stored a row."""
        return self.run_with(execute_insert, db, sql, arguments)

    def run_with[T](self, run: Execute[T], db: SqlConnection, sql: str, arguments: Sequence[Any]) -> T:
        """Add the schema to a statement, and pass it to a function with the parameters of `dialects.execute`."""
        tables = INBOX_TABLES if sql.endswith(ON_SHARED_INBOX) else self._tables
        if not names_table(sql, tables):
            return run(db, sql, arguments)
        schema = self.load_layout(db).shared_schema
        try:
            return run(db, add_schema(sql, tables, schema), arguments)
        except Exception:
            self.forget_layout()  # a migration may have created or moved the tables
            raise

    def load_layout(self, db: SqlConnection) -> Layout:
        """Return where the database of this connection has outboxes. The answer is remembered once there is one."""
        layout = self._layout
        if layout == NO_SCHEMAS and db.dialect == "postgresql":
            layout = self._find_layout(db)
            self._layout = layout
        return layout

    def forget_layout(self) -> None:
        """Make the next statement look for the tables again."""
        self._layout = NO_SCHEMAS

    def _find_layout(self, db: SqlConnection) -> Layout:
        """Ask the database for its outboxes. If `db` finds the only one, no new connection is needed."""
        is_visible_by_schema: dict[str, bool] = {}
        with contextlib.suppress(Exception):  # then the caller's statement fails too, with the library's exception
            is_visible_by_schema = dict(execute_in_driver(db, LIST_SCHEMAS))
        schemas = set(is_visible_by_schema)
        if not schemas:
            return NO_SCHEMAS
        shared_schema = _get_visible_schema(is_visible_by_schema)
        if shared_schema is None or len(schemas) > 1:
            shared_schema = self._find_schema_without_tenant(db)
        if self._translated_schema in schemas:
            shared_schema = shared_schema or self._translated_schema
            if shared_schema != self._translated_schema:
                warn_once(ENGINE_MAP_IS_IGNORED.format(translated=self._translated_schema, shared=shared_schema))
        return Layout(shared_schema, has_tenant_tables=schemas != {shared_schema})

    def _find_schema_without_tenant(self, db: SqlConnection) -> str | None:
        """Return the schema whose outbox a new connection finds, without the caller's context and thread variables.

        The application's hooks may read the tenant of a request from them. If a hook raises without a tenant, the
        application has no shared schema, and the result is None.
        """
        context = self._relay_context.copy()
        with contextlib.suppress(Exception):
            if db.is_async:  # it needs the event loop of this thread
                return context.run(self._find_schema_of_new_connection, db)
            with ThreadPoolExecutor(max_workers=1) as thread:
                return thread.submit(context.run, self._find_schema_of_new_connection, db).result()
        self._find_schema_of_new_connection(db)  # raises if the cause was the database, and not the missing tenant
        return None

    def _find_schema_of_new_connection(self, db: SqlConnection) -> str | None:
        with untraced(), self._open_connection(db) as new_connection:
            return _get_visible_schema(dict(execute(new_connection, LIST_SCHEMAS)))


@functools.cache
def names_table(sql: str, tables: str) -> bool:
    """Return whether a statement uses one of these tables. `tables` is a pattern, such as `OUTBOX_TABLES`."""
    return add_schema(sql, tables, schema="any") != sql


@functools.lru_cache(maxsize=1_000)
def add_schema(sql: str, tables: str, schema: str | None) -> str:
    """Return a statement with the schema before each table that it reads, writes or casts. `tables` is a pattern."""
    if schema is None:
        return sql
    prefix = '"' + schema.replace('"', '""') + '".'
    table = rf"redbroker_(?:{tables})\b"
    sql = re.sub(rf"\b(?:FROM|INTO|JOIN|UPDATE)\s+(?={table})", lambda keyword: keyword[0] + prefix, sql)
    return re.sub(rf"'(?={table}' AS regclass)", lambda quote: quote[0] + prefix.replace("'", "''"), sql)


def _get_visible_schema(is_visible_by_schema: dict[str, bool]) -> str | None:
    return next((schema for schema, is_visible in is_visible_by_schema.items() if is_visible), None)
