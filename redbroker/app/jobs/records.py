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
        self._last: dict[TopicPartition, tuple[StoredBatch, list[ConsumerRecord] | BrokenBatchError]] = {}

    def records(self, topic: str, number: int, delivery: Delivery) -> Iterator[tuple[ConsumerRecord, AcquiredRange]]:
        """The locked records with their ranges. Those of a batch that cannot be decoded have a `BrokenBatchError`."""
        partition = TopicPartition(topic, number)
        ranges = delivery.ranges
        at = 0
        for stored in delivery.batches:
            base = stored.base_offset
            end = stored.next_offset
            while at < len(ranges) and ranges[at].last_offset < base:
                at += 1
            records = self._decode(partition, stored)
            here = at
            while here < len(ranges) and ranges[here].first_offset < end:
                each = ranges[here]
                here += 1
                first = max(each.first_offset, base)
                last = min(each.last_offset, end - 1)
                if isinstance(records, BrokenBatchError):
                    locked = [
                        ConsumerRecord(*partition, offset, -1, None, records) for offset in range(first, last + 1)
                    ]
                elif len(records) == end - base:
                    locked = records[first - base : last + 1 - base]
                else:
                    locked = [record for record in records if first <= record.offset <= last]
                for record in locked:
                    yield record, each

    def _decode(self, partition: TopicPartition, stored: StoredBatch) -> list[ConsumerRecord] | BrokenBatchError:
        last = self._last.get(partition)
        if last is not None and last[0] is stored:
            return last[1]
        records: list[ConsumerRecord] | BrokenBatchError
        try:
            shape = (ConsumerRecord, tuple(partition), (stored.leader_epoch,))
            records = decode_batch(
                stored.batch, read_header(stored.batch), stored.base_offset, shape, bytes_max=self._bytes_max
            )
        except KafkaError as error:
            records = BrokenBatchError(error, partition, stored.batch, stored.base_offset, stored.next_offset)
        self._last[partition] = stored, records
        return records
