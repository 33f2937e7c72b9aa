"""Notices keys that are in another partition than a join or a store expects.

A task needs all records of its keys. Clients choose the partition by a hash of the key, but not all by the same. And
when a topic gets more partitions, its old records stay where they are. All is well while one partitioner explains all
keys of a task, in all its topics.
"""

from __future__ import annotations

import logging
import zlib
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from redbroker.base.types import record_name
from redbroker.streams.values.windowed_key import WindowedSerde
from redbroker.wire.partitioner import partition_of

if TYPE_CHECKING:
    from redbroker.base.types import ConsumerRecord
    from redbroker.engine.streams.stored_task import Changes
    from redbroker.streams.topology import Subtopology


log = logging.getLogger(__name__)

PARTITIONERS: dict[str, Callable[[bytes, int], int]] = {
    "murmur2": partition_of,  # Java, the SDK, and internal topics
    "crc32": lambda key, partitions: zlib.crc32(key) % partitions,  # librdkafka
}
FIRST_RECORDS = 2_000
STEP = 61
"""Of each topic, so many keys are checked after a start, and then one of `STEP`."""


class Partitioners:
    """Finds the partitioner of a task by its first keys. Its commits store the name: see `State`."""

    def __init__(self, subtopology: Subtopology, partitions: int, key: bytes, stored: bytes | None) -> None:
        self._partitions = partitions
        self._key = key
        sources = [each for each in subtopology.sources if subtopology.needs_keys(each)]
        plain = [each for each in sources if not each.internal and not isinstance(each.key, WindowedSerde)]
        self._records = {each.topic: 0 for each in plain if partitions > 1}
        self._stored = stored.decode() if stored else ""
        self._name = "murmur2" if any(each.internal for each in sources) else self._stored

    def check(self, records: Sequence[ConsumerRecord]) -> None:
        """Log a warning if a key is not where the others say."""
        topic = records[0].topic
        partition = records[0].partition
        if (before := self._records.get(topic)) is None:
            return
        self._records[topic] += len(records)
        for record in records if before < FIRST_RECORDS else records[-before % STEP :: STEP]:
            if not record.key or (self._name and self._place(self._name, record.key) == partition):
                continue
            fitting = (
                [] if self._name else [name for name in PARTITIONERS if self._place(name, record.key) == partition]
            )
            if len(fitting) == 1:
                [self._name] = fitting
            elif not fitting:
                log.warning(
                    "The key of %s belongs to partition %d for the partitioner %s, so joins and stores can miss its"
                    " other records. Either producers use different partitioners, or the topic has got more partitions."
                    " Fix: call .repartition() on the streams, read tables as app.stream(…).repartition().to_table(),"
                    " and reset the app. For new records, librdkafka has partitioner=murmur2_random.",
                    record_name(topic, partition, record.offset),
                    self._place(self._name or "murmur2", record.key),
                    self._name or "murmur2",
                )
                del self._records[topic]  # once after each start: all producers may share a partitioner of their own
                return

    def _place(self, name: str, key: bytes) -> int:
        return PARTITIONERS.get(name, partition_of)(key, self._partitions)

    def accept(self) -> None:
        """Keys are checked before their batch, whatever becomes of it."""

    roll_back = accept
    saved = accept

    def save(self, changes: Changes) -> None:
        if self._name != self._stored and self._records:
            changes.add("HSET", self._key, ["partitioner", self._name], step=2)
            self._stored = self._name
