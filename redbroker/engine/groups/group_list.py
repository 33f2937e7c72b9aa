"""The list of all groups: one hash in Redis, for ListGroups and for `Maintenance`.

A group is listed before it is created. Its summary may be out of date for a moment; `Maintenance` corrects it.
"""

import asyncio
from typing import TYPE_CHECKING, Any, NamedTuple

import orjson

from redbroker.engine.keys import MetaKeys
from redbroker.engine.metadata.creators import Creators
from redbroker.engine.metadata.list_copy import ListCopy
from redbroker.engine.rules import classic_group
from redbroker.engine.rules.group import Group
from redbroker.engine.scripts import script
from redbroker.engine.storage import parse_hash

if TYPE_CHECKING:
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings


class ListedGroup(NamedTuple):
    """One group of the list. `type` is classic, consumer or share; `state` has Kafka's name, as Stable."""

    name: str
    type: str
    protocol_type: str
    state: str

    @classmethod
    def from_summary(cls, name: str, stored_summary: bytes) -> ListedGroup:
        """Decode a stored summary. Type and state are "unknown" if only a later version of RedBroker can read it."""
        try:
            fields = orjson.loads(stored_summary)
            return cls(name, fields["type"], fields["protocol_type"], fields["phase"])
        except KeyError, TypeError, ValueError:
            return cls(name, "unknown", "", "Unknown")


class GroupList:
    """The list of one key space. `summaries` is the list as this process last read or wrote it."""

    def __init__(self, storage: Storage, settings: Settings) -> None:
        self._storage = storage
        keys = MetaKeys(settings.key_prefix)
        self._key = keys.groups
        self._journal_key = keys.changed_groups
        self._copy = ListCopy(storage, keys.groups, keys.changed_groups, keys.workers)
        self._creators = Creators(storage, keys.groups, keys.group_creators, "groups_max", settings.groups_max)
        self.summaries: dict[str, bytes] = {}

    async def read(self) -> dict[str, bytes]:
        """Read the whole list from Redis, and return the stored summaries by group name."""
        return parse_hash(await self._storage.call(self._key, "HGETALL", self._key))

    async def refresh(self) -> None:
        """Replace `summaries` by the list in Redis, but keep the groups that this process adds during the read."""
        names_before = set(self.summaries)
        stored = await self._copy.read()
        added_meanwhile = {name: entry for name, entry in self.summaries.items() if name not in names_before}
        self.summaries = stored | added_meanwhile

    async def add(self, name: str, group: Group | None) -> None:
        """Add a group to the list, or replace its summary. Raise POLICY_VIOLATION if `groups_max` groups exist."""
        new_summary = encode_summary(group)
        if self.summaries.get(name) != new_summary:
            await self._creators.create(name, lambda limit: self._write(name, new_summary, only="", groups_max=limit))
            self.summaries[name] = new_summary

    async def add_missing(self, name: str, *, ignore_cache: bool = False) -> None:
        """Add a group that has offsets but no members to the list, unless it is listed already.

        Redis is not asked if the local copy, `summaries`, has the group. Pass `ignore_cache` if the group is known to
        be new: then that entry may be left over from a deleted group with the same name.
        """
        if ignore_cache:
            self.summaries.pop(name, None)
        if name not in self.summaries:
            empty_summary = encode_summary(None)
            await self._creators.create(
                name, lambda limit: self._write(name, empty_summary, only="unlisted", groups_max=limit)
            )
            self.summaries[name] = empty_summary

    def update(self, name: str, new_summary: bytes) -> asyncio.Future[Any]:
        """Replace the summary of a group, unless the group was deleted meanwhile."""
        self.summaries[name] = new_summary
        return self._write(name, new_summary, only="listed", groups_max=0)  # it adds no group, so the limit is unused

    async def remove(self, name: str) -> None:
        """Remove a deleted group."""
        self.summaries.pop(name, None)
        self._creators.forget(name)
        await self._copy.remove(name)

    def _write(self, name: str, new_summary: bytes, *, only: str, groups_max: int) -> asyncio.Future[Any]:
        """Store the summary of a group in the list in Redis. The future returns whether it was stored.

        With `only="listed"`, only an existing entry is replaced. With `only="unlisted"`, only a new one is added. An
        empty string allows both. A new entry fails with POLICY_VIOLATION if the list has `groups_max` entries.
        """
        keys = (self._key, self._journal_key)
        return self._storage.run(script("store_group_summary"), keys, (name, new_summary, only, groups_max))


def encode_summary(group: Group | None) -> bytes:
    """Encode a group's entry in the list. None is a group that only has offsets: an empty classic group."""
    group = group or classic_group.ClassicGroup()
    return orjson.dumps({"type": group.type, "protocol_type": group.protocol_type, "phase": group.state})
