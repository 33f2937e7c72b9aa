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

from redbroker.base.earlier_names import logger_name
from redbroker.base.errors import KafkaError
from redbroker.client.errors import DeliveryError, ProducerRecord
from redbroker.client.producer.partitioning import partition_of_key
from redbroker.engine.shares.delayed import Place, Schedule, new_id
from redbroker.jobs.changes import STORE_S, QueueChanges
from redbroker.jobs.origin import Origin
from redbroker.jobs.records import UNIQUE_PARTITION
from redbroker.jobs.repeated import PAUSE_S, repeated
from redbroker.jobs.timetable import next_ms, text_of, times_of
from redbroker.wire.records import Record, build_batch

if TYPE_CHECKING:
    from redbroker.app.jobs.options import QueueOptions
    from redbroker.app.sending.sender import Sender
    from redbroker.base.durations import Duration
    from redbroker.client.producer.transactions import EncodedRecord
    from redbroker.engine.metadata.topic import Topic

__all__ = ["WaitingJobs"]

log = logging.getLogger(logger_name(__name__))


class WaitingJobs:
    """The waiting jobs and the schedules of one queue."""

    def __init__(self, app: Sender, options: QueueOptions) -> None:
        self._app, self._options = app, options
        self._store_s = min(STORE_S, app.config.delivery_timeout_ms / 1000)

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
            store = partial(
                self._app.engine.delayed.add, topic, number, self._options.name, batch, due_ms, delay_ms=delay_ms,
                id=id, unique=unique, findable=origin is not None,
            )  # fmt: skip
            stored = await store()
            if stored != id and (other := await self._app.engine.results.read(stored)) and other.has_ended:
                if other.cancel:  # the process that cancels it needs its text to find it
                    await self._changes.cancel_by_id(
                        stored, Origin.of(other).keep_ms, Place(topic, number, stored, unique=unique)
                    )
                stored = await store(ended=stored)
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
        origin = origin if place is None else origin.at(place)
        delay_ms, queue = max(0, origin.due_ms - self._app.clock.now_ms()), self._options.name
        durable = origin.topic if self._app.config.acks == -1 else ""
        note = partial(self._app.engine.results.register, id, queue, origin.pack(), delay_ms, topic=durable)
        try:
            await repeated(note, self._store_s)
        except KafkaError as error:
            log.warning("Queue %s: job %s is stored, but has no status until it begins: %s", queue, id, error)

    async def schedule(self, record: EncodedRecord, every: Duration, tz: str, unique: str) -> None:
        """Store a schedule. It replaces one with the same name, of any priority.

        If that has the same times, its next one remains. But if that is later than two times from now, it was stored
        while the clock of Redis was wrong.
        """
        text, delayed = text_of(every, tz), self._app.engine.delayed
        others = [each for each in self._changes.topics if each.name != record.topic]

        async def store() -> bool:
            topic = await self._app.existing_topic(record.topic)
            seen = await delayed.find_schedule(topic, unique)
            due_ms = next_ms(*times_of(text), await delayed.now_ms(topic))
            before = [seen, *[await delayed.find_schedule(each, unique) for each in others]]
            if same := [each.next_ms for each in before if each is not None and each.text == text]:
                due_ms = min(max(same), next_ms(*times_of(text), due_ms))
            return await delayed.schedule(topic, unique, Schedule(text, due_ms, batch_of(record, 0)), seen)

        async def remove(topic: Topic) -> bool:
            return await repeated(partial(delayed.unschedule, topic, unique, id=new_id()), self._store_s)

        while True:
            if await repeated(store, self._store_s) and not any([await remove(each) for each in others]):
                return
            await asyncio.sleep(random.uniform(0, PAUSE_S))  # another process may store it, too, with its own priority

    async def cancel(self, unique: str) -> bool:
        """Cancel a job that does not run, or delete a schedule, with this text. Returns whether there was one."""
        return await self._changes.cancel_unique(unique, map(self._topic, self._options.topics))

    @property
    def _changes(self) -> QueueChanges:
        return QueueChanges(self._app.engine, self._options.name, self._store_s)

    def _topic(self, name: str) -> Topic:
        """The topic with this name, which the app has created."""
        topic = self._app.engine.topics.get(name)
        if topic is None:
            raise RuntimeError(f"The topic {name} was deleted. Fix: restart the app, which creates it.")
        return topic


def batch_of(record: EncodedRecord, time_ms: int) -> bytes:
    """A batch with one record."""
    return build_batch([Record(0, time_ms, record.key, record.value, record.headers)])
