"""The state of operators: hashes in Redis, with the values that this owner of the task has used.

Only the owner of a task changes its state, so a value that was read once stays right. A batch reads the keys that it
does not know with one HMGET, and all changes of a batch are stored by one commit.

    put ──► undo: the batch may fail ──► changed: the next commit ──► sent: until Redis has it ──► may be forgotten
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from redbroker.engine.streams.stored_task import Changes, StateReads


TIME = struct.Struct(">q")
"""Operators store each value after its timestamp in ms, as Kafka Streams does."""
MISSING: Any = object()


class Store:
    """One hash. Keys and values are bytes; a missing value is None.

    `is_new`: the hash does not exist in Redis, so there is nothing to read.
    """

    __slots__ = ("_changed", "_complete", "_key", "_sent", "_storage", "_undo", "values")

    def __init__(self, storage: StateReads, key: bytes, *, is_new: bool = False) -> None:
        self._storage = storage
        self._key = key
        self._complete = is_new
        self.values: dict[bytes, bytes | None] = {}
        self._undo: dict[bytes, Any] = {}
        self._changed: set[bytes] = set()
        self._sent: set[bytes] = set()

    async def load(self, keys: Iterable[bytes]) -> None:
        """Read the values of keys that are not known yet. Call it before `get`."""
        if self._complete:
            return
        missing = [each for each in dict.fromkeys(keys) if each not in self.values]
        if missing:
            found = await self._storage.call(self._key, "HMGET", self._key, *missing)
            self.values.update(zip(missing, found, strict=True))

    def is_loaded(self, key: bytes) -> bool:
        """Whether `get` knows the value of a key."""
        return self._complete or key in self.values

    def get(self, key: bytes) -> bytes | None:
        """The value of a loaded key."""
        return self.values.get(key) if self._complete else self.values[key]

    def is_missing(self, key: bytes) -> bool:
        """Whether a key has no value, as far as this is known without a request."""
        return self.values.get(key, None if self._complete else b"") is None

    def put(self, key: bytes, value: bytes | None) -> None:
        """Set a value, or delete it with None."""
        if key not in self._undo:
            self._undo[key] = self.values.get(key, MISSING)
        if self._storage.written is not None:
            self._storage.written += self.values, key, self.values.get(key, MISSING), value
        self.values[key] = value

    # --- batches and commits: see `State` ------------------------------------------------------------------------

    def accept(self) -> None:
        if self._undo:
            self._changed.update(self._undo)
            self._undo.clear()

    def roll_back(self) -> None:
        for key, value in self._undo.items():
            if value is MISSING:
                del self.values[key]
            else:
                self.values[key] = value
        self._undo.clear()

    def save(self, changes: Changes) -> None:
        pairs: list[bytes] = []
        deleted: list[bytes] = []
        for key in self._changed:
            value = self.values[key]
            if value is None:
                deleted.append(key)
            else:
                pairs += key, value
        if pairs:
            changes.add("HSET", self._key, pairs, step=2)
        if deleted:
            changes.add("HDEL", self._key, deleted)
        self._sent = self._changed
        self._changed = set()
        if self._storage.has_too_many([self.values]):
            # No batch is being processed now, so only Redis must know the others.
            self._complete = False
            self.values = {key: self.values[key] for key in self._sent}

    def saved(self) -> None:
        self._sent = set()
