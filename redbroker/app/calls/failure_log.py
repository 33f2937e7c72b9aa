"""Logs the failed records of one subscription or queue, so that each error is seen, and none fills the log.

Lines are equal if they have the same message, and their errors the same types and places. The texts of the errors do
not count, because these often have the data of a record.

    the first `LINES_MAX` equal lines of a minute   are written at once, the very first with its traceback
    all further ones of that minute                 become one line at its end: the last one, with their number
"""

import asyncio
import contextvars
import logging
import math
import time
from collections.abc import Hashable
from dataclasses import dataclass

from redbroker.app.calls.error_context import ErrorLog
from redbroker.base.error_text import LoggedTracebacks, identify_failure
from redbroker.base.folded_log import KEYS_MAX, REMINDER_S
from redbroker.base.troubles import Line

LINES_MAX = 10
FOLD_S = 60.0


@dataclass(slots=True)
class _Fold:
    """The equal lines of one minute: how many there were, and the last one that was left out."""

    timer: asyncio.TimerHandle
    count: int = 0
    last_omitted: Line | None = None


class FailureLog:
    """Folds equal lines about failed records. Use it in the event loop of its runner."""

    def __init__(self, tracebacks: LoggedTracebacks) -> None:
        self._tracebacks = tracebacks
        self._folds: dict[Hashable, _Fold] = {}
        self._last_error_s: dict[Hashable, float] = {}  # by failure: when it was last added at the level ERROR

    def add(
        self, log: logging.Logger, level: int, error: BaseException, message: str, name: str, *arguments: str | float
    ) -> None:
        """Log or count a line. `name` is what has failed, such as a record, and the first argument of `message`."""
        failure = identify_failure(error)
        if level >= logging.ERROR:
            if len(self._last_error_s) >= KEYS_MAX:
                self._last_error_s.clear()
            self._last_error_s[failure] = time.monotonic()
        if not log.isEnabledFor(level):
            return
        fold = self._find_or_begin_fold((failure, level, message))
        fold.count += 1
        if fold.count > LINES_MAX:
            fold.last_omitted = Line(log, level, message, name, *arguments)  # it must not keep the error's frames
            return
        is_error = level >= logging.ERROR
        exc_info = self._tracebacks.share(error, name) if is_error else self._tracebacks.return_if_new(error)
        ErrorLog(log, error).log(level, message, name, *arguments, exc_info=exc_info, stacklevel=2)

    def is_reminder_due(self, error: BaseException) -> bool:
        """Return whether no equal error was added at the level ERROR within `REMINDER_S`."""
        return time.monotonic() - self._last_error_s.get(identify_failure(error), -math.inf) >= REMINDER_S

    def flush(self) -> None:
        """Write the lines for all that was left out, without waiting for the end of its minute."""
        for key in list(self._folds):
            self._end_fold(key)

    def _find_or_begin_fold(self, key: Hashable) -> _Fold:
        if key not in self._folds:
            if len(self._folds) >= KEYS_MAX:
                self.flush()
            # The line at the end stands for many records, so it must not get the log fields of this one.
            timer = asyncio.get_running_loop().call_later(FOLD_S, self._end_fold, key, context=contextvars.Context())
            self._folds[key] = _Fold(timer)
        return self._folds[key]

    def _end_fold(self, key: Hashable) -> None:
        fold = self._folds.pop(key)
        fold.timer.cancel()
        if fold.last_omitted is not None:
            fold.last_omitted.write(omitted_count=fold.count - LINES_MAX - 1)
