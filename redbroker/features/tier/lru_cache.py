"""A dictionary that keeps the entries that were used last, within a limit."""

from collections import OrderedDict
from collections.abc import Callable, Hashable


class LruCache[K: Hashable, V]:
    """A cache that drops the least recently used entries.

    All entries together weigh at most `weight_max`, or there is only one.
    """

    def __init__(self, weight_max: int, weigh: Callable[[V], int]) -> None:
        self._weight_max = weight_max
        self._weigh = weigh
        self._entries: OrderedDict[K, tuple[V, int]] = OrderedDict()
        self.weight = 0

    def use(self, key: K) -> V | None:
        """Return the value of a key and mark it as the most recently used. Return None if it is missing."""
        entry = self._entries.get(key)
        if entry is None:
            return None
        self._entries.move_to_end(key)
        value, _ = entry
        return value

    def keep(self, key: K, value: V) -> V:
        """Add or replace an entry, and return its value. Drop the least recently used entries beyond the limit."""
        self.forget(key)
        weight = self._weigh(value)
        self._entries[key] = value, weight
        self.weight += weight
        while self.weight > self._weight_max and len(self._entries) > 1:
            _, (_, dropped_weight) = self._entries.popitem(last=False)
            self.weight -= dropped_weight
        return value

    def forget(self, key: K) -> None:
        """Remove an entry, if there is one."""
        entry = self._entries.pop(key, None)
        if entry is not None:
            _, weight = entry
            self.weight -= weight
