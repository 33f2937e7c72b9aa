"""Finds the dead letters that are too old for all groups: an inbox has forgotten them, and would take them as new."""

import time
from typing import TYPE_CHECKING

from redbroker.admin.dead_letters.reruns import PERMISSION_ERRORS
from redbroker.admin.dead_letters.unread_topics import TOPICS_MAX
from redbroker.admin.reports import catalog
from redbroker.admin.wording import format_duration
from redbroker.base.errors import KafkaError

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.dead_letters.letters import DeadLetter

HIDDEN_GROUP = "a group that you may not describe"


class InboxLimits:
    """Asks only once for each topic how long the inboxes of its groups remember an event."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._limits_by_topic: dict[str, dict[str, int]] = {}

    async def explain(self, dead_letter: DeadLetter) -> str:
        """Return why a dead letter must not go back to its topic, or nothing."""
        topic = dead_letter.target
        if topic not in self._limits_by_topic:
            if len(self._limits_by_topic) >= TOPICS_MAX:
                self._limits_by_topic.clear()
            self._limits_by_topic[topic] = await self._load_limits(topic)
        age_ms = time.time() * 1000 - dead_letter.history.timestamp_ms
        for group, keep_ms in self._limits_by_topic[topic].items():
            if group != dead_letter.history.group and age_ms > keep_ms:
                return (
                    f"the inbox of {group} remembers events for {format_duration(keep_ms / 1000)}, so that group would"
                    " handle it a second time. Fix: send it only to the group that has failed, with"
                    " `redbroker dlq retry`"
                )
        return ""

    async def _load_limits(self, topic: str) -> dict[str, int]:
        """Return `keep` of the inbox of each group that reads a topic with one. Raises KafkaError."""
        try:
            report = await self._cluster.load_report(catalog.DECLARATIONS, topics=topic)
        except KafkaError as error:
            if error.code not in PERMISSION_ERRORS:  # the resend itself reports a topic that is forbidden
                raise
            return {}
        limits: dict[str, int] = {}
        for row in report["declarations"]:
            if keep_ms := row.get("inbox_ms"):
                limits[row["group"]] = min(keep_ms, limits.get(row["group"], keep_ms))
        if hidden_keep_ms := report.get("hidden_inbox_ms"):
            limits[HIDDEN_GROUP] = hidden_keep_ms
        return limits
