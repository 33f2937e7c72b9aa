"""Who holds how much of something that all clients share, for example of the connections of a worker."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Generic, TypeVar

T = TypeVar("T")


class Holders(Generic[T]):
    """Items by their holder. Each method takes the same time, however many there are."""

    def __init__(self) -> None:
        self._holder: dict[T, str] = {}
        self._items: dict[str, dict[T, None]] = {}  # the oldest first
        self._with: dict[int, dict[str, None]] = {}  # number of items -> the holders that have so many
        self._most = 0

    def __len__(self) -> int:
        return len(self._holder)

    def __contains__(self, item: T) -> bool:
        return item in self._holder

    def add(self, item: T, holder: str) -> None:
        """Add an item, which must be new."""
        self._holder[item] = holder
        items = self._items.setdefault(holder, {})
        items[item] = None
        self._count(holder, len(items) - 1, len(items))

    def remove(self, item: T) -> None:
        """Remove an item if it is there."""
        holder = self._holder.pop(item, None)
        if holder is not None:
            items = self._items[holder]
            del items[item]
            self._count(holder, len(items) + 1, len(items))
            if not items:
                del self._items[holder]

    def count(self, holder: str) -> int:
        """Return how many items a holder has."""
        return len(self._items.get(holder, ()))

    def most(self) -> tuple[str, Iterable[T]]:
        """Return the holder that has most items, and these, the oldest first. There must be one."""
        holder = next(iter(self._with[self._most]))
        return holder, self._items[holder]

    def _count(self, holder: str, before: int, now: int) -> None:
        if before:
            del self._with[before][holder]
            if not self._with[before]:
                del self._with[before]
        if now:
            self._with.setdefault(now, {})[holder] = None
        if now > self._most or self._most not in self._with:
            self._most = now
