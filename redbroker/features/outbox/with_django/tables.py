"""Creates the tables of the outbox and the inbox as models of Django."""

import sys

from django.db import models

from redbroker.features.outbox.columns import INDEXED_COLUMNS, NULLABLE_COLUMNS, TABLES
from redbroker.features.outbox.with_django.refusal import guard_model

FIELD_CLASSES = {
    "serial": models.BigAutoField,
    "text": models.TextField,
    "number": models.BigIntegerField,
    "bytes": models.BinaryField,
}


def add_models(module_name: str) -> None:
    """Create a model class for each table, as if the module with this name had defined it."""
    for table, columns in TABLES.items():
        fields = {
            name: FIELD_CLASSES[type_name](
                primary_key=name == "id", null=name in NULLABLE_COLUMNS, db_index=name in INDEXED_COLUMNS
            )
            for name, type_name in columns.items()
        }
        class_name = table.title().replace("_", "")
        meta = type("Meta", (), {"db_table": table, "default_permissions": ()})
        model = type(class_name, (models.Model,), {"__module__": module_name, "Meta": meta, **fields})
        setattr(sys.modules[module_name], class_name, model)
        if table == "redbroker_outbox":  # one error is enough
            guard_model(model)
