"""Committed offsets: one hash for each group, written with the durability of acks=all.

An entry is `[offset, leader epoch, metadata, commit ms, topic id]`. The topic id is there because an offset means
nothing in another topic with the same name: after a topic is deleted, its committed offsets are not found.
`Maintenance` deletes such entries. A later version may append more, which the next commit of this version removes.
"""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID

import orjson

from redbroker.base.errors import ErrorCode, KafkaError, known_later
from redbroker.base.types import TopicPartition
from redbroker.engine.groups.errors import check_group_id
from redbroker.engine.groups.group_types import is_subscribed
from redbroker.engine.keys import GroupKeys
from redbroker.machines.group import READING_PROTOCOLS

if TYPE_CHECKING:
    from redbroker.engine.groups.groups import Groups
    from redbroker.engine.metadata.topics import Topics
    from redbroker.settings.config import Settings

DELETE_ATTEMPTS = 10
MIRRORED = b',"mirrored"]'
"""The end of an entry that a mirror has copied from Kafka. A commit replaces it by one without this mark."""


class Commit(NamedTuple):
    """One offset to commit. `leader_epoch` is -1 if the client does not know it."""

    topic: str
    partition: int
    offset: int
    leader_epoch: int = -1
    metadata: str = ""


class Committed(NamedTuple):
    """One committed offset, or -1 if there is none. `commit_ms` is the time of the Redis server."""

    offset: int
    leader_epoch: int = -1
    metadata: str = ""
    commit_ms: int = -1


NO_COMMIT = Committed(-1)
UNSTABLE = Committed(-1, metadata="")
"""An open transaction has a pending offset of this partition. Compare with `is`."""


class Offsets:
    """The committed offsets of one key space: `engine.offsets`."""

    def __init__(self, groups: Groups, settings: Settings, topics: Topics) -> None:
        self._groups = groups
        self._settings = settings
        self._topics = topics
        self.held_up: set[str] = set()
        """Groups that could not read an offset, because a transaction has a later one. `HeldUp` empties it."""

    async def commit(
        self,
        name: str,
        commits: Sequence[Commit],
        *,
        member_id: str = "",
        epoch: int = -1,
        instance_id: str | None = None,
        version: int = 9,
        transaction: bytes = b"",
    ) -> list[KafkaError | None]:
        """Store offsets. Returns OFFSET_METADATA_TOO_LARGE or None for each.

        `epoch` is the generation or the member epoch, and -1 for consumers that assign partitions themselves. `version`
        is that of OffsetCommit. `transaction` is the argument of commit_offsets.lua.

        Errors of the whole request are raised: UNKNOWN_MEMBER_ID, ILLEGAL_GENERATION,
        FENCED_INSTANCE_ID, REBALANCE_IN_PROGRESS, STALE_MEMBER_EPOCH, GROUP_ID_NOT_FOUND (version 9 and above),
        INVALID_GROUP_ID, COORDINATOR_NOT_AVAILABLE.
        """
        longest = self._settings.offset_metadata_characters_max
        too_large = KafkaError(
            ErrorCode.OFFSET_METADATA_TOO_LARGE, f"The metadata exceeds offset.metadata.max.bytes ({longest})."
        )
        errors = [too_large if java_length(each.metadata) > longest else None for each in commits]
        words: list[Any] = []
        for each, error in zip(commits, errors, strict=True):
            if error is None:
                words += self._entry(each)
        keys = self._keys(name)
        names: tuple[bytes, ...] = (keys.head, keys.sessions, keys.beats, keys.assignment, keys.offsets)
        if transaction:
            names = (*names, keys.offset_transactions, keys.pending_offsets)
        if epoch < 0:
            await self._groups.catch_up([name])
            await self._groups.listed.add_missing(name)
        instance = "" if instance_id is None else f"={instance_id}"
        new_group = await self._groups.write(
            name,
            "commit_offsets",
            names,
            (member_id, epoch, instance, version, transaction, *words),
        )
        if new_group:
            await self._groups.listed.add_missing(name, certain=True)
        return errors

    async def fetch(
        self,
        name: str,
        partitions: Sequence[TopicPartition] | None = None,
        *,
        member_id: str | None = None,
        epoch: int = -1,
        stable: bool = False,
    ) -> dict[TopicPartition, Committed]:
        """The committed offsets of these partitions, or of all. A partition without a commit has `NO_COMMIT`.

        If `stable`, a partition with a pending offset of an open transaction has `UNSTABLE` (KIP-447).

        With `epoch` >= 0 (OffsetFetch v9), the member of a consumer group is checked: UNKNOWN_MEMBER_ID,
        STALE_MEMBER_EPOCH. In a streams group, a `member_id` suffices for that.
        """
        fields = [] if partitions is None else [field(each) for each in partitions]
        found = await self._read(name, member_id or "", epoch, int(partitions is None), int(stable), *fields)
        if not any(found):
            await self._topics.confirm()  # without its offsets, a consumer would begin again
        if b"" in found:
            self.held_up.add(name)
        if partitions is not None:
            return dict(zip(partitions, await self._decode(found), strict=True))
        committed = zip(map(partition_of, found[::2]), await self._decode(found[1::2]), strict=True)
        return {each: what for each, what in sorted(committed) if what is not NO_COMMIT}

    async def move(
        self, name: str, commits: Sequence[Commit], known: Sequence[bytes], *, mirrored: bool = False
    ) -> TopicPartition | None:
        """Store offsets for a group without members, if its entries are still `known` (see `entries`; empty: none).

        If one has changed, nothing is stored, and its partition is returned. Raises NON_EMPTY_GROUP. With `mirrored`,
        the new entries end with `MIRRORED`.
        """
        words = [
            word
            for each, entry in zip(commits, known, strict=True)
            for partition, *parts in (self._entry(each),)
            for word in (partition, entry, *parts)
        ]
        if mirrored:
            if gone := [each.topic for each in commits if self._topics.get(each.topic) is None]:
                raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"{gone[0]} was deleted")
            words[3::4] = [after[:-1] + MIRRORED for after in words[3::4]]
        keys = self._keys(name)
        await self._groups.listed.add_missing(name)
        changed, new_group = await self._groups.write(name, "move_offsets", (keys.head, keys.offsets), words)
        if new_group:
            await self._groups.listed.add_missing(name, certain=True)
        return partition_of(changed) if changed else None

    async def delete(self, name: str, partitions: Sequence[TopicPartition]) -> list[KafkaError | None]:
        """Delete offsets. Returns GROUP_SUBSCRIBED_TO_TOPIC or None for each; a missing offset is no error.

        Raises GROUP_ID_NOT_FOUND, or NON_EMPTY_GROUP if the group has members that are not consumers.
        """
        await self._groups.catch_up([name])
        for _ in range(DELETE_ATTEMPTS):
            group, version = await self._groups.get_versioned(name)
            if group is None or group.type == "share":
                raise KafkaError(ErrorCode.GROUP_ID_NOT_FOUND, f"Group {name!r} does not exist, or is a share group.")
            if group.members and group.protocol_type not in READING_PROTOCOLS:
                raise KafkaError(ErrorCode.NON_EMPTY_GROUP, "The group is active and is not a consumer group.")
            topics = {each.topic for each in partitions}
            subscribed = {topic for topic in topics if group.members and is_subscribed(group, topic)}
            words = [word for each in partitions if each.topic not in subscribed for word in (field(each), b"")]
            if not words or await self.delete_unchanged(name, version, words) >= 0:
                return [subscribed_error(each.topic) if each.topic in subscribed else None for each in partitions]
        raise KafkaError(
            ErrorCode.COORDINATOR_NOT_AVAILABLE, f"Too many processes change group {name!r} at the same time."
        )

    # --- for maintenance -------------------------------------------------------------------------------------------

    async def entries(self, name: str) -> list[tuple[bytes, bytes, Committed]]:
        """(field, stored entry, its meaning) for each offset of a group. A deleted topic has `NO_COMMIT`."""
        flat = await self._read(name, "", -1, 1, 0)
        return list(zip(flat[::2], flat[1::2], await self._decode(flat[1::2]), strict=True))

    async def delete_unchanged(self, name: str, version: bytes, words: Sequence[bytes]) -> int:
        """Delete fields. Returns their number, or -1 if the group has another version.

        `words` alternates fields and entries. A field whose entry has changed is kept; an empty entry matches any.
        """
        keys = self._keys(name)
        return int(await self._groups.write(name, "delete_offsets", (keys.head, keys.offsets), (version, *words)))

    # --- entries ---------------------------------------------------------------------------------------------------

    def _keys(self, name: str) -> GroupKeys:
        check_group_id(name)
        return GroupKeys(self._settings.key_prefix, name)

    def _read(self, name: str, *args: Any) -> Awaitable[Any]:
        keys = self._keys(name)
        names = (keys.head, keys.sessions, keys.offsets, keys.pending_offsets)
        return self._groups.run(name, "fetch_offsets", names, args)

    def _entry(self, commit: Commit) -> tuple[bytes, bytes, bytes]:
        """The field, and the entry in two parts: the script writes the commit time between them."""
        topic = self._topics.get(commit.topic)
        before = orjson.dumps([commit.offset, commit.leader_epoch, commit.metadata])[:-1] + b","
        after = b"]" if topic is None else b',"%s"]' % topic.hex
        return field(TopicPartition(commit.topic, commit.partition)), before, after

    async def _decode(self, entries: Sequence[bytes | None]) -> list[Committed]:
        """Decode entries. Missing ones and those of deleted topics are `NO_COMMIT`, empty ones `UNSTABLE`."""
        decoded = [values_of(entry) if entry else () for entry in entries]
        deleted = self._unknown({each[4] for each in decoded if len(each) > 4})
        if deleted:
            await self._topics.reload()  # a topic that this process does not know is new, or deleted
            deleted = self._unknown(deleted)
        return [
            UNSTABLE
            if entry == b""
            else NO_COMMIT
            if not each or deleted.intersection(each[4:5])
            else Committed(*each[:4])
            for entry, each in zip(entries, decoded, strict=True)
        ]

    def _unknown(self, topic_ids: set[str]) -> set[str]:
        return {each for each in topic_ids if self._topics.by_id(UUID(each)) is None}


def values_of(entry: bytes) -> Sequence[Any]:
    """The values of an entry. Raises UNSUPPORTED_VERSION if only a later version can read it."""
    try:
        offset, epoch, metadata, commit_ms, *more = orjson.loads(entry)
        return int(offset), int(epoch), metadata, int(commit_ms), *more
    except (TypeError, ValueError):
        raise known_later("A committed offset of the group has an unknown form") from None


def subscribed_error(topic: str) -> KafkaError:
    """The members would commit again."""
    return KafkaError(ErrorCode.GROUP_SUBSCRIBED_TO_TOPIC, f"A member of the group is subscribed to topic {topic}.")


def java_length(text: str) -> int:
    """The length in UTF-16 units, which Java counts."""
    return len(text) if text.isascii() else len(text.encode("utf-16-le")) // 2


def field(partition: TopicPartition) -> bytes:
    """`topic:partition`, the field of an entry."""
    return f"{partition.topic}:{partition.partition}".encode()


def partition_of(field: bytes) -> TopicPartition:
    """The partition of a field."""
    topic, _, number = field.decode().rpartition(":")
    return TopicPartition(topic, int(number))
