"""Assigns partitions to a consumer and revokes them: by its group, by `assign`, or all partitions of its topics.

assign   add the partitions ── on_assigned ── fetch them
revoke   stop polling ── wait until polled records are finished ── on_revoked ── commit ── remove the partitions
lose     remove the partitions ── on_lost
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Sequence, Set
from typing import TYPE_CHECKING
from uuid import UUID

from redbroker.base.types import TopicPartition
from redbroker.client.consumer.config import ConsumerConfig, RebalanceListener
from redbroker.client.consumer.partition_state import PartitionState, make_not_assigned_error

if TYPE_CHECKING:
    from redbroker.client.consumer.fetch_buffer import FetchBuffer
    from redbroker.engine.interface import ClientTopics


log = logging.getLogger(__name__)


class Assignment:
    """Adds and removes entries of `partitions`.

    commit_finished   commits the finished records of partitions; awaited before they are removed
    on_change         called after each change
    """

    def __init__(
        self,
        config: ConsumerConfig,
        partitions: dict[TopicPartition, PartitionState],
        buffer: FetchBuffer,
        commit_finished: Callable[[Collection[TopicPartition]], Awaitable[None]],
        on_change: Callable[[], None],
    ) -> None:
        self._config = config
        self._partitions = partitions
        self._buffer = buffer
        self._commit_finished = commit_finished
        self._on_change = on_change
        self.listener = RebalanceListener()
        self.topics: ClientTopics | None = None
        """None while the consumer is closed."""
        self._awaits_topic_list = False
        self._topic_ids_at_subscription: frozenset[UUID] | None = None
        """IDs of the topics that existed when the consumer subscribed. Newer topics are read from their start."""

    def remember_existing_topics(self) -> None:
        """Remember which topics exist at the subscription, because newer ones are read from their start.

        If an outage has prevented their first listing, `add` calls this again.
        """
        assert self.topics is not None
        self._awaits_topic_list = not self.topics.is_listed
        if self.topics.is_listed:
            self._topic_ids_at_subscription = frozenset(topic.id for topic in self.topics.all().values())

    def add(self, partitions: Collection[TopicPartition], *, rebalancing: bool = False) -> None:
        """Add partitions. With `rebalancing`, they are not read until that flag of their state is cleared.

        A topic that was created after the subscription is marked to be read from its start.
        """
        if self._awaits_topic_list and self.topics is not None:
            self.remember_existing_topics()
        for partition in sorted(partitions):
            topic = self.topics.get(partition.topic) if self.topics is not None else None
            state = PartitionState(partition, topic)
            state.rebalancing = rebalancing
            if topic is not None and self._topic_ids_at_subscription is not None:
                state.from_beginning = topic.id not in self._topic_ids_at_subscription
            self._partitions[partition] = state
        self._on_change()

    def remove(self, partitions: Collection[TopicPartition]) -> None:
        """Remove partitions and discard their records, without a commit or a call of the listener."""
        for partition in partitions:
            state = self._partitions.pop(partition, None)
            if state is not None:
                self._buffer.forget(state)
        self._on_change()

    def replace(self, partitions: Set[TopicPartition]) -> None:
        """Assign exactly these partitions. Those that were assigned before keep their position."""
        self.remove(self._partitions.keys() - partitions)
        self.add(partitions - self._partitions.keys())

    def get(self, partitions: Sequence[TopicPartition]) -> list[PartitionState]:
        """Return the state of these partitions, or of all if none is listed.

        Raises KafkaError if one is not assigned.
        """
        for partition in partitions:
            if partition not in self._partitions:
                raise make_not_assigned_error(partition)
        return [self._partitions[partition] for partition in partitions or tuple(self._partitions)]

    # --- by the group --------------------------------------------------------------------------------------------

    async def assign(self, partitions: frozenset[TopicPartition]) -> None:
        """Add partitions that the group has assigned. The listener may seek before they are read."""
        self.add(partitions, rebalancing=True)
        try:
            await self.listener.on_assigned(sorted(partitions))
        finally:
            for partition in partitions & self._partitions.keys():
                self._partitions[partition].rebalancing = False
            self._on_change()

    async def revoke(self, partitions: frozenset[TopicPartition]) -> None:
        """Give up revoked partitions: stop polls, wait for polled records, call the listener, and commit.

        The partitions are removed also if one of these steps fails.
        """
        revoked = [self._partitions[partition] for partition in sorted(partitions) if partition in self._partitions]
        try:
            for state in revoked:
                self._buffer.discard(state)
                state.rebalancing = True
                state.clear_buffer()
            await self._wait_until_finished(revoked)
            await self.listener.on_revoked(sorted(partitions))
            if self._config.enable_auto_commit:
                await self._commit_finished(partitions)
        finally:
            self.remove(partitions)

    async def _wait_until_finished(self, revoked: list[PartitionState]) -> None:
        """Wait until the application has finished the records that it has polled from the revoked partitions.

        After half of `rebalance_timeout_ms`, log a warning and return, so that the rebalance can still end in time.
        """
        try:
            async with asyncio.timeout(self._config.rebalance_timeout_ms / 1000 / 2):
                while any(state.in_progress for state in revoked):
                    self._buffer.finished.clear()
                    await self._buffer.finished.wait()
        except TimeoutError:
            log.warning(
                "%s: the group moves these partitions to another member, but polled records are not finished after"
                " half of rebalance_timeout_ms (%d). The other member reads them again. Fix: poll fewer records at"
                " once, or raise rebalance_timeout_ms.",
                ", ".join(str(state.partition) for state in revoked if state.in_progress),
                self._config.rebalance_timeout_ms,
            )

    async def lose(self, partitions: frozenset[TopicPartition]) -> None:
        """Remove partitions that another member owns already, without a commit. Then call the listener's `on_lost`."""
        self.remove(partitions)
        await self.listener.on_lost(sorted(partitions))

    # --- without a group -----------------------------------------------------------------------------------------

    async def follow_topics(self, names: Collection[str]) -> None:
        """Assign all partitions of these topics, and follow their changes until cancelled."""
        assert self.topics is not None
        changed = asyncio.Event()
        unwatch = self.topics.watch(changed.set)
        try:
            while True:
                changed.clear()
                self.assign_all(names)
                await changed.wait()
        finally:
            unwatch()

    def assign_all(self, names: Collection[str]) -> None:
        """Assign exactly the partitions that these topics have now. Unknown topics are skipped."""
        assert self.topics is not None
        partitions: set[TopicPartition] = set()
        for name in names:
            if topic := self.topics.get(name):
                partitions.update(TopicPartition(topic.name, index) for index in range(topic.partitions))
        self.replace(partitions)
