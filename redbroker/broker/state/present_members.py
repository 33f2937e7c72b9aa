"""The members of the SDK that are present through one connection to this worker (`api/check_presence.py`)."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.engine.groups.presence import Presence, create_holder
from redbroker.engine.rules.presence import Sighting

if TYPE_CHECKING:
    import asyncio

MEMBERS_MAX = 1_000
"""Further members of a connection are not present, so only their timeouts apply."""


class PresentMembers:
    """Makes its members absent when the client closes the connection."""

    def __init__(self, presence: Presence) -> None:
        self._presence = presence
        self._holder = create_holder(is_subscriber=False)
        self._members: set[tuple[str, str]] = set()  # group and member id

    async def check(self, group: str, member_id: str, suspect_ids: Sequence[str]) -> Sighting:
        """Add a member, and return which others of its group are absent."""
        if (group, member_id) not in self._members and len(self._members) >= MEMBERS_MAX:
            return Sighting()
        self._members.add((group, member_id))
        return await self._presence.check(group, member_id, self._holder, suspect_ids)

    def remove(self, group: str, member_id: str) -> asyncio.Task[None]:
        """Remove a member that ends in order, and start to delete its entry in Redis."""
        self._members.discard((group, member_id))
        return self._presence.forget(group, member_id)

    def note_closed(self) -> None:
        """Store that all members are absent."""
        for group, member_id in self._members:
            self._presence.note_closed(group, member_id, self._holder)
