"""Appends the records of one partition with the offsets that they have in Kafka.

    Kafka     records 7, 8, a marker, 10        log end 11
    here      [ 7, 8 ]  [ -, 10 ]               a batch begins at the log end, and its records can leave gaps

A marker fills a gap at the end, where Kafka has one, too. So the log always ends where Kafka's ends, and an
offset that a group has committed there exists here.

The batches are those of an idempotent producer whose sequence numbers are the offsets. So Redis stores them only at the
log end, and each one once. `claim` also stops other mirrors of the partition (`claim_log.lua`).
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from redbroker.base.errors import raised
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.engine.log.compression import AutoCompression, compressed_batch
from redbroker.engine.log.log import Append
from redbroker.engine.metadata.producer_ids import TRANSACTIONAL_FROM
from redbroker.wire.record_set import add_record
from redbroker.wire.records import CONTROL, batch_of_payload

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.wire.record_set import Record


PRODUCER_ID = TRANSACTIONAL_FROM - 1
"""MIRROR in lua/lib/producers.lua."""
SEQUENCES = 1 << 31
DELTA_MAX = (1 << 30) - 1
"""A batch with more offsets could not be distinguished from the next one, because sequence numbers repeat."""
ABORT = bytes(4), bytes(6)
"""Key and value of a marker that aborts a transaction (see `wire/markers.py`)."""
BATCH_BYTES = 512 * 1024
AT_ONCE = 5
"""How many batches are sent together. The log recognises as many if they are sent again."""
TIMEOUT_MS = 30_000


class PartitionCopy:
    """The copy of one partition. `position` is the next offset, here and in Kafka."""

    def __init__(self, engine: Engine, topic: Topic, number: int) -> None:
        self.at = TopicPartition(topic.name, number)
        self.position = -1
        self._epoch = -1
        self.mirrored_id = topic.mirrored_id
        self._log = engine.log
        own = {name: value for name, value in topic.configs.items() if name != "mirror.source"}
        self._topic = replace(topic, configs=own)  # with this config, the log would reject the records
        self._compression = AutoCompression()

    async def claim(self) -> None:
        """Continue at the log end. Call it first, and after each error of `store`."""
        self.position, self._epoch = await self._log.claim(self._topic, self.at.partition, self._epoch)

    async def end(self) -> None:
        """Let no mirror append to the partition any more."""
        await self._log.claim(self._topic, self.at.partition, -1, last=True)

    async def store(self, records: Sequence[Record], end: int = 0) -> None:
        """Append records, and fill the log up to offset `end`.

        INVALID_PRODUCER_EPOCH means that another mirror has claimed the partition.
        """
        for some in split_into_chunks(list(self._batches(records, end)), AT_ONCE):
            results = await self._log.append(some, acks=-1, timeout_ms=TIMEOUT_MS)
            for append, result in zip(some, results, strict=True):
                raised(result)
                self.position += append.header.last_offset_delta + 1

    def _batches(self, records: Sequence[Record], end: int) -> Iterator[Append]:
        base = self.position
        payload = bytearray()
        count = 0
        last = 0
        first_ms = -1
        max_ms = -1
        for offset, ms, key, value, headers in records:
            if count and (len(payload) > BATCH_BYTES or offset - base > DELTA_MAX):
                yield self._append(base, payload, count, last, first_ms, max_ms)
                base = last + 1
                payload = bytearray()
                count = 0
            if not count:
                for filler in self._fillers(base, offset - DELTA_MAX):
                    yield filler
                    base += filler.header.last_offset_delta + 1
                first_ms = ms
                max_ms = ms
            add_record(payload, ms - first_ms, offset - base, key, value, headers)
            count = count + 1
            last = offset
            max_ms = max(max_ms, ms)
        if count:
            yield self._append(base, payload, count, last, first_ms, max_ms)
            base = last + 1
        yield from self._fillers(base, end)

    def _append(self, base: int, payload: bytearray, count: int, last: int, first_ms: int, max_ms: int) -> Append:
        batch = compressed_batch(
            payload,
            count,
            first_ms,
            max_ms,
            self._topic,
            self._compression,
            last_delta=last - base,
            base_offset=base,
            producer_id=PRODUCER_ID,
            producer_epoch=self._epoch,
            base_sequence=base % SEQUENCES,
        )
        return Append.of(self._topic, self.at.partition, batch)

    def _fillers(self, base: int, end: int) -> Iterator[Append]:
        """Batches from `base` to `end`. Each has one transaction marker: consumers move past it and return nothing."""
        while base < end:
            delta = min(end - base - 1, DELTA_MAX)
            payload = bytearray()
            add_record(payload, 0, delta, *ABORT, ())
            batch = batch_of_payload(
                payload,
                1,
                delta,
                -1,
                -1,
                base_offset=base,
                producer_id=PRODUCER_ID,
                producer_epoch=self._epoch,
                base_sequence=base % SEQUENCES,
                flags=CONTROL,
            )
            yield Append.of(self._topic, self.at.partition, batch)
            base += delta + 1


async def count_uncopied(engine: Engine, topic: Topic, number: int, start: int, end: int) -> int:
    """How many of the records that a partition has in Kafka are not copied. Its mirror can be finished."""
    newest = await engine.log.last_sequences(topic, number, PRODUCER_ID)
    if newest is None:  # no mirror has claimed it yet
        return end - start
    records = (end - newest[1] - 1) % SEQUENCES
    return records if records <= DELTA_MAX else 0  # otherwise, Kafka has lost some that are here


async def copied_end(engine: Engine, topic: Topic, number: int, log_end: int) -> int:
    """Where the mirror of a finished partition has ended. Later records were written here."""
    newest = await engine.log.last_sequences(topic, number, PRODUCER_ID)
    return 0 if newest is None else log_end - (log_end - newest[1] - 1) % SEQUENCES
