"""Stores what becomes of one attempt at a job with `result=`, and stops it if the job is cancelled.

begin ─► running: report, start_renewal ─► store_failure, store_result
              ▲── cancel, from any process
"""

import asyncio
import contextlib
import contextvars
from collections.abc import Awaitable, Callable, Iterator
from typing import TYPE_CHECKING, Any

from redbroker.base.background import TaskSet
from redbroker.base.errors import KafkaError
from redbroker.features.jobs.rules.records import (
    build_delivery,
    read_job_id,
    read_result_keep_ms,
    to_state_id,
)
from redbroker.features.jobs.storage.repeated import call_with_retries
from redbroker.features.jobs.storage.store import KEEP_LOCK

if TYPE_CHECKING:
    from redbroker.client.types import ConsumerRecord
    from redbroker.features.jobs.app.options import QueueOptions
    from redbroker.features.jobs.rules.records import JobDelivery
    from redbroker.features.jobs.storage.store import QueueStore


CanStop = Callable[[asyncio.Task[Any]], bool]

WATCH_AFTER_S = 0.1
"""A job that runs for longer waits for its cancellation, which needs a subscription in Redis."""
PROGRESS_INTERVAL_S = 0.1
"""The delay after progress was stored. Of the reports meanwhile, the last one is stored next."""
RETURN_TIMEOUT_S = 1.0
ERROR_CHARACTERS = 1_000
NOT_RUNNING = 0
"""For `lock_ms` of `Calls.note`: the job does not count as running any more."""


class Attempt:
    """Stores the state of one attempt at a job with `result=`.

    `member` has locked the record, for the `count`th time in its group. If that lock is lost, or if the record only has
    the id of another job, nothing is stored. `is_overdue` returns whether the lock was not renewed in time.

    While Redis is unreachable, `begin`, `store_failure` and `store_result` are repeated until they are cancelled.
    """

    def __init__(
        self,
        store: QueueStore,
        queue: QueueOptions,
        record: ConsumerRecord,
        member: str,
        count: int,
        is_overdue: Callable[[], bool],
    ) -> None:
        self._store = store
        self._queue = queue
        self._state_id = to_state_id(read_job_id(record))
        self._timely_delivery = build_delivery(record, member, count)
        self._is_overdue = is_overdue
        self._keep_ms = read_result_keep_ms(record)
        self._topic = record.topic
        self._loop = asyncio.get_running_loop()
        self._tasks = TaskSet()
        self._progress: bytes | None = None  # the last report; any thread sets it
        self._stored_progress: bytes | None = None
        self._is_running = False
        self._is_storing_progress = False
        self._is_renewing = False
        self.is_cancelled = False

    async def begin(self, attempt: int) -> bool:
        """Store that the attempt with this number runs. Return False instead if the job was cancelled."""
        may_run = await call_with_retries(
            lambda: self._store.begin(self._state_id, attempt, self._queue.lock_ms, self._keep_ms, self._get_delivery())
        )
        return bool(may_run)

    async def run[T](self, call: Awaitable[T], running_attempts: RunningAttempts, *, can_stop: CanStop) -> T:
        """Await `call`, the call of the job's function, and return its result.

        While the call runs, this attempt is in `running_attempts`, so that its stored state is renewed together with
        the locks.

        If the call takes longer than `WATCH_AFTER_S`, a background task watches whether a user cancels the job. It then
        cancels the current task, as soon as `can_stop(task)` says that this would really stop the function.
        """
        task = asyncio.current_task()
        self._is_running = True
        running_attempts.add(self, lambda: self._tasks.start(self._watch_for_cancel(task, can_stop)))
        try:
            return await call
        finally:
            self._is_running = False
            running_attempts.remove(self)
            if self._tasks:
                self._tasks.cancel()

    async def store_returned(self) -> bool:
        """Store that the job does not run any more, and has lost no attempt. Return whether it was cancelled.

        A KafkaError is ignored. The job's status then remains "running" until its lock expires.
        """
        with contextlib.suppress(KafkaError):
            return await call_with_retries(lambda: self._note(lock_ms=NOT_RUNNING), RETURN_TIMEOUT_S)
        return False

    def report(self, progress: bytes) -> None:
        """Note the latest progress, which a background task stores soon. Any thread can call this."""
        self._progress = progress
        if not self._is_storing_progress and self._is_running:
            self._is_storing_progress = True
            with contextlib.suppress(RuntimeError):  # the event loop is closed
                self._loop.call_soon_threadsafe(self._start_storing_progress)

    def _start_storing_progress(self) -> None:
        """Start the task that stores progress, unless the function has ended since it reported the progress."""
        if self._is_running:
            self._tasks.start(self._store_progress())

    def start_renewal(self) -> None:
        """Start a background task that extends the job's stored status "running" by another lock duration.

        The caller renews the job's lock. It must not wait for this request, because a quota can delay it.
        """
        if self._is_running and not self._is_renewing:
            self._is_renewing = True
            self._tasks.start(self._renew())

    async def _renew(self) -> None:
        """Store that the job counts as running for another lock duration. A KafkaError is ignored."""
        with contextlib.suppress(KafkaError):
            await call_with_retries(lambda: self._note(lock_ms=self._queue.lock_ms))
        self._is_renewing = False

    async def store_failure(self, error: str, retry_delay_ms: int | None) -> bool:
        """Store the error and the last progress of this failed attempt. Return whether the job was cancelled.

        `retry_delay_ms` is the time until the next attempt, or None if this was the last one. After its last attempt,
        a job still counts as running until the caller has stored its result. It cannot be cancelled any more, and this
        raises KafkaError if its lock is lost: its dead letter is then left to the process that has the lock.
        """
        progress = self._unstored_progress
        error = error[:ERROR_CHARACTERS].encode(errors="replace").decode()  # replaces what UTF-8 cannot encode
        lock_ms = KEEP_LOCK if retry_delay_ms is None else NOT_RUNNING
        delay_ms = retry_delay_ms or 0
        self._stored_progress = self._progress
        return await call_with_retries(lambda: self._note(lock_ms, delay_ms, error, progress))

    async def store_result(self, result: bytes | None) -> None:
        """Store the last progress and the encoded result of the job. A result of None says that it was cancelled.

        Raises ResultDroppedError if a worker has not stored the result.
        """
        delivery = self._get_delivery()  # a result that was in time stays so while a failover delays the call
        if progress := self._unstored_progress:
            await call_with_retries(lambda: self._note(progress=progress))
        await call_with_retries(
            lambda: self._store.end(self._state_id, self._topic, self._keep_ms, result or b"", delivery)
        )

    async def _note(
        self, lock_ms: int = KEEP_LOCK, delay_ms: int = 0, error: str | None = None, progress: bytes = b""
    ) -> bool:
        """Update the state of the job with `Calls.note`, and return whether it should be cancelled."""
        return await self._store.note(self._state_id, lock_ms, delay_ms, error, progress, self._get_delivery())

    def _get_delivery(self) -> JobDelivery:
        """Return the delivery for a call that is sent now."""
        if self._is_overdue():
            return self._timely_delivery._replace(is_overdue=True)
        return self._timely_delivery

    @property
    def _unstored_progress(self) -> bytes:
        """The last reported progress; empty if there is none, or if it is stored already."""
        if self._progress is None or self._progress is self._stored_progress:
            return b""
        return self._progress

    async def _watch_for_cancel(self, task: asyncio.Task[object] | None, can_stop: CanStop) -> None:
        """Wait until a user cancels the job. Then set `is_cancelled`, and cancel the `task` that runs the job.

        The task is only cancelled once `can_stop(task)` is true: that would not stop a function that runs in a thread.
        """
        await self._store.wait_for_cancel(self._state_id)
        if not await call_with_retries(self._note):  # this record only has the id of the cancelled job
            return
        self.is_cancelled = True
        if task is not None:
            while not can_stop(task):  # noqa: ASYNC110
                await asyncio.sleep(WATCH_AFTER_S)
            task.cancel()

    async def _store_progress(self) -> None:
        """Store the latest progress at intervals, until there is no newer one."""
        progress = self._progress
        while progress is not None and progress is not self._stored_progress:
            with contextlib.suppress(KafkaError):  # it is tried again after the delay
                await self._note(progress=progress)
                self._stored_progress = progress
            await asyncio.sleep(PROGRESS_INTERVAL_S)
            progress = self._progress
        self._is_storing_progress = False
        # If a thread reported between the end of the loop and the line above, `report` did not start a new task.
        if self._progress is not None and self._progress is not self._stored_progress:
            self.report(self._progress)


class RunningAttempts:
    """The attempts whose function runs now. One timer finds those that have run for `WATCH_AFTER_S`.

    Most jobs end earlier, and a timer for each would take a noticeable part of their time.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._context = contextvars.copy_context()  # the timer must not pass the context of one job on to others
        self._attempts = set[Attempt]()
        self._unwatched: dict[Attempt, tuple[float, Callable[[], object]]] = {}  # the oldest first
        self._has_timer = False

    def __iter__(self) -> Iterator[Attempt]:
        return iter(self._attempts)

    def add(self, attempt: Attempt, start_watching: Callable[[], object]) -> None:
        """Add an attempt. Unless it is removed before, `start_watching` is called after `WATCH_AFTER_S`."""
        due_s = self._loop.time() + WATCH_AFTER_S
        self._attempts.add(attempt)
        self._unwatched[attempt] = due_s, start_watching
        if not self._has_timer:
            self._set_timer(due_s)

    def remove(self, attempt: Attempt) -> None:
        """Remove an attempt whose function has ended."""
        self._attempts.discard(attempt)
        self._unwatched.pop(attempt, None)

    def _set_timer(self, due_s: float) -> None:
        self._has_timer = True
        self._loop.call_at(due_s, self._watch_due_attempts, due_s, context=self._context)

    def _watch_due_attempts(self, timer_s: float) -> None:
        """Start to watch the attempts that are due, and set the timer for the next one."""
        self._has_timer = False
        now_s = max(timer_s, self._loop.time())  # a timer can run a little early
        for attempt, (due_s, start_watching) in list(self._unwatched.items()):
            if due_s > now_s:
                self._set_timer(due_s)
                return
            del self._unwatched[attempt]
            start_watching()
