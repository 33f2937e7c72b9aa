"""Limits the memory for values that stores have read or changed. Redis has them, too, so they can be forgotten."""

from collections.abc import Mapping, Sequence
from itertools import islice

SAMPLE_SIZE = 50
ALWAYS_CACHED_COUNT = 1_000
"""A store may always keep so many values."""
OBJECT_BYTES = 180
"""What Python needs for a key and its value, besides their bytes."""


class CacheLimit:
    """The memory of all stores in a process. Each may use an equal share. `store_count`: how many there are."""

    def __init__(self, nbytes: int = 1 << 28) -> None:
        self._max_bytes = nbytes
        self.store_count = 0

    def is_exceeded(self, caches: Sequence[Mapping[bytes, bytes | None]]) -> bool:
        """Return whether the cached values of one store need more than its share of memory, estimated by a sample.

        A store with windows has one cache per window.
        """
        caches = [cache for cache in caches if cache]
        entry_count = sum(map(len, caches))
        if entry_count <= ALWAYS_CACHED_COUNT:
            return False
        sample: list[tuple[bytes, bytes | None]] = []
        for cache in caches[:SAMPLE_SIZE]:
            sample += islice(cache.items(), 1 + SAMPLE_SIZE // len(caches))
        sample_bytes = sum(OBJECT_BYTES + len(key) + len(value or b"") for key, value in sample)
        estimated_bytes = entry_count * sample_bytes // len(sample)
        return estimated_bytes > self._max_bytes // max(1, self.store_count)
