"""Writes the journal of done records (`engine/rules/done_journal.py`) of one owned partition."""

from typing import TYPE_CHECKING, NamedTuple

from redbroker.engine.rules.done_journal import ENTRIES_MAX, JournalEntry, JournalPointer, create_name

if TYPE_CHECKING:
    from redbroker.app.handlers.commit.own_note import OwnNote
    from redbroker.app.handlers.order.progress import Progress
    from redbroker.base.types import TopicPartition
    from redbroker.engine.interface import ClientDoneJournals

ENTRY_BYTES = 100
"""What an entry costs Redis and its readers, besides its content."""
CHANGE_BYTES_MIN = 32_768
"""A new journal begins when the changes are larger than this, and than the first entry. So each pays a fixed share."""


class _Journal(NamedTuple):
    """A journal that ends as `pointer` says, and whose further entries may have `bytes_left`."""

    pointer: JournalPointer
    bytes_left: int

    @property
    def has_room(self) -> bool:
        """Whether another entry may follow. If not, a new journal is cheaper for its readers."""
        return self.bytes_left >= 0 and self.pointer.entry_count < ENTRIES_MAX


class JournalWriter:
    """Appends to a journal, and begins a new one when the changes have become large, or an append has failed."""

    def __init__(self, journals: ClientDoneJournals, group: str, partition: TopicPartition, progress: Progress) -> None:
        self._journals = journals
        self._group = group
        self._partition = partition
        self._progress = progress
        self._current: _Journal | None = None  # None if the next note must begin a new journal
        self._stored_end = 0  # `OwnNote.own_end` of the last stored note
        self._stored_attempt_count = 0  # its `attempt_count`
        self._names: set[str] = set()  # of the journals that Redis may have: begun by this member, or inherited

    def delete_when_unused(self, name: str) -> None:
        """Add an earlier owner's journal to those that `give_up_unused` returns once no commit points to them."""
        self._names.add(name)

    async def write(self, note: OwnNote) -> JournalPointer | None:
        """Append what is done now to the journal: a list of done records in Redis, too long for a commit's metadata.

        Return the pointer for the metadata, which names the journal and its number of entries. Return None if Redis has
        lost earlier entries. After that, or after a KafkaError, the next call begins a new journal.
        """
        journal, packed_entry = self._build_entry(note)
        pointer = journal.pointer
        self._names.add(pointer.name)
        self._progress.collect_newly_done(note.own_end)  # for the next entry, which has only the changes
        offsets_in_entry = self._progress.newly_done.copy()  # more records can be done during the request
        self._current = None  # after an error, it is unknown what the journal ends with
        index = pointer.entry_count - 1
        if not await self._journals.append(self._group, self._partition, pointer.name, index, packed_entry):
            return None
        self._progress.forget_newly_done(offsets_in_entry)
        self._current = journal
        self._stored_end = note.own_end
        self._stored_attempt_count = note.attempt_count
        return pointer

    def begin_anew(self) -> None:
        """Let the next write begin a new journal, because no entry can take back what an earlier one calls done."""
        self._current = None

    def contains(self, offset: int, _key: bytes | None) -> bool:
        """Return whether the last stored note says that this member has done a record."""
        progress = self._progress
        return offset < self._stored_end and progress.is_done(offset) and offset not in progress.newly_done

    def give_up_unused(self, metadata: str) -> set[str]:
        """Forget the journals that a stored commit does not name. Return their names, so that they can be deleted.

        A journal is a list of done records in Redis, which only counts while the `metadata` of the commit points to it.
        """
        if self._current is not None and self._current.pointer.name not in metadata:
            self._current = None  # the next write begins a new journal
        unused_names = {name for name in self._names if name not in metadata}
        self._names -= unused_names
        if not self._names:
            self._progress.stop_collecting()  # only a journal's next entry needs the newly done offsets
        return unused_names

    def _build_entry(self, note: OwnNote) -> tuple[_Journal, bytes]:
        """Return the journal of done records as it will be with one more entry, and that entry. Nothing is stored.

        If the current journal has room, the entry has only the changes since the last one. Otherwise it has the whole
        `note` of what is done, and begins a new journal, whose changes may get about as large as this first entry.
        """
        current = self._current
        # After a failover, other records can have the offsets for which earlier entries have attempts.
        if current is not None and current.has_room and current.pointer.leader_epoch == note.leader_epoch:
            entry = note.describe_change(self._stored_end, self._stored_attempt_count)
            packed_entry = entry.pack()
            pointer = note.point_to(current.pointer.name, current.pointer.entry_count + 1, entry)
            bytes_left = current.bytes_left - len(packed_entry) - ENTRY_BYTES
        else:
            entry = JournalEntry.from_note(note.describe_all())
            packed_entry = entry.pack()
            pointer = note.point_to(create_name(), 1, entry)
            bytes_left = max(CHANGE_BYTES_MIN, len(packed_entry))
        return _Journal(pointer, bytes_left), packed_entry
