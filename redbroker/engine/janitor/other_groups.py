"""How far other groups have read the topic of a queue. The finished jobs that they have not read are kept for them."""

from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.base.retry_topics import RETRY_TOPIC, list_retry_stems, may_be_stem
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.engine.groups.group_list import ListedGroup
from redbroker.engine.groups.group_types import get_owed_topics, is_subscribed
from redbroker.engine.groups.offsets import NO_COMMIT, parse_partition_field
from redbroker.engine.log.log import gather_results
from redbroker.engine.rules.group import EMPTY
from redbroker.engine.shares.shares import AT_ONCE

if TYPE_CHECKING:
    from collections.abc import Callable

    from redbroker.engine.groups.groups import Groups
    from redbroker.engine.groups.offsets import Offsets
    from redbroker.engine.rules.group import Group
    from redbroker.engine.shares.shares import SharePartition, Shares

CommitsByTopic = dict[str, dict[str, dict[int, int]]]
"""Committed offsets by topic, group and partition."""


class GroupPosition(NamedTuple):
    """The first offset that a consumer group has not committed, or that a share group has not finished."""

    group: str
    offset: int
    is_share_group: bool


class ConsumerGroups:
    """The members and the commits of all consumer groups, as one round has loaded them."""

    def __init__(self, groups_with_members: dict[str, Group], commits: CommitsByTopic) -> None:
        self._groups_with_members = groups_with_members
        self._commits = commits
        self._subscribers_by_topic: dict[str, set[str]] = {}  # so that only the first partition searches the members

    def find_subscribers(self, topic: str) -> set[str]:
        """Return the groups with a member that subscribes to a topic."""
        if topic not in self._subscribers_by_topic:
            subscribers = {name for name, group in self._groups_with_members.items() if is_subscribed(group, topic)}
            self._subscribers_by_topic[topic] = subscribers
        return self._subscribers_by_topic[topic]

    def find_offsets(self, topic: str, partition: int) -> dict[str, int]:
        """Return the offset in a partition of each group that subscribes to its topic, or has committed in the topic.

        Without a commit in this partition, the offset is 0.
        """
        offsets = dict.fromkeys(sorted(self.find_subscribers(topic)), 0)
        for name, committed_offsets in self._commits.get(topic, {}).items():
            offsets[name] = committed_offsets.get(partition, 0)
        return offsets

    def find_retrying_groups(self, topic: str) -> list[str]:
        """Return the groups whose retries a topic has. They may have stopped before their first commit in it.

        The name of a retry topic begins with a stem that is built from its source topic and its group. So this looks
        for a group with commits in a source topic for which the stem matches.
        """
        match = RETRY_TOPIC.fullmatch(topic)
        if match is None:
            return []
        stem = match["stem"]
        groups = []
        for source, commits_by_group in self._commits.items():
            if may_be_stem(stem, source):
                groups += [group for group in commits_by_group if stem in list_retry_stems(source, group)]
        return groups


class OtherGroups:
    """Finds the groups that read a partition of a queue, apart from the group of the queue."""

    def __init__(self, groups: Groups, offsets: Offsets, shares: Shares) -> None:
        self._groups = groups
        self._offsets = offsets
        self._shares = shares
        self._consumer_groups = ConsumerGroups(groups_with_members={}, commits={})
        self._round_ms: int | None = None

    async def load_positions(self, share: SharePartition, round_ms: int) -> list[GroupPosition]:
        """Return the position of each other group in the partition of `share`. Raises KafkaError if one is unknown.

        Redis has no list of the consumer groups of a topic, so this loads all groups. Calls with the same `round_ms`,
        the time at which a round over many partitions began, share that work.
        """
        if round_ms != self._round_ms:
            self._consumer_groups = await self.load_consumer_groups(on_error=value_or_raise)
            self._round_ms = round_ms
        topic, partition = share.topic_partition
        offsets = self._consumer_groups.find_offsets(topic.name, partition)
        positions = [GroupPosition(group, offset, is_share_group=False) for group, offset in offsets.items()]
        for group in await share.list_other_groups():
            state = await self._shares.of(topic, partition, group).describe()
            if state.first_offset >= 0:  # otherwise it was just deleted
                positions.append(GroupPosition(group, state.first_offset, is_share_group=True))
        return positions

    async def reload_offset(self, share: SharePartition, position: GroupPosition) -> int:
        """Return the current offset of a group from `load_positions`, whose commits are as old as the round."""
        if position.is_share_group:
            return position.offset
        topic, partition_index = share.topic_partition
        partition = TopicPartition(topic.name, partition_index)
        commits = await self._offsets.fetch(position.group, [partition])
        return max(0, commits[partition].offset)

    async def load_consumer_groups(self, on_error: Callable[[KafkaError], object]) -> ConsumerGroups:
        """Load the members and the commits of all consumer groups. Unless `on_error` raises, skip unreadable ones."""
        summaries = await self._groups.group_list.read()
        all_groups = [ListedGroup.from_summary(name, summary) for name, summary in summaries.items()]
        groups = [group for group in all_groups if group.type != "share"]
        # Members first: otherwise a group would be missed whose last member commits and leaves between the two reads.
        names_with_members = [group.name for group in groups if group.state != EMPTY]
        groups_with_members = await self._load_groups(names_with_members, on_error)
        commits = await self._load_commits([group.name for group in groups], on_error)
        return ConsumerGroups(groups_with_members, commits)

    async def load_owing_groups(self) -> dict[str, list[str]]:
        """Return, by topic, the groups whose handlers or streams have subscribed to it. Raises KafkaError."""
        summaries = await self._groups.group_list.read()
        listed_groups = [ListedGroup.from_summary(name, summary) for name, summary in summaries.items()]
        names = [group.name for group in listed_groups if group.type != "share"]  # the other types can be outdated
        groups_by_topic: dict[str, list[str]] = {}
        for name, group in (await self._load_groups(names, on_error=value_or_raise)).items():
            for topic in get_owed_topics(group):
                groups_by_topic.setdefault(topic, []).append(name)
        return groups_by_topic

    async def _load_groups(self, names: list[str], on_error: Callable[[KafkaError], object]) -> dict[str, Group]:
        """Load these groups. Redis sends only those that have changed since this process last loaded them."""
        groups = {}
        for chunk in split_into_chunks(names, AT_ONCE):
            results = await gather_results(self._groups.get(name) for name in chunk)
            for name, result in zip(chunk, results, strict=True):
                if isinstance(result, KafkaError) and result.code is ErrorCode.UNSUPPORTED_VERSION:
                    continue  # only a later version can read its members. That must not stop the deletion in all queues
                if isinstance(result, KafkaError):
                    on_error(result)
                elif result is not None:
                    groups[name] = result
        return groups

    async def _load_commits(self, names: list[str], on_error: Callable[[KafkaError], object]) -> CommitsByTopic:
        """Load the committed offsets of these groups."""
        commits: CommitsByTopic = {}
        for chunk in split_into_chunks(names, AT_ONCE):
            results = await gather_results(self._offsets.load_entries(name) for name in chunk)
            for name, entries in zip(chunk, results, strict=True):
                if isinstance(entries, KafkaError):
                    on_error(entries)
                    continue
                for entry in entries:
                    if entry.committed is NO_COMMIT:  # its topic was deleted
                        continue
                    topic, partition = parse_partition_field(entry.field)
                    offsets_by_group = commits.setdefault(topic, {})
                    offsets_by_group.setdefault(name, {})[partition] = entry.committed.offset
        return commits
