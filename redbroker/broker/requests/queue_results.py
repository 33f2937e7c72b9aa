"""Gives the calls of a client the stored states and results of jobs, but only those of its own queue."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import KafkaError
from redbroker.broker.requests.queue_permissions import (
    MEMBER_PERMISSIONS,
    READER_PERMISSIONS,
    SENDER_PERMISSIONS,
    build_no_topic_error,
    may_store,
    require_queue_permissions,
)
from redbroker.engine.keys import ResultKeys
from redbroker.engine.loads import count_load
from redbroker.engine.shares.results import digest, second_id
from redbroker.jobs.changes import QueueChanges
from redbroker.jobs.origin import Origin

if TYPE_CHECKING:
    from redbroker.broker.request_context import RequestContext
    from redbroker.engine.shares.results import StoredJob

MEMORY_SHARE_MAX = 1.02
"""The scripts of states also write beyond `maxmemory`. From this share of it on, they do not run."""


class QueueResults:
    """Stands in for `Results`, and keeps the calls of a client within one queue.

    Job ids are shared by all queues. If a job of another queue has an id, this queue stores its job under a second id.
    So all calls behave as if that other job did not exist. For a `read` without a queue, an entry of the user names the
    queue that uses the second id.
    """

    def __init__(self, ctx: RequestContext, queue: str) -> None:
        self._ctx = ctx
        self._queue = queue
        self._results = ctx.engine.results

    async def read(self, job_id: str, *, brief: bool = False, queue: str = "") -> StoredJob | None:
        """Return what is stored of a job of this queue, or None. With `brief`, its value and progress are not loaded.

        The argument `queue` is ignored. If the client has named no queue, this finds the queue of the job, and raises
        KafkaError unless the client may read it.
        """
        queue = self._queue
        if not queue:
            queue = await self._find_queue(job_id)
            if not queue:
                return None
            require_queue_permissions(self._ctx, READER_PERMISSIONS, queue)
        job = await self._results.read(job_id, brief=brief, queue=queue)
        if job and job.queue == queue:
            return job
        return await self._results.read(second_id(job_id, queue), brief=brief, queue=queue)

    async def _find_queue(self, job_id: str) -> str:
        """Return the queue of the job that this user means by an id, or "" if there is none.

        That is the queue that has the id, if the client may read it or send to it. Otherwise it is the queue in which
        the user has stored a job under the second id.
        """
        queue = await self._results.find_queue(job_id)
        permissions = (*READER_PERMISSIONS, *SENDER_PERMISSIONS)
        if queue and any(self._ctx.allows(permission, queue, quiet=True) for permission in permissions):
            return queue
        return await self._results.find_queue(self._build_user_entry_id(job_id)) or ""

    def _build_user_entry_id(self, job_id: str) -> str:
        """Return the id of the entry that names the queue in which this user has a job under the second id."""
        return digest(f"user {job_id} {self._ctx.session.principal}")

    def __getattr__(self, method_name: str) -> Any:
        """Return a guarded version of a method of `Results`. All methods that are not defined here change a job."""
        return partial(self._change_job, method_name)

    async def _change_job(self, method_name: str, job_id: str, *args: Any, **fields: Any) -> Any:
        """Call a method of `Results` with the id under which this queue stores the job, unless it must be skipped.

        If Redis is full or the queue has no topic, jobs must still end, but get no new key and no progress. Then
        `register` raises KafkaError. Far above the memory limit, `cancel` raises too, and other changes are skipped.
        A skipped call returns what lets the job go on.
        """
        ctx = self._ctx
        stored_id, job = await self._find_job(job_id)
        redis_key = ResultKeys(ctx.settings.key_prefix, stored_id).result
        rejection = ctx.engine.pressure.get_rejection(redis_key)
        if job and job.value is not None and method_name in ("begin", "store", "cancel"):
            count_load(await self._results.measure_value(stored_id))  # their scripts load the value
        if not await self._has_topic():
            rejection = build_no_topic_error()

        if rejection:
            if method_name == "register":
                raise rejection
            fields.pop("progress", None)
            is_cancelled = job is not None and job.cancel
            # The mark of a cancellation has no expiry until such a call ends it, so this call always runs.
            ends_cancellation = is_cancelled and (method_name == "begin" or fields.get("cancelled"))
            if ctx.engine.pressure.get_used_share(redis_key) > MEMORY_SHARE_MAX and not ends_cancellation:
                if method_name == "cancel":
                    raise rejection
                return get_skipped_result(method_name, is_cancelled=is_cancelled)

        if job is None:
            if rejection or method_name == "cancel" or not await may_store(self._queue, ctx):
                return get_skipped_result(method_name, is_cancelled=False)
            if stored_id != job_id:
                await self._remember_queue(job_id)
        elif method_name == "register" and job.sent and not self._is_member():
            # A client that may only send can repeat the registration, but not change it.
            delay_ms = max(0, Origin.from_state(job).due_ms - job.now_ms)
            args = (self._queue, job.sent, delay_ms)

        method = getattr(self._results, method_name)
        try:
            return await method(stored_id, *args, **fields)
        except KafkaError as error:
            raise KafkaError(error.code, error.message.replace(stored_id, job_id)) from None

    async def _find_job(self, job_id: str) -> tuple[str, StoredJob | None]:
        """Return the id under which this queue stores a job, and the job without its value, or None if it is new."""
        alternative_id = second_id(job_id, self._queue)
        first_job, second_job = await asyncio.gather(
            self._results.read(job_id, brief=True, queue=self._queue),
            self._results.read(alternative_id, brief=True, queue=self._queue),
        )
        if first_job and first_job.queue != self._queue:
            return alternative_id, second_job
        if not first_job and second_job:  # the second key stays when the first one expires
            return alternative_id, second_job
        return job_id, first_job

    async def _has_topic(self) -> bool:
        """Return True if the queue has a topic: the one of its name, or one of a priority."""
        engine = self._ctx.engine
        return bool(await engine.topics.find(self._queue) or QueueChanges(engine, self._queue).topics)

    async def _remember_queue(self, job_id: str) -> None:
        """Store that this user means a job of this queue by the id, unless the user has such an entry already."""
        if await self._results.find_queue(self._build_user_entry_id(job_id)) is None:
            await self._results.note(self._build_user_entry_id(job_id), queue=self._queue)

    def _is_member(self) -> bool:
        """Return True if the client has the permissions to run the jobs of the queue."""
        return all(self._ctx.allows(permission, self._queue, quiet=True) for permission in MEMBER_PERMISSIONS)


def get_skipped_result(method_name: str, *, is_cancelled: bool) -> bool | None:
    """Return what the client gets from a method of `Results` that the worker has not called."""
    if method_name == "begin":
        return True  # the attempt may run
    if method_name == "note":
        return is_cancelled
    if method_name == "store":
        return None
    return False  # nothing was cancelled or registered
