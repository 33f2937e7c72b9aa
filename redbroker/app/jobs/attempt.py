"""Stores what becomes of one attempt at a job with `result=`, and stops it if the job is cancelled.

begin ─► running: progress, renew ─► failed, end
              ▲── cancel, from any process
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, TypeVar

from redbroker.base.background import Tasks
from redbroker.base.errors import KafkaError
from redbroker.jobs.records import id_of, result_ms, state_id
from redbroker.jobs.repeated import repeated

if TYPE_CHECKING:
    from redbroker.app.jobs.options import QueueOptions
    from redbroker.client.types import ConsumerRecord
    from redbroker.jobs.store import QueueStore


T = TypeVar("T")
CanStop = Callable[[asyncio.Task[Any]], bool]

WATCH_S = 0.1
"""A job that runs for longer waits for its cancellation, which needs a subscription in Redis."""
PROGRESS_S = 0.1
"""Pause after progress was stored. Of the reports meanwhile, the last one is stored next."""
RETURN_S = 1.0
ERROR_CHARACTERS = 1_000


class Attempt:
    """One attempt. While Redis is unreachable, `begin`, `failed` and `end` are repeated until they are cancelled."""

    def __init__(self, store: QueueStore, queue: QueueOptions, record: ConsumerRecord) -> None:
        self._store = store
        self._queue = queue
        self._id = state_id(id_of(record))
        self._keep_ms = result_ms(record)
        self._topic = record.topic
        self._loop = asyncio.get_running_loop()
        self._tasks = Tasks()
        self._progress: bytes | None = None  # the last report; any thread sets it
        self._stored: bytes | None = None
        self._is_running = False
        self._is_storing = False
        self._is_renewing = False
        self.is_cancelled = False

    async def begin(self, attempt: int) -> bool:
        """Returns False if the job was cancelled."""
        return await repeated(lambda: self._store.begin(self._id, attempt, self._queue.lock_ms, self._keep_ms))

    async def run(self, call: Awaitable[T], attempts: set[Attempt], *, can_stop: CanStop) -> T:
        """Await the call of the function. Meanwhile, this is one of `attempts`.

        `can_stop`: if the job is cancelled, so is the current task, as soon as this returns True for it.
        """
        task = asyncio.current_task()
        timer = self._loop.call_later(WATCH_S, lambda: self._tasks.start(self._watch(task, can_stop)))
        self._is_running = True
        attempts.add(self)
        try:
            return await call
        finally:
            self._is_running = False
            attempts.discard(self)
            timer.cancel()
            self._tasks.cancel()

    async def returned(self) -> None:
        """The app stops, and leaves the job to another process. If this call fails, the state ends with the lock."""
        with contextlib.suppress(KafkaError):
            await repeated(lambda: self._store.note(self._id, lock_ms=0), RETURN_S)

    def report(self, progress: bytes) -> None:
        """Store progress soon. Any thread can call this."""
        self._progress = progress
        if not self._is_storing and self._is_running:
            self._is_storing = True
            with contextlib.suppress(RuntimeError):  # the event loop is closed
                self._loop.call_soon_threadsafe(lambda: self._is_running and self._tasks.start(self._store_progress()))

    def renew(self) -> None:
        """The lock of the job is renewed, so it still counts as running. That must not wait if a quota delays this."""
        if self._is_running and not self._is_renewing:
            self._is_renewing = True
            self._tasks.start(self._renew())

    async def _renew(self) -> None:
        with contextlib.suppress(KafkaError):
            await repeated(lambda: self._store.note(self._id, lock_ms=self._queue.lock_ms))
        self._is_renewing = False

    async def failed(self, error: str, pause_ms: int | None) -> bool:
        """The attempt has failed, and another one follows after `pause_ms`, or none. False if the job was cancelled."""
        progress = self._last_progress
        error = error[:ERROR_CHARACTERS].encode(errors="replace").decode()
        lock_ms = -1 if pause_ms is None else 0
        self._stored = self._progress
        return not await repeated(lambda: self._store.note(self._id, lock_ms, pause_ms or 0, error, progress))

    async def end(self, result: bytes | None) -> None:
        """Store the result of the job. None: it was cancelled."""
        if progress := self._last_progress:
            await repeated(lambda: self._store.note(self._id, data=progress))
        await repeated(lambda: self._store.end(self._id, self._topic, self._keep_ms, result or b""))

    @property
    def _last_progress(self) -> bytes:
        """The last report, unless that is stored."""
        return b"" if self._progress is None or self._progress is self._stored else self._progress

    async def _watch(self, task: asyncio.Task[object] | None, can_stop: CanStop) -> None:
        await self._store.wait_for_cancel(self._id)
        self.is_cancelled = True
        if task is not None:
            while not can_stop(task):  # noqa: ASYNC110
                await asyncio.sleep(WATCH_S)
            task.cancel()

    async def _store_progress(self) -> None:
        while (progress := self._progress) is not None and progress is not self._stored:
            with contextlib.suppress(KafkaError):  # it is tried again after the pause
                await self._store.note(self._id, data=progress)
                self._stored = progress
            await asyncio.sleep(PROGRESS_S)
        self._is_storing = False
        if self._progress is not None and self._progress is not self._stored:  # a thread has reported just now
            self.report(self._progress)
