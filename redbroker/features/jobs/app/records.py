"""Turns the batches of a queue into the records of its jobs."""

from bisect import bisect_left
from collections.abc import AsyncIterator, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING

from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.base.types import TopicPartition
from redbroker.client.errors import BrokenBatchError
from redbroker.client.types import ConsumerRecord
from redbroker.engine.log.log import Read
from redbroker.engine.shares.reader import Delivery
from redbroker.engine.shares.shares import AcquiredRange
from redbroker.engine.shares.spans import is_hidden
from redbroker.wire.records import decode_batch, read_header

if TYPE_CHECKING:
    from redbroker.engine.interface import ClientLog
    from redbroker.engine.log.log import StoredBatch
    from redbroker.engine.log.reading import ReadResult
    from redbroker.engine.metadata.topic import Topic

READ_BYTES = 1 << 20
READ_BYTES_PER_JOB = 1 << 10
READ_S = 10.0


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


class JobLog:
    """Reads jobs from the log, without locking them."""

    def __init__(self, log: ClientLog, decoder: BatchDecoder) -> None:
        self._log = log
        self._decoder = decoder

    async def read(self, topic: Topic, partition: int, offsets: Sequence[int]) -> AsyncIterator[ConsumerRecord]:
        """Yield the records at sorted offsets, except deleted and aborted ones. Raises KafkaError."""
        while offsets:
            max_bytes = min(READ_BYTES, READ_BYTES_PER_JOB * len(offsets))
            read = Read(topic, partition, offsets[0], max_bytes, committed=True)
            result = await Backoff(0.01, 0.1).retry(partial(self._read_batches, read), within_s=READ_S)
            if result is None:
                [bounds] = await self._log.bounds([(topic, partition)])
                log_start_offset = value_or_raise(bounds).log_start_offset
                if log_start_offset <= offsets[0]:  # the log ends before these jobs
                    return
                offsets = offsets[bisect_left(offsets, log_start_offset) :]
                continue
            read_count = bisect_left(offsets, result.batches[-1].next_offset)
            ranges = [AcquiredRange(offset, offset, 0, expired=False, owner=b"") for offset in offsets[:read_count]]
            batches = [batch for batch in result.batches if not is_hidden(batch, result.aborted)]
            for record, _ in self._decoder.iter_locked_records(topic.name, partition, Delivery(batches, ranges)):
                yield record
            offsets = offsets[read_count:]

    async def _read_batches(self, read: Read) -> ReadResult | None:
        """Read at least one batch from the log. Return None if the first job is deleted.

        A broker can return no batches for a while although they exist: it enforces a quota, or waits for the bucket in
        object storage. In that case, this raises a retriable KafkaError.
        """
        [result_or_error] = await self._log.read([read], max_bytes=READ_BYTES)
        if isinstance(result_or_error, KafkaError) and result_or_error.code is ErrorCode.OFFSET_OUT_OF_RANGE:
            return None
        result = value_or_raise(result_or_error)
        if result.batches:
            return result
        if read.offset < result.high_watermark:
            raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, "Their records have not arrived yet.")
        return None
