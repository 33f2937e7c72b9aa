"""What operators use of their task."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.streams.stored_task import StateReads
    from redbroker.streams.batch_size import BatchSize
    from redbroker.streams.counts import Counts
    from redbroker.streams.outputs.outputs import Outputs
    from redbroker.streams.stores.task_state import TaskState
    from redbroker.streams.stream_time import StreamTime


class Clock(Protocol):
    """The system's clock, or one that a test moves."""

    def now_ms(self) -> int:
        """Return the time in ms since 1970."""

    async def sleep_until(self, due_ms: int) -> None:
        """Wait until `now_ms` is `due_ms`."""


class TaskContext(Protocol):
    """What an operator can use of its task.

    state      the stores, timers and windows of the task
    reads      sends read commands to Redis, also for the state of other tasks
    clock_ms   the time of the clock. It stays the same while the task processes a batch, or what is due
    has_marks  records have headers that only RedBroker may see: `MARKS`
    time       the stream time of the task
    """

    engine: Engine
    application_id: str
    state: TaskState
    reads: StateReads
    batch: BatchSize
    clock_ms: int
    counts: Counts
    has_marks: bool
    left_out: Any  # a `LeftOut`, which knows the topology and so cannot be imported here
    outputs: Outputs
    partition: int
    time: StreamTime

    def report_failed_timer(self, store: str, key: Any, state: Any, error: Exception) -> None:
        """Skip a failed timer or make a dead letter of it, as the sources say. Raises if the app must stop."""
