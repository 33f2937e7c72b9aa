"""What happens to a record that cannot be processed. The app decides it for each source."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError

if TYPE_CHECKING:
    from redbroker.base.types import ConsumerRecord
    from redbroker.features.streams.plan.nodes import Node, Source
    from redbroker.features.streams.state.records import Headers

Repetition = Literal["nothing", "row", "results"]
"""What a failed record repeats if it is sent to its topic again.

    nothing  it has had no result
    row      it sets its row of a table again, which changes no result
    results  it may have had results, which would come twice
"""


class DeadLetter(NamedTuple):
    """Where a copy of a failed record goes, with these headers."""

    topic: str
    headers: Headers
    time_ms: int


class TaskFailure(KafkaError):
    """Holds its task until the work succeeds. Its message says what has failed: "orders:0:7 cannot be processed".

    error    why it has failed
    remedy   what to do, in whole sentences
    record   the record that has failed, if there is one
    """

    def __init__(self, message: str, error: Exception, *, remedy: str, record: ConsumerRecord | None = None) -> None:
        super().__init__(ErrorCode.INVALID_RECORD, message)
        self.error = error
        self.remedy = remedy
        self.record = record


@dataclass(eq=False)
class Hold:
    """Work that keeps failing, in the task with this subtopology and partition. `failure` is the last one."""

    task_name: tuple[str, int]
    failure: TaskFailure
    since_ms: int
    attempts: int = 0
    next_attempt_ms: int = -1
    has_succeeded: bool = False


class Failures:
    """Decides what happens to records that cannot be processed. This base class raises each error."""

    after_max_ms = 1 << 62
    """A record fails if its time is more than this many ms in the future. The default means no limit."""
    continues = False
    """Whether a failed record of one of the app's topics is skipped or becomes a dead letter."""

    def find_upstream(self, node: Node, *, only_causes: bool = False) -> dict[Node, Source | None]:
        """Return a node and all nodes that lead to it, also through internal topics. This base class finds none.

        The value is the node's source if it reads a topic of the app, and otherwise None. `only_causes` leaves out
        what leads to the node only through a table that a stream looks up.
        """
        return {}

    def find_repetition(self, origin: Source, failed: Node) -> Repetition:
        """Return what is repeated if a record of `origin` is sent again, after `failed` has dropped its result.

        This base class knows no topology, and so assumes the worst.
        """
        return "results"

    def remove_duplicates(self, records: Sequence[ConsumerRecord]) -> Sequence[ConsumerRecord]:
        """Return the records of one partition without those that a reset skips, because they were resent."""
        return records

    def report_deleted_originals(self, records: Sequence[ConsumerRecord], expected_offset: int) -> None:
        """Log the records whose resent copies a reset skips, and that are missing from `expected_offset` on."""

    def handle(
        self, origins: Sequence[Source], record: ConsumerRecord, error: Exception, name: str = ""
    ) -> DeadLetter | None:
        """Decide about a failed record: return its dead letter, return None to skip it, or raise TaskFailure.

        `origins` are the sources from which the record can have come, and `name` is what error messages call the
        record. This base class always raises.
        """
        raise TaskFailure("A record cannot be processed", error, remedy="", record=record)

    def report_hold(self, hold: Hold) -> None:
        """Show an attempt that has failed to operators and tests. This base class raises its error instead."""
        raise hold.failure.error

    def end_hold(self, hold: Hold) -> None:
        """Stop showing a hold: its work has succeeded, or its task has stopped in this process."""
