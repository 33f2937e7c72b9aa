"""Counts the records that retention is about to delete, and that a group has not committed or finished.

That is possible only before the deletion. Afterwards, nothing shows which offsets were transaction markers, and a
reader that has jumped to the log start looks like one that has read everything.

It also counts the open dead letters among them, and the records that are due for a group whose offsets expire.

No failure here holds up a deletion, because Redis must not fill up.
"""

import asyncio
import logging
import random
from functools import partial
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError, value_or_raise
from redbroker.base.retry_topics import RETRY_TOPIC
from redbroker.engine.groups.dead_letter_topics import has_dead_jobs, has_jobs, load_newest_record, parse_failure
from redbroker.engine.groups.deleted_unread import DEAD_LETTERS, EXPIRED, LEFT, UNCOMMITTED, UNREAD, UnreadRange
from redbroker.engine.groups.group_types import is_subscribed
from redbroker.engine.groups.offsets import MIRRORED, encode_partition_field
from redbroker.engine.keys import GroupKeys, MetaKeys
from redbroker.engine.log.dead_letter_states import load_partition_letter_states
from redbroker.engine.rules.ranges import clip_ranges, count_offsets, subtract_ranges

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from redbroker.base.types import TopicPartition
    from redbroker.engine.groups.deleted_unread import DeletedUnread
    from redbroker.engine.groups.group_positions import GroupPositions
    from redbroker.engine.groups.groups import Groups
    from redbroker.engine.groups.lag import GroupLag, Lags
    from redbroker.engine.groups.lag_types import Lag
    from redbroker.engine.groups.offsets import Offsets
    from redbroker.engine.health.status import ClusterStatus
    from redbroker.engine.janitor.other_groups import ConsumerGroups, OtherGroups
    from redbroker.engine.log.log import Log
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.metadata.topics import Topics
    from redbroker.engine.rules.group_position import GroupPosition
    from redbroker.engine.shares.shares import Shares
    from redbroker.engine.storage import Storage

log = logging.getLogger(__name__)

TIMEOUT_S = 10.0
COUNT_CALLS_MAX = 200
"""In a partition with transactions, each call reads up to 500 batches. The count of more is an `AtMost`."""
ABSENT_GROUPS_MAX = 20
"""Of the groups without a member in a topic, one step counts only so many. Each costs a few round trips."""


class UnreadCounter:
    """Counts for one round of retention, in which it loads the list of groups once. After a timeout, it gives up."""

    def __init__(
        self,
        *,
        storage: Storage,
        logs: Log,
        topics: Topics,
        status: ClusterStatus,
        shares: Shares,
        groups: Groups,
        offsets: Offsets,
        positions: GroupPositions,
        other_groups: OtherGroups,
        lags: Lags,
        deleted_unread: DeletedUnread,
        key_prefix: str,
    ) -> None:
        self._storage = storage
        self._logs = logs
        self._topics = topics
        self._status = status
        self._shares = shares
        self._groups = groups
        self._offsets = offsets
        self._positions = positions
        self._other_groups = other_groups
        self._lags = lags
        self._deleted_unread = deleted_unread
        self._key_prefix = key_prefix
        self._consumer_groups: ConsumerGroups | None = None
        self._group_lags: dict[str, GroupLag] = {}
        self._has_dead_letters: dict[str, bool] = {}
        self._has_given_up = False

    async def count(self, partition: Partition, start: int, end: int) -> list[UnreadRange]:
        """Return what each group would miss if the offsets from `start` to before `end` were deleted now.

        After a failure, the result is empty, so that the deletion goes on. After a timeout, or if the groups could not
        be loaded, all later calls of this round return that at once.
        """
        if self._has_given_up:
            return []
        try:
            async with asyncio.timeout(TIMEOUT_S):
                return await self._count_all(partition, start, end)
        except (KafkaError, TimeoutError) as error:
            self._has_given_up = isinstance(error, TimeoutError) or self._consumer_groups is None
            _log_failure(error)
            return []

    async def count_due(self, group: str, names: Collection[TopicPartition]) -> dict[Partition, UnreadRange]:
        """Return the records that are due for a group in these partitions, whose offsets are about to expire.

        They are reported as lost to the group. Left out are stream applications, and partitions whose commit a mirror
        has copied from Kafka. After a failure, the result has what was counted until then.
        """
        ranges = {}
        try:
            async with asyncio.timeout(TIMEOUT_S):
                if await self._is_application(group):  # its tasks continue from offsets of their own
                    return {}
                [group_lag] = await self._lags.read([group])
                for name, lag in _select_ending_lags(value_or_raise(group_lag), names).items():
                    topic = self._topics.get(name.topic)
                    if topic is None or not lag.due:
                        continue
                    partition = self._logs.partitions.get(topic, name.partition)
                    if not await self._is_mirrored(group, partition):
                        ranges[partition] = UnreadRange(
                            group=group,
                            start=lag.first_offset,
                            end=lag.high_watermark,
                            records=lag.due,
                            is_exact=True,
                            has_members=False,
                            loss=EXPIRED,
                        )
        except (KafkaError, TimeoutError) as error:
            log.warning("Offsets of group %r expire, and its lag cannot be read: %r", group, error)
        return ranges

    async def store(self, partition: Partition, ranges: Sequence[UnreadRange], deleted_end: int) -> None:
        """Store the results of `count`, after the offsets before `deleted_end` were deleted.

        A step may delete less than was counted. Then only the deleted part is stored, with an upper bound of its
        records.
        """
        for unread in ranges:
            if deleted_end <= unread.start:
                continue
            if deleted_end < unread.end:
                records = min(unread.records, deleted_end - unread.start)
                unread = unread._replace(end=deleted_end, records=records, is_exact=False)
            try:
                await self._deleted_unread.add(partition, unread)
            except KafkaError as error:
                log.warning(
                    "%s: a loss cannot be stored for the list of problems: %s. %s", partition.name, unread, error
                )

    async def _count_all(self, partition: Partition, start: int, end: int) -> list[UnreadRange]:
        """Count the unread records from `start` to before `end`, for each consumer group and each share group.

        A group with retries in this topic counts as at offset 0 if it has no commit there. Of many groups without a
        subscribed member, each step draws some, and counts for them what earlier steps have deleted, too. Open dead
        letters are counted only if no consumer group has read to `end`. A count that fails is left out.
        """
        if self._consumer_groups is None:
            with self._groups.only_looking():
                self._consumer_groups = await self._other_groups.load_consumer_groups(on_error=_log_failure)
        offsets = dict.fromkeys(self._consumer_groups.find_retrying_groups(partition.topic.name), 0)
        offsets |= self._consumer_groups.find_offsets(*partition.name)
        shares_key = partition.keys.shares
        share_groups = [name.decode() for name in await self._storage.call(shares_key, "HKEYS", shares_key)]
        groups_behind = [group for group, offset in offsets.items() if offset < end]
        subscribers = self._consumer_groups.find_subscribers(partition.topic.name)
        absent_groups = [group for group in groups_behind if group not in subscribers]
        counters = [partial(self._count_uncommitted, group) for group in groups_behind if group in subscribers]
        if len(absent_groups) <= ABSENT_GROUPS_MAX:
            counters += [partial(self._count_uncommitted, group) for group in absent_groups]
        else:
            drawn_groups = random.sample(absent_groups, ABSENT_GROUPS_MAX)
            counters += [partial(self._count_since_commit, group) for group in drawn_groups]
        counters += [partial(self._count_unfinished, group) for group in share_groups]
        if len(groups_behind) == len(offsets):
            counters.append(partial(self._count_dead_letters, groups_behind, share_groups))
        ranges = []
        for count in counters:
            try:
                ranges.append(await count(partition, start, end))
            except KafkaError as error:
                _log_failure(error)
        return [unread for unread in ranges if unread and unread.records > 0]

    async def _count_dead_letters(
        self, groups: Sequence[str], share_groups: Sequence[str], partition: Partition, start: int, end: int
    ) -> UnreadRange | None:
        """Count the open dead letters that none of these groups has read. Return None for an ordinary topic.

        A dead letter is open unless it was resent or dismissed. A commit can also list done records after its offset.
        Up to `rest_start`, those lists show what is left; from there on, the records are counted in the log.
        """
        topic = partition.topic
        if topic.name not in self._has_dead_letters:
            self._has_dead_letters[topic.name] = await self._is_dead_letter_topic(partition, range(start, end))
        if not self._has_dead_letters[topic.name]:
            return None
        positions = [await self._load_position(group, partition) for group in groups]
        start = max([start, *(position.offset for position in positions)])
        for group in share_groups:
            state = await self._shares.of(topic, partition.name.partition, group).describe()
            start = max(start, state.first_offset)
        letter_states = await load_partition_letter_states(self._storage, partition)
        open_ranges = subtract_ranges([(start, end)], letter_states.closed.list_ranges())  # closed ones may be erased
        for position in positions:
            open_ranges = subtract_ranges(open_ranges, position.list_done(start, end))
        rest_start = max([start, *(position.known_end for position in positions)])
        records = count_offsets(clip_ranges(open_ranges, start, rest_start))
        records += await self._count_records(partition, clip_ranges(open_ranges, rest_start, end))
        return UnreadRange("", start, end, records, is_exact=not topic.compacted, has_members=False, loss=DEAD_LETTERS)

    async def _is_dead_letter_topic(self, partition: Partition, offsets: range) -> bool:
        """Return whether a topic has a queue's dead jobs, or its newest record in `offsets` has a failure's headers.

        Queues and retry topics never count, although their records can have such headers.
        """
        topic = partition.topic
        if has_jobs(self._topics, topic.name) or RETRY_TOPIC.fullmatch(topic.name):
            return False
        if has_dead_jobs(self._topics, topic.name):
            return True
        record = await load_newest_record(self._storage, self._logs, partition, offsets)
        return record is not None and parse_failure(topic, record) is not None

    async def _count_uncommitted(self, group: str, partition: Partition, start: int, end: int) -> UnreadRange | None:
        """Count the records from `start` to before `end` that a consumer group is not done with.

        Return None if it does not need them: it has read them, reads in Kafka through a mirror, was deleted or renamed,
        or does not read this partition. The `loss` is LEFT if it has left the topic, UNCOMMITTED if it has no position
        and may not want the records, and else UNREAD.

        `position.done` has the records that a handler has finished after the committed offset. From `known_end` on,
        only their keys would show which these are, so the count is not exact.
        """
        position = await self._load_position(group, partition)  # it may have read on during the round
        start = max(start, position.offset)
        records = await self._count_open(partition, position, start, end)
        if (not records and position.done is None) or await self._is_mirrored(group, partition):
            return None
        group_lag = await self._load_group_lag(group)
        if group_lag.group is None or partition.name not in group_lag.partitions:
            return None
        lag = value_or_raise(group_lag.partitions[partition.name])
        if lag.not_due == "renamed":
            return None
        depends_on_keys = position.done is not None and position.known_end < min(end, position.done.end)
        is_exact = not (depends_on_keys or partition.topic.compacted)
        if lag.not_due == "left":
            return UnreadRange(group, start, end, records, is_exact=is_exact, has_members=False, loss=LEFT)
        if lag.wanted_from > start:  # as for a consumer without a commit that has begun at the end
            start = lag.wanted_from
            records = await self._count_open(partition, position, start, end)
        has_members = is_subscribed(group_lag.group, partition.topic.name)
        # A member can still handle what it has fetched, such as the records behind a waiting key.
        is_exact = is_exact and not has_members and position.offset >= 0
        has_position = position.offset >= 0 or RETRY_TOPIC.fullmatch(partition.topic.name)
        # A member may read without commits, and a consumer that never joins may have assigned itself other partitions.
        may_not_need = has_members or group_lag.group.epoch == 0
        loss = UNCOMMITTED if may_not_need and not has_position else UNREAD
        return UnreadRange(group, start, end, records, is_exact=is_exact, has_members=has_members, loss=loss)

    async def _count_since_commit(self, group: str, partition: Partition, start: int, end: int) -> UnreadRange | None:
        """Count for a consumer group that earlier steps may have left out, with all offsets that these have deleted.

        Those offsets are gone, so all that the commit does not list as done count as records, and the sum is not exact.
        """
        unread = await self._count_uncommitted(group, partition, start, end)
        if unread is None:
            return None
        lag = value_or_raise((await self._load_group_lag(group)).partitions[partition.name])
        first_offset = lag.wanted_from if lag.committed.offset < 0 else lag.committed.offset
        if first_offset >= unread.start:
            return unread
        deleted = await self._positions.load_open(group, partition.name, lag.committed, first_offset, unread.start)
        deleted_count = deleted.listed_count + unread.start - deleted.rest_start
        if not deleted_count:
            return unread
        return unread._replace(start=first_offset, records=unread.records + deleted_count, is_exact=False)

    async def _count_unfinished(self, group: str, partition: Partition, start: int, end: int) -> UnreadRange | None:
        """Count the records from `start` to before `end` that a share group has not finished.

        These are the acquired ones that are still in flight, and the later ones that are not cancelled. Return None if
        the group has no position here, is past `end`, or was deleted. A member may still finish those that it has
        locked, so then the count is not exact.
        """
        share = self._shares.of(partition.topic, partition.name.partition, group)
        state = await share.describe()
        if not 0 <= state.first_offset < end:
            return None
        start = max(start, state.first_offset)
        acquired_end, in_flight = await share.load_unfinished(end, alone=True)
        ranges = [(max(start, first), min(end, last + 1)) for first, last in in_flight]
        first_unacquired = max(start, acquired_end)
        records = await self._count_records(partition, [*ranges, (first_unacquired, end)])
        if state.cancelled:
            key = share.keys.cancelled
            records -= await self._storage.call(key, "ZCOUNT", key, first_unacquired, end - 1)
        group_lag = await self._load_group_lag(group)
        if group_lag.group is None:
            return None
        is_exact = not (state.locked or partition.topic.compacted)
        return UnreadRange(group, start, end, records, is_exact=is_exact, has_members=bool(group_lag.group.members))

    async def _load_position(self, group: str, partition: Partition) -> GroupPosition:
        commits = await self._offsets.fetch(group, [partition.name])
        return await self._positions.load(group, partition.name, commits[partition.name])

    async def _count_open(self, partition: Partition, position: GroupPosition, start: int, end: int) -> int:
        """Count the records from `start` to before `end` that are not done."""
        open_records = position.find_open(start, end)
        return open_records.listed_count + await self._count_records(partition, [(open_records.rest_start, end)])

    async def _count_records(self, partition: Partition, ranges: Sequence[tuple[int, int]]) -> int:
        """Count the records that consumers would receive from each start to before its end."""
        requests = [(partition.topic, partition.name.partition, start, end) for start, end in ranges]
        counts = await self._status.count_records(requests, COUNT_CALLS_MAX)
        return sum(count.records for count in counts if count)

    async def _is_application(self, group: str) -> bool:
        key = MetaKeys(self._key_prefix).streams
        return await self._storage.call(key, "HGET", key, group) is not None

    async def _is_mirrored(self, group: str, partition: Partition) -> bool:
        """Return whether a mirror has copied the commit. Then the group reads in Kafka, and not here."""
        key = GroupKeys(self._key_prefix, group).offsets
        entry = await self._storage.call(key, "HGET", key, encode_partition_field(partition.name))
        return entry is not None and bytes(entry).endswith(MIRRORED)

    async def _load_group_lag(self, group: str) -> GroupLag:
        """Return the lag of a group, which says in which partitions it wants records. It is loaded once."""
        if group not in self._group_lags:
            with self._groups.only_looking():
                [group_lag] = await self._lags.read([group])
            self._group_lags[group] = value_or_raise(group_lag)
        return self._group_lags[group]


def _select_ending_lags(group_lag: GroupLag, expired: Collection[TopicPartition]) -> dict[TopicPartition, Lag]:
    """Return the lags of the expired partitions. If a group that had members ends, add those without a commit.

    Other offsets expire one by one. There, a partition without a commit may have been read to its end.
    """
    group = group_lag.group
    lags = {name: lag for name, lag in group_lag.partitions.items() if not isinstance(lag, KafkaError)}
    keeps_offsets = any(lag.committed.offset >= 0 for name, lag in lags.items() if name not in expired)
    if group and group.protocol_type and not group.members and not keeps_offsets:
        return lags
    return {name: lag for name, lag in lags.items() if name in expired}


def _log_failure(error: Exception) -> None:
    log.warning("Retention cannot check whether groups have read what it deletes now: %r", error)
