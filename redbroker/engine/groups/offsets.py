"""Committed offsets: one hash for each group, written with the durability of acks=all.

An entry is `[offset, leader epoch, metadata, commit ms, topic id]`. The topic id is there because an offset means
nothing in another topic with the same name: after a topic is deleted, its committed offsets are not found.
`Maintenance` deletes such entries. A handler appends its `Commit.done_count`. A later version may append more, which
the next commit of this version removes.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID

import orjson

from redbroker.base.errors import ErrorCode, KafkaError, make_later_version_error
from redbroker.base.types import TopicPartition, check_group_id
from redbroker.engine.groups.group_types import is_subscribed
from redbroker.engine.groups.owed_topics import remove_owed_topics
from redbroker.engine.keys import GroupKeys
from redbroker.engine.rules.group import READING_PROTOCOLS

if TYPE_CHECKING:
    from redbroker.engine.groups.groups import Groups
    from redbroker.engine.metadata.topics import Topics
    from redbroker.settings.config import Settings

DELETE_ATTEMPTS = 10
TOPIC_ID_INDEX = 4
"""Where an entry has its topic id. The values before it are the fields of `Committed`."""
MIRRORED = b',"mirrored"]'
"""The end of an entry that a mirror has copied from Kafka. A commit replaces it by one without this mark."""


class Commit(NamedTuple):
    """One offset to commit. `leader_epoch` is -1 if the client does not know it.

    With a `previous_offset`, the commit is rejected with FENCED_MEMBER_EPOCH if the stored offset is lower than that.
    The same holds for `previous_done_count`, if the stored commit has a `done_count`: how many offsets it calls done,
    also by the note in its metadata. Kafka's protocol has no such fields.
    """

    topic: str
    partition: int
    offset: int
    leader_epoch: int = -1
    metadata: str = ""
    previous_offset: int = -1
    done_count: int = -1
    previous_done_count: int = -1


class Committed(NamedTuple):
    """One committed offset, or -1 if there is none. `commit_ms` is the time of the Redis server."""

    offset: int
    leader_epoch: int = -1
    metadata: str = ""
    commit_ms: int = -1


NO_COMMIT = Committed(-1)
UNSTABLE = Committed(-1, metadata="")
"""An open transaction has a pending offset of this partition. Compare with `is`."""


class StoredEntry(NamedTuple):
    """One field of a group's offsets hash, with its entry as it is stored and as it is decoded."""

    field: bytes
    entry: bytes
    committed: Committed

    @property
    def topic(self) -> str:
        return parse_partition_field(self.field).topic


class Offsets:
    """The committed offsets of one key space: `engine.offsets`."""

    def __init__(
        self,
        groups: Groups,
        settings: Settings,
        topics: Topics,
        on_fetched: Callable[[Mapping[TopicPartition, Committed]], None],
    ) -> None:
        self._groups = groups
        self._settings = settings
        self._topics = topics
        self.held_up: set[str] = set()
        """Groups that could not read an offset, because a transaction has a later one. `HeldUp` empties it."""
        self._on_fetched = on_fetched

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
        """Store offsets. Return OFFSET_METADATA_TOO_LARGE or None for each commit.

        `epoch` is the generation or the member epoch, and -1 for consumers that assign partitions themselves. `version`
        is the API version of OffsetCommit. If `transaction` is not empty, the offsets are pending until that
        transaction ends; `PendingOffsets.commit` encodes it.

        Errors of the whole request are raised: UNKNOWN_MEMBER_ID, ILLEGAL_GENERATION,
        FENCED_INSTANCE_ID, REBALANCE_IN_PROGRESS, STALE_MEMBER_EPOCH, GROUP_ID_NOT_FOUND (version 9 and above),
        INVALID_GROUP_ID, COORDINATOR_NOT_AVAILABLE.
        """
        length_max = self._settings.offset_metadata_characters_max
        too_large = KafkaError(
            ErrorCode.OFFSET_METADATA_TOO_LARGE, f"The metadata exceeds offset.metadata.max.bytes ({length_max})."
        )
        errors = [too_large if java_length(commit.metadata) > length_max else None for commit in commits]
        encoded_commits: list[Any] = []
        for commit, error in zip(commits, errors, strict=True):
            if error is None:
                encoded_commits += (*self._encode_commit(commit), commit.previous_offset, commit.previous_done_count)
        keys = self._group_keys(name)
        script_keys: tuple[bytes, ...] = (keys.head, keys.sessions, keys.beats, keys.assignment, keys.offsets)
        if transaction:
            script_keys = (*script_keys, keys.offset_transactions, keys.pending_offsets)
        # A commit from outside the group is allowed only if the group is empty, and can create it. So remove the
        # members that have just expired, and list the group.
        if epoch < 0:
            await self._groups.catch_up([name])
            await self._groups.group_list.add_missing(name)
        # The `=` lets the script distinguish an empty instance id from none.
        instance_argument = "" if instance_id is None else f"={instance_id}"
        is_new_group = await self._groups.write(
            name,
            "commit_offsets",
            script_keys,
            (member_id, epoch, instance_argument, version, transaction, *encoded_commits),
        )
        if is_new_group:
            await self._groups.group_list.add_missing(name, ignore_cache=True)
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
        """Return the committed offsets of these partitions, or of all. A partition without a commit has `NO_COMMIT`.

        If `stable`, a partition with a pending offset of an open transaction has `UNSTABLE` (KIP-447).

        With `epoch` >= 0 (OffsetFetch v9), the member of a consumer group is checked: UNKNOWN_MEMBER_ID,
        STALE_MEMBER_EPOCH. In a streams group, a `member_id` suffices for that.
        """
        reply = await self._read(name, partitions, member_id=member_id or "", epoch=epoch, stable=stable)
        if not any(reply):
            # Raise if the offsets are missing because Redis has lost its data. The consumer would start over otherwise.
            await self._topics.confirm()
        if b"" in reply:  # an open transaction has a pending offset
            self.held_up.add(name)  # so that `HeldUp` checks whether that transaction should have ended
        if partitions is not None:
            fetched = dict(zip(partitions, await self._decode(reply), strict=True))
        else:  # the reply alternates fields and entries
            offsets = await self._decode(reply[1::2])
            stored_partitions = map(parse_partition_field, reply[::2])
            pairs = sorted(zip(stored_partitions, offsets, strict=True))
            fetched = {partition: committed for partition, committed in pairs if committed is not NO_COMMIT}
        self._on_fetched(fetched)  # a commit beyond the end of a log can show that Redis has lost records
        return fetched

    async def move(
        self,
        name: str,
        commits: Sequence[Commit],
        expected_entries: Sequence[bytes],
        *,
        mirrored: bool = False,
        despite_members: bool = False,
    ) -> TopicPartition | None:
        """Store offsets for a group without members, if its stored entries are still the expected ones.

        `expected_entries` has one for each commit, as `load_entries` returned it, or b"" if there was none. If an entry
        has changed, nothing is stored, and its partition is returned. Otherwise the result is None. Raises
        NON_EMPTY_GROUP.

        With `mirrored`, the new entries are marked as copied from Kafka by a mirror. With `despite_members`, the group
        may have members: the caller knows that they do not read these partitions.
        """
        args: list[bytes | int] = [int(despite_members)]
        for commit, expected_entry in zip(commits, expected_entries, strict=True):
            partition_field, before_time, after_time = self._encode_commit(commit)
            if mirrored:
                if self._topics.get(commit.topic) is None:
                    raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"{commit.topic} was deleted")
                after_time = after_time.removesuffix(b"]") + MIRRORED
            args += (partition_field, expected_entry, before_time, after_time)
        keys = self._group_keys(name)
        await self._groups.group_list.add_missing(name)
        changed_field, is_new_group = await self._groups.write(name, "move_offsets", (keys.head, keys.offsets), args)
        if is_new_group:
            await self._groups.group_list.add_missing(name, ignore_cache=True)
        return parse_partition_field(changed_field) if changed_field else None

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
            topics = {partition.topic for partition in partitions}
            subscribed = {topic for topic in topics if group.members and is_subscribed(group, topic)}
            fields_and_entries: list[bytes] = []
            for partition in partitions:
                if partition.topic not in subscribed:
                    fields_and_entries += (encode_partition_field(partition), b"")  # an empty entry matches any
            # `delete_unchanged` returns -1 if the group has changed since it was loaded. Then try again.
            if not fields_and_entries or await self.delete_unchanged(name, version, fields_and_entries) >= 0:
                remaining_topics = {partition.topic for partition in await self.fetch(name)}
                # Where the group has no offset left, it owes nothing, and the counts of what it has lost unread end.
                forgotten_topics = topics - subscribed - remaining_topics
                await remove_owed_topics(self._groups, name, forgotten_topics)
                await self._groups.after_forgetting(name, forgotten_topics)
                return [
                    subscribed_error(partition.topic) if partition.topic in subscribed else None
                    for partition in partitions
                ]
        raise KafkaError(
            ErrorCode.COORDINATOR_NOT_AVAILABLE, f"Too many processes change group {name!r} at the same time."
        )

    # --- for maintenance -------------------------------------------------------------------------------------------

    async def load_entries(self, name: str) -> list[StoredEntry]:
        """Load all stored offsets of a group. Those of a deleted topic are decoded as `NO_COMMIT`."""
        reply = await self._read(name, partitions=None)
        fields = reply[::2]
        entries = reply[1::2]
        offsets = await self._decode(entries)
        return [StoredEntry(*row) for row in zip(fields, entries, offsets, strict=True)]

    async def delete_unchanged(self, name: str, version: bytes, fields_and_entries: Sequence[bytes]) -> int:
        """Delete offsets, and return their number. Return -1 and delete none if the group has another version.

        `fields_and_entries` alternates fields and entries. A field whose entry has changed is kept; an empty entry
        matches any.
        """
        partitions = {parse_partition_field(field) for field in fields_and_entries[::2]}
        await self._groups.before_deleting_offsets(name, partitions)
        keys = self._group_keys(name)
        return int(
            await self._groups.write(name, "delete_offsets", (keys.head, keys.offsets), (version, *fields_and_entries))
        )

    # --- entries ---------------------------------------------------------------------------------------------------

    def _group_keys(self, name: str) -> GroupKeys:
        """Return the Redis keys of a group. Raise INVALID_GROUP_ID if no group can have this name."""
        check_group_id(name)
        return GroupKeys(self._settings.key_prefix, name)

    def _read(
        self,
        name: str,
        partitions: Sequence[TopicPartition] | None,
        *,
        member_id: str = "",
        epoch: int = -1,
        stable: bool = False,
    ) -> Awaitable[Any]:
        """Run fetch_offsets.lua, whose reply has the stored entry of each partition.

        If `partitions` is None, the reply has all offsets of the group, and alternates fields and entries.

        An entry is None if there is no commit. With `stable`, it is b"" if an open transaction has a pending offset.
        """
        fields = [] if partitions is None else [encode_partition_field(partition) for partition in partitions]
        keys = self._group_keys(name)
        script_keys = (keys.head, keys.sessions, keys.offsets, keys.pending_offsets)
        args = (member_id, epoch, int(partitions is None), int(stable), *fields)
        return self._groups.run(name, "fetch_offsets", script_keys, args)

    def _encode_commit(self, commit: Commit) -> tuple[bytes, bytes, bytes]:
        """Encode a commit as its field, and its JSON entry in two parts. The script puts the commit time in between."""
        topic = self._topics.get(commit.topic)
        before_time = orjson.dumps([commit.offset, commit.leader_epoch, commit.metadata])[:-1] + b","  # without `]`
        if topic is None:
            after_time = b"]"
        elif commit.done_count < 0:
            after_time = b',"%s"]' % topic.hex
        else:
            after_time = b',"%s",%d]' % (topic.hex, commit.done_count)
        return encode_partition_field(TopicPartition(commit.topic, commit.partition)), before_time, after_time

    async def _decode(self, entries: Sequence[bytes | None]) -> list[Committed]:
        """Decode stored entries into committed offsets.

        None, and an entry of a deleted topic, become `NO_COMMIT`. b"" stands for a pending offset of an open
        transaction, and becomes `UNSTABLE`. An entry may lack the topic id; then its topic is assumed to exist.
        """
        rows = [parse_entry(entry) if entry else () for entry in entries]
        deleted_ids = self._find_unknown_topic_ids({row[TOPIC_ID_INDEX] for row in rows if len(row) > TOPIC_ID_INDEX})
        if deleted_ids:
            await self._topics.reload()  # a topic that this process does not know is new, or deleted
            deleted_ids = self._find_unknown_topic_ids(deleted_ids)
        offsets = []
        for entry, row in zip(entries, rows, strict=True):
            if entry == b"":
                offsets.append(UNSTABLE)
            elif not row or (len(row) > TOPIC_ID_INDEX and row[TOPIC_ID_INDEX] in deleted_ids):
                offsets.append(NO_COMMIT)
            else:
                offsets.append(Committed(*row[:TOPIC_ID_INDEX]))
        return offsets

    def _find_unknown_topic_ids(self, topic_ids: set[str]) -> set[str]:
        """Return those of the topic ids that are not in this process's cache of topics."""
        return {topic_id for topic_id in topic_ids if self._topics.by_id(UUID(topic_id)) is None}


def parse_entry(entry: bytes) -> Sequence[Any]:
    """Parse a stored entry into its values. Raise UNSUPPORTED_VERSION if only a later version can read it."""
    try:
        offset, epoch, metadata, commit_ms, *optional_values = orjson.loads(entry)
        return int(offset), int(epoch), metadata, int(commit_ms), *optional_values
    except TypeError, ValueError:
        raise make_later_version_error("A committed offset of the group has an unknown form") from None


def subscribed_error(topic: str) -> KafkaError:
    """Return the error for deleting an offset of a topic that members read: they would commit it again."""
    return KafkaError(ErrorCode.GROUP_SUBSCRIBED_TO_TOPIC, f"A member of the group is subscribed to topic {topic}.")


def java_length(string: str) -> int:
    """Return the length in UTF-16 units, as Java counts it."""
    return len(string) if string.isascii() else len(string.encode("utf-16-le")) // 2


def encode_partition_field(partition: TopicPartition) -> bytes:
    """Return the field of a partition in the offsets hash: `topic:partition`."""
    return f"{partition.topic}:{partition.partition}".encode()


def parse_partition_field(field: bytes) -> TopicPartition:
    """Parse a field of the offsets hash, `topic:partition`."""
    topic, _, partition = field.decode().rpartition(":")
    return TopicPartition(topic, int(partition))
