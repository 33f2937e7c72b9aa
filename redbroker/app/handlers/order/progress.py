"""Which records of one partition are done. Commits and their notes are made from this. There is no I/O here.

first_offset            first_unfinished             done_end                read_end
     │      all done           │     some are done      │      none is done      │    not read yet
"""

import itertools
from bisect import bisect_left, insort
from collections.abc import Sequence

from redbroker.app.handlers.order.item import Item
from redbroker.engine.rules.used_attempts import UsedAttempts


class Progress:
    """The offsets that are read and done since this member got the partition, whose first record has `first_offset`.

    `Backlog` extends it with the records themselves. As a part of that, this would cost a call for each record.
    """

    def __init__(self, first_offset: int) -> None:
        self._first_offset = first_offset
        self.unfinished: list[int] = []
        """The offsets of all records that are read and not done, ascending."""
        self.read_end = first_offset
        """The offset after the newest record that is read."""
        self.done_end = 0
        """All records that are done lie before this offset."""
        self.done_count = 0
        self._collected_end = 0
        self.newly_done: set[int] = set()
        """The offsets before `_collected_end` that are done, and that the journal of done records does not have yet."""
        self.attempts: dict[int, UsedAttempts] = {}
        """Those that unfinished records have used, by offset, if they are limited. The latest failure is the last."""
        self.attempt_count = 0
        """How often `note_attempts` was called."""

    @property
    def change_count(self) -> int:
        """A number that grows whenever a note would say something new."""
        return self.done_count + self.attempt_count

    @property
    def first_unfinished(self) -> int:
        """The offset of the oldest record that is not done, or else of the next one that will be read."""
        return self.unfinished[0] if self.unfinished else self.read_end

    @property
    def committable(self) -> int | None:
        """The offset to commit, below which all records are done. None until the first record is done."""
        offset = self.first_unfinished
        return None if offset == self._first_offset else offset

    def is_done(self, offset: int) -> bool:
        """Return whether a record that has been read is done."""
        index = bisect_left(self.unfinished, offset)
        return self.unfinished[index : index + 1] != [offset]

    def pass_over(self, end_offset: int) -> None:
        """Note that the next record, which ends before `end_offset`, is read, and was done by an earlier owner."""
        self.read_end = end_offset
        self.done_end = end_offset
        self.done_count += 1

    def finish(self, items: Sequence[Item]) -> None:
        """Note that these records are done. They must be in the order of their offsets."""
        unfinished = self.unfinished
        count = len(items)
        last_offset = items[-1].offset
        if unfinished[count - 1] == last_offset:  # they are the oldest ones
            del unfinished[:count]
        else:
            for item in items:
                del unfinished[bisect_left(unfinished, item.offset)]
        self.done_end = max(self.done_end, last_offset + 1)
        self.done_count += count
        if items[0].offset < self._collected_end:  # the stored list of done records (the journal) must add these
            self.newly_done.update(item.offset for item in items if item.offset < self._collected_end)

    def reopen(self, offset: int) -> None:
        """Note that a record which was done must run again. The journal of done records must then begin anew."""
        insort(self.unfinished, offset)
        self.newly_done.discard(offset)

    def note_attempts(self, offset: int, used: UsedAttempts) -> None:
        """Note the attempts that a record has used, so that the next owner of the partition continues with them."""
        self.attempts.pop(offset, None)  # moves it to the end
        self.attempts[offset] = used
        self.attempt_count += 1

    # --- for the journal, which stores only what has changed since its last entry --------------------------------

    def find_new_attempts(self, earlier_count: int) -> dict[int, UsedAttempts]:
        """Return the attempts that were noted since `attempt_count` was `earlier_count`, and perhaps some others."""
        return dict(itertools.islice(reversed(self.attempts.items()), self.attempt_count - earlier_count))

    def collect_newly_done(self, end_offset: int) -> None:
        """From now on, add each record before `end_offset` to `newly_done` when it is done."""
        self._collected_end = end_offset

    def forget_newly_done(self, stored_offsets: set[int]) -> None:
        """Remove offsets from `newly_done`, because the journal has stored that they are done."""
        self.newly_done -= stored_offsets

    def stop_collecting(self) -> None:
        """Keep `newly_done` empty from now on, because the partition has no journal any more."""
        self._collected_end = 0
        self.newly_done.clear()
