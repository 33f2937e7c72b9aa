"""Finds the records that are still owed. The default retention by age deletes none of them.

A record is owed while a group of handlers or a stream application has yet to handle it (`groups/owed_topics.py`), or
while it is an open dead letter (`open_letters.py`). A retention that a user has set may be a duty to erase, so
nothing is owed there.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError, value_or_raise
from redbroker.base.types import split_into_chunks
from redbroker.engine.groups.finished_repairs import find_finished_end
from redbroker.engine.groups.lag import find_owed_topics
from redbroker.engine.log.log import gather_results
from redbroker.engine.rules.group_position import GroupPosition
from redbroker.engine.shares.shares import AT_ONCE

if TYPE_CHECKING:
    from redbroker.engine.groups.group_positions import GroupPositions
    from redbroker.engine.groups.groups import Groups
    from redbroker.engine.groups.lag import Lags
    from redbroker.engine.groups.offsets import Offsets
    from redbroker.engine.janitor.open_letters import OpenLetters
    from redbroker.engine.janitor.other_groups import OtherGroups
    from redbroker.engine.log.log import Log
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.metadata.topics import Topics

Holds = Mapping[str, GroupPosition]
"""Who holds back the retention of a partition, with its position. A record stays until it is done in all of them."""
OPEN_LETTERS = ""
"""The name of the hold of open dead letters. No group has it."""


class OwedRecords:
    """Finds the holds for one round of retention. It loads once which groups owe what, and their commits each time."""

    def __init__(
        self,
        *,
        logs: Log,
        topics: Topics,
        groups: Groups,
        offsets: Offsets,
        positions: GroupPositions,
        other_groups: OtherGroups,
        lags: Lags,
        open_letters: OpenLetters,
    ) -> None:
        self._logs = logs
        self._topics = topics
        self._groups = groups
        self._offsets = offsets
        self._positions = positions
        self._other_groups = other_groups
        self._lags = lags
        self._open_letters = open_letters
        self._groups_by_topic: dict[str, list[str]] | KafkaError | None = None
        self._topics_by_group: dict[str, set[str]] = {}

    async def load_holds(self, partition: Partition, end: int) -> Holds:
        """Return what keeps records before `end` from being deleted by age. Raises KafkaError if that is unknown."""
        holds = {}
        if self._topics.configs.has_default_retention(partition.topic):
            holds = await self.load_group_holds(partition, end)
        if letters_hold := await self._open_letters.load_hold(partition, end):
            holds[OPEN_LETTERS] = letters_hold
        return holds

    async def load_group_holds(self, partition: Partition, end: int) -> dict[str, GroupPosition]:
        """Return the position of each group that owes a topic, and has not committed `end`. Raises KafkaError."""
        holds = {}
        for groups in split_into_chunks(await self._list_groups(partition.topic.name), AT_ONCE):
            results = await gather_results(self._load_position(group, partition) for group in groups)
            for group, position in zip(groups, map(value_or_raise, results), strict=True):
                if position.offset >= end:
                    continue
                if partition.topic.name in await self._load_owed_topics(group):
                    holds[group] = position
        return holds

    async def _list_groups(self, topic: str) -> list[str]:
        """Return the groups that may owe a topic. If they cannot be loaded, each call raises that error at once."""
        if self._groups_by_topic is None:
            with self._groups.only_looking():
                [self._groups_by_topic] = await gather_results([self._other_groups.load_owing_groups()])
        return value_or_raise(self._groups_by_topic).get(topic, [])

    async def _load_position(self, group: str, partition: Partition) -> GroupPosition:
        """Return the position of a group. It ends where a failover has truncated the log: later records are new."""
        commit = (await self._offsets.fetch(group, [partition.name]))[partition.name]
        finished_end = await find_finished_end(self._logs, partition.topic, partition.name.partition, commit)
        if finished_end < commit.offset:
            return GroupPosition(finished_end)
        return await self._positions.load(group, partition.name, commit)

    async def _load_owed_topics(self, group: str) -> set[str]:
        """Return the topics that a group owes, without those that it has left or has given to its new name."""
        if group not in self._topics_by_group:
            with self._groups.only_looking():
                [group_lag] = await self._lags.read([group])
            self._topics_by_group[group] = find_owed_topics(value_or_raise(group_lag))
        return self._topics_by_group[group]
