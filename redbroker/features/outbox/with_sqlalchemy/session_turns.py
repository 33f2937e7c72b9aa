"""Lets the sends of an async handler with `inbox=` take turns on its session, and notices other uses meanwhile.

A session is not made for several tasks. A send could fall into the savepoint of another task, a query could miss the
changes that a send is flushing, and SQLAlchemy forgets what is assigned to an object during a flush.
"""

import asyncio
import functools
from collections.abc import Callable
from typing import Any

from sqlalchemy import Connection
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from redbroker.features.outbox.with_sqlalchemy.internals import call_around_statements, is_flushing

Changes = dict[tuple[int, str], list[Any]]
"""The keys are the `id` of an object and the name of an attribute."""
USED_DURING_SEND = (
    "The handler has used ctx.db or changed one of its objects while one of its sends was running. A session can do"
    " only one thing at a time. Fix: await the send first."
)


class SessionTurns:
    """Runs functions on an `AsyncSession` one at a time. It is created in the handler's task, for one call."""

    def __init__(self, session: AsyncSession, connection: Connection) -> None:
        self._session = session
        self._handler_task = asyncio.current_task()
        self._lock = asyncio.Lock()
        self._task_with_turn: asyncio.Task[Any] | None = None
        self._has_overlapped = False
        call_around_statements(connection, self._begin_statement)

    async def run[T](self, function: Callable[[], T]) -> T:
        """Call a function that uses the synchronous session. Raises RuntimeError if others use it meanwhile."""
        async with self._lock:
            self._task_with_turn = asyncio.current_task()
            try:
                return await self._session.run_sync(lambda _session: function())
            finally:
                self._task_with_turn = None

    async def wait_until_idle(self) -> None:
        """Wait until no function runs."""
        async with self._lock:
            pass

    def check_no_overlap(self) -> None:
        """Raise RuntimeError if the session was ever used out of turn. The handler may have caught the first error."""
        if self._has_overlapped:
            raise RuntimeError(USED_DURING_SEND)

    def _begin_statement(self) -> Callable[[], None]:
        """Check the turn, and return the check for the end of the statement."""
        session = self._session.sync_session
        self._check_turn()
        # Listing the changes for each statement is slow. It is needless while the handler's own task is in the send.
        runs_beside_handler = self._task_with_turn not in (None, self._handler_task)
        changes_before = _list_changes(session) if runs_beside_handler and is_flushing(session) else None
        return functools.partial(self._end_statement, changes_before)

    def _end_statement(self, changes_before: Changes | None) -> None:
        session = self._session.sync_session
        self._check_turn()  # the statement may have begun before the send
        if changes_before is not None and not _are_identical(changes_before, _list_changes(session)):
            self._refuse()

    def _check_turn(self) -> None:
        if self._task_with_turn not in (None, asyncio.current_task()):
            self._refuse()

    def _refuse(self) -> None:
        self._has_overlapped = True
        raise RuntimeError(USED_DURING_SEND)


def _list_changes(session: Session) -> Changes:
    """Return the attributes of the new and changed objects of a session: each value, and the members of collections."""
    changes = {}
    for instance in (*session.new, *session.dirty):
        for name, value in vars(instance).items():
            members = value if isinstance(value, list | set | dict) else ()
            changes[id(instance), name] = [value, *members]
    return changes


def _are_identical(before: Changes, after: Changes) -> bool:
    """Compare two results of `_list_changes` by identity, because `==` of a value can be an SQL expression."""
    if before.keys() != after.keys():
        return False
    return all(list(map(id, values)) == list(map(id, after[key])) for key, values in before.items())
