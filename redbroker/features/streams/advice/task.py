"""What advisers use of the task that they watch."""

from collections.abc import Hashable
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from redbroker.base.advice import Finding
    from redbroker.features.streams.state.stores.task_state import TaskState
    from redbroker.features.streams.state.stream_time import StreamTime


class BatchReport(Protocol):
    """Takes counts and warnings, and drops them if the current batch fails."""

    def add(self, operation: str, event: str, count: int = 1) -> None:
        """Count records of the current batch."""

    def warn(self, category: Hashable, finding: Finding) -> None:
        """Log a finding when the current batch has succeeded. Only the first of each `category` is logged."""


class WatchedTask(Protocol):
    """A task, as an adviser sees it."""

    partition: int
    clock_ms: int
    state: TaskState
    time: StreamTime

    @property
    def counts(self) -> BatchReport:
        """Where the adviser reports."""
