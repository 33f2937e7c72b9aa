"""What operators use of their task."""

from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from redbroker.base.troubles import Troubles
    from redbroker.engine import Engine
    from redbroker.features.streams.plan.nodes import Node
    from redbroker.features.streams.plan.plan import Plan
    from redbroker.features.streams.run.batch_size import BatchSize
    from redbroker.features.streams.run.counts import Counts
    from redbroker.features.streams.run.holds import Holds
    from redbroker.features.streams.run.outputs.outputs import Outputs
    from redbroker.features.streams.run.references import References
    from redbroker.features.streams.state.stores.task_state import TaskState
    from redbroker.features.streams.state.stream_time import StreamTime
    from redbroker.features.streams.storage.stored_task import StateReads


class TaskContext(Protocol):
    """What an operator can use of its task.

    state               the stores, timers and windows of the task
    reads               sends read commands to Redis, also for the state of other tasks
    clock_ms            the wall-clock time. It stays the same while the task processes one batch, or its due timers
                        and windows
    has_hidden_headers  whether records carry `HIDDEN_HEADERS`, which functions of the app must not see
    left_out            finds the results that fail, so that the task can repeat its work without them
    time                the stream time of the task
    """

    engine: Engine
    application_id: str
    state: TaskState
    reads: StateReads
    references: References
    batch: BatchSize
    clock_ms: int
    counts: Counts
    fetch_count: int  # how often records have arrived
    has_hidden_headers: bool
    holds: Holds
    left_out: Any  # a `LeftOut`, which knows the topology and so cannot be imported here
    outputs: Outputs
    partition: int
    time: StreamTime
    troubles: Troubles

    @property
    def plan(self) -> Plan:
        """The plan of the app."""

    def find_copy(self, table: str) -> Node | None:
        """Return this task's stored copy of the table with this node name; None if the task has no copy of it."""

    def open_other_task(self, subtopology: Any) -> TaskContext:
        """Return a context whose views read what the task of this partition in a `Subtopology` has committed."""

    def report_failed_timer(self, store: str, key: Any, state: Any, error: Exception) -> None:
        """Handle an error of an `on_timer` function, as the `on_failure` setting of the source topics says.

        The timer is skipped, or becomes a dead letter. Raises TaskFailure if it holds the task instead.
        """
