"""The lag of groups, for the command line, the SDK and the metrics.

The lag of a partition is the number of records from the committed offset to the high watermark. If there is no commit,
or the committed record is deleted, it counts from the log start offset. Kafka's tools also count transaction markers
and aborted records, which consumers never receive. So a group that has read everything can have a lag there, but not
here.

A group reads every partition of a topic if it has committed in the topic, or if a member has a partition of it.

A share group has no committed offsets. Its lag is the number of records before the high watermark that it has not
finished, and of delayed records that are due. If it has not begun to read a partition, it will begin as
`share.auto.offset.reset` says.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.engine.groups.group_types import owners_of
from redbroker.engine.groups.offsets import NO_COMMIT, Committed, partition_of
from redbroker.engine.health.status import AT_ONCE
from redbroker.engine.log.log import Bounds, values
from redbroker.machines.group import Group
from redbroker.machines.share_group import ShareGroup

if TYPE_CHECKING:
    from redbroker.engine.groups.groups import Groups
    from redbroker.engine.groups.offsets import Offsets
    from redbroker.engine.health.status import ClusterStatus, Counted
    from redbroker.engine.log.log import Log
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.metadata.topics import Topics
    from redbroker.engine.shares.shares import SharePartition, Shares, ShareState


class Backlog(NamedTuple):
    """What a share group has to do in a partition.

    `waiting` records have had no attempt; most are from `next_offset` on. A member has locked those that are `running`;
    `members` has their number by member id. `retrying` ones will be delivered again. `delayed` ones are not due yet.
    `waiting_s` is how long the oldest work is due, of any kind; -1 until the age of records shows it. `finished`
    counts offsets.
    """

    next_offset: int
    waiting: int
    running: int
    retrying: int
    delayed: int
    waiting_s: float
    members: Mapping[str, int]
    finished: int

    @classmethod
    def of(cls, share: ShareState, high_watermark: int) -> Backlog:
        """The backlog without the age of records in the log.

        Records in flight can be deleted by retention, and are only forgotten when their lock ends.
        """
        waiting = max(0, high_watermark - share.next_offset)
        unfinished = min(waiting + share.in_flight, max(0, high_watermark - share.first_offset))
        running = min(sum(share.locked.values()), unfinished - waiting)
        unbegun = min(share.unbegun, unfinished - waiting - running)
        return cls(
            share.next_offset,
            max(0, waiting - share.cancelled) + unbegun + share.late,
            running,
            unfinished - waiting - running - unbegun,
            share.later,
            -1 if share.due_ms < 0 else max(share.late_ms, share.due_ms) / 1000,
            share.locked,
            share.next_offset - unfinished + waiting,
        )


class Lag(NamedTuple):
    """The lag of one partition. `offsets` is the lag as Kafka counts it. `seconds` is the age of the oldest batch that
    is not committed.

    Without a commit, `committed` is `NO_COMMIT` (offset -1). Share groups have a `backlog`. Their `committed` is the
    first record that is not finished, or `NO_COMMIT` if they have not begun to read.
    """

    committed: Committed
    high_watermark: int
    records: int
    offsets: int
    seconds: float = 0.0
    backlog: Backlog | None = None

    @property
    def first_offset(self) -> int:
        """Where the lag begins."""
        if self.backlog is None:
            return self.high_watermark - self.offsets
        return self.backlog.next_offset if self.committed is NO_COMMIT else self.committed.offset

    @property
    def next_offset(self) -> int:
        """The first offset that no member has received, as far as the group has stored it."""
        return self.first_offset if self.backlog is None else self.backlog.next_offset

    def without_hidden(self, first: Counted | None, new: Counted | None, now_ms: float) -> Lag:
        """The lag without markers and aborted records, and with its age.

        `first` are the records from `first_offset` on, and `new` those from `next_offset` on. None: unknown.
        """
        age_s = age(first, now_ms)
        new_s = age(new, now_ms)
        if self.backlog is None:
            return self._replace(records=self.records if first is None else first.records, seconds=age_s)
        hidden = 0 if new is None else self.high_watermark - self.next_offset - new.records
        hidden = min(hidden, self.backlog.waiting)
        due_s = self.backlog.waiting_s
        waiting = self.backlog.waiting - hidden
        waiting_s = max(new_s if waiting else 0.0, age_s if due_s < 0 else due_s)
        backlog = self.backlog._replace(waiting=waiting, waiting_s=waiting_s)
        return self._replace(records=self.records - hidden, seconds=max(age_s, backlog.waiting_s), backlog=backlog)


class GroupLag(NamedTuple):
    """A group, or None if it does not exist, and the lag of its partitions, sorted.

    A partition that cannot be read has an error.
    """

    group: Group | None
    partitions: dict[TopicPartition, Lag | KafkaError]


class Reading(NamedTuple):
    """A partition that a group reads. Share groups have a `share`, and no committed offset."""

    group: GroupLag
    topic: Topic
    number: int
    committed: Committed
    share: SharePartition | None


class Lags:
    """Computes the lag of groups: `engine.lags`."""

    def __init__(
        self, groups: Groups, offsets: Offsets, shares: Shares, topics: Topics, logs: Log, status: ClusterStatus
    ) -> None:
        self._groups = groups
        self._offsets = offsets
        self._shares = shares
        self._topics = topics
        self._logs = logs
        self._status = status

    async def read(self, names: Sequence[str], *, partitions_max: int | None = None) -> list[GroupLag | KafkaError]:
        """The lag of each group, in the order of `names`. `partitions_max` limits the partitions of all groups."""
        results: list[GroupLag | KafkaError] = []
        reads: list[Reading] = []
        for some in split_into_chunks(names, AT_ONCE):
            for found in await values(self._reads_of(name) for name in some):
                results.append(found if isinstance(found, KafkaError) else found[0])
                reads += () if isinstance(found, KafkaError) else found[1]
        del reads[partitions_max if partitions_max is not None else len(reads) :]

        logs: dict[tuple[Topic, int], Bounds | KafkaError] = {}
        for some_logs in split_into_chunks(list(dict.fromkeys((each.topic, each.number) for each in reads)), AT_ONCE):
            logs.update(zip(some_logs, await self._logs.bounds(some_logs, fail_fast=True), strict=True))
        states: dict[SharePartition, ShareState | KafkaError] = {}
        for some_shares in split_into_chunks([each.share for each in reads if each.share], AT_ONCE):
            states.update(zip(some_shares, await values(each.describe() for each in some_shares), strict=True))
        lags = [
            self._lag(each, logs[each.topic, each.number], states[each.share] if each.share else None) for each in reads
        ]

        unread = {
            (each.topic, each.number, offset, lag.high_watermark): None
            for each, lag in zip(reads, lags, strict=True)
            if isinstance(lag, Lag)
            for offset in {lag.first_offset, lag.next_offset}
            if offset < lag.high_watermark
        }
        counted = dict(zip(unread, await self._status.count(list(unread)), strict=True))
        now_ms = time.time() * 1000
        for each, lag in zip(reads, lags, strict=True):
            if isinstance(lag, Lag):
                first, new = (
                    counted.get((each.topic, each.number, offset, lag.high_watermark))
                    for offset in (lag.first_offset, lag.next_offset)
                )
                lag = lag.without_hidden(first, new, now_ms)
            each.group.partitions[TopicPartition(each.topic.name, each.number)] = lag
        return results

    async def _reads_of(self, name: str) -> tuple[GroupLag, list[Reading]]:
        """A group, and the partitions that it reads."""
        group = await self._groups.get(name)
        committed: dict[TopicPartition, Committed] = {}
        if isinstance(group, ShareGroup):
            names = set(group.read_topics)
            if not names <= self._topics.all().keys():
                await self._topics.reload()  # another process has just created one
        else:
            committed = await self._offsets.fetch(name)
            assigned = [partition_of(each.encode()) for each in (owners_of(group) if group else ())]
            names = {each.topic for each in (*committed, *assigned)}
        found = GroupLag(group, {})
        return found, [
            Reading(
                found,
                topic,
                number,
                committed.get(TopicPartition(topic.name, number), NO_COMMIT),
                self._shares.of(topic, number, name) if isinstance(group, ShareGroup) else None,
            )
            for topic in map(self._topics.get, sorted(names))
            if topic is not None
            for number in range(topic.partitions)
        ]

    def _lag(self, read: Reading, log: Bounds | KafkaError, share: ShareState | KafkaError | None) -> Lag | KafkaError:
        """The lag without its time."""
        if isinstance(log, KafkaError):
            return log
        if isinstance(share, KafkaError):
            return share
        end = log.high_watermark
        if read.share is None or share is None:
            behind = end - first_unread(read.committed, log)
            return Lag(read.committed, end, behind, behind)
        committed = Committed(share.first_offset, log.leader_epoch)
        if share.next_offset < 0:
            begin = self._groups.settings_of(read.share.group).group_share_auto_offset_reset
            first = end if begin == "latest" else log.log_start_offset
            committed = NO_COMMIT
            share = share._replace(first_offset=first, next_offset=first)
        backlog = Backlog.of(share, end)
        behind = backlog.waiting + backlog.running + backlog.retrying
        return Lag(committed, end, behind, behind, backlog=backlog)


def first_unread(committed: Committed, log: Bounds) -> int:
    """The offset where the lag begins."""
    return min(max(committed.offset, log.log_start_offset), log.high_watermark)


def age(counted: Counted | None, now_ms: float) -> float:
    """For how many seconds the first record has waited; 0 if there is none, or if it has no timestamp."""
    if counted is None or counted.first_ms is None or counted.first_ms < 0:
        return 0.0
    return max(0.0, now_ms - counted.first_ms) / 1000
