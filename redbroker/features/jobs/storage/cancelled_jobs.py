"""Keeps the cancelled jobs of a queue out of the dead letters that a worker copies for Kafka's share consumers."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

import orjson

from redbroker.engine.shares.delayed import ID_CHARACTERS
from redbroker.features.jobs.rules.records import (
    DEAD_LETTER_MEMBER,
    ID_HEADER,
    RESULT_HEADER,
    TTL_MS,
    UNIQUE_HEADER,
    JobDelivery,
    digest_value,
)

if TYPE_CHECKING:
    from redbroker.engine.shares.delayed import Delayed
    from redbroker.engine.shares.shares import AcquiredRange, SharePartition
    from redbroker.features.jobs.storage.results import Results
    from redbroker.wire.records import Record


class CancelledJobs:
    """Asks for each job that is about to become a dead letter whether it was cancelled."""

    def __init__(self, results: Results, delayed: Delayed) -> None:
        self._results = results
        self._delayed = delayed

    async def leave_out(
        self, share: SharePartition, dead_range: AcquiredRange, offsets: Sequence[int], records: Mapping[int, Record]
    ) -> list[int]:
        """Return the offsets whose jobs are not cancelled. These cannot be cancelled any more. Raises KafkaError."""
        dead_offsets = []
        for offset in offsets:
            record = records.get(offset)
            if record is None or not await self._is_cancelled(share, offset, record, dead_range.attempts):
                dead_offsets.append(offset)
        return dead_offsets

    async def _is_cancelled(self, share: SharePartition, offset: int, record: Record, attempts: int) -> bool:
        """Return whether a job was cancelled by its id or unique key. If so, its state expires like a result."""
        headers = {name: bytes(value or b"").decode(errors="replace") for name, value in reversed(record.headers)}
        job_id = headers.get(ID_HEADER, "")
        if len(job_id) != ID_CHARACTERS:
            return False
        topic, partition = share.topic_partition
        queue = share.group
        unique = headers.get(UNIQUE_HEADER)
        if unique is not None and not await self._delayed.begin(topic, partition, offset, job_id, unique):
            return True
        if RESULT_HEADER not in headers:
            return False
        job = await self._results.read(job_id, brief=True, queue=queue)
        if job is None or job.queue != queue:
            return False
        delivery = JobDelivery(
            topic=topic.name,
            partition=partition,
            offset=offset,
            digest=digest_value(record.value),
            member=DEAD_LETTER_MEMBER,
            attempt=attempts,
        )
        if not await self._results.note(job_id, queue, is_failing=True, delivery=delivery):
            return False
        # The job is finished without a dead letter. So a failover must not lose its cancellation any more.
        await self._results.confirm_cancellation(job_id, queue, topic=topic.name)
        keep_ms = orjson.loads(job.sent or b"{}").get("keep_ms", TTL_MS)
        await self._results.store(job_id, b"", keep_ms, queue=queue, delivery=delivery)
        return True
