"""Tracks an outage of the storage: since when it lasts, why, and when it is time to say so again."""

import time

from redbroker.base.errors import KafkaError

WARN_AGAIN_S = 60.0


class Outage:
    """The failures since the last success. A warning is due when they have lasted for `quiet_s`, and then regularly."""

    def __init__(self, quiet_s: float = 0.0) -> None:
        self._quiet_s = quiet_s
        self._since_s: float | None = None
        self._warned_s: float | None = None
        self.error: KafkaError | None = None
        """The last error of this outage. None if there is no outage, or if the storage is only silent."""

    @property
    def seconds(self) -> float:
        """For how long the outage has lasted."""
        return 0.0 if self._since_s is None else time.monotonic() - self._since_s

    @property
    def was_reported(self) -> bool:
        """Whether a warning was due, so that the end should be logged, too."""
        return self._warned_s is not None

    def note_failure(self, error: KafkaError | None, *, waited_s: float = 0.0) -> bool:
        """Note a request that has failed after `waited_s`. Return True if the caller must log a warning now."""
        now_s = time.monotonic()
        self.error = error or self.error
        if self._since_s is None:
            self._since_s = now_s - waited_s
        due_s = self._since_s + self._quiet_s if self._warned_s is None else self._warned_s + WARN_AGAIN_S
        if now_s < due_s:
            return False
        self._warned_s = now_s
        return True

    def end(self) -> None:
        """Note that a request has succeeded."""
        self._since_s = None
        self._warned_s = None
        self.error = None
