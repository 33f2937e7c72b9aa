"""What happens to a record that cannot be processed. The app decides it for each source."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from redbroker.base.types import ConsumerRecord
    from redbroker.streams.records import Headers
    from redbroker.streams.topology import Source


class DeadLetter(NamedTuple):
    """Where a copy of a failed record goes, with these headers."""

    topic: str
    headers: Headers
    time_ms: int


class Failures:
    """Decides about failed records. This one raises their errors."""

    after_max_ms = 1 << 62
    """A record fails if its time is further in the future."""

    def handle(self, source: Source, record: ConsumerRecord, error: Exception) -> DeadLetter | None:
        """The dead letter for a failed record; None to skip it. Raises if the app must stop."""
        raise error

    def handle_result(self, sources: Sequence[Source], key: Any, error: Exception) -> None:
        """Skip a result that was due by time, such as that of a window. Raises if the app must stop."""
        raise error
