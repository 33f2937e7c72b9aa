"""The three tables. They become part of the service's own models, so its own migrations create them.

redbroker_outbox   events that are not sent: see `Event`. After a failure, a row has `error` and `retry_ms`
redbroker_relay    one row: which process sends, and until when
redbroker_inbox    what handlers have handled, and until when that is kept

All times are those of the database, in ms since 1970.
"""

from __future__ import annotations

import sys
from importlib import import_module
from typing import Any

TABLES = {
    "redbroker_outbox": {
        "id": "serial",
        "event_id": "text",
        "topic": "text",
        "key_hash": "number",
        "key": "bytes",
        "value": "bytes",
        "details": "text",
        "added_ms": "number",
        "retry_ms": "number",
        "error": "text",
    },
    "redbroker_relay": {"id": "text", "owner": "text", "until_ms": "number"},
    "redbroker_inbox": {"id": "text", "expires_ms": "number"},
}
OPTIONAL = ("key", "value", "retry_ms", "error")
INDEXED = ("retry_ms", "expires_ms")


def outbox_tables(models: Any) -> None:
    """Add the tables of the outbox and the inbox to your models. Your next migration creates them.

    `models` is the `MetaData` of SQLAlchemy, or `__name__` in the `models.py` of a Django app.
    """
    for table, columns in TABLES.items():
        (_for_django if isinstance(models, str) else _for_sqlalchemy)(models, table, columns)


def _for_django(module: str, table: str, columns: dict[str, str]) -> None:
    db = import_module("django.db.models")
    kinds = {"serial": db.BigAutoField, "text": db.TextField, "number": db.BigIntegerField, "bytes": db.BinaryField}
    fields = {
        name: kinds[kind](primary_key=name == "id", null=name in OPTIONAL, db_index=name in INDEXED)
        for name, kind in columns.items()
    }
    name = table.title().replace("_", "")
    meta = type("Meta", (), {"db_table": table, "default_permissions": ()})
    setattr(sys.modules[module], name, type(name, (db.Model,), {"__module__": module, "Meta": meta, **fields}))


def _for_sqlalchemy(metadata: Any, table: str, columns: dict[str, str]) -> None:
    db = import_module("sqlalchemy")
    if not isinstance(metadata, db.MetaData):
        raise TypeError(f"{metadata!r} is no MetaData. Fix: outbox_tables(Base.metadata).")
    serial = db.BigInteger().with_variant(db.Integer(), "sqlite")
    kinds = {"serial": serial, "text": db.Text, "number": db.BigInteger, "bytes": db.LargeBinary}
    fields = [
        db.Column(name, kinds[kind], primary_key=name == "id", nullable=name in OPTIONAL, index=name in INDEXED)
        for name, kind in columns.items()
    ]
    db.Table(table, metadata, *fields, schema=db.BLANK_SCHEMA)  # the statements name no schema
