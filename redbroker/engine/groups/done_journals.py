"""Stores the journals of done records (`../rules/done_journal.py`): one hash for each group, beside its offsets."""

from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import check_group_id
from redbroker.engine.groups.offsets import encode_partition_field
from redbroker.engine.keys import GroupKeys
from redbroker.engine.rules.done_journal import ENTRIES_MAX, NAME

if TYPE_CHECKING:
    from redbroker.base.types import TopicPartition
    from redbroker.engine.groups.groups import Groups


class DoneJournals:
    """The journals of one key space: `engine.done_journals`."""

    is_supported = True

    def __init__(self, groups: Groups, key_prefix: str) -> None:
        self._groups = groups
        self._key_prefix = key_prefix

    async def append(self, group: str, partition: TopicPartition, name: str, index: int, entry: bytes) -> bool:
        """Store entry number `index` of the journal `name`. Return False if the caller must begin a new journal.

        A journal lists which records after the committed offset are done, and a commit refers to it by name. An entry
        is refused if an earlier one is missing, another one has its index, or the journal would be too large. The first
        entry begins a journal, and deletes old ones of the partition that no commit names.
        """
        keys = self._find_keys(group, name)
        if not 0 <= index < ENTRIES_MAX:
            return False
        if index == 0:  # a listed group is deleted with its journals, even if no commit follows
            await self._groups.group_list.add_missing(group)
        args = (encode_partition_field(partition), name, index, entry)
        script_keys = (keys.done, keys.offsets, keys.pending_offsets)
        return bool(await self._groups.write(group, "append_done_journal", script_keys, args))

    async def load(self, group: str, partition: TopicPartition, name: str, count: int) -> list[bytes]:
        """Return the first `count` entries of a journal, or as many as it has."""
        keys = self._find_keys(group, name)
        args = (encode_partition_field(partition), name, count)
        return list(await self._groups.run(group, "load_done_journal", (keys.done,), args))

    async def delete(self, group: str, partition: TopicPartition, name: str) -> None:
        """Delete a journal, unless a commit names it."""
        keys = self._find_keys(group, name)
        script_keys = (keys.done, keys.offsets, keys.pending_offsets)
        await self._groups.run(group, "delete_done_journal", script_keys, (encode_partition_field(partition), name))

    def _find_keys(self, group: str, name: str) -> GroupKeys:
        """Return the keys of a group. Raises if no group or no journal can have such a name."""
        check_group_id(group)
        if not NAME.fullmatch(name):
            raise KafkaError(ErrorCode.INVALID_REQUEST, "The name of a journal has 16 hexadecimal digits.")
        return GroupKeys(self._key_prefix, group)
