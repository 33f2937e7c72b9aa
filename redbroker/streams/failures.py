"""What happens to a record that cannot be processed. The app decides it for each source."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from redbroker.base.types import ConsumerRecord
    from redbroker.streams.records import Headers
    from redbroker.streams.topology import Node, Source


class DeadLetter(NamedTuple):
    """Where a copy of a failed record goes, with these headers."""

    topic: str
    headers: Headers
    time_ms: int


class Failures:
    """Decides about failed records. This one raises their errors."""

    after_max_ms = 1 << 62
    """A record fails if its time is further in the future."""
    continues = False
    """Whether the app continues after a failed record of one of its topics."""

    def before(self, node: Node) -> dict[Node, Source | None]:
        """A node and all before it, also beyond internal topics. Those that read a topic of the app have its source."""
        return {}

    def repeats(self, source: Source) -> bool:
        """Whether a record can have had other effects before it reached an internal topic."""
        return False

    def handle(
        self, origins: Sequence[Source], record: ConsumerRecord, error: Exception, name: str = ""
    ) -> DeadLetter | None:
        """The dead letter for a failure that came from `origins`; None to skip it. Raises if the app must stop."""
        raise error
