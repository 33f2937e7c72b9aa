"""Ends the results of jobs that are removed together. Otherwise they would stay for weeks, or for ever if cancelled."""

import asyncio
import logging
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import ConsumerRecord, split_into_chunks
from redbroker.engine.loads import check_loads, counting_loads
from redbroker.engine.log.log import Read
from redbroker.engine.shares.shares import AT_ONCE
from redbroker.features.jobs.rules.records import GENERATED_ID, TTL_MS, read_job_id, wants_result
from redbroker.features.jobs.storage.batches import decode_job_batches
from redbroker.features.jobs.storage.origin import Origin, encode_no_result
from redbroker.features.jobs.storage.parts import JobParts

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic

log = logging.getLogger(__name__)

STATES_STAY_MESSAGE = "%s:%d: the states of removed jobs stay until they expire: %s"
READ_BYTES = 1 << 18
DELETION_BYTES_MAX = 64 << 20
DELETION_JOBS_MAX = 2_000
"""When a topic is deleted, only the results of so many jobs are ended: that must be fast, however many there are."""


async def load_result_ids(engine: Engine, topic: Topic, partition: int, offsets: Sequence[int]) -> list[str]:
    """Read the jobs at these sorted offsets, and return the ids of those with `result=`.

    A batch that cannot be decoded is left out. If a read fails, or the request has loaded too much, it stops early.
    """
    ids_by_offset = dict[int, str]()
    offset_set = set(offsets)
    next_index = 0
    while next_index < len(offsets):
        try:
            check_loads()
        except KafkaError as error:
            log.warning(STATES_STAY_MESSAGE, topic.name, partition, error)
            break
        read = Read(topic, partition, offsets[next_index], READ_BYTES)
        [result] = await engine.log.read([read], max_bytes=READ_BYTES)
        if isinstance(result, KafkaError) or not result.batches:
            break
        for stored, jobs in decode_job_batches(engine, read, result.batches):
            if isinstance(jobs, KafkaError):
                log.warning(STATES_STAY_MESSAGE, topic.name, partition, jobs)
            else:
                ids_by_offset.update(_iter_result_ids(jobs, offset_set))
                jobs.clear()  # so that they use no memory during the next read
            next_index = bisect_left(offsets, stored.next_offset, next_index)
            if next_index == len(offsets):
                break
    return list(ids_by_offset.values())


def _iter_result_ids(jobs: Iterable[ConsumerRecord], offsets: set[int]) -> Iterator[tuple[int, str]]:
    """Yield the offset and id of each job at one of the offsets that has `result=` and an id from the SDK."""
    for job in jobs:
        if job.offset in offsets and wants_result(job):
            job_id = read_job_id(job)
            if GENERATED_ID.fullmatch(job_id):
                yield job.offset, job_id


def iter_offsets(ranges: Iterable[tuple[int, int]]) -> Iterator[int]:
    """Yield all offsets of some ranges, each from its first to its last offset, including both."""
    for first_offset, last_offset in ranges:
        yield from range(first_offset, last_offset + 1)


async def load_unfinished_ids(engine: Engine, topic: Topic, queue: str) -> list[str]:
    """Return the ids of some unfinished jobs of a topic that will be deleted, so that `end_results` can end them.

    The number is limited to keep the deletion fast. From each partition, it takes the jobs with `result=` among the
    first unfinished ones in the log, and the first delayed jobs.
    """
    job_ids = list[str]()
    jobs_per_partition = max(1, DELETION_JOBS_MAX // topic.partitions)

    def check_size() -> None:
        if loads.nbytes > DELETION_BYTES_MAX:
            raise KafkaError(ErrorCode.MESSAGE_TOO_LARGE, "The jobs are too large to read them all.")

    with counting_loads(check_size) as loads:
        for partition in range(topic.partitions):
            share = engine.shares.of(topic, partition, queue)
            log_state = await engine.log.partitions.load_confirmed_state(share.partition)
            log_start = log_state.log_start_offset
            in_flight = await share.load_held_ranges(log_start, jobs_per_partition)
            ranges = [(max(log_start, held.first_offset), held.last_offset) for held in in_flight]
            progress = await share.describe()
            first_new_offset = max(log_start, progress.next_offset)
            ranges.append((first_new_offset, first_new_offset + jobs_per_partition))
            offsets = list(islice(iter_offsets(ranges), jobs_per_partition))
            job_ids += await load_result_ids(engine, topic, partition, offsets)
            after_ms = 0  # with this time and id, the list begins at the first delayed job
            after_id = ""
            delayed_jobs = await engine.delayed.list_waiting_after(
                topic, partition, after_ms, after_id, jobs_per_partition
            )
            job_ids += [job_id for _, job_id in delayed_jobs]
    return job_ids


async def end_results(engine: Engine, queue: str, ids: Iterable[str], reason: str) -> None:
    """Store an error as the result of each of these jobs, so that its state expires. Raises KafkaError.

    `reason` is a key of `REASONS`. Jobs that have succeeded or failed, and those of other queues, stay as they are.
    """
    results = engine.part(JobParts).results

    async def end_result(job_id: str) -> None:
        job = await results.read(job_id, brief=True, queue=queue)
        if job is None and reason == "cancelled":  # the sender stores the state after the job, and may have crashed
            value = encode_no_result(job_id, queue, reason)
            await results.store(job_id, value, TTL_MS, cancelled=True, queue=queue)
        if job is None or job.queue != queue:
            return
        if reason == "cancelled" and job.is_running and not job.cancel:
            return  # no running job is removed, so the removed record only had its id
        if job.value is None:  # it has no result yet
            value = encode_no_result(job_id, queue, "cancelled" if job.cancel else reason)
        elif job.cancel:
            value = b""  # the result of a cancelled job has no expiry yet. An empty value keeps it, and sets one
        else:
            return
        keep_ms = max(TTL_MS, Origin.from_state(job).keep_ms)
        await results.store(job_id, value, keep_ms, cancelled=reason == "cancelled", queue=queue)

    valid_ids = [job_id for job_id in dict.fromkeys(ids) if GENERATED_ID.fullmatch(job_id)]
    for chunk in split_into_chunks(valid_ids, AT_ONCE):
        await asyncio.gather(*map(end_result, chunk))
