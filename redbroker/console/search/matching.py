"""What a search looks for: a text, a regular expression or a key. fields.py adds fields of JSON.

A search is fast because it looks at many records at once: `find` runs over the bytes of whole batches. It may stop at
too many records, but never misses one. `matches` then checks the record that it has found.
"""

import re
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Literal, get_args

import re2

from redbroker.admin.trace.words import BACKSLASH, locate_in_escaped, unescape_json
from redbroker.base.errors import UsageError
from redbroker.wire.record_set import Record, to_varint

Kind = Literal["text", "regex", "key"]

CHARS_MAX = 1_000
"""The longest text to search for."""

PROGRAM_CHECKED = 100
PROGRAM_MAX = 20_000
"""RE2 needs linear time, but for some long expressions, each byte takes as long as all their steps: `a[ab]{900}c`."""
SLICE_MIN = 256
SLICE_MAX = 4_096
SLOW_S = 0.25
BYTES_PER_S_MIN = 2_000_000
"""Normal expressions are a hundred times as fast."""
TOO_SLOW = "This regular expression is too slow; fix: use * or + in place of large numbers of repetitions, as in {900}."

TOKEN = re.compile(
    r"""
      (?P<assertion> [$^] | \\[bBAz] )
    | (?P<syntax> \(\?[^:)>]*[:)>] | \{\d+,?\d*\} | [()|*+?] )
    | (?P<never_escaped> [\w\ -] | \\[dw.\ -] | \[ (?: [a-z]-[a-z] | [A-Z]-[A-Z] | \d-\d | [\w.\ ] )++ -?\] )
    | \[\^?\]? (?: \\. | \[:\^?\w+:\] | [^\]\\] )* \]
    | \\[pPx]\{[^}]*\} | \\[pP]. | \\x.. | \\[0-7]{1,3} | \\?.
    """,
    re.ASCII | re.DOTALL | re.VERBOSE,
)
"""Finds each part of a valid expression. Those without a group match one character, which JSON may have escaped."""
ANY_ESCAPE = r'(?:\\u\w{4}){1,2}|\\["\\/bfnrt]'
"""Finds one escaped character of JSON."""


@dataclass(frozen=True)
class Pattern:
    """What a search looks for, in two stages.

    `find` is a fast filter on the raw bytes of many records. It may report false hits, but never misses a match.
    `matches` then decides exactly for each decoded record that had a hit.
    """

    find: Callable[[bytes, int], int]
    """Takes the bytes of records and a start position, and returns the position of the next hit, or -1."""
    matches: Callable[[Record], bool]
    """Checks a record."""
    locate: Callable[[bytes], int] = lambda data: -1
    """Returns where a key or value matches, or -1."""
    prepare: Callable[[list[Record]], Awaitable[None]] | None = None
    """Loads what `matches` needs for these records. Raises KafkaError if it cannot."""
    lacks_schema: Callable[[Record], bool] | None = None
    """Returns whether a record cannot be searched, because it has a schema and there is no registry."""


EVERYTHING = Pattern(find=lambda data, start: start if start < len(data) else -1, matches=lambda record: True)
"""Matches all records."""


def build_pattern(search_term: str, kind: str = "text", *, ignore_case: bool = True) -> Pattern:
    """Return a pattern that finds a string or regular expression in keys, values, and names and values of headers.

    These are searched as they are stored, and after the escapes of JSON are decoded. With the kind `key`, it finds
    exactly this key. An empty search term matches all records. Raise `UsageError` if a regular expression is wrong. It
    has the syntax of RE2, which needs linear time.
    """
    if kind not in get_args(Kind):
        raise UsageError(f"by = {kind} is unknown; fix: use {', '.join(get_args(Kind))} or field")
    if len(search_term) > CHARS_MAX:
        raise UsageError(
            f"The text to search for is longer than {CHARS_MAX:,} characters; fix: search for a part of it."
        )
    if not search_term:
        return EVERYTHING
    if kind == "key":
        key = search_term.encode()
        stored_key = to_varint(len(key)) + key  # in a batch, a key is preceded by its length
        return Pattern(_compile_finder(re2.escape(stored_key), ignore_case=False), lambda record: record.key == key)
    expression = search_term if kind == "regex" else re2.escape(search_term)
    find = _compile_finder(expression, ignore_case)
    find_candidate = _compile_filter(expression, ignore_case)

    def is_in(data: bytes | None) -> bool:
        if not data:
            return False
        return find(data, 0) >= 0 or (BACKSLASH in data and find(unescape_json(data), 0) >= 0)

    def matches(record: Record) -> bool:
        _, _, key, value, headers = record
        return is_in(value) or is_in(key) or any(is_in(name.encode()) or is_in(data) for name, data in headers)

    def locate(data: bytes) -> int:
        position = find(data, 0)
        if position < 0 and BACKSLASH in data:
            return locate_in_escaped(data, find(unescape_json(data), 0))
        return position

    return Pattern(find_candidate, matches, locate)


def _compile_filter(expression: str, ignore_case: bool) -> Callable[[bytes, int], int]:
    """Return `Pattern.find` for a valid expression: a wider one, whose false hits `Pattern.matches` rejects."""
    if r"\Q" in expression:  # `TOKEN` does not know that all characters after it are literal
        return EVERYTHING.find
    try:
        return _compile_finder(TOKEN.sub(_widen_token, expression), ignore_case)
    except UsageError:  # it has become too large
        return EVERYTHING.find


def _widen_token(token: re.Match[str]) -> str:
    """Return what stands for a part of an expression in the raw bytes of a whole batch."""
    if token["assertion"]:  # `^` or `\b` would not match at the borders of a key or value
        return "(?:)"
    if token["syntax"] or token["never_escaped"]:
        return token[0]
    return f"(?:{token[0]}|{ANY_ESCAPE})"


def _compile_finder(expression: str | bytes, ignore_case: bool) -> Callable[[bytes, int], int]:
    """Compile a regular expression into a function `find(data, start)`: the position of the next match, or -1.

    Raise `UsageError` if the expression is invalid or too large. The returned function also raises `UsageError`, if a
    complex expression turns out to be too slow on the data.
    """
    options = re2.Options()
    options.log_errors = False
    options.never_capture = True
    options.case_sensitive = not ignore_case
    options.dot_nl = True
    if isinstance(expression, bytes):
        options.encoding = re2.Options.Encoding.LATIN1
    try:
        compiled = re2.compile(expression, options)
    except re2.error as error:
        reason = error.args[0].decode() if isinstance(error.args[0], bytes) else error.args[0]
        raise UsageError(f"This is not a regular expression: {reason}.") from None
    if compiled.programsize > PROGRAM_MAX:
        raise UsageError(TOO_SLOW)
    search: Callable[..., Any] = compiled.search
    require_fast = _build_speed_check(search) if compiled.programsize > PROGRAM_CHECKED else None

    def find(data: bytes, start: int) -> int:
        if require_fast:
            require_fast(data, start)
        match = search(data, start)
        return match.start() if match else -1

    return find


def _build_speed_check(search: Callable[..., Any]) -> Callable[[bytes, int], None]:
    """Return a function that raises `UsageError` if a search in these bytes would block the console.

    A call of RE2 cannot be interrupted. So before the real search, the function tries `search` on small slices of the
    data, up to the first match, and measures its speed. It raises when all its calls together have used more than
    `SLOW_S` of CPU time, at less than `BYTES_PER_S_MIN`.
    """
    spent_s = 0.0
    searched_bytes = 0.0

    def check(data: bytes, start: int) -> None:
        nonlocal spent_s, searched_bytes
        slice_bytes = SLICE_MIN
        match = None
        while start < len(data) and not match:
            began_s = time.thread_time()
            match = search(data, start, start + slice_bytes)
            spent_s += time.thread_time() - began_s
            searched_bytes += min(slice_bytes, len(data) - start)
            if spent_s > SLOW_S and searched_bytes / spent_s < BYTES_PER_S_MIN:
                raise UsageError(TOO_SLOW)
            start += slice_bytes
            slice_bytes = min(2 * slice_bytes, SLICE_MAX)

    return check
