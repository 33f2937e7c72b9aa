"""Keeps the notes of done records (`engine/rules/done_records.py`) of the partitions of one subscription.

A commit gets a note if records are done behind one that has failed or is slow, or if a waiting record has used some of
its limited attempts. A small note is part of the metadata, and a large one is a journal. Apache Kafka has no journals.
There, a partition `is_full` before its note outgrows the metadata, and is read no further.

A stored note is only ever replaced by one that says more. If the new one cannot be stored, the old one stays.
"""

import asyncio
import time
from collections.abc import Collection, Mapping
from functools import partial
from typing import TYPE_CHECKING

from redbroker.app.handlers.commit.inherited_note import InheritedNote
from redbroker.app.handlers.commit.partition_notes import NO_NOTE, Note, PartitionNotes
from redbroker.app.sending.result_buffer import IsDone
from redbroker.base.types import TopicPartition
from redbroker.engine.metadata.configs import METADATA_MIN
from redbroker.engine.rules.done_journal import parse_pointer

if TYPE_CHECKING:
    from redbroker.app.handlers.commit.skipped_events import SkippedEvents
    from redbroker.app.handlers.order.backlog import Backlog
    from redbroker.base.background import Bookkeeping
    from redbroker.client.consumer.consumer import Consumer
    from redbroker.client.types import ConsumerRecord, OffsetAndMetadata
    from redbroker.engine.groups.offsets import Committed
    from redbroker.engine.interface import ClientDoneJournals
    from redbroker.engine.rules.used_attempts import UsedAttempts

METADATA_MAX = 4_096
DELIVERY_CHARACTERS = 100
"""A note leaves so much of the metadata for the counts of deliveries."""


class DoneNotes:
    """The notes of one subscription. It follows and keeps any note of an earlier owner.

    reserved_characters  so much of the metadata is added after the notes are made
    """

    def __init__(
        self,
        group: str,
        consumer: Consumer,
        journals: ClientDoneJournals,
        skipped_events: SkippedEvents,
        bookkeeping: Bookkeeping,
        reserved_characters: int = 0,
    ) -> None:
        self._reserved_characters = reserved_characters
        self._group = group
        self._consumer = consumer
        self._journals = journals
        self._skipped_events = skipped_events
        self._bookkeeping = bookkeeping
        self._metadata_max = METADATA_MAX  # until the cluster rejects that
        self._partitions: dict[TopicPartition, PartitionNotes] = {}  # those of which a record has arrived
        self.catching_up: dict[TopicPartition, InheritedNote] = {}
        """The partitions whose next record may be done or have failed, each with the note of its previous owner."""

    # --- reading -------------------------------------------------------------------------------------------------

    def begin(self, partition: TopicPartition, offset: int, backlog: Backlog) -> None:
        """Begin to track which records of a newly assigned partition are done. Its first record is at `offset`.

        The previous owner's commit can have a note: a list of records that are done although they lie after the
        committed offset. If that reaches past `offset`, the partition enters `catching_up`, so that these are not
        handled again.
        """
        self.forget(partition)
        commit = self._find_inherited_commit(partition, offset)
        if commit is not None and Note.parse(commit.offset, commit.metadata).described_end > offset:
            self.catching_up[partition] = InheritedNote(
                self._group,
                partition,
                commit,
                commits=self._consumer.commits,
                journals=self._journals,
                skipped_events=self._skipped_events,
            )
        notes = PartitionNotes(
            self._group,
            partition,
            backlog,
            inherited=self.catching_up.get(partition),
            commits=self._consumer.commits,
            journals=self._journals,
            skipped_events=self._skipped_events,
            measure_room=partial(self._measure_room, partition),
        )
        if commit is not None and (pointer := parse_pointer(commit.offset, commit.metadata)):
            # That note was too long for the metadata, and is stored apart. This member must delete it, even if unread.
            notes.journal.delete_when_unused(pointer.name)
        self._partitions[partition] = notes

    def forget(self, partition: TopicPartition) -> None:
        """Drop the state of a partition whose owner has changed."""
        if notes := self._partitions.pop(partition, None):
            notes.close()
        self.catching_up.pop(partition, None)

    async def pass_over(self, partition: TopicPartition, record: ConsumerRecord, end_offset: int) -> bool:
        """Return True if an earlier owner has done this record already. It then counts as done, without a handler.

        `catching_up` has that owner's list of done records (its "note"). The partition is removed from there at the
        first record after the end of the list. `end_offset` is the offset to commit once this record is done.
        """
        notes = self._partitions[partition]
        inherited = self.catching_up[partition]
        if await inherited.contains(record):
            notes.backlog.pass_over(end_offset)
            return True
        if record.offset >= inherited.described_end and self._partitions.get(partition) is notes:  # it may be lost
            notes.tries.ask_for_another()  # make this member's note anew: it can be shorter now
            self.measure(partition)
            del self.catching_up[partition]
        return False

    def pass_over_unnoted(self, partition: TopicPartition, end_offset: int) -> None:
        """Count the next record as done without a handler, although no note says so. It ends before `end_offset`."""
        self._partitions[partition].backlog.pass_over(end_offset)

    def is_full_after_catching_up(self, partition: TopicPartition) -> bool:
        """Return whether the note has no room for a record at which `pass_over` has just ended `catching_up`."""
        return partition not in self.catching_up and self.is_full(partition) and self.is_writing(partition)

    def get_used_attempts(self, partition: TopicPartition, offset: int) -> UsedAttempts | None:
        """Return the attempts that a record has used with earlier owners, if any. Call `pass_over` first."""
        inherited = self.catching_up.get(partition)
        return None if inherited is None else inherited.done.attempts.get(offset)

    def measure(self, partition: TopicPartition) -> None:
        """Without journals, bring `is_full` up to date: quick handlers could overfill the metadata between commits."""
        notes = self._partitions[partition]
        if not self._journals.is_supported and self.is_writing(partition) and notes.needs_measuring:
            notes.renew_in_metadata()

    # --- committing ----------------------------------------------------------------------------------------------

    async def renew(self, closing: Collection[TopicPartition], timeout_s: float) -> None:
        """Before a commit, update each partition's note: the list of records that are done after the committed offset.

        A `closing` partition gets its last commit, so its note must have all that is done, and all used attempts. The
        others get a new note only if a record waits or is slow, or an inherited note still applies. Otherwise the next
        offset soon covers the done records.
        """
        now_s = time.monotonic()
        renewals = []
        for partition, notes in self._partitions.items():
            backlog = notes.backlog
            notes.slow_watch.update(backlog.unfinished, now_s)
            if partition in closing:
                is_due = notes.is_outdated or bool(backlog.attempts)
            else:
                is_due = self.is_ahead(partition) and notes.tries.is_due(backlog.change_count, now_s)
            # If nothing is known from the first unfinished record on, the committed offset alone says all.
            if not is_due or notes.described_end <= backlog.first_unfinished:
                continue
            if self._may_write(partition):
                renewals.append(notes.renew(timeout_s))
            elif backlog.attempts:
                notes.renew_only_attempts()
        if renewals:
            await asyncio.gather(*renewals)

    def advance(self, partition: TopicPartition, offset: int) -> str:
        """Return the part of the metadata of a commit at `offset` that says which later records are done, or "".

        If `offset` covers all done records, this also clears `is_full`, so that a paused partition is read on.
        """
        notes = self._partitions.get(partition)
        if notes is None:  # no record has arrived, so the note of the previous owner stays
            commit = self._find_inherited_commit(partition, offset)
            return "" if commit is None else Note.parse(commit.offset, commit.metadata).format(offset)
        notes.clear_full_if_covered(offset)
        return notes.note.format(offset)

    def get_own_done(self, partition: TopicPartition) -> IsDone:
        """Return a test for the records of this member that the next commit's note calls done. `renew` outdates it."""
        notes = self._partitions.get(partition)
        note = NO_NOTE if notes is None else notes.note
        return note.is_own_done

    def delete_unused_journals(self, stored_metadata: Mapping[TopicPartition, str]) -> None:
        """Delete in the background the journals to which the metadata of these stored commits no longer points.

        A journal is a list of done records that is too long for the metadata. If its deletion fails, a later one
        replaces it.
        """
        for partition, metadata in stored_metadata.items():
            if notes := self._partitions.get(partition):
                for name in notes.journal.give_up_unused(metadata):
                    self._bookkeeping.add(partial(self._journals.delete, self._group, partition, name))

    def ask_for_new_note(self, partition: TopicPartition) -> None:
        """Let the next commit make its note anew, which replaces a journal of which Redis has lost entries."""
        if notes := self._partitions.get(partition):
            notes.tries.ask_for_another()

    def shrink(self) -> None:
        """Make shorter notes from now on, because the cluster has rejected a commit as too long."""
        self._metadata_max = METADATA_MIN

    def go_back(self, partition: TopicPartition, last_stored: OffsetAndMetadata | None) -> None:
        """Drop what the notes of a partition have said since `last_stored`, this member's last successful commit.

        Until there is a new note, commits repeat its note, or else the one that this member has inherited.
        """
        notes = self._partitions.get(partition)
        if notes is None:
            return
        notes.journal.begin_anew()
        start_commit = self._consumer.commits.start_commits.get(partition)
        if last_stored is not None:
            notes.go_back_to(Note.parse(last_stored.offset, last_stored.metadata))
        elif notes.inherited is not None and start_commit is not None:
            notes.go_back_to(Note.parse(start_commit.offset, start_commit.metadata))
        else:
            notes.go_back_to(NO_NOTE)

    # --- state ---------------------------------------------------------------------------------------------------

    def get_backlog(self, partition: TopicPartition) -> Backlog | None:
        """Return the backlog of an owned partition, also during its last commit. None if no record has arrived."""
        notes = self._partitions.get(partition)
        return None if notes is None else notes.backlog

    def is_ahead(self, partition: TopicPartition) -> bool:
        """Return whether records may run far ahead of the committed offset: one has failed, is slow, or was done."""
        notes = self._partitions.get(partition)
        if notes is None:
            return False
        return notes.backlog.is_after_failure or notes.slow_watch.has_slow_record or partition in self.catching_up

    def was_ahead(self, partition: TopicPartition) -> bool:
        """Return whether records have waited, or commits have had a note, since this member has the partition."""
        notes = self._partitions.get(partition)
        if notes is None:
            return False
        return notes.backlog.has_ever_put_back or notes.inherited is not None or notes.own_end > 0

    def is_left_over(self, partition: TopicPartition, offset: int) -> bool:
        """Return whether an earlier owner has left a record unfinished, and has done later ones of its partition."""
        notes = self._partitions.get(partition)
        return notes is not None and notes.inherited is not None and offset < notes.inherited.done.end

    def is_held(self, partition: TopicPartition, offset: int) -> bool:
        """Return whether the record at `offset`, once it is done, cannot be committed until a waiting record is done.

        The committed offset cannot pass the waiting one. The metadata could list later records as done, but not if that
        list is full, or if this member writes none.
        """
        notes = self._partitions.get(partition)
        if notes is None or not notes.backlog.is_after_failure or offset < notes.backlog.unfinished[0]:
            return False
        return notes.is_full or not self.is_writing(partition)

    def is_writing(self, partition: TopicPartition) -> bool:
        """Return whether the commits of a partition note what is done, as far as that fits."""
        return self.is_ahead(partition) and self._may_write(partition)

    def is_full(self, partition: TopicPartition) -> bool:
        """Return whether the note of done records has hardly any room left, so that reading must pause."""
        return partition in self._partitions and self._partitions[partition].is_full

    def find_repeated_offset(self, partition: TopicPartition) -> int | None:
        """Return the offset of a waiting record, if the next owner would repeat records that are done behind it.

        That happens if the commit's note of done records is outdated. Otherwise return None.
        """
        notes = self._partitions.get(partition)
        if notes is None or not notes.backlog.is_after_failure or not notes.is_outdated:
            return None
        backlog = notes.backlog
        waiting_offset = backlog.unfinished[0]
        return waiting_offset if backlog.done_end > waiting_offset else None

    # --- inside --------------------------------------------------------------------------------------------------

    def _find_inherited_commit(self, partition: TopicPartition, offset: int) -> Committed | None:
        """Return the commit that the partition had when this member began to read it, or None.

        It is also None if `offset` is before it. Then the log has lost its end, and the note is about other records.
        """
        commit = self._consumer.commits.start_commits.get(partition)
        return commit if commit is not None and offset >= commit.offset else None

    def _may_write(self, partition: TopicPartition) -> bool:
        """Return whether this member may note further records of a partition as done.

        A note would also call a resent event done that the handler has not got. The next owner may take that one, for
        example because it has a new handler, and would then count it as handled without a call.
        """
        return not self._skipped_events.has_refused_copy(partition)

    def _measure_room(self, partition: TopicPartition) -> int:
        """Return how many characters of a commit's metadata are left for a note, besides deliveries and skips."""
        taken = DELIVERY_CHARACTERS + self._reserved_characters + self._skipped_events.measure_ledger(partition)
        return self._metadata_max - taken
