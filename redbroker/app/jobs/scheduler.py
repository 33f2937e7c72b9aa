"""Sends the jobs of schedules.

Schedules are in Redis, in partition 0 of the queue's topic. Each process with a worker knows the next time, and tries
to send the job then. Redis lets one of them do it. If no worker runs at some of the times, the next one that starts
sends one job for all of them.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any

from redbroker.base.background import first_of
from redbroker.base.earlier_names import logger_name
from redbroker.base.errors import KafkaError
from redbroker.engine.log.log import values
from redbroker.jobs.changes import with_time
from redbroker.jobs.timetable import next_ms, times_of

if TYPE_CHECKING:
    from redbroker.client.clock import Clock
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.shares.delayed import Delayed, Schedule


log = logging.getLogger(logger_name(__name__))

CHECK_S = 60.0
"""How often schedules are read without an announcement, because pub/sub may lose messages."""
RETRY_S = 1.0
PAUSE_MS = 1_000
"""Pause if a schedule is due again at once."""
UNUSABLE_MS = 600_000
"""After this time, a schedule that this version cannot read is due again."""


class Scheduler:
    """Sends the scheduled jobs of one topic. `topic` returns None until the worker has joined."""

    def __init__(self, delayed: Delayed, clock: Clock, topic: Callable[[], Topic | None]) -> None:
        self._delayed, self._clock, self._topic = delayed, clock, topic
        self._changed = asyncio.Event()

    def repartitioned(self) -> None:
        """The topic may be another one now."""
        self._changed.set()

    async def run(self) -> None:
        """Run until cancelled."""
        failed = False
        while True:
            self._changed.clear()
            topic = self._topic()
            if topic is None:
                await self._changed.wait()
                continue
            version = self._delayed.schedules_version(topic)
            try:
                wait_ms = await self._send_due(topic)
            except KafkaError as error:
                if not failed:
                    log.info("%s: looking for scheduled jobs failed, and is repeated: %s", topic.name, error)
                failed = True
                await asyncio.sleep(RETRY_S)
                continue
            failed = False
            waits: list[Coroutine[Any, Any, Any]] = [
                self._changed.wait(),
                self._delayed.wait_for_schedules(topic, version, CHECK_S),
            ]
            if wait_ms is not None:
                waits.append(self._clock.sleep_until(self._clock.now_ms() + wait_ms))
            await first_of(*waits)

    async def _send_due(self, topic: Topic) -> int | None:
        """Send the jobs that are due. Returns the time until the next one is, or None if there is no schedule.

        One call sends at most one job of a schedule. So there is always a pause before the next one, also if another
        version or a clock that was changed has stored a time that has passed.
        """
        sent = set[str]()
        while True:
            now_ms, wait_ms, due = await self._delayed.due_schedules(topic)
            if not due:
                return wait_ms
            if due.keys() <= sent:
                return PAUSE_MS
            sent |= due.keys()
            for result in await values(self._send(topic, name, schedule, now_ms) for name, schedule in due.items()):
                if isinstance(result, KafkaError):
                    raise result

    async def _send(self, topic: Topic, name: str, schedule: Schedule, now_ms: int) -> None:
        """Send the job of a schedule, unless another process does."""
        try:
            due_ms = next_ms(*times_of(schedule.text), now_ms)
        except ValueError as error:  # stored by another version
            log.error("%s: the schedule %r cannot be used: %s", topic.name, name, error)
            await self._delayed.schedule(topic, name, schedule._replace(next_ms=now_ms + UNUSABLE_MS), schedule)
        else:
            await self._delayed.fire(topic, name, schedule, due_ms, with_time(schedule.batch, schedule.next_ms))
