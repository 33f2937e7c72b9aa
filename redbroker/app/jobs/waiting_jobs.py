"""Stores jobs that are not in the topic yet: they wait for their time, or belong to a schedule.

They wait in Redis beside the partition, see `engine.delayed`. Jobs with a unique key are always in partition 0. So
Redis finds the other job with this key, also after partitions were added.
"""

from __future__ import annotations

import asyncio
import logging
import random
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from redbroker.app.jobs.checked_options import warn_of_worker_limits
from redbroker.app.jobs.stores import get_queue_store, get_store_timeout_s
from redbroker.base.earlier_names import get_earlier_logger_name
from redbroker.base.errors import KafkaError
from redbroker.client.config import warn_once
from redbroker.client.errors import DeliveryError, ProducerRecord
from redbroker.client.producer.partitioning import choose_partition_for_key
from redbroker.engine.shares.delayed import RecordLocation
from redbroker.engine.shares.deliveries import digest_value
from redbroker.jobs.option_rules import SCHEDULES_MAX
from redbroker.jobs.origin import Origin
from redbroker.jobs.records import NO_OFFSET, UNIQUE_PARTITION
from redbroker.jobs.redis_store import RedisStore
from redbroker.jobs.repeated import BACKOFF_S, call_with_retries
from redbroker.jobs.timetable import encode_timetable
from redbroker.wire.records import Record, build_batch

if TYPE_CHECKING:
    from redbroker.app.jobs.options import QueueOptions
    from redbroker.app.sending.sender import Sender
    from redbroker.base.durations import Duration
    from redbroker.client.producer.transactions import EncodedRecord
    from redbroker.engine.metadata.topic import Topic
    from redbroker.jobs.store import QueueStore

__all__ = ["WaitingJobs"]

log = logging.getLogger(get_earlier_logger_name(__name__))


class WaitingJobs:
    """The waiting jobs and the schedules of one queue."""

    def __init__(self, sender: Sender, options: QueueOptions) -> None:
        self._sender = sender
        self._options = options
        self._timeout_s = get_store_timeout_s(sender)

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

        async def store_job() -> RecordLocation:
            topic = await self._sender.ensure_topic(record.topic)
            # Without a key, the id chooses the partition, so that a retry of this call goes to the same one.
            key = id.encode() if record.key is None else record.key
            partition = UNIQUE_PARTITION if unique else choose_partition_for_key(key, topic.partitions)
            written = await self._sender.engine.lost_writes.watch_epoch(topic, partition)
            stored_id = await self.store.add(
                topic,
                partition,
                id,
                batch,
                due_ms=due_ms,
                delay_ms=delay_ms,
                unique=unique,
                findable=origin is not None,
            )
            now_ms = self._sender.clock.now_ms()
            due_s = asyncio.get_running_loop().time() + (due_by_app_ms - now_ms) / 1000
            written.note_delayed_job(now_ms, due_s)
            return RecordLocation(topic, partition, stored_id, unique=unique)

        try:
            location = await call_with_retries(store_job, self._timeout_s)
        except KafkaError as error:
            failed_record = ProducerRecord(
                record.topic, record.value, record.key, record.headers, partition=None, timestamp_ms=due_by_app_ms
            )
            raise DeliveryError(error.code, error.message, failed_record) from error
        is_new = location.id == id  # otherwise, an earlier job has the same `unique` key
        if origin is not None and is_new:
            await self.register(id, replace(origin, digest=digest_value(record.value)), location)
        return location

    async def register(self, job_id: str, origin: Origin, location: RecordLocation | None) -> None:
        """Store the first state of a job with `result=`, so that `app.job(id)` finds it.

        `location` is None if it is unknown. The job itself is stored already, so an error is only logged.
        """
        unknown_location = (None, 0, job_id, NO_OFFSET, "")  # without a topic, the store knows only the id
        topic, partition, stored_id, offset, unique = location or unknown_location
        delay_ms = max(0, origin.due_ms - self._sender.clock.now_ms())
        store_state = partial(
            self.store.register,
            topic,
            partition,
            stored_id,
            offset,
            unique,
            function=origin.function,
            keep_ms=origin.keep_ms,
            due_ms=origin.due_ms,
            delay_ms=delay_ms,
            durable=self._sender.config.acks == -1,  # Kafka's value for acks=all
            data=origin.call.encode(),
            digest=origin.digest,
        )
        try:
            await call_with_retries(store_state, self._timeout_s)
        except KafkaError as error:
            queue = self._options.name
            log.warning("Queue %s: job %s is stored, but has no status until it begins: %s", queue, job_id, error)

    async def schedule(self, record: EncodedRecord, every: Duration, tz: str, unique: str) -> None:
        """Store a schedule with the name `unique`. It replaces one with the same name, of any priority."""
        timetable = encode_timetable(every, tz)
        warn_of_worker_limits(record, unique, timetable)
        batch = build_job_batch(record, timestamp_ms=0)  # each job gets its time when it is sent

        async def store_schedule() -> bool:
            store = self.store
            topic = await self._sender.ensure_topic(record.topic)
            is_stored = await store.schedule(topic, unique, timetable, batch)
            if isinstance(store, RedisStore) and await store.count_schedules(topic) > SCHEDULES_MAX:
                warn_once(
                    f"Topic {topic.name} has more than {SCHEDULES_MAX:,} schedules: no further one can be stored with a"
                    " kafka:// URL. Fix: cancel some, or let one job send the others."
                )
            return is_stored

        while not await call_with_retries(store_schedule, self._timeout_s):  # noqa: ASYNC110
            # False means that another process may have changed the schedule meanwhile, for example to another
            # priority. Try again after a random delay, so that the two do not collide again.
            await asyncio.sleep(random.uniform(0, BACKOFF_S))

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


def build_job_batch(record: EncodedRecord, timestamp_ms: int) -> bytes:
    """Return a record batch that has only this job."""
    return build_batch([Record(0, timestamp_ms, record.key, record.value, record.headers)])
