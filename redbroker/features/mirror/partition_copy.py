"""Appends the records of one partition with the offsets that they have in Kafka.

    Kafka     records 7, 8, a marker, 10        log end 11
    here      [ 7, 8 ]  [ -, 10 ]               a batch begins at the log end, and its records can leave gaps

A marker fills a gap at the end, where Kafka has one, too. So the log always ends where Kafka's ends, and an
offset that a group has committed there exists here.

The batches are those of an idempotent producer whose sequence numbers are the offsets. So Redis stores them only at the
log end, and each one once. `claim` also stops other mirrors of the partition (`claim_log.lua`).
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from redbroker.base.errors import value_or_raise
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.engine.log.compression import AutoCompression, build_compressed_batch
from redbroker.engine.log.log import Append
from redbroker.engine.metadata.producer_ids import TRANSACTIONAL_FROM
from redbroker.wire.record_set import append_record
from redbroker.wire.records import CONTROL, build_batch_from_payload

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.wire.record_set import Record


PRODUCER_ID = TRANSACTIONAL_FROM - 1
"""MIRROR in lua/lib/producers.lua."""
SEQUENCES = 1 << 31
"""Kafka's sequence numbers begin again at 0 here, so the sequence of a record is its offset modulo this number."""
DELTA_MAX = (1 << 30) - 1
"""A batch with more offsets could not be distinguished from the next one, because sequence numbers repeat."""
ABORT_MARKER = bytes(4), bytes(6)
"""Key and value of a marker that aborts a transaction (see `wire/markers.py`)."""
BATCH_BYTES = 512 * 1024
BATCHES_AT_ONCE = 5
"""How many batches are sent together. The log recognises as many if they are sent again."""
TIMEOUT_MS = 30_000
ACKS_ALL = -1
NOT_CLAIMED = -1
"""The position and the producer epoch of a copy before its first claim."""
NO_TIMESTAMP = -1


class PartitionCopy:
    """The copy of one partition. `position` is the next offset, here and in Kafka."""

    def __init__(self, engine: Engine, topic: Topic, partition: int) -> None:
        self.topic_partition = TopicPartition(topic.name, partition)
        self.position = NOT_CLAIMED
        self.mirrored_id = topic.mirrored_id
        self._partition = partition
        self._epoch = NOT_CLAIMED
        self._log = engine.log
        # With the config mirror.source, the log would reject the records of this producer, too.
        configs = {name: value for name, value in topic.configs.items() if name != "mirror.source"}
        self._topic = replace(topic, configs=configs)
        self._compression = AutoCompression()

    async def claim(self) -> None:
        """Fence other mirrors of this partition, and move `position` to its log end.

        Call it first, and after each error of `store`. INVALID_PRODUCER_EPOCH means that another mirror has claimed the
        partition since the last call.
        """
        self.position, self._epoch = await self._log.claim(self._topic, self._partition, self._epoch)

    async def fence_all_mirrors(self) -> None:
        """Let no mirror append to the partition any more."""
        await self._log.claim(self._topic, self._partition, NOT_CLAIMED, last=True)

    async def store(self, records: Sequence[Record], end: int = 0) -> None:
        """Append records with their offsets. If the log then ends before the offset `end`, fill it up with markers.

        Each stored batch moves `position`. INVALID_PRODUCER_EPOCH means that another mirror has claimed the partition.
        """
        appends = list(self._build_appends(records, end))
        for chunk in split_into_chunks(appends, BATCHES_AT_ONCE):
            results = await self._log.append(chunk, acks=ACKS_ALL, timeout_ms=TIMEOUT_MS)
            for append, result in zip(chunk, results, strict=True):
                value_or_raise(result)
                self.position += append.header.last_offset_delta + 1

    def _build_appends(self, records: Sequence[Record], end: int) -> Iterator[Append]:
        """Yield batches that cover all offsets from `position` on, up to the last record, and at least up to `end`.

        The offsets in Kafka can have gaps, but each batch must begin where the one before has ended. So a gap before a
        record becomes part of its batch. Two kinds of gaps need a filler, a batch with only a transaction marker: one
        of more than `DELTA_MAX` offsets, and one after the last record.
        """
        base_offset = self.position
        payload = bytearray()
        count = 0
        last_offset = 0
        first_ms = NO_TIMESTAMP
        max_ms = NO_TIMESTAMP
        # This loop runs once per record, so the state of the open batch is in local variables.
        for offset, time_ms, key, value, headers in records:
            if count and (len(payload) > BATCH_BYTES or offset - base_offset > DELTA_MAX):
                yield self._build_batch(payload, count, range(base_offset, last_offset + 1), first_ms, max_ms)
                base_offset = last_offset + 1
                payload = bytearray()
                count = 0
            if not count:  # this record begins a new batch
                for filler in self._build_fillers(base_offset, end=offset - DELTA_MAX):
                    yield filler
                    base_offset += filler.header.last_offset_delta + 1
                first_ms = time_ms
                max_ms = time_ms
            append_record(payload, time_ms - first_ms, offset - base_offset, key, value, headers)
            count += 1
            last_offset = offset
            max_ms = max(max_ms, time_ms)
        if count:
            yield self._build_batch(payload, count, range(base_offset, last_offset + 1), first_ms, max_ms)
            base_offset = last_offset + 1
        yield from self._build_fillers(base_offset, end)

    def _build_batch(self, payload: bytearray, count: int, offsets: range, first_ms: int, max_ms: int) -> Append:
        """Compress `count` encoded records into a batch that covers `offsets`, which can be more than its records."""
        batch = build_compressed_batch(
            payload,
            count,
            first_ms=first_ms,
            max_ms=max_ms,
            topic=self._topic,
            compression=self._compression,
            last_delta=offsets.stop - 1 - offsets.start,
            base_offset=offsets.start,
            producer_id=PRODUCER_ID,
            producer_epoch=self._epoch,
            base_sequence=offsets.start % SEQUENCES,
        )
        return Append.of(self._topic, self._partition, batch)

    def _build_fillers(self, base_offset: int, end: int) -> Iterator[Append]:
        """Yield batches that cover the offsets from `base_offset` up to `end`, or none if there is no such offset.

        Each has one transaction marker, at its last offset: consumers move past it and return nothing.
        """
        marker_count = 1
        timestamp_delta = 0
        key, value = ABORT_MARKER
        while base_offset < end:
            last_delta = min(end - base_offset - 1, DELTA_MAX)
            payload = bytearray()
            append_record(payload, timestamp_delta, last_delta, key, value, ())
            batch = build_batch_from_payload(
                payload,
                marker_count,
                last_delta,
                first_ms=NO_TIMESTAMP,
                max_ms=NO_TIMESTAMP,
                base_offset=base_offset,
                producer_id=PRODUCER_ID,
                producer_epoch=self._epoch,
                base_sequence=base_offset % SEQUENCES,
                flags=CONTROL,
            )
            yield Append.of(self._topic, self._partition, batch)
            base_offset += last_delta + 1


async def count_uncopied(engine: Engine, topic: Topic, partition: int, kafka_start: int, kafka_end: int) -> int:
    """Count the offsets that a partition has in Kafka, and that no mirror has copied.

    After the mirroring is finished, producers write here, so the log end does not show how far the copy has come. The
    mirror's last producer sequence number does: it is the last copied offset modulo `SEQUENCES`.
    """
    sequences = await engine.log.load_last_sequences(topic, partition, PRODUCER_ID)
    if sequences is None:  # no mirror has claimed it yet
        return kafka_end - kafka_start
    _, last_sequence = sequences
    uncopied_count = (kafka_end - last_sequence - 1) % SEQUENCES
    # If the copy is ahead, because Kafka has lost records, the negative difference wraps around to a huge number.
    return uncopied_count if uncopied_count <= DELTA_MAX else 0


async def find_copied_end(engine: Engine, topic: Topic, partition: int, log_end: int) -> int:
    """Return the offset after the last record that a mirror has copied. Producers have written the later ones.

    The mirror's last producer sequence number is its last offset modulo `SEQUENCES`, so it gives the distance to
    `log_end`.
    """
    sequences = await engine.log.load_last_sequences(topic, partition, PRODUCER_ID)
    if sequences is None:  # no mirror has written to it
        return 0
    _, last_sequence = sequences
    written_here_count = (log_end - last_sequence - 1) % SEQUENCES
    return log_end - written_here_count
