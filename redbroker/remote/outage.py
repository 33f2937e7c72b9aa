"""Logs the beginning and the end of an outage. Callers retry in silence, and a change of leaders is no outage."""

from __future__ import annotations

import logging
import time

from redbroker.base.errors import KafkaError

log = logging.getLogger(__name__)

AFTER_S = 4.0
AGAIN_S = 60.0


class Outage:
    """`what` begins the warning."""

    def __init__(self, what: str) -> None:
        self._what = what
        self._since_s: float | None = None
        self._warns_after_s = AFTER_S

    def note(self, error: KafkaError) -> None:
        """A request has failed."""
        self._since_s = self._since_s or time.monotonic()
        if (for_s := time.monotonic() - self._since_s) >= self._warns_after_s:
            self._warns_after_s = for_s + AGAIN_S
            log.warning("%s for %.0f s. This process keeps trying. Reason: %s", self._what, for_s, error)

    def end(self) -> None:
        """A request has succeeded."""
        if self._warns_after_s > AFTER_S:
            log.info("The brokers respond again.")
        self._since_s = None
        self._warns_after_s = AFTER_S
