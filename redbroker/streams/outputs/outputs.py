"""The records that a task sends: first to its outbox, in the same commit as its state, then to their partitions.

    sink ──► Outputs.add ──► commit: RPUSH outbox ──► Delivery: Log.submit ──► next commit: LTRIM outbox

Each task has its own producer id, and numbers its records per partition. So the partition recognises a batch that is
sent twice, even by two processes: the next owner of the task first sends what it finds in the outbox.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, chain
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine.log.compression import AutoCompression, compressed_batch
from redbroker.streams.outputs.ahead import size_of
from redbroker.streams.outputs.delivery import SEQUENCES, TopicMissing
from redbroker.streams.values.own_types import partition_key
from redbroker.wire.partitioner import partition_of
from redbroker.wire.record_set import join_columns
from redbroker.wire.records import batch_of_payload
from redbroker.wire.validation import too_large

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.keys import TaskKeys
    from redbroker.engine.streams.stored_task import Changes
    from redbroker.streams.records import Headers


RECORD_BYTES = 64
"""More than the header fields of a record."""
MESSAGE_BYTES = 1 << 20
"""Largest batch of several records, even if the topic accepts more."""
PARTITIONS_KNOWN = 100_000
Columns = tuple[Sequence[Any], ...]
"""Keys, values, times in ms, and headers."""


class Outputs:
    """Collects the outputs of a task until its next commit."""

    def __init__(self, engine: Engine, keys: TaskKeys, partition: int, fields: Mapping[str, bytes]) -> None:
        """`fields`: of the stored task, see keys.py."""
        self._topics = engine.topics
        self._keys = keys
        self._partition = partition
        self.entries: list[bytes] = []
        """What the last commit adds to the outbox."""
        self.count = 0
        self.nbytes = 0
        """How many records that are, and the size of their values."""
        self._producer_id = int(fields["producer"])
        self._sequences: dict[TopicPartition, int] = {}
        self._latest_ms: dict[str, int] = {}  # by internal topic
        for name, value in fields.items():
            if name.startswith("out "):
                _, topic, number = name.split(" ")
                self._sequences[TopicPartition(topic, int(number))] = int(value)
            elif name.startswith("latest "):
                self._latest_ms[name.removeprefix("latest ")] = int(value)
        self._accepted_ms = dict(self._latest_ms)
        self._records: defaultdict[TopicPartition, list[tuple[Any, ...]]] = defaultdict(list)
        self._accepted: dict[TopicPartition, int] = {}
        self._compression: defaultdict[TopicPartition, AutoCompression] = defaultdict(AutoCompression)
        self._partitioners: dict[str, tuple[int, Callable[[bytes | None], TopicPartition]]] = {}  # with their size

    @property
    def topics(self) -> set[str]:
        """The topics to which the task has sent records, also in earlier processes."""
        return {each.topic for each in self._sequences}

    def partitioner(self, topic: str, *, internal: bool = False) -> Callable[[bytes | None], TopicPartition]:
        """A function that returns the partition of a key. Call this for each batch: the topic may get more partitions.

        Raises TopicMissing.
        """
        found = self._topics.get(topic)
        before = self._partitioners.get(topic)
        if found is None:
            raise TopicMissing(topic)
        if before is not None and found.partitions == before[0]:
            return before[1]
        size = found.partitions
        default = TopicPartition(topic, self._partition % size)
        known: dict[bytes | None, TopicPartition] = {None: default}

        def choose(key: bytes | None) -> TopicPartition:
            partition = known.get(key)
            if partition is None:
                if len(known) > PARTITIONS_KNOWN:
                    known.clear()
                    known[None] = default
                assert key is not None
                decides = partition_key(key) if internal else key
                partition = known[key] = TopicPartition(topic, partition_of(decides, size))
            return partition

        self._partitioners[topic] = size, choose
        return choose

    def in_order(self, topic: str, now_ms: Sequence[int]) -> list[int]:
        """The stream times of the next records for an internal topic, raised so that they never go back."""
        places_ms = list(accumulate(now_ms, max, initial=self._latest_ms.get(topic, -1)))
        self._latest_ms[topic] = places_ms[-1]
        return places_ms[1:]

    def add(
        self,
        topic: str,
        partitions: Iterable[TopicPartition],
        keys: Sequence[bytes | None],
        values: Sequence[bytes | None],
        times_ms: Sequence[int],
        headers: Sequence[Headers],
    ) -> None:
        """Add records. Raises MESSAGE_TOO_LARGE if the topic does not accept one of them."""
        limit = self._message_bytes(topic)
        if _size(keys, values, headers) > limit:
            for nbytes in map(_size, zip(keys), zip(values), zip(headers)):
                if nbytes > limit + RECORD_BYTES:
                    raise KafkaError(
                        ErrorCode.MESSAGE_TOO_LARGE,
                        too_large("A record", nbytes, limit, topic),
                    )
        records = self._records
        for partition, record in zip(partitions, zip(keys, values, times_ms, headers, strict=True), strict=True):
            records[partition].append(record)

    def _message_bytes(self, topic: str) -> int:
        found = self._topics.get(topic)
        return MESSAGE_BYTES if found is None else found.max_message_bytes

    # --- batches and commits: see `State` ------------------------------------------------------------------------

    def accept(self) -> None:
        self._accepted = {partition: len(records) for partition, records in self._records.items()}
        self._accepted_ms = dict(self._latest_ms)

    def roll_back(self) -> None:
        self._latest_ms = dict(self._accepted_ms)
        for partition, records in self._records.items():
            del records[self._accepted.get(partition, 0) :]

    def save(self, changes: Changes) -> None:
        entries: list[bytes] = []
        fields: list[Any] = []
        self.count = 0
        self.nbytes = 0
        for partition, records in self._records.items():
            if not records:
                continue
            sequence = self._sequences.get(partition, 0)
            for part in _batches(
                tuple(zip(*records, strict=True)), min(MESSAGE_BYTES, self._message_bytes(partition.topic))
            ):
                batch = self._encode(partition, part, sequence)
                entries.append(f"{partition.topic} {partition.partition} ".encode() + batch)
                sequence = (sequence + len(part[0])) % SEQUENCES
                self.count, self.nbytes = self.count + len(part[0]), self.nbytes + size_of(part[1])
            self._sequences[partition] = sequence
            fields += f"out {partition.topic} {partition.partition}", sequence
        if entries:
            for topic, time_ms in self._latest_ms.items():
                fields += f"latest {topic}", time_ms
            changes.add("HSET", self._keys.task, fields, step=2)
            changes.add("RPUSH", self._keys.outbox, entries)
        self.entries = entries
        self._records.clear()
        self._accepted = {}

    def _encode(self, partition: TopicPartition, columns: Columns, sequence: int) -> bytes:
        keys, values, times_ms, headers = columns
        named = {place: each for place, each in enumerate(headers) if each}
        payload = join_columns(values, keys, named, range(len(keys)), times_ms)
        count = len(keys)
        max_ms = max(times_ms)
        fields: dict[str, Any] = {"producer_id": self._producer_id, "producer_epoch": 0, "base_sequence": sequence}
        topic = self._topics.get(partition.topic)
        if topic is None:  # deleted: `Delivery` creates it again
            return batch_of_payload(payload, count, count - 1, times_ms[0], max_ms, **fields)
        compression = self._compression[partition]
        return compressed_batch(payload, count, times_ms[0], max_ms, topic, compression, **fields)

    def saved(self) -> None:
        """`Delivery` has the entries now."""


def _size(keys: Sequence[bytes | None], values: Sequence[bytes | None], headers: Sequence[Headers]) -> int:
    """The largest size that records can have."""
    nbytes = RECORD_BYTES * len(keys) + sum(map(len, filter(None, chain(keys, values))))
    for name, data in chain.from_iterable(headers):
        nbytes += 8 + 4 * len(name) + len(data or b"")
    return nbytes


def _batches(columns: Columns, limit: int) -> Iterator[Columns]:
    """Split records in halves until each batch is small enough for the topic."""
    keys, values, _, headers = columns
    half = len(keys) // 2
    if half and _size(keys, values, headers) > limit:
        for part in slice(half), slice(half, None):
            yield from _batches(tuple(each[part] for each in columns), limit)
    else:
        yield columns
