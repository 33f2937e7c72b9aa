"""The records that a task sends: first to its outbox, in the same commit as its state, then to their partitions.

    sink ──► Outputs.add ──► commit: RPUSH outbox ──► Delivery: Log.submit ──► next commit: LTRIM outbox

Each task has its own producer id, and numbers its records per partition. So the partition recognises a batch that is
sent twice, even by two processes: the next owner of the task first sends what it finds in the outbox.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, chain, compress
from operator import itemgetter
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.client.values.windowed_key import get_partitioning_bytes
from redbroker.engine.log.compression import AutoCompression, build_compressed_batch
from redbroker.features.streams.run.outputs.ahead import count_bytes
from redbroker.features.streams.run.outputs.delivery import SEQUENCE_MODULUS, TopicMissing
from redbroker.wire.partitioner import choose_partition
from redbroker.wire.record_set import encode_columns
from redbroker.wire.records import build_batch_from_payload
from redbroker.wire.validation import format_too_large

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.features.streams.state.records import Headers
    from redbroker.features.streams.storage.keys import TaskKeys
    from redbroker.features.streams.storage.stored_task import Changes


RECORD_BYTES = 64
"""More than the header fields of a record."""
MESSAGE_BYTES = 1 << 20
"""Largest batch of several records, even if the topic accepts more."""
CACHED_KEYS_MAX = 100_000
Columns = tuple[Sequence[Any], ...]
"""Keys, values, times in ms, and headers."""


class Outputs:
    """Collects the records that a task sends, until its next commit adds them to the task's outbox in Redis."""

    def __init__(self, engine: Engine, keys: TaskKeys, partition: int, fields: Mapping[str, bytes]) -> None:
        """Continue with what the task's last commit has stored in `fields`, its hash in Redis (see storage/keys.py):

        producer                  the task's producer id
        out <topic> <partition>   the next sequence number for that partition
        latest <topic>            the sort time of the last record that the task has sent to that internal topic
        """
        self._topics = engine.topics
        self._keys = keys
        self._partition = partition
        self.entries: list[bytes] = []
        """What the last commit adds to the outbox."""
        self.record_count = 0
        """The number of records in `entries`."""
        self.value_bytes = 0
        """The total size of the values in `entries`."""
        self._producer_id = int(fields["producer"])
        self._sequences: dict[TopicPartition, int] = {}
        self._latest_ms: dict[str, int] = {}  # by internal topic
        for name, value in fields.items():
            if name.startswith("out "):
                _, topic, partition_number = name.split(" ")
                self._sequences[TopicPartition(topic, int(partition_number))] = int(value)
            elif name.startswith("latest "):
                self._latest_ms[name.removeprefix("latest ")] = int(value)
        self._accepted_ms = dict(self._latest_ms)
        self._records: defaultdict[TopicPartition, list[tuple[Any, ...]]] = defaultdict(list)
        self._accepted_counts: dict[TopicPartition, int] = {}
        self._compression: defaultdict[TopicPartition, AutoCompression] = defaultdict(AutoCompression)
        # By topic: its number of partitions, and the partitioner that was made for that number.
        self._partitioners: dict[str, tuple[int, Callable[[bytes | None], TopicPartition]]] = {}

    @property
    def topics(self) -> set[str]:
        """The topics to which the task has sent records, also in earlier processes."""
        return {partition.topic for partition in self._sequences}

    def get_partitioner(self, topic: str, *, internal: bool = False) -> Callable[[bytes | None], TopicPartition]:
        """Return a function that chooses a partition of a topic by a key. Raises TopicMissing if the topic was deleted.

        Call this for each batch: the topic may get more partitions. Records without a key go to the partition with the
        task's number, modulo the number of partitions. In an `internal` topic, a key can begin with the name of its
        type, which does not count for its partition.
        """
        metadata = self._topics.get(topic)
        if metadata is None:
            raise TopicMissing(topic)
        partition_count = metadata.partitions
        if topic in self._partitioners:
            cached_count, cached_partitioner = self._partitioners[topic]
            if cached_count == partition_count:
                return cached_partitioner
        default = TopicPartition(topic, self._partition % partition_count)
        partition_by_key: dict[bytes | None, TopicPartition] = {None: default}

        def choose_destination(key: bytes | None) -> TopicPartition:
            partition = partition_by_key.get(key)
            if partition is None:
                if len(partition_by_key) > CACHED_KEYS_MAX:
                    partition_by_key.clear()
                    partition_by_key[None] = default
                assert key is not None
                deciding_bytes = get_partitioning_bytes(key) if internal else key
                partition = TopicPartition(topic, choose_partition(deciding_bytes, partition_count))
                partition_by_key[key] = partition
            return partition

        self._partitioners[topic] = partition_count, choose_destination
        return choose_destination

    def assign_sort_times(self, topic: str, now_ms: Sequence[int]) -> list[int]:
        """Return the times by which the reader of an internal topic sorts the next records, and remember the last one.

        The sort times are the running maximum of the records' stream times `now_ms`, continued from earlier batches. So
        they never go back, and sorting keeps the order in which this task has sent its records.
        """
        sort_times_ms = list(accumulate(now_ms, max, initial=self._latest_ms.get(topic, -1)))
        self._latest_ms[topic] = sort_times_ms[-1]
        return sort_times_ms[1:]

    def add(
        self,
        topic: str,
        partitions: Iterable[TopicPartition],
        keys: Sequence[bytes | None],
        values: Sequence[bytes | None],
        times_ms: Sequence[int],
        headers: Sequence[Headers],
    ) -> None:
        """Add encoded records to the next commit. Raises MESSAGE_TOO_LARGE if the topic does not accept one of them."""
        limit = self._get_max_message_bytes(topic)
        if _estimate_max_size(keys, values, headers) > limit:  # otherwise, no single record can be too large
            for key, value, record_headers in zip(keys, values, headers, strict=False):
                nbytes = _estimate_max_size((key,), (value,), (record_headers,))
                if nbytes > limit + RECORD_BYTES:  # do not count the overhead that the estimate adds
                    raise KafkaError(ErrorCode.MESSAGE_TOO_LARGE, format_too_large("A record", nbytes, limit, topic))
        records = self._records
        for partition, record in zip(partitions, zip(keys, values, times_ms, headers, strict=True), strict=True):
            records[partition].append(record)

    def _get_max_message_bytes(self, topic: str) -> int:
        """Return the `max.message.bytes` of a topic, or `MESSAGE_BYTES` if the topic is missing."""
        metadata = self._topics.get(topic)
        return MESSAGE_BYTES if metadata is None else metadata.max_message_bytes

    # --- batches and commits: see `State` ------------------------------------------------------------------------

    def accept(self) -> None:
        """Keep the records of a successful batch for the next commit."""
        self._accepted_counts = {partition: len(records) for partition, records in self._records.items()}
        self._accepted_ms = dict(self._latest_ms)

    def roll_back(self) -> None:
        """Drop the records of a batch that has failed, and restore the sort times."""
        self._latest_ms = dict(self._accepted_ms)
        for partition, records in self._records.items():
            del records[self._accepted_counts.get(partition, 0) :]

    def save(self, changes: Changes) -> None:
        """Encode the collected records as batches, and add commands to a commit that append these to the outbox.

        The commit also stores the next sequence number of each partition, and the last sort time of each internal
        topic, in the task's hash. This sets `entries`, `record_count` and `value_bytes`.
        """
        entries: list[bytes] = []
        fields: list[Any] = []  # for HSET: names and values alternate
        self.record_count = 0
        self.value_bytes = 0
        for partition, records in self._records.items():
            if not records:
                continue
            sequence = self._sequences.get(partition, 0)
            max_bytes = min(MESSAGE_BYTES, self._get_max_message_bytes(partition.topic))
            # `zip(*records)` would create an iterator for each record, and so keep the garbage collector busy.
            columns = tuple(list(map(itemgetter(index), records)) for index in range(len(records[0])))
            for chunk in _split_to_fit(columns, max_bytes):
                keys, values, _, _ = chunk
                batch = self._encode_batch(partition, chunk, sequence)
                entries.append(f"{partition.topic} {partition.partition} ".encode() + batch)
                sequence = (sequence + len(keys)) % SEQUENCE_MODULUS
                self.record_count += len(keys)
                self.value_bytes += count_bytes(values)
            self._sequences[partition] = sequence
            fields += f"out {partition.topic} {partition.partition}", sequence
        if entries:
            for topic, time_ms in self._latest_ms.items():
                fields += f"latest {topic}", time_ms
            changes.add("HSET", self._keys.task, fields, step=2)
            changes.add("RPUSH", self._keys.outbox, entries)
        self.entries = entries
        self._records.clear()
        self._accepted_counts = {}

    def _encode_batch(self, partition: TopicPartition, columns: Columns, sequence: int) -> bytes:
        """Encode records as one batch of the task's producer, from `sequence` on, compressed as the topic says."""
        keys, values, times_ms, headers = columns
        headers_by_index = dict(compress(enumerate(headers), headers)) if any(headers) else {}
        payload = encode_columns(values, keys, headers_by_index, range(len(keys)), times_ms)
        count = len(keys)
        max_ms = max(times_ms)
        producer_fields: dict[str, Any] = {
            "producer_id": self._producer_id,
            "producer_epoch": 0,
            "base_sequence": sequence,
        }
        topic = self._topics.get(partition.topic)
        if topic is None:  # it was deleted, so its compression is unknown. It is created again for the delivery
            last_offset_delta = count - 1
            return build_batch_from_payload(payload, count, last_offset_delta, times_ms[0], max_ms, **producer_fields)
        compression = self._compression[partition]
        return build_compressed_batch(
            payload, count, first_ms=times_ms[0], max_ms=max_ms, topic=topic, compression=compression, **producer_fields
        )

    def saved(self) -> None:
        """Do nothing after a commit. The protocol `State` needs this method; `Commits` starts the delivery itself."""


def _estimate_max_size(keys: Sequence[bytes | None], values: Sequence[bytes | None], headers: Sequence[Headers]) -> int:
    """Return an upper bound for the size of these records in a batch, in bytes."""
    nbytes = RECORD_BYTES * len(keys) + sum(map(len, filter(None, chain(keys, values))))
    for name, data in chain.from_iterable(filter(None, headers)):
        # 8 bytes are for the two lengths, and a character takes at most 4 bytes in UTF-8.
        nbytes += 8 + 4 * len(name) + len(data or b"")
    return nbytes


def _split_to_fit(columns: Columns, max_bytes: int) -> Iterator[Columns]:
    """Yield the records in chunks of at most `max_bytes`, by halving them. A single record may be larger."""
    keys, values, _, headers = columns
    half = len(keys) // 2
    if half and _estimate_max_size(keys, values, headers) > max_bytes:
        for half_slice in slice(half), slice(half, None):
            yield from _split_to_fit(tuple(column[half_slice] for column in columns), max_bytes)
    else:
        yield columns
