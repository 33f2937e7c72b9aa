"""Notes what waits for a schema registry. Such a wait does not make a subscription stuck: a restart would not help."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Iterator
from contextvars import ContextVar

LONG_S = 1.0


class SchemaWaits:
    """The waits of the handlers of one subscription."""

    def __init__(self) -> None:
        self.count = 0
        self.ended_s = -math.inf

    @property
    def free_s(self) -> float:
        """The time since the last long wait."""
        return 0.0 if self.count else time.monotonic() - self.ended_s


WAITS: ContextVar[SchemaWaits | None] = ContextVar("redbroker_schema_waits", default=None)
"""Those of the subscription that runs."""


@contextlib.contextmanager
def waiting() -> Iterator[None]:
    """The block waits for a registry."""
    waits = WAITS.get() or SchemaWaits()
    began_s = time.monotonic()
    waits.count += 1
    try:
        yield
    finally:
        waits.count -= 1
        if time.monotonic() - began_s > LONG_S:
            waits.ended_s = time.monotonic()
