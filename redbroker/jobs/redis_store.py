"""The `QueueStore` of an app that uses Redis directly. Workers run the calls of other apps with it, too."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING

from redbroker.base.earlier_names import logger_name
from redbroker.base.errors import raised
from redbroker.engine.log.log import Read, values
from redbroker.engine.shares.delayed import Place, Schedule, new_id
from redbroker.engine.shares.reader import ShareReader, ShareRules
from redbroker.engine.shares.results import second_id
from redbroker.engine.shares.shares import EXHAUSTED, REJECTED, Acknowledgement, AcquiredRange, ShareLimits
from redbroker.jobs.batches import BYTES_MAX, HEADERS_MAX
from redbroker.jobs.changes import STORE_S, QueueChanges, with_time
from redbroker.jobs.origin import Origin, no_result
from redbroker.jobs.records import function_of, level_names, wants_result
from redbroker.jobs.repeated import repeated
from redbroker.jobs.timetable import next_ms, times_of
from redbroker.wire.record_set import count_headers
from redbroker.wire.records import HEADER_BYTES, iter_records, read_header

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.shares.activity import Part
    from redbroker.engine.shares.results import Results, StoredJob
    from redbroker.jobs.store import Ending, OnDead, Wait
    from redbroker.machines.share_group import ShareHeartbeat

log = logging.getLogger(logger_name("redbroker.app.jobs.scheduler"))

SCHEDULES_S = 60.0
"""How often schedules are read without a notification, because pub/sub may lose messages."""
UNUSABLE_MS = 600_000
"""After this time, a schedule that this version cannot read is due again."""


class RedisStore:
    """`timeout_s` and `results`: see `QueueChanges`."""

    is_plain = False

    def __init__(self, engine: Engine, queue: str, timeout_s: float = STORE_S, results: Results | None = None) -> None:
        self._engine = engine
        self._queue = queue
        self._timeout_s = timeout_s
        self._delayed = engine.delayed
        self._results = results or engine.results
        self._changes = QueueChanges(engine, queue, timeout_s, results)

    async def create(self, priorities: bool) -> None:
        await self._engine.share_offsets.create(self._queue, level_names(self._queue) if priorities else [self._queue])

    async def configs(self) -> Mapping[str, str]:
        return self._engine.topics.configs.of_group(self._queue)

    async def configure(self, configs: Mapping[str, str]) -> None:
        await self._engine.topics.configs.change_group(self._queue, configs)

    # --- senders -------------------------------------------------------------------------------------------------

    async def add(
        self, topic: Topic, number: int, id: str, data: bytes, due_ms: int, delay_ms: int, unique: str, findable: bool
    ) -> str:
        store = partial(
            self._delayed.add,
            topic,
            number,
            self._queue,
            data,
            due_ms,
            delay_ms=delay_ms,
            id=id,
            unique=unique,
            findable=findable,
        )
        stored = await store()
        if (other := await self._state(id, stored)) and other.has_ended and self._changes.is_own(other):
            if other.cancel:  # the process that cancels it needs its text to find it
                await self.cancel(topic, number, stored, -1, unique, Origin.of(other).keep_ms)
            other = await self._state(id, stored := await store(ended=stored))
        return stored if self._changes.is_own(other) else second_id(stored, self._queue)

    async def _state(self, id: str, stored: str) -> StoredJob | None:
        """The state of the job that has a unique text, unless that is the new job."""
        return None if stored == id else await self._results.read(stored, brief=True)

    async def register(
        self,
        topic: Topic | None,
        number: int,
        id: str,
        offset: int,
        unique: str,
        *,
        function: str,
        keep_ms: int,
        due_ms: int,
        delay_ms: int,
        durable: bool,
        data: bytes = b"",
    ) -> None:
        origin = Origin(function, keep_ms, due_ms, call=data.decode(errors="replace"))
        origin = origin if topic is None else origin.at(Place(topic, number, id, offset, unique))
        await self._results.register(id, self._queue, origin.pack(), delay_ms, topic=origin.topic if durable else "")

    async def read(self, id: str) -> StoredJob | None:
        return await self._results.read(id)

    async def wait(self, id: str, timeout_s: float, instead: Callable[[], Awaitable[bytes | None]]) -> bytes | None:
        return await self._results.wait(id, timeout_s, instead)

    async def find(self, topic: Topic, number: int, id: str, offset: int, unique: str, *, is_known: bool) -> str:
        place = Place(topic, number, id, offset, unique)
        found, offset = await self._delayed.find(place, self._queue)
        if found not in ("waiting", "unfinished"):
            return found
        return "" if is_known or await self._stores_result(place, offset) else "unwanted"

    async def _stores_result(self, place: Place, offset: int) -> bool:
        """Whether the worker will store a result. Jobs with a unique text have a batch of their own."""
        if offset < 0:
            batch = await self._delayed.waiting_batch(place)
        else:
            result = raised(*await self._engine.log.read([Read(place.topic, place.number, offset, 1)], max_bytes=1))
            batch = result.batches[0].batch if result.batches else None
        if batch is None or (header := read_header(batch)).count > 1 or header.codec:
            return True  # it has just ended or moved, or is no such job
        return count_headers(batch[HEADER_BYTES:]) > HEADERS_MAX or any(map(wants_result, iter_records(batch)))

    async def cancel(self, topic: Topic | None, number: int, id: str, offset: int, unique: str, keep_ms: int) -> bool:
        place = None if topic is None else Place(topic, number, id, offset, unique)
        return await self._changes.cancel_by_id(id, keep_ms, place)

    async def cancel_unique(self, topic: Topic, unique: str) -> bool:
        return await self._changes.cancel_unique(unique, [topic])

    # --- schedules -----------------------------------------------------------------------------------------------

    async def schedule(self, topic: Topic, name: str, text: str, data: bytes) -> bool:
        """If the earlier one has the same times, its next one remains.

        But if that is later than two times from now, it was stored while the clock of Redis was wrong.
        """
        delayed = self._delayed
        others = [each for each in self._changes.topics if each.name != topic.name]
        seen = await delayed.find_schedule(topic, name)
        due_ms = next_ms(*times_of(text), await delayed.now_ms(topic))
        before = [seen, *[await delayed.find_schedule(each, name) for each in others]]
        if same := [each.next_ms for each in before if each is not None and each.text == text]:
            due_ms = min(max(same), next_ms(*times_of(text), due_ms))
        return await delayed.schedule(topic, name, Schedule(text, due_ms, data), seen) and not any(
            [await repeated(partial(delayed.unschedule, each, name, id=new_id()), self._timeout_s) for each in others]
        )

    async def scheduled(self, topic: Topic) -> dict[str, str]:
        found = dict[str, str]()
        for name, schedule in (await self._delayed.next_schedules(topic)).items():
            found[name] = ""
            await asyncio.sleep(0)
            with contextlib.suppress(ValueError):
                if len(schedule.batch) <= BYTES_MAX:
                    found[name] = function_of(next(iter_records(schedule.batch)).value)
        return found

    async def send_due(self, topic: Topic, sent: list[str]) -> tuple[list[str], int | None]:
        now_ms, wait_ms, due = await self._delayed.due_schedules(topic)
        if not due.keys() <= set(sent):
            for each in await values(self._send(topic, name, schedule, now_ms) for name, schedule in due.items()):
                raised(each)
        return list(due), wait_ms

    async def _send(self, topic: Topic, name: str, schedule: Schedule, now_ms: int) -> None:
        """Send the job of a schedule, unless another process does."""
        try:
            due_ms = next_ms(*times_of(schedule.text), now_ms)
        except ValueError as error:  # stored by another version
            log.error("%s: the schedule %r cannot be used: %s", topic.name, name, error)
            await self._delayed.schedule(topic, name, schedule._replace(next_ms=now_ms + UNUSABLE_MS), schedule)
        else:
            await self._delayed.fire(topic, name, schedule, due_ms, with_time(schedule.batch, schedule.next_ms))

    def watch_schedules(self, topic: Topic) -> Wait:
        return partial(self._delayed.wait_for_schedules, topic, self._delayed.schedules_version(topic), SCHEDULES_S)

    # --- members -------------------------------------------------------------------------------------------------

    async def heartbeat(self, heartbeat: ShareHeartbeat) -> tuple[int, list[str], Wait]:
        groups = self._engine.groups
        version = self._engine.groups.version(self._queue)
        response = await groups.share_heartbeat(self._queue, heartbeat)
        interval_s = groups.settings_of(self._queue).group_share_heartbeat_interval_ms / 1000
        wait = partial(groups.wait_for_change, self._queue, version, interval_s)
        return response.member_epoch, [topic_id for topic_id, _ in response.assigned or ()], wait

    def reader(
        self, member: str, rules: Callable[[], ShareRules], on_dead: OnDead, now_s: Callable[[], float]
    ) -> ShareReader:
        engine = self._engine
        return ShareReader(engine.shares, engine.log, self._queue, member, rules, on_dead, keep=True, now_s=now_s)

    async def begin_unique(self, topic: Topic, number: int, offset: int, id: str, unique: str) -> bool:
        return await self._delayed.begin(topic.name, number, offset, id, unique)

    async def begin(self, id: str, attempt: int, lock_ms: int, keep_ms: int) -> bool:
        error = no_result(id, self._queue, "cancelled")
        return await self._results.begin(id, self._queue, attempt, lock_ms=lock_ms, keep_ms=keep_ms, if_cancelled=error)

    async def note(
        self, id: str, lock_ms: int = -1, delay_ms: int = 0, error: str | None = None, data: bytes = b""
    ) -> bool:
        fields = ({"progress": data} if data else {}) | ({} if error is None else {"error": error.encode()})
        return await self._results.note(id, self._queue, lock_ms=lock_ms, delay_ms=delay_ms, **fields)

    async def wait_for_cancel(self, id: str) -> None:
        await self._results.wait_for_cancel(id, self._queue)

    async def end(self, id: str, level: str, keep_ms: int, data: bytes) -> None:
        value = data or no_result(id, self._queue, "cancelled")
        await self._results.store(id, value, keep_ms, cancelled=not data, topic=level, queue=self._queue)

    async def acknowledge(
        self, topic: Topic, number: int, member: str, limits: tuple[int, int], endings: Sequence[Ending]
    ) -> list[int]:
        share = self._engine.shares.of(topic, number, self._queue)
        ends = [*map(Acknowledgement._make, endings)]
        # No attempt is the last one here: members store dead letters themselves, with their own permissions.
        return await share.acknowledge(member, ShareLimits(limits[0], 2**31, limits[1], dead_letters=True), ends)

    async def copied(self, topic: Topic, number: int, first: int, last: int, exhausted: bool) -> None:
        dead = AcquiredRange(first, last, 0, False, EXHAUSTED if exhausted else REJECTED)
        await self._engine.shares.of(topic, number, self._queue).copied([dead])

    async def report(self, part: Part, texts: dict[str, bytes]) -> None:
        await self._engine.activity.store(self._queue, part, texts)

    async def delete_finished(self, topic: Topic, number: int, keep_ms: int, now_ms: int) -> None:
        await self._engine.janitor.finished_jobs.delete(topic, number, self._queue, keep_ms, now_ms)
