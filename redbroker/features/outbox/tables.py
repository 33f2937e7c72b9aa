"""Makes the tables part of the service's own models, so that its own migrations create them."""

from typing import Any


def outbox_tables(models: Any) -> None:
    """Add the tables of the outbox and the inbox to your models. Your next migration creates them.

    `models` is the `MetaData` of SQLAlchemy, or `__name__` in the `models.py` of a Django app. Anything else raises
    TypeError. The migration refuses a database other than PostgreSQL or SQLite.

    outbox_tables(Base.metadata)  # SQLAlchemy
    outbox_tables(__name__)  # Django
    """
    if isinstance(models, str):
        from redbroker.features.outbox.with_django.tables import add_models

        add_models(models)
    else:
        from redbroker.features.outbox.with_sqlalchemy.tables import add_tables

        add_tables(models)
