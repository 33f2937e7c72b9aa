"""Reports the topics of a subscription that are deleted, or replaced by new ones with the same names.

The group only revokes their partitions, as in any rebalance. So nothing else would show that records are gone.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.base.progress import DueStep

if TYPE_CHECKING:
    from redbroker.base.types import TopicPartition
    from redbroker.client.consumer.consumer import Consumer
    from redbroker.engine.interface import ClientTopics
    from redbroker.engine.metadata.topic import Topic

log = logging.getLogger(__name__)

RELOAD_S = 1.0
"""How long a rebalance waits for the list of topics."""


class DeletedTopics:
    """Watches the topic `source`, and the retry topics of which this member has had a partition.

    name                    begins the log lines, as in "Group 'billing' of orders"
    find_unfinished_offset  returns the offset of the first record of an assigned partition that is not done
    """

    def __init__(
        self,
        name: str,
        source: str,
        topics: ClientTopics,
        consumer: Consumer,
        find_unfinished_offset: Callable[[TopicPartition], int],
    ) -> None:
        self._name = name
        self._source = source
        self._topics = topics
        self._consumer = consumer
        self._find_unfinished_offset = find_unfinished_offset
        self._watched: dict[str, Topic] = {}

    async def run(self) -> None:
        """Log each deletion, until cancelled."""
        self.add([self._source])
        # No task in between: the records must be counted before the group revokes their partitions.
        unwatch = self._topics.watch(self._log_deletions)
        try:
            await asyncio.Event().wait()
        finally:
            unwatch()

    def add(self, names: Iterable[str]) -> None:
        """Watch these topics, too."""
        for name in names:
            if topic := self._topics.get(name):
                self._watched.setdefault(name, topic)

    async def check_revoked(self, partitions: Iterable[TopicPartition]) -> None:
        """Reload the list of topics if those of revoked partitions have unfinished records. Errors are ignored.

        The group may learn of a deletion before this process does. After the revocation, the count would be gone.
        """
        names = self._watched.keys() & {partition.topic for partition in partitions}
        if any(self._count_unfinished(self._watched[name]) for name in names):
            with contextlib.suppress(KafkaError, TimeoutError):
                async with asyncio.timeout(RELOAD_S):
                    await self._topics.reload()

    def list_due_steps(self) -> list[DueStep]:
        """Return the step `read` while the source is missing. A retry topic is created again when it is needed."""
        if self._topics.get(self._source) is not None:
            return []
        reason = f"the topic {self._source} does not exist. Fix: restart the app, which creates it"
        return [DueStep("read", partition=None, reason=reason)]

    def _log_deletions(self) -> None:
        """Log and forget each watched topic that is gone. It is an error if the topic had unfinished records."""
        for name, topic in list(self._watched.items()):
            current = self._topics.get(name)
            if current is not None and current.id == topic.id:
                continue
            del self._watched[name]
            event = "was deleted or lost" if current is None else "was replaced by a new one with the same name"
            if count := self._count_unfinished(topic):
                log.error(
                    "%s: the topic %s %s. At its last read, it had about %d records that are not handled.",
                    self._name,
                    name,
                    event,
                    count,
                )
            else:
                log.warning("%s: the topic %s %s. Any records that were not read are gone.", self._name, name, event)
        self.add([self._source])  # if the subscribed topic was replaced, watch the new one

    def _count_unfinished(self, topic: Topic) -> int:
        """Return how many offsets of this member's partitions of a topic are not done. Some may hold no record."""
        count = 0
        for state in self._consumer._partitions.values():
            if state.topic is not None and state.topic.id == topic.id and state.has_position:
                count += max(0, state.end_offset - self._find_unfinished_offset(state.partition))
        return count
