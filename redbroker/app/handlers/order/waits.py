"""What `WaitingKeys` and `WaitingPartition` share: why a record waits, and when it is tried again during an outage."""

from collections.abc import Callable, Hashable
from typing import NamedTuple

from redbroker.app.calls.outage_watch import FailureOutcome, compute_delay_s
from redbroker.client.types import ConsumerRecord

ROUNDS_IN_ORDER = 2
"""For so many rounds after its first failure, a partition keeps the order of all keys: most outages are shorter."""
SEARCHED_MAX = 1_000
"""So many records does a search decode at most, to find one of the function that has failed."""

FindFunction = Callable[[ConsumerRecord], Hashable]
"""Returns what stands for the function that handles a record."""


class Wait(NamedTuple):
    """Why the record at `offset` is not done. Each failure of the record gives it a new `Wait`."""

    offset: int
    outcome: FailureOutcome
    reason: str
    cause: str
    """The reason without its message: see `find_cause`."""
    attempts: int
    since_ms: int
    """The time of its first failure, on the wall clock."""
    due_ms: int
    """The end of its backoff, on the monotonic clock."""
    refusal: str = ""
    """See `Failure.refusal`."""
    is_inherited: bool = False
    """Whether it has failed only for an earlier owner of the partition."""


def find_cause(reason: str) -> str:
    """Return a reason without its message, which can differ for each record: `KeyError (shop.py:41 in bill)`."""
    error, bracket, location = reason.rpartition(" (")
    if bracket and ".py:" in location:
        return error.partition(":")[0] + bracket + location
    return reason.partition(":")[0]


class Rounds:
    """During an outage, a partition tries a few records in each round. The delays between the rounds grow."""

    def __init__(self) -> None:
        self.count = 0
        """How many have begun. It decides the next delay."""
        self.due_ms: int | None = None
        """When the next one begins, on the monotonic clock. None if none is planned."""

    def plan(self, now_ms: int) -> None:
        """Set the time of the next round, unless it has one."""
        if self.due_ms is None:
            self.due_ms = now_ms + round(compute_delay_s(self.count) * 1000)

    def cancel(self) -> None:
        """Drop the round that is planned, if there is one."""
        self.due_ms = None

    def is_due(self, now_ms: int) -> bool:
        """Return whether the time of a planned round has come."""
        return self.due_ms is not None and self.due_ms <= now_ms

    def begin(self) -> None:
        """Count the round that is due. No further one is planned yet."""
        self.due_ms = None
        self.count += 1

    def reset_delay(self) -> None:
        """Let the next round that is planned have the shortest delay."""
        self.count = 0


class Streak:
    """Counts the calls of a subscription that fail in a row with errors of `outage_on`, in all its partitions."""

    def __init__(self) -> None:
        self.count = 0
        self.since_ms = 0
        """When the first key of the latest such series failed, on the wall clock. It stays when the series ends."""

    def begin(self, since_ms: int) -> None:
        """Note the time at which a new series begins."""
        self.since_ms = since_ms

    def add_failure(self) -> None:
        """Count one more failure of the series."""
        self.count += 1

    def end(self) -> None:
        """End the series, because a record is done, or has failed in another way."""
        self.count = 0
