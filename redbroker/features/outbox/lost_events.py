"""Reports an event that was added too late for the commit. `with_sqlalchemy/uncommitted.py` finds such events."""

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING

from redbroker.base.troubles import SKIPPED_S, Line, Owner, TroubleKey

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender

log = logging.getLogger(__name__)

type ReportLoss = Callable[[str], Exception]
"""`report_lost_event` for one app."""

LOST = (
    "An event for {topic!r} is lost, because no commit has followed its outbox.add. Fix: call outbox.add before the"
    " commit, or commit again after it. To discard events on purpose, call rollback()."
)
REMEDY = "Call outbox.add before the commit, or commit again after it."


def report_lost_event(sender: Sender, topic: str) -> RuntimeError:
    """Log the loss, put it on the list of problems, and fail a running `app.test()`. Return the error to raise.

    Raising alone is not enough: a web framework may close the session after its response, or never.
    """
    message = LOST.format(topic=topic)
    error = RuntimeError(message)
    reason = f"events for {topic} are lost, because no commit follows their outbox.add"
    key = TroubleKey(Owner(is_outbox=True), "not committed", topic)
    line = Line(log, logging.ERROR, "%s", message)
    sender.troubles.note(key, "skipped", line, reason=reason, remedy=REMEDY, ends_in_s=SKIPPED_S)
    if sender.instance is not None and sender.instance.failures is not None:
        sender.instance.failures.slips.append(error)
    return error
