"""Stores jobs that are not in the topic yet: they wait for their time, or belong to a schedule.

They wait in Redis beside the partition, see `engine.delayed`. Jobs with a unique key are always in partition 0. So
Redis finds the other job with this key, also after partitions were added.
"""

import asyncio
import logging
from collections.abc import Hashable, Sequence
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from redbroker.app.sending.handler_call import can_give_up_send
from redbroker.base.background import TaskSet
from redbroker.base.backoff import Backoff
from redbroker.base.errors import KafkaError, NotStoredError, value_or_raise
from redbroker.client.config import warn_once
from redbroker.client.errors import DeliveryError, ProducerRecord
from redbroker.client.producer.partitioning import choose_partition_for_key
from redbroker.engine import Engine
from redbroker.engine.log.log import gather_results
from redbroker.engine.shares.delayed import NewRecord, RecordLocation, make_lookup_key
from redbroker.features.jobs.app.checked_options import warn_of_worker_limits
from redbroker.features.jobs.app.send_batches import SendBatches, TimeLimits
from redbroker.features.jobs.app.stores import find_state_master, get_queue_store, get_store_timeout_s
from redbroker.features.jobs.rules.records import NO_OFFSET, UNIQUE_PARTITION, UNTIL_START, digest_value
from redbroker.features.jobs.rules.timetable import encode_timetable
from redbroker.features.jobs.storage.delayed_jobs import StoreCall, note_delayed_jobs
from redbroker.features.jobs.storage.early_registration import EarlyRegistration
from redbroker.features.jobs.storage.option_rules import SCHEDULES_MAX
from redbroker.features.jobs.storage.origin import Origin
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.features.jobs.storage.redis_store import RedisStore
from redbroker.features.jobs.storage.repeated import BACKOFF_S, call_with_retries
from redbroker.features.jobs.storage.store import JOBS_PER_CALL_MAX
from redbroker.wire.partitioner import choose_partition
from redbroker.wire.record_set import append_record
from redbroker.wire.records import build_batch_from_payload

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender
    from redbroker.base.durations import Duration
    from redbroker.client.producer.transactions import EncodedRecord
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.jobs.app.options import QueueOptions
    from redbroker.features.jobs.storage.store import FirstState, QueueStore

__all__ = ["WaitingJobs"]

log = logging.getLogger(__name__)


class NewJob(NamedTuple):
    """A job for `WaitingJobs.add`. `due_by_app_ms` is its due time by the clock of this process.

    `partition` was chosen among `partition_count` partitions. That is 0 if the topic was missing.
    """

    topic: str
    key: bytes | None
    record: NewRecord
    findable: bool
    due_by_app_ms: int
    partition: int
    partition_count: int
    until_start: bool


class Registration(NamedTuple):
    """The first state of a job for `WaitingJobs.register`. `call` is the value of the job, or empty."""

    topic: Topic | None
    state: FirstState
    call: str


class WaitingJobs:
    """The waiting jobs and the schedules of one queue."""

    def __init__(self, sender: Sender, options: QueueOptions) -> None:
        self._sender = sender
        self._options = options
        self._get_timeout_s = partial(get_store_timeout_s, sender)
        self._new_jobs = SendBatches(self._store_jobs, self._get_timeout_s, lambda: sender.refusal_limit_s)
        self._registrations = SendBatches(self._store_states, self._get_timeout_s)
        # By id, the origin and the digest of each unique job with `result=` whose send has not stored its state yet.
        self._unregistered: dict[str, tuple[Origin, str]] = {}
        self._late_registrations = TaskSet()

    async def add(
        self, record: EncodedRecord, due_ms: int, delay_ms: int, id: str, unique: str, origin: Origin | None
    ) -> RecordLocation:
        """Store a job outside of its topic until it is due, and return where it is. Raises DeliveryError.

        due_ms, delay_ms   the job can start at `due_ms`, or if that is 0, after `delay_ms` by the clock of Redis
        unique             if an unfinished job has this key, nothing is stored, and the result describes that job
        origin             the first state of a job with `result=`, or None. With it, `app.job(id)` finds the job
        """
        due_by_app_ms = due_ms or self._sender.clock.now_ms() + delay_ms
        batch = build_job_batch(record, due_by_app_ms)
        new_record = NewRecord(id, due_ms, delay_ms, unique, batch)
        topic = self._sender.engine.topics.get(record.topic)
        partition_count = 0 if topic is None else topic.partitions
        partition = choose_job_partition(new_record, record.key, partition_count)
        findable = origin is not None
        until_start = unique != "" and UNTIL_START in record.headers
        job = NewJob(
            record.topic, record.key, new_record, findable, due_by_app_ms, partition, partition_count, until_start
        )
        # Each partition has batches of its own, so that a master that is down delays only its own jobs.
        # No option of a job belongs here: jobs with different destinations lose the order of sending.
        destination = record.topic, partition, partition_count
        digest = "" if origin is None else digest_value(record.value)
        if origin is not None and unique:
            self._unregistered[id] = origin, digest
        try:
            location = await self._send(destination, job)
            if location.id == id:
                self._sender.waiting_job_counts[record.topic] += 1
                if origin is not None:
                    await self.register(id, origin, location, digest=digest)
            elif location.id in self._unregistered:
                # The job that has the `unique` key is being sent, too. Its id must not be returned without a status.
                first_origin, first_digest = self._unregistered[location.id]
                await self.register(location.id, first_origin, location, digest=first_digest)
        except asyncio.CancelledError:
            if origin is not None and unique:
                task = self._late_registrations.start(self._register_if_stored(job, origin, digest))
                task.add_done_callback(lambda _: self._unregistered.pop(id, None))
            raise
        except Exception as error:
            self._unregistered.pop(id, None)
            if not isinstance(error, KafkaError):
                raise
            failed_record = ProducerRecord(
                record.topic, record.value, record.key, record.headers, partition=None, timestamp_ms=due_by_app_ms
            )
            raise DeliveryError(error.code, error.message, failed_record) from error
        self._unregistered.pop(id, None)
        return location

    async def _send(self, destination: Hashable, job: NewJob) -> RecordLocation:
        """Store a job, and return where it is. Raises KafkaError."""
        send = partial(self._new_jobs.send, destination, job, len(job.record.batch))
        try:
            return await send()
        except NotStoredError:
            if can_give_up_send():
                raise
        return await send()  # its function has returned meanwhile, so no code would catch the error

    async def _register_if_stored(self, job: NewJob, origin: Origin, digest: str) -> None:
        """Store the first state of a unique job whose send was cancelled, because duplicates get its id."""
        await self._new_jobs.wait_for_batches()  # one of them may be storing the job
        if not self._sender.is_running:
            return
        topic = self._sender.engine.topics.get(job.topic)
        if topic is None:
            return
        location = RecordLocation(topic, UNIQUE_PARTITION, job.record.id, NO_OFFSET, job.record.unique)
        find_job = partial(self.store.find, *location, is_known=True)
        try:
            reason_for_no_result = await call_with_retries(find_job, self._get_timeout_s())
        except KafkaError as error:
            queue = self._options.name
            log.warning(
                "Queue %s: job %s may be stored, but has no status until it begins: %s", queue, location.id, error
            )
            return
        if not reason_for_no_result and self._sender.is_running:
            await self.register(location.id, origin, location, digest=digest)

    async def _store_jobs(self, jobs: list[NewJob]) -> list[RecordLocation]:
        """Store jobs for which the same partition was chosen, and return where they are.

        If the topic has another number of partitions by now, each job gets its partition again.
        """
        topic = await self._sender.ensure_topic(jobs[0].topic)
        if topic.partitions == jobs[0].partition_count:
            return await self._store_in_partition(topic, jobs[0].partition, jobs)
        partitions = [choose_job_partition(job.record, job.key, topic.partitions) for job in jobs]
        jobs_by_partition: dict[int, list[NewJob]] = {}
        for partition, job in zip(partitions, jobs, strict=True):
            jobs_by_partition.setdefault(partition, []).append(job)
        # All calls begin at once. Otherwise the jobs of the next batch could overtake these.
        results = await gather_results(
            self._store_in_partition(topic, partition, its_jobs) for partition, its_jobs in jobs_by_partition.items()
        )
        locations_by_partition = {}
        for partition, result in zip(jobs_by_partition, results, strict=True):
            locations_by_partition[partition] = iter(value_or_raise(result))
        return [next(locations_by_partition[partition]) for partition in partitions]

    async def _store_in_partition(self, topic: Topic, partition: int, jobs: list[NewJob]) -> list[RecordLocation]:
        """Store jobs with one call, watch their partition for losses, and return where they are."""
        written = await self._sender.engine.lost_writes.watch_epoch(topic, partition)
        store = self.store  # also for the lookup: the engine can outlive the app
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        records = [job.record for job in jobs]
        until_start = tuple([job.record.id for job in jobs if job.until_start])
        if len(records) == 1:  # all workers know this call
            findable = jobs[0].findable
            id, due_ms, delay_ms, unique, batch = records[0]
            stored_ids = [await store.add(topic, partition, id, batch, due_ms, delay_ms, unique, findable, until_start)]
        else:
            rows = []
            for job in jobs:
                id, due_ms, delay_ms, unique, batch = job.record
                if job.findable and not unique:
                    unique = make_lookup_key(id)
                rows.append((id, due_ms, delay_ms, unique, len(batch)))
            batches = b"".join(record.batch for record in records)
            stored_ids = await store.add_many(topic, partition, rows, batches, until_start)
        now_ms = self._sender.clock.now_ms()
        last_due_ms = max(job.due_by_app_ms for job in jobs)
        # Redis stores all jobs of a call or none, so one stands for all: a new one, and the one that waits longest.
        is_new, _, job_id = max(
            (stored_id == job.record.id, job.due_by_app_ms, stored_id)
            for job, stored_id in zip(jobs, stored_ids, strict=True)
        )
        ended_s = loop.time()
        call = StoreCall(job_id, is_new, began_s, ended_s, due_s=ended_s + (last_due_ms - now_ms) / 1000)
        note_delayed_jobs(written, call, now_ms, partial(has_delayed_jobs, store, topic, partition))
        return [
            RecordLocation(topic, partition, stored_id, NO_OFFSET, record.unique)
            for record, stored_id in zip(records, stored_ids, strict=True)
        ]

    def begin_registration(self, topic: str, job_id: str, origin: Origin) -> EarlyRegistration | None:
        """Try to let the first state of a job follow its append, which the caller begins now. None: it cannot."""
        engine = self._sender.engine
        if not isinstance(engine, Engine) or topic in engine.log.followers:
            return None
        results = engine.part(JobParts).results
        if not results.can_register_appended or self._sender.config.acks == 0:
            return None
        registration = EarlyRegistration(results, self._options.name, job_id, origin)
        engine.log.followers[topic] = registration.follow
        return registration

    async def register(self, job_id: str, origin: Origin, location: RecordLocation | None, *, digest: str = "") -> None:
        """Store the first state of a job with `result=`, so that `app.job(id)` finds it.

        `location` is None if it is unknown. `digest` replaces that of `origin`. The job itself is stored already, so an
        error is only logged.
        """
        unknown_location = (None, 0, job_id, NO_OFFSET, "")  # without a topic, the store knows only the id
        topic, partition, stored_id, offset, unique = location or unknown_location
        delay_ms = max(0, origin.due_ms - self._sender.clock.now_ms()) if origin.due_ms else 0
        digest = digest or origin.digest
        state = partition, stored_id, offset, unique, origin.function, origin.keep_ms, origin.due_ms, delay_ms, digest
        topic_id = None if topic is None else topic.id.int
        destination: object = topic_id, find_state_master(self._sender, stored_id)
        if origin.call:
            destination = object()  # it goes alone, because `register_many` stores no values
        try:
            await self._registrations.send(destination, Registration(topic, state, origin.call), len(unique))
        except KafkaError as error:
            queue = self._options.name
            log.warning("Queue %s: job %s is stored, but has no status until it begins: %s", queue, job_id, error)

    async def _store_states(self, registrations: list[Registration]) -> list[None]:
        """Store the first states of jobs of one topic with one call."""
        topic, state, call = registrations[0]
        durable = self._sender.config.acks == -1  # Kafka's value for acks=all
        if len(registrations) == 1:  # all workers know this call
            partition, job_id, offset, unique, function, keep_ms, due_ms, delay_ms, digest = state
            await self.store.register(
                topic,
                partition,
                job_id,
                offset,
                unique,
                function=function,
                keep_ms=keep_ms,
                due_ms=due_ms,
                delay_ms=delay_ms,
                durable=durable,
                data=call.encode(),
                digest=digest,
            )
        else:
            states = [registration.state for registration in registrations]
            await self.store.register_many(topic, states, durable)
        return [None] * len(registrations)

    async def schedule(self, record: EncodedRecord, every: Duration, tz: str, unique: str, skip_if_busy: bool) -> None:
        """Store a schedule with the name `unique`. It replaces one with the same name, of any priority."""
        timetable = encode_timetable(every, tz)
        warn_of_worker_limits(record, unique, timetable)
        batch = build_job_batch(record, timestamp_ms=0)  # each job gets its time when it is sent

        async def store_schedule() -> bool:
            store = self.store
            topic = await self._sender.ensure_topic(record.topic)
            is_stored = await store.schedule(topic, unique, timetable, batch, skip_if_busy)
            if isinstance(store, RedisStore) and await store.count_schedules(topic) > SCHEDULES_MAX:
                warn_once(
                    f"Topic {topic.name} has more than {SCHEDULES_MAX:,} schedules: no further one can be stored with a"
                    " kafka:// URL. Fix: cancel some, or let one job send the others."
                )
            return is_stored

        limits = TimeLimits(self._get_timeout_s(), self._sender.refusal_limit_s)
        backoff = Backoff(BACKOFF_S, jitter=(0, 1))
        while not await limits.repeat(store_schedule):
            # False means that another process may have changed the schedule meanwhile, for example to another
            # priority. Try again after a random delay, so that the two do not collide again.
            await backoff.sleep()

    async def cancel(self, unique: str) -> bool:
        """Cancel the waiting jobs and the schedules with this key, in all priorities. Return whether there was one."""
        has_cancelled = False
        for name in self._options.topics:
            if await self.store.cancel_unique(self._get_topic(name), unique):
                has_cancelled = True
        return has_cancelled

    @property
    def store(self) -> QueueStore:
        """The store of this queue in the running app."""
        return get_queue_store(self._sender, self._options.name)

    def _get_topic(self, name: str) -> Topic:
        """Return a topic that the app has created. Raises RuntimeError if it was deleted since."""
        topic = self._sender.engine.topics.get(name)
        if topic is None:
            raise RuntimeError(f"The topic {name} was deleted. Fix: restart the app, which creates it.")
        return topic


async def has_delayed_jobs(store: QueueStore, topic: Topic, partition: int, job_ids: Sequence[str]) -> bool:
    """Return whether Redis still has these jobs of `WaitingJobs.add`. Raises KafkaError."""
    for start in range(0, len(job_ids), JOBS_PER_CALL_MAX):
        if not await store.has_delayed(topic, partition, tuple(job_ids[start : start + JOBS_PER_CALL_MAX])):
            return False
    return True


def choose_job_partition(record: NewRecord, key: bytes | None, partition_count: int) -> int:
    """Return the partition of a waiting job. Without a key, its id chooses, so that a retry goes to the same one."""
    if record.unique:
        return UNIQUE_PARTITION
    if partition_count <= 1:
        return 0
    if key is None:
        return choose_partition(record.id.encode(), partition_count)  # ids would only crowd keys out of the cache
    return choose_partition_for_key(key, partition_count)


def build_job_batch(record: EncodedRecord, timestamp_ms: int) -> bytes:
    """Return a record batch that has only this job."""
    payload = bytearray()
    append_record(payload, delta_ms=0, offset_delta=0, key=record.key, value=record.value, headers=record.headers)
    return build_batch_from_payload(payload, count=1, last_delta=0, first_ms=timestamp_ms, max_ms=timestamp_ms)
