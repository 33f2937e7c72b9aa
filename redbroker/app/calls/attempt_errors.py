"""Collects the errors of one attempt at a record, batch or job, so that `Chain` frees their frames at its end.

That is after they were logged, traced and stored, so error trackers still see the local variables.
"""

from __future__ import annotations

from contextvars import ContextVar

ATTEMPT_ERRORS = ContextVar[list[BaseException] | None]("redbroker_attempt_errors", default=None)


def release_after_attempt(error: BaseException) -> None:
    """Note an error, so that its frames are freed when the current attempt ends."""
    errors = ATTEMPT_ERRORS.get()
    if errors is not None:
        errors.append(error)
