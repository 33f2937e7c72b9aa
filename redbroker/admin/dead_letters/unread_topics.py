"""Finds targets of dead letters that are deleted, or are internal topics that their application no longer reads."""

from typing import TYPE_CHECKING

from redbroker.admin.dead_letters.reruns import PERMISSION_ERRORS
from redbroker.admin.reports import catalog
from redbroker.base.errors import ErrorCode, KafkaError

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.dead_letters.letters import DeadLetter

TOPICS_MAX = 1_000
"""So many answers are remembered. The writers of dead letters can name any number of topics."""


class UnreadTopics:
    """Asks only once for each topic whether a record that is resent to it can be read."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._reasons: dict[tuple[str, bool], str] = {}

    async def explain(self, dead_letter: DeadLetter) -> str:
        """Return why a dead letter or its failed part would never be processed, or nothing."""
        topic = dead_letter.target
        is_part = topic != dead_letter.history.topic
        if (topic, is_part) not in self._reasons:
            if len(self._reasons) >= TOPICS_MAX:
                self._reasons.clear()
            self._reasons[topic, is_part] = await self._find_reason(topic, is_part=is_part)
        return self._reasons[topic, is_part]

    async def _find_reason(self, topic: str, *, is_part: bool) -> str:
        """Return why a record that is resent to a topic would never be processed, or an empty string.

        With `is_part`, the topic is an internal one of a stream application, in which a part of a record has failed.
        """
        if await self._is_known_to_be_missing(topic):
            return f"there is no topic {topic}"
        if is_part and await self._has_left_topology(topic):
            return (
                f"its failed part is for {topic}, which is not in the topology any more. Fix: send the whole record"
                " with `redbroker dlq resend --value`, so that its other parts come twice, or dismiss it"
            )
        return ""

    async def _is_known_to_be_missing(self, topic: str) -> bool:
        if not self._cluster.caller.sees_topic(topic):
            return False
        try:
            return await self._cluster.find_topic(topic) is None
        except KafkaError as error:
            if error.code not in PERMISSION_ERRORS:  # the resend itself reports a topic that is forbidden
                raise
            return False

    async def _has_left_topology(self, topic: str) -> bool:
        """Return whether a topic belongs to stream applications, but none of their operations uses it any more."""
        try:
            readers = await self._cluster.load_report(catalog.TOPIC_APPLICATIONS, topic)
        except KafkaError as error:
            # The resend itself reports a topic that is missing or forbidden.
            if error.code not in (*PERMISSION_ERRORS, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION):
                raise
            return False
        return bool(readers) and not any(reader["is_in_topology"] for reader in readers)
