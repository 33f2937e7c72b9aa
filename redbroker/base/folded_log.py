"""Logs a repeated event once per interval, so that clients cannot fill the log."""

from __future__ import annotations

import logging
import time
from collections.abc import Hashable

INTERVAL_S = 10.0
KEYS_MAX = 1_000


class FoldedLog:
    """Logs the first event of a key at once, and then at most one every `INTERVAL_S`, with the number left out."""

    def __init__(self, log: logging.Logger) -> None:
        self._log = log
        self._logged: dict[Hashable, list[float]] = {}  # when, and how many events were left out since then

    def add(self, key: Hashable, level: int, message: str, *arguments: object) -> None:
        """Log an event, or count it."""
        now_s = time.monotonic()
        last = self._logged.get(key)
        if last is not None and now_s - last[0] < INTERVAL_S:
            last[1] += 1
            return
        if len(self._logged) >= KEYS_MAX:
            self._logged.clear()
        self._logged[key] = [now_s, 0]
        more = f" (and {last[1]:.0f} more like this)" if last is not None and last[1] else ""
        self._log.log(level, message + more, *arguments)
