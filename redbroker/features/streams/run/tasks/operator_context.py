"""What the operators of a running task share, and the classes that drive them."""

from copy import copy
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from redbroker.features.streams.run.batch_size import BatchSize
from redbroker.features.streams.run.tasks.dead_letters import DeadLetters
from redbroker.features.streams.run.tasks.left_out import LeftOut
from redbroker.features.streams.run.tasks.left_rows import LEFT_OUT_STORE, LeftOutRows
from redbroker.features.streams.state.stores.task_state import TaskState
from redbroker.features.streams.storage.keys import TaskKeys

if TYPE_CHECKING:
    from redbroker.base.troubles import Troubles
    from redbroker.engine import Engine
    from redbroker.features.streams.plan.nodes import Node, Subtopology
    from redbroker.features.streams.plan.plan import Plan
    from redbroker.features.streams.run.counts import Counts
    from redbroker.features.streams.run.failures import Failures
    from redbroker.features.streams.run.holds import Holds
    from redbroker.features.streams.run.outputs.outputs import Outputs
    from redbroker.features.streams.run.references import References
    from redbroker.features.streams.run.tasks.inputs import Inputs
    from redbroker.features.streams.run.tasks.partition_wait import PartitionWait
    from redbroker.features.streams.state.stream_time import StreamTime
    from redbroker.features.streams.storage.stored_task import StateReads


@dataclass(eq=False, repr=False, kw_only=True)
class OperatorContext:
    """The `TaskContext` of an open task.

    clock_ms            the time of the clock. It stays the same while the task processes a batch, or what is due
    has_hidden_headers  records have headers that only RedBroker may see: `HIDDEN_HEADERS`
    inputs              set after the operators are created, because each input has the operator of its topic
    wait                set after the inputs
    """

    engine: Engine
    application_id: str
    troubles: Troubles
    subtopology: Subtopology
    partition: int
    failures: Failures
    holds: Holds
    state: TaskState
    reads: StateReads
    time: StreamTime
    outputs: Outputs
    counts: Counts
    left_out: LeftOut
    references: References
    clock_ms: int
    batch: BatchSize = field(default_factory=BatchSize)
    fetch_count: int = 0
    has_hidden_headers: bool = field(init=False)
    dead_letters: DeadLetters = field(init=False)
    inputs: Inputs = field(init=False)
    wait: PartitionWait = field(init=False)

    def __post_init__(self) -> None:
        self.has_hidden_headers = self.failures.continues or any(
            source.later_references for source in self.subtopology.sources
        )
        self.dead_letters = DeadLetters(self, self.failures)

    @property
    def plan(self) -> Plan:
        """The plan of the app."""
        return self.subtopology.plan

    def find_copy(self, table: str) -> Node | None:
        """Return this task's stored copy of the table with this node name; None if the task has no copy of it."""
        for node in self.subtopology.nodes:
            if node.stores and node.original is not None and node.original.name == table:
                return node
        return None

    def open_other_task(self, subtopology: Subtopology) -> OperatorContext:
        """Return a context whose views read what the task of this partition in a subtopology has committed.

        Its stores remember what they have read, so use it for one read only. They are part of no commit.
        """
        prefix = self.engine.settings.key_prefix
        keys = TaskKeys(prefix, self.application_id, subtopology.name, self.partition, subtopology.stored_as)
        other = copy(self)
        other.subtopology = subtopology
        other.state = TaskState(self.reads, keys, {}, self.time, is_new=False)
        left_out_rows = LeftOutRows(other.state.get_store(LEFT_OUT_STORE), subtopology)
        left_out_rows.are_possible = True  # their count is not read yet
        other.left_out = LeftOut(self.failures, left_out_rows)
        return other

    def report_failed_timer(self, store: str, key: Any, state: Any, error: Exception) -> None:
        """Skip a failed timer or make a dead letter of it, as the sources say. Otherwise raise TaskFailure."""
        node = next(node for node in self.subtopology.nodes if store in node.stores)
        self.dead_letters.report_result(node, key, state, error)
