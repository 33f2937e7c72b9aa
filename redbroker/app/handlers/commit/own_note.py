"""Describes what is done in a partition and which attempts are used, from its backlog and its inherited note.

There is no I/O here.
"""

from bisect import bisect_left
from collections.abc import Mapping
from typing import TYPE_CHECKING

from redbroker.engine.rules.done_journal import JournalEntry, JournalPointer
from redbroker.engine.rules.done_records import DoneRecords, name_key, name_type
from redbroker.engine.rules.ranges import collect_ranges
from redbroker.engine.rules.used_attempts import UsedAttempts

if TYPE_CHECKING:
    from redbroker.app.handlers.commit.inherited_note import InheritedNote
    from redbroker.app.handlers.order.backlog import Backlog

NAMED_RECORDS_MIN = 8
"""The offsets of fewer records are shorter than the name of their key."""


class OwnNote:
    """What is done now. Use it before the backlog changes.

    The backlog describes the records before `own_end`, and the `inherited` note of the previous owner the others.

    first_skips  the first offset of each type of skipped events that no commit has counted yet
    earlier_end  the `own_end` of the last note. It never goes back
    """

    def __init__(
        self,
        backlog: Backlog,
        inherited: InheritedNote | None,
        *,
        leader_epoch: int,
        first_skips: Mapping[str, int],
        earlier_end: int,
    ) -> None:
        self._backlog = backlog
        self._inherited = inherited
        self.leader_epoch = leader_epoch
        if inherited is not None and backlog.read_end < inherited.described_end:
            self.leader_epoch = inherited.done.leader_epoch  # a later failover may have replaced the unread records
        self._open_types = {name_type(type_name): offset for type_name, offset in first_skips.items()}
        self.done_count = backlog.done_count
        self.attempt_count = backlog.attempt_count

        # This member's backlog says what is done before `own_end`, which never goes back. The previous owner's list of
        # done records (`inherited`) can reach further, and then says it for the rest. "Open" means unfinished.
        self._unread: DoneRecords | None = None  # the inherited note, if it describes records that are not read yet
        if inherited is not None and backlog.read_end < inherited.done.end:
            self._unread = inherited.done
            self.own_end = max(earlier_end, backlog.read_end)
            first_later_open, later_open_count = inherited.measure_open(self.own_end)
        else:
            # The previous owner's skipped events can be open again. An earlier end would look like a lost commit.
            inherited_end = 0 if inherited is None else inherited.done.end
            self.own_end = max(earlier_end, inherited_end, backlog.done_end, backlog.first_unfinished)
            first_later_open = self.own_end
            later_open_count = 0
        self._own_open_count = bisect_left(backlog.unfinished, self.own_end)  # unfinished records before `own_end`
        self.open_count = self._own_open_count + later_open_count
        """How many of the records that the whole note describes are not done."""
        self._first_open = backlog.unfinished[0] if self._own_open_count else first_later_open

    def describe(self, *, names_keys: bool = False) -> DoneRecords:
        """Return which records are done: by this member before `own_end`, and by the previous owner from there on.

        The result lists the unfinished ("open") offsets. With `names_keys`, a key with many waiting records gets one
        entry, its hash and first offset, in place of all their offsets. The caller adds the attempts, if they fit.
        """
        open_offsets = self._backlog.unfinished[: self._own_open_count]
        open_names: dict[bytes, int] = {}
        if names_keys:
            open_names, named_offsets = self._name_keys()
            open_offsets = [offset for offset in open_offsets if offset not in named_offsets]
        note = self._build(open_offsets, open_names)
        return note if self._unread is None else note.continue_with(self._unread, self.own_end)

    def collect_attempts(self) -> dict[int, UsedAttempts]:
        """Return the used attempts by offset: of this member's records, and of those that it has not read yet."""
        attempts = dict(self._backlog.attempts)
        if self._inherited is not None:
            read_end = self._backlog.read_end
            attempts |= {offset: used for offset, used in self._inherited.done.attempts.items() if offset >= read_end}
        return attempts

    def describe_all(self) -> DoneRecords:
        """Return which records are done, with all used attempts."""
        return self.describe()._replace(attempts=self.collect_attempts())

    def describe_change(self, earlier_end: int, earlier_attempt_count: int) -> JournalEntry:
        """Return what has changed since the last stored list of done records, which ended at `earlier_end`.

        The result is the next entry of the journal, which stores that list as a whole one followed by changes. It has
        the unfinished records from `earlier_end` on, the earlier records that are done since, and the attempts that
        were used since `attempt_count` was `earlier_attempt_count`.
        """
        backlog = self._backlog
        first_index = bisect_left(backlog.unfinished, earlier_end)
        note = self._build(backlog.unfinished[first_index : self._own_open_count], open_names={})
        if self._unread is not None:  # the first entry of the journal has its open ranges already
            note = note.continue_with(self._unread._replace(open_ranges=()), self.own_end)
        note = note._replace(attempts=backlog.find_new_attempts(earlier_attempt_count))
        finished = collect_ranges(sorted(backlog.newly_done))
        return JournalEntry(note, described=(earlier_end, self.own_end), finished=finished)

    def point_to(self, name: str, entry_count: int, last_entry: JournalEntry) -> JournalPointer:
        """Return what a commit's metadata says of the journal `name`, whose `last_entry` describes what is done now."""
        return JournalPointer(
            name=name,
            entry_count=entry_count,
            end=last_entry.note.end,
            leader_epoch=last_entry.note.leader_epoch,
            first_open=self._first_open,
            open_count=self.open_count,
        )

    def _build(self, open_offsets: list[int], open_names: Mapping[bytes, int]) -> DoneRecords:
        """Return a note that calls all records before `own_end` done, except `open_offsets` and those of `open_names`.

        `open_names` maps the hashes ("names") of keys to offsets: from there on, no record of the key counts as done.
        """
        return DoneRecords(
            end=self.own_end,
            leader_epoch=self.leader_epoch,
            open_ranges=collect_ranges(open_offsets),
            open_names=dict(open_names),
            open_types=self._open_types,
        )

    def _name_keys(self) -> tuple[dict[bytes, int], set[int]]:
        """Find the keys with many waiting records, so that a note of done records can list each such key only once.

        Return the first waiting offset by the hash ("name") of the key, which says that no record of the key is done
        from there on. Also return all the offsets that these entries replace.
        """
        earlier = None if self._inherited is None else self._inherited.done
        open_names = {}
        named_offsets: set[int] = set()
        for key, waiting in self._backlog.lines.items():
            if len(waiting) < NAMED_RECORDS_MIN or isinstance(key, int):  # an offset stands in for a missing key
                continue
            name = name_key(key)
            # Before this offset, an earlier owner may have done records of the key.
            first_offset = 0 if earlier is None else earlier.open_names.get(name, earlier.end)
            offsets = [item.offset for item in waiting if first_offset <= item.offset < self.own_end]
            if len(offsets) >= NAMED_RECORDS_MIN:
                open_names[name] = offsets[0]
                named_offsets.update(offsets)
        return open_names, named_offsets
