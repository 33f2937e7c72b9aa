"""The note of done records for the next commit of one owned partition: when it is made anew, and where it is stored."""

import asyncio
import logging
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

from redbroker.app.handlers.commit.inherited_note import NOTHING_DONE, InheritedNote
from redbroker.app.handlers.commit.journal_writer import JournalWriter
from redbroker.app.handlers.commit.own_note import OwnNote
from redbroker.app.sending.result_buffer import IsDone
from redbroker.base.errors import KafkaError
from redbroker.engine.rules.done_journal import JournalPointer, parse_pointer
from redbroker.engine.rules.done_records import DoneRecords, format_done, parse_done, unpack_done
from redbroker.engine.rules.group_position import find_done_end
from redbroker.engine.rules.used_attempts import AttemptsByOffset

if TYPE_CHECKING:
    from redbroker.app.handlers.commit.skipped_events import SkippedEvents
    from redbroker.app.handlers.order.backlog import Backlog
    from redbroker.base.types import TopicPartition
    from redbroker.client.consumer.commits import Commits
    from redbroker.engine.interface import ClientDoneJournals

log = logging.getLogger(__name__)

FULL_SHARE = 0.8
"""Of the room in the metadata. The rest is for the records that are read already."""
SMALL_RECORDS_MAX = 1_000
"""With more open records, a note is a journal, so that a commit does not get dearer with each."""
METADATA_ATTEMPTS_MAX = 10_000
"""Without journals, a note has the attempts of at most so many records. Trying more would take too long."""
SLOW_S = 1.0
"""A record is slow once it has held the commit for so long. The last commit of a partition does not wait for that."""
RECORDS_PER_S = 100_000
"""A whole note is written anew at most so often that it goes over this many waiting records in a second."""
UNMEASURED_MIN = 250
UNMEASURED_SHARE = 0.05
"""Between commits, a note is measured when so many more records are done, and such a share of those that wait."""


class Note(NamedTuple):
    """Says which records before `end` are done: `packed` for the metadata, or as a `pointer` to a journal.

    The note of an earlier owner can have both.
    """

    end: int = 0
    packed: str = ""
    pointer: JournalPointer | None = None
    done_count: int = 0
    """How many of the records that this member has read were done when it made the note."""
    is_own_done: IsDone = lambda _offset, _key: False
    """Returns whether it says that this member has done a record."""
    described_end: int = 0
    """A commit before this offset needs the note: for done records, or for the attempts that records have used."""

    @classmethod
    def parse(cls, offset: int, metadata: str) -> Note:
        """Return the note of a stored commit."""
        done = parse_done(offset, metadata)
        pointer = parse_pointer(offset, metadata)
        done_end = find_done_end(offset, metadata)
        described_end = done_end if done is None else max(done_end, done.find_described_end())
        if pointer is not None:  # only its journal says how far the attempts reach
            described_end = max(described_end, offset + 1)
        return cls(done_end, done.pack() if done else "", pointer, described_end=described_end)

    def format(self, offset: int) -> str:
        """Return the words for the metadata of a commit at `offset`, which say which later records are done.

        They have the packed list, a pointer to a list that is stored apart, or both. Return "" if `offset` covers all
        of it.
        """
        if self.described_end <= offset:
            return ""
        words = [format_done(offset, self.packed)] if self.packed else []
        if self.pointer is not None:
            words.append(self.pointer.format(offset))
        return " ".join(words)


NO_NOTE = Note()
"""Calls no record done."""


class _Oldest(NamedTuple):
    """The record at `offset` has been the oldest unfinished one since `since_s`."""

    offset: int
    since_s: float


class SlowRecordWatch:
    """Notices when the same record keeps the commits of a partition from advancing."""

    def __init__(self) -> None:
        self._oldest: _Oldest | None = None
        self.has_slow_record = False

    def update(self, unfinished: list[int], now_s: float) -> None:
        """Set `has_slow_record` to whether the first of the `unfinished` offsets has been the first for `SLOW_S`."""
        if not unfinished:
            self.has_slow_record = False
            return
        if self._oldest is None or self._oldest.offset != unfinished[0]:
            self._oldest = _Oldest(unfinished[0], now_s)
        self.has_slow_record = now_s - self._oldest.since_s >= SLOW_S


class Tries:
    """The tries to make a new note. One fails if its note does not fit, or cannot be stored.

    A change is a record that is done, or has used an attempt: see `Progress.change_count`.
    """

    def __init__(self) -> None:
        self._change_count: int | None = 0  # the changes at the last try. None if that try is to be repeated
        self._next_s = 0.0  # no further try begins before this time

    def is_due(self, change_count: int, now_s: float) -> bool:
        """Return whether another try is useful and allowed, after so many changes."""
        return change_count != self._change_count and now_s >= self._next_s

    def count_untried(self, change_count: int) -> int:
        """Return how many of so many changes the last try has not seen."""
        return change_count if self._change_count is None else change_count - self._change_count

    def note_try(self, change_count: int) -> None:
        """Note a try after so many changes."""
        self._change_count = change_count

    def ask_for_another(self) -> None:
        """Make another try useful, even without a further change."""
        self._change_count = None

    def delay_next(self, open_count: int) -> None:
        """Delay the next try, the longer the more unfinished records it has to describe."""
        self._next_s = time.monotonic() + open_count / RECORDS_PER_S


class PartitionNotes:
    """Keeps the note for the commits of one partition, while this member owns it.

    inherited     the note of the previous owner, if that describes records which this member reads again
    measure_room  returns how many characters of the metadata a note may have
    """

    def __init__(
        self,
        group: str,
        partition: TopicPartition,
        backlog: Backlog,
        inherited: InheritedNote | None,
        *,
        commits: Commits,
        journals: ClientDoneJournals,
        skipped_events: SkippedEvents,
        measure_room: Callable[[], int],
    ) -> None:
        self._partition = partition
        self.backlog = backlog
        self.inherited = inherited
        self._commits = commits
        self._journals = journals
        self._skipped_events = skipped_events
        self._measure_room = measure_room
        self.journal = JournalWriter(journals, group, partition, backlog)
        self.slow_watch = SlowRecordWatch()
        self.tries = Tries()

        self.note = NO_NOTE if inherited is None else Note.parse(inherited.commit.offset, inherited.commit.metadata)
        """For the next commit."""
        self.is_full = False
        """Whether the note must fit into the metadata, and has hardly any room left there. Then reading pauses."""
        self.own_end = 0
        """This member has described the records before this offset. Its later notes describe at least these."""
        self._is_owned = True

    @property
    def done_end(self) -> int:
        """All records that are known to be done, by this member or an earlier one, lie before this offset."""
        return max(self.note.end, self.backlog.done_end)

    @property
    def described_end(self) -> int:
        """All records that are known to be done, or to have used attempts, lie before this offset."""
        backlog = self.backlog
        own_end = backlog.read_end if backlog.attempts else backlog.done_end
        inherited_end = 0 if self.inherited is None else self.inherited.described_end
        return max(self.note.end, own_end, inherited_end)

    @property
    def is_outdated(self) -> bool:
        """Whether records are done that the note does not have."""
        return self.note.done_count != self.backlog.done_count

    @property
    def needs_measuring(self) -> bool:
        """Whether so many records are done since the last try of a note that `is_full` may be wrong."""
        backlog = self.backlog
        unmeasured_max = max(UNMEASURED_MIN, len(backlog.unfinished) * UNMEASURED_SHARE)
        return self.tries.count_untried(backlog.change_count) >= unmeasured_max

    def clear_full_if_covered(self, offset: int) -> None:
        """Clear `is_full` if a commit at `offset` covers all done records, because it then needs no note."""
        if self.done_end <= offset:
            self.is_full = False

    def go_back_to(self, stored_note: Note) -> None:
        """Continue with the note of an earlier commit, and try a new one as if this member had made none."""
        self.note = stored_note
        self.tries.note_try(change_count=0)

    def close(self) -> None:
        """Note that this member has lost the partition, so that it begins no further write of a journal."""
        self._is_owned = False

    async def renew(self, timeout_s: float) -> None:
        """Update `self.note`, with which the next commit says which records after its offset are done.

        A small note goes into the commit's metadata. A large one goes into a journal in Redis, and the metadata only
        points to it. Either clears `is_full`, which pauses reading while the note has no room to grow.

        If the journal cannot be written within `timeout_s`, the old note stays, and a later commit tries again.
        """
        if not self._is_owned:  # it was lost before this task began
            return
        if not self._journals.is_supported:  # as on Apache Kafka
            self.renew_in_metadata()
            return
        done_now = self._begin_new_note()
        is_small = max(done_now.open_count, len(self.backlog.attempts)) <= SMALL_RECORDS_MAX
        if is_small and self._put_in_metadata(done_now.describe_all()):
            self.is_full = False
            return
        note = None
        try:
            async with asyncio.timeout(timeout_s):
                note = await self._write_journal(done_now)
        except (KafkaError, TimeoutError) as error:
            log.debug("%s: the journal of done records cannot be written: %r", self._partition, error)
            if isinstance(error, KafkaError) and not error.retriable:
                self.renew_in_metadata()
                return
        if note is None:
            self.tries.ask_for_another()  # even if no further record is done
            self.tries.delay_next(done_now.open_count)  # each try goes over all unfinished records, which takes time
        else:
            self.note = note
            self.is_full = False

    def renew_in_metadata(self) -> None:
        """Update `self.note`, the list of records done after the committed offset, if it fits into the metadata.

        Set `is_full`, which pauses reading, if it nearly fills its room there. Only then try a shorter form, with one
        entry for each key that has many waiting records: reports of the lag cannot count the records in such an entry.
        Used attempts only get the room that is left, so they never pause reading.
        """
        room = self._measure_room()
        full_length = room * FULL_SHARE
        done_now = self._begin_new_note()
        done = done_now.describe()
        length = len(done.pack())
        if length > full_length:
            done_with_names = done_now.describe(names_keys=True)
            length_with_names = len(done_with_names.pack())
            if length_with_names < length:
                done = done_with_names
                length = length_with_names
        self.is_full = length > full_length
        self.tries.delay_next(len(self.backlog.unfinished))  # each try goes over all of these, which takes time
        if length < room:
            done = _add_attempts(done, done_now.collect_attempts(), room)
        self._put_in_metadata(done)

    def renew_only_attempts(self) -> None:
        """Update the used attempts in `self.note`, as far as the metadata has room. Call no further record done."""
        if self.note.pointer is not None:  # an entry of its journal would call them done
            return
        done_now = self._begin_new_note()
        nothing_done = NOTHING_DONE._replace(leader_epoch=done_now.leader_epoch)
        done = unpack_done(self.note.packed) or nothing_done
        done = _add_attempts(done, done_now.collect_attempts(), self._measure_room())
        self.note = self.note._replace(packed=done.pack(), described_end=done.find_described_end())

    # --- inside --------------------------------------------------------------------------------------------------

    def _begin_new_note(self) -> OwnNote:
        """Return which records are done now, from which the caller makes a new note for the commits.

        Remember how far that reaches (`own_end`), so that no later note describes less. Also remember the number of
        changes, so that no further try is due without another one.
        """
        done_now = OwnNote(
            self.backlog,
            self.inherited,
            leader_epoch=self._commits.get_leader_epoch(self._partition),
            first_skips=self._skipped_events.find_first_skips(self._partition),
            earlier_end=self.own_end,
        )
        self.own_end = done_now.own_end
        self.tries.note_try(self.backlog.change_count)
        return done_now

    def _put_in_metadata(self, done: DoneRecords) -> bool:
        """Make this the note of the next commit. Return False, and keep the old note, if the metadata has no room."""
        packed = done.pack()
        if len(packed) > self._measure_room():
            return False
        self.note = Note(
            done.end,
            packed,
            done_count=self.backlog.done_count,
            is_own_done=done.contains,
            described_end=done.find_described_end(),
        )
        return True

    async def _write_journal(self, done_now: OwnNote) -> Note | None:
        """Store which records are done in a journal in Redis, and return the note with which a commit points to it.

        If Redis has lost earlier entries of the journal, try once more with a new one, unless the partition is lost.
        Return None if nothing was stored. Raises KafkaError.
        """
        pointer = await self.journal.write(done_now)
        if pointer is None and self._is_owned:
            done_now = self._begin_new_note()
            pointer = await self.journal.write(done_now)
        if pointer is None:
            return None
        return Note(
            pointer.end,
            pointer=pointer,
            done_count=done_now.done_count,
            is_own_done=self.journal.contains,
            described_end=max(pointer.end, self.described_end),
        )


def _add_attempts(done: DoneRecords, attempts: AttemptsByOffset, length_max: int) -> DoneRecords:
    """Return the note with the attempts of as many records as fit into `length_max` characters.

    The oldest records come first. So these reach their last attempt despite any deploys, and make room for the next.
    """
    offsets = sorted(attempts)[:METADATA_ATTEMPTS_MAX]
    while offsets:
        extended = done._replace(attempts={offset: attempts[offset] for offset in offsets})
        if len(extended.pack()) <= length_max:
            return extended
        del offsets[len(offsets) * 2 // 3 :]
    return done
