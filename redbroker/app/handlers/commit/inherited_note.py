"""Follows the note of done records that the previous owner of a partition has committed."""

import itertools
import logging
import math
from bisect import bisect_right
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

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


class _CountedNote(NamedTuple):
    """A note, with an index that counts its unfinished records quickly."""

    done: DoneRecords
    counts_before: list[int]
    """For each open range, the number of offsets in the earlier ones. Then the number in all."""
    described_end: int

    @classmethod
    def build(cls, done: DoneRecords) -> _CountedNote:
        """Return a note with its index, and without the open ranges after its end."""
        open_ranges = clip_ranges(done.open_ranges, 0, done.end)
        counts_before = [0, *itertools.accumulate(end - start for start, end in open_ranges)]
        return cls(done._replace(open_ranges=open_ranges), counts_before, done.find_described_end())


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
        self.commit = commit
        self._commits = commits
        self._journals = journals
        self._skipped_events = skipped_events
        self._note = _CountedNote.build(NOTHING_DONE)
        self._checked_epoch: int | None = None  # the leader epoch in which it is known to be true. None until loaded

    @property
    def done(self) -> DoneRecords:
        """What the earlier owners have done."""
        return self._note.done

    @property
    def described_end(self) -> int:
        """No record from this offset on is done, or has used an attempt."""
        return self._note.described_end

    async def contains(self, record: ConsumerRecord) -> bool:
        """Return whether an earlier owner has done a record, by the list in its last commit (its "note").

        The first call loads the note. After each failover, which raises the leader epoch, the note is cut off where the
        log was truncated. Both wait while Redis is away.
        """
        if self._checked_epoch is None:
            self._note = _CountedNote.build(await self._load() or NOTHING_DONE)
            self._checked_epoch = self.done.leader_epoch
        while (epoch := self._commits.get_leader_epoch(self._partition)) > self._checked_epoch:
            await self._limit_to_truncation()
            self._checked_epoch = epoch
        done = self._note.done
        if not done.contains(record.offset, record.key):
            return False
        if not done.open_types:
            return True
        # That owner has skipped types of events without a handler, and has not counted those from the offsets in
        # `open_types` on. They are not done: they must be read again to be counted. So must any of an unknown type.
        type_name = await self._skipped_events.read_type_name(record)
        return type_name is not None and record.offset < done.open_types.get(name_type(type_name), done.end)

    def measure_open(self, start_offset: int) -> tuple[int, int]:
        """Return the first unfinished ("open") offset from `start_offset` on, and how many such offsets there are.

        The previous owner's note lists them as sorted ranges. If there is none, the offset is the end of the note.
        """
        done, counts_before, _ = self._note
        ranges = done.open_ranges
        next_index = bisect_right(ranges, (start_offset, math.inf))  # of the first range that begins after it
        later_count = counts_before[-1] - counts_before[next_index]
        if next_index > 0:
            _, previous_end = ranges[next_index - 1]
            if start_offset < previous_end:  # it lies within that range
                return start_offset, previous_end - start_offset + later_count
        if not later_count:
            return done.end, 0
        next_start, _ = ranges[next_index]
        return next_start, later_count

    async def _load(self) -> DoneRecords | None:
        """Return which records after the previous owner's committed offset are done. None if its commit does not say.

        The metadata has that list itself, or a pointer to a journal: entries that are stored apart. If some of these
        cannot be read, warn, and use the rest: that only repeats records.
        """
        offset = self.commit.offset
        entries: list[bytes] = []
        if pointer := parse_pointer(offset, self.commit.metadata):
            reason: object = "Redis has lost a part of it"
            try:
                entries = await Backoff(RETRY_S).retry(
                    partial(self._journals.load, self._group, self._partition, pointer.name, pointer.entry_count)
                )
            except KafkaError as error:
                reason = error
            if len(entries) < pointer.entry_count:
                log.warning(NOT_LOADED, self._partition, self._group, offset, reason)
        return GroupPosition.parse(offset, self.commit.metadata, entries).done

    async def _limit_to_truncation(self) -> None:
        """Cut off the list of done records where a failover has truncated the log: later offsets have other records.

        If the list has no leader epoch (-1), that cannot be checked, and it stays whole.
        """
        done = self.done
        end_offset = await Backoff(RETRY_S).retry(
            partial(self._commits.find_truncation_offset, self._partition, done.leader_epoch)
        )
        if end_offset is None and done.leader_epoch >= 0:  # the log has nothing of that epoch
            end_offset = 0
        if end_offset is not None and end_offset < self.described_end:
            self._note = _CountedNote.build(done.cut_at(end_offset))
