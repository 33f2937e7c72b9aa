"""Which groups were renamed: a hash in Redis, with the new name and the copied offsets by the old name.

A rename outlives the old group, because dead letters and the rows of inboxes keep its name. It ends for good when the
old name gets a member or moves from the copied offsets, or when the group with the newest name is deleted. An ended one
stays stored while its new group exists, because its offsets say which records that group has never read.

The option `formerly=` renames a group in one topic, and stores a *link* in the same hash. A link holds while all
offsets of the old name in that topic are marked as `FOLLOWS`, so that name may have members.
"""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, NotRequired, TypedDict

import orjson

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine.groups.owed_topics import hand_over_owed_topics
from redbroker.engine.keys import MetaKeys
from redbroker.engine.rules import classic_group, reservation
from redbroker.engine.rules.assigned_group import AssignedGroup
from redbroker.engine.storage import parse_hash

if TYPE_CHECKING:
    from redbroker.engine.groups.groups import Groups
    from redbroker.engine.groups.offsets import Committed, Offsets
    from redbroker.engine.rules.group import Group
    from redbroker.engine.storage import Storage

RENAMES_MAX = 1_000
FOLLOWS = "renamed"
"""Begins the metadata of an offset that the old name has not committed itself: it is a copy from the new name."""


class Rename(TypedDict):
    """The group `new` continues the work of the group `old` in one topic. There can have been names between them."""

    old: str
    new: str
    topic: str
    in_code: NotRequired[bool]
    """True if `formerly=` has renamed `old`."""
    is_later: NotRequired[bool]
    """True if `old` was not the first name of the group. After a rollback, that is `new`."""


class Link(NamedTuple):
    """The next name of a group in one topic. `since_ms` is when `formerly=` has taken over, or None for the command."""

    new: str
    since_ms: int | None = None
    is_later: bool = False


Links = dict[tuple[str, str], Link]
"""Links by the old name and the topic."""


class _Entry(NamedTuple):
    new: str
    offsets: Mapping[TopicPartition, int]
    epoch: int
    """That of the old group at the rename, or 0 once it is deleted. It changes when a member joins."""
    has_ended: bool = False
    later_topics: Sequence[str] = ()
    """The topics in which the old name was not the first one."""

    @property
    def topics(self) -> set[str]:
        return {partition.topic for partition in self.offsets}

    def list_links(self, old: str) -> Links:
        return {(old, topic): Link(self.new, is_later=topic in self.later_topics) for topic in self.topics}


def is_copied(commit: Committed) -> bool:
    """Return whether an offset of a former name is a copy from the new name."""
    return commit.metadata.partition(" ")[0] == FOLLOWS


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
        """Return the renames that still hold, one for each old name and topic, with the newest name of the group.

        There are two kinds. The command renames a whole group (`stored`), which holds until the old group runs again.
        The option `formerly=` renames it in one topic (`stored_links`), which holds until the old name commits there
        itself. Neither holds if the newest group is deleted.
        """
        stored, stored_links = await self._load_all()
        have_ended = await asyncio.gather(*(self._has_run_again(old, entry) for old, entry in stored.items()))
        links: Links = {}
        for (old, entry), has_ended in zip(stored.items(), have_ended, strict=True):
            if not has_ended:
                links |= entry.list_links(old)
        are_holding = await asyncio.gather(*(self._has_only_copied_offsets(*key) for key in stored_links))
        for (key, link), holds in zip(stored_links.items(), are_holding, strict=True):
            if holds:
                links[key] = link
        renames = []
        for (old, topic), link in sorted(links.items()):
            rename = Rename(old=old, new=_follow(links, old, topic), topic=topic)
            if link.since_ms is not None:
                rename["in_code"] = True
            if link.is_later:
                rename["is_later"] = True
            renames.append(rename)
        new_names = list({rename["new"] for rename in renames})
        groups = await asyncio.gather(*map(self._groups.get, new_names))
        existing_names = {name for name, group in zip(new_names, groups, strict=True) if group is not None}
        return [rename for rename in renames if rename["new"] in existing_names]

    async def load_skipped_ends(self, group: str) -> dict[TopicPartition, int]:
        """Return the offsets at which a group began as the new name of another one, if that one has run again since.

        The rename has then ended, so the records before these offsets count as never read by this group.
        """
        ends: dict[TopicPartition, int] = {}
        entries, _ = await self._load_all()
        for old, entry in entries.items():
            if entry.new == group and await self._has_run_again(old, entry):
                ends.update(entry.offsets)
        return ends

    async def find_link(self, old: str, topic: str) -> Link | None:
        """Return the next name of a group in a topic, or None if no such rename holds. That group may be deleted.

        A rename by `formerly=` comes first, and holds until the old name commits in the topic itself. One by the
        command holds until the old group runs again.
        """
        link_value = await self._storage.call(self._key, "HGET", self._key, _format_link_field(old, topic))
        if link_value and await self._has_only_copied_offsets(old, topic):
            return _parse_link(orjson.loads(link_value))
        entry_value = await self._storage.call(self._key, "HGET", self._key, old)
        if not entry_value:
            return None
        entry = _parse_entry(orjson.loads(entry_value))
        holds = topic in entry.topics and not await self._has_run_again(old, entry)
        return Link(entry.new) if holds else None

    async def store_link(self, old: str, new: str, topic: str, *, since_ms: int) -> None:
        """Store that `new` continues for `old` in one topic, as the option `formerly=` asks."""
        is_later = topic in await self._find_later_topics(old, new)
        await self._require_room()
        await hand_over_owed_topics(self._groups, old, new, [topic])
        value = orjson.dumps({"from": old, "to": new, "topic": topic, "since_ms": since_ms, "later": is_later})
        await self._storage.call(self._key, "HSET", self._key, _format_link_field(old, topic), value)
        await self._delete_link(new, topic)  # a group can get an earlier name back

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
        later_topics = sorted(await self._find_later_topics(old, new))
        await self._require_room()
        topics = {partition.topic for partition in offsets}
        await hand_over_owed_topics(self._groups, old, new, topics)
        epoch = _get_epoch(await self._groups.get(old))
        await self._store_entry(old, _Entry(new, offsets, epoch, later_topics=later_topics))
        await self._storage.call(self._key, "HDEL", self._key, new)  # a group can get an earlier name back
        for topic in topics:
            await self._delete_link(new, topic)

    async def forget_ended(self) -> int:
        """Store which renames have ended, delete those without a new group, and return how many remain.

        Call this before and after groups are deleted. Otherwise a rename would hold again when the old group has lost
        its newer offsets, or when an unrelated group gets the new name.

        `links` are the renames by `formerly=`, each for one topic. They are deleted when they end. `stored` are those
        of the command. An ended one is kept while its new group exists, because it says at which offsets that group
        began.
        """
        stored, links = await self._load_all()
        if not stored and not links:
            return 0
        renames = await self.load()
        remaining_count = len(stored) + len(links)
        for old, topic in links:
            # Just after it is stored, a link does not hold yet. Its process then has a member in the old group, a
            # placeholder that reserves the partitions.
            if find_new_name(renames, old, topic) is None and not await self._has_placeholder(old):
                await self._delete_link(old, topic)
                remaining_count -= 1
        old_names = {rename["old"] for rename in renames if "in_code" not in rename}
        for old, entry in stored.items():
            if old in old_names:  # the rename holds
                if entry.epoch and await self._groups.get(old) is None:
                    # The old group is deleted. If it is created again, its epoch begins at 0.
                    await self._store_entry(old, entry._replace(epoch=0))
            elif await self._groups.get(entry.new) is None:
                await self._storage.call(self._key, "HDEL", self._key, old)
                remaining_count -= 1
            elif not entry.has_ended:
                await self._store_entry(old, entry._replace(has_ended=True))
        return remaining_count

    async def _find_later_topics(self, old: str, new: str) -> set[str]:
        """Return the topics in which `old`, which is about to become `new`, is not the first name of its group."""
        topics = set()
        for rename in await self.load():
            is_later = rename.get("is_later", False)
            says_so = is_later if rename["old"] == old else not is_later  # the former if this rename is repeated
            if says_so and rename["new"] in (old, new):
                topics.add(rename["topic"])
        # If the group returns to its first name, the new offsets of that name may have ended its rename already.
        entries, links = await self._load_all()
        for name, entry in entries.items():
            links = entry.list_links(name) | links
        for (name, topic), link in links.items():
            if name == new and not link.is_later and _follow(links, name, topic) == old:
                topics.add(topic)
        return topics

    async def _store_entry(self, old: str, entry: _Entry) -> None:
        offsets = [(*partition, offset) for partition, offset in entry.offsets.items()]
        fields = {
            "to": entry.new,
            "offsets": offsets,
            "epoch": entry.epoch,
            "ended": entry.has_ended,
            "later": entry.later_topics,
        }
        await self._storage.call(self._key, "HSET", self._key, old, orjson.dumps(fields))

    async def _require_room(self) -> None:
        if await self.forget_ended() >= RENAMES_MAX:
            message = f"{RENAMES_MAX} renames are stored. Fix: delete renamed groups that you no longer need."
            raise KafkaError(ErrorCode.POLICY_VIOLATION, message)

    async def _delete_link(self, old: str, topic: str) -> None:
        await self._storage.call(self._key, "HDEL", self._key, _format_link_field(old, topic))

    async def _load_all(self) -> tuple[dict[str, _Entry], Links]:
        """Return all stored renames: those of the command by the old name, and those of `formerly=` (links)."""
        entries = {}
        links = {}
        for name, value in parse_hash(await self._storage.call(self._key, "HGETALL", self._key)).items():
            fields = orjson.loads(value)
            if "from" in fields:
                links[fields["from"], fields["topic"]] = _parse_link(fields)
            else:
                entries[name] = _parse_entry(fields)
        return entries, links

    async def _has_only_copied_offsets(self, old: str, topic: str) -> bool:
        """Return whether a group has committed nothing in a topic since its new name has taken over."""
        commits = await self._offsets.fetch(old)
        return all(is_copied(commit) for partition, commit in commits.items() if partition.topic == topic)

    async def _has_placeholder(self, name: str) -> bool:
        group = await self._groups.get(name)
        return group is not None and any(map(reservation.is_placeholder, group.members))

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
    if isinstance(group, classic_group.ClassicGroup):
        return group.generation
    return group.epoch if isinstance(group, AssignedGroup) else 0


def _format_link_field(old: str, topic: str) -> str:
    return f"{topic}\0{old}"


def _parse_link(fields: Mapping[str, Any]) -> Link:
    return Link(fields["to"], fields["since_ms"], fields.get("later", False))


def _parse_entry(fields: Mapping[str, Any]) -> _Entry:
    offsets = {TopicPartition(topic, partition): offset for topic, partition, offset in fields["offsets"]}
    return _Entry(fields["to"], offsets, fields["epoch"], fields["ended"], fields.get("later", ()))


def _follow(links: Links, name: str, topic: str) -> str:
    """Return the last name in a series of renames."""
    for _ in links:  # a limit, because two renames at the same time can form a circle
        if (name, topic) not in links:
            break
        name = links[name, topic].new
    return name
