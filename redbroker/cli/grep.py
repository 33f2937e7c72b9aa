"""Finds records by a regular expression, and stops if that would not end.

Python's `re` may need centuries for an expression such as `(a+)+$`. RE2 does not, but it gives other results for
`\\w`, `\\b` and `$`, and has no `(?!…)`. `re` handles signals, so a timer can interrupt it.
"""

from __future__ import annotations

import re
import signal
from typing import TYPE_CHECKING

from redbroker.base.errors import UsageError

if TYPE_CHECKING:
    from redbroker.wire.records import Record


TICK_S = 1.0
"""Processor time between two checks."""
TICKS_MAX = 4
"""The search ends after as many slow checks, one after another."""
CHARS_MIN = 10_000
"""Characters per check. Normal expressions are thousands of times as fast."""


class Grep:
    """Whether the value, the key or a header of a record matches a regular expression."""

    def __init__(self, expression: str) -> None:
        try:
            self._search = re.compile(expression).search
        except re.error as fault:
            raise UsageError(f"--grep takes a regular expression, not {expression!r}: {fault}") from None
        self._searching = False
        self._chars = 0
        self._slow = 0
        signal.signal(signal.SIGVTALRM, self._check)
        signal.setitimer(signal.ITIMER_VIRTUAL, TICK_S, TICK_S)

    def __call__(self, record: Record) -> bool:
        for data in (record.value, record.key, *(value for _, value in record.headers)):
            if data is not None:
                text = bytes(data).decode(errors="replace")
                self._searching = True
                found = self._search(text)
                self._searching = False
                self._chars += len(text)
                if found:
                    return True
        return False

    def _check(self, *_: object) -> None:
        """Raise `UsageError` if nearly all time is spent in searches of little text."""
        self._slow = self._slow + 1 if self._searching and self._chars < CHARS_MIN else 0
        self._chars = 0
        if self._slow >= TICKS_MAX:
            signal.setitimer(signal.ITIMER_VIRTUAL, 0)
            raise UsageError(
                "--grep is too slow with this regular expression; fix: use no repetition inside another one, as in"
                " (a+)+, which is a+"
            )
