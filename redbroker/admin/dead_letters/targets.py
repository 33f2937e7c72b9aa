"""Says which topics a resend of dead letters may write to.

The headers of a dead letter name its target. Any writer of the dead-letter topic can choose them, but the record is
sent with the permissions of the user who resends it. So that user must have chosen the target, or have seen it.

The `explain_` functions are for the argument `refusal` of `resend` and `plan_resend`.
"""

from collections.abc import Collection


def explain_not_shown(shown_targets: Collection[str], target: str) -> str:
    """Return why a dead letter is not sent to a topic that the preview lacked, or an empty string if it had it."""
    if target in shown_targets:
        return ""
    return f"it is for {target}, which the preview did not show. Fix: to send it there, use `redbroker dlq resend`"
