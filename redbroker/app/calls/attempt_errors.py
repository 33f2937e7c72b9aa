"""Collects the errors of one attempt at a record, batch or job, so that `Chain` frees their frames at its end.

That is after they were logged, traced and stored, so error trackers still see the local variables. An error of a call
also has the context variables of that call: see `error_context.py`.
"""

from contextvars import ContextVar
from typing import Any

from redbroker.app.calls.log_fields import CURRENT

BoundVariables = dict[ContextVar[Any], Any]
AttemptErrors = dict[int, tuple[BaseException, BoundVariables | None]]
"""By the `id` of the error, because an exception may not be hashable."""


def release_after_attempt(error: BaseException, variables: BoundVariables | None = None) -> None:
    """Keep an error until the current attempt ends, which frees its frames. Outside of an attempt, do nothing.

    `variables` are the context variables with which it is logged. With None, those of an earlier call stay.
    """
    fields = CURRENT.get()
    if fields is None or fields.errors is None:
        return
    if variables is not None or id(error) not in fields.errors:
        fields.errors[id(error)] = error, variables


def find_bound_variables(error: BaseException) -> BoundVariables | None:
    """Return the context variables with which the current attempt has noted an error, or None."""
    fields = CURRENT.get()
    if fields is None or fields.errors is None:
        return None
    errors: AttemptErrors = fields.errors
    _, variables = errors.get(id(error), (error, None))
    return variables
