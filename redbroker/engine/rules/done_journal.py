"""A note of done records (`done_records.py`) as a journal: a whole note, and then its changes. There is no I/O here.

A commit has only a `JournalPointer`, which says how many entries count. So an entry is stored before its commit, and
counts exactly when that does, also in a transaction. Each commit adds only what has changed, however many records wait.

Each owner of a partition begins a journal of its own, and no entry is ever changed. So a process that has lost its
partition cannot harm the next one. If Redis loses entries, the earlier ones still make a true note, which says less.
"""

import re
import secrets
import zlib
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from redbroker.engine.rules.done_records import PREFIX, TERMINATOR, DoneRecords, decompress, find_word, read_done
from redbroker.engine.rules.ranges import (
    Range,
    clip_ranges,
    encode_ranges,
    encode_varints,
    read_ranges,
    read_varint,
    subtract_ranges,
)

POINTER_PREFIX = PREFIX + "journal:"
NAME = re.compile(r"[0-9a-f]{16}")
POINTER = re.compile(rf"({NAME.pattern})" + r":([0-9]{1,19})" * 5)
ENTRIES_MAX = 10_000


class JournalPointer(NamedTuple):
    """The first `entry_count` entries of the journal `name` are the note of a commit.

    The other fields sum that note up, so that a lag needs no entries: `open_count` records from `first_open` to
    before `end` are not done.
    """

    name: str
    entry_count: int
    end: int
    leader_epoch: int
    first_open: int
    open_count: int

    def format(self, committed_offset: int) -> str:
        """Return the word for the metadata. It names the offset, because a tool may move that and keep the metadata."""
        fields = (self.name, self.entry_count, self.end, self.leader_epoch + 1, self.first_open, self.open_count)
        return f"{POINTER_PREFIX}{committed_offset}:{':'.join(map(str, fields))}{TERMINATOR}"


class JournalEntry(NamedTuple):
    """A change of a note. The first entry of a journal describes all records, from 0 to `note.end`.

    note      the new note, but with only the open ranges that lie in `described`, and the attempts that are new
    described the offsets that have been read since the last entry
    finished  earlier records that have been done since
    """

    note: DoneRecords
    described: Range
    finished: Sequence[Range] = ()

    @classmethod
    def from_note(cls, note: DoneRecords) -> JournalEntry:
        """Return the first entry of a journal."""
        return cls(note, described=(0, note.end))

    def pack(self) -> bytes:
        """Return the entry as it is stored."""
        numbers = encode_varints([*self.described, len(self.finished)])
        return zlib.compress(numbers + encode_ranges(self.finished) + self.note.encode())


def create_name() -> str:
    """Return a name that no other journal has."""
    return secrets.token_hex(8)


def parse_pointer(committed_offset: int, metadata: str) -> JournalPointer | None:
    """Return where the journal of a commit is, which lists the done records after its offset, with a summary of it.

    None if the metadata has no such pointer, or one that is damaged or was made for another offset.
    """
    match = POINTER.fullmatch(find_word(metadata, f"{POINTER_PREFIX}{committed_offset}:") or "")
    if match is None:
        return None
    entry_count, end, next_epoch, first_open, open_count = map(int, match.groups()[1:])
    if not 0 < entry_count <= ENTRIES_MAX:
        return None
    # The leader epoch is stored plus 1, because it can be -1.
    return JournalPointer(match[1], entry_count, end, next_epoch - 1, first_open, open_count)


def drop_pointer(committed_offset: int, metadata: str) -> str:
    """Return the metadata for a copy of a commit that does not get its journal."""
    pointer = parse_pointer(committed_offset, metadata)
    return metadata if pointer is None else metadata.replace(pointer.format(committed_offset), "").strip()


def replay(packed_entries: Iterable[bytes]) -> DoneRecords | None:
    """Return which records are done according to a journal. None without entries, or if one is damaged.

    The first entry is a whole list (`note`): all records before its `end` are done, except the `open_ranges`. Each
    later one replaces the open ranges in the offsets that it has `described`, and names earlier records that have
    `finished`. It also replaces the attempts of the records that have failed since. The other fields come from the last
    entry.
    """
    try:
        entries = [_unpack(packed) for packed in packed_entries]
    except ValueError:
        return None
    if not entries:
        return None
    first, *changes = entries
    if not changes:
        return first.note
    # The changes describe ascending offsets, and a record finishes only after it was described. So all can be
    # applied at once.
    open_ranges = subtract_ranges(first.note.open_ranges, [(changes[0].described[0], changes[-1].described[1])])
    finished: list[Range] = []
    attempts = dict(first.note.attempts)
    for change in changes:
        attempts.update(change.note.attempts)
        open_ranges += change.note.open_ranges
        finished += change.finished
    note = changes[-1].note
    open_ranges = subtract_ranges(sorted(open_ranges), sorted(finished))
    note = note._replace(open_ranges=clip_ranges(open_ranges, 0, note.end))
    open_attempts = {offset: used for offset, used in attempts.items() if not note.contains(offset, key=None)}
    return note._replace(attempts=open_attempts)


def _unpack(packed: bytes) -> JournalEntry:
    data = iter(decompress(packed))
    described_start, described_end, finished_count = [read_varint(data) for _ in range(3)]
    finished = read_ranges(data, finished_count)
    return JournalEntry(read_done(data), (described_start, described_end), finished)
