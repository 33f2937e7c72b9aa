"""Logs the beginning and the end of an outage. Callers retry in silence, and a change of leaders is no outage."""

import logging

from redbroker.base.errors import KafkaError
from redbroker.engine.health.outage import Outage

log = logging.getLogger(__name__)

WARN_AFTER_S = 4.0
"""Requests must fail for this long before the first warning."""


class OutageLog:
    """Logs a warning while requests keep failing. `problem` begins the warning, as in "No broker has responded"."""

    def __init__(self, problem: str) -> None:
        self._problem = problem
        self._outage = Outage(quiet_s=WARN_AFTER_S)

    def note(self, error: KafkaError) -> None:
        """Note that a request has failed, and log a warning if one is due."""
        if self._outage.note_failure(error):
            seconds = self._outage.seconds
            log.warning("%s for %.0f s. This process keeps trying. Reason: %s", self._problem, seconds, error)

    def end(self) -> None:
        """Note that a request has succeeded. If a warning was logged, log that the outage is over."""
        if self._outage.was_reported:
            log.info("The brokers respond again.")
        self._outage.end()
