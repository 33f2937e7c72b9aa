"""What operators use of their task."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.streams.stored_task import StateReads
    from redbroker.streams.batch_size import BatchSize
    from redbroker.streams.counts import Counts
    from redbroker.streams.outputs.outputs import Outputs
    from redbroker.streams.stores.history import History
    from redbroker.streams.stores.references import References
    from redbroker.streams.stores.store import Store
    from redbroker.streams.stores.timers import Timers
    from redbroker.streams.stores.window_store import WindowStore
    from redbroker.streams.stream_time import StreamTime


class Clock(Protocol):
    """The system's clock, or one that a test moves."""

    def now_ms(self) -> int:
        """Milliseconds since 1970."""

    async def sleep_until(self, due_ms: int) -> None:
        """Wait until `now_ms` is `due_ms`."""


class TaskContext(Protocol):
    """The task of an operator: its state, its outputs, and its stream time.

    reads      for the state of other tasks
    clock_ms   the time of the clock. It stays the same while the task processes a batch, or what is due
    has_marks  records have headers that only the library may see: `MARKS`
    """

    engine: Engine
    application_id: str
    reads: StateReads
    batch: BatchSize
    clock_ms: int
    counts: Counts
    has_marks: bool
    left_out: Any  # a `LeftOut`, which knows the topology and so cannot be imported here
    outputs: Outputs
    partition: int
    time: StreamTime

    def leave_out(self, store: str, key: Any, state: Any, error: Exception) -> None:
        """Continue after a timer that has failed, as the sources say. Raises if the app must stop."""

    def store(self, name: str) -> Store:
        """A store. Operators that use the same name share it, and so for the other kinds of state."""

    def timers(self, name: str) -> Timers:
        """The timers of a store."""

    def clock_timers(self, name: str) -> Timers:
        """The timers of a store that are due by the clock."""

    def windows(self, name: str) -> WindowStore:
        """The time windows of a store."""

    def references(self, name: str) -> References:
        """The references of a store."""

    def history(self, name: str, kept_ms: int) -> History:
        """The earlier values of a store, for so long."""
