"""Asks Redis, and the databases of the inboxes and the outbox, whether they are the reason that a call has failed."""

from __future__ import annotations

from enum import Enum, auto
from typing import Protocol

from redbroker.app.retries import list_causes


class Finding(Enum):
    """What the probes say about a failed call."""

    AWAY = auto()
    """Redis or a database cannot serve, or could not during the call. The work waits until `Probes.can_serve`."""
    AS_LISTED = auto()
    """The error counts as if `Retry.outage_on` listed it: a time limit of a statement or a lock."""
    INTERRUPTED = auto()
    """The call has lost its connection, but the probe succeeds: a stale one, a short outage, or the work breaks it."""
    UNRELATED = auto()


class DatabaseProbe(Protocol):
    """Finds out whether the databases of an app's inboxes and outbox can be reached."""

    def is_connection_error(self, error: BaseException) -> bool: ...
    def is_server_full(self, error: BaseException) -> bool: ...
    def note_error(self, error: BaseException) -> None: ...
    async def is_reachable(self) -> bool: ...
    async def close(self) -> None: ...


class Probes:
    """The probes of one subscription or queue."""

    def __init__(self, database: DatabaseProbe | None = None) -> None:
        self._database = database
        self._is_away = False

    def concerns(self, error: BaseException) -> bool:
        """Return whether `examine` may find this error to be other than `UNRELATED`."""
        return self._database is not None and self._database.is_connection_error(error)

    async def examine(self, error: BaseException, *, uses_database: bool) -> Finding:
        """Find out why a call has failed. With `uses_database`, a timeout is a reason to probe the database."""
        has_lost_connection = self.concerns(error)
        has_timed_out = uses_database and any(isinstance(cause, TimeoutError) for cause in list_causes(error))
        if self._database is not None and (has_lost_connection or has_timed_out):
            self._database.note_error(error)
            if self._is_away or self._database.is_server_full(error) or not await self.can_serve():
                return Finding.AWAY
        return Finding.INTERRUPTED if has_lost_connection else Finding.UNRELATED

    async def can_serve(self) -> bool:
        """Return whether the work that was found `AWAY` can run again."""
        self._is_away = self._database is not None and not await self._database.is_reachable()
        return not self._is_away

    async def close(self) -> None:
        """Stop a running probe, and end its threads."""
        if self._database is not None:
            await self._database.close()
