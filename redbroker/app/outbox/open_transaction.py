"""Opens the database transaction of a handler with `inbox=`: in SQLAlchemy, synchronous or async, or in Django.

Each context manager commits when its block ends, and rolls back if the block raises.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Iterator
from importlib import import_module
from typing import Any

from redbroker.app.outbox.database import Database

JOIN_MODE = "rollback_only"
"""With it, the session's `commit` only flushes. A real commit would store the inbox's row without the sent events."""


@contextlib.contextmanager
def open_transaction(database: Database) -> Iterator[Any]:
    """Yield a `Session` of SQLAlchemy, or Django's connection, in a new transaction."""
    if database.is_django:
        connection = import_module("django.db").connections[database.source]
        with import_module("django.db.transaction").atomic(using=database.source):
            yield connection
        return
    session_class = import_module("sqlalchemy.orm").Session
    with database.source.begin() as connection, session_class(connection, join_transaction_mode=JOIN_MODE) as session:
        yield session
        session.commit()


@contextlib.asynccontextmanager
async def open_async_transaction(database: Database) -> AsyncIterator[Any]:
    """Yield an `AsyncSession` in a new transaction."""
    session_class = import_module("sqlalchemy.ext.asyncio").AsyncSession
    async with (
        database.source.begin() as connection,
        session_class(connection, join_transaction_mode=JOIN_MODE) as session,
    ):
        yield session
        await session.commit()
