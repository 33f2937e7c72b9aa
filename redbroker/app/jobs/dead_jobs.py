"""Makes dead letters of jobs whose last attempt has no stored outcome, for example because their process died.

`ShareReader` returns these jobs with a lock. If that ends before the dead letter is stored, another process continues.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

from redbroker.app.jobs.job_processor import UnfinishedJob
from redbroker.base.background import TaskSet
from redbroker.base.backoff import Backoff
from redbroker.base.earlier_names import get_earlier_logger_name
from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.base.types import TopicPartition
from redbroker.engine.log.log import Read
from redbroker.engine.shares.reader import Delivery
from redbroker.engine.shares.shares import EXHAUSTED
from redbroker.engine.shares.spans import is_hidden

if TYPE_CHECKING:
    from redbroker.app.jobs.job_processor import JobProcessor
    from redbroker.app.jobs.records import BatchDecoder
    from redbroker.engine.interface import ClientLog
    from redbroker.engine.log.reading import ReadResult
    from redbroker.engine.shares.shares import AcquiredRange
    from redbroker.jobs.store import QueueStore, Share


log = logging.getLogger(get_earlier_logger_name(__name__))

READ_BYTES = 1 << 20
READ_S = 10.0


class DeadJobs:
    """Makes dead letters in background tasks. Its length is the number of these tasks."""

    def __init__(self, log: ClientLog, store: QueueStore, decoder: BatchDecoder, processor: JobProcessor) -> None:
        self._log = log
        self._store = store
        self._decoder = decoder
        self._processor = processor
        self._tasks = TaskSet()

    def __len__(self) -> int:
        return len(self._tasks)

    def start_burying(self, share: Share, ranges: Sequence[AcquiredRange]) -> None:
        """Start a task that makes dead letters of the jobs in these ranges, which the reader has locked for that."""
        self._tasks.start(self._bury(share, ranges))

    async def close(self) -> None:
        """Cancel the tasks. Other processes store the remaining dead letters."""
        await self._tasks.stop()

    async def _bury(self, share: Share, ranges: Sequence[AcquiredRange]) -> None:
        """Store a dead letter for each job in the ranges, and then mark these jobs as finished in the share group.

        A KafkaError is only logged: when the locks on the ranges expire, a process tries again.
        """
        topic, partition = share.topic_partition
        try:
            for dead_range in ranges:
                await self._bury_range(share, dead_range)
                exhausted = dead_range.owner == EXHAUSTED  # all attempts are used up; otherwise they were rejected
                await self._store.copied(topic, partition, dead_range.first_offset, dead_range.last_offset, exhausted)
        except KafkaError as error:
            name = TopicPartition(topic.name, partition)
            log.warning("%s: dead letters of jobs will be stored later: %s", name, error)

    async def _bury_range(self, share: Share, dead_range: AcquiredRange) -> None:
        """Read the jobs of a range from the log, and store their dead letters. Skip deleted and cancelled ones."""
        topic, partition = share.topic_partition
        was_rejected = dead_range.owner != EXHAUSTED  # by a Kafka client; otherwise, no attempts are left
        callbacks = self._processor.failure_callbacks
        offset = dead_range.first_offset
        while offset <= dead_range.last_offset:
            read = Read(topic, partition, offset, READ_BYTES, committed=True)
            result = await Backoff(0.01, 0.1).retry(partial(self._read_batches, read), within_s=READ_S)
            if result is None:
                [bounds] = await self._log.bounds([(topic, partition)])
                log_start_offset = value_or_raise(bounds).log_start_offset
                if log_start_offset <= offset:  # the log ends before these jobs
                    return
                offset = log_start_offset  # later jobs of the range can still exist
                continue
            visible_batches = [batch for batch in result.batches if not is_hidden(batch, result.aborted)]
            delivery = Delivery(visible_batches, [dead_range._replace(first_offset=offset)])
            for record, _ in self._decoder.iter_locked_records(topic.name, partition, delivery):
                error = UnfinishedJob(dead_range.attempts, was_rejected)
                has_failed = await self._processor.endings.bury_unless_cancelled(
                    topic, record, dead_range.attempts, error
                )
                if has_failed and callbacks.has_callback(record):
                    # Nothing renews this lock or counts these calls, so one that hangs or crashes would come for ever.
                    await self._store.copied(topic, partition, record.offset, record.offset, not was_rejected)
                    await callbacks.call(record, dead_range.attempts, error)
            offset = result.batches[-1].next_offset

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
