"""Sends the jobs of schedules.

Schedules are in Redis, in partition 0 of the queue's topic. Each process with a worker knows the next time, and tries
to send the job then. Redis lets one of them do it. If no worker runs at some of the times, the next one that starts
sends one job for all of them.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any

from redbroker.base.background import run_until_first_ends
from redbroker.base.backoff import Backoff
from redbroker.base.errors import KafkaError
from redbroker.base.progress import NO_RESPONSE, DueStep
from redbroker.features.jobs.storage.store import SENT_MAX

if TYPE_CHECKING:
    from redbroker.client.clock import Clock
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.jobs.storage.store import QueueStore


log = logging.getLogger(__name__)

RETRY_S = 1.0
DUE_AGAIN_DELAY_MS = 1_000
"""The delay before the next call if a schedule is due again at once."""


class Scheduler:
    """Sends the scheduled jobs of one topic. `find_topic` returns None until the worker has joined."""

    def __init__(self, store: QueueStore, clock: Clock, find_topic: Callable[[], Topic | None]) -> None:
        self._store = store
        self._clock = clock
        self._find_topic = find_topic
        self._topic_changed = asyncio.Event()
        self._due_topic: Topic | None = None  # set from the beginning of a look at its schedules until one succeeds
        self._call_count = 0  # of those that have succeeded
        self._last_error: KafkaError | None = None

    def list_due_steps(self) -> list[DueStep]:
        """Return the step `send` while the schedules have to be looked up, or their jobs to be sent."""
        if self._due_topic is None:
            return []
        reason = f"scheduled jobs cannot be looked up or sent: {self._last_error or NO_RESPONSE}"
        return [DueStep("send", f"{self._due_topic.name}:0", self._call_count, reason)]

    def notify_topic_changed(self) -> None:
        """Wake `run`, so that it looks up the topic again: it may be another one now."""
        self._topic_changed.set()

    async def run(self) -> None:
        """Send the jobs of schedules whenever they are due, until cancelled. After a KafkaError, try again."""
        try:
            await self._send_whenever_due()
        finally:
            self._due_topic = None  # the queue may drain for a long time

    async def _send_whenever_due(self) -> None:
        backoff = Backoff(RETRY_S)
        while True:
            self._topic_changed.clear()
            topic = self._find_topic()
            self._due_topic = topic
            if topic is None:
                await self._topic_changed.wait()
                continue
            wait_for_change = self._store.watch_schedules(topic)
            try:
                wait_ms = await self._send_due(topic)
            except KafkaError as error:
                if self._last_error is None:
                    log.debug("%s: looking for scheduled jobs failed, and is repeated: %s", topic.name, error)
                self._last_error = error
                await backoff.sleep()
                continue
            self._due_topic = None
            self._last_error = None
            waits: list[Coroutine[Any, Any, Any]] = [self._topic_changed.wait(), wait_for_change()]
            if wait_ms is not None:
                waits.append(self._clock.sleep_until(self._clock.now_ms() + wait_ms))
            await run_until_first_ends(*waits)

    async def _send_due(self, topic: Topic) -> int | None:
        """Send the jobs of due schedules. Return the milliseconds until the next is due, or None without schedules.

        The store sends only some of the due schedules per request, so this repeats it. If only schedules that were just
        sent are due again, this returns `DUE_AGAIN_DELAY_MS` instead. That prevents a busy loop if another version, or
        a changed clock, has stored a next time that is in the past.
        """
        sent_names = list[str]()
        while True:
            due_names, wait_ms = await self._store.send_due(topic, sent_names)
            self._call_count += 1
            if not due_names:
                return wait_ms
            if set(due_names) <= set(sent_names):
                return DUE_AGAIN_DELAY_MS
            sent_names = [*due_names, *sent_names][:SENT_MAX]
