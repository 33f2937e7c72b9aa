"""A dictionary that keeps the entries that were used last, within a limit."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import Generic, TypeVar

K = TypeVar("K", bound=Hashable)
V = TypeVar("V")


class Recently(Generic[K, V]):
    """All entries together weigh at most `most`, or there is only one."""

    def __init__(self, most: int, weigh: Callable[[V], int]) -> None:
        self._most = most
        self._weigh = weigh
        self._entries: OrderedDict[K, tuple[V, int]] = OrderedDict()
        self.weight = 0

    def use(self, key: K) -> V | None:
        """The value, or None."""
        entry = self._entries.get(key)
        if entry is None:
            return None
        self._entries.move_to_end(key)
        return entry[0]

    def keep(self, key: K, value: V) -> V:
        """Add or replace an entry. Returns the value."""
        self.forget(key)
        weight = self._weigh(value)
        self._entries[key] = value, weight
        self.weight += weight
        while self.weight > self._most and len(self._entries) > 1:
            _, (_, lightened) = self._entries.popitem(last=False)
            self.weight -= lightened
        return value

    def forget(self, key: K) -> None:
        """Remove an entry, if there is one."""
        entry = self._entries.pop(key, None)
        if entry is not None:
            self.weight -= entry[1]
