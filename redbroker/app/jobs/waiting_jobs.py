"""Stores jobs that are not in the topic yet: they wait for their time, or belong to a schedule.

They wait in Redis beside the partition, see `engine.delayed`. Jobs with a unique text are always in partition 0. So
Redis finds the other job with this text, also after partitions were added.
"""

from __future__ import annotations

import asyncio
import logging
import random
from functools import partial
from typing import TYPE_CHECKING

from redbroker.app.jobs.stores import store_of, store_s
from redbroker.base.earlier_names import logger_name
from redbroker.base.errors import KafkaError
from redbroker.client.errors import DeliveryError, ProducerRecord
from redbroker.client.producer.partitioning import partition_of_key
from redbroker.engine.shares.delayed import Place
from redbroker.jobs.origin import Origin
from redbroker.jobs.records import UNIQUE_PARTITION
from redbroker.jobs.repeated import PAUSE_S, repeated
from redbroker.jobs.timetable import text_of
from redbroker.wire.records import Record, build_batch

if TYPE_CHECKING:
    from redbroker.app.jobs.options import QueueOptions
    from redbroker.app.sending.sender import Sender
    from redbroker.base.durations import Duration
    from redbroker.client.producer.transactions import EncodedRecord
    from redbroker.engine.metadata.topic import Topic
    from redbroker.jobs.store import QueueStore

__all__ = ["WaitingJobs"]

log = logging.getLogger(logger_name(__name__))


class WaitingJobs:
    """The waiting jobs and the schedules of one queue."""

    def __init__(self, app: Sender, options: QueueOptions) -> None:
        self._app = app
        self._options = options
        self._store_s = store_s(app)

    async def add(
        self, record: EncodedRecord, due_ms: int, delay_ms: int, id: str, unique: str, origin: Origin | None
    ) -> Place:
        """Store a job that can start at `due_ms`; 0 is `delay_ms` from now. Raises DeliveryError.

        If there is an unfinished job with the same `unique` text, nothing is stored, and the result is that job.
        `origin`: of a job with `result=`, see `register`.
        """
        due_by_app_ms = due_ms or self._app.clock.now_ms() + delay_ms
        batch = batch_of(record, due_by_app_ms)

        async def add() -> Place:
            topic = await self._app.existing_topic(record.topic)
            key = id.encode() if record.key is None else record.key  # a repeated id leads to the same partition
            number = UNIQUE_PARTITION if unique else partition_of_key(key, topic.partitions)
            stored = await self.store.add(topic, number, id, batch, due_ms, delay_ms, unique, origin is not None)
            return Place(topic, number, stored, unique=unique)

        try:
            place = await repeated(add, self._store_s)
        except KafkaError as error:
            failed = ProducerRecord(record.topic, record.value, record.key, record.headers, None, due_by_app_ms)
            raise DeliveryError(error.code, error.message, failed) from error
        if origin is not None and place.id == id:
            await self.register(id, origin, place)
        return place

    async def register(self, id: str, origin: Origin, place: Place | None) -> None:
        """Store what `app.job(id)` needs. The job is stored already, so an error is only logged."""
        where = place or (None, 0, id, -1, "")
        delay_ms = max(0, origin.due_ms - self._app.clock.now_ms())
        queue = self._options.name
        note = partial(
            self.store.register,
            *where,
            function=origin.function,
            keep_ms=origin.keep_ms,
            due_ms=origin.due_ms,
            delay_ms=delay_ms,
            durable=self._app.config.acks == -1,
            data=origin.call.encode(),
        )
        try:
            await repeated(note, self._store_s)
        except KafkaError as error:
            log.warning("Queue %s: job %s is stored, but has no status until it begins: %s", queue, id, error)

    async def schedule(self, record: EncodedRecord, every: Duration, tz: str, unique: str) -> None:
        """Store a schedule. It replaces one with the same name, of any priority."""
        text = text_of(every, tz)
        batch = batch_of(record, 0)

        async def store() -> bool:
            return await self.store.schedule(await self._app.existing_topic(record.topic), unique, text, batch)

        while not await repeated(store, self._store_s):  # noqa: ASYNC110
            await asyncio.sleep(random.uniform(0, PAUSE_S))  # another process may store it, too, with its own priority

    async def cancel(self, unique: str) -> bool:
        """Cancel a job that does not run, or delete a schedule, with this text. Returns whether there was one."""
        return any([await self.store.cancel_unique(self._topic(name), unique) for name in self._options.topics])

    @property
    def store(self) -> QueueStore:
        """That of the running app."""
        return store_of(self._app, self._options.name)

    def _topic(self, name: str) -> Topic:
        """The topic with this name, which the app has created."""
        topic = self._app.engine.topics.get(name)
        if topic is None:
            raise RuntimeError(f"The topic {name} was deleted. Fix: restart the app, which creates it.")
        return topic


def batch_of(record: EncodedRecord, time_ms: int) -> bytes:
    """A batch with one record."""
    return build_batch([Record(0, time_ms, record.key, record.value, record.headers)])
