"""The position of a group in a partition: its committed offset, and what is done beyond it. There is no I/O here."""

from collections.abc import Sequence
from typing import NamedTuple

from redbroker.engine.rules.done_journal import JournalPointer, parse_pointer, replay
from redbroker.engine.rules.done_records import DoneRecords, parse_done
from redbroker.engine.rules.ranges import Range, clip_ranges, count_offsets, subtract_ranges
from redbroker.engine.rules.used_attempts import NO_ATTEMPTS


class OpenRecords(NamedTuple):
    """What is not done in a range: `listed_count` records before `rest_start`, and all records from there on.

    Only the log shows which offsets of that rest are records. `first_offset` is the first offset that is not done.
    """

    listed_count: int
    first_offset: int
    rest_start: int


class GroupPosition(NamedTuple):
    """All records before `offset` are done, and those in `done`. The offset is -1 without a commit.

    Without the key of a record, it is done only if it is before `known_end`.
    """

    offset: int
    done: DoneRecords | None = None

    @classmethod
    def parse(cls, offset: int, metadata: str, journal_entries: Sequence[bytes]) -> GroupPosition:
        """Return the position of a commit: its offset, and which records after it are done.

        Their list is in the metadata, or in a journal that the metadata names: then pass its entries. If some entries
        are lost, a list in the metadata comes first. Without one, the remaining entries are still true, but say less.
        """
        pointer = parse_pointer(offset, metadata)
        if pointer is not None and len(journal_entries) == pointer.entry_count:
            return cls(offset, replay(journal_entries))
        return cls(offset, parse_done(offset, metadata) or replay(journal_entries))

    def is_done(self, offset: int, key: bytes | None) -> bool:
        """Return whether the group is done with a record."""
        return offset < self.offset or (self.done is not None and self.done.contains(offset, key))

    @property
    def known_end(self) -> int:
        """The offset before which it does not depend on its key whether a record is done."""
        if self.done is None:
            return self.offset
        return max(self.offset, min([self.done.end, *self.done.open_names.values()]))

    def list_done(self, start: int, end: int) -> list[Range]:
        """Return the offsets from `start` to before `end` that are done. They include transaction markers."""
        known_ranges = clip_ranges([(0, max(0, self.known_end))], start, end)
        return subtract_ranges(known_ranges, self._list_open(start, end))

    def find_open(self, start: int, end: int) -> OpenRecords:
        """Return what is not done from `start` to before `end`."""
        rest_start = max(start, min(self.known_end, end))
        open_ranges = self._list_open(start, end)
        first_offset = open_ranges[0][0] if open_ranges else rest_start
        return OpenRecords(count_offsets(open_ranges), first_offset, rest_start)

    def advance_to(self, offset: int) -> GroupPosition:
        """Return the position in which all records before `offset` are done, too. The others begin at attempt 1."""
        if self.done is None or self.done.end <= offset:
            return GroupPosition(offset)
        open_ranges = clip_ranges(self.done.open_ranges, offset, self.done.end)
        return GroupPosition(offset, self.done._replace(open_ranges=open_ranges, attempts=NO_ATTEMPTS))

    def cut_at(self, end: int) -> GroupPosition:
        """Return the position without what its note says from `end` on."""
        if self.done is None or self.done.find_described_end() <= end:
            return self
        return self._replace(done=self.done.cut_at(end))

    def build_pointer(self, journal_name: str) -> JournalPointer:
        """Return what a commit stores to refer to a new journal, whose only entry is `done`: its name and a summary.

        With the summary, a lag needs no entries. `open_count` has the listed records that are not done, and all offsets
        from `rest_start` on, where that depends on the key of a record.
        """
        assert self.done is not None
        open_records = self.find_open(self.offset, self.done.end)
        return JournalPointer(
            name=journal_name,
            entry_count=1,
            end=self.done.end,
            leader_epoch=self.done.leader_epoch,
            first_open=open_records.first_offset,
            open_count=open_records.listed_count + max(0, self.done.end - open_records.rest_start),
        )

    def _list_open(self, start: int, end: int) -> list[Range]:
        if self.done is None:
            return []
        return clip_ranges(self.done.open_ranges, max(start, self.offset), min(end, self.known_end))


def find_done_end(offset: int, metadata: str) -> int:
    """Return the offset after the newest record that a commit calls done."""
    note = parse_pointer(offset, metadata) or parse_done(offset, metadata)
    return offset if note is None else max(offset, note.end)
