"""Describes what is done in a partition, from its backlog and its inherited note. There is no I/O here."""

from bisect import bisect_left
from collections.abc import Mapping
from typing import TYPE_CHECKING

from redbroker.engine.rules.done_journal import JournalEntry, JournalPointer
from redbroker.engine.rules.done_records import DoneRecords, name_key, name_type
from redbroker.engine.rules.ranges import collect_ranges

if TYPE_CHECKING:
    from redbroker.app.handlers.commit.inherited_note import InheritedNote
    from redbroker.app.handlers.order.backlog import Backlog

NAMED_RECORDS_MIN = 8
"""The offsets of fewer records are shorter than the name of their key."""


class OwnNote:
    """What is done now. Use it before the backlog changes.

    The backlog describes the records before `position`, and the inherited note the others.

    first_skips   the first offset of each type of skipped events that is not in the ledger
    position_min  up to which the backlog has described the records before
    """

    def __init__(
        self,
        backlog: Backlog,
        inherited: InheritedNote | None,
        *,
        leader_epoch: int,
        first_skips: Mapping[str, int],
        position_min: int,
    ) -> None:
        self._backlog = backlog
        self._inherited = inherited
        self._leader_epoch = leader_epoch
        self._open_types = {name_type(type_name): offset for type_name, offset in first_skips.items()}
        is_catching_up = inherited is not None and backlog.read_end < inherited.done.end
        self._unread = inherited if is_catching_up else None  # the inherited note, while it describes unread records
        self.position = max(position_min, backlog.read_end if self._unread else backlog.done_end)
        self._read_open_count = bisect_left(backlog.unfinished, self.position)
        self.open_count = self._read_open_count
        self._first_open = self.position
        if self._unread:
            self._first_open, unread_open_count = self._unread.measure_open(self.position)
            self.open_count += unread_open_count
        if self._read_open_count:
            self._first_open = backlog.unfinished[0]

    def describe(self, *, names_keys: bool = False) -> DoneRecords:
        """Return the whole note. With `names_keys`, a key with many waiting records has a name in place of them."""
        open_names, named_offsets = self._name_keys() if names_keys else ({}, set())
        open_offsets = self._backlog.unfinished[: self._read_open_count]
        note = self._build([offset for offset in open_offsets if offset not in named_offsets], open_names)
        return note.continue_with(self._unread.done, self.position) if self._unread else note

    def describe_change(self, earlier_position: int) -> JournalEntry:
        """Return what has changed since the note that had this `position`."""
        unfinished = self._backlog.unfinished
        note = self._build(unfinished[bisect_left(unfinished, earlier_position) : self._read_open_count], {})
        if self._unread:
            note = note.continue_with(self._unread.done._replace(open_ranges=()), self.position)
        finished = collect_ranges(sorted(self._backlog.done_since_note))
        return JournalEntry(note, (earlier_position, self.position), finished)

    def point_to(self, name: str, entry_count: int, last_entry: JournalEntry) -> JournalPointer:
        """Return the pointer to a journal that ends with this note."""
        return JournalPointer(
            name=name,
            entry_count=entry_count,
            end=last_entry.note.end,
            leader_epoch=last_entry.note.leader_epoch,
            first_open=self._first_open,
            open_count=self.open_count,
        )

    def _build(self, open_offsets: list[int], open_names: Mapping[bytes, int]) -> DoneRecords:
        names = dict(open_names)
        # If such a record runs again, so must the later ones of its key, or it would overwrite what they have done.
        for offset, key in self._backlog.overtaken.items():
            if offset < self.position and not isinstance(key, int):
                name = name_key(key)
                names[name] = min(offset, names.get(name, offset))
        return DoneRecords(
            end=self.position,
            leader_epoch=self._leader_epoch,
            open_ranges=collect_ranges(open_offsets),
            open_names=names,
            open_types=self._open_types,
        )

    def _name_keys(self) -> tuple[dict[bytes, int], set[int]]:
        """Return `open_names` for the keys with many records, and the offsets that these stand for."""
        earlier = None if self._inherited is None else self._inherited.done
        open_names = {}
        named_offsets: set[int] = set()
        for key, line in self._backlog.lines.items():
            if len(line) < NAMED_RECORDS_MIN or isinstance(key, int):
                continue
            name = name_key(key)
            # Before this offset, an earlier owner may have done records of the key.
            first_offset = 0 if earlier is None else earlier.open_names.get(name, earlier.end)
            offsets = [item.offset for item in line if first_offset <= item.offset < self.position]
            if len(offsets) >= NAMED_RECORDS_MIN:
                open_names[name] = offsets[0]
                named_offsets.update(offsets)
        return open_names, named_offsets
