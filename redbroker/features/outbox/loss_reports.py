"""Says in the log and in the list of problems what a relay has repaired, and what it could not."""

import logging
import time
from collections import Counter
from typing import TYPE_CHECKING

from redbroker.base.troubles import LASTING_S, OLDER_LOSS, RESENT, Line, Owner, TroubleKey
from redbroker.base.units import format_count

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender

log = logging.getLogger(__name__)

LISTED_S = 3_600.0
FAILED_CHECK_S = 60.0
"""A relay that has lost its lock checks no more, so this trouble ends by itself."""
NAMES_MAX = 5
RESENT_KEY = TroubleKey(Owner(is_outbox=True), RESENT)
OLDER_LOSS_KEY = TroubleKey(Owner(is_outbox=True), OLDER_LOSS)
FAILED_CHECK_KEY = TroubleKey(Owner(is_outbox=True), "failed check")
BEFORE_ERASURE_KEY = TroubleKey(Owner(is_outbox=True), "before erasure")
ERASURE_MS = 10_000
"""Events that are sent so soon after an erasure were merely on their way, as some always are in a busy topic."""
BEFORE_ERASURE_REASON = "it has sent events from before an erasure to {topics}, so an erased key may be back"
BEFORE_ERASURE_REMEDY = "Repeat the erasures since these events were added, or since the backup of the database."
RESENT_REMEDY = (
    "If you have erased keys since these events were first sent, repeat that. If you have cancelled jobs, cancel them"
    " again. Nothing else is left to do for them."
    " `redbroker doctor` shows how to prevent such losses."
)
OLDER_LOSS_REASON = (
    "Redis has gone back further than the hour for which sent events are kept, so older ones of {topics} may be lost"
)
OLDER_LOSS_REMEDY = "Compare your database with those of the readers of these topics, and add the missing events again."


class LossReports:
    """The troubles of one relay. One about a loss ends `LISTED_S` after its last loss."""

    def __init__(self, sender: Sender) -> None:
        self._sender = sender
        self._resent_counts = Counter[str]()  # by topic
        self._older_topics: dict[str, None] = {}
        self._erased_ms_by_topic: dict[str, int] = {}  # of those that have got older events since

    def note_repair(self, topic: str, count: int) -> None:
        """Report that so many events of a topic are in the outbox again."""
        if not self._sender.troubles.measure_s(RESENT_KEY):
            self._resent_counts.clear()
        self._resent_counts[topic] += count
        total = self._resent_counts.total()
        topics = _join([f"{count:,} of {name}" for name, count in self._resent_counts.most_common()])
        events = format_count(total, "event")
        reason = f"Redis has lacked {events} in all ({topics}), so they are sent again with their ids"
        message = (
            "Redis lacks %s that the outbox has sent to %s. They are sent again, with their ids."
            " If you have erased keys since they were first sent, repeat that."
        )
        line = Line(log, logging.WARNING, message, format_count(count, "event"), topic)
        self._note(RESENT_KEY, line, reason, RESENT_REMEDY, total)

    def note_older_loss(self, topic: str) -> None:
        """Report that a topic may have lost events that are not kept any more."""
        if not self._sender.troubles.measure_s(OLDER_LOSS_KEY):
            self._older_topics.clear()
        self._older_topics[topic] = None
        reason = OLDER_LOSS_REASON.format(topics=_join(list(self._older_topics)))
        line = Line(log, logging.ERROR, "%s. Fix: %s", OLDER_LOSS_REASON.format(topics=topic), OLDER_LOSS_REMEDY)
        self._note(OLDER_LOSS_KEY, line, reason, OLDER_LOSS_REMEDY, count=0)

    def check_for_erasure(self, name: str, added_ms: int) -> None:
        """Report a sent event that is older than an erasure in its topic. Nothing remembers which key that had."""
        topic = self._sender.engine.topics.get(name)
        if topic is None or not added_ms < topic.erased_ms < time.time() * 1000 - ERASURE_MS:
            return
        if not self._sender.troubles.measure_s(BEFORE_ERASURE_KEY):
            self._erased_ms_by_topic.clear()
        if self._erased_ms_by_topic.get(name) == topic.erased_ms:
            return
        self._erased_ms_by_topic[name] = topic.erased_ms
        reason = BEFORE_ERASURE_REASON.format(topics=_join(list(self._erased_ms_by_topic)))
        line = Line(log, logging.WARNING, "The outbox: %s. Fix: %s", reason, BEFORE_ERASURE_REMEDY)
        self._note(BEFORE_ERASURE_KEY, line, reason, BEFORE_ERASURE_REMEDY, count=0)

    def note_failed_check(self, error: Exception, waited_s: float) -> None:
        """Report that events wait for a check. It is logged only when a send would have timed out."""
        self._sender.troubles.note(
            FAILED_CHECK_KEY,
            "stopped",
            Line(log, logging.ERROR, "Events stay in the outbox, and are sent later: %s", error),
            reason=f"it cannot check what Redis has of its events: {error}",
            remedy="It continues by itself when Redis responds.",
            count=0,
            quiet_s=self._sender.config.delivery_timeout_ms / 1000,
            waited_s=waited_s,
            ends_in_s=FAILED_CHECK_S,
        )

    def end_failed_check(self) -> None:
        """Report that a check has succeeded."""
        self._sender.troubles.end(FAILED_CHECK_KEY)

    def _note(self, key: TroubleKey, line: Line, reason: str, remedy: str, count: int) -> None:
        self._sender.troubles.note(
            key,
            "failing",
            line,
            reason=reason,
            remedy=remedy,
            count=count,
            remind_s=0,
            waited_s=LASTING_S,  # it is listed at once
            ends_in_s=LISTED_S,
        )


def _join(parts: list[str]) -> str:
    more = f", and {len(parts) - NAMES_MAX} more topics" if len(parts) > NAMES_MAX else ""
    return ", ".join(parts[:NAMES_MAX]) + more
