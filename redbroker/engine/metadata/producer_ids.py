"""Unique ids for idempotent and transactional producers, without asking Redis."""

import secrets
import time

EPOCH_MS = 1_767_225_600_000
"""2026-01-01: 40 bits of milliseconds from here reach to 2060."""
TRANSACTIONAL_FROM = 2**62
"""Producers with a transactional id have ids from here on.

So a worker recognizes them without asking Redis. It rejects their other batches: by one with a higher epoch, any client
that may write to a topic could fence them there.
"""


class ProducerIds:
    """Each id has 40 bits of milliseconds and 22 random bits, and is above the last one of this process.

    A counter in Redis would not be safe: a failover could lose an increment, and two producers would get the same id.
    The records of the second would then be dropped as duplicates.
    """

    def __init__(self) -> None:
        self._last_id = 0

    def new_transactional(self) -> int:
        """Return a new producer id in the range that is reserved for producers with a transactional id."""
        return TRANSACTIONAL_FROM + self.new()

    def take(self, topic: object, partition: int) -> int:
        """Return a new producer id, which the SDK's producer uses for one partition. The arguments are unused."""
        return self.new()

    async def renew(self, topic: object, partition: int) -> None:
        """Do nothing. The SDK's producer calls this to prepare ids for `take`, which needs no preparation here."""

    def new(self) -> int:
        """Return a new id for a producer without a transactional id."""
        elapsed_ms = int(time.time() * 1000) - EPOCH_MS
        time_bits = elapsed_ms & (2**40 - 1)
        candidate = (time_bits << 22) | secrets.randbits(22)
        self._last_id = max(candidate, self._last_id + 1)
        return self._last_id
