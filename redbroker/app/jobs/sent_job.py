"""A job that is stored: what `send` returns, and `app.job(id)` in any process.

The sender of a job with `result=` stores where it is. So another process can take it out of the delayed jobs, and can
find out that it has ended without a result.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, Literal

from typing_extensions import TypeVar

from redbroker.app.jobs.awaited_job import AwaitedJob
from redbroker.app.jobs.job_results import JobError, decode_result, has_succeeded
from redbroker.app.jobs.stores import store_of
from redbroker.base.durations import Duration, time_left_s
from redbroker.client.serializers import JSON, reason
from redbroker.engine.shares.delayed import Place
from redbroker.jobs.origin import Origin, no_result
from redbroker.jobs.records import OWN_ID
from redbroker.jobs.repeated import repeated

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender
    from redbroker.engine.shares.results import StoredJob
    from redbroker.jobs.store import QueueStore

__all__ = ["BlockingSentJob", "JobStatus", "SentJob"]

R = TypeVar("R", default=Any)
State = Literal["delayed", "waiting", "running", "retrying", "succeeded", "failed", "cancelled"]
ASK_S = 5.0
"""Time limit of `status` and `cancel` while Redis is unreachable: a web request waits."""


@dataclass(frozen=True, slots=True)
class JobStatus:
    """What has become of a job.

    state     delayed, waiting, running or retrying; at the end succeeded, failed or cancelled
    function  its name; empty in a queue with `@queue.worker`
    attempt   the last one that has begun, or 0
    progress  what this attempt has last reported, or None. Up to 64 KiB of JSON, stored up to ten times per second
    result    what the function has returned, up to 1 MiB. It has the annotated type if this process has the function
    error     why it has failed, or why its last attempt has: class and text of the exception. Do not show it in public
    """

    id: str
    queue: str
    function: str
    state: State
    attempt: int = 0
    progress: Any = None
    result: Any = None
    error: str | None = None

    @property
    def has_ended(self) -> bool:
        """Whether it has succeeded, has failed or was cancelled."""
        return self.state in ("succeeded", "failed", "cancelled")


class SentJob(Generic[R]):
    """A job that is stored. Its methods need `result=True`.

    id       the same as `Job.id` when it runs. With `result=True`, it cannot be guessed and can stand in a URL
    is_new   False if an unfinished job has the same `unique` key. Then nothing was stored, and `id` is that of this job

        sent = await sums.send([1, 2], result=True)
        total = await sent.result(timeout_s=10)

    - `status` also returns None after a job has waited for 30 days beyond its time. If it was cancelled, it never runs.
    - Results and cancellations survive a failover as jobs do. `attempt` and `progress` can then be older.
    - If its process dies, a job is `running` until its lock ends, and then `retrying`.
    - After `redbroker queue redrive`, a failed job is `waiting` again, with the same id. If the command used a Kafka
      login, the job stays `failed` until it begins.
    - While Redis is unreachable, `status` and `cancel` raise KafkaError after 5 s. So does `cancel` while a replica is
      missing. Call it again then: it may be done only in part.
    - While Redis is at `maxmemory`, a result above 4 KiB waits. If its process stops meanwhile, the job runs again.
    - A running job that is cancelled keeps its `unique` text until it has ended. A job that a share consumer of Kafka
      runs cannot be stopped.
    """

    __slots__ = ("_app", "_awaited", "_call", "_function", "_queue", "id", "is_new")

    def __init__(
        self,
        id: str,
        app: Sender | None = None,
        queue: str = "",
        function: str = "",
        *,
        is_new: bool = True,
        awaited: AwaitedJob | None = None,
    ) -> None:
        self.id = id
        self.is_new = is_new
        self._call = ""
        self._app = app
        self._queue = queue
        self._function = function
        self._awaited = awaited

    async def result(self, timeout_s: Duration = 30.0) -> R:
        """What the job's function returned. Raises JobError if the job failed for the last time, or TimeoutError.

        JobError also says if no result can come any more, for example because the job was cancelled.

        The result has the type that the function returns by its annotation, if this process has the function.
        Otherwise it has the types of JSON. It is stored for an hour, unless `result=` was another duration.
        """
        app = self._running_app()
        timeout_s = time_left_s("timeout_s", timeout_s)
        if (results := app.results) is not None and self.id in results.ids:
            raise RuntimeError(
                "The job is stored when the handler has returned (exactly_once=True), so it cannot wait for the result."
                " Fix: let the worker send the result to a topic."
            )
        if not self._queue and await self.status() is None:
            raise JobError("There is no job with this id: it was sent without result=True, or its result has expired.")
        stored = await app.calls.run_async(partial(self._store.wait, self.id, timeout_s, self._instead))
        if stored is None:
            raise TimeoutError(f"Job {self.id} of queue {self._queue} has no result after {round(timeout_s, 1):g} s.")
        result: R = self._decoded(stored)
        return result

    async def status(self) -> JobStatus | None:
        """The state of the job, its progress and its result. None if there is no such job, or not any more."""
        app = self._running_app()
        return await app.calls.run_async(partial(repeated, self._status, ASK_S, "")) if self._can_exist else None

    async def cancel(self) -> bool:
        """Cancel the job. Returns False if there is no such job, or if it has succeeded or failed.

        A job that waits does not start. A running one is stopped soon, unless it is a plain function in a thread. If
        it returns before that, it has succeeded.
        """
        app = self._running_app()
        return self._can_exist and await app.calls.run_async(partial(repeated, self._cancel, ASK_S, ""))

    @property
    def blocking(self) -> BlockingSentJob[R]:
        """The job for code without async: `app.job(id).blocking.status()`."""
        return BlockingSentJob(self._running_app(), self)

    def __repr__(self) -> str:
        return f"SentJob(id={self.id!r})"

    # --- inside --------------------------------------------------------------------------------------------------

    def _running_app(self) -> Sender:
        if self._app is None:
            raise RuntimeError("The result of this job is not stored. Fix: send it with result=True.")
        return self._app

    @property
    def _store(self) -> QueueStore:
        return store_of(self._running_app(), self._queue)

    @property
    def _can_exist(self) -> bool:
        """Ids come from URLs, so each other text is no reason to ask Redis."""
        return OWN_ID.fullmatch(self.id) is not None

    async def _read(self) -> tuple[StoredJob, Origin, Place | None] | None:
        """What is stored of the job, and where it is, if that is known and its topic exists."""
        engine = self._running_app().engine
        if (job := await self._store.read(self.id)) is None:
            return None
        origin = Origin.of(job)
        self._call = origin.call
        self._queue = self._queue or job.queue
        self._function = self._function or origin.function
        if job.cancel and job.value is None and not job.is_running:  # its process has stopped, and no other begins it
            job = job._replace(value=no_result(self.id, self._queue, "cancelled"))
        if job.sent:
            self._awaited = None  # after a redrive, it has another place
        if not origin.topic or (job.value is not None and not job.cancel):  # `_cancel` may have to be finished
            return job, origin, None
        topic = engine.topics.get(origin.topic)
        if topic is None or str(topic.id) != origin.topic_id:
            await engine.topics.reload()
            topic = engine.topics.get(origin.topic)
        if topic is None or str(topic.id) != origin.topic_id:
            return job._replace(value=job.value or no_result(self.id, job.queue, "lost")), origin, None
        place = Place(topic, origin.partition, self.id, origin.offset, origin.unique)
        self._awaited = AwaitedJob(self._running_app(), job.queue, place, is_new=True)
        return job, origin, place

    async def _instead(self) -> bytes | None:
        """The error to return if no result can come any more."""
        if (found := await self._read()) is not None:
            return found[0].value or await self._gone(found[0])
        return None if self._awaited is None else await self._awaited.instead()

    async def _gone(self, job: StoredJob) -> bytes | None:
        """The same for a job that was just read."""
        waits = job.value is None and not job.is_running
        return await self._awaited.instead() if waits and self._awaited is not None else None

    async def _status(self) -> JobStatus | None:
        if (found := await self._read()) is None:
            return None
        job, origin, _ = found
        if (instead := await self._gone(job)) is not None:
            job = await self._store.read(self.id) or job  # it may have ended meanwhile
            is_cancelled = job.value is None and instead == no_result(self.id, job.queue, "cancelled")
            job = job._replace(value=job.value or instead, cancel=job.cancel or is_cancelled)
        status = partial(JobStatus, self.id, self._queue, self._function, attempt=job.attempt)
        status = partial(status, progress=JSON.decode(job.progress))
        if job.value is not None:
            ended: State = "succeeded" if has_succeeded(job.value) else "cancelled" if job.cancel else "failed"
            try:
                return status(ended, result=self._decoded(job.value))
            except JobError as error:
                return status(ended, error=None if ended == "cancelled" else str(error))
        if job.is_running:
            return status("running", error=job.error)
        if job.attempt > 1 or job.error or (job.attempt and job.until != b"0"):
            return status("retrying", error=job.error)
        return status("delayed" if origin.due_ms > job.now_ms else "waiting")

    async def _cancel(self) -> bool:
        if (found := await self._read()) is None:
            return False
        job, origin, place = found
        if not job.cancel and (job.value or await self._gone(job)):
            return False
        topic, number, id, offset, unique = place or (None, 0, self.id, -1, "")
        return await store_of(self._running_app(), job.queue).cancel(topic, number, id, offset, unique, origin.keep_ms)

    def _decoded(self, stored: bytes) -> Any:
        queue = self._running_app().queues.get(self._queue)
        try:
            return decode_result(stored, Any if queue is None else queue.result_type(self._function))
        except ValueError as error:
            if self._function:  # another version of it has returned this
                raise JobError(f"The job has succeeded, but its result has another type: {reason(error)}") from None
            raise


class BlockingSentJob(Generic[R]):
    """A job that is stored, for code without async; see `SentJob`."""

    def __init__(self, app: Sender, job: SentJob[R]) -> None:
        self._app = app
        self._job = job
        self.id = job.id
        self.is_new = job.is_new

    def result(self, timeout_s: Duration = 30.0) -> R:
        """What the job's function returned, as `SentJob.result`."""
        end_s = time.monotonic() + time_left_s("timeout_s", timeout_s)
        return self._app.calls.run(lambda: self._job.result(end_s - time.monotonic()), only_reads=True)

    def status(self) -> JobStatus | None:
        """The state of the job, as `SentJob.status`."""
        return self._app.calls.run(self._job.status, only_reads=True)

    def cancel(self) -> bool:
        """Cancel the job, as `SentJob.cancel`."""
        return self._app.calls.run(self._job.cancel)

    def __repr__(self) -> str:
        return repr(self._job)
