"""The lag of groups, for the command line, the SDK and the metrics.

The lag of a partition is the number of records from the committed offset to the high watermark. If there is no commit,
or the committed record is deleted, it counts from the log start offset. Kafka's tools also count transaction markers
and aborted records, which consumers never receive. So a group that has read everything can have a lag there, but not
here.

A group reads every partition of a topic if it has committed in the topic, if a member has a partition of it, or if it
owes the topic (`owed_topics.py`).
A group without members also reads its retry topics: records can be sent there while its service is stopped.
A renamed group has no lag in a topic that its new name reads, unless one of its own members has the partition again.

A share group has no committed offsets. Its lag is the number of records before the high watermark that it has not
finished, and of delayed records that are due. If it has not begun to read a partition, it will begin as
`share.auto.offset.reset` says.

Not all of a lag is work that waits: `due.py` decides which part is.
"""

import asyncio
import time
from collections.abc import Collection, Container, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import KafkaError
from redbroker.base.retry_topics import choose_retry_topic, format_group_retry_topic
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.base.units import AtMost
from redbroker.engine.groups.due import NO_EVIDENCE, decide_due
from redbroker.engine.groups.due_evidence import EvidenceLoader
from redbroker.engine.groups.group_types import find_partition_owners, get_owed_topics
from redbroker.engine.groups.lag_types import Backlog as Backlog
from redbroker.engine.groups.lag_types import GroupLag as GroupLag
from redbroker.engine.groups.lag_types import Lag as Lag
from redbroker.engine.groups.offsets import NO_COMMIT, Committed, parse_partition_field
from redbroker.engine.health.status import AT_ONCE
from redbroker.engine.log.log import Bounds, gather_results
from redbroker.engine.log.survey import Extent, LogSurvey, Reached
from redbroker.engine.rules.consumer_group import ConsumerGroup
from redbroker.engine.rules.share_group import ShareGroup

if TYPE_CHECKING:
    from redbroker.engine.groups.group_positions import GroupPositions
    from redbroker.engine.groups.groups import Groups
    from redbroker.engine.groups.offsets import Offsets
    from redbroker.engine.groups.renames import Renames
    from redbroker.engine.health.status import ClusterStatus, RecordCount
    from redbroker.engine.log.log import Log
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.metadata.topics import Topics
    from redbroker.engine.reports.activity import Activity
    from redbroker.engine.shares.shares import SharePartition, Shares, ShareState

RETRY_TOPICS_MAX = 20
"""A group has one for reruns, and one after each attempt but the last."""
LAGS_AT_ONCE = 5_000
"""Other tasks can run after so many lags are computed."""


class Reading(NamedTuple):
    """A partition that a group reads. Share groups have a `share`, and no committed offset."""

    group_lag: GroupLag  # it receives the lag of this partition
    topic: Topic
    partition: int
    committed: Committed
    share: SharePartition | None


OffsetRange = tuple["Topic", int, int, int]
"""A topic, a partition, the first offset, and the offset after the last one."""


class Lags:
    """Computes the lag of groups: `engine.lags`."""

    def __init__(
        self,
        groups: Groups,
        offsets: Offsets,
        positions: GroupPositions,
        shares: Shares,
        topics: Topics,
        logs: Log,
        status: ClusterStatus,
        renames: Renames,
        activity: Activity,
    ) -> None:
        self._groups = groups
        self._offsets = offsets
        self._positions = positions
        self._shares = shares
        self._topics = topics
        self._logs = logs
        self._status = status
        self._renames = renames
        self._activity = activity

    async def read(
        self, names: Sequence[str], *, partitions_max: int | None = None, survey: LogSurvey | None = None
    ) -> list[GroupLag | KafkaError]:
        """Return the lag of each group, in the order of `names`.

        With `partitions_max`, only the first so many partitions of all groups together get a lag. Pass a `survey` if
        other parts of your report need the same logs later. It must not have read them yet: a lag is too low if its
        log is read before its commit.
        """
        results: list[GroupLag | KafkaError] = []
        readings: list[Reading] = []
        for chunk in split_into_chunks(names, AT_ONCE):
            for loaded in await gather_results(self._load_readings(name) for name in chunk):
                if isinstance(loaded, KafkaError):
                    results.append(loaded)
                else:
                    group_lag, group_readings = loaded
                    results.append(group_lag)
                    readings += group_readings
        if partitions_max is not None:
            del readings[partitions_max:]

        lags = await self._load_offset_lags(readings, survey or LogSurvey(self._logs, self._status))
        counts = await self._count_visible_records(readings, lags)
        now_ms = time.time() * 1000
        for count, (reading, lag) in enumerate(zip(readings, lags, strict=True), start=1):
            if count % LAGS_AT_ONCE == 0:
                await asyncio.sleep(0)
            if isinstance(lag, Lag):
                from_first = counts.get((reading.topic, reading.partition, lag.first_offset, lag.high_watermark))
                from_next = counts.get((reading.topic, reading.partition, lag.next_offset, lag.high_watermark))
                # Subtract transaction markers and aborted records, and add the age.
                lag = lag.without_hidden(from_first, from_next, now_ms)
            reading.group_lag.partitions[TopicPartition(reading.topic.name, reading.partition)] = lag
        await self._decide_due(
            {name: lag for name, lag in zip(names, results, strict=True) if isinstance(lag, GroupLag)}
        )
        return results

    async def _decide_due(self, group_lags: Mapping[str, GroupLag]) -> None:
        """Replace each lag by one that says which part of it is due."""
        loader = EvidenceLoader(
            group_lags,
            positions=self._positions,
            topics=self._topics,
            logs=self._logs,
            status=self._status,
            renames=self._renames,
            activity=self._activity,
        )
        evidence = await loader.load()
        for name, group_lag in group_lags.items():
            for partition, lag in group_lag.partitions.items():
                if isinstance(lag, Lag):
                    group_lag.partitions[partition] = decide_due(lag, evidence.get((name, partition), NO_EVIDENCE))
            await asyncio.sleep(0)

    async def _load_offset_lags(self, readings: Sequence[Reading], survey: LogSurvey) -> list[Lag | KafkaError]:
        """Return the lag in offsets for each of the `readings`, which are pairs of a group and a partition.

        This loads the log bounds of each partition once, and the progress of the share groups.
        """
        # The highest commit of each partition. The survey checks a log again if it seems to end before that.
        reached: dict[tuple[Topic, int], Reached] = {}
        for reading in readings:
            partition = (reading.topic, reading.partition)
            offset, epoch = reached.get(partition, Reached())
            commit = reading.committed
            reached[partition] = Reached(max(offset, commit.offset), max(epoch, commit.leader_epoch))
        bounds = await survey.load_extents(reached)

        shares = [reading.share for reading in readings if reading.share]
        states: dict[SharePartition, ShareState | KafkaError] = {}
        for share_chunk in split_into_chunks(shares, AT_ONCE):
            chunk_states = await gather_results(share.describe() for share in share_chunk)
            states.update(zip(share_chunk, chunk_states, strict=True))

        lags = []
        for reading in readings:
            state = states[reading.share] if reading.share else None
            lags.append(self._compute_lag(reading, bounds[reading.topic, reading.partition], state))
            if len(lags) % LAGS_AT_ONCE == 0:
                await asyncio.sleep(0)
        return lags

    async def _count_visible_records(
        self, readings: Sequence[Reading], lags: Sequence[Lag | KafkaError]
    ) -> dict[OffsetRange, RecordCount | None]:
        """Count the records that consumers receive, from the first and the next offset of each lag to its end.

        The counts are keyed by topic, partition, first offset and high watermark.
        """
        unread_ranges: dict[OffsetRange, None] = {}  # an ordered set: groups at the same offset share one count
        for reading, lag in zip(readings, lags, strict=True):
            if not isinstance(lag, Lag):
                continue
            for offset in {lag.first_offset, lag.next_offset}:
                if offset < lag.high_watermark:
                    unread_ranges[reading.topic, reading.partition, offset, lag.high_watermark] = None
        counts = await self._status.count_records(list(unread_ranges))
        return dict(zip(unread_ranges, counts, strict=True))

    async def _load_readings(self, name: str) -> tuple[GroupLag, list[Reading]]:
        """Load a group. Return its `GroupLag`, still without partitions, and the partitions that it reads."""
        group = await self._groups.get(name)
        committed: dict[TopicPartition, Committed] = {}
        if isinstance(group, ShareGroup):
            topic_names = set(group.read_topics)
            if not topic_names <= self._topics.all().keys():
                await self._topics.reload()  # another process has just created one
        else:
            committed = await self._offsets.fetch(name)
            owners = find_partition_owners(group) if group else {}
            assigned = [parse_partition_field(field.encode()) for field in owners]
            topic_names = {partition.topic for partition in (*committed, *assigned)} | get_owed_topics(group)
            # Records can be sent to the retry topics of a stopped group, although it has never committed there.
            if group and not group.members:
                topic_names.update(_list_retry_topics(topic_names, name, self._topics.all()))

        group_lag = GroupLag(group, partitions={})
        readings = []
        for topic_name in sorted(topic_names):
            topic = self._topics.get(topic_name)
            if topic is None:
                continue
            for partition in range(topic.partitions):
                commit = committed.get(TopicPartition(topic.name, partition), NO_COMMIT)
                share = self._shares.of(topic, partition, name) if isinstance(group, ShareGroup) else None
                readings.append(Reading(group_lag, topic, partition, commit, share))
        return group_lag, readings

    def _compute_lag(
        self, reading: Reading, bounds: Extent | KafkaError, state: ShareState | KafkaError | None
    ) -> Lag | KafkaError:
        """Return the lag of a partition in offsets, without its age. Pass on an error in `bounds` or `state`.

        `state` is the progress of a share group, and None for other groups, whose lag begins at their commit.
        """
        if isinstance(bounds, KafkaError):
            return bounds
        if isinstance(state, KafkaError):
            return state
        end = bounds.high_watermark
        if reading.share is None or state is None:
            lag = end - find_first_unread_offset(reading.committed, bounds)
            return Lag(reading.committed, end, records=AtMost(lag) if lag else 0, offsets=lag)
        committed = Committed(state.first_offset, bounds.leader_epoch)
        if state.next_offset < 0:  # the group has not begun to read the partition
            offset_reset = self._groups.settings_of(reading.share.group).group_share_auto_offset_reset
            first_offset = end if offset_reset == "latest" else bounds.log_start_offset
            committed = NO_COMMIT
            state = state._replace(first_offset=first_offset, next_offset=first_offset)
        backlog = Backlog.from_share_state(state, end)
        lag = backlog.waiting + backlog.running + backlog.retrying
        return Lag(committed, end, records=lag, offsets=lag, backlog=backlog)


def _list_retry_topics(topics: Collection[str], group: str, existing: Container[str]) -> list[str]:
    """Return the existing retry topics of a group for these topics, in both forms of their names.

    Only names that are unique to the topic and the group are tried. They differ in the attempt number at their end.
    """
    names = []
    for topic in topics:
        for first_name in (choose_retry_topic(topic, group, 0), format_group_retry_topic(topic, group, 0)):
            names += [first_name.removesuffix("0") + str(attempt) for attempt in range(RETRY_TOPICS_MAX)]
    return [name for name in names if name in existing]


def find_first_unread_offset(committed: Committed, log: Bounds | Extent) -> int:
    """Return the offset where the lag begins: the committed one, limited to the offsets that the log has."""
    return min(max(committed.offset, log.log_start_offset), log.high_watermark)


def find_owed_topics(group_lag: GroupLag) -> set[str]:
    """Return the existing topics that a group still has to handle. One whose lag is unknown is among them."""
    group = group_lag.group
    if not isinstance(group, ConsumerGroup):
        return set()
    due_topics = set()
    for partition, lag in group_lag.partitions.items():
        if isinstance(lag, KafkaError) or lag.not_due not in ("left", "renamed"):
            due_topics.add(partition.topic)
    return (due_topics & group.owed_topics) - _find_former_sources(group)


def _find_former_sources(group: ConsumerGroup) -> set[str]:
    """Return the topics that a running stream application no longer reads. Each member subscribes to all sources."""
    has_stream_member = any(member.label and not member.pattern for member in group.members.values())
    if not has_stream_member:  # a handler has a pattern, for its retry topics
        return set()
    return {topic for topic in group.owed_topics if topic not in group.handlers and not group.is_subscribed(topic)}
