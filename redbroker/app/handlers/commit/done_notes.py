"""Keeps the notes of done records (`engine/rules/done_records.py`) of the partitions of one subscription.

A commit gets a note if records are done behind one that has failed or is slow. A small note is part of the metadata,
and a large one is a journal. Apache Kafka has no journals. There, a partition `is_full` before its note outgrows the
metadata, and is read no further.

A note is only ever replaced by one that says more. If the new one cannot be stored, the old one stays.
"""

import asyncio
import logging
import time
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from redbroker.app.handlers.commit.inherited_note import InheritedNote
from redbroker.app.handlers.commit.journal_writer import JournalWriter
from redbroker.app.handlers.commit.own_note import OwnNote
from redbroker.app.handlers.order.backlog import NO_OFFSET
from redbroker.app.sending.result_buffer import IsDone
from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine.metadata.configs import METADATA_MIN
from redbroker.engine.rules.done_journal import JournalPointer, parse_pointer
from redbroker.engine.rules.done_records import DoneRecords, format_done, parse_done
from redbroker.engine.rules.group_position import find_done_end

if TYPE_CHECKING:
    from redbroker.app.handlers.commit.skipped_events import SkippedEvents
    from redbroker.app.handlers.order.backlog import Backlog
    from redbroker.base.background import Bookkeeping
    from redbroker.client.consumer.consumer import Consumer
    from redbroker.client.types import ConsumerRecord
    from redbroker.engine.groups.offsets import Committed
    from redbroker.engine.interface import ClientDoneJournals

log = logging.getLogger(__name__)

METADATA_MAX = 4_096
DELIVERY_CHARACTERS = 100
"""A note leaves so much of the metadata for the counts of deliveries."""
FULL_SHARE = 0.8
"""Of the room in the metadata. The rest is for the records that are read already."""
SMALL_RECORDS_MAX = 1_000
"""With more open records, a note is a journal, so that a commit does not get dearer with each."""
SLOW_S = 1.0
"""A record is slow once it has held the commit for so long. The last commit of a partition does not wait for that."""
RECORDS_PER_S = 100_000
"""A whole note is written anew at most so often that it goes over this many waiting records in a second."""
UNMEASURED_MIN = 250
UNMEASURED_SHARE = 0.05
"""Between commits, a note is measured when so many more records are done, and such a share of those that wait."""


class _Note(NamedTuple):
    """The note for the next commit: `packed` for the metadata, or a `pointer`. An inherited one can have both."""

    end: int = 0
    packed: str = ""
    pointer: JournalPointer | None = None
    is_own_done: IsDone = lambda _offset, _key: False
    """Whether it says that this member has done a record."""

    @classmethod
    def parse(cls, offset: int, metadata: str) -> _Note:
        done = parse_done(offset, metadata)
        return cls(find_done_end(offset, metadata), done.pack() if done else "", parse_pointer(offset, metadata))

    def format(self, offset: int) -> str:
        if self.end <= offset:
            return ""
        words = [format_done(offset, self.packed)] if self.packed else []
        if self.pointer is not None:
            words.append(self.pointer.format(offset))
        return " ".join(words)


NO_NOTE = _Note()


@dataclass(slots=True)
class _Partition:
    backlog: Backlog
    journal: JournalWriter
    inherited: InheritedNote | None = None
    note: _Note = NO_NOTE
    position: int = 0
    """That of the last `OwnNote`."""
    noted_count: int = 0
    """The `done_count` of the backlog when `note` was made."""
    tried_count: int = 0
    next_try_s: float = 0.0
    is_full: bool = False
    oldest_offset: int = NO_OFFSET
    """The first unfinished record at the last commit. It has been the first since `oldest_since_s`."""
    oldest_since_s: float = 0.0
    has_slow: bool = False


class DoneNotes:
    """The notes of one subscription. It follows and keeps any note of an earlier owner.

    writes  whether it makes notes of its own
    """

    def __init__(
        self,
        group: str,
        consumer: Consumer,
        journals: ClientDoneJournals,
        skipped_events: SkippedEvents,
        bookkeeping: Bookkeeping,
        *,
        writes: bool,
    ) -> None:
        self._group = group
        self._consumer = consumer
        self._journals = journals
        self._skipped_events = skipped_events
        self._bookkeeping = bookkeeping
        self._writes = writes
        self._metadata_max = METADATA_MAX  # until the cluster rejects that
        self._partitions: dict[TopicPartition, _Partition] = {}
        self.catching_up: set[TopicPartition] = set()
        """The partitions whose next record may be done already."""

    # --- reading -------------------------------------------------------------------------------------------------

    def begin(self, partition: TopicPartition, offset: int, backlog: Backlog) -> None:
        """Begin to track a partition whose first record is at `offset`."""
        owned = _Partition(backlog, JournalWriter(self._journals, self._group, partition, backlog))
        self._partitions[partition] = owned
        commit = self._find_start_commit(partition, offset)
        if commit is None:
            return
        note = _Note.parse(commit.offset, commit.metadata)
        if note.pointer is not None:
            owned.journal.names.add(note.pointer.name)
        if note.end > offset:
            owned.note = note
            owned.inherited = InheritedNote(
                self._group,
                partition,
                commit,
                commits=self._consumer.commits,
                journals=self._journals,
                skipped_events=self._skipped_events,
            )
            self.catching_up.add(partition)

    def forget(self, partition: TopicPartition) -> None:
        """Drop the state of a partition whose owner has changed."""
        self._partitions.pop(partition, None)
        self.catching_up.discard(partition)

    async def pass_over(self, partition: TopicPartition, record: ConsumerRecord, end_offset: int) -> bool:
        """If an earlier owner has done the next record of a partition in `catching_up`, note that and return True."""
        owned = self._partitions[partition]
        assert owned.inherited is not None
        if await owned.inherited.contains(record):
            owned.backlog.pass_over(end_offset)
            return True
        if record.offset >= owned.inherited.done.end and self._partitions.get(partition) is owned:
            owned.tried_count = -1  # the note can be shorter now
            self.catching_up.discard(partition)
        return False

    def measure(self, partition: TopicPartition) -> None:
        """Bring `is_full` up to date, because quick handlers could overfill the metadata between two commits."""
        owned = self._partitions[partition]
        unmeasured_max = max(UNMEASURED_MIN, len(owned.backlog.unfinished) * UNMEASURED_SHARE)
        is_due = owned.backlog.done_count - owned.tried_count >= unmeasured_max
        if is_due and self.is_writing(partition) and not self._journals.is_supported:
            self._renew_in_metadata(partition, owned)

    # --- committing ----------------------------------------------------------------------------------------------

    async def renew(self, closing: Collection[TopicPartition], timeout_s: float) -> None:
        """Bring the notes up to date, before a commit. It is the last one of the partitions that are `closing`."""
        now_s = time.monotonic()
        renewals = []
        for partition, owned in self._partitions.items():
            _look_for_slow_record(owned, now_s)
            if partition in closing:
                is_due = owned.noted_count != owned.backlog.done_count
            else:
                has_news = owned.tried_count != owned.backlog.done_count
                is_due = has_news and now_s >= owned.next_try_s and self.is_ahead(partition)
            has_gap = max(owned.note.end, owned.backlog.done_end) > owned.backlog.first_unfinished
            if is_due and has_gap and self._may_write(partition):
                renewals.append(self._renew(partition, owned, timeout_s))
        if renewals:
            await asyncio.gather(*renewals)

    def format(self, partition: TopicPartition, offset: int) -> str:
        """Return the note for a commit at `offset`; "" if no later record is known to be done."""
        owned = self._partitions.get(partition)
        if owned is None:  # no record has arrived
            commit = self._find_start_commit(partition, offset)
            return "" if commit is None else _Note.parse(commit.offset, commit.metadata).format(offset)
        if max(owned.note.end, owned.backlog.done_end) <= offset:
            owned.is_full = False
        return owned.note.format(offset)

    def get_own_done(self, partition: TopicPartition) -> IsDone:
        """Return which records of this member the result of `format` calls done. It is valid until `renew`."""
        owned = self._partitions.get(partition)
        return (NO_NOTE if owned is None else owned.note).is_own_done

    def clean_up(self, stored_metadata: Mapping[TopicPartition, str]) -> None:
        """Delete in the background the journals that these stored commits no longer need.

        If that fails, a later journal replaces them.
        """
        for partition, metadata in stored_metadata.items():
            owned = self._partitions.get(partition)
            if owned is not None and owned.journal.names:
                for name in owned.journal.give_up_unused(metadata):
                    self._bookkeeping.add(partial(self._journals.delete, self._group, partition, name))

    def go_back(self, partition: TopicPartition, offset: int, metadata: str) -> None:
        """Continue with the note of this stored commit, because the cluster has rejected a later one as too long."""
        self._metadata_max = METADATA_MIN
        owned = self._partitions.get(partition)
        if owned is None:
            return
        commit = self._consumer.commits.start_commits.get(partition)
        if offset == NO_OFFSET and owned.inherited is not None and commit is not None:
            owned.note = _Note.parse(commit.offset, commit.metadata)
        else:
            owned.note = _Note.parse(offset, metadata)
        owned.noted_count = 0
        owned.tried_count = 0

    # --- state ---------------------------------------------------------------------------------------------------

    def is_ahead(self, partition: TopicPartition) -> bool:
        """Return whether records may run far ahead of the committed offset."""
        owned = self._partitions.get(partition)
        return owned is not None and (owned.backlog.has_held or owned.has_slow or partition in self.catching_up)

    def was_ahead(self, partition: TopicPartition) -> bool:
        """Return whether records have waited, or commits have had a note, since this member has the partition."""
        owned = self._partitions.get(partition)
        return owned is not None and (owned.backlog.has_ever_held or owned.inherited is not None or owned.position > 0)

    def is_held(self, partition: TopicPartition, offset: int) -> bool:
        """Return whether no commit can cover a record until a waiting one is done."""
        owned = self._partitions.get(partition)
        if owned is None or not owned.backlog.has_held or offset < owned.backlog.unfinished[0]:
            return False
        return owned.is_full or not self.is_writing(partition)

    def is_writing(self, partition: TopicPartition) -> bool:
        """Return whether the commits of a partition note what is done, as far as that fits."""
        return self.is_ahead(partition) and self._may_write(partition)

    def is_full(self, partition: TopicPartition) -> bool:
        """Return whether the note has hardly any room left."""
        return partition in self._partitions and self._partitions[partition].is_full

    def find_repeated_offset(self, partition: TopicPartition) -> int | None:
        """Return the offset of a waiting record after which some are done and not noted, or None."""
        owned = self._partitions.get(partition)
        if owned is None or not owned.backlog.has_held or owned.noted_count == owned.backlog.done_count:
            return None
        waiting_offset = owned.backlog.unfinished[0]
        return waiting_offset if owned.backlog.done_end > waiting_offset else None

    # --- inside --------------------------------------------------------------------------------------------------

    def _find_start_commit(self, partition: TopicPartition, offset: int) -> Committed | None:
        """Return the commit at which this member began, unless the log has lost its end, and `offset` is before it."""
        commit = self._consumer.commits.start_commits.get(partition)
        return commit if commit is not None and offset >= commit.offset else None

    def _may_write(self, partition: TopicPartition) -> bool:
        return self._writes and not self._skipped_events.has_copies(partition)

    def _look(self, partition: TopicPartition, owned: _Partition) -> OwnNote:
        """Return what is done now, and remember that a note of it was tried."""
        own_note = OwnNote(
            owned.backlog,
            owned.inherited,
            leader_epoch=self._consumer.commits.get_leader_epoch(partition),
            first_skips=self._skipped_events.find_first_skips(partition),
            position_min=owned.position,
        )
        owned.position = own_note.position
        owned.tried_count = owned.backlog.done_count
        return own_note

    def _measure_room(self, partition: TopicPartition) -> int:
        return self._metadata_max - DELIVERY_CHARACTERS - self._skipped_events.measure_ledger(partition)

    async def _renew(self, partition: TopicPartition, owned: _Partition, timeout_s: float) -> None:
        if self._partitions.get(partition) is not owned:  # it was lost before this task began
            return
        if not self._journals.is_supported:
            self._renew_in_metadata(partition, owned)
            return
        own_note = self._look(partition, owned)
        done_count = owned.backlog.done_count
        room = self._measure_room(partition)
        if own_note.open_count <= SMALL_RECORDS_MAX and _put_in_metadata(owned, own_note.describe(), room):
            owned.is_full = False
            return
        try:
            async with asyncio.timeout(timeout_s):
                pointer = await owned.journal.write(own_note)
                if pointer is None and self._partitions.get(partition) is owned:
                    done_count = owned.backlog.done_count
                    pointer = await owned.journal.write(self._look(partition, owned))
        except (KafkaError, TimeoutError) as error:
            log.debug("%s: the journal of done records cannot be written: %r", partition, error)
            if isinstance(error, KafkaError) and not error.retriable:
                self._renew_in_metadata(partition, owned)
                return
            pointer = None
        if pointer is None:
            owned.tried_count = -1
            owned.next_try_s = time.monotonic() + own_note.open_count / RECORDS_PER_S
            return
        owned.note = _Note(pointer.end, pointer=pointer, is_own_done=owned.journal.contains)
        owned.noted_count = done_count
        owned.is_full = False

    def _renew_in_metadata(self, partition: TopicPartition, owned: _Partition) -> None:
        """Make a note for the metadata, and find out whether that is nearly full.

        It names keys only to save room, because a lag cannot count the records of a name.
        """
        room = self._measure_room(partition)
        own_note = self._look(partition, owned)
        done = own_note.describe()
        length = len(done.pack())
        if length > room * FULL_SHARE:
            with_names = own_note.describe(names_keys=True)
            if (other_length := len(with_names.pack())) < length:
                done = with_names
                length = other_length
        owned.is_full = length > room * FULL_SHARE
        owned.next_try_s = time.monotonic() + len(owned.backlog.unfinished) / RECORDS_PER_S
        _put_in_metadata(owned, done, room)


def _put_in_metadata(owned: _Partition, done: DoneRecords, room: int) -> bool:
    """Make this the note of the next commit. Return False if it has more than `room` characters."""
    packed = done.pack()
    if len(packed) > room:
        return False
    owned.note = _Note(done.end, packed, is_own_done=done.contains)
    owned.noted_count = owned.backlog.done_count
    return True


def _look_for_slow_record(owned: _Partition, now_s: float) -> None:
    """Set `has_slow`."""
    unfinished = owned.backlog.unfinished
    if unfinished and unfinished[0] != owned.oldest_offset:
        owned.oldest_offset = unfinished[0]
        owned.oldest_since_s = now_s
    owned.has_slow = bool(unfinished) and now_s - owned.oldest_since_s >= SLOW_S
