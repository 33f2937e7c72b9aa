"""Keeps the encoded topics of Metadata responses, until something changes that they contain.

Encoding 5,000 partitions takes 20 ms, and many clients ask for the same topics.
"""

from collections.abc import Container, Hashable
from uuid import UUID

NBYTES_MAX = 16 << 20
"""About 500,000 partitions."""
ENTRY_BYTES = 500
"""What a topic needs besides its encoded bytes."""

Key = tuple[UUID, Hashable]
"""The id of a topic, and what else selects one of its encodings, such as the version of the request."""
State = tuple[object, ...]
"""What a topic was encoded from. Each part is replaced by another object when it changes, and never modified."""


class EncodedTopics:
    """The encoded topics of one worker. If they need more than `nbytes_max`, all are dropped."""

    __slots__ = ("_entries", "_nbytes", "_nbytes_max")

    def __init__(self, nbytes_max: int = NBYTES_MAX) -> None:
        self._entries: dict[Key, tuple[State, bytes]] = {}
        self._nbytes = 0
        self._nbytes_max = nbytes_max

    def get(self, key: Key, state: State) -> bytes | None:
        """Return a topic's cached bytes for a Metadata response, or None if they are missing or outdated.

        `state` has the objects that the topic would be encoded from now. Such objects are replaced when they change,
        and never modified, so it is enough to compare them by identity.
        """
        entry = self._entries.get(key)
        if entry is None:
            return None
        stored_state, encoded = entry
        if any(stored is not current for stored, current in zip(stored_state, state, strict=True)):
            return None
        return encoded

    def put(self, key: Key, state: State, encoded: bytes) -> None:
        """Store an encoded topic with the state that it was encoded from. If it does not fit, drop all others first."""
        if key in self._entries:
            self._drop(key)
        nbytes = ENTRY_BYTES + len(encoded)
        if self._nbytes + nbytes > self._nbytes_max:
            self._entries.clear()
            self._nbytes = 0
        self._nbytes += nbytes
        self._entries[key] = state, encoded

    def keep_only(self, topic_ids: Container[UUID]) -> None:
        """Drop the encodings of all other topics."""
        dropped_keys = [key for key in self._entries if key[0] not in topic_ids]
        for key in dropped_keys:
            self._drop(key)

    def _drop(self, key: Key) -> None:
        _, encoded = self._entries.pop(key)
        self._nbytes -= ENTRY_BYTES + len(encoded)
