"""What this process has done with the bucket. The metrics read it."""

import time
from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple

from redbroker.base.errors import KafkaError

FAILURES = {
    "copy": "records were not copied",
    "read": "records could not be read",
    "delete": "old objects were not deleted",
    "snapshot": "the data for a recovery was not written",
    "check": "records are lost, or will be",
}
"""What can fail, and what that means."""
REASON_LENGTH_MAX = 500


class Failure(NamedTuple):
    """What was not possible, by the keys of `FAILURES`."""

    at_ms: int
    what: str
    reason: str


@dataclass(slots=True)
class TierStats:
    """Counters that only grow. `failures` has the keys of `FAILURES`."""

    copied_objects: int = 0
    copied_bytes: int = 0
    copy_seconds: float = 0.0
    fetched_bytes: int = 0
    fetches: int = 0
    fetch_seconds: float = 0.0
    cache_hits: int = 0
    cache_misses: int = 0
    deleted_objects: int = 0
    failures: Counter[str] = field(default_factory=Counter)
    last_failure: Failure | None = None

    def note_failure(self, what: str, reason: Exception | str) -> None:
        """Count a failure and remember it as the last one. `what` is a key of `FAILURES`."""
        self.failures[what] += 1
        message = str(reason) or repr(reason)  # some exceptions have no message
        if isinstance(reason, KafkaError):
            message = reason.message
        self.last_failure = Failure(int(time.time() * 1000), what, message[:REASON_LENGTH_MAX])
