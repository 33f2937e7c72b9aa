"""Notes what waits for a schema registry. Such a wait does not make a subscription stuck: a restart would not help."""

import contextlib
import math
import time
from collections.abc import Iterator
from contextvars import ContextVar

LONG_WAIT_S = 1.0


class SchemaWaits:
    """How many handlers of one subscription wait for the schema registry, and when the last long wait has ended."""

    def __init__(self) -> None:
        self.waiting_count = 0
        self.long_wait_ended_s = -math.inf

    @property
    def seconds_since_long_wait(self) -> float:
        """The time since the last long wait has ended: 0 during any wait, and infinite if there was none."""
        return 0.0 if self.waiting_count else time.monotonic() - self.long_wait_ended_s


CURRENT_WAITS: ContextVar[SchemaWaits | None] = ContextVar("redbroker_schema_waits", default=None)
"""The waits of the subscription to which the running code belongs."""


@contextlib.contextmanager
def waiting_for_registry() -> Iterator[None]:
    """Count the block as a wait for the schema registry, so that the current subscription is not reported as stuck."""
    waits = CURRENT_WAITS.get() or SchemaWaits()
    began_s = time.monotonic()
    waits.waiting_count += 1
    try:
        yield
    finally:
        waits.waiting_count -= 1
        if time.monotonic() - began_s > LONG_WAIT_S:
            waits.long_wait_ended_s = time.monotonic()
