"""Cancels jobs, or lets them start now. All that belongs to a job changes: its record, its unique key, its result.

An operator names a job by its unique key, by its id, or by its record: `mails:0:42`. A schedule has its own name.

A job that was sent with a delay or a unique key first waits beside the log, among the delayed records, and has no
offset there. It is appended to the log when it is due and a process has room for it.
"""

import asyncio
import contextlib
import math
import re
from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Iterable
from functools import partial
from typing import TYPE_CHECKING, Literal, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.base.types import ConsumerRecord, split_into_chunks
from redbroker.engine.loads import check_loads
from redbroker.engine.log.log import Read, gather_results
from redbroker.engine.metadata.configs import list_priority_topics
from redbroker.engine.shares.delayed import NEXT_BYTES, DelayedRecord, RecordLocation, make_lookup_key, new_id
from redbroker.features.jobs.rules.expiry import has_movable_expiry, read_expiry_ms
from redbroker.features.jobs.rules.records import (
    GENERATED_ID,
    ID_HEADER,
    NO_OFFSET,
    TTL_MS,
    UNIQUE_PARTITION,
    read_job_id,
    read_result_keep_ms,
    read_unique_key,
    wants_result,
)
from redbroker.features.jobs.rules.set_ids import SetId
from redbroker.features.jobs.storage.batches import decode_job_batches
from redbroker.features.jobs.storage.origin import Origin, encode_no_result
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.features.jobs.storage.repeated import call_with_retries
from redbroker.features.jobs.storage.scheduled_jobs import send_scheduled_job
from redbroker.wire.records import build_batch, iter_records, read_header, read_payload

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.shares.shares import Outcome
    from redbroker.features.jobs.storage.results import Results, StoredJob

STORE_TIMEOUT_S = 60.0
"""Calls that fail are not repeated for longer. After two minutes, a job could be stored twice."""
RECORD_NAME = re.compile(r"(.+):(\d{1,9}):(\d{1,18})", re.ASCII)
"""The topic, partition and offset in a name such as `mails:0:42`."""
ANY_ID = ""
"""The id in the `RecordLocation` of a job that is named by its record."""
CHUNK_SIZE = 200
KNOWN_EXPIRIES_MAX = 10_000
CLIENT_BYTES_MAX = 300_000
"""The batches of the SDK are smaller, unless they have one large job."""

Changed = Literal["done", "running", "unknown"]
"""`running`: the job has no `result=`, so its process does not ask for a cancellation; or it has begun already.
`unknown`: there is no such job, or it has ended."""


class FoundJob(NamedTuple):
    """An unfinished job, which is either in the log or among the delayed records.

    For a job in the log, `leader_epoch` is the epoch in which it was read. A delayed job has no offset yet: its record
    has `NO_OFFSET`, and `batch` is the stored batch with that record.
    """

    topic: Topic
    record: ConsumerRecord
    leader_epoch: int = -1
    batch: bytes = b""

    @property
    def delayed_key(self) -> str:
        """The key under which the job can be found among the delayed records.

        That is its unique key. A job without one has a key made from its id if it was sent with `result=`. Any other
        job has an empty key.
        """
        if unique := read_unique_key(self.record):
            return unique
        return make_lookup_key(read_job_id(self.record)) if wants_result(self.record) else ""


class QueueChanges:
    """Cancels the jobs of one queue, or lets them start now. All methods raise KafkaError.

    timeout_s   for so long, a failed call to Redis is repeated
    results     the results as one client of a worker may see them. Default: those of the engine
    """

    def __init__(
        self, engine: Engine, queue: str, timeout_s: float = STORE_TIMEOUT_S, results: Results | None = None
    ) -> None:
        self._engine = engine
        self._parts = engine.part(JobParts)
        self._queue = queue
        self._timeout_s = timeout_s
        self._results = results or self._parts.results

    @property
    def topics(self) -> list[Topic]:
        """The existing topics of the queue's priorities, the highest first."""
        topics = []
        for name in list_priority_topics(self._queue):
            topic = self._engine.topics.get(name)
            if topic is not None and self._engine.topics.configs.is_priority_topic(topic.name, self._queue):
                topics.append(topic)
        return topics

    def locate_set(self, name: str) -> tuple[Topic, SetId] | None:
        """Return the topic and the id of the job set with this name, or None if no set of this queue can have it."""
        set_id = SetId.parse(name)
        if set_id is None or set_id.queue != self._queue:
            return None
        return next(((topic, set_id) for topic in self.topics if topic.name == set_id.topic), None)

    # --- cancel --------------------------------------------------------------------------------------------------

    async def cancel(self, name: str) -> Changed:
        """Cancel the jobs, and delete the schedule, that an operator has named by a unique key, an id or a record.

        There can be several jobs, because each priority and each function has its own unique keys. The id of a job set
        cancels that set.
        """
        if location := self.locate_set(name):
            topic, set_id = location
            if await self._parts.job_sets.cancel(topic, set_id.id):
                return "done"
        was_waiting = await self.cancel_unique(name, self.topics)
        outcomes = []
        async for job in self._find_jobs(name):
            outcome = await self._cancel_job(job)
            outcomes.append(outcome)
        return "done" if was_waiting else summarize_outcomes(outcomes)

    async def _cancel_job(self, job: FoundJob) -> Outcome:
        """Cancel one job, and return the outcome.

        A job with `result=` has a stored state, and is cancelled through that. Any other job is cancelled among the
        delayed records if it may be there, or else in the log.
        """
        record = job.record
        job_id = read_job_id(record)
        can_have_state = wants_result(record) and GENERATED_ID.fullmatch(job_id)
        state = await self._load_state(job_id) if can_have_state else None
        if state is not None and await self._is_copy(job, state):
            return await self._change_record("cancel", job)
        if can_have_state and self.belongs_to_queue(state):
            # Create the state if the sender has not stored it yet. Without one, the job could not be cancelled by id.
            await self._results.note(job_id, queue=self._queue)
            location = RecordLocation(job.topic, record.partition, job_id, record.offset, read_unique_key(record))
            was_cancelled = await self.cancel_by_id(job_id, read_result_keep_ms(record), location)
            return "done" if was_cancelled else "finished"
        is_in_log = record.offset >= 0
        may_be_delayed = job.delayed_key or not is_in_log
        if may_be_delayed and await self._cancel_unstarted(job.topic, record.partition, job.delayed_key, job_id):
            return "done"
        if not is_in_log:
            return "finished"
        return await self._change_record("cancel", job)

    async def _is_copy(self, job: FoundJob, state: StoredJob) -> bool:
        """Return whether a record in the log only has the id of the job with this state, which is elsewhere."""
        record = job.record
        origin = Origin.from_state(state)
        topic = self._engine.topics.get(origin.topic)
        if record.offset < 0 or topic is None or str(topic.id) != origin.topic_id:
            return False
        location = RecordLocation(topic, origin.partition, read_job_id(record), origin.offset, origin.unique)
        status, offset = await self._engine.delayed.find(location, self._queue)
        is_elsewhere = (topic.name, origin.partition, offset) != (record.topic, record.partition, record.offset)
        return is_elsewhere and status in ("waiting", "unfinished")

    async def _load_state(self, job_id: str) -> StoredJob | None:
        """Load the state of a job without its result and progress. Return None if nothing is stored."""
        return await self._results.read(job_id, brief=True, queue=self._queue)

    def belongs_to_queue(self, state: StoredJob | None) -> bool:
        """Return whether this queue may use the stored state of a job. That is also so if there is no state (None).

        The check is needed because any producer can write the id of another queue's job into a header. A stored state
        can lack the name of its queue. It is then accepted, except in a worker, which must give it to no client.
        """
        if state is None or state.queue == self._queue:
            return True
        is_worker = self._engine.workers.node_id >= 0
        return not state.queue and not is_worker

    async def cancel_unique(self, unique: str, topics: Iterable[Topic]) -> bool:
        """Cancel the waiting jobs and delete the schedules with this key in `topics`. Return whether there was one."""
        delayed = self._engine.delayed
        has_cancelled = False
        for topic in topics:
            find_owners = partial(delayed.find_unique_owners, topic, UNIQUE_PARTITION, unique)
            for job_id in await call_with_retries(find_owners, self._timeout_s):
                has_cancelled |= await self._cancel_unstarted(topic, UNIQUE_PARTITION, unique, job_id)
            unschedule = partial(self._parts.schedules.delete, topic, unique, id=new_id())
            has_cancelled |= await call_with_retries(unschedule, self._timeout_s)
        return has_cancelled

    async def cancel_by_id(self, job_id: str, keep_ms: int, location: RecordLocation | None) -> bool:
        """Cancel a job with `result=`, or notify the process that runs it. Return False if it has ended.

        First the job's stored state is marked as cancelled, so that a process that gets the job does not run it. Then,
        if its `location` is known, the job is removed from the delayed records, or skipped in the log.

        The mark must not expire while a process can still get the job. So only after the removal is the result stored
        with an expiry. The call can be repeated.
        """
        results = self._results
        cancelled_error = encode_no_result(job_id, self._queue, "cancelled")
        topic_name = self._queue if location is None else location.topic.name
        if not await results.cancel(job_id, cancelled_error, topic=topic_name, queue=self._queue):
            return False
        if location is None:
            return True
        topic, partition, _, offset, unique = location
        is_in_log = offset >= 0
        may_be_delayed = unique or not is_in_log
        if may_be_delayed and await self._cancel_unstarted(topic, partition, unique or make_lookup_key(job_id), job_id):
            return True
        if is_in_log and await self._skip_record(topic, partition, offset, job_id):
            await results.store(job_id, cancelled_error, max(keep_ms, TTL_MS), cancelled=True, queue=self._queue)
        return True

    async def cancel_if_expired(self, location: RecordLocation) -> bool:
        """Cancel a job with a unique key if it has not started in time. Return whether its key may be free now."""
        delayed = self._engine.delayed
        topic, partition, job_id, _, unique = location
        expiry_ms = delayed.known_expiries.get((topic.hex, job_id), 0)
        if expiry_ms == math.inf:
            return False
        now_ms = await delayed.now_ms(topic)
        if now_ms <= expiry_ms or (expiry_ms and await delayed.has_begun(location, self._queue)):
            return False
        try:
            job = await self._load_unfinished(location)
        except KafkaError:  # as from a bucket that is away. The job keeps its key
            return False
        if job is None:
            return True
        if now_ms <= await self._remember_expiry(location, job) or await delayed.has_begun(location, self._queue):
            return False
        await self._cancel_unstarted(topic, partition, unique, job_id)
        return True

    async def _remember_expiry(self, location: RecordLocation, job: FoundJob) -> float:
        """Return when a job expires, in ms, and keep that, so that not each of its duplicates loads the record."""
        delayed = self._engine.delayed
        record = job.record
        expiry_ms = read_expiry_ms(record.headers, record.timestamp_ms)
        held_ms = 0.0
        if job.batch and has_movable_expiry(record.headers):
            now_ms = await delayed.now_ms(location.topic)
            due_ms = await delayed.load_due_ms(location) or now_ms
            held_ms = max(0, min(due_ms, now_ms) - record.timestamp_ms)
        if len(delayed.known_expiries) >= KNOWN_EXPIRIES_MAX:
            delayed.known_expiries.clear()
        delayed.known_expiries[location.topic.hex, location.id] = expiry_ms + held_ms
        return expiry_ms + held_ms

    async def can_start(self, location: RecordLocation, *, has_begun: bool) -> bool:
        """Return whether a job is in its queue, and has not expired. One that `has_begun` never expires."""
        job = await self._load_unfinished(location)
        if job is None:
            return False
        expiry_ms = read_expiry_ms(job.record.headers, job.record.timestamp_ms)
        return has_begun or await self._engine.delayed.now_ms(location.topic) <= expiry_ms

    async def remove_delayed(self, topic: Topic, partition: int) -> int:
        """Cancel the next chunk of the jobs of a partition that are not in its log yet, and return their number.

        Repeat it until that is 0. Schedules stay.
        """
        check_loads()
        jobs = await self._engine.delayed.list_waiting(topic, partition, CHUNK_SIZE, max_bytes=NEXT_BYTES)
        await asyncio.gather(*(self._cancel_unstarted(topic, partition, job.key, job.id) for job in jobs))
        return len(jobs)

    async def _cancel_unstarted(self, topic: Topic, partition: int, key: str, job_id: str) -> bool:
        """Cancel a job that was sent with a delay or a unique key. Return False if it is gone or has begun.

        `key` is the job's key among the delayed records. A new job can use that key as soon as this returns. If the job
        has reached the log, its record is skipped. If it has `result=`, the cancellation is stored as its result.
        """
        cancel = partial(self._engine.delayed.cancel, topic, partition, self._queue, key, id=new_id(), only=job_id)
        cancelled = await call_with_retries(cancel, self._timeout_s)
        if cancelled is None:
            return False

        async def skip_and_store_result() -> None:
            is_in_log = cancelled.offset >= 0
            is_unreachable = not is_in_log or await self._skip_record(topic, partition, cancelled.offset, job_id)
            # If a job has no unique key, a process that gets its record learns of the cancellation only from the
            # "cancelled" mark in the job's state. So that mark must stay while a process can get the record.
            needs_mark = is_in_log and key == make_lookup_key(job_id)
            if needs_mark and not is_unreachable:  # storing a result would let the mark expire
                return
            if cancelled.batch and not any(map(wants_result, iter_records(cancelled.batch))):
                return
            state = await self._load_state(job_id)
            if not self.belongs_to_queue(state):
                return
            keep_ms = TTL_MS if state is None else Origin.from_state(state).keep_ms
            if needs_mark:
                keep_ms = max(keep_ms, TTL_MS)
            error = encode_no_result(job_id, self._queue, "cancelled")
            await self._results.store(job_id, error, keep_ms, cancelled=True, topic=topic.name, queue=self._queue)

        # The job is cancelled already, so errors of the remaining steps are ignored. They only mean that the queue's
        # counts are corrected later, and that the sender learns of the cancellation later.
        with contextlib.suppress(KafkaError):
            await call_with_retries(skip_and_store_result, self._timeout_s)
        return True

    async def _skip_record(self, topic: Topic, partition: int, offset: int, job_id: str) -> bool:
        """Cancel the record of a job in the log, so that no process gets it. Return whether that was done.

        It is not done if a process has locked or finished the record, or if the job is not at this offset.
        """
        job = await self._read_job(topic, partition, offset)
        if job is None or read_job_id(job.record) != job_id:
            return False
        return await self._change_record("cancel", job) == "done"

    # --- run now -------------------------------------------------------------------------------------------------

    async def run_now(self, name: str) -> Changed:
        """End the delay of the jobs with this name, or their backoff before a retry. A schedule sends one more job."""
        schedules = self._parts.schedules
        for topic in self.topics:
            # Sending fails if another process has changed the schedule since it was read. Then it is read again.
            while schedule := await schedules.find(topic, name):
                now_ms = await self._engine.delayed.now_ms(topic)
                firing = await send_scheduled_job(
                    schedules,
                    topic,
                    name,
                    schedule,
                    queue=self._queue,
                    due_ms=now_ms,
                    next_ms=schedule.next_ms,
                    is_extra=True,
                )
                if firing == "sent":
                    return "done"
                if firing == "busy":
                    break  # its unfinished job has `name` as its unique key, and is found below
                check_loads()
        outcomes = []
        async for job in self._find_jobs(name):
            outcome = await self._run_job_now(job)
            outcomes.append(outcome)
        return summarize_outcomes(outcomes)

    async def end_backoffs(self, names: Collection[str]) -> int:
        """End the backoff of the jobs with these records, such as `mails:0:42`. Return how many of them waited."""
        topics = {topic.name: topic for topic in self.topics}
        offsets_by_partition = defaultdict[tuple[str, int], set[int]](set)
        for name in names:
            match = RECORD_NAME.fullmatch(name)
            if match and match[1] in topics and int(match[2]) < topics[match[1]].partitions:
                offsets_by_partition[match[1], int(match[2])].add(int(match[3]))
        due_count = 0
        for (topic_name, partition), offsets in offsets_by_partition.items():
            check_loads()
            # Only one job is read, for the leader epoch. Retention deletes the last one last.
            job = await self._read_job(topics[topic_name], partition, max(offsets))
            if job is None:
                continue
            for chunk in split_into_chunks(sorted(offsets), CHUNK_SIZE):
                jobs = [job._replace(record=job.record._replace(offset=offset)) for offset in chunk]
                outcomes = await gather_results(self._change_record("run", job) for job in jobs)
                due_count += [value_or_raise(outcome) for outcome in outcomes].count("done")
        return due_count

    async def _run_job_now(self, job: FoundJob) -> Outcome:
        """End the backoff of a job in the log, or make a delayed job due now and update the time in its state."""
        delayed = self._engine.delayed
        record = job.record
        job_id = read_job_id(record)
        if record.offset >= 0:
            return await self._change_record("run", job)
        now_ms = await delayed.now_ms(job.topic)
        batch = replace_timestamp(job.batch, min(record.timestamp_ms, now_ms))
        due_ms = 0  # at once
        await delayed.make_due_now(job.topic, record.partition, DelayedRecord(due_ms, job_id, job.delayed_key, batch))
        state = await self._load_state(job_id)
        if state is not None and state.sent and self.belongs_to_queue(state):
            origin = Origin.from_state(state)._replace(due_ms=due_ms)
            await self._results.note(job_id, self._queue, sent=origin.pack())
        return "done"

    # --- find ----------------------------------------------------------------------------------------------------

    async def _find_jobs(self, name: str) -> AsyncIterator[FoundJob]:
        """Yield the unfinished jobs that have `name` as their unique key, their id, or the position of their record.

        They are loaded one by one, because there can be many: any sender can use an id again.
        """
        for location in await self._find_locations(name):
            check_loads()
            if job := await self._load_unfinished(location):
                yield job

    async def _find_locations(self, name: str) -> list[RecordLocation]:
        """Return all positions where a job can be, if `name` is its unique key, the name of its record, or its id."""
        topics = {topic.name: topic for topic in self.topics}
        locations = []
        for topic in topics.values():
            job_ids = await self._engine.delayed.find_unique_owners(topic, UNIQUE_PARTITION, name)
            locations += [RecordLocation(topic, UNIQUE_PARTITION, job_id, unique=name) for job_id in job_ids]
        if match := RECORD_NAME.fullmatch(name):
            topic_name, partition, offset = match.groups()
            if topic_name in topics and int(partition) < topics[topic_name].partitions:
                locations.append(RecordLocation(topics[topic_name], int(partition), ANY_ID, int(offset)))
        if GENERATED_ID.fullmatch(name):
            locations += await self._find_locations_by_id(name, topics)
        return locations

    async def _find_locations_by_id(self, job_id: str, topics: dict[str, Topic]) -> list[RecordLocation]:
        """Return the locations where the job with this id can be.

        That is one location if the job's stored state names it, in one of `topics`. Otherwise there is one for each
        partition of each topic, because the job may be among the delayed records of any.
        """
        state = await self._load_state(job_id)
        origin = Origin() if state is None else Origin.from_state(state)
        origin_topic = topics.get(origin.topic)
        if origin_topic is not None and str(origin_topic.id) == origin.topic_id:
            return [RecordLocation(origin_topic, origin.partition, job_id, origin.offset, origin.unique)]
        locations = []
        for topic in topics.values():
            locations += [RecordLocation(topic, partition, job_id) for partition in range(topic.partitions)]
        return locations

    async def _load_unfinished(self, location: RecordLocation) -> FoundJob | None:
        """Return the job at a position, or None if there is none or it is finished.

        It looks among the delayed jobs first, because a job moves from there to the log.
        """
        topic, partition, job_id, offset, _ = location
        batch = await self._engine.delayed.load_waiting_batch(location) if offset < 0 else None
        if batch:  # the job is still delayed: build its record, with `job_id` as the only id header
            _, timestamp_ms, key, value, headers = next(iter_records(batch))
            other_headers = [header for header in headers if header[0] != ID_HEADER]
            headers = [*other_headers, (ID_HEADER, job_id.encode())]
            record = ConsumerRecord(
                topic.name, partition, NO_OFFSET, timestamp_ms, key=key, value=value, headers=headers
            )
            return FoundJob(topic, record, batch=batch)
        status, offset = await self._engine.delayed.find(location, self._queue)
        if status != "unfinished":
            return None
        job = await self._read_job(topic, partition, offset)
        if job is None or job_id not in (ANY_ID, read_job_id(job.record)):
            return None
        return job

    async def _read_job(self, topic: Topic, partition: int, offset: int) -> FoundJob | None:
        """Read the job at an offset of the log, or return None if there is none.

        If a worker does this for one of its clients, it also returns None for a batch above `CLIENT_BYTES_MAX`, because
        one request of a client can have many such calls.
        """
        one_batch_bytes = 1  # a read returns its first batch, however large it is
        read = Read(topic, partition, offset, one_batch_bytes)
        [result_or_error] = await self._engine.log.read([read], max_bytes=one_batch_bytes)
        if isinstance(result_or_error, KafkaError) and result_or_error.code is ErrorCode.OFFSET_OUT_OF_RANGE:
            return None
        result = value_or_raise(result_or_error)
        batches = result.batches[:1]
        is_for_client = self._results is not self._parts.results  # each client has its own view of the results
        if batches and is_for_client:
            try:
                read_payload(batches[0].batch, read_header(batches[0].batch), CLIENT_BYTES_MAX)
            except KafkaError:
                return None  # a cancelled job stays in the log then, but its state keeps a process from running it
        for _, jobs in decode_job_batches(self._engine, read, batches):
            for record in value_or_raise(jobs):
                if record.offset == offset:
                    return FoundJob(topic, record, result.leader_epoch)
        return None

    async def _change_record(self, action: Literal["cancel", "run"], job: FoundJob) -> Outcome:
        """Cancel a job in the log that no process has locked, or end its backoff."""
        share = self._engine.shares.of(job.topic, job.record.partition, self._queue)
        return await call_with_retries(
            partial(share.change, action, job.record.offset, job.leader_epoch), self._timeout_s
        )


def summarize_outcomes(outcomes: Collection[Outcome]) -> Changed:
    """Return "done" if any job was changed, else "running" if any runs, else "unknown"."""
    if "done" in outcomes:
        return "done"
    if "running" in outcomes:
        return "running"
    return "unknown"


def replace_timestamp(batch: bytes, time_ms: int) -> bytes:
    """Return a copy of a batch in which all records have this timestamp."""
    return build_batch([record._replace(timestamp=time_ms) for record in iter_records(batch)])
