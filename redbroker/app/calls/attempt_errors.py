"""Collects the errors of one attempt at a record, batch or job, so that `Chain` frees their frames at its end.

That is after they were logged, traced and stored, so error trackers still see the local variables.
"""

from __future__ import annotations

from redbroker.app.calls.log_fields import CURRENT


def release_after_attempt(error: BaseException) -> None:
    """Note an error, so that its frames are freed when the current attempt ends."""
    fields = CURRENT.get()
    if fields is not None and fields.errors is not None:
        fields.errors.append(error)
