"""The session of a handler with `inbox=`. It cannot commit its connection: that happens after the handler."""

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from sqlalchemy import Connection
from sqlalchemy.orm import Session

from redbroker.features.outbox.with_sqlalchemy.connection import SqlalchemyConnection
from redbroker.features.outbox.with_sqlalchemy.internals import call_before_commit

JOIN_MODE: Final = "rollback_only"
"""With it, the session never commits its connection. That would store the inbox's row without the later events."""
COMMITS_EARLY = (
    "With inbox=, the transaction commits when the handler returns, and not before. Fix: remove the commit of the"
    " connection. To write your changes, call ctx.db.flush()."
)


@dataclass(slots=True)
class SessionTransaction:
    """The `OpenTransaction` of a synchronous session that is bound to `connection`."""

    db: Session
    connection: SqlalchemyConnection

    def has_lazy_savepoint(self) -> bool:
        return self.db.in_nested_transaction()

    def flush(self) -> None:
        self.db.flush()

    def end_session(self) -> None:
        type(self.db).commit(self.db)  # `keep_open` has replaced the method of the instance

    def may_commit_in_driver(self) -> bool:
        return not self.connection.unwrapped.dispatch.commit  # such a hook may still write, or refuse


@contextlib.contextmanager
def keep_open(session: Session, connection: Connection) -> Iterator[None]:
    """Within the block, a commit of the session's connection raises, and the session's `commit` and `close` only flush.

    Its `commit` would release the open savepoints. A closed session would forget the changes that it has not flushed,
    while all others commit.
    """
    may_commit = False

    def check_commit() -> None:
        if not may_commit:
            connection.invalidate()  # SQLAlchemy sends no rollback after a failed commit
            raise RuntimeError(COMMITS_EARLY)

    call_before_commit(connection, check_commit)
    vars(session).update(commit=session.flush, close=session.flush, reset=session.flush)
    try:
        yield
    finally:
        del session.commit
        del session.close
        del session.reset
        may_commit = True
