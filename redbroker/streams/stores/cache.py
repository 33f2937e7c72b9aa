"""Limits the memory for values that stores have read or changed. Redis has them, too, so they can be forgotten."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import islice

SAMPLE = 50
FEW = 1_000
"""A store may always keep so many values."""
OBJECT_BYTES = 180
"""What Python needs for a key and its value, besides their bytes."""


class CacheLimit:
    """The memory of all stores in a process. Each may use an equal share. `stores`: how many there are."""

    def __init__(self, nbytes: int = 1 << 28) -> None:
        self._nbytes = nbytes
        self.stores = 0

    def exceeded(self, parts: Sequence[Mapping[bytes, bytes | None]]) -> bool:
        """Whether a store has too many values, by the average size of some of them."""
        parts = [each for each in parts if each]
        count = sum(map(len, parts))
        if count <= FEW:
            return False
        some = [pair for each in islice(parts, SAMPLE) for pair in islice(each.items(), 1 + SAMPLE // len(parts))]
        nbytes = sum(OBJECT_BYTES + len(key) + len(value or b"") for key, value in some)
        return count * nbytes // len(some) > self._nbytes // max(1, self.stores)
