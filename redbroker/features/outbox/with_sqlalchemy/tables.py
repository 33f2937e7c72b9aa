"""Creates the tables of the outbox and the inbox in a `MetaData` of SQLAlchemy."""

from typing import Any

import sqlalchemy as sa
from sqlalchemy.types import TypeEngine

from redbroker.features.outbox.columns import INDEXED_COLUMNS, NULLABLE_COLUMNS, TABLES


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
