"""Lets a test fail with the exception of a handler, job or stream that it has not seen: see `NotedFailures`."""

import sys
import traceback
from typing import NoReturn

from redbroker.app.noted_failures import NotedFailure, NotedFailures

REPEATS_MAX = 1_000
"""With the default backoff, so many attempts take three and a half days on the test's clock, and a few real seconds."""
PRINTED_FAILURES_MAX = 3
PRINTED_FRAMES_MAX = 3
PRINTED_CHARS_MAX = 2_000


def check_end(failures: NotedFailures, test_error: BaseException | None) -> None:
    """Raise the first slip or unseen failure at the end of a test. If the test has raised, only print likely causes.

    These are not added to `test_error` as notes, because `pytest.raises(match=…)` would compare those, too.
    """
    __tracebackhide__ = True  # for pytest
    unseen = failures.list_unseen()
    if test_error is not None:
        causes = [failure for failure in unseen or failures.list_all() if failure.error is not test_error]
        for failure in causes[:PRINTED_FAILURES_MAX]:
            lines = traceback.format_exception(failure.error, limit=-PRINTED_FRAMES_MAX, chain=False)
            details = "".join(lines)[:PRINTED_CHARS_MAX]
            sys.stderr.write(f"{_describe(failure)}, which may explain the error of the test:\n{details}\n")
    elif failures.slips:
        raise failures.slips[0]
    elif unseen:
        others = f" (nor at {len(unseen) - 1:,} more)" if len(unseen) > 1 else ""
        _raise(
            unseen[0],
            f", and the test has not looked at this failure{others}. If you expect it, read `t.failures` or the dead"
            " letter before the `with` block ends.",
        )


def check_repeats(failures: NotedFailures) -> None:
    """Raise an unseen failure that was repeated `REPEATS_MAX` times, so that its retries do not hold the test up."""
    __tracebackhide__ = True
    for failure in failures.list_unseen():
        if failure.count >= REPEATS_MAX:
            _raise(
                failure,
                ", and the test has not looked at this failure. If you expect it, read `t.failures` before you move the"
                " clock that far.",
            )


def _describe(failure: NotedFailure) -> str:
    how_often = "" if failure.count == 1 else f" {failure.count:,} times"
    return f"{failure.name} has failed{how_often} in {failure.group!r}"


def _raise(failure: NotedFailure, explanation: str) -> NoReturn:
    """Raise the exception itself, so that a test runner and a debugger show the user's function and its variables."""
    __tracebackhide__ = True
    failure.is_seen = True
    notes = vars(failure.error).setdefault("__notes__", [])  # `add_note` fails for a frozen dataclass
    notes.append(_describe(failure) + explanation)
    raise failure.error
