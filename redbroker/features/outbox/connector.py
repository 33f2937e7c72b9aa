"""What `Statements` needs to get a connection from the application's pool. Django and SQLAlchemy each implement it."""

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass

from redbroker.app.calls.threads import Threads
from redbroker.features.outbox.connection import SqlConnection

CLOSE_S = 1.0
HANGING_MAX = 8


@dataclass
class Claim:
    """A request of the relay to get a connection before all others, and how it went."""

    may_open: bool
    """Whether it may exceed the limit of the pool. It becomes false if the server refuses that."""
    has_reached_queue: bool = False
    found_pool_full: bool = False
    waited_s: float = 0.0


class Connector(ABC):
    """Calls functions with a synchronous connection, without blocking the event loop."""

    def __init__(self) -> None:
        self._threads = Threads()

    @abstractmethod
    async def call[T](self, function: Callable[[SqlConnection], T]) -> T:
        """Call a function with a connection, which is discarded if it raises. Return its result."""

    @abstractmethod
    def prepare_claims(self) -> bool:
        """Prepare the pool for `call_with_claim`. Return False if going first is needless or impossible there."""

    @abstractmethod
    async def call_with_claim[T](self, function: Callable[[SqlConnection], T], claim: Claim) -> T:
        """Do what `call` does, but do not queue behind others if the pool is full. Note in `claim` how that went."""

    @property
    @abstractmethod
    def needs_release(self) -> bool:
        """Whether a call may leave a connection open that no pool manages, until `release` closes it."""

    @abstractmethod
    async def release(self) -> None:
        """Close the connection that is kept between calls, if there is one. Errors are ignored."""

    async def close(self) -> None:
        """Give up the connections that are kept between calls, and end the threads."""
        await self.release()
        self._threads.close()

    async def _run_in_thread[T](self, function: Callable[[], T]) -> T:
        """Return the result of a function that runs in a thread. Raises TimeoutError if too many earlier ones hang."""
        if self._threads.late_call_count >= HANGING_MAX:
            raise TimeoutError(f"{HANGING_MAX} earlier statements still wait for the database")
        result: T = await self._threads.run(function)
        return result
