"""Lets `app.job(id)` find a job that is still a row of the outbox.

The relay stores the state of a job in Redis before it deletes the row. So a committed job is always found by reading
Redis, then the table, and then Redis again.

A cancellation leaves the row alone, because a relay may have read it already. It marks the job in Redis, as for any
other job, and the process that gets the job does not run it.
"""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.app.calls.threads import TEST_THREAD
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.features.jobs.app.sent_job import REQUEST_TIMEOUT_S, LoadedJob, SentJob
from redbroker.features.jobs.rules.records import NO_OFFSET
from redbroker.features.jobs.storage.origin import Origin
from redbroker.features.jobs.storage.results import StoredJob
from redbroker.features.outbox.clusters import has_test_storage
from redbroker.features.outbox.connection import Rows
from redbroker.features.outbox.database import Database, Statements, describe_error
from redbroker.features.outbox.job_rows import build_origin
from redbroker.features.outbox.ownership import MOVE_FIX, load_cluster, load_owner

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender
    from redbroker.features.outbox.usage import OutboxUsage

FIND = "SELECT details, value FROM redbroker_outbox WHERE event_id = ? LIMIT 1"
FIND_S = REQUEST_TIMEOUT_S - 1
"""It is below the limit of the whole call, whose error would blame Redis."""


class UnsentJob(NamedTuple):
    """A job with `result=` that is a row of the outbox."""

    queue: str
    origin: Origin


class UnsentJobs:
    """Finds jobs in the table of an app's outbox. It connects at the first search, and searches for one at a time."""

    def __init__(self, sender: Sender, database: Database, usage: OutboxUsage) -> None:
        self._sender = sender
        self._database = database
        self._usage = usage
        self._sql: Statements | None = None
        self._searched_database = database  # a copy of it, if the searches need a pool of their own

    def get_job(self, job_id: str) -> SentJob[Any]:
        """Return the result of `app.job(id)`."""
        return OutboxJob(job_id, self._sender, self)

    def start(self) -> None:
        """Forget the connection of an earlier run of the app. After a fork, it belongs to the parent."""
        self._sql = None
        self._searched_database = self._database

    async def close(self) -> None:
        """Close the connection, if there is one."""
        if self._sql is not None:
            await self._sql.close()
        if self._searched_database is not self._database:
            await self._searched_database.drop_pooled_connections()

    async def find(self, job_id: str) -> Rows:
        """Return the committed row of a job, or no row. Raises a retriable KafkaError if the table cannot be read."""
        if self._is_under_test and not self._usage.has_added:  # the test may have no database
            return []
        async with self._reading(job_id) as sql:
            return await sql.run(FIND, job_id)

    async def check_cluster(self, job_id: str) -> None:
        """Raise KafkaError if the table belongs to another cluster, which would not learn of a cancellation here."""
        if self._is_under_test or has_test_storage(self._sender.engine.settings):  # a test sends its own rows
            return
        async with self._reading(job_id) as sql:
            owner = await load_owner(sql)
        cluster = await load_cluster(self._sender.engine)
        if owner is not None and owner.cluster.id != cluster.id:
            raise KafkaError(
                ErrorCode.INVALID_REQUEST,
                f"Job {job_id} is not cancelled: it is in the outbox of {owner.cluster}, but this process uses"
                f" {cluster}. {MOVE_FIX}",
            )

    @contextlib.asynccontextmanager
    async def _reading(self, job_id: str) -> AsyncIterator[Statements]:
        """Limit the time of the statements in the block, and convert their errors to a retriable KafkaError."""
        if self._sql is None:
            self._sql = self._create_statements()
        token = TEST_THREAD.set(None)  # the thread of a test may be the one that waits for this call
        try:
            async with asyncio.timeout(FIND_S):
                yield self._sql
        except Exception as error:
            message = f"Job {job_id} may be in the outbox, whose table cannot be read: {describe_error(error)}"
            raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, message) from error
        finally:
            TEST_THREAD.reset(token)

    def find_in_django_test(self, job_id: str) -> Rows | None:
        """Return what `find` does, but with Django's connection of this thread. Outside of such tests, return None.

        A `TestCase` never commits, so no other connection sees its rows.
        """
        if not (self._is_under_test and self._usage.has_added):
            return None
        return self._database.run_in_test_transaction(FIND, job_id)

    def _create_statements(self) -> Statements:
        """Return the object that runs the searches. In the sending thread, an async engine gets another pool."""
        if self._sender.calls.is_in_sending_thread:
            self._searched_database = self._database.copy_for_other_loop()
        return Statements(self._searched_database)

    @property
    def _is_under_test(self) -> bool:
        instance = self._sender.instance
        return instance is not None and instance.under_test


class OutboxJob(SentJob[Any]):
    """A handle for a job that is stored in Redis, or is still a row of the outbox."""

    __slots__ = ("_rows_of_test", "_unsent_jobs")

    def __init__(self, id: str, sender: Sender, unsent_jobs: UnsentJobs) -> None:
        super().__init__(id, sender)
        self._unsent_jobs = unsent_jobs
        self._rows_of_test: Rows | None = None

    def _prepare_blocking_call(self) -> None:
        if self._has_valid_id:
            self._rows_of_test = self._unsent_jobs.find_in_django_test(self.id)

    async def _load(self) -> LoadedJob | None:
        """Load the state of the job from Redis. If its sender has stored none there, derive it from its row."""
        job = await super()._load()
        if job is not None and (job.state.sent or job.first_id):
            return job
        try:
            unsent = await self._find_unsent()
        except KafkaError:
            if job is None:
                raise
            return job
        job = await super()._load()  # the relay may have sent and deleted the row meanwhile
        if unsent is None or (job is not None and job.state.sent):
            return job
        self._queue = unsent.queue
        self._function = unsent.origin.function
        self._call = unsent.origin.call
        if job is not None:  # a process has begun the job, before the relay could store its first state
            return job._replace(origin=unsent.origin)
        state = StoredJob(
            now_ms=self._get_sender().clock.now_ms(),
            value=None,
            queue=unsent.queue,
            sent=None,
            attempt=0,
            is_running=False,
            progress=None,
            error=None,
            cancel=False,
            until=b"",
        )
        return LoadedJob(state, unsent.origin, location=None)

    async def _cancel_loaded(self, job: LoadedJob) -> bool:
        """Cancel the job. If the relay has not stored its first state, store it here: it is what gets the mark."""
        if not job.state.sent and not job.state.attempt and job.state.value is None:
            await self._unsent_jobs.check_cluster(self.id)
            origin = job.origin
            await self._store.register(
                topic=None,
                number=0,
                id=self.id,
                offset=NO_OFFSET,
                unique="",
                function=origin.function,
                keep_ms=origin.keep_ms,
                due_ms=origin.due_ms,
                delay_ms=max(0, origin.due_ms - job.state.now_ms),
                durable=False,  # the cancellation waits for the replicas
                data=origin.call.encode(),
            )
        return await super()._cancel_loaded(job)

    async def _find_unsent(self) -> UnsentJob | None:
        """Return the job from its row. Return None if there is no row, or if the job has no `result=`."""
        rows = self._rows_of_test
        if rows is None:
            rows = await self._unsent_jobs.find(self.id)
        if not rows:
            return None
        [(details, value)] = rows
        options = json.loads(details).get("job")
        origin = None if options is None else build_origin(options, value)
        return None if origin is None else UnsentJob(options["queue"], origin)
