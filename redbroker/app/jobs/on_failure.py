"""What the declaration of an `on_failure` function needs. `failure_callbacks.py` calls the function."""

from __future__ import annotations

import contextlib
import inspect
from typing import Any

from redbroker.app.calls.handler import Handler
from redbroker.app.jobs.job import Job, OnFailure

EXTRA_DELIVERIES = 3
"""After its last attempt, a job is delivered at most so many times more, only for its `on_failure`."""


class ByPosition:
    """The `Arguments` with which a `Handler` calls `on_failure(job, arguments, error)`."""

    needs_job = True

    def bind(self, arguments: Any, job: Any) -> tuple[list[Any], dict[str, Any]]:
        return [job, *arguments], {}


def check_on_failure(on_failure: OnFailure | None) -> None:
    """Raise TypeError unless `on_failure` is None, or can be called with a job, its arguments and an error."""
    if on_failure is None:
        return
    try:
        with contextlib.suppress(ValueError):  # some built-in functions have no signature
            inspect.signature(on_failure, follow_wrapped=False).bind("job", "arguments", "error")
    except TypeError:
        raise TypeError(
            f"on_failure = {on_failure!r:.100} is wrong. Fix: pass a function with three parameters, such as"
            " `def mark_failed(job, arguments, error)`."
        ) from None
    Handler(on_failure, kind=Job, signature=ByPosition())  # raises for a generator
