"""Gives the calls of a client the stored states and results of jobs, but only those of its own queue."""

import asyncio
import contextlib
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import KafkaError
from redbroker.engine.loads import count_load
from redbroker.engine.metadata.configs import list_priority_topics
from redbroker.features.jobs.requests.permissions import (
    MEMBER_PERMISSIONS,
    READER_PERMISSIONS,
    SENDER_PERMISSIONS,
    build_no_topic_error,
    may_store,
    require_queue_permissions,
)
from redbroker.features.jobs.rules.records import digest
from redbroker.features.jobs.storage.changes import QueueChanges
from redbroker.features.jobs.storage.keys import ResultKeys
from redbroker.features.jobs.storage.origin import Origin
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.features.jobs.storage.results import NotOpenError, second_id

if TYPE_CHECKING:
    from redbroker.broker.request_context import RequestContext
    from redbroker.features.jobs.rules.records import JobDelivery
    from redbroker.features.jobs.storage.results import Description, StoredJob

DELIVERY_CHARACTERS_MAX = 64
MEMORY_SHARE_MAX = 1.02
"""The scripts of states also write beyond `maxmemory`. From this share of it on, they do not run."""


class QueueResults:
    """Wraps `Results`, the store of job states, so that a client can only reach the jobs of one queue.

    All queues share one space of job ids. If a job of another queue already uses an id, this queue stores its job under
    a "second id", which `second_id` derives from the job id and the name of the queue. So all calls behave as if the
    other job did not exist.

    A client can `read` a job without naming its queue. To find a job with a second id then, an extra entry for each
    user and job id stores the name of the queue.
    """

    def __init__(self, ctx: RequestContext, queue: str) -> None:
        self._ctx = ctx
        self._queue = queue
        self._results = ctx.engine.part(JobParts).results
        self.skip_reason: str | None = None
        """Why a change was skipped, if one was."""

    async def read(self, job_id: str, *, brief: bool = False, queue: str = "") -> StoredJob | None:
        """Return what is stored of a job of this queue, or None. With `brief`, its value and progress are not loaded.

        The argument `queue` is ignored. If the client has named no queue, this finds the queue of the job, and raises
        KafkaError unless the client may read it.

        If a job of another queue uses `job_id`, the job of this queue is stored under `second_id(job_id, queue)`.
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

        Several queues can have a job with the same id. The job that is stored under the id itself counts, if the client
        may read its queue or send to it. Otherwise, look up the queue that `_remember_queue` has stored for this user
        and id.
        """
        queue = await self._results.find_queue(job_id)
        permissions = (*READER_PERMISSIONS, *SENDER_PERMISSIONS)
        if queue and any(self._ctx.allows(permission, queue, quiet=True) for permission in permissions):
            return queue
        return await self._results.find_queue(self._build_user_entry_id(job_id)) or ""

    def _build_user_entry_id(self, job_id: str) -> str:
        """Return the id of the entry that stores which queue's job this user means by `job_id`.

        Such an entry only exists if a job of another queue already used `job_id` when the user stored its job.
        """
        return digest(f"user {job_id} {self._ctx.session.principal}")

    async def register_new(self, queue: str, descriptions: Sequence[Description], *, topic: str) -> list[Description]:
        """Register the jobs for which none of the rules of `_change_job` applies, and return the others.

        The rules apply if Redis is short of memory, if the queue has no topic, or if a job has a second id.
        """
        if self._ctx.engine.pressure.is_memory_short or not await self._has_topic():
            return list(descriptions)
        second_ids = [second_id(job_id, queue) for job_id, _, _ in descriptions]
        if await self._results.has_any_state(second_ids):
            return list(descriptions)
        return await self._results.register_new(queue, descriptions, topic=topic)

    def __getattr__(self, method_name: str) -> Any:
        """Return a function that calls the method of `Results` with this name through `_change_job`.

        Python only calls this for methods that this class does not define. All of those change a job.
        """
        return partial(self._change_job, method_name)

    async def _change_job(self, method_name: str, job_id: str, *args: Any, **fields: Any) -> Any:
        """Call a method of `Results` that changes a job, with the id under which this queue stores the job.

        If Redis is full or the queue has no topic, running jobs must still be able to end. So existing states are still
        changed, but no progress and no new state is stored, and `register` raises KafkaError. If Redis is far above its
        memory limit, `cancel` raises too, and other changes are skipped.

        A skipped call returns a value that lets the client continue with the job.
        """
        ctx = self._ctx
        if fields.get("delivery") is not None:
            check_delivery(fields["delivery"], self._queue)
        if await self._may_skip_lookup(method_name, job_id, fields.get("delivery")):
            with contextlib.suppress(NotOpenError):
                return await getattr(self._results, method_name)(job_id, *args, **fields, only_if_open=True)
        stored_id, job = await self._find_job(job_id)
        redis_key = ResultKeys(ctx.settings.key_prefix, stored_id).result
        rejection = ctx.engine.pressure.get_rejection(redis_key)  # an error if Redis is full, otherwise None
        if job and job.value is not None and method_name in ("begin", "store", "cancel"):
            # The scripts of these methods load the job's result.
            count_load(await self._results.measure_value(stored_id))
        if not await self._has_topic():
            rejection = build_no_topic_error()

        if rejection:
            if method_name == "register":
                raise rejection
            fields.pop("progress", None)
            is_cancelled = job is not None and job.cancel
            # The state of a cancelled job stays for weeks, unless `begin` or a call with `cancelled` ends the job. So
            # such a call is never skipped.
            ends_cancellation = is_cancelled and (method_name == "begin" or fields.get("cancelled"))
            if ctx.engine.pressure.get_used_share(redis_key) > MEMORY_SHARE_MAX and not ends_cancellation:
                if method_name == "cancel":
                    raise rejection
                self.skip_reason = str(rejection)
                return get_skipped_result(method_name, is_cancelled=is_cancelled)

        if job is None:  # the call would create a new state
            if rejection or method_name == "cancel" or not await may_store(self._queue, ctx):
                self.skip_reason = str(rejection or "The job has no status, and this call may not create one.")
                return get_skipped_result(method_name, is_cancelled=False)
            if stored_id != job_id:  # a job of another queue uses `job_id`
                await self._remember_queue(job_id)
        elif method_name == "register" and job.sent and not self._may_register_again(job):
            # A repeated registration must succeed, but change nothing. So it gets the stored arguments.
            delay_ms = max(0, Origin.from_state(job).due_ms - job.now_ms)
            args = (self._queue, job.sent, delay_ms)

        method = getattr(self._results, method_name)
        try:
            return await method(stored_id, *args, **fields)
        except KafkaError as error:
            # The client only knows the job by `job_id`.
            raise KafkaError(error.code, error.message.replace(stored_id, job_id)) from None

    async def _may_skip_lookup(self, method_name: str, job_id: str, delivery: JobDelivery | None) -> bool:
        """Return whether a change can first be tried without `_find_job`, which takes a round trip.

        No rule of `_change_job` applies if Redis has room, the queue has a topic, and it has a state without a result
        under `job_id`. The scripts of `begin` and `store` can check the last condition themselves.
        """
        if method_name not in ("begin", "store") or delivery is None or delivery.is_overdue:
            return False
        redis_key = ResultKeys(self._ctx.settings.key_prefix, job_id).result
        return self._ctx.engine.pressure.get_rejection(redis_key) is None and await self._has_topic()

    async def _find_job(self, job_id: str) -> tuple[str, StoredJob | None]:
        """Return the id under which this queue stores a job, and its state without the value (None if it is new).

        The id is `job_id`, unless a job of another queue uses it, or used it when this job was first stored. Then it is
        `second_id(job_id, queue)`.
        """
        alternative_id = second_id(job_id, self._queue)
        first_job, second_job = await asyncio.gather(
            self._results.read(job_id, brief=True, queue=self._queue),
            self._results.read(alternative_id, brief=True, queue=self._queue),
        )
        if first_job and first_job.queue != self._queue:
            return alternative_id, second_job
        if not first_job and second_job:  # the other queue's job has expired since
            return alternative_id, second_job
        return job_id, first_job

    async def _has_topic(self) -> bool:
        """Return True if the queue has a topic: the one of its name, or one of a priority."""
        engine = self._ctx.engine
        return bool(await engine.topics.find(self._queue) or QueueChanges(engine, self._queue).topics)

    async def _remember_queue(self, job_id: str) -> None:
        """Store that this user means the job of this queue by `job_id`, although another queue also has such a job.

        `_find_queue` needs this for a `read` that names no queue. An existing entry of the user is kept.
        """
        if await self._results.find_queue(self._build_user_entry_id(job_id)) is None:
            await self._results.note(self._build_user_entry_id(job_id), queue=self._queue)

    def _may_register_again(self, job: StoredJob) -> bool:
        """Return whether the client may replace what a sender has stored of a job.

        Only a member may, and only until the job has a position in a topic that still exists.
        """
        topic_ids = [str(topic.id) for topic in QueueChanges(self._ctx.engine, self._queue).topics]
        return self._is_member() and Origin.from_state(job).topic_id not in topic_ids

    def _is_member(self) -> bool:
        """Return True if the client has the permissions to run the jobs of the queue."""
        return all(self._ctx.allows(permission, self._queue, quiet=True) for permission in MEMBER_PERMISSIONS)


def check_delivery(delivery: JobDelivery, queue: str) -> None:
    """Raise ValueError unless a delivery is one of this queue, and its fields are small enough to be stored."""
    if delivery.topic not in list_priority_topics(queue):
        raise ValueError("The delivery is of no topic of the queue.")
    has_valid_numbers = all(0 <= number < 2**53 for number in (delivery.partition, delivery.offset, delivery.attempt))
    if not has_valid_numbers or max(len(delivery.digest), len(delivery.member)) > DELIVERY_CHARACTERS_MAX:
        raise ValueError("The delivery is invalid.")


def get_skipped_result(method_name: str, *, is_cancelled: bool) -> bool | None:
    """Return what the client gets from a method of `Results` that the worker has not called.

    `is_cancelled` says whether the stored job is marked as cancelled.
    """
    if method_name == "begin":
        return True  # the attempt may run
    if method_name == "note":
        return is_cancelled  # `note` returns whether the job should stop
    if method_name == "store":
        return None
    return False  # nothing was cancelled or registered
