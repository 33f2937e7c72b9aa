"""Cancels jobs, or lets them start now. All that belongs to a job changes: its record, its unique text, its result.

An operator names a job by its unique text, by its id, or by its record: `mails:0:42`. A schedule has its own name.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import re
from collections.abc import AsyncIterator, Collection, Iterable
from functools import partial
from typing import TYPE_CHECKING, Literal, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError, raised
from redbroker.base.types import ConsumerRecord
from redbroker.engine.loads import check_loads
from redbroker.engine.log.log import Read
from redbroker.engine.shares.delayed import NEXT_BYTES, DelayedRecord, Place, new_id, own_key
from redbroker.engine.shares.results import TTL_MS
from redbroker.jobs.batches import jobs_in
from redbroker.jobs.origin import Origin, no_result
from redbroker.jobs.records import (
    ID,
    OWN_ID,
    UNIQUE_PARTITION,
    id_of,
    level_names,
    result_ms,
    unique_of,
    wants_result,
)
from redbroker.jobs.repeated import repeated
from redbroker.wire.records import build_batch, iter_records, read_header, read_payload

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.shares.results import Results, StoredJob
    from redbroker.engine.shares.shares import Outcome

STORE_S = 60.0
"""Calls that fail are not repeated for longer. After two minutes, a job could be stored twice."""
RECORD = re.compile(r"(.+):(\d{1,9}):(\d{1,18})", re.ASCII)
AT_ONCE = 200
CLIENT_BYTES_MAX = 300_000
"""The batches of the SDK are smaller, unless they have one large job."""

Changed = Literal["done", "running", "unknown"]
"""`running`: the job has no `result=`, so its process does not ask for a cancellation; or it has begun already.
`unknown`: there is no such job, or it has ended."""


class FoundJob(NamedTuple):
    """A job in the log, read in `leader_epoch`. With the offset -1, it waits for its time, in `batch`."""

    topic: Topic
    record: ConsumerRecord
    leader_epoch: int = -1
    batch: bytes = b""

    @property
    def key(self) -> str:
        """Its key among the delayed records."""
        return unique_of(self.record) or (own_key(id_of(self.record)) if wants_result(self.record) else "")


class QueueChanges:
    """Those of one queue. `timeout_s`: for so long, a call to Redis is repeated. All methods raise KafkaError.

    `results`: as a client of a worker sees them.
    """

    def __init__(self, engine: Engine, queue: str, timeout_s: float = STORE_S, results: Results | None = None) -> None:
        self._engine = engine
        self._queue = queue
        self._timeout_s = timeout_s
        self._results = results or engine.results

    @property
    def topics(self) -> list[Topic]:
        """The topics of its priorities that exist."""
        found = filter(None, map(self._engine.topics.get, level_names(self._queue)))
        return [each for each in found if self._engine.topics.configs.is_level(each.name, self._queue)]

    # --- cancel --------------------------------------------------------------------------------------------------

    async def cancel(self, name: str) -> Changed:
        """Cancel the jobs, and delete the schedule, that an operator has named. Each priority has its own texts."""
        was_waiting = await self.cancel_unique(name, self.topics)
        outcomes = [await self._cancel(job) async for job in self._find(name)]
        return "done" if was_waiting else best_of(outcomes)

    async def _cancel(self, job: FoundJob) -> Outcome:
        id = id_of(job.record)
        record = job.record
        if wants_result(record) and OWN_ID.fullmatch(id) and self.is_own(await self._state(id)):
            await self._results.note(id, queue=self._queue)  # its sender may not have stored that yet
            place = Place(job.topic, record.partition, id, record.offset, unique_of(record))
            return "done" if await self.cancel_by_id(id, result_ms(record), place) else "finished"
        if (job.key or record.offset < 0) and await self._take_out(job.topic, record.partition, job.key, id):
            return "done"
        return "finished" if record.offset < 0 else await self._change("cancel", job)

    async def _state(self, id: str) -> StoredJob | None:
        return await self._results.read(id, brief=True, queue=self._queue)

    def is_own(self, stored: StoredJob | None) -> bool:
        """False for the state of a job of another queue: any producer can write its id into a header.

        Versions up to 0.3 store results without a queue. A worker gives these to no client.
        """
        return stored is None or stored.queue == self._queue or (not stored.queue and self._engine.workers.node_id < 0)

    async def cancel_unique(self, unique: str, topics: Iterable[Topic]) -> bool:
        """Cancel a job that does not run, or delete a schedule, with this text. Returns whether there was one."""
        found = False
        for topic in topics:
            if id := await repeated(
                partial(self._engine.delayed.holder, topic, UNIQUE_PARTITION, unique), self._timeout_s
            ):
                found |= await self._take_out(topic, UNIQUE_PARTITION, unique, id)
            unschedule = partial(self._engine.delayed.unschedule, topic, unique, id=new_id())
            found |= await repeated(unschedule, self._timeout_s)
        return found

    async def cancel_by_id(self, id: str, keep_ms: int, place: Place | None) -> bool:
        """Cancel a job with `result=`, or notify its process. False if it has ended. It can be repeated.

        The mark in its result has no expiry until no process can get the job any more.
        """
        results = self._results
        cancelled = no_result(id, self._queue, "cancelled")
        level = self._queue if place is None else place.topic.name
        if not await results.cancel(id, cancelled, topic=level, queue=self._queue):
            return False
        if place is None:
            return True
        topic, number, _, offset, unique = place
        if (offset < 0 or unique) and await self._take_out(topic, number, unique or own_key(id), id):
            return True
        if offset >= 0 and await self._skip(topic, number, offset, id):
            await results.store(id, cancelled, max(keep_ms, TTL_MS), cancelled=True, queue=self._queue)
        return True

    async def remove_delayed(self, topic: Topic, number: int) -> int:
        """Cancel some jobs of a partition that are not in its log yet, and return how many there were.

        Repeat it until that is 0. Schedules stay.
        """
        check_loads()
        found = await self._engine.delayed.next(topic, number, AT_ONCE, max_bytes=NEXT_BYTES)
        await asyncio.gather(*(self._take_out(topic, number, each.key, each.id) for each in found))
        return len(found)

    async def _take_out(self, topic: Topic, number: int, key: str, id: str) -> bool:
        """Cancel a job that was sent with a delay or a unique text, unless it has begun. Its text is free at once."""
        engine = self._engine
        cancel = partial(engine.delayed.cancel, topic, number, self._queue, key, id=new_id(), only=id)
        if (gone := await repeated(cancel, self._timeout_s)) is None:
            return False

        async def finish() -> None:
            is_out = gone.offset < 0 or await self._skip(topic, number, gone.offset, id)
            needs_mark = gone.offset >= 0 and key == own_key(id)  # without a text, a process looks only at the result
            if (needs_mark and not is_out) or (gone.batch and not any(map(wants_result, iter_records(gone.batch)))):
                return
            if not self.is_own(stored := await self._state(id)):
                return
            keep_ms = TTL_MS if stored is None else Origin.of(stored).keep_ms
            cancelled = no_result(id, self._queue, "cancelled")
            keep_ms = max(keep_ms, TTL_MS * needs_mark)
            await self._results.store(id, cancelled, keep_ms, cancelled=True, topic=topic.name, queue=self._queue)

        with contextlib.suppress(KafkaError):  # then counts are right, and its sender learns it, a little later
            await repeated(finish, self._timeout_s)
        return True

    async def _skip(self, topic: Topic, number: int, offset: int, id: str) -> bool:
        """Let no process get the record of this job. False if one has it."""
        job = await self._read(topic, number, offset)
        return job is not None and id_of(job.record) == id and await self._change("cancel", job) == "done"

    # --- run now -------------------------------------------------------------------------------------------------

    async def run_now(self, name: str) -> Changed:
        """End the delay of a job, or the pause before its next attempt. A schedule sends one more job."""
        engine = self._engine
        for topic in self.topics:
            while (schedule := await engine.delayed.find_schedule(topic, name)) is not None:
                batch = with_time(schedule.batch, await engine.delayed.now_ms(topic))
                if await engine.delayed.fire(topic, name, schedule, schedule.next_ms, batch):
                    return "done"
                check_loads()
        return best_of([await self._run_now(job) async for job in self._find(name)])

    async def _run_now(self, job: FoundJob) -> Outcome:
        engine = self._engine
        id = id_of(job.record)
        record = job.record
        if record.offset >= 0:
            return await self._change("run", job)
        batch = with_time(job.batch, min(record.timestamp_ms, await engine.delayed.now_ms(job.topic)))
        await engine.delayed.advance(job.topic, record.partition, DelayedRecord(0, id, job.key, batch))
        if (stored := await self._state(id)) is not None and stored.sent and self.is_own(stored):
            await self._results.note(id, self._queue, sent=dataclasses.replace(Origin.of(stored), due_ms=0).pack())
        return "done"

    # --- find ----------------------------------------------------------------------------------------------------

    async def _find(self, name: str) -> AsyncIterator[FoundJob]:
        """The unfinished jobs with this name. Any sender can use an id again, so they are loaded one by one."""
        for place in await self._places(name):
            check_loads()
            if job := await self._unfinished(place):
                yield job

    async def _places(self, name: str) -> list[Place]:
        """Where they can be."""
        engine = self._engine
        topics = {topic.name: topic for topic in self.topics}
        holders = [(topic, await engine.delayed.holder(topic, UNIQUE_PARTITION, name)) for topic in topics.values()]
        places = [Place(topic, UNIQUE_PARTITION, id, unique=name) for topic, id in holders if id]
        if (named := RECORD.fullmatch(name)) and named[1] in topics and int(named[2]) < topics[named[1]].partitions:
            places.append(Place(topics[named[1]], int(named[2]), "", int(named[3])))
        if not OWN_ID.fullmatch(name):
            return places
        stored = await self._state(name)
        origin = Origin() if stored is None else Origin.of(stored)
        if (known := topics.get(origin.topic)) is not None and str(known.id) == origin.topic_id:
            return [*places, Place(known, origin.partition, name, origin.offset, origin.unique)]
        return places + [Place(topic, number, name) for topic in topics.values() for number in range(topic.partitions)]

    async def _unfinished(self, place: Place) -> FoundJob | None:
        """It looks among the delayed jobs first: from there, a job moves to the log."""
        topic, number, id, offset, _ = place
        if offset < 0 and (batch := await self._engine.delayed.waiting_batch(place)):
            _, time_ms, key, value, headers = next(iter_records(batch))
            headers = [*(each for each in headers if each[0] != ID), (ID, id.encode())]
            return FoundJob(topic, ConsumerRecord(topic.name, number, -1, time_ms, key, value, headers), batch=batch)
        found, offset = await self._engine.delayed.find(place, self._queue)
        job = await self._read(topic, number, offset) if found == "unfinished" else None
        return job if job is not None and id in ("", id_of(job.record)) else None

    async def _read(self, topic: Topic, number: int, offset: int) -> FoundJob | None:
        """The job at an offset. None if there is none."""
        [result] = await self._engine.log.read([read := Read(topic, number, offset, 1)], max_bytes=1)
        if isinstance(result, KafkaError) and result.code is ErrorCode.OFFSET_OUT_OF_RANGE:
            return None
        batches = raised(result).batches[:1]
        if batches and self._results is not self._engine.results:  # a request of a client can have many such calls
            try:
                read_payload(batches[0].batch, read_header(batches[0].batch), CLIENT_BYTES_MAX)
            except KafkaError:
                return None  # the mark in its result stops the job when it begins
        for _, jobs in jobs_in(self._engine, read, batches):
            for record in raised(jobs):
                if record.offset == offset:
                    return FoundJob(topic, record, raised(result).leader_epoch)
        return None

    async def _change(self, action: Literal["cancel", "run"], job: FoundJob) -> Outcome:
        share = self._engine.shares.of(job.topic, job.record.partition, self._queue)
        return await repeated(partial(share.change, action, job.record.offset, job.leader_epoch), self._timeout_s)


def best_of(outcomes: Collection[Outcome]) -> Changed:
    """What a change of some jobs has done."""
    return "done" if "done" in outcomes else "running" if "running" in outcomes else "unknown"


def with_time(batch: bytes, time_ms: int) -> bytes:
    """The same batch with another time."""
    return build_batch([record._replace(timestamp=time_ms) for record in iter_records(batch)])
