"""Keeps a handler's `auto_offset_reset` from skipping records in added partitions, or behind a waiting record.

`latest` and `by_duration` say where a new group begins, and one whose unread records were deleted. The offsets alone
look the same with an added partition, or with a commit that a waiting record has held. So the commits of such a
group have a `ResetLimit`. Where none has one, `auto_offset_reset` applies, and the consumer warns of what it skips.
"""

from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import TYPE_CHECKING

from redbroker.engine.rules.group_position import find_done_end
from redbroker.engine.rules.skipped_events import ResetLimit, parse_ledger

if TYPE_CHECKING:
    from uuid import UUID

    from redbroker.base.types import TopicPartition
    from redbroker.client.consumer.consumer import Consumer
    from redbroker.engine.interface import ClientEngine


class ResetLimits:
    """Supplies the `ResetLimit` of one subscription's commits, and follows the protocol `ResetExceptions`.

    is_held  returns whether a waiting record holds the commit of a partition now
    """

    def __init__(
        self,
        engine: ClientEngine,
        consumer: Consumer,
        topic_name: str,
        is_held: Callable[[TopicPartition], bool],
    ) -> None:
        self._engine = engine
        self._consumer = consumer
        self._topic_name = topic_name
        self._is_held = is_held
        self._topic_id: UUID | None = None
        self._partition_count = 0
        """How many partitions the topic had when the group began. It stays 0 if a reset would skip no records."""
        self._held_ends: dict[TopicPartition, int] = {}
        """The end offset that each partition had when a waiting record last held its commit."""
        self._advanced: set[TopicPartition] = set()
        """The partitions whose commits by this member have a limit."""

    def note_assigned(self, partitions: Iterable[TopicPartition]) -> None:
        """Forget what was known of these partitions. At first, and in a recreated topic, count its partitions.

        Partitions beyond that count are added later, and are read from their start whatever `auto_offset_reset` says.
        If that option skips no records anyway, no count is needed.
        """
        for partition in partitions:
            self._held_ends.pop(partition, None)
            self._advanced.discard(partition)
        topic = self._engine.topics.get(self._topic_name)
        if topic is not None and topic.id != self._topic_id and self._consumer.config._reset_skips_records:
            self._topic_id = topic.id
            self._partition_count = topic.partitions

    def advance(self, partition: TopicPartition, offset: int, earlier: ResetLimit | None) -> ResetLimit | None:
        """Return what a commit at `offset` must store so that `auto_offset_reset` skips no record that the group needs.

        That is the smallest known count of the topic's partitions, since further ones are read from their start. And it
        is `held_end`: where the log ended when a waiting record last kept the commit from advancing, or 0 once `offset`
        has reached that. `earlier` is the limit of the previous commit. Return None if a reset skips nothing in this
        partition.
        """
        if not self._applies_to(partition):
            return None
        self._advanced.add(partition)
        limit = earlier or ResetLimit(self._partition_count)
        if self._is_held(partition):
            self._held_ends[partition] = self._consumer._get_known_end(partition)
        held_end = max(limit.held_end, self._held_ends.get(partition, 0))
        return ResetLimit(
            partition_count=min(limit.partition_count, self._partition_count),
            held_end=held_end if held_end > offset else 0,
        )

    def is_unstored(self, partition: TopicPartition) -> bool:
        """Return whether a partition still has a commit without a limit, such as one of another client."""
        if partition in self._advanced or not self._applies_to(partition):
            return False
        commit = self._consumer.commits.start_commits.get(partition)
        return commit is not None and commit.offset >= 0 and _parse_limit(commit.metadata) is None

    def _applies_to(self, partition: TopicPartition) -> bool:
        """Return whether a partition's commits need a limit: it is of the topic itself, and a reset skips records."""
        return self._partition_count > 0 and partition.topic == self._topic_name

    # --- what the fetcher asks -----------------------------------------------------------------------------------

    async def load(self) -> None:
        """Learn from all commits of the group how many partitions the topic had at first. Raises KafkaError.

        Partitions that were added since are read from their start, whatever `auto_offset_reset` says.
        """
        group = self._consumer.config.group_id
        assert group is not None
        for partition, commit in (await self._engine.offsets.fetch(group)).items():
            limit = _parse_limit(commit.metadata)
            if limit is not None and self._applies_to(partition):
                self._partition_count = min(self._partition_count, limit.partition_count)

    def was_added(self, partition: TopicPartition) -> bool:
        """Return whether a partition is certainly newer than the group's start in its topic."""
        return self._applies_to(partition) and partition.partition >= self._partition_count

    def was_held_up(self, partition: TopicPartition, log_start_offset: int) -> bool:
        """Return whether retention has deleted unread records before `log_start_offset` because a record waited.

        Reading then continues at the log's start, and `auto_offset_reset` does not apply. That is so if a record holds
        up the commit now, or if the log starts no later than where it ended during such a wait.
        """
        if not self._applies_to(partition):
            return False
        if self._is_held(partition):
            return True
        held_ends = [self._held_ends.get(partition, 0)]
        if commit := self._consumer.commits.start_commits.get(partition):
            if limit := _parse_limit(commit.metadata):
                held_ends.append(limit.held_end)
            # Records that are done after the committed offset show a wait, too, even if the commit has no limit.
            done_end = find_done_end(commit.offset, commit.metadata)
            if done_end > commit.offset:
                held_ends.append(done_end)
        return log_start_offset <= max(held_ends)


@lru_cache(maxsize=256)  # each poll asks for each idle partition
def _parse_limit(metadata: str) -> ResetLimit | None:
    return parse_ledger(metadata).reset_limit
