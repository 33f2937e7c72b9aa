"""The three tables. They become part of the service's own models, so its own migrations create them.

redbroker_outbox   events that are not sent: see `Event`. After a failure, a row has `error` and `retry_ms`
redbroker_relay    one row: which process sends, and until when
redbroker_inbox    what handlers have handled, and until when that is kept

All times are those of the database, in ms since 1970.
"""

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
NULLABLE_COLUMNS = ("key", "value", "retry_ms", "error")
INDEXED_COLUMNS = ("retry_ms", "expires_ms")


def outbox_tables(models: Any) -> None:
    """Add the tables of the outbox and the inbox to your models. Your next migration creates them.

    `models` is the `MetaData` of SQLAlchemy, or `__name__` in the `models.py` of a Django app. Anything else raises
    TypeError.

    outbox_tables(Base.metadata)  # SQLAlchemy
    outbox_tables(__name__)  # Django
    """
    add_table = _add_django_model if isinstance(models, str) else _add_sqlalchemy_table
    for table, columns in TABLES.items():
        add_table(models, table, columns)


def _add_django_model(module: str, table: str, columns: dict[str, str]) -> None:
    """Create the model class for a table, as if the module with this name had defined it."""
    db = import_module("django.db.models")
    column_types = {
        "serial": db.BigAutoField,
        "text": db.TextField,
        "number": db.BigIntegerField,
        "bytes": db.BinaryField,
    }
    fields = {
        name: column_types[type_name](
            primary_key=name == "id", null=name in NULLABLE_COLUMNS, db_index=name in INDEXED_COLUMNS
        )
        for name, type_name in columns.items()
    }
    class_name = table.title().replace("_", "")
    meta = type("Meta", (), {"db_table": table, "default_permissions": ()})
    model = type(class_name, (db.Model,), {"__module__": module, "Meta": meta, **fields})
    setattr(sys.modules[module], class_name, model)


def _add_sqlalchemy_table(metadata: Any, table: str, columns: dict[str, str]) -> None:
    db = import_module("sqlalchemy")
    if not isinstance(metadata, db.MetaData):
        raise TypeError(f"{metadata!r} is no MetaData. Fix: outbox_tables(Base.metadata).")
    serial = db.BigInteger().with_variant(db.Integer(), "sqlite")
    column_types = {"serial": serial, "text": db.Text, "number": db.BigInteger, "bytes": db.LargeBinary}
    fields = [
        db.Column(
            name,
            column_types[type_name],
            primary_key=name == "id",
            nullable=name in NULLABLE_COLUMNS,
            index=name in INDEXED_COLUMNS,
        )
        for name, type_name in columns.items()
    ]
    db.Table(table, metadata, *fields, schema=db.BLANK_SCHEMA)  # the statements name no schema
