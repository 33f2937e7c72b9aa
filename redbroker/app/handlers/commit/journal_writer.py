"""Writes the journal of done records (`engine/rules/done_journal.py`) of one owned partition."""

from typing import TYPE_CHECKING

from redbroker.engine.rules.done_journal import ENTRIES_MAX, JournalEntry, JournalPointer, create_name

if TYPE_CHECKING:
    from redbroker.app.handlers.commit.own_note import OwnNote
    from redbroker.app.handlers.order.backlog import Backlog
    from redbroker.base.types import TopicPartition
    from redbroker.engine.interface import ClientDoneJournals

ENTRY_BYTES = 100
"""What an entry costs Redis and its readers, besides its content."""
CHANGE_BYTES_MIN = 32_768
"""A new journal begins when the changes are larger than this, and than the first entry. So each pays a fixed share."""


class JournalWriter:
    """Appends to a journal, and begins a new one when the changes have become large, or an append has failed."""

    def __init__(self, journals: ClientDoneJournals, group: str, partition: TopicPartition, backlog: Backlog) -> None:
        self._journals = journals
        self._group = group
        self._partition = partition
        self._backlog = backlog
        self._last: JournalPointer | None = None  # if another entry can follow it
        self._position = 0  # that of the last stored note
        self._bytes_left = 0
        self.names: set[str] = set()
        """The journals that Redis may have: those that this member has begun or inherited."""

    async def write(self, note: OwnNote) -> JournalPointer | None:
        """Store a note, and return its pointer. None if Redis has lost earlier entries. Raises KafkaError."""
        last = self._last
        if last is None or self._bytes_left < 0 or last.entry_count == ENTRIES_MAX:
            entry = JournalEntry.from_note(note.describe())
            pointer = note.point_to(create_name(), 1, entry)
            packed = entry.pack()
            self._bytes_left = max(CHANGE_BYTES_MIN, len(packed))
            self.names.add(pointer.name)
        else:
            entry = note.describe_change(self._position)
            pointer = note.point_to(last.name, last.entry_count + 1, entry)
            packed = entry.pack()
            self._bytes_left -= len(packed) + ENTRY_BYTES
        backlog = self._backlog
        backlog.noted_end = note.position
        noted_offsets = backlog.done_since_note.copy()
        self._last = None  # after an error, it is unknown what the journal ends with
        if not await self._journals.append(self._group, self._partition, pointer.name, pointer.entry_count - 1, packed):
            return None
        backlog.done_since_note -= noted_offsets
        self._last = pointer
        self._position = note.position
        return pointer

    def contains(self, offset: int, _key: bytes | None) -> bool:
        """Return whether the last stored note says that this member has done a record."""
        backlog = self._backlog
        return offset < self._position and backlog.is_done(offset) and offset not in backlog.done_since_note

    def give_up_unused(self, metadata: str) -> set[str]:
        """Forget the journals that a stored commit does not name. Return their names, so that they can be deleted."""
        if self._last is not None and self._last.name not in metadata:
            self._last = None
        unused_names = {name for name in self.names if name not in metadata}
        self.names -= unused_names
        if not self.names:
            self._backlog.stop_noting()
        return unused_names
