"""What happens to a record that cannot be processed. The app decides it for each source."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from redbroker.base.types import ConsumerRecord
    from redbroker.streams.nodes import Node, Source
    from redbroker.streams.records import Headers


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

    def may_repeat_effects(self, source: Source) -> bool:
        """Return whether a record may have had other effects before it reached the internal topic `source`.

        For example, an earlier operation may have counted it. If its dead letter were later sent to the original topic
        again, these effects would be repeated.
        """
        return False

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
