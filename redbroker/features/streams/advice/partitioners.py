"""Notices keys that are in another partition than a join or a store expects.

A task needs all records of its keys. Clients choose the partition by a hash of the key, but not all by the same. And
when a topic gets more partitions, its old records stay where they are. All is well while one partitioner explains all
keys of a task, in all its topics.

The app itself partitions a key as it encodes it. Where a topic meets such records, its keys must be in those
partitions, also if their producer writes them differently: `{"id": 1}` in place of `{"id":1}`.
"""

import zlib
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING

from redbroker.base.advice import Advice
from redbroker.base.types import format_record_position
from redbroker.client.values.windowed_key import WindowedSerde
from redbroker.wire.partitioner import choose_partition

if TYPE_CHECKING:
    from redbroker.base.types import ConsumerRecord
    from redbroker.client.values.serdes import Serde
    from redbroker.features.streams.plan.nodes import Subtopology
    from redbroker.features.streams.storage.stored_task import Changes


PARTITIONERS: dict[str, Callable[[bytes, int], int]] = {
    "murmur2": choose_partition,  # Java, the SDK, and internal topics
    "crc32": lambda key, partitions: zlib.crc32(key) % partitions,  # librdkafka
}
FIRST_RECORDS = 2_000
SAMPLE_STEP = 61
"""Of each topic, so many keys are checked after a start, and then one of `SAMPLE_STEP`."""

KEY_IN_OTHER_PARTITION = Advice(
    __name__,
    "The key of {record} belongs to partition {partition} for the partitioner {partitioner}, so joins and"
    " stores can miss its other records. {cause}",
    fix="call .repartition() on the streams, read tables as app.stream(…).repartition().to_table(), and reset the"
    " app.{hint}",
    needs_reset=True,
)


@lru_cache(maxsize=1_024)
def _apply_partitioner(name: str, key: bytes, partition_count: int) -> int:
    """Return the partition of a key. It is cached, because keys repeat, and murmur2 takes as long as a whole record."""
    return PARTITIONERS.get(name, choose_partition)(key, partition_count)


def encode_again(serde: Serde, key: bytes) -> bytes:
    """Return a key as the app encodes it. One that cannot be decoded is returned unchanged: its record fails later."""
    try:
        return serde.encode(serde.decode(key)) or key
    except Exception:  # the type of the key can have validators, which may raise anything
        return key


class PartitionerCheck:
    """Finds the partitioner of a task by its first keys, and warns about keys that do not fit it.

    It is a `State`, because commits store the partitioner's name.
    """

    def __init__(
        self, subtopology: Subtopology, partition_count: int, task_key: bytes, stored_name: bytes | None
    ) -> None:
        self._partition_count = partition_count
        self._task_key = task_key
        sources = [source for source in subtopology.sources if subtopology.needs_keys(source) or source.meets_own_keys]
        checked_sources = [
            source for source in sources if not source.internal and not isinstance(source.key, WindowedSerde)
        ]
        self._record_counts = {source.topic: 0 for source in checked_sources if partition_count > 1}
        self._key_serdes = {source.topic: source.key for source in checked_sources if source.meets_own_keys}
        self._stored_name = stored_name.decode() if stored_name else ""
        # Internal topics always use murmur2, so the other topics must, too. An empty name means not known yet.
        self._name = "murmur2" if any(source.internal for source in sources) else self._stored_name

    def check(self, records: Sequence[ConsumerRecord]) -> None:
        """Check a sample of one topic's records, and warn if a key is not where the task's partitioner puts it.

        The task's partitioner is unknown at first (`_name` is empty). It is set at the first key that exactly one of
        `PARTITIONERS` would put into this partition.
        """
        topic = records[0].topic
        partition = records[0].partition
        if topic not in self._record_counts:
            return
        earlier_count = self._record_counts[topic]
        self._record_counts[topic] += len(records)
        if earlier_count < FIRST_RECORDS:
            sample = records
        else:  # every `SAMPLE_STEP`th record, counted across calls
            first_index = -earlier_count % SAMPLE_STEP
            sample = records[first_index::SAMPLE_STEP]
        key_serde = self._key_serdes.get(topic)
        for record in sample:
            if not record.key:
                continue
            own_key = record.key
            if key_serde is not None:
                own_key = encode_again(key_serde, record.key)
                fits = self._compute_partition("murmur2", own_key) == partition
            elif self._name:
                fits = self._compute_partition(self._name, record.key) == partition
            else:
                fitting_names = [
                    name for name in PARTITIONERS if self._compute_partition(name, record.key) == partition
                ]
                if len(fitting_names) == 1:
                    [self._name] = fitting_names
                fits = bool(fitting_names)
            if not fits:
                self._warn(record, own_key, self._name if key_serde is None and self._name else "murmur2")
                # Warn once after each start: all producers may share a partitioner of their own.
                del self._record_counts[topic]
                return

    def _warn(self, record: ConsumerRecord, own_key: bytes, partitioner: str) -> None:
        """Log that a record is in the wrong partition. `own_key` has the bytes that decide where it belongs."""
        if own_key == record.key:
            cause = "Either producers use different partitioners, or the topic has got more partitions."
            hint = " For new records, librdkafka has partitioner=murmur2_random."
        else:
            cause = "Its producer writes it differently than the app, for example with spaces or another field order."
            hint = ""
        KEY_IN_OTHER_PARTITION.about(
            record=format_record_position(record.topic, record.partition, record.offset),
            partition=self._compute_partition(partitioner, own_key),
            partitioner=partitioner,
            cause=cause,
            hint=hint,
        ).log()

    def _compute_partition(self, name: str, key: bytes) -> int:
        """Return the partition that the partitioner `name` chooses for a key. An unknown name counts as murmur2."""
        return _apply_partitioner(name, key, self._partition_count)

    def accept(self) -> None:
        """Do nothing. Keys are checked when they are read, so it does not matter whether their batch succeeds."""

    roll_back = accept
    saved = accept

    def save(self, changes: Changes) -> None:
        """Add the partitioner's name to a commit if it has changed, and a topic is still being checked."""
        if self._name != self._stored_name and self._record_counts:
            changes.add("HSET", self._task_key, ["partitioner", self._name], step=2)
            self._stored_name = self._name
