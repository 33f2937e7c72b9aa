"""Tracks who has how much of something that all clients share, for example of the connections of a worker."""

from collections.abc import Iterable


class ItemsByOwner[T]:
    """A set of items, each with an owner such as a user or a machine. Every method takes constant time."""

    def __init__(self) -> None:
        self._owner_by_item: dict[T, str] = {}
        self._items_by_owner: dict[str, dict[T, None]] = {}  # the oldest item first
        self._owners_by_count: dict[int, dict[str, None]] = {}  # number of items -> the owners that have so many
        self._largest_count = 0

    def __len__(self) -> int:
        return len(self._owner_by_item)

    def __contains__(self, item: T) -> bool:
        return item in self._owner_by_item

    def add(self, item: T, owner: str) -> None:
        """Add an item, which must be new."""
        self._owner_by_item[item] = owner
        items = self._items_by_owner.setdefault(owner, {})
        items[item] = None  # the dict serves as an ordered set
        self._update_count(owner, old_count=len(items) - 1, new_count=len(items))

    def remove(self, item: T) -> None:
        """Remove an item if it is there."""
        owner = self._owner_by_item.pop(item, None)
        if owner is not None:
            items = self._items_by_owner[owner]
            del items[item]
            self._update_count(owner, old_count=len(items) + 1, new_count=len(items))
            if not items:
                del self._items_by_owner[owner]

    def count(self, owner: str) -> int:
        """Return how many items an owner has."""
        return len(self._items_by_owner.get(owner, ()))

    def find_largest_owner(self) -> tuple[str, Iterable[T]]:
        """Return the owner with the most items, and its items, the oldest first. There must be at least one item."""
        owner = next(iter(self._owners_by_count[self._largest_count]))
        return owner, self._items_by_owner[owner]

    def _update_count(self, owner: str, old_count: int, new_count: int) -> None:
        """Move an owner to its new number of items in `_owners_by_count`, and keep `_largest_count` correct."""
        if old_count:
            del self._owners_by_count[old_count][owner]
            if not self._owners_by_count[old_count]:
                del self._owners_by_count[old_count]
        if new_count:
            self._owners_by_count.setdefault(new_count, {})[owner] = None
        # Counts change by 1. So if no owner has the largest count any more, this owner had it, and still has the most.
        if new_count > self._largest_count or self._largest_count not in self._owners_by_count:
            self._largest_count = new_count
