"""The state of operators: hashes in Redis, with the values that this owner of the task has used.

Only the owner of a task changes its state, so a value that was read once stays valid. A batch reads the keys that it
does not know with one HMGET, and all changes of a batch are stored by one commit.

    put ──► undo: the batch may fail ──► changed: the next commit ──► sent: until Redis has it ──► may be forgotten
"""

import struct
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from redbroker.features.streams.storage.stored_task import Changes, StateReads


TIME = struct.Struct(">q")
"""Operators store each value after its timestamp in ms, as Kafka Streams does."""
MISSING: Any = object()


class Store:
    """One Redis hash, with the values that the task has read or changed in memory.

    Keys and values are bytes; a missing value is None. `is_new` says that the hash does not exist in Redis, so there is
    nothing to read.
    """

    __slots__ = ("_changed", "_is_complete", "_key", "_reads", "_sent", "_undo", "values")

    def __init__(self, reads: StateReads, key: bytes, *, is_new: bool = False) -> None:
        self._reads = reads
        self._key = key
        self._is_complete = is_new  # `values` has all that Redis has
        self.values: dict[bytes, bytes | None] = {}
        self._undo: dict[bytes, Any] = {}  # the values before the current batch; `MISSING` if they were not loaded
        self._changed: set[bytes] = set()  # keys for the next commit
        self._sent: set[bytes] = set()  # keys of the commit that Redis has not confirmed yet

    async def load(self, keys: Iterable[bytes]) -> None:
        """Read the values of those keys from Redis that are not in memory yet. Call it before `get`."""
        if self._is_complete:
            return
        missing = [key for key in dict.fromkeys(keys) if key not in self.values]
        if missing:
            stored_values = await self._reads.call(self._key, "HMGET", self._key, *missing)
            self.values.update(zip(missing, stored_values, strict=True))

    def is_loaded(self, key: bytes) -> bool:
        """Return whether `get` knows the value of a key."""
        return self._is_complete or key in self.values

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None if it has none. Raises KeyError if the key is not loaded."""
        return self.values.get(key) if self._is_complete else self.values[key]

    def is_known_missing(self, key: bytes) -> bool:
        """Return whether a key is known to have no value. For a key that is not loaded, that is False."""
        if key in self.values:
            return self.values[key] is None
        return self._is_complete

    def put(self, key: bytes, value: bytes | None) -> None:
        """Set a value in memory, or delete it with None. The old value is kept, in case the batch is rolled back."""
        if key not in self._undo:
            self._undo[key] = self.values.get(key, MISSING)
        # While a `Journal` records changes, add four items to its flat list: the dict, key, old value and new value.
        if self._reads.written is not None:
            self._reads.written += self.values, key, self.values.get(key, MISSING), value
        self.values[key] = value

    # --- batches and commits: see `State` ------------------------------------------------------------------------

    def accept(self) -> None:
        """Keep the changes of a successful batch for the next commit."""
        if self._undo:
            self._changed.update(self._undo)
            self._undo.clear()

    def roll_back(self) -> None:
        """Restore the values from before the batch that has failed."""
        for key, value in self._undo.items():
            if value is MISSING:
                del self.values[key]
            else:
                self.values[key] = value
        self._undo.clear()

    def save(self, changes: Changes) -> None:
        """Add the accepted changes to a commit. If the cache is too large, forget all values but those being sent."""
        keys_and_values: list[bytes] = []
        deleted: list[bytes] = []
        for key in self._changed:
            value = self.values[key]
            if value is None:
                deleted.append(key)
            else:
                keys_and_values += key, value
        if keys_and_values:
            changes.add("HSET", self._key, keys_and_values, step=2)
        if deleted:
            changes.add("HDEL", self._key, deleted)
        self._sent = self._changed
        self._changed = set()
        if self._reads.has_too_many([self.values]):
            # No batch is being processed now, so all other values are in Redis, and can be read again from there.
            self._is_complete = False
            self.values = {key: self.values[key] for key in self._sent}

    def saved(self) -> None:
        """Note that Redis has stored the last commit."""
        self._sent = set()
