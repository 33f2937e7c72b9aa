"""Raises if a session or connection is closed with nothing but events in its transaction: they missed the commit.

A commit, a rollback and an exception after the events are decisions of the application. So is a `close` that discards
other changes along with the events.

Some exceptions cannot be seen: a framework closes a scoped session after it has handled them, and Python frees a
forgotten session at any time. There, the events count as lost only if the session has committed before.

SQLAlchemy has no event that distinguishes `close` from a rollback in time, so this wraps its methods `close`.
"""

import functools
import gc
import os
import sys
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session

from redbroker.features.outbox.lost_events import ReportLoss
from redbroker.features.outbox.with_sqlalchemy.writes import HAS_COMMITTED, Writes, call_before

WATCH = "_redbroker_watch"
"""An attribute that we add to a session or connection. A session may not be hashable, so it cannot be a key."""

_late_watches = weakref.WeakValueDictionary[int, "Watch"]()
"""The watches of transactions that follow a commit, by their `id`."""


@dataclass(slots=True, weakref_slot=True)
class Watch:
    """Watches the events of one transaction. It has no strong reference to their session or connection."""

    writes: Writes
    connection: weakref.ref[Connection]
    report: ReportLoss
    process_id: int
    follows_commit: bool
    is_scoped: bool
    handled_error: BaseException | None  # the first event was added in its `except` block

    def sees_failure(self) -> bool:
        """Return whether the running code handles an exception that was raised after the first event."""
        error = sys.exception()
        return error is not None and error is not self.handled_error

    def find_lost_topic(self) -> str | None:
        """Return the topic of an event that is lost by mistake if the transaction is dropped now, or None."""
        if self.writes.has_changes or os.getpid() != self.process_id:  # after a fork, the parent can still commit
            return None
        return self.writes.event_topic

    def __del__(self) -> None:
        """Report the events of a session that was never closed, as after `with Session.begin():`."""
        if self.follows_commit and (topic := self.find_lost_topic()):
            self.report(topic)


@functools.cache
def listen_to_sessions() -> None:
    """Set up the checks, once for all sessions and connections."""
    event.listen(Session, "after_commit", _note_commit)
    for owner_class in (Session, Connection):
        _wrap_close(owner_class)


def watch_events(
    db: Any,
    connection: Connection,
    writes: Writes,
    report: ReportLoss,
    *,
    is_scoped: bool,
    handled_error: BaseException | None,
) -> None:
    """Watch the end of the transaction in which `db` has stored an event. `db` may be async, but not scoped."""
    owner = _get_owner(db)
    if owner is None or (isinstance(owner, Session) and _is_bound_to(owner, connection)):
        return  # the owner of the connection decides, for example a test fixture
    watch = vars(owner).get(WATCH)
    if watch is not None and watch.writes is writes:
        return
    if connection.dialect.is_async:
        _wrap_async_closes()
    watch = Watch(
        writes=writes,
        connection=weakref.ref(connection),
        report=report,
        process_id=os.getpid(),
        follows_commit=HAS_COMMITTED in vars(owner),
        is_scoped=is_scoped,
        handled_error=handled_error,
    )
    vars(owner)[WATCH] = watch
    if watch.follows_commit:
        _late_watches[id(watch)] = watch


def free_forgotten_sessions() -> None:
    """Let the sessions that were neither closed nor kept report their lost events now."""
    if any(watch.find_lost_topic() for watch in _late_watches.values()):
        gc.collect()


def _get_owner(db: Any) -> Session | Connection | None:
    """Return the synchronous session or connection of `db`, or None for a proxy or a mock."""
    owner = getattr(db, "sync_session", None) or getattr(db, "sync_connection", None) or db
    is_real = issubclass(type(owner), Session | Connection)  # proxies and mocks can pass `isinstance`
    return owner if is_real else None


def _is_bound_to(session: Session, connection: Connection) -> bool:
    """Return whether a session has got this connection from its caller, and not from an engine."""
    return connection is session.bind or connection in session.binds.values()


def _note_commit(session: Session) -> None:
    if not session.in_nested_transaction():
        vars(session)[HAS_COMMITTED] = True


def _wrap_close(owner_class: Any) -> None:
    close: Callable[..., None] = owner_class.close

    @functools.wraps(close)
    def close_and_check(owner: Session | Connection, *args: Any, **kwargs: Any) -> None:
        error = _end_watch(owner)
        close(owner, *args, **kwargs)
        if error is not None:
            raise error

    owner_class.close = close_and_check


@functools.cache
def _wrap_async_closes() -> None:
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession  # it needs greenlet

    for owner_class in (AsyncSession, AsyncConnection):
        call_before(owner_class, "close", _note_failure)


def _note_failure(db: Any) -> None:
    """Look for an exception when an async `close` is called. It then runs in a task or greenlet, which has none."""
    owner = _get_owner(db)
    watch: Watch | None = None if owner is None else vars(owner).get(WATCH)
    if watch is not None and watch.sees_failure():
        watch.writes.event_topic = None


def _end_watch(owner: Session | Connection) -> Exception | None:
    """Stop watching a session or connection that is about to close. Report a loss, and return its error."""
    watch: Watch | None = vars(owner).pop(WATCH, None)
    if watch is None:
        return None
    topic = watch.find_lost_topic()
    watch.writes.event_topic = None
    connection = watch.connection()
    if topic is None or watch.sees_failure() or connection is None or connection.invalidated:
        return None
    if watch.is_scoped and not watch.follows_commit:
        return None
    if isinstance(owner, Session) and (owner.new or owner.dirty or owner.deleted):
        return None
    return watch.report(topic)
