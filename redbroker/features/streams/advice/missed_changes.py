"""Notices that a record of a lookup and a change of its row have come in the wrong order, where no store shows it.

    record 12:05, then change 12:03     the record is joined already
    deletion 12:05, then record 12:03   the table does not know that it had the row

This only warns. The change may have left the row as it was, so a count could rise although all results are right.
"""

from collections import deque
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.advice import Advice
from redbroker.features.streams.state.timestamps import format_time

if TYPE_CHECKING:
    from redbroker.client.values.serdes import Serde
    from redbroker.features.streams.advice.task import WatchedTask
    from redbroker.features.streams.plan.lookups import LookupShape
    from redbroker.features.streams.state.records import Records


KEYS_MAX = 10_000
"""At least so many records are remembered, in whole batches, and so many deletions."""

MISSED = (
    "A change with the time {time} reached {lookup} out of order. Records with the same or a later time can have"
    " missed it."
)
JOIN_AS_STREAM = "join the results that make the table as a stream, with before=, after= and grace="
MISSED_ROW_OF_TOPIC = Advice(
    __name__,
    MISSED,
    fix="let records wait for changes, with history= of the table (and no ttl=) and grace= of the join. To add"
    " history=, reset the app.",
    needs_reset=True,
)
MISSED_DELAYED_RESULT = Advice(__name__, MISSED, fix=JOIN_AS_STREAM + ".")
MISSED_HELD_RESULT = Advice(
    __name__,
    MISSED,
    fix=JOIN_AS_STREAM + ". If a partition without records has held the change back, RedBroker(…, strict_order=True)"
    " helps.",
)
MISSED_OTHER_RESULT = Advice(
    __name__,
    MISSED,
    fix="write the records that make the table in the order of time, and before those of the stream.",
)
MISSED_BY_TABLE_INPUT = {
    "topics": MISSED_ROW_OF_TOPIC,
    "delayed": MISSED_DELAYED_RESULT,
    "timers": MISSED_HELD_RESULT,
    "other": MISSED_OTHER_RESULT,
}
ROW_DELETED_LATER = Advice(
    __name__,
    "A record with the time {time} got no row in {lookup}, but its row can have been deleted after that time.",
    fix="keep earlier rows, with app.table(…, history=…) and without ttl=. To add history=, reset the app.",
    needs_reset=True,
)
WINDOW_NOT_KEPT = Advice(
    __name__,
    "A record with the time {time} got no row in {lookup}, because its window has closed.",
    fix="keep closed windows for longer, with retention=.",
)


class TimeRange(NamedTuple):
    """The times of one key from `first_ms` to `last_ms`, both included."""

    key: Any
    first_ms: int
    last_ms: float


class KeyBatch(NamedTuple):
    """The keys and times of a batch, and the latest of these times."""

    keys: Sequence[Any]
    times_ms: Sequence[int]
    latest_ms: int


class RecentKeys:
    """The keys and times of the last batches. They are only searched if something is out of order."""

    def __init__(self, key: Serde) -> None:
        self._encode = key.encode
        self._batches: deque[KeyBatch] = deque()
        self._count = 0
        self._unaccepted_count = 0  # of batches
        self._forgotten_ms = -1
        self.latest_ms = -1

    def forget_until(self, time_ms: int) -> None:
        """Assume that any key has come at any time up to `time_ms`."""
        self._forgotten_ms = max(self._forgotten_ms, time_ms)
        self.latest_ms = max(self.latest_ms, time_ms)

    def add(self, records: Records) -> None:
        """Remember a batch."""
        if not records.keys:
            return
        batch = KeyBatch(records.keys, records.times_ms, max(records.times_ms))
        self._batches.append(batch)
        self._count += len(batch.keys)
        self._unaccepted_count += 1
        self.latest_ms = max(self.latest_ms, batch.latest_ms)

    def find(self, ranges: Sequence[TimeRange]) -> TimeRange | None:
        """Return a range in which its key has come, or may have come and is forgotten. None if there is none."""
        if not ranges:
            return None
        earliest = min(ranges, key=lambda time_range: time_range.first_ms)
        if earliest.first_ms <= self._forgotten_ms:
            return earliest
        ranges_by_key: dict[bytes | None, list[TimeRange]] = {}
        for time_range in ranges:
            ranges_by_key.setdefault(self._encode(time_range.key), []).append(time_range)
        for batch in self._batches:
            if batch.latest_ms < earliest.first_ms:
                continue
            for key, time_ms in zip(batch.keys, batch.times_ms, strict=True):
                if key is None or time_ms < earliest.first_ms:
                    continue
                for time_range in ranges_by_key.get(self._encode(key), ()):
                    if time_range.first_ms <= time_ms <= time_range.last_ms:
                        return time_range
        return None

    def accept(self) -> None:
        """Keep the new batches, and forget the oldest ones beyond `KEYS_MAX`."""
        self._unaccepted_count = 0
        while self._batches and self._count - len(self._batches[0].keys) >= KEYS_MAX:
            oldest = self._batches.popleft()
            self._count -= len(oldest.keys)
            self._forgotten_ms = max(self._forgotten_ms, oldest.latest_ms)

    def roll_back(self) -> None:
        """Remove the batches that are not accepted. They come again, and must not meet themselves."""
        for _ in range(self._unaccepted_count):
            self._count -= len(self._batches.pop().keys)
        self._unaccepted_count = 0


class MissedChanges:
    """Watches the records and the table of one lookup in one task. It warns once, and then does no more work."""

    def __init__(self, task: WatchedTask, name: str, key: Serde, shape: LookupShape) -> None:
        self._counts = task.counts
        self._state = task.state
        self._name = name
        self._shape = shape
        self.reads_windows = bool(shape.windows)
        self._joined = RecentKeys(key)
        self._deleted = RecentKeys(key)
        self._noted = task.state.get_noted_times()
        self._joined_name = f"{name} joined"
        self._deleted_name = f"{name} deleted"
        self._joined_before_start_ms = -1
        self._has_warned = False
        self._is_warning_accepted = False
        self._unordered: list[Records] = []  # the changes of this batch, if some are behind the stream time
        task.state.on_accept.append(self._accept)
        task.state.on_roll_back.append(self._roll_back)
        # An aggregate or join gives a change the time of its row, if that is later. Its input has the true time.
        for store in shape.stores:
            task.state.input_watchers[store].append(self._note_input)

    def note_start(self, *, joined_ms: int, deleted_ms: int) -> None:
        """Note up to which times earlier owners of the task can have joined records, and deleted rows.

        What they have noted limits these times: a new lookup has joined nothing, and many tables never delete a row.
        """
        joined_ms = min(joined_ms, self._noted.get_ms(self._joined_name))
        deleted_ms = min(deleted_ms, self._noted.get_ms(self._deleted_name))
        self._joined.forget_until(joined_ms)
        self._deleted.forget_until(deleted_ms)
        self._joined_before_start_ms = joined_ms

    def check_before_start(self, changes: Records) -> None:
        """Warn if records that were joined before the start can have missed one of these versions of rows."""
        is_before_start = [time_ms <= self._joined_before_start_ms for time_ms in changes.times_ms]
        if any(is_before_start):
            self._check_changes(changes.select_where(is_before_start), is_same_batch=False)

    def _note_input(self, changes: Records) -> None:
        if changes.keys and changes.times_ms != changes.now_ms:
            self._unordered.append(changes)
            self._check_changes(changes, is_same_batch=False)

    def check_mixed_batch(self) -> None:
        """Check the changes of a mixed batch against its own records, which are joined after all of these changes."""
        for changes in self._unordered:
            self._check_changes(changes, is_same_batch=True)
        self._unordered.clear()

    def note_changes(self, changes: Records) -> None:
        """Warn if a record that is joined already should have seen one of these changes. Remember the deletions."""
        if self._has_warned:
            return
        self._check_changes(changes, is_same_batch=False)
        if changes.times_ms != changes.now_ms:
            self._unordered.append(changes)
        is_deletion = [value is None for value in changes.values]
        if any(is_deletion):
            self._deleted.add(changes.select_where(is_deletion))
            self._noted.note(self._deleted_name, self._deleted.latest_ms)

    def _check_changes(self, changes: Records, *, is_same_batch: bool) -> None:
        """Warn if a joined record has the key of one of these changes, and the same or a later time.

        With `is_same_batch`, records that came after the changes are joined, too. They have reached their stream time.
        """
        if self._has_warned or min(changes.times_ms) > self._joined.latest_ms:
            return
        if self._state.is_expiring:  # the deletion can come after records, but these have not seen the expired row
            return
        # Records of one topic with the same time count in the order of their offsets.
        tie_ms = 1 if self._shape.orders_ties else 0
        ranges = [
            TimeRange(key, time_ms + tie_ms, now_ms - 1 if is_same_batch else self._joined.latest_ms)
            for key, time_ms, now_ms in zip(changes.keys, changes.times_ms, changes.now_ms, strict=True)
        ]
        missed = self._joined.find([time_range for time_range in ranges if time_range.first_ms <= time_range.last_ms])
        if missed is not None:
            self._warn(MISSED_BY_TABLE_INPUT[self._shape.table_input], missed.first_ms - tie_ms)

    def note_records(self, records: Records) -> None:
        """Remember records that were joined."""
        if not self._has_warned:
            self._joined.add(records)
            self._noted.note(self._joined_name, self._joined.latest_ms)

    def check_deleted(self, records: Records) -> None:
        """Warn if the row of one of these records, which have got none, was deleted after the record's time."""
        ranges = [
            TimeRange(key, time_ms + 1, now_ms)
            for key, time_ms, now_ms in zip(records.keys, records.times_ms, records.now_ms, strict=True)
            if key is not None and time_ms < min(now_ms, self._deleted.latest_ms)
        ]
        missed = None if self._has_warned else self._deleted.find(ranges)
        if missed is not None:
            self.warn_of_deleted_row(missed.first_ms - 1)

    def warn_of_deleted_row(self, time_ms: int) -> None:
        """Warn that the record with this time has got no row, although there may have been one at that time."""
        if not self._has_warned:
            self._warn(ROW_DELETED_LATER, time_ms)

    def check_closed(self, records: Records) -> None:
        """Warn if one of these records, which have got no row, asks for a window that is not kept any more."""
        if self._has_warned:
            return
        for key, time_ms, now_ms in zip(records.keys, records.times_ms, records.now_ms, strict=True):
            if key is not None and self._is_deleted(key, now_ms):
                self._warn(WINDOW_NOT_KEPT, time_ms)
                return

    def _is_deleted(self, window: Any, now_ms: int) -> bool:
        return any(
            max(window.end_ms + grace_ms, window.start_ms + retention_ms) <= now_ms
            for grace_ms, retention_ms in self._shape.windows
        )

    def _warn(self, advice: Advice, time_ms: int) -> None:
        self._has_warned = True
        finding = advice.about(time=format_time(time_ms), lookup=self._name)
        self._counts.warn(("late", self._name), finding)

    def _accept(self) -> None:
        self._joined.accept()
        self._deleted.accept()
        self._unordered.clear()
        self._is_warning_accepted = self._has_warned

    def _roll_back(self) -> None:
        self._joined.roll_back()
        self._deleted.roll_back()
        self._unordered.clear()
        self._has_warned = self._is_warning_accepted  # that of a failed batch is not logged
