"""Keeps the encoded topics of Metadata responses, until something changes that they contain.

Encoding 5,000 partitions takes 20 ms, and many clients ask for the same topics.
"""

from __future__ import annotations

from collections.abc import Hashable

NBYTES_MAX = 16 << 20
"""About 500,000 partitions."""
ENTRY_BYTES = 500
"""What a topic needs besides its encoded bytes."""

State = tuple[object, ...]
"""What a topic was encoded from. Each part is replaced by another object when it changes, and never modified."""


class EncodedTopics:
    """The encoded topics of one worker. If they need more than `nbytes_max`, all are dropped."""

    __slots__ = ("_kept", "_nbytes", "_nbytes_max")

    def __init__(self, nbytes_max: int = NBYTES_MAX) -> None:
        self._kept: dict[Hashable, tuple[State, bytes]] = {}
        self._nbytes = 0
        self._nbytes_max = nbytes_max

    def get(self, key: Hashable, state: State) -> bytes | None:
        """Return the bytes that were stored with the same objects in `state`, or None."""
        kept = self._kept.get(key)
        if kept is None or any(before is not now for before, now in zip(kept[0], state, strict=True)):
            return None
        return kept[1]

    def put(self, key: Hashable, state: State, encoded: bytes) -> None:
        """Replace the bytes of a topic."""
        replaced = self._kept.pop(key, None)
        if replaced is not None:
            self._nbytes -= ENTRY_BYTES + len(replaced[1])
        nbytes = ENTRY_BYTES + len(encoded)
        if self._nbytes + nbytes > self._nbytes_max:
            self._kept.clear()
            self._nbytes = 0
        self._nbytes += nbytes
        self._kept[key] = state, encoded
