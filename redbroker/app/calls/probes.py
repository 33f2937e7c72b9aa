"""Asks Redis, and the databases of the inboxes and the outbox, whether they are the reason that a call has failed."""

from enum import Enum, auto
from typing import Protocol

from redbroker.app.calls.database_errors import DatabaseError
from redbroker.app.retries import list_causes
from redbroker.base.errors import NotStoredError
from redbroker.engine.startup import is_outage


class Finding(Enum):
    """What the probes say about a failed call."""

    AWAY = auto()
    """Redis or a database cannot serve, or could not during the call. The work waits until `Probes.can_serve`."""
    OVER_LIMIT = auto()
    """The error counts as if `Retry.outage_on` listed it: a time limit of a statement or a lock."""
    INTERRUPTED = auto()
    """The call has lost its connection, but the probe succeeds: a stale one, a short outage, or the work breaks it."""
    UNRELATED = auto()


class DatabaseProbe(Protocol):
    """Finds out whether the databases of an app's inboxes and outbox can serve."""

    def note_error(self, error: DatabaseError) -> None: ...
    async def can_serve(self) -> bool: ...
    async def close(self) -> None: ...


class StorageProbe(Protocol):
    """Finds out whether the storage of an app can serve."""

    async def is_away(self) -> bool: ...
    async def is_refusing(self) -> bool: ...


class Probes:
    """The probes of one subscription or queue. An error that neither a driver nor Redis can have caused needs none.

    A send waits for Redis, and fails only if it is refused. But a read can fail, such as that of a job's status.
    """

    def __init__(self, database: DatabaseProbe | None = None, storage: StorageProbe | None = None) -> None:
        self._database = database
        self._storage = storage
        self._waits_for_database = False
        self._waits_for_storage = False
        self._was_refused = False

    def concerns(self, error: BaseException) -> bool:
        """Return whether `examine` will probably find this error to be other than `UNRELATED`."""
        if _is_refusal(error):
            return True
        return self._database is not None and _judge_by_error_alone(DatabaseError(error)) is not Finding.UNRELATED

    async def examine(self, error: BaseException, *, uses_database: bool) -> Finding:
        """Find out whether a call has failed because Redis or a database is away, and remember which for `can_serve`.

        Each is probed only if the error can come from it. With `uses_database`, any timeout can come from the database.
        """
        if _is_refusal(error):
            self._was_refused = True
            return Finding.AWAY
        causes = list_causes(error)
        has_timed_out = any(isinstance(cause, TimeoutError) for cause in causes)
        if (has_timed_out or any(map(is_outage, causes))) and not await self._check_storage_responds():
            return Finding.AWAY
        if self._database is None:
            return Finding.UNRELATED
        database_error = DatabaseError(error)
        if not (database_error.needs_probe or (has_timed_out and uses_database)):
            return Finding.UNRELATED
        self._database.note_error(database_error)  # so that the next probe looks for its cause
        finding = _judge_by_error_alone(database_error)
        # A database that is known to be away is not probed here again: `can_serve` does that.
        if finding is Finding.AWAY or self._waits_for_database or not await self._database.can_serve():
            self._waits_for_database = True
            return Finding.AWAY
        return finding

    async def can_serve(self) -> bool:
        """Return whether the work that was found `AWAY` can run again. Only what was away is asked."""
        if self._waits_for_storage:
            await self._check_storage_responds()
        if self._was_refused:
            self._was_refused = self._storage is not None and await self._storage.is_refusing()
        if self._waits_for_database and self._database is not None:
            self._waits_for_database = not await self._database.can_serve()
        return not (self._waits_for_storage or self._was_refused or self._waits_for_database)

    async def close(self) -> None:
        """Stop a running probe, and end its threads."""
        if self._database is not None:
            await self._database.close()

    async def _check_storage_responds(self) -> bool:
        """Note and return whether the storage responds."""
        self._waits_for_storage = self._storage is not None and await self._storage.is_away()
        return not self._waits_for_storage


def _is_refusal(error: BaseException) -> bool:
    """Return whether an error comes from a send that Redis has refused."""
    return any(isinstance(cause, NotStoredError) for cause in list_causes(error))


def _judge_by_error_alone(error: DatabaseError) -> Finding:
    """Return what an error means if the probe of the database succeeds."""
    if error.has_no_connection_left or error.is_disk_full:
        return Finding.AWAY
    if error.is_over_limit:
        return Finding.OVER_LIMIT
    return Finding.INTERRUPTED if error.has_lost_connection else Finding.UNRELATED
