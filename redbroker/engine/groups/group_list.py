"""The list of all groups: one hash in Redis, for ListGroups and for `Maintenance`.

A group is listed before it is created. Its summary may be out of date for a moment; `Maintenance` corrects it.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, NamedTuple

import orjson

from redbroker.engine.keys import MetaKeys
from redbroker.engine.metadata.creators import Creators
from redbroker.engine.metadata.list_copy import ListCopy
from redbroker.engine.scripts import script
from redbroker.engine.storage import parse_hash
from redbroker.machines.classic_group import ClassicGroup
from redbroker.machines.group import Group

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
    def read(cls, name: str, text: bytes) -> ListedGroup:
        """Read a summary. Type and state are unknown if only a later version can read it."""
        try:
            value = orjson.loads(text)
            return cls(name, value["type"], value["protocol_type"], value["phase"])
        except (KeyError, TypeError, ValueError):
            return cls(name, "unknown", "", "Unknown")


class GroupList:
    """The list of one key space. `summaries` is the list as this process last read or wrote it."""

    def __init__(self, storage: Storage, settings: Settings) -> None:
        self._storage = storage
        keys = MetaKeys(settings.key_prefix)
        self._key = keys.groups
        self._changed = keys.changed_groups
        self._copy = ListCopy(storage, keys.groups, keys.changed_groups, keys.workers)
        self._creators = Creators(storage, keys.groups, keys.group_creators, "groups_max", settings.groups_max)
        self.summaries: dict[str, bytes] = {}

    async def read(self) -> dict[str, bytes]:
        """Group name -> summary."""
        return parse_hash(await self._storage.call(self._key, "HGETALL", self._key))

    async def refresh(self) -> None:
        """Read the list again. Groups that this process lists meanwhile stay in `summaries`."""
        before = set(self.summaries)
        found = await self._copy.read()
        self.summaries = found | {name: text for name, text in self.summaries.items() if name not in before}

    async def add(self, name: str, group: Group | None) -> None:
        """List a group; POLICY_VIOLATION if there are `groups_max` groups."""
        text = summary(group)
        if self.summaries.get(name) != text:
            await self._creators.create(name, lambda most: self._write(name, text, "", most))
            self.summaries[name] = text

    async def add_missing(self, name: str, *, certain: bool = False) -> None:
        """List a group that has offsets but no members. `certain`: the group is new, whatever `summaries` contains."""
        if certain:
            self.summaries.pop(name, None)
        if name not in self.summaries:
            text = summary(None)
            await self._creators.create(name, lambda most: self._write(name, text, "unlisted", most))
            self.summaries[name] = text

    def update(self, name: str, text: bytes) -> asyncio.Future[Any]:
        """Replace the summary of a group, unless the group was deleted meanwhile."""
        self.summaries[name] = text
        return self._write(name, text, "listed", 0)

    async def remove(self, name: str) -> None:
        """Remove a deleted group."""
        self.summaries.pop(name, None)
        self._creators.forget(name)
        await self._copy.remove(name)

    def _write(self, name: str, text: bytes, only: str, most: int) -> asyncio.Future[Any]:
        return self._storage.run(script("store_group_summary"), (self._key, self._changed), (name, text, only, most))


def summary(group: Group | None) -> bytes:
    """The summary of a group. A group without a value has only offsets: it is an empty classic group."""
    group = group or ClassicGroup()
    return orjson.dumps({"type": group.type, "protocol_type": group.protocol_type, "phase": group.state})
