"""Chooses between Django and SQLAlchemy, and imports the adapter of only that library."""

from typing import Any

from redbroker.features.outbox.database import Database


def create_database(source: Any) -> Database:
    """Return the `Database` for an engine of SQLAlchemy, or for the alias of one of Django's databases.

    This does not connect. Raises TypeError or ValueError if `source` is neither, or is not supported.
    """
    if isinstance(source, str):
        if "://" in source:
            raise TypeError("A URL is no database. Fix: pass sqlalchemy.create_engine(url).")
        from redbroker.features.outbox.with_django.database import DjangoDatabase

        return DjangoDatabase(source)
    if not hasattr(source, "pool"):
        raise TypeError(f'A {type(source).__name__} is no database. Fix: pass an engine, or "default" for Django.')
    if hasattr(source, "sync_engine"):
        from redbroker.features.outbox.with_sqlalchemy.async_database import AsyncEngineDatabase

        return AsyncEngineDatabase(source)
    from redbroker.features.outbox.with_sqlalchemy.database import EngineDatabase

    return EngineDatabase(source)
