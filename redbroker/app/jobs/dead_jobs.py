"""Makes dead letters of jobs whose last attempt has ended without a result, because their process died.

`ShareReader` returns these jobs with a lock. If that ends before the letter is stored, another process continues.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING

from redbroker.app.jobs.job_processor import UnfinishedJob
from redbroker.base.background import Tasks
from redbroker.base.backoff import Backoff
from redbroker.base.earlier_names import logger_name
from redbroker.base.errors import ErrorCode, KafkaError, raised
from redbroker.base.types import TopicPartition
from redbroker.engine.log.log import Read
from redbroker.engine.shares.reader import Delivery, is_hidden
from redbroker.engine.shares.shares import EXHAUSTED

if TYPE_CHECKING:
    from redbroker.app.jobs.job_processor import JobProcessor
    from redbroker.app.jobs.records import BatchDecoder
    from redbroker.engine.interface import ClientLog
    from redbroker.engine.log.reading import ReadResult
    from redbroker.engine.shares.shares import AcquiredRange
    from redbroker.jobs.store import QueueStore, Share


log = logging.getLogger(logger_name(__name__))

READ_BYTES = 1 << 20
READ_S = 10.0


class DeadJobs:
    """Makes dead letters in the background."""

    def __init__(self, log: ClientLog, store: QueueStore, decoder: BatchDecoder, processor: JobProcessor) -> None:
        self._log = log
        self._store = store
        self._decoder = decoder
        self._processor = processor
        self._tasks = Tasks()

    def __len__(self) -> int:
        return len(self._tasks)

    def take(self, share: Share, ranges: Sequence[AcquiredRange]) -> None:
        """Begin with jobs that `ShareReader` has returned for this."""
        self._tasks.start(self._bury(share, ranges))

    async def close(self) -> None:
        """Stop. Other processes continue."""
        await self._tasks.stop()

    async def _bury(self, share: Share, ranges: Sequence[AcquiredRange]) -> None:
        topic, number = share.topic_partition
        try:
            for each in ranges:
                await self._bury_range(share, each)
                await self._store.copied(topic, number, each.first_offset, each.last_offset, each.owner == EXHAUSTED)
        except KafkaError as error:
            log.warning("%s: dead letters of jobs will be stored later: %s", TopicPartition(topic.name, number), error)

    async def _bury_range(self, share: Share, dead: AcquiredRange) -> None:
        topic, number = share.topic_partition
        offset = dead.first_offset
        while offset <= dead.last_offset:
            read = partial(self._read, Read(topic, number, offset, READ_BYTES, committed=True))
            if (result := await Backoff(0.01, 0.1).retry(read, within_s=READ_S)) is None:
                return
            batches = [each for each in result.batches if not is_hidden(each, result.aborted)]
            found = Delivery(batches, [dead._replace(first_offset=offset)])
            for record, _ in self._decoder.records(topic.name, number, found):
                await self._processor.bury(record, dead.attempts, UnfinishedJob(dead.attempts, dead.owner != EXHAUSTED))
            offset = result.batches[-1].next_offset

    async def _read(self, read: Read) -> ReadResult | None:
        """None if the jobs are deleted. A worker can return nothing for a while: for a quota, or for the bucket."""
        [found] = await self._log.read([read], max_bytes=READ_BYTES)
        if isinstance(found, KafkaError) and found.code is ErrorCode.OFFSET_OUT_OF_RANGE:
            return None
        if not (result := raised(found)).batches and read.offset < result.high_watermark:
            raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, "Their records have not arrived yet.")
        return result if result.batches else None
