"""Stores the jobs that are sent in one iteration of the event loop with one call, and repeats it after errors.

The jobs share the cost of the call, of its time limit and of its retries. None waits for later ones. While jobs are
sent one at a time, each sender makes its own call, which saves the task of a batch.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Hashable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from redbroker.base.background import TaskSet
from redbroker.base.errors import KafkaError
from redbroker.features.jobs.storage.repeated import call_with_retries
from redbroker.features.jobs.storage.store import JOBS_PER_CALL_MAX

BATCH_BYTES_MAX = 128 << 10
"""A larger job has a batch of its own."""


class TimeLimits(NamedTuple):
    """For how long a call is repeated: see `call_with_retries`."""

    timeout_s: float
    refusal_limit_s: float

    def repeat[R](self, call: Callable[[], Awaitable[R]]) -> Awaitable[R]:
        return call_with_retries(call, self.timeout_s, refusal_limit_s=self.refusal_limit_s)


@dataclass(slots=True)
class Batch[J, R]:
    """Jobs in the order of their sends, each with the future that its sender awaits."""

    sends: list[tuple[J, asyncio.Future[R]]] = field(default_factory=list)
    nbytes: int = 0


class SendBatches[J, R]:
    """Collects jobs of the type J into batches, and gives each sender its result R.

    store_jobs           stores some jobs, and returns a result for each. It must be idempotent
    get_timeout_s        returns for how long the current sender's call is repeated after retriable errors
    get_refusal_limit_s  returns for how long it is repeated if Redis refuses each attempt
    """

    def __init__(
        self,
        store_jobs: Callable[[list[J]], Awaitable[Sequence[R]]],
        get_timeout_s: Callable[[], float],
        get_refusal_limit_s: Callable[[], float] = lambda: math.inf,
    ) -> None:
        self._store_jobs = store_jobs
        self._get_timeout_s = get_timeout_s
        self._get_refusal_limit_s = get_refusal_limit_s
        self._open_batches: dict[Hashable, Batch[J, R]] = {}
        self._tasks = TaskSet()
        self._batch_count = 0
        self._is_quiet = False  # whether the last job was sent alone, and no sender is making its own call

    def send(self, destination: Hashable, job: J, nbytes: int) -> Awaitable[R]:
        """Store a job, perhaps with others for this destination. Await this at once, for its result or its error."""
        return self._send_alone(job) if self._is_quiet else self.submit(destination, job, nbytes)

    async def _send_alone(self, job: J) -> R:
        """Store a job in the task of its sender. Those that are sent meanwhile go into batches."""
        self._is_quiet = False
        batch_count = self._batch_count
        [result] = await self._get_limits().repeat(partial(self._store_jobs, [job]))
        self._is_quiet = self._batch_count == batch_count
        return result

    def submit(self, destination: Hashable, job: J, nbytes: int) -> asyncio.Future[R]:
        """Add a job to a batch with others for this destination, and return the future of its result or error.

        A job whose future is cancelled is left out of all calls that have not begun.
        """
        loop = asyncio.get_running_loop()
        limits = self._get_limits()
        key = loop, destination, limits  # a fork inherits the open batches of a loop that does not run there
        batch = self._open_batches.get(key)
        if batch is None or len(batch.sends) == JOBS_PER_CALL_MAX or batch.nbytes + nbytes > BATCH_BYTES_MAX:
            batch = Batch()
            self._open_batches[key] = batch
            self._batch_count += 1
            task = self._tasks.start(self._send_batch(key, batch, limits))
            task.add_done_callback(partial(self._abandon, key, batch))
        future: asyncio.Future[R] = loop.create_future()
        batch.sends.append((job, future))
        batch.nbytes += nbytes
        return future

    async def wait_for_batches(self) -> None:
        """Wait until the batches that exist now have ended."""
        await self._tasks.wait(self._get_timeout_s())

    def _get_limits(self) -> TimeLimits:
        return TimeLimits(self._get_timeout_s(), self._get_refusal_limit_s())

    async def _send_batch(self, key: Hashable, batch: Batch[J, R], limits: TimeLimits) -> None:
        self._close(key, batch)
        await self._store_with_retries(batch.sends, limits)
        is_last_batch = len(self._tasks) == 1  # otherwise the next job could overtake one that has not begun
        self._is_quiet = is_last_batch and len(batch.sends) == 1

    def _close(self, key: Hashable, batch: Batch[J, R]) -> None:
        """Let later jobs begin another batch."""
        if self._open_batches.get(key) is batch:
            del self._open_batches[key]

    def _abandon(self, key: Hashable, batch: Batch[J, R], task: asyncio.Task[None]) -> None:
        """If the task of a batch was cancelled, perhaps before it began, cancel the sends that still wait for it."""
        if task.cancelled():
            self._close(key, batch)
            for _, future in batch.sends:
                future.cancel()

    async def _store_with_retries(self, sends: list[tuple[J, asyncio.Future[R]]], limits: TimeLimits) -> None:
        """Store jobs, and end each of their futures with a result or an error."""
        try:
            await limits.repeat(partial(self._store_once, sends, limits))
        except Exception as error:
            for _, future in sends:
                if not future.done():
                    future.set_exception(error)
                    future.exception()  # marks it as retrieved: its sender may be cancelled before it continues

    async def _store_once(self, sends: list[tuple[J, asyncio.Future[R]]], limits: TimeLimits) -> None:
        """Store the jobs whose senders still wait. If they are rejected together, store each one alone.

        So a wrong job fails only its own send.
        """
        open_sends = [(job, future) for job, future in sends if not future.done()]
        if not open_sends:
            return
        try:
            results = await self._store_jobs([job for job, _ in open_sends])
        except Exception as error:
            is_retriable = isinstance(error, KafkaError) and error.retriable
            if is_retriable or len(open_sends) == 1:
                raise
            await asyncio.gather(*(self._store_with_retries([send], limits) for send in open_sends))
            return
        for (_, future), result in zip(open_sends, results, strict=True):
            if not future.done():
                future.set_result(result)
