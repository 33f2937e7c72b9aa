"""Decodes the jobs that a member of a share group has locked."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition
from redbroker.client.errors import BrokenBatchError
from redbroker.client.types import ConsumerRecord
from redbroker.wire.records import decode_batch, read_header

if TYPE_CHECKING:
    from redbroker.engine.log.log import StoredBatch
    from redbroker.engine.shares.reader import Delivery
    from redbroker.engine.shares.shares import AcquiredRange


class BatchDecoder:
    """Decodes batches. It keeps the last one of each partition, because a member often locks a batch in parts.

    `bytes_max`: the largest size of decompressed records.
    """

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._last_decoded: dict[TopicPartition, tuple[StoredBatch, list[ConsumerRecord] | BrokenBatchError]] = {}

    def iter_locked_records(
        self, topic: str, partition: int, delivery: Delivery
    ) -> Iterator[tuple[ConsumerRecord, AcquiredRange]]:
        """Yield each record of the delivery's batches that is in one of its locked ranges, with this range.

        If a batch cannot be decoded, each of its locked offsets gets a record whose value is a `BrokenBatchError`.
        """
        topic_partition = TopicPartition(topic, partition)
        ranges = delivery.ranges
        first_index = 0  # the index of the first range that does not end before the current batch
        for batch in delivery.batches:
            base_offset = batch.base_offset
            end_offset = batch.next_offset
            while first_index < len(ranges) and ranges[first_index].last_offset < base_offset:
                first_index += 1
            records = self._decode(topic_partition, batch)
            index = first_index
            while index < len(ranges) and ranges[index].first_offset < end_offset:
                acquired = ranges[index]
                index += 1
                first_offset = max(acquired.first_offset, base_offset)
                last_offset = min(acquired.last_offset, end_offset - 1)
                if isinstance(records, BrokenBatchError):
                    locked_records = [
                        ConsumerRecord(
                            topic,
                            partition,
                            offset,
                            timestamp_ms=-1,
                            key=None,
                            value=records,
                            leader_epoch=batch.leader_epoch,
                        )
                        for offset in range(first_offset, last_offset + 1)
                    ]
                elif len(records) == end_offset - base_offset:  # the offsets have no gaps
                    locked_records = records[first_offset - base_offset : last_offset + 1 - base_offset]
                else:
                    locked_records = [record for record in records if first_offset <= record.offset <= last_offset]
                for record in locked_records:
                    yield record, acquired

    def _decode(self, partition: TopicPartition, stored: StoredBatch) -> list[ConsumerRecord] | BrokenBatchError:
        """Return the records of a batch, or the error if it is broken. The last batch of a partition is cached."""
        if cached := self._last_decoded.get(partition):
            cached_batch, cached_records = cached
            if cached_batch is stored:
                return cached_records
        records: list[ConsumerRecord] | BrokenBatchError
        try:
            # The class of the records, their fields before the offset, and their fields after the headers.
            shape = (ConsumerRecord, tuple(partition), (stored.leader_epoch,))
            records = decode_batch(
                stored.batch, read_header(stored.batch), stored.base_offset, shape, bytes_max=self._bytes_max
            )
        except KafkaError as error:
            records = BrokenBatchError(error, partition, stored.batch, stored.base_offset, stored.next_offset)
        self._last_decoded[partition] = stored, records
        return records
