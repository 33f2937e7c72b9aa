"""Makes dead letters of jobs whose last attempt has no stored outcome, for example because their process died.

`ShareReader` returns these jobs with a lock. If that ends before the dead letter is stored, another process continues.
"""

import logging
from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.base.background import TaskSet
from redbroker.base.errors import KafkaError
from redbroker.base.troubles import Line
from redbroker.base.types import TopicPartition
from redbroker.engine.shares.shares import EXHAUSTED
from redbroker.features.jobs.app.job_processor import UnfinishedJob

if TYPE_CHECKING:
    from redbroker.engine.shares.shares import AcquiredRange
    from redbroker.features.jobs.app.job_processor import JobProcessor
    from redbroker.features.jobs.app.records import JobLog
    from redbroker.features.jobs.storage.store import QueueStore, Share


log = logging.getLogger(__name__)


class DeadJobs:
    """Makes dead letters in background tasks. Its length is the number of these tasks."""

    def __init__(self, job_log: JobLog, store: QueueStore, processor: JobProcessor) -> None:
        self._job_log = job_log
        self._store = store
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
            line = Line(log, logging.WARNING, "%s: dead letters of jobs will be stored later: %s", name, error)
            self._processor.note_unstored_letter(line, error)

    async def _bury_range(self, share: Share, dead_range: AcquiredRange) -> None:
        """Read the jobs of a range from the log, and store their dead letters. Skip deleted and cancelled ones."""
        topic, partition = share.topic_partition
        was_rejected = dead_range.owner != EXHAUSTED  # by a Kafka client; otherwise, no attempts are left
        callbacks = self._processor.failure_callbacks
        offsets = range(dead_range.first_offset, dead_range.last_offset + 1)
        async for record in self._job_log.read(topic, partition, offsets):
            error = UnfinishedJob(dead_range.attempts, was_rejected)
            has_failed = await self._processor.endings.bury_unless_cancelled(topic, record, dead_range.attempts, error)
            if has_failed and callbacks.has_callback(record):
                # Nothing renews this lock or counts these calls, so one that hangs or crashes would come for ever.
                await self._store.copied(topic, partition, record.offset, record.offset, not was_rejected)
                await callbacks.call(record, dead_range.attempts, error)
