"""Logs and lists a call to Redis that fails and is repeated, while jobs of a queue wait for it."""

from collections.abc import Hashable

from redbroker.base.folded_log import REMINDER_S
from redbroker.base.troubles import Line, Owner, TroubleKey, Troubles

REPEATED_WITHIN_S = 15.0
"""If it has not failed again by then, it has succeeded here or in another process."""
SLOW_REPEAT_S = 120.0
"""The same for calls that are repeated after the end of a lock, or at the next check."""


def note_failed_call(
    troubles: Troubles,
    queue: str,
    line: Line,
    *,
    cause: str,
    error: object,
    part: Hashable = None,
    remind_s: float = REMINDER_S,
    repeated_within_s: float = REPEATED_WITHIN_S,
) -> None:
    """Note that a call has failed. `cause` says what cannot be done, as in "limits cannot be checked"."""
    troubles.note(
        TroubleKey(Owner(queue, queue), cause, part),
        "stopped",
        line,
        reason=f"{cause}: {error}",
        remedy="The jobs continue by themselves when that error is gone.",
        remind_s=remind_s,
        ends_in_s=repeated_within_s,
    )
