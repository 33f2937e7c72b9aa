"""Which groups were renamed: a hash in Redis, with the new name and the copied offsets by the old name.

A rename outlives the old group, because dead letters and the rows of inboxes keep its name. It ends for good when the
old name gets a member or moves from the copied offsets, or when the group with the newest name is deleted. An ended one
stays stored while its new group exists, because its offsets say which records that group has never read.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, NamedTuple, TypedDict

import orjson

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine.keys import MetaKeys
from redbroker.engine.storage import parse_hash
from redbroker.machines.assigned_group import AssignedGroup
from redbroker.machines.classic_types import ClassicGroup

if TYPE_CHECKING:
    from redbroker.engine.groups.groups import Groups
    from redbroker.engine.groups.offsets import Offsets
    from redbroker.engine.storage import Storage
    from redbroker.machines.group import Group

RENAMES_MAX = 1_000


class Rename(TypedDict):
    """The group `new` continues the work of the group `old` in one topic. There can have been names between them."""

    old: str
    new: str
    topic: str


class _Entry(NamedTuple):
    new: str
    offsets: Mapping[TopicPartition, int]
    epoch: int
    """That of the old group at the rename, or 0 once it is deleted. It changes when a member joins."""
    has_ended: bool = False

    @property
    def topics(self) -> set[str]:
        return {partition.topic for partition in self.offsets}


def find_new_name(renames: Iterable[Rename], group: str, topic: str) -> str | None:
    """Return the name under which a group reads a topic now, or None if it was not renamed."""
    return next((rename["new"] for rename in renames if (rename["old"], rename["topic"]) == (group, topic)), None)


class Renames:
    """Stores and loads the renames of groups."""

    def __init__(self, storage: Storage, key_prefix: str, groups: Groups, offsets: Offsets) -> None:
        self._storage = storage
        self._key = MetaKeys(key_prefix).renames
        self._groups = groups
        self._offsets = offsets

    async def load(self) -> list[Rename]:
        """Return the renames that hold, each with the newest name of its group."""
        stored = await self._load_entries()
        have_ended = await asyncio.gather(*(self._has_run_again(old, entry) for old, entry in stored.items()))
        entries = {old: stored[old] for old, has_ended in zip(stored, have_ended, strict=True) if not has_ended}
        renames = [
            Rename(old=old, new=_follow(entries, old, topic), topic=topic)
            for old in sorted(entries)
            for topic in sorted(entries[old].topics)
        ]
        new_names = list({rename["new"] for rename in renames})
        groups = await asyncio.gather(*map(self._groups.get, new_names))
        existing_names = {name for name, group in zip(new_names, groups, strict=True) if group is not None}
        return [rename for rename in renames if rename["new"] in existing_names]

    async def load_skipped_ends(self, group: str) -> dict[TopicPartition, int]:
        """Return the offsets at which a group began because of a rename that has ended."""
        ends: dict[TopicPartition, int] = {}
        for old, entry in (await self._load_entries()).items():
            if entry.new == group and await self._has_run_again(old, entry):
                ends.update(entry.offsets)
        return ends

    async def store(self, old: str, new: str) -> None:
        """Store that `new` continues for `old`, in the topics in which both have the same offsets. Raises if none.

        The offsets are the proof: only a user who may read a topic can commit them, so no other topic is taken over.
        """
        old_commits = await self._offsets.fetch(old)
        new_commits = await self._offsets.fetch(new)
        offsets = {
            partition: commit.offset
            for partition, commit in old_commits.items()
            if partition in new_commits and new_commits[partition].offset == commit.offset
        }
        if old == new or not offsets:
            raise KafkaError(
                ErrorCode.INVALID_REQUEST, f"Group {new} lacks the offsets of {old}. Fix: rename it again."
            )
        if await self.forget_ended() >= RENAMES_MAX:
            message = f"{RENAMES_MAX} renames are stored. Fix: delete renamed groups that you no longer need."
            raise KafkaError(ErrorCode.POLICY_VIOLATION, message)
        await self._store_entry(old, _Entry(new, offsets, _get_epoch(await self._groups.get(old))))
        await self._storage.call(self._key, "HDEL", self._key, new)  # a group can get an earlier name back

    async def forget_ended(self) -> int:
        """Store which renames have ended, delete those without a new group, and return how many remain.

        Call this before and after groups are deleted. Otherwise a rename would hold again when the old group has lost
        its newer offsets, or when an unrelated group gets the new name.
        """
        stored = await self._load_entries()
        if not stored:
            return 0
        old_names = {rename["old"] for rename in await self.load()}
        remaining_count = len(stored)
        for old, entry in stored.items():
            if old in old_names:
                if entry.epoch and await self._groups.get(old) is None:
                    await self._store_entry(old, entry._replace(epoch=0))
            elif await self._groups.get(entry.new) is None:
                await self._storage.call(self._key, "HDEL", self._key, old)
                remaining_count -= 1
            elif not entry.has_ended:
                await self._store_entry(old, entry._replace(has_ended=True))
        return remaining_count

    async def _store_entry(self, old: str, entry: _Entry) -> None:
        offsets = [(*partition, offset) for partition, offset in entry.offsets.items()]
        fields = {"to": entry.new, "offsets": offsets, "epoch": entry.epoch, "ended": entry.has_ended}
        await self._storage.call(self._key, "HSET", self._key, old, orjson.dumps(fields))

    async def _load_entries(self) -> dict[str, _Entry]:
        entries = {}
        for old, value in parse_hash(await self._storage.call(self._key, "HGETALL", self._key)).items():
            fields = orjson.loads(value)
            offsets = {TopicPartition(topic, partition): offset for topic, partition, offset in fields["offsets"]}
            entries[old] = _Entry(fields["to"], offsets, fields["epoch"], fields["ended"])
        return entries

    async def _has_run_again(self, old: str, entry: _Entry) -> bool:
        """Return whether a renamed group has had members since its rename, or has other offsets than it had then."""
        if entry.has_ended:
            return True
        group = await self._groups.get(old)
        if group is None:
            return False
        if group.members or _get_epoch(group) != entry.epoch:
            return True
        commits = await self._offsets.fetch(old)
        return any(
            entry.offsets.get(partition, commit.offset) != commit.offset for partition, commit in commits.items()
        )


def _get_epoch(group: Group | None) -> int:
    """Return the number that a group raises whenever its members change."""
    if isinstance(group, ClassicGroup):
        return group.generation
    return group.epoch if isinstance(group, AssignedGroup) else 0


def _follow(entries: Mapping[str, _Entry], name: str, topic: str) -> str:
    """Return the last name in a series of renames."""
    for _ in entries:  # a limit, because two renames at the same time can form a circle
        if name not in entries or topic not in entries[name].topics:
            break
        name = entries[name].new
    return name
