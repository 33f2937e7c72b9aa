"""Loads the position of a group (`../rules/group_position.py`) from its commit, in Redis or through the Kafka port."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Protocol

from redbroker.base.errors import value_or_raise
from redbroker.engine.rules.done_journal import parse_pointer
from redbroker.engine.rules.group_position import GroupPosition, OpenRecords

if TYPE_CHECKING:
    from redbroker.base.errors import KafkaError
    from redbroker.base.types import TopicPartition
    from redbroker.engine.groups.offsets import Committed
    from redbroker.engine.log.log import EpochEnd
    from redbroker.engine.metadata.topic import Topic

RELOADS_MAX = 3


# What the loader needs of an engine. Both `Engine` and `RemoteEngine` have these parts.
class _Offsets(Protocol):
    async def fetch(self, name: str, partitions: Sequence[TopicPartition], /) -> dict[TopicPartition, Committed]: ...


class _Journals(Protocol):
    @property
    def is_supported(self) -> bool: ...
    async def load(self, group: str, partition: TopicPartition, name: str, count: int) -> list[bytes]: ...


class _Topics(Protocol):
    async def find(self, name: str, /) -> Topic | None: ...


class _Log(Protocol):
    async def epoch_end(self, epochs: Sequence[tuple[Topic, int, int]], /) -> list[EpochEnd | KafkaError]: ...


class GroupPositions:
    """The loader: `engine.positions`. A commit without a note costs no request. Calls raise KafkaError."""

    def __init__(self, offsets: _Offsets, journals: _Journals, topics: _Topics, logs: _Log) -> None:
        self._offsets = offsets
        self._journals = journals
        self._topics = topics
        self._logs = logs

    async def load(self, group: str, partition: TopicPartition, commit: Committed) -> GroupPosition:
        """Return the position of a commit: its offset, and which records after it are done.

        The list of those is in the commit's metadata, or in a stored journal, of which the metadata only has the name
        and the number of entries (`pointer`). If entries are missing, the group may have replaced the journal
        meanwhile: then return the position of its new commit. Offsets that a failover has given to other records do not
        count as done.
        """
        entries = await self._load_entries(group, partition, commit)
        for _ in range(RELOADS_MAX):
            pointer = parse_pointer(commit.offset, commit.metadata)
            if pointer is None or len(entries) == pointer.entry_count:
                break
            stored_commits = await self._offsets.fetch(group, [partition])
            if stored_commits[partition] == commit:  # the entries are lost
                break
            commit = stored_commits[partition]
            entries = await self._load_entries(group, partition, commit)
        position = GroupPosition.parse(commit.offset, commit.metadata, entries)
        if position.done is None:
            return position
        described_end = position.done.find_described_end()
        return position.cut_at(await self._load_valid_end(partition, position.done.leader_epoch, described_end))

    async def load_open(
        self, group: str, partition: TopicPartition, commit: Committed, start: int, end: int
    ) -> OpenRecords:
        """Return which records from `start` to before `end` a group has not finished, according to its commit.

        If the list of done records is in a journal, the commit's metadata has a summary of it (`pointer`). That saves
        loading the journal if the summary lies within the range, and no failover has truncated the log before its end.
        """
        pointer = parse_pointer(commit.offset, commit.metadata)
        if pointer is not None and max(start, commit.offset) <= pointer.first_open <= pointer.end <= end:
            valid_end = await self._load_valid_end(partition, pointer.leader_epoch, pointer.end)
            if valid_end == pointer.end:
                first_offset = pointer.first_open if pointer.open_count else pointer.end
                return OpenRecords(pointer.open_count, first_offset, rest_start=pointer.end)
        position = await self.load(group, partition, commit)
        return position.find_open(start, end)

    async def _load_entries(self, group: str, partition: TopicPartition, commit: Committed) -> list[bytes]:
        pointer = parse_pointer(commit.offset, commit.metadata)
        if pointer is None or not self._journals.is_supported:
            return []
        return await self._journals.load(group, partition, pointer.name, pointer.entry_count)

    async def _load_valid_end(self, partition: TopicPartition, leader_epoch: int, end: int) -> int:
        """Return up to where the log still has the records that were read in this epoch, but at most `end`."""
        if leader_epoch < 0:  # unknown, so there is nothing to check
            return end
        topic = await self._topics.find(partition.topic)
        if topic is None:
            return 0
        [epoch_end] = await self._logs.epoch_end([(topic, partition.partition, leader_epoch)])
        return min(end, max(0, value_or_raise(epoch_end).end_offset))
