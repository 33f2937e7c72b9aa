"""Creates the tables of the outbox and the inbox in a `MetaData` of SQLAlchemy.

A database that is not supported is refused before the first table, because MySQL cannot roll back a migration.
"""

import sys
from collections.abc import Iterable
from typing import Any

import sqlalchemy as sa
from sqlalchemy.types import TypeEngine

from redbroker.features.outbox.columns import INDEXED_COLUMNS, NULLABLE_COLUMNS, TABLES
from redbroker.features.outbox.dialects import check_dialect


def add_tables(metadata: object) -> None:
    """Add each table to a `MetaData`. Raises TypeError for anything else."""
    if not isinstance(metadata, sa.MetaData):
        raise TypeError(f"{metadata!r} is no MetaData. Fix: outbox_tables(Base.metadata).")
    column_types: dict[str, TypeEngine[Any]] = {
        "serial": sa.BigInteger().with_variant(sa.Integer(), "sqlite"),
        "text": sa.Text(),
        "number": sa.BigInteger(),
        "bytes": sa.LargeBinary(),
    }
    for table, columns in TABLES.items():
        fields = [
            sa.Column(
                name,
                column_types[type_name],
                primary_key=name == "id",
                nullable=name in NULLABLE_COLUMNS,
                index=name in INDEXED_COLUMNS,
            )
            for name, type_name in columns.items()
        ]
        sa.Table(table, metadata, *fields, schema=sa.BLANK_SCHEMA)  # the statements name no schema
    sa.event.listen(metadata, "before_create", _check_create_all)
    if not sa.event.contains(sa.Table, "before_create", _check_create_table):
        sa.event.listen(sa.Table, "before_create", _check_create_table)  # a migration has its own `Table` objects


def _check_create_all(_metadata: sa.MetaData, db: sa.Connection, tables: Iterable[sa.Table] = (), **_: Any) -> None:
    """Raise ValueError if `create_all` is about to create one of the tables in a database that is not supported."""
    if any(table.name in TABLES for table in tables):
        check_dialect(db.dialect.name)


def _check_create_table(table: sa.Table, db: sa.Connection, **_: Any) -> None:
    """Raise ValueError if this is one of the tables, or they may follow it, and the database is not supported."""
    if table.name in TABLES or _is_migrating_tables(db):
        check_dialect(db.dialect.name)


def _is_migrating_tables(db: sa.Connection) -> bool:
    """Return whether Alembic is migrating this connection to models that include the tables."""
    operations = sys.modules.get("alembic.op")
    if operations is None:
        return False
    try:
        context = operations.get_context()
    except NameError, AttributeError:  # no migration runs
        return False
    if context.bind is not db or context.opts.get("include_object"):  # such a filter may leave the tables out
        return False
    targets = context.opts.get("target_metadata") or []
    if isinstance(targets, sa.MetaData):
        targets = [targets]
    return any(name in TABLES for metadata in targets for name in metadata.tables)
