"""How far other groups have read the topic of a queue. The finished jobs that they have not read are kept for them."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import value_or_raise
from redbroker.base.types import split_into_chunks
from redbroker.engine.groups.group_list import ListedGroup
from redbroker.engine.groups.offsets import NO_COMMIT, parse_partition_field
from redbroker.engine.log.log import gather_results
from redbroker.engine.shares.shares import AT_ONCE

if TYPE_CHECKING:
    from redbroker.engine.groups.group_list import GroupList
    from redbroker.engine.groups.offsets import Offsets
    from redbroker.engine.shares.shares import SharePartition, Shares

CommitsByTopic = dict[str, dict[str, dict[int, int]]]
"""Committed offsets by topic, group and partition."""


class GroupPosition(NamedTuple):
    """The first offset that a consumer group has not committed, or that a share group has not finished."""

    group: str
    offset: int
    is_share_group: bool


class OtherGroups:
    """Finds the groups that read a partition of a queue, apart from the group of the queue."""

    def __init__(self, group_list: GroupList, offsets: Offsets, shares: Shares) -> None:
        self._group_list = group_list
        self._offsets = offsets
        self._shares = shares
        self._commits: CommitsByTopic = {}
        self._commits_round_ms: int | None = None

    async def load_positions(self, share: SharePartition, round_ms: int) -> list[GroupPosition]:
        """Return the position of each other group in the partition of `share`. Raises KafkaError if one is unknown.

        A consumer group that has committed only in other partitions of the topic is at offset 0, as for its lag.

        Redis has no list of the consumer groups of a topic, so this loads the commits of all groups. Calls with the
        same `round_ms`, the time at which a round over many partitions began, share that work.
        """
        if round_ms != self._commits_round_ms:
            self._commits = await self._load_commits()
            self._commits_round_ms = round_ms
        topic, partition = share.topic_partition
        positions = [
            GroupPosition(group, offsets.get(partition, 0), is_share_group=False)
            for group, offsets in self._commits.get(topic.name, {}).items()
        ]
        for group in await share.list_other_groups():
            state = await self._shares.of(topic, partition, group).describe()
            if state.first_offset >= 0:  # otherwise it was just deleted
                positions.append(GroupPosition(group, state.first_offset, is_share_group=True))
        return positions

    async def _load_commits(self) -> CommitsByTopic:
        """Load the committed offsets of all consumer groups."""
        summaries = await self._group_list.read()
        groups = [ListedGroup.from_summary(name, summary) for name, summary in summaries.items()]
        names = [group.name for group in groups if group.type != "share"]
        commits: CommitsByTopic = {}
        for chunk in split_into_chunks(names, AT_ONCE):
            results = await gather_results(self._offsets.load_entries(name) for name in chunk)
            for name, entries in zip(chunk, results, strict=True):
                for entry in value_or_raise(entries):
                    if entry.committed is NO_COMMIT:  # its topic was deleted
                        continue
                    topic, partition = parse_partition_field(entry.field)
                    offsets_by_group = commits.setdefault(topic, {})
                    offsets_by_group.setdefault(name, {})[partition] = entry.committed.offset
        return commits
