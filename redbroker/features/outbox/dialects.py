"""Runs one statement on a synchronous connection of Django or SQLAlchemy, in the SQL of its database and driver.

Statements have `?` for an argument, `IN ?` for a list, and `NOW_MS` for the time of the database. `STRINGS ?` is a
table with the strings of a list in its column `value`. `SERVER_ID` changes when the server restarts, or is replaced.
"""

import contextlib
import functools
import itertools
import json
import re
from collections.abc import Sequence
from typing import Any

from redbroker.features.outbox.connection import Rows, SqlConnection
from redbroker.features.outbox.drivers import read_cursor

DIALECTS = {
    "postgresql": {
        "NOW_MS": "CAST(EXTRACT(EPOCH FROM statement_timestamp()) * 1000 AS BIGINT)",
        "SERVER_ID": "CAST(EXTRACT(EPOCH FROM pg_postmaster_start_time()) * 1000000 AS BIGINT)",
        "IN ?": "= ANY(?)",
        "STRINGS ?": "unnest(CAST(? AS text[])) AS strings (value)",
    },
    "sqlite": {
        "NOW_MS": "CAST((julianday('now') - 2440587.5) * 86400000 AS INTEGER)",
        "SERVER_ID": "1",
        "IN ?": "IN (SELECT value FROM json_each(?))",
        "STRINGS ?": "json_each(?)",
    },
}


def check_dialect(dialect: str) -> None:
    """Raise ValueError unless the database with this name is supported."""
    if dialect not in DIALECTS:
        raise ValueError(f"The outbox and the inbox do not support {dialect}. Fix: use PostgreSQL or SQLite.")


def execute(db: SqlConnection, sql: str, arguments: Sequence[Any] = ()) -> Rows:
    """Run a statement through Django or SQLAlchemy, and return its rows."""
    sql, arguments = _translate_for(db, sql, arguments)
    return db.fetch_rows(sql, arguments)


def execute_insert(db: SqlConnection, sql: str, arguments: Sequence[Any]) -> bool:
    """Run an INSERT as `execute` does, and return whether it has stored a row. That costs less than RETURNING."""
    sql, arguments = _translate_for(db, sql, arguments)
    return bool(db.change_rows(sql, arguments))


def execute_in_driver(db: SqlConnection, sql: str, arguments: Sequence[Any] = ()) -> Rows:
    """Run a statement on a cursor of the driver, and return its rows. Raises the errors of the driver.

    Django and SQLAlchemy do not see the statement: they do not count it, and call no hooks of the application.
    """
    sql, arguments = _translate_for(db, sql, arguments)
    with contextlib.closing(db.open_driver_cursor()) as cursor:
        cursor.execute(sql, arguments)
        return read_cursor(cursor)


def fill_in_arguments(sql: str, arguments: Sequence[int | str]) -> str:
    """Return a statement for PostgreSQL that contains its arguments. They must be numbers or hashes."""
    assert all(str(argument).isalnum() for argument in arguments)
    return _translate(sql, "postgresql", "format") % tuple(map(repr, arguments))


def _translate_for(db: SqlConnection, sql: str, arguments: Sequence[Any]) -> tuple[str, Sequence[Any]]:
    """Return a statement and its arguments as the driver of this connection takes them."""
    if db.dialect == "sqlite":  # it has no arrays
        arguments = tuple(json.dumps(argument) if isinstance(argument, list) else argument for argument in arguments)
    return _translate(sql, db.dialect, db.parameter_style), arguments


@functools.lru_cache(maxsize=1_000)  # a statement can name the schema of any tenant
def _translate(sql: str, dialect: str, parameter_style: str) -> str:
    """Replace `?` and the words of `DIALECTS` for this database and driver. Raises ValueError for other databases."""
    check_dialect(dialect)
    for word, translation in DIALECTS[dialect].items():
        sql = sql.replace(word, translation)
    placeholder = {"qmark": "?", "numeric_dollar": "${}"}.get(parameter_style, "%s")
    positions = itertools.count(1)
    return re.sub(r"\?", lambda _: placeholder.format(next(positions)), sql)
