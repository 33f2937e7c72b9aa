"""Logs a repeated event once per interval, so that clients cannot fill the log."""

import logging
import time
from collections.abc import Hashable
from dataclasses import dataclass

INTERVAL_S = 10.0
REMINDER_S = 600.0
KEYS_MAX = 1_000


@dataclass(slots=True)
class _LastLine:
    """When an event was last logged, and how many like it were left out since then."""

    logged_s: float
    omitted_count: int = 0


class RateLimitedLog:
    """Logs the first event of a key at once, and then at most one every `interval_s`, with the number left out."""

    def __init__(self, log: logging.Logger, *, interval_s: float | None = None) -> None:
        self._log = log
        self._interval_s = INTERVAL_S if interval_s is None else interval_s
        self._last_lines: dict[Hashable, _LastLine] = {}

    def add(self, key: Hashable, level: int, message: str, *arguments: object) -> None:
        """Log an event. If one with the same key was logged within the interval, only count it for the next line."""
        now_s = time.monotonic()
        last_line = self._last_lines.get(key)
        if last_line is not None and now_s - last_line.logged_s < self._interval_s:
            last_line.omitted_count += 1
            return
        if len(self._last_lines) >= KEYS_MAX:
            self.clear()
        self._last_lines[key] = _LastLine(now_s)
        if last_line is not None and last_line.omitted_count:
            message += f" (and {last_line.omitted_count} more like this)"
        self._log.log(level, message, *arguments)

    def clear(self) -> None:
        """Forget all events, so that the next one of each key is logged at once."""
        self._last_lines.clear()


class Reminders(RateLimitedLog):
    """Logs a problem that can affect every record until a person corrects it: at once, and then every `REMINDER_S`."""

    def __init__(self, log: logging.Logger) -> None:
        super().__init__(log, interval_s=REMINDER_S)

    def warn(self, message: str, *arguments: Hashable) -> None:
        """Log or count a warning. Those with the same message and arguments are one problem."""
        self.add((message, arguments), logging.WARNING, message, *arguments)
