"""Collects the records that a call of a batch handler leaves to do, and says in which parts they run again.

If the handler raises, it is called with halves, until a record fails alone:

    0 1 2 3 4 5 6 7   raises
    0 1 2 3           returns
            4 5 6 7   raises
            4 5       raises
            4         returns
              5       raises: only this record uses an attempt
                6 7   returns

Each part is a call of its own, so its records are done when it returns. The executor starts the parts in their order,
and leaves out the records of keys that have begun to wait: see `order/waiting_batches.py`.
"""

from collections.abc import Callable, Sequence

from redbroker.app.handlers.order.item import Key, by_offset
from redbroker.app.handlers.order.partition_work import Failure, NotDone
from redbroker.client.types import ConsumerRecord


class LeftRecords:
    """The records of one call that are not done. `choose_key` returns the key by which a record is ordered."""

    def __init__(self, choose_key: Callable[[ConsumerRecord], Key]) -> None:
        self._choose_key = choose_key
        self._records: list[ConsumerRecord] = []
        self._failures: list[Failure] = []
        self._first_offsets: dict[Key, int] = {}
        self._blocked_keys: dict[Key, int] = {}  # each with the offset of its failed record
        self._parts: list[Sequence[ConsumerRecord]] = []

    @property
    def offsets(self) -> set[int]:
        """The offsets of all records that are left."""
        return {record.offset for record in self._records}

    def has_earlier(self, record: ConsumerRecord) -> bool:
        """Return whether an earlier record of the same key is left."""
        return self._first_offsets.get(self._choose_key(record), record.offset) < record.offset

    def is_held_back(self, record: ConsumerRecord) -> bool:
        """Return whether an earlier record of the same key has failed, and is left."""
        if not self._blocked_keys:
            return False
        return self._blocked_keys.get(self._choose_key(record), record.offset) < record.offset

    def add(self, record: ConsumerRecord) -> None:
        """Leave a record that runs again without using an attempt."""
        key = self._choose_key(record)
        self._records.append(record)
        self._first_offsets[key] = min(record.offset, self._first_offsets.get(key, record.offset))

    def add_failed(self, record: ConsumerRecord) -> None:
        """Leave a record that has failed, and so hold back the later ones of its key."""
        key = self._choose_key(record)
        self.add(record)
        self._blocked_keys[key] = min(record.offset, self._blocked_keys.get(key, record.offset))

    def add_wait(self, failure: Failure) -> None:
        """Leave a failed record that must wait."""
        self.add_failed(failure.record)
        self._failures.append(failure)

    def keep_together(self, records: Sequence[ConsumerRecord]) -> None:
        """Let these records have a call of their own, as far as they are left."""
        self._parts.append(records)

    def split(self, records: Sequence[ConsumerRecord]) -> None:
        """Let each half of these records have a call of its own, as far as they are left."""
        middle = len(records) // 2
        self.keep_together(records[:middle])
        self.keep_together(records[middle:])

    def isolate(self, records: Sequence[ConsumerRecord], index: int, *, splits_rest: bool) -> None:
        """Let the record at `index` run alone, between a call with those before it, and one or two with the rest."""
        self.keep_together(records[:index])
        self.keep_together([records[index]])
        if splits_rest:
            self.split(records[index + 1 :])
        else:
            self.keep_together(records[index + 1 :])

    def raise_if_any(self) -> None:
        """Raise `NotDone` with the records that are left, if there are any.

        Only the first record of a key can wait. A later one that has failed runs again after it.
        """
        if not self._records:
            return
        failures = [failure for failure in self._failures if not self.has_earlier(failure.record)]
        waiting_offsets = {failure.record.offset for failure in failures}
        others = [record for record in self._records if record.offset not in waiting_offsets]
        raise NotDone(failures, sorted(others, key=by_offset), self._parts)
