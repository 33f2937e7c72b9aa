"""Opens the database transaction of a handler with `inbox=`: in SQLAlchemy, synchronous or async, or in Django.

Each context manager commits when its block ends, and rolls back if the block raises. The block must flush a session.
"""

import contextlib
import logging
from collections.abc import AsyncIterator, Iterator
from importlib import import_module
from typing import Any

from redbroker.features.outbox.database import Database
from redbroker.features.outbox.dialects import is_of_django
from redbroker.features.outbox.sqlalchemy_internals import call_before_commit

log = logging.getLogger(__name__)

JOIN_MODE = "rollback_only"
"""With it, the session never commits its connection. That would store the inbox's row without the later events."""
COMMITS_EARLY = (
    "With inbox=, the transaction commits when the handler returns, and not before. Fix: remove the commit of the"
    " connection. To write your changes, call ctx.db.flush()."
)
NEVER_COMMITS = (
    "Django's autocommit is off, so atomic() would never commit the transaction of inbox=. Fix: remove AUTOCOMMIT from"
    " DATABASES, or give the inbox and the outbox an alias without it."
)
CALLBACK_FAILED = (
    "An on_commit callback has raised. The work of the handler is committed, so the record counts as handled. Later"
    " callbacks did not run, and none is repeated. Fix: pass robust=True to on_commit, or send a job instead."
)


@contextlib.contextmanager
def open_transaction(database: Database, handler_name: str) -> Iterator[Any]:
    """Yield a `Session` of SQLAlchemy, or Django's connection, in a new transaction."""
    if database.is_django:
        with _open_django_transaction(database.source, handler_name) as connection:
            yield connection
        return
    session_class = import_module("sqlalchemy.orm").Session
    with (
        database.source.begin() as connection,
        session_class(connection, join_transaction_mode=JOIN_MODE) as session,
        _keep_open(session),
    ):
        yield session


@contextlib.asynccontextmanager
async def open_async_transaction(database: Database) -> AsyncIterator[Any]:
    """Yield an `AsyncSession` in a new transaction."""
    session_class = import_module("sqlalchemy.ext.asyncio").AsyncSession
    async with (
        database.source.begin() as connection,
        session_class(connection, join_transaction_mode=JOIN_MODE) as session,
    ):
        with _keep_open(session.sync_session):
            yield session


def get_connection(db: Any) -> Any:
    """Return the connection of what `open_transaction` yields, or of the synchronous side of an `AsyncSession`."""
    return db if is_of_django(db) else db.bind


def end_session(session: Any) -> None:
    """Commit the part of a synchronous session: its changes, savepoints and events. The connection does not commit."""
    type(session).commit(session)  # `_keep_open` has replaced the method of the instance


@contextlib.contextmanager
def _open_django_transaction(alias: str, handler_name: str) -> Iterator[Any]:
    """Yield Django's connection within `atomic()`. Errors after the commit are only logged: no retry would run."""
    connection = import_module("django.db").connections[alias]
    is_outermost = not connection.in_atomic_block
    if is_outermost and not connection.get_autocommit():
        raise RuntimeError(NEVER_COMMITS)
    is_committed = False

    def note_commit() -> None:
        nonlocal is_committed
        is_committed = True

    try:
        with import_module("django.db.transaction").atomic(using=alias):
            if is_outermost:  # a test with a transaction of its own may count the callbacks
                connection.on_commit(note_commit)
            yield connection
    except Exception:
        if not is_committed:
            raise
        log.exception("%s: %s", handler_name, CALLBACK_FAILED)


@contextlib.contextmanager
def _keep_open(session: Any) -> Iterator[None]:
    """Within the block, a commit of the session's connection raises, and the session's `commit` and `close` only flush.

    Its `commit` would release the open savepoints. A closed session would forget the changes that it has not flushed,
    while all others commit.
    """
    connection = session.bind
    may_commit = False

    def check_commit() -> None:
        if not may_commit:
            connection.invalidate()  # SQLAlchemy sends no rollback after a failed commit
            raise RuntimeError(COMMITS_EARLY)

    call_before_commit(connection, check_commit)
    session.commit = session.flush
    session.close = session.flush
    session.reset = session.flush
    try:
        yield
    finally:
        del session.commit
        del session.close
        del session.reset
        may_commit = True
