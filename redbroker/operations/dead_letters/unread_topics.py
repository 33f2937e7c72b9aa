"""Finds internal topics that their stream application has stopped reading. A part that is resent there is lost."""

from __future__ import annotations

from typing import TYPE_CHECKING

from redbroker.admin.reports import catalog
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.operations.dead_letters.reruns import PERMISSION_ERRORS

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.operations.dead_letters.letters import DeadLetter

TOPICS_MAX = 1_000
"""So many answers are remembered. The writers of dead letters can name any number of topics."""


class UnreadTopics:
    """Asks only once for each internal topic whether it is still read."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._is_unread: dict[str, bool] = {}

    async def explain(self, dead_letter: DeadLetter) -> str:
        """Return why the failed part of a dead letter would never be processed, with the way out, or nothing."""
        topic = dead_letter.target
        if topic == dead_letter.history.topic:
            return ""
        if topic not in self._is_unread:
            if len(self._is_unread) >= TOPICS_MAX:
                self._is_unread.clear()
            self._is_unread[topic] = await self._check_unread(topic)
        if not self._is_unread[topic]:
            return ""
        return (
            f"its failed part is for {topic}, which is not in the topology any more. Fix: send the whole record with"
            " `redbroker dlq resend --value`, so that its other parts come twice, or dismiss it"
        )

    async def _check_unread(self, topic: str) -> bool:
        try:
            readers = await self._cluster.load_report(catalog.TOPIC_APPLICATIONS, topic)
        except KafkaError as error:
            # The resend itself reports a topic that is missing or forbidden.
            if error.code not in (*PERMISSION_ERRORS, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION):
                raise
            return False
        return bool(readers) and not any(reader.get("is_in_topology", True) for reader in readers)
