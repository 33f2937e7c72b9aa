"""The handle of a job set, for async and for synchronous code."""

import contextlib
import inspect
from collections.abc import AsyncIterator, Coroutine, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from redbroker.app.sending.handler_call import runs_if_dropped, runs_in_app_loop
from redbroker.features.jobs.app.job_results import JobError
from redbroker.features.jobs.app.result_waits import report_poll
from redbroker.features.jobs.app.sent_job import REQUEST_TIMEOUT_S, BlockingSentJob, SentJob
from redbroker.features.jobs.app.sets.additions import Additions, MemberAdditions
from redbroker.features.jobs.app.sets.new_jobs import SetFunction
from redbroker.features.jobs.app.sets.set_store import SetGoneError, SetStore
from redbroker.features.jobs.app.sets.status import JobSetMember, JobSetStatus, describe_member, describe_set
from redbroker.features.jobs.rules.set_ids import FINAL, SetId, read_set_header
from redbroker.features.jobs.storage.store import JOBS_PER_CALL_MAX

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender
    from redbroker.client.types import ConsumerRecord

__all__ = ["BlockingJobSet", "JobSet"]

CLOSED = (
    "This job set is closed, so only its members can add jobs, with `job.set.add(…)`. Fix: add the job within the block"
    " of `open_set`, or open another set."
)
ADDS_IN_TRANSACTION = (
    "A job with inbox= cannot add a member to its set, because the member would start before the commit, and also after"
    " a rollback. Fix: add members in a function without inbox=, and give the option to those members."
)


class JobSet:
    """A set of jobs, its members. When all of them have ended, the set sends its final job, exactly once.

    `open_set` of the final function creates a set. Its members and its final job find it in `job.set`, and any process
    with `app.job_set(id)`.

    id       the id of the set. It cannot be guessed, and can stand in a URL
    is_new   False if `open_set` has found the set of an earlier attempt, or a running one with the same `unique` key.
             Then `add` stores nothing in that block

    A set is kept for the `keep` of its final job's queue after that job has ended. If it has failed, the set stays
    for 30 days, and after that while the queue has open dead letters.
    """

    def __init__(self, sender: Sender, id: str, additions: Additions | None = None, *, is_new: bool = True) -> None:
        self.id = id
        self.is_new = is_new
        self._sender = sender
        self._calls = sender.calls
        self._additions = additions
        self._member_queues = set[str]()  # a job that waits for the final job also waits for these

    @inspect.markcoroutinefunction
    def add[**P](self, function: SetFunction[P], /, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, str]:
        """Add a job that calls a job function with these arguments, and return the id of the job.

            await pages.add(read_page, 7, page=1)
            await pages.add(read_page.options(expires="10m"), 7, page=2)

        The function can belong to any queue of the app. In the block of `open_set`, the job waits for the end of the
        block, and has no status before that. A job that a member adds can start at once. If that member is retried,
        and adds the same calls again, each is stored only once.

        Raises TypeError if the arguments do not fit, ValueError for the options `unique` and `every`, and RuntimeError
        if the set is closed or the caller has `inbox=`. Raises KafkaError if this job, or one that was added before it,
        cannot be stored.
        """
        job_id, due_additions = self._append(function, args, kwargs)
        return self._finish_add(job_id, due_additions)

    async def status(self) -> JobSetStatus | None:
        """Return the progress of the set, or None if there is no such set (any more).

        Raises KafkaError if Redis is unreachable for 5 s.
        """
        return await self._calls.run_async(self._load_status)

    async def members(self) -> AsyncIterator[JobSetMember]:
        """Yield each member with its outcome and result, in the order in which they were added.

            texts = [member.result async for member in job.set.members()]

        They are loaded in chunks. Raises `JobError` if there is no such set (any more), and KafkaError if Redis is
        unreachable.
        """
        count = 0
        while members := await self._calls.run_async(partial(self._load_members, count)):
            count += len(members)
            for member in members:
                yield member

    @runs_if_dropped
    async def cancel(self) -> bool:
        """Cancel all unfinished members. Return False if there is no such set, or if its members have all ended.

        No further member starts, and running ones are stopped as by `SentJob.cancel`. The final job is still sent, and
        finds `is_cancelled` in the status. Raises KafkaError if Redis is unreachable for 5 s.
        """
        return await self._calls.run_async(self._cancel)

    @property
    def final(self) -> SentJob[Any]:
        """The final job, which is `waiting` from the end of the block of `open_set`: `await pages.final.result()`."""
        set_id = SetId.parse(self.id)
        final = SentJob[Any]("" if set_id is None else set_id.id, self._sender)
        final._member_queues = tuple(sorted(self._member_queues))
        return final

    @property
    def blocking(self) -> BlockingJobSet:
        """This set with synchronous methods, for synchronous functions: `job.set.blocking.members()`."""
        return BlockingJobSet(self)

    def __repr__(self) -> str:
        return f"JobSet(id={self.id!r})"

    # --- inside --------------------------------------------------------------------------------------------------

    def _append(
        self, function: SetFunction[...], args: tuple[Any, ...], kwargs: Mapping[str, Any]
    ) -> tuple[str, Additions | None]:
        """Check and note a job. Return its id, and the additions if the caller must store them now.

        This happens in the call of `add`, so that a forgotten `await` loses no job.
        """
        set_id = SetId.parse(self.id)
        additions = self._additions
        if set_id is None or additions is None:
            raise RuntimeError(CLOSED)
        if self._sender.outbox_sends is not None:
            raise RuntimeError(ADDS_IN_TRANSACTION)
        if not hasattr(function, "_build_set_job"):
            raise TypeError("`add` takes a job function, and then its arguments. Fix: as in `add(read_page, 7)`.")
        job = function._build_set_job(args, kwargs)
        if job.sender is not self._sender:
            raise ValueError("The function belongs to another app than the job set. Fix: declare both in one app.")
        if job.options.unique:
            raise ValueError("A member of a job set cannot have unique=. Fix: remove it: a retry adds no member twice.")
        self._member_queues.add(job.queue.name)
        token = additions.append(job)
        return set_id.compute_job_id(token), additions if additions.must_store else None

    @runs_in_app_loop
    async def _finish_add(self, job_id: str, due_additions: Additions | None) -> str:
        """Store the additions, if there are any, and return `job_id`."""
        if due_additions is not None:
            await due_additions.store(await self._open_store())
        return job_id

    async def _open_store(self, timeout_s: float | None = None) -> SetStore:
        """Return the store of this set. Raises SetGoneError if the id, which may come from a URL, has another form."""
        set_id = SetId.parse(self.id)
        if set_id is None:
            raise SetGoneError(self.id)
        await self._sender.wait_for_start(timeout_s)
        return SetStore(self._sender, set_id, timeout_s)

    async def _load_status(self) -> JobSetStatus | None:
        with contextlib.suppress(SetGoneError):
            store = await self._open_store(REQUEST_TIMEOUT_S)
            if stored := await store.run(store.calls.read_set):
                if stored.unfinished:
                    report_poll(store.set_id.queue, stored.id)
                return describe_set(store.set_id, stored)
        return None

    async def _load_members(self, after: int) -> list[JobSetMember]:
        """Return the next chunk of members after so many. Raises JobError if the set is gone."""
        with contextlib.suppress(SetGoneError):
            store = await self._open_store()
            members = await store.run(store.calls.read_members, "all", after, JOBS_PER_CALL_MAX)
            if members or await store.run(store.calls.read_set) is not None:
                return [describe_member(self._sender, store.set_id, member) for member in members]
        raise JobError("There is no job set with this id: it was never closed, it has expired, or Redis has lost it.")

    async def _cancel(self) -> bool:
        with contextlib.suppress(SetGoneError):
            store = await self._open_store(REQUEST_TIMEOUT_S)
            return await store.run(store.calls.cancel_set)
        return False


class BlockingJobSet:
    """A job set with synchronous methods. `with function.open_set(…)` and `JobSet.blocking` return it."""

    def __init__(self, job_set: JobSet) -> None:
        self._set = job_set
        self._calls = job_set._calls

    @property
    def id(self) -> str:
        """The id of the set, for `app.job_set(id)`."""
        return self._set.id

    @property
    def is_new(self) -> bool:
        """False if `open_set` has found the set of an earlier attempt, or a running one with the same `unique` key."""
        return self._set.is_new

    @property
    def final(self) -> BlockingSentJob[Any]:
        """The final job, for its status and result."""
        return self._set.final.blocking

    def add[**P](self, function: SetFunction[P], /, *args: P.args, **kwargs: P.kwargs) -> str:
        """Add a job that calls a job function with these arguments, and return its id. See `JobSet.add`."""
        job_id, due_additions = self._set._append(function, args, kwargs)
        if due_additions is not None:
            self._calls.run(partial(self._set._finish_add, job_id, due_additions))
        return job_id

    def status(self) -> JobSetStatus | None:
        """Return the progress of the set, or None if there is no such set (any more)."""
        return self._calls.run(self._set.status, only_reads=True)

    def members(self) -> Iterator[JobSetMember]:
        """Yield each member with its outcome and result, in the order in which they were added."""
        count = 0
        while members := self._calls.run(partial(self._set._load_members, count), only_reads=True):
            count += len(members)
            yield from members

    def cancel(self) -> bool:
        """Cancel all unfinished members, and return whether there were any. The final job is still sent."""
        return self._calls.run(self._set.cancel)

    def __repr__(self) -> str:
        return repr(self._set)


def find_set_of_job(sender: Sender, record: ConsumerRecord) -> JobSet | None:
    """Return a new handle for the set whose member or final job is in `record`, or None if the job has no set."""
    membership = read_set_header(record)
    if membership is None:
        return None
    set_id, token = membership
    additions = None if token == FINAL else MemberAdditions(token)
    return JobSet(sender, str(set_id), additions)
