"""Copies the committed offsets of groups, until a consumer commits here.

Each copied entry has a mark, which the first commit of a consumer removes. So the mirror never replaces what consumers
have committed here, also after it was restarted.
"""

import asyncio
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.engine.groups.offsets import MIRRORED, NO_COMMIT, Commit, encode_partition_field

if TYPE_CHECKING:
    from redbroker.engine import Engine


Offsets = Mapping[TopicPartition, int]

RECOPY_S = 3_600.0
"""Redis forgets offsets that were not committed for days. So unchanged ones are copied again after this time."""

GROUPS_AT_ONCE = 50


class GroupCopy:
    """Copies the committed offsets of all groups of a Kafka cluster."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.unmoved_topics: dict[str, set[str]] = {}
        """For each group, the topics with a partition whose offset no consumer has committed here yet."""

    async def store(
        self, offsets_by_group: Mapping[str, Offsets | KafkaError], log_ends: Mapping[TopicPartition, int]
    ) -> list[KafkaError]:
        """Copy the offsets that groups have in Kafka, and return an error for each group that has failed.

        `log_ends` has the mirrored partitions with their log end offsets here. Only their offsets are copied, and none
        goes beyond that end.
        """
        errors: list[KafkaError] = []
        for chunk in split_into_chunks(list(offsets_by_group.items()), GROUPS_AT_ONCE):
            results = await asyncio.gather(*(self._copy_group(name, offsets, log_ends) for name, offsets in chunk))
            errors += [error for error in results if error]
        return errors

    async def _copy_group(
        self, name: str, offsets_or_error: Offsets | KafkaError, log_ends: Mapping[TopicPartition, int]
    ) -> KafkaError | None:
        """Copy the offsets of one group. Return the error, if any; a group that has members here is just skipped."""
        try:
            kafka_offsets = value_or_raise(offsets_or_error)
            partitions = kafka_offsets.keys() & log_ends.keys()
            offsets = {partition: min(kafka_offsets[partition], log_ends[partition]) for partition in partitions}
            if offsets:
                await self._store_offsets(name, offsets)
        except KafkaError as error:
            if error.code is not ErrorCode.NON_EMPTY_GROUP:
                return KafkaError(error.code, f"The offsets of group {name} are not copied: {error.message}")
        return None

    async def _store_offsets(self, name: str, offsets: Offsets) -> None:
        """Store a group's offsets in those partitions where no consumer has committed here, if they have changed.

        The mirror marks the entries that it stores with the suffix `MIRRORED`, and a consumer's commit replaces them
        without it. Unchanged offsets are stored again after `RECOPY_S`, so that they do not expire. If an entry changes
        meanwhile, nothing is stored, and the next call tries again.
        """
        stored = {key: (entry, commit) for key, entry, commit in await self._engine.offsets.load_entries(name)}
        recopy_before_ms = (time.time() - RECOPY_S) * 1000
        unmoved_topics = set()
        commits = []
        expected_entries = []
        for partition, offset in offsets.items():
            entry, stored_commit = stored.get(encode_partition_field(partition), (b"", NO_COMMIT))
            is_from_consumer = entry and not entry.endswith(MIRRORED)
            if is_from_consumer:
                continue
            unmoved_topics.add(partition.topic)
            if stored_commit.offset != offset or stored_commit.commit_ms < recopy_before_ms:
                commits.append(Commit(*partition, offset))
                expected_entries.append(entry)
        self.unmoved_topics[name] = unmoved_topics
        if commits:
            await self._engine.offsets.move(name, commits, expected_entries, mirrored=True)
