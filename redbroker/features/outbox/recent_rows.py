"""Remembers the rows that the handlers of a member have committed to the inbox. There is no I/O here.

A database only returns to an earlier moment. So if it has a row, it has all that was committed before that one.

    witness   the row of the record before. A call commits only if that exists, so it cannot overtake a lost record
    proof     the rows for which neither a checkpoint nor a later row vouches yet
"""

from collections.abc import Hashable

from redbroker.features.outbox.inbox_marks import CommittedRow

KEYS_MAX = 1_000


class Witnesses:
    """The witnesses of one partition. Records that run one after the other have the same `key`."""

    def __init__(self) -> None:
        self._rows: dict[Hashable, CommittedRow] = {}  # the newest is the last

    def find(self, key: Hashable) -> str | None:
        """Return the last row of a key. Without one, return the newest row, which is later than all forgotten ones."""
        row = self._rows.get(key) or next(reversed(self._rows.values()), None)
        return None if row is None else row.id

    def add(self, key: Hashable, row: CommittedRow) -> None:
        """Note the row of a call that has committed."""
        previous = self._rows.get(key)
        if previous is not None and previous.is_new and not row.is_new:  # the row of a duplicate can be far older
            return
        self._rows.pop(key, None)
        self._rows[key] = row
        if len(self._rows) > KEYS_MAX:
            del self._rows[next(iter(self._rows))]

    def clear(self) -> None:
        """Forget all rows, because the inbox may have deleted them."""
        self._rows.clear()
