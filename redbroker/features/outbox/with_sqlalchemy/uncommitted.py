"""Warns if a session of SQLAlchemy ends with events, but without a commit, a rollback or an exception.

In doubt, nothing is logged. For example, the end of a savepoint counts as a decision about all earlier events.

An async session closes in a greenlet, where no hook of SQLAlchemy sees whether its caller has raised. So it warns only
if it has committed all its changes before the event. These are then stored without their event, whatever the cause.
"""

import logging
import os
import sys
import weakref
from functools import cache
from typing import Any

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction

log = logging.getLogger(__name__)

NOT_COMMITTED = (
    "An event for %r is lost, because its session ended without a commit after outbox.add. Fix: call outbox.add before"
    " session.commit(), or inside `with Session.begin():`. To discard events on purpose, call session.rollback()."
)

_watches: weakref.WeakKeyDictionary[SessionTransaction, Watch] = weakref.WeakKeyDictionary()
"""The watches, by the outermost transaction of their session. A session itself may not be hashable."""

_committed_sessions: weakref.WeakValueDictionary[int, Session] = weakref.WeakValueDictionary()
"""The sessions that have committed, and have flushed nothing since, by their `id`."""


class Watch:
    """Watches the events of one transaction. Its references are weak, so that a forgotten session is still freed."""

    def __init__(self, session: Session, connection: Connection, topic: str, *, began_transaction: bool) -> None:
        self._topic = topic
        self._process_id = os.getpid()
        self._connection = weakref.ref(connection)
        self._is_stopped = False
        self._may_hide_exception = connection.dialect.is_async and not _has_committed_all(session)
        self._finalizer: weakref.finalize[[], Session] | None = None
        if began_transaction:
            # After `with Session.begin():`, `add` begins a transaction that is never closed.
            self._finalizer = weakref.finalize(session, self._warn)
            self._finalizer.atexit = False
        # Unlike the session's `before_commit`, this also follows an `add` from within the commit's flush, and a commit
        # of `session.connection()`.
        event.listen(connection, "commit", lambda _connection: self.stop())

    def stop(self) -> None:
        """Log nothing from now on."""
        self._is_stopped = True
        if self._finalizer is not None:
            self._finalizer.detach()

    def check_end(self) -> None:
        """Log the warning if the transaction, which has just ended, has lost its events by mistake."""
        if self._is_stopped:
            return
        self.stop()
        connection = self._connection()
        if connection is None or self._may_hide_exception:
            return
        if connection.closed and sys.exception() is None:
            self._warn()

    def _warn(self) -> None:
        if os.getpid() == self._process_id:  # after a fork, the parent can still commit
            log.warning(NOT_COMMITTED, self._topic)


@cache
def listen_to_sessions() -> None:
    """Add the listeners, once for all sessions. `add` cannot do that, because it may run within such a listener."""
    event.listen(Session, "before_commit", _stop_watch)
    event.listen(Session, "after_commit", _stop_watch)  # for an `add` within a two-phase commit
    event.listen(Session, "after_rollback", _stop_watch)  # `close` does not fire this event
    event.listen(Session, "after_transaction_end", _check_end)
    event.listen(Session, "after_commit", _note_commit)
    event.listen(Session, "after_flush", _note_flush)


def get_session(db: Any) -> Session | None:
    """Return the synchronous session to watch, or None for a connection, a proxy, a mock or a scoped session.

    A framework closes a scoped session after it has handled the exception, so a failure would look like a mistake.
    """
    if hasattr(db, "session_factory") or not hasattr(db, "in_transaction") or not hasattr(db, "get_bind"):
        return None
    session = getattr(db, "sync_session", db)
    # Proxies and mocks can pass `isinstance`.
    is_real = issubclass(type(session), Session)
    return session if is_real else None


def watch_session(session: Session, connection: Connection, topic: str, *, began_transaction: bool) -> None:
    """Note that a session has stored an event."""
    transaction = session.get_transaction()
    if transaction is None or transaction in _watches:
        return
    if _is_bound_to(session, connection):
        return  # the owner of the connection decides, for example a test fixture
    _watches[transaction] = Watch(session, connection, topic, began_transaction=began_transaction)


def _is_bound_to(session: Session, connection: Connection) -> bool:
    """Return whether a session has got this connection from its caller, and not from an engine."""
    return connection is session.bind or connection in session.binds.values()


def _has_committed_all(session: Session) -> bool:
    """Return whether a session has committed, and has changed no object since."""
    return id(session) in _committed_sessions and not (session.new or session.dirty or session.deleted)


def _note_commit(session: Session) -> None:
    if not session.in_nested_transaction():
        _committed_sessions[id(session)] = session


def _note_flush(session: Session, _context: object) -> None:
    _committed_sessions.pop(id(session), None)


def _stop_watch(session: Session) -> None:
    transaction = session.get_transaction()
    if transaction is not None and (watch := _watches.pop(transaction, None)):
        watch.stop()


def _check_end(_session: Session, transaction: SessionTransaction) -> None:
    if watch := _watches.pop(transaction, None):
        watch.check_end()
