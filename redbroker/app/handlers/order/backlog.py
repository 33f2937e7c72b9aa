"""The records of one partition that have not started, and which of them the order of their keys lets start.

A record is not ready while its key is

    running   an earlier record of the key is in a call
    held      the first record of the key has failed, and the later ones must not pass it

A partition that makes one call at a time does not sort its records by key until one fails, which saves time.
There is no clock and no I/O here.
"""

from bisect import bisect_left, insort
from collections.abc import Sequence

from redbroker.app.handlers.order.item import Item, Key, by_offset
from redbroker.app.handlers.order.progress import Progress

HELD_BYTES_MAX = 8 * 1024 * 1024
"""So much of the records that must wait stays in memory. The others are read again when it is their turn."""


class Backlog(Progress):
    """Keeps the records of a partition in the order of their keys. Its base class knows which offsets are done.

    first_offset  that of the first record
    is_parallel   whether several calls run at once, so that a key must be locked while its record runs
    """

    def __init__(self, first_offset: int, *, is_parallel: bool) -> None:
        super().__init__(first_offset)
        self.is_parallel = is_parallel
        self.lines: dict[Key, list[Item]] = {}
        """For each key, its records that have not started, the oldest first.

        It is empty while the records are not sorted by key. Then they are all in `ready`.
        """
        self.ready: list[Item] = []
        """The first record of each line whose key neither runs nor is held, the oldest first."""
        self.running_keys: set[Key] = set()
        """The keys with a record in a call. Without `is_parallel`, only held keys are entered."""
        self.held_keys: set[Key] = set()
        """The keys whose records are kept out of `ready`, because one of them has failed."""
        self.held_count = 0
        """The number of records in the lines of `held_keys`."""
        self.is_after_failure = False
        """True from the failure of a record until all records are done. Keys can be held only in that time."""
        self.broken_offset: int | None = None
        """Where the last batch begins that cannot be decoded. Its keys are unknown, so nothing may pass it."""
        self.has_ever_put_back = False
        """Whether a call has ever left a record to do again."""
        self._held_bytes = 0  # the sum of `Item.counted_bytes`

    def count_records(self, key: Key) -> int:
        """Return how many records a key has whose first one has failed, including that one if it runs."""
        count = len(self.lines.get(key, ()))
        if key in self.running_keys:
            count += 1
        return max(1, count)

    # --- the way of a record -------------------------------------------------------------------------------------

    def add(self, item: Item, end_offset: int) -> None:
        """Add the next record that is read, which ends before `end_offset`: a broken batch has several offsets.

        Records are sorted into a line for each key only if calls run in parallel, or since a failure.
        """
        self.unfinished.append(item.offset)
        self.read_end = end_offset
        if self.is_parallel or self.lines or self.held_keys:
            self._add_to_line(item)
        else:  # one call at a time keeps the order of all keys
            self.ready.append(item)

    def take(self, item: Item) -> None:
        """Remove a record that starts: one of `ready`, or the first of a key that is held after a failure.

        If another call could start a record of its key meanwhile, lock the key. Call `unlock` after the call.
        """
        if not self.lines:  # the records are not sorted by key
            self.ready.remove(item)
            return
        key = item.key
        self._unlist_line(key)
        if self.is_parallel or key in self.held_keys:
            self.running_keys.add(key)
        del self.lines[key][0]
        if not self.lines[key]:
            del self.lines[key]
        self._list_line(key)

    def take_batch(self, size: int) -> list[Item]:
        """Remove and return up to `size` of the oldest ready records, as long as they have the same `part`."""
        if not self.lines:  # calls are serial and none has failed, so `ready` has all unstarted records
            batch = self.ready[:size]
            del self.ready[:size]
            return batch
        batch = []
        part = self.ready[0].part
        while self.ready and len(batch) < size and self.ready[0].part is part:
            batch.append(self.ready[0])
            self.take(self.ready[0])
        return batch

    def lock(self, key: Key) -> None:
        """Keep the records of a key from becoming ready until `unlock`, as if one of them were running."""
        self._unlist_line(key)
        self.running_keys.add(key)
        self._list_line(key)

    def unlock(self, key: Key) -> None:
        """Note that no record of this key runs any more. Its next record becomes ready, unless the key is held."""
        if key in self.running_keys:
            self._unlist_line(key)
            self.running_keys.remove(key)
            self._list_line(key)

    def finish(self, items: Sequence[Item]) -> None:
        """Note that these records of one call are done. They must be in the order of their offsets.

        After a failure, also forget their attempts, and free their share of the memory for waiting records. That state
        ends when no record is left.
        """
        super().finish(items)
        if self.is_after_failure:
            for item in items:
                self._held_bytes -= item.counted_bytes
                self.attempts.pop(item.offset, None)
            self.is_after_failure = bool(self.unfinished)

    # --- after a failure -----------------------------------------------------------------------------------------

    def note_failure(self) -> None:
        """Note that a record must run again, and prepare for keys that wait."""
        self.is_after_failure = True
        self.has_ever_put_back = True
        self.sort_by_key()

    def put_back(self, item: Item) -> None:
        """Return a record whose call has ended, and which is not done, to its place in the queue (line) of its key."""
        self.note_failure()
        self._unlist_line(item.key)
        insort(self.lines.setdefault(item.key, []), item, key=by_offset)
        self._list_line(item.key)

    def sort_by_key(self) -> None:
        """Put the records into `lines`, so that one key can wait alone, unless they are there already."""
        if self.lines:
            return
        items = self.ready
        self.ready = []
        for item in items:
            self._add_to_line(item)

    def note_broken(self, offset: int) -> None:
        """Note that the record at this offset stands for a batch that cannot be decoded, and will fail."""
        self.broken_offset = offset
        self.is_after_failure = True

    @property
    def has_broken_batch(self) -> bool:
        """Whether a batch that cannot be decoded is not done."""
        return self.broken_offset is not None and self.broken_offset in self.unfinished

    def hold(self, key: Key) -> None:
        """Keep the records of a key that has failed from starting until `let_go`, and limit their memory.

        The key must have a line: its queue of records that have not started.
        """
        self._unlist_line(key)
        self.held_keys.add(key)
        self._list_line(key)
        self.is_after_failure = True
        line = self.lines[key]
        self.limit_memory(line[0])  # the loop may end before this one, which has just failed
        for item in reversed(line):
            if item.has_waited:  # and so have the earlier ones
                break
            self.limit_memory(item)

    def let_go(self, key: Key) -> None:
        """Let the records of a key become ready again, if it is held."""
        if key in self.held_keys:
            self._unlist_line(key)
            self.held_keys.remove(key)
            self._list_line(key)

    def limit_memory(self, item: Item) -> None:
        """Count the memory of a record that must wait, once. Beyond `HELD_BYTES_MAX`, drop its value instead."""
        if item.counted_bytes > 0:  # it is counted already
            return
        if self._held_bytes < HELD_BYTES_MAX:
            item.wait_in_memory()
            self._held_bytes += item.counted_bytes
        else:
            item.wait_in_log()

    # --- inside --------------------------------------------------------------------------------------------------

    def _add_to_line(self, item: Item) -> None:
        """Append a record to the queue (line) of its key. It is ready if nothing of that key is before it."""
        key = item.key
        line = self.lines.setdefault(key, [])
        line.append(item)
        if key in self.held_keys:  # an earlier record of the key has failed, so this one may wait for long
            self.held_count += 1
            self.limit_memory(item)
        elif len(line) == 1 and key not in self.running_keys:
            self.ready.append(item)

    def _unlist_line(self, key: Key) -> None:
        """Take the line of a key out of `ready` or `held_count`, which are derived from the lines.

        A line is the queue of a key's records. `ready` has its first one, unless the key runs or is held by a failure.
        Call this before a change of the line, or of whether its key runs or is held. Call `_list_line` afterwards.
        """
        line = self.lines.get(key, ())
        if key in self.held_keys:
            self.held_count -= len(line)
        elif line and key not in self.running_keys:
            del self.ready[bisect_left(self.ready, line[0].offset, key=by_offset)]

    def _list_line(self, key: Key) -> None:
        """Add the line of a held key to `held_count`, or else its first record to `ready`, unless the key runs.

        A line is the queue of a key's records, and a key is held after a failure. This ends a change of the line that
        has begun with `_unlist_line`.
        """
        line = self.lines.get(key, ())
        if key in self.held_keys:
            self.held_count += len(line)
        elif line and key not in self.running_keys:
            insort(self.ready, line[0], key=by_offset)
