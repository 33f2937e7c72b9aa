"""What a handler with `inbox=` needs from its open transaction. Django and SQLAlchemy each implement it."""

from collections.abc import Callable
from typing import Protocol

from redbroker.features.outbox.connection import SqlConnection


class OpenTransaction(Protocol):
    """A synchronous transaction, or the synchronous side of an async one."""

    @property
    def db(self) -> object:
        """The `Session` of SQLAlchemy, or Django's connection."""

    @property
    def connection(self) -> SqlConnection:
        """The connection that has the transaction."""

    def has_lazy_savepoint(self) -> bool:
        """Return whether a savepoint is open whose statement may not have run yet."""

    def flush(self) -> None:
        """Write the changes that a session holds back."""

    def end_session(self) -> None:
        """Commit the part of a session: its changes, savepoints and events. The connection does not commit."""

    def may_commit_in_driver(self) -> bool:
        """Return whether the library will only pass its commit to the driver, which may therefore commit first."""


class Turns(Protocol):
    """Runs functions on the synchronous side of an async transaction one at a time, and notices other uses."""

    async def run[T](self, function: Callable[[], T]) -> T:
        """Call a function when it is its turn. Raises RuntimeError if others use the session meanwhile."""

    async def wait_until_idle(self) -> None:
        """Wait until no function runs."""

    def check_no_overlap(self) -> None:
        """Raise RuntimeError if the session was ever used out of turn."""


class OpenAsyncTransaction(Protocol):
    """A transaction of an async engine."""

    @property
    def db(self) -> object:
        """The `AsyncSession`."""

    @property
    def sync(self) -> OpenTransaction:
        """The synchronous side. Only functions that `run_sync` or `Turns.run` calls can run statements on it."""

    async def run_sync[T](self, function: Callable[[], T]) -> T:
        """Call a function that uses the synchronous side, and return its result."""

    def start_turns(self) -> Turns:
        """Watch the session from now on for uses out of turn. Call this in the task of the handler."""
