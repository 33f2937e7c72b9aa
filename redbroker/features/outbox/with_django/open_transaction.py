"""Opens the transaction of a handler with `inbox=` in Django."""

import contextlib
import logging
from collections.abc import Iterator
from dataclasses import dataclass

from django.db import connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from redbroker.features.outbox.with_django.connection import DjangoConnection

log = logging.getLogger(__name__)

NEVER_COMMITS = (
    "Django's autocommit is off, so atomic() would never commit the transaction of inbox=. Fix: remove AUTOCOMMIT from"
    " DATABASES, or give the inbox and the outbox an alias without it."
)
CALLBACK_FAILED = (
    "An on_commit callback has raised. The work of the handler is committed, so the record counts as handled. Later"
    " callbacks did not run, and none is repeated. Fix: pass robust=True to on_commit, or send a job instead."
)


@dataclass(slots=True)
class AtomicBlock:
    """The `OpenTransaction` of Django."""

    db: BaseDatabaseWrapper
    connection: DjangoConnection
    is_outermost: bool

    def has_lazy_savepoint(self) -> bool:
        """Return False: Django sets each savepoint at once."""
        return False

    def flush(self) -> None:
        """Do nothing: Django writes each change at once."""

    def end_session(self) -> None:
        """Do nothing: Django has no session."""

    def may_commit_in_driver(self) -> bool:
        """Return False within the transaction of a test, which must not commit."""
        return self.is_outermost


@contextlib.contextmanager
def open_atomic_block(alias: str, handler_name: str) -> Iterator[AtomicBlock]:
    """Run the block within `atomic()`. Errors after the commit are only logged: no retry would run."""
    connection = connections[alias]
    is_outermost = not connection.in_atomic_block
    if is_outermost and not connection.get_autocommit():
        raise RuntimeError(NEVER_COMMITS)
    is_committed = False

    def note_commit() -> None:
        nonlocal is_committed
        is_committed = True

    try:
        with transaction.atomic(using=alias):
            if is_outermost:  # a test with a transaction of its own may count the callbacks
                connection.on_commit(note_commit)
            yield AtomicBlock(connection, DjangoConnection(connection), is_outermost)
    except Exception:
        if not is_committed:
            raise
        log.exception("%s: %s", handler_name, CALLBACK_FAILED)
