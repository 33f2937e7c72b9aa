"""Reduces the series of a group, so that each group can have its lag in the metrics."""

from collections import Counter, defaultdict
from collections.abc import Container, Sequence

from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine.groups.lag import Backlog, GroupLag, Lag
from redbroker.engine.groups.offsets import NO_COMMIT

ALL_PARTITIONS = -1
"""The label `partition` of a series that stands for all partitions of a topic."""
UNKNOWN = -1
"""`Backlog.finished` of a sum that lacks a partition."""


class GroupTurns:
    """Lets the groups beyond `metrics_groups_max` take turns to be read, and keeps their last sums."""

    def __init__(self) -> None:
        self.sums: dict[str, GroupLag] = {}
        """By group, the oldest first. They have no state and no members."""
        self._offset_counts: dict[str, int] = {}

    def begin_turn(self, names: Sequence[str], count_max: int) -> list[str]:
        """Forget all groups but `names`. Return those to read now: first new ones, then those with the oldest sums."""
        for name in self.sums.keys() - set(names):
            del self.sums[name]
            del self._offset_counts[name]
        new_names = [name for name in names if name not in self.sums]
        return [*new_names, *self.sums][:count_max]

    def store(self, name: str, group_lag: GroupLag) -> None:
        """Replace the sums of a group, and make it the last to be read again."""
        self.sums.pop(name, None)
        self.sums[name] = sum_up_topics(group_lag)._replace(group=None)
        self._offset_counts[name] = len(group_lag.partitions)

    def count_offsets(self) -> int:
        """Return how many offsets the sums stand for."""
        return sum(self._offset_counts.values())


def drop_unused_retries(group_lag: GroupLag, retry_topics: Container[str]) -> GroupLag:
    """Return the lag without the unused partitions of `partition_series.py`, unless the group has no others."""
    partitions = {}
    for partition, lag in group_lag.partitions.items():
        is_unused = isinstance(lag, Lag) and lag.high_watermark == 0 and lag.backlog is None
        if not (is_unused and partition.topic in retry_topics and partition.partition > 0):
            partitions[partition] = lag
    return group_lag._replace(partitions=partitions) if partitions else group_lag


def sum_up_topics(group_lag: GroupLag) -> GroupLag:
    """Return the lag with one entry for each topic. `sum()` of its counts and `max()` of its ages stay the same."""
    lags_by_topic = defaultdict[str, list[Lag]](list)
    incomplete_topics = set()
    for partition, lag in group_lag.partitions.items():
        if isinstance(lag, KafkaError):
            incomplete_topics.add(partition.topic)
        else:
            lags_by_topic[partition.topic].append(lag)
    sums: dict[TopicPartition, Lag | KafkaError] = {}
    for topic, lags in lags_by_topic.items():
        total = _sum_up_lags(lags)
        if topic in incomplete_topics:  # the return of the missing partitions would look like progress
            backlog = total.backlog._replace(finished=UNKNOWN) if total.backlog else None
            total = total._replace(committed=NO_COMMIT, backlog=backlog)
        sums[TopicPartition(topic, ALL_PARTITIONS)] = total
    return group_lag._replace(partitions=sums)


def _sum_up_lags(lags: Sequence[Lag]) -> Lag:
    """Return one lag for several partitions: the sums of their offsets and counts, and the largest of their ages."""
    offsets = [lag.committed.offset for lag in lags if lag.committed is not NO_COMMIT]
    backlogs = [lag.backlog for lag in lags if lag.backlog]
    return Lag(
        committed=NO_COMMIT._replace(offset=sum(offsets)) if offsets else NO_COMMIT,
        high_watermark=sum(lag.high_watermark for lag in lags),
        records=sum(lag.records for lag in lags),
        offsets=sum(lag.offsets for lag in lags),
        seconds=max(lag.seconds for lag in lags),
        due=sum(lag.due for lag in lags),
        due_s=max(lag.due_s for lag in lags),
        backlog=_sum_up_backlogs(backlogs) if backlogs else None,
    )


def _sum_up_backlogs(backlogs: Sequence[Backlog]) -> Backlog:
    """Return one backlog of a share group for several partitions: the sums of their counts, and the longest wait."""
    members = Counter[str]()
    for backlog in backlogs:
        members.update(backlog.members)
    return Backlog(
        next_offset=sum(backlog.next_offset for backlog in backlogs),
        waiting=sum(backlog.waiting for backlog in backlogs),
        running=sum(backlog.running for backlog in backlogs),
        retrying=sum(backlog.retrying for backlog in backlogs),
        delayed=sum(backlog.delayed for backlog in backlogs),
        waiting_s=max(backlog.waiting_s for backlog in backlogs),
        members=members,
        finished=sum(backlog.finished for backlog in backlogs),
    )
