"""Logs the beginning and the end of an outage. Callers retry in silence, and a change of leaders is no outage."""

from __future__ import annotations

import logging
import time

from redbroker.base.errors import KafkaError

log = logging.getLogger(__name__)

WARN_AFTER_S = 4.0
"""Requests must fail for this long before the first warning."""
WARN_AGAIN_S = 60.0
"""The time between further warnings."""


class Outage:
    """Logs a warning while requests keep failing. `problem` begins the warning, as in "No broker has responded"."""

    def __init__(self, problem: str) -> None:
        self._problem = problem
        self._since_s: float | None = None
        self._warns_after_s = WARN_AFTER_S

    def note(self, error: KafkaError) -> None:
        """Note that a request has failed.

        Log a warning if failures have lasted for `WARN_AFTER_S`, and again every `WARN_AGAIN_S`.
        """
        self._since_s = self._since_s or time.monotonic()
        duration_s = time.monotonic() - self._since_s
        if duration_s >= self._warns_after_s:
            self._warns_after_s = duration_s + WARN_AGAIN_S
            log.warning("%s for %.0f s. This process keeps trying. Reason: %s", self._problem, duration_s, error)

    def end(self) -> None:
        """Note that a request has succeeded. If a warning was logged, log that the outage is over."""
        if self._warns_after_s > WARN_AFTER_S:
            log.info("The brokers respond again.")
        self._since_s = None
        self._warns_after_s = WARN_AFTER_S
