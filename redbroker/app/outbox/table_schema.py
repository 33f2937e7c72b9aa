"""Finds the schema of PostgreSQL that has the tables, and names it in the statements.

With a schema for each tenant, `search_path` changes from one transaction to the next, and each schema can have the
tables. The relay reads only one outbox: the shared one that a new connection finds. All events go there, except
those of tenants that have relays of their own.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
import re
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from typing import Any

from redbroker.app.outbox.dialects import Rows, execute, execute_in_driver, get_dialect, is_of_django

LIST_SCHEMAS = """SELECT nspname, pg_table_is_visible(pg_class.oid) FROM pg_class
    JOIN pg_namespace ON pg_namespace.oid = relnamespace WHERE relname = 'redbroker_outbox'"""
"""Returns each schema that has an outbox, and whether it is the one that `search_path` finds."""
NO_SCHEMA = ""
"""Stands for a schema if other schemas have the tables, but a new connection finds none."""
HAS_HAD_RELAY = "(pg_relation_size(pg_class.oid) > 0 OR pg_stat_get_tuples_deleted(pg_class.oid) > 0)"
"""Whether a table redbroker_relay has ever had a row. This needs no permission to read the table.

A relay of 0.8 deletes its only row when it stops. The page stays until VACUUM, and the statistics until a crash.
"""
SERVED_TABLES = f"""SELECT 1 FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE relname = 'redbroker_relay' AND {HAS_HAD_RELAY}"""
HAS_OWN_RELAY = f"EXISTS ({SERVED_TABLES} AND pg_class.oid = to_regclass('redbroker_relay'))"
KEEPS_OWN_TABLE = f"""SELECT CASE
    WHEN to_regclass('redbroker_outbox') IS NULL THEN false
    WHEN {HAS_OWN_RELAY} THEN true
    WHEN EXISTS ({SERVED_TABLES} AND nspname = ?) THEN false
    ELSE EXISTS ({SERVED_TABLES}) END"""
"""Takes the shared schema. If only tenants have had relays, that of a new tenant is still to start."""
FINDS_NO_OTHER_OUTBOX = (
    "to_regclass('redbroker_outbox') IS NULL OR pg_table_is_visible(CAST('redbroker_outbox' AS regclass))"
)
"""`_add_schema` changes only the second name."""


class TableSchema:
    """Runs statements on the tables of one engine, or of one database of Django, whatever `search_path` they meet.

    The first statement looks for the schema, and so does the next one after an error.
    """

    def __init__(self, source: Any) -> None:
        self._source = source
        options = {} if isinstance(source, str) else source.get_execution_options()
        self._translated_schema: str | None = (options.get("schema_translate_map") or {}).get(None)
        # A tenant's inbox needs no relay, and has the rows of what was handled. So `search_path` may choose it.
        self._tables = "outbox|relay|inbox" if self._translated_schema else "outbox|relay"
        self._schema: str | None = None
        self._has_several_outboxes = False

    def execute_for_tenant(self, db: Any, sql: str, arguments: Sequence[Any]) -> Rows:
        """Run a statement of the user's transaction as `execute` does. A tenant with a relay keeps its table."""
        if get_dialect(db) != "postgresql" or not _names_table(sql, "outbox|relay"):
            return self.execute(db, sql, arguments)
        schema = self._load_schema(db)
        if schema and not self._has_several_outboxes and sql.startswith("INSERT INTO redbroker_outbox"):
            rows = self.execute(db, _skip_insert_for_tenant(sql), arguments)
            if rows:
                return rows
            self._schema = None  # the first tenant has got its tables since
            schema = self._load_schema(db)
        if schema and self._has_several_outboxes and _ask_catalog(db, KEEPS_OWN_TABLE, schema):
            return execute(db, sql, arguments)
        return self.execute(db, sql, arguments)

    def execute(self, db: Any, sql: str, arguments: Sequence[Any]) -> Rows:
        """Run a statement in the open transaction of a connection, and return its rows.

        Raises RuntimeError if the transaction finds an outbox that no relay reads.
        """
        if get_dialect(db) != "postgresql" or not _names_table(sql, self._tables):
            return execute(db, sql, arguments)
        schema = self._load_schema(db)
        try:
            if schema:
                sql = _add_schema(sql, self._tables, schema)
            elif schema == NO_SCHEMA:
                _check_own_relay(db)
            return execute(db, sql, arguments)
        except Exception:
            self._schema = None  # a migration may have created or moved the tables
            raise

    def _load_schema(self, db: Any) -> str | None:
        """Return the result of `_find_schema`, which is remembered."""
        schema = self._schema
        if schema is None:
            schema = self._find_schema(db)
            self._schema = schema
        return schema

    def _find_schema(self, db: Any) -> str | None:
        """Return the schema whose outbox a new connection finds, or else the engine's translated one, or `NO_SCHEMA`.

        Return None if the database has no outbox. If `db` finds the only one, no new connection is needed.
        """
        is_visible_by_schema: dict[str, bool] = {}
        with contextlib.suppress(Exception):  # then the caller's statement fails too, with the library's exception
            is_visible_by_schema = dict(execute_in_driver(db, LIST_SCHEMAS))
        if not is_visible_by_schema:
            return None
        self._has_several_outboxes = len(is_visible_by_schema) > 1
        if list(is_visible_by_schema.values()) != [True]:
            is_visible_by_schema = self._list_schemas_without_tenant(db)
        for schema, is_visible in is_visible_by_schema.items():
            if is_visible:
                return schema
        return self._translated_schema if self._translated_schema in is_visible_by_schema else NO_SCHEMA

    def _list_schemas_without_tenant(self, db: Any) -> dict[str, bool]:
        """Run `LIST_SCHEMAS` on a new connection, without the caller's context variables and thread-local variables.

        The application's events may read the current tenant from them.
        """
        context = contextvars.Context()
        if not is_of_django(db) and db.dialect.is_async:  # it needs the event loop of this thread
            return context.run(self._list_schemas, db)
        with ThreadPoolExecutor(max_workers=1) as thread:
            return thread.submit(context.run, self._list_schemas, db).result()

    def _list_schemas(self, db: Any) -> dict[str, bool]:
        with self._open_connection(db) as new_connection:
            return dict(execute(new_connection, LIST_SCHEMAS))

    @contextlib.contextmanager
    def _open_connection(self, db: Any) -> Iterator[Any]:
        """Open a new connection. The engine's pool may have none free, or one with the `search_path` of a tenant."""
        if is_of_django(db):
            with contextlib.closing(import_module("django.db").connections.create_connection(self._source)) as new:
                yield new
            return
        engine = getattr(self._source, "sync_engine", self._source)
        if engine.dialect.is_async and not db.dialect.is_async:  # synchronous code cannot use it
            engine = db.engine
        pool = engine.pool.recreate()
        try:
            with import_module("sqlalchemy").Connection(engine, pool.connect()) as new:
                yield new
        finally:
            pool.dispose()


def _ask_catalog(db: Any, sql: str, *arguments: str) -> bool:
    """Return the result of a condition on the catalog of PostgreSQL. The application does not see the statement.

    It fails only if the transaction is unusable. Then it runs again, to raise the exception of Django or SQLAlchemy.
    """
    try:
        rows = execute_in_driver(db, sql, arguments)
    except Exception:
        rows = execute(db, sql, arguments)
    return bool(rows[0][0])


def _check_own_relay(db: Any) -> None:
    """Raise RuntimeError unless another process has run a relay for the outbox that this transaction finds."""
    sql = f"SELECT {HAS_OWN_RELAY}"
    if _ask_catalog(db, sql):
        return
    if not execute(db, sql)[0][0]:  # a hook of the application may set `search_path` for each statement
        raise RuntimeError(
            "No relay reads the outbox in the schema of this transaction, and a new connection finds no outbox."
            " Fix: create the tables of outbox_tables(…) in the shared schema, usually public."
        )


@functools.cache
def _skip_insert_for_tenant(insert: str) -> str:
    """Return an INSERT that stores and returns no row if `search_path` finds another outbox than the shared one.

    So a process notices the first tenant without a statement of its own.
    """
    statement, _, result = insert.partition(" RETURNING ")
    target, _, values = statement.rstrip().removesuffix(")").partition(" VALUES (")
    return f"{target} SELECT {values} WHERE {FINDS_NO_OTHER_OUTBOX} RETURNING {result or 1}"


@functools.cache
def _names_table(sql: str, tables: str) -> bool:
    return _add_schema(sql, tables, schema="any") != sql


@functools.lru_cache(maxsize=1_000)
def _add_schema(sql: str, tables: str, schema: str) -> str:
    """Return a statement with the schema before each table that it reads, writes or casts. `tables` is a pattern."""
    prefix = '"' + schema.replace('"', '""') + '".'
    table = rf"redbroker_(?:{tables})\b"
    sql = re.sub(rf"\b(?:FROM|INTO|JOIN|UPDATE)\s+(?={table})", lambda keyword: keyword[0] + prefix, sql)
    return re.sub(rf"'(?={table}' AS regclass)", lambda quote: quote[0] + prefix.replace("'", "''"), sql)
