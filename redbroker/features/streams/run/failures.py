"""What happens to a record that cannot be processed. The app decides it for each source."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Literal, NamedTuple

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


class Failures:
    """Decides what happens to records that cannot be processed. This base class raises each error."""

    after_max_ms = 1 << 62
    """A record fails if its time is more than this many ms in the future. The default means no limit."""
    continues = False
    """Whether the app continues after a failed record of one of its topics."""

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
        """Decide about a failed record: return its dead letter, return None to skip it, or raise to stop the app.

        `origins` are the sources from which the record can have come, and `name` is what error messages call the
        record. This base class always raises `error`.
        """
        raise error
