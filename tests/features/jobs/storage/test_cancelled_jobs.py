"""Cancelled jobs get no dead letter from a worker."""

from functools import partial

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode
from redbroker.engine.shares.delayed import new_id
from redbroker.engine.shares.shares import EXHAUSTED, AcquiredRange
from redbroker.features.jobs.rules.records import ID_HEADER, RESULT_HEADER, TTL_MS
from redbroker.features.jobs.storage.cancelled_jobs import CancelledJobs
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.settings.config import Settings
from redbroker.wire.records import Record
from tests.support.clusters import a_master
from tests.support.errors import error_of
from tests.support.failures import paused


async def test_a_job_is_left_out_only_when_the_replicas_have_its_cancellation() -> None:
    with a_master() as (master, replica):
        async with open_engine(Settings(storage_url=master.url, replicas=1)) as engine:
            results = engine.part(JobParts).results
            topic = await engine.topics.ensure("jobs", 1)
            job_id = new_id()
            key = f"rb:{{r:{job_id}}}:result"
            await results.register(job_id, "jobs", b"{}", 0, topic="jobs")
            record = Record(0, 0, None, b"1", [(ID_HEADER, job_id.encode()), (RESULT_HEADER, b"")])
            dead_range = AcquiredRange(0, 0, attempts=1, expired=False, owner=EXHAUSTED)
            share = engine.shares.of(topic, 0, "jobs")
            leave_out = partial(CancelledJobs(results, engine.delayed).leave_out, share, dead_range, [0], {0: record})
            timeout_ms = results._timeout_ms
            results._timeout_ms = 100
            with paused(replica):
                assert await error_of(results.cancel(job_id, b"!", topic="jobs")) is ErrorCode.REQUEST_TIMED_OUT
                assert await error_of(leave_out()) is ErrorCode.REQUEST_TIMED_OUT
                assert master.command("PTTL", key) > TTL_MS  # the next try must still find it
            results._timeout_ms = timeout_ms
            assert await leave_out() == []
            assert replica.command("HGET", key, "cancel") is not None
