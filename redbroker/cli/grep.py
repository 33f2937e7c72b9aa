"""Finds records by a regular expression, and stops if that would not end.

Python's `re` may need centuries for an expression such as `(a+)+$`. RE2 does not, but it gives other results for
`\\w`, `\\b` and `$`, and has no `(?!…)`. `re` handles signals, so a timer can interrupt it.
"""

import atexit
import re
import signal
from typing import TYPE_CHECKING

from redbroker.admin.trace.words import BACKSLASH, unescape_json
from redbroker.base.errors import UsageError
from redbroker.base.unix import IS_UNIX, describe_need_of_unix

if TYPE_CHECKING:
    from redbroker.wire.records import Record


TICK_S = 1.0
"""Processor time between two checks."""
TICKS_MAX = 4
"""The search ends after as many slow checks, one after another."""
CHARS_MIN = 10_000
"""Characters per check. Normal expressions are thousands of times as fast."""
PLAIN_WORDS = re.compile(r"[0-9A-Za-z_ -]+")
"""No escape of JSON can hide such an expression, and decoding them takes far longer than the search."""


class Grep:
    """A filter for records whose value, key or a header value matches a regular expression.

    Creating it starts a timer of the process, which raises `UsageError` in a search that is too slow.
    """

    def __init__(self, expression: str) -> None:
        if not IS_UNIX:
            raise UsageError(describe_need_of_unix("--grep", otherwise="pipe the output to findstr"))
        try:
            self._search = re.compile(expression).search
        except re.error as error:
            raise UsageError(f"--grep takes a regular expression, not {expression!r}: {error}") from None
        self._decodes = not PLAIN_WORDS.fullmatch(expression)
        self._is_searching = False
        self._searched_chars = 0
        self._slow_ticks = 0
        # After each `TICK_S` of processor time, a timer checks that no search is stuck in backtracking.
        signal.signal(signal.SIGVTALRM, self._check_speed)
        signal.setitimer(signal.ITIMER_VIRTUAL, TICK_S, TICK_S)
        # Python removes the handler while it exits, and a tick would then kill the process.
        atexit.register(signal.setitimer, signal.ITIMER_VIRTUAL, 0)

    def __call__(self, record: Record) -> bool:
        """Return True if the regular expression matches the value, the key or a header value of the record.

        Each is searched as it is stored, and after the escapes of JSON are decoded.
        """
        for part in (record.value, record.key, *(value for _, value in record.headers)):
            if part is not None:
                data = bytes(part)
                if self._is_in(data) or (self._decodes and BACKSLASH in data and self._is_in(unescape_json(data))):
                    return True
        return False

    def _is_in(self, data: bytes) -> bool:
        """Return whether the expression matches, and note the progress for `_check_speed`."""
        string = data.decode(errors="replace")
        self._is_searching = True
        match = self._search(string)
        self._is_searching = False
        self._searched_chars += len(string)
        return match is not None

    def _check_speed(self, *_: object) -> None:
        """Handle a tick of the timer. Raise `UsageError` after `TICKS_MAX` slow ticks in a row.

        A tick is slow if it interrupts a search, and fewer than `CHARS_MIN` characters were searched since the last.
        """
        if self._is_searching and self._searched_chars < CHARS_MIN:
            self._slow_ticks += 1
        else:
            self._slow_ticks = 0
        self._searched_chars = 0
        if self._slow_ticks >= TICKS_MAX:
            signal.setitimer(signal.ITIMER_VIRTUAL, 0)  # stops the timer
            raise UsageError(
                "--grep is too slow with this regular expression; fix: use no repetition inside another one, as in"
                " (a+)+, which is a+"
            )
