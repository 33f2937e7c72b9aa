"""Which rows refer to each foreign key: one sorted set in Redis per foreign key, with the rows and their hashes.

    customer c1 ──► 0x3f… order 7    0x81… order 2    0xe0… order 9

So a change of one customer reads only the orders of this customer, in parts. Sorted sets of up to 128 short members are
one block of memory in Redis.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from redbroker.engine.streams.stored_task import Changes, StateReads


Reference = tuple[int, bytes]
"""The hash of a row, and what identifies it. Rows are read in this order."""
EQUAL = 16
"""More rows of one foreign key than can have equal hashes."""
MISSING: Any = object()


class References:
    """The references of a store. `key_of` returns the Redis key for a foreign key.

    Only changes are in memory, until Redis has them. They are added to what is read.
    """

    __slots__ = ("_changed", "_key_of", "_new", "_sent", "_storage", "_undo")

    def __init__(self, storage: StateReads, key_of: Callable[[bytes], bytes]) -> None:
        self._storage = storage
        self._key_of = key_of
        self._new: defaultdict[bytes, dict[bytes, int | None]] = defaultdict(dict)  # by foreign key and row
        self._undo: dict[tuple[bytes, bytes], Any] = {}
        self._changed: set[tuple[bytes, bytes]] = set()
        self._sent: set[tuple[bytes, bytes]] = set()

    def put(self, foreign_key: bytes, row: bytes, digest: int | None) -> None:
        """A row refers to a foreign key. With None, it does not any more."""
        new = self._new[foreign_key]
        if (foreign_key, row) not in self._undo:
            self._undo[foreign_key, row] = new.get(row, MISSING)
        new[row] = digest

    async def read(self, foreign_key: bytes, after: Reference, most: int) -> list[Reference]:
        """Read the next references to a foreign key, at most `most`. The first ones come after `(-1, b"")`."""
        new = dict(self._new.get(foreign_key, {}))  # Redis may not have these when it runs the command
        count = most + len(new) + EQUAL
        key = self._key_of(foreign_key)
        words = await self._storage.call(key, "ZRANGEBYSCORE", key, after[0], "+inf", "WITHSCORES", "LIMIT", 0, count)
        stored = [(int(float(score)), row) for row, score in zip(words[::2], words[1::2], strict=True)]
        found = [each for each in stored if each[1] not in new]
        found += [(digest, row) for row, digest in new.items() if digest is not None]
        if len(stored) == count:  # there may be more
            found = [each for each in found if each <= stored[-1]]
        return sorted(each for each in found if each > after)[:most]

    # --- batches and commits: see `State` ------------------------------------------------------------------------

    def accept(self) -> None:
        self._changed.update(self._undo)
        self._undo.clear()

    def roll_back(self) -> None:
        for (foreign_key, row), digest in self._undo.items():
            if digest is MISSING:
                self._forget(foreign_key, row)
            else:
                self._new[foreign_key][row] = digest
        self._undo.clear()

    def save(self, changes: Changes) -> None:
        added: defaultdict[bytes, list[Any]] = defaultdict(list)
        removed: defaultdict[bytes, list[bytes]] = defaultdict(list)
        for foreign_key, row in self._changed:
            digest = self._new[foreign_key][row]
            if digest is None:
                removed[foreign_key].append(row)
            else:
                added[foreign_key] += digest, row
        for foreign_key, words in added.items():
            changes.add("ZADD", self._key_of(foreign_key), words, step=2)
        for foreign_key, rows in removed.items():
            changes.add("ZREM", self._key_of(foreign_key), rows)
        self._sent = self._changed
        self._changed = set()

    def saved(self) -> None:
        """Forget what Redis has."""
        for foreign_key, row in self._sent - self._changed - self._undo.keys():
            self._forget(foreign_key, row)
        self._sent = set()

    def _forget(self, foreign_key: bytes, row: bytes) -> None:
        rows = self._new[foreign_key]
        del rows[row]
        if not rows:
            del self._new[foreign_key]
