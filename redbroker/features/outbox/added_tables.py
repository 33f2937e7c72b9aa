"""Knows whether a database has a table that its last migration may predate, and says what to run if it has not.

Only a transaction of our own asks the catalog. On PostgreSQL, a statement on a table that is gone aborts its
transaction, so such a table is used only where we can begin again without it.
"""

import logging
import math
import time
from collections.abc import Callable, Sequence
from typing import Any, Literal, NamedTuple

from redbroker.base.troubles import LASTING_S, OLD_TABLES, Line, Owner, TroubleKey, Troubles
from redbroker.features.outbox.connection import Rows, SqlConnection
from redbroker.features.outbox.database import Database, Statements
from redbroker.features.outbox.dialects import execute

log = logging.getLogger(__name__)

type Name = Literal["redbroker_sent", "redbroker_groups"]
type State = Literal["usable", "missing", "forbidden", "no_tables"]
"""With `no_tables`, the served table is of no use either: the application chooses tenants, or a restore runs."""

CHECK_S = 5.0
"""How long the answer holds that a table cannot be used."""
SERVED_TABLES: dict[Name, str] = {"redbroker_sent": "redbroker_outbox", "redbroker_groups": "redbroker_inbox"}
LIST_ON_POSTGRESQL = """SELECT CAST(relname AS text), has_table_privilege(pg_class.oid, 'SELECT'),
        has_table_privilege(pg_class.oid, 'SELECT') AND has_table_privilege(pg_class.oid, 'INSERT')
        AND has_table_privilege(pg_class.oid, 'UPDATE') AND has_table_privilege(pg_class.oid, 'DELETE'),
        relhasindex
    FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
    WHERE relname IN (?, ?) AND COALESCE(nspname = ?, pg_table_is_visible(pg_class.oid))"""
"""Takes two tables and the shared schema. Returns a `ListedTable` for each one that exists."""
LIST_ON_SQLITE = "SELECT name, true, true, true FROM sqlite_master WHERE name IN (?, ?)"
LACK_MESSAGES = ("no such table", "does not exist", "permission denied")
LACK_CODES = ("42P01", "42501")
"""The codes of PostgreSQL for the same errors, whose messages it may translate."""
REASON = "its database lacks {tables}, so events flow, but are not safe from a restore"
FORBIDDEN_REASON = "its role may not use {tables}, so events flow, but are not safe from a restore"
MIGRATE = (
    "With outbox_tables(…) in your models, run `alembic revision --autogenerate` and `alembic upgrade head`, Django's"
    " `makemigrations` and `migrate`, or `metadata.create_all(engine)`. No restart is needed."
)
GRANT = "Run `GRANT SELECT, INSERT, UPDATE, DELETE ON {tables} TO` its role. No restart is needed."


class ListedTable(NamedTuple):
    """What the catalog says of a table. A restore adds keys and permissions only after the rows of all tables."""

    name: str
    is_readable: bool
    is_permitted: bool
    has_key: bool


class AddedTable:
    """A table that is newer than the outbox and the inbox. It lies in the shared schema: see `table_schema`.

    Create one only for a table that the app needs, because its lack is logged, and listed as a problem.
    """

    def __init__(
        self, name: Name, database: Database, troubles: Troubles, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._name = name
        self._database = database
        self._troubles = troubles
        self._clock = clock
        self._is_usable = False
        self._checked_s = -math.inf
        self.lacks_served_table = False
        """Whether `check` has last found the state `no_tables`."""

    @property
    def is_usable(self) -> bool:
        """What `check` has last found. This runs no statement, and any thread may read it."""
        return self._is_usable

    async def check(self, statements: Statements) -> bool:
        """Return whether the table can be used. If not, report that. Raises the errors of `Statements.run`.

        It asks the database at the first call, and then at most every `CHECK_S` until the answer is yes.
        """
        if not self._is_usable and self._clock() - self._checked_s >= CHECK_S:
            state = await statements.call(self._read_state)
            self._checked_s = self._clock()
            self._is_usable = state == "usable"
            self.lacks_served_table = state == "no_tables"
            self._report(state)
        return self._is_usable

    async def run(self, statements: Statements, sql: str, *arguments: Any) -> Rows | None:
        """Run a statement that needs the table, and return its rows. Return None if the table cannot be used."""
        if not await self.check(statements):
            return None
        try:
            return await statements.run(sql, *arguments)
        except Exception as error:
            if self.note_error(error) and not await self.check(statements):
                return None
            raise

    def note_error(self, error: BaseException) -> bool:
        """Return whether an error says that the table is gone or forbidden. Then it is not usable until a `check`."""
        if not is_lack_of(self._name, error):
            return False
        self.forget()
        return True

    def forget(self) -> None:
        """Make the next `check` ask the database."""
        self._is_usable = False
        self._checked_s = -math.inf

    def _read_state(self, db: SqlConnection) -> State:
        served_table = SERVED_TABLES[self._name]
        sql = LIST_ON_SQLITE if db.dialect == "sqlite" else LIST_ON_POSTGRESQL
        rows = db.run_and_commit(self._execute_with_schema, sql, (self._name, served_table))
        tables = {row[0]: ListedTable(*row) for row in rows}
        served = tables.get(served_table)
        if served is None or not served.has_key:
            return "no_tables"
        if self._name not in tables:
            return "missing"
        if tables[self._name].is_permitted:
            return "usable"
        return "forbidden" if served.is_readable else "no_tables"

    def _execute_with_schema(self, db: SqlConnection, sql: str, arguments: Sequence[Any]) -> Rows:
        if db.dialect == "sqlite":
            return execute(db, sql, arguments)
        return execute(db, sql, (*arguments, self._database.schema.load_layout(db).shared_schema))

    def _report(self, state: State) -> None:
        """Begin or end the trouble of this table. The tables of a process share one problem and one log line."""
        owner = Owner(is_outbox=True)
        key = TroubleKey(owner, OLD_TABLES, (self._name, self._database.source))
        if state in ("usable", "no_tables"):
            self._troubles.end(key)
            return
        keys = self._troubles.list_keys(owner, OLD_TABLES)
        is_first = keys[:1] in ([], [key])
        names = {name for name in SERVED_TABLES if TroubleKey(owner, OLD_TABLES, (name, self._database.source)) in keys}
        tables = ", ".join(sorted({self._name, *names}))
        reason = (REASON if state == "missing" else FORBIDDEN_REASON).format(tables=tables)
        remedy = MIGRATE if state == "missing" else GRANT.format(tables=tables)
        line = Line(log, logging.WARNING, "The app has old tables: %s. Fix: %s", reason, remedy)
        self._troubles.note(
            key,
            "stopped",
            line if is_first else None,
            reason=reason,
            remedy=remedy,
            count=0,
            remind_s=math.inf,
            waited_s=LASTING_S,  # it does not pass by itself, so it is listed at once
        )


def is_lack_of(table: str, error: BaseException) -> bool:
    """Return whether an error of a driver, or of the library around it, says that a table is missing or forbidden."""
    message = str(error).partition("\n")[0]  # further lines may quote the statement
    driver_error = error.__cause__ or error
    code = getattr(driver_error, "sqlstate", None) or getattr(driver_error, "pgcode", None)
    is_lack = code in LACK_CODES or any(words in message for words in (*LACK_MESSAGES, *LACK_CODES))
    return is_lack and table in message
