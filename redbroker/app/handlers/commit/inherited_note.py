"""Follows the note of done records that the previous owner of a partition has committed."""

import itertools
import logging
import math
from bisect import bisect_right
from functools import partial
from typing import TYPE_CHECKING

from redbroker.base.backoff import Backoff
from redbroker.base.errors import KafkaError
from redbroker.engine.rules.done_journal import parse_pointer
from redbroker.engine.rules.done_records import DoneRecords, name_type
from redbroker.engine.rules.group_position import GroupPosition
from redbroker.engine.rules.ranges import clip_ranges

if TYPE_CHECKING:
    from redbroker.app.handlers.commit.skipped_events import SkippedEvents
    from redbroker.base.types import TopicPartition
    from redbroker.client.consumer.commits import Commits
    from redbroker.client.types import ConsumerRecord
    from redbroker.engine.groups.offsets import Committed
    from redbroker.engine.interface import ClientDoneJournals

log = logging.getLogger(__name__)


RETRY_S = 0.2
NOTHING_DONE = DoneRecords(end=0, leader_epoch=-1, open_ranges=(), open_names={}, open_types={})
NOT_LOADED = "%s: group %r cannot load all that it has done after offset %d, so it may handle records again: %s"


class InheritedNote:
    """The note of the `commit` at which this member began. `done` says nothing until `contains` has loaded it."""

    def __init__(
        self,
        group: str,
        partition: TopicPartition,
        commit: Committed,
        *,
        commits: Commits,
        journals: ClientDoneJournals,
        skipped_events: SkippedEvents,
    ) -> None:
        self._group = group
        self._partition = partition
        self._commit = commit
        self._commits = commits
        self._journals = journals
        self._skipped_events = skipped_events
        self.done = NOTHING_DONE
        self._is_loaded = False
        self._checked_epoch = -1
        self._counts_before = [0]  # for each open range, the number of offsets in the earlier ones

    async def contains(self, record: ConsumerRecord) -> bool:
        """Return whether an earlier owner has done a record. Waits while Redis is away."""
        if not self._is_loaded:
            self._replace(await self._load() or NOTHING_DONE)
            self._checked_epoch = self.done.leader_epoch
            self._is_loaded = True
        if self._commits.get_leader_epoch(self._partition) > self._checked_epoch:
            await self._limit_to_truncation()
        done = self.done
        if not done.contains(record.offset, record.key):
            return False
        if not done.open_types:
            return True
        type_name = await self._skipped_events.read_type_name(record)
        return type_name is not None and record.offset < done.open_types.get(name_type(type_name), done.end)

    def measure_open(self, position: int) -> tuple[int, int]:
        """Return the first offset from `position` on that is in an open range, or else the end, and their number."""
        ranges = self.done.open_ranges
        index = bisect_right(ranges, (position, math.inf))
        later_count = self._counts_before[-1] - self._counts_before[index]
        if index and position < ranges[index - 1][1]:
            return position, ranges[index - 1][1] - position + later_count
        return ranges[index][0] if later_count else self.done.end, later_count

    def _replace(self, done: DoneRecords) -> None:
        open_ranges = clip_ranges(done.open_ranges, 0, done.end)
        self.done = done._replace(open_ranges=open_ranges)
        self._counts_before = [0, *itertools.accumulate(end - start for start, end in open_ranges)]

    async def _load(self) -> DoneRecords | None:
        offset = self._commit.offset
        entries: list[bytes] = []
        if pointer := parse_pointer(offset, self._commit.metadata):
            reason: object = "Redis has lost a part of it"
            try:
                entries = await Backoff(RETRY_S).retry(
                    partial(self._journals.load, self._group, self._partition, pointer.name, pointer.entry_count)
                )
            except KafkaError as error:
                reason = error
            if len(entries) < pointer.entry_count:
                log.warning(NOT_LOADED, self._partition, self._group, offset, reason)
        return GroupPosition.parse(offset, self._commit.metadata, entries).done

    async def _limit_to_truncation(self) -> None:
        """End the note where a failover has replaced its records by others."""
        noted_epoch = self.done.leader_epoch
        while (epoch := self._commits.get_leader_epoch(self._partition)) > self._checked_epoch:
            end_offset = await Backoff(RETRY_S).retry(
                partial(self._commits.find_truncation_offset, self._partition, noted_epoch)
            )
            if end_offset is None and noted_epoch >= 0:  # the log has nothing of that epoch
                end_offset = 0
            if end_offset is not None and end_offset < self.done.end:
                self._replace(self.done._replace(end=end_offset))
            self._checked_epoch = epoch
