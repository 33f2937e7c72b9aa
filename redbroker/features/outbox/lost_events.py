"""Reports an event that comes too late for the commit: by `outbox.add`, or by a send after that of `inbox.is_new`."""

import logging
from collections.abc import Callable
from typing import TYPE_CHECKING

from redbroker.base.troubles import LASTING_S, SKIPPED_S, Line, Owner, TroubleKey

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
    sender._fail_test(error)
    return error


def report_late_send(sender: Sender, mistake: str, fix: str) -> None:
    """Report a send after the commit of `inbox.is_new`, as for a lost event. To raise would lose its record."""
    key = TroubleKey(Owner(), "send after is_new", mistake)
    error = RuntimeError(f"{mistake}. Fix: {fix}")
    line = Line(log, logging.ERROR, "%s", error)
    sender.troubles.note(key, "failing", line, reason=mistake, remedy=fix, waited_s=LASTING_S, ends_in_s=SKIPPED_S)
    sender._fail_test(error)
