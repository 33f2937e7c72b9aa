"""The times and counts of `Job` and `JobStatus`, expiry and `on_failure` agree with a model of the manual."""

import asyncio
import math
import random
import time
from collections import defaultdict
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import sqlalchemy as sa

from redbroker import Job, JobError, RedBroker, Retry, TryAgain
from redbroker.admin.dead_letters.resending import Selection, resend
from redbroker.admin.dead_letters.senders import RedisSender
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from tests.support.outbox_service import METADATA
from tests.support.remote_engines import redirect
from tests.support.repetitions import seeds
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


RESUME_S = 20
"""No job runs before this time. All times of the model are seconds since the test began."""
BACKOFF_S = 2
LIMITS = (1, 3, 22, None)


class Plan(NamedTuple):
    """A job, and how many of its attempts fail."""

    sent_s: int
    due_s: int
    expiry_s: float
    limit: int | None
    failure_count: int

    @property
    def start_times_s(self) -> list[int]:
        first_s = max(self.due_s, RESUME_S)
        if first_s > self.expiry_s:
            return []
        count = min(self.failure_count + 1, self.limit or 1_000)
        return [first_s + BACKOFF_S * index for index in range(count)]

    def predict_status(self, now_s: int) -> tuple[str, int]:
        if now_s < self.due_s:
            return "delayed", 0
        if now_s < RESUME_S:
            return "waiting", 0
        count = sum(start_s <= now_s for start_s in self.start_times_s)
        if not count:
            return "expired", 0
        if count > self.failure_count:
            return "succeeded", count
        return "failed" if count == self.limit else "retrying", count


def draw_job(rng: random.Random, sent_s: int, zero_s: float) -> tuple[Plan, dict[str, Any]]:
    """Return a job, and the options with which it is sent."""
    delay_s = rng.choice([0, 0, 3, 25])
    options: dict[str, Any] = {"unique": rng.choice([None, str(sent_s)]), "result": rng.random() < 0.7}
    if delay_s:
        options |= rng.choice([{"delay": delay_s}, {"at": datetime.fromtimestamp(zero_s + sent_s + delay_s, UTC)}])
    span_s = rng.randrange(1, 25)
    expiry_s, options["expires"] = rng.choice(
        [
            (math.inf, None),
            (sent_s + delay_s + span_s, span_s),
            (sent_s + span_s, datetime.fromtimestamp(zero_s + sent_s + span_s, UTC)),
        ]
    )
    return Plan(sent_s, sent_s + delay_s, expiry_s, rng.choice(LIMITS), rng.choice([0, 2, 3, 27])), options


@pytest.mark.parametrize("seed", seeds(quick=1, total=20))
async def test_drawn_jobs_do_what_the_model_says(seed: int) -> None:
    rng = random.Random(seed)
    app = RedBroker()
    runs = defaultdict[str, list[Any]](list)
    failures = []
    queue = app.queue("work", on_failure=lambda job, arguments, error: failures.append((job.id, job.attempt)))

    async def work(job: Job, failure_count: int) -> None:
        assert job.sent_at == job.created_at
        times_s = (t.clock.now_s(), job.sent_at.timestamp(), job.due_at.timestamp())
        runs[job.id].append((job.attempt, job.is_last_attempt, *(time_s - zero_s for time_s in times_s)))
        if job.attempt <= failure_count:
            raise rng.choice([ValueError(), TryAgain(BACKOFF_S)])

    functions = {
        limit: queue.function(name=str(limit), retry=Retry(limit, "fixed", BACKOFF_S))(work) for limit in LIMITS
    }
    plans = {}
    ids_with_status = []

    async def check_statuses(now_s: int) -> None:
        for job_id in ids_with_status:
            status = await app.job(job_id).status()
            assert status and (status.state, status.attempt) == plans[job_id].predict_status(now_s), plans[job_id]

    async with app.test() as t:
        zero_s = t.clock.now_s()
        async with t.backlog():
            for now_s in range(RESUME_S):
                plan, options = draw_job(rng, now_s, zero_s)
                sent = await functions[plan.limit].options(**options).send(plan.failure_count)
                plans[sent.id] = plan
                if options["result"]:
                    ids_with_status.append(sent.id)
                await check_statuses(now_s)
                await t.advance(1)
        for now_s in range(RESUME_S, 110, 5):
            await check_statuses(now_s)
            await t.advance(5)
        endings = {job_id: plan.predict_status(110) for job_id, plan in plans.items()}
        assert app.health()["queues"][0]["expired"] == list(endings.values()).count(("expired", 0))
        assert len(await t.records("work.dlq")) == len(failures)
        t.failures.clear()  # some cases fail on purpose
    assert sorted(failures) == sorted((id, count) for id, (state, count) in endings.items() if state == "failed")
    for job_id, plan in plans.items():
        assert runs[job_id] == [
            (attempt, attempt == plan.limit, start_s, plan.sent_s, plan.due_s)
            for attempt, start_s in enumerate(plan.start_times_s, 1)
        ]


@pytest.fixture(params=["redis", "worker"])
def url(request: pytest.FixtureRequest, valkey: Server, monkeypatch: pytest.MonkeyPatch) -> str:
    if request.param == "worker":
        redirect(monkeypatch, valkey, None)
    return valkey.url


@pytest.mark.virtual_time
@pytest.mark.parametrize("every", ["1m", "* * * * *"])
@pytest.mark.parametrize(("late_s", "run_count"), [(5, 2), (40, 1)])
async def test_the_job_for_missed_times_expires_after_the_last_of_them(
    url: str, every: str, late_s: int, run_count: int
) -> None:
    app = RedBroker(url)
    jobs = []

    @app.queue("work").function(every=every, expires="30s")
    async def work(job: Job) -> None:
        jobs.append((job.created_at.timestamp(), job.due_at.timestamp(), job.headers))

    await asyncio.sleep(61 - time.time() % 60)
    async with app:
        last_missed_s = time.time() // 60 * 60 + 300
    await asyncio.sleep(last_missed_s + late_s - time.time())
    async with app:
        await asyncio.sleep(60)
    assert jobs == [(time_s, time_s, []) for time_s in (last_missed_s, last_missed_s + 60)][-run_count:]


@pytest.mark.virtual_time
@pytest.mark.parametrize("unique", [None, "a"])
async def test_a_redriven_job_begins_anew_and_does_not_expire(valkey: Server, unique: str | None) -> None:
    app = RedBroker(valkey.url)
    jobs = []

    @app.queue("work").function(expires="10s", result=True, retry=Retry(attempts=2))
    async def work(job: Job) -> None:
        jobs.append(job)
        assert len(jobs) == 3

    async with app:
        sent = await work.options(delay=5, unique=unique).send()
        with pytest.raises(JobError):
            await sent.result()
        await asyncio.sleep(60)
        redriven_s = time.time()
        await resend(
            RedisSender(app.connection, ADMIN_EXTENSIONS, app.connection.engine.topics.all()["work.dlq"]), Selection()
        )
        await sent.result()
        status = await sent.status()
    job = jobs[-1]
    assert status and (status.state, status.attempt) == ("succeeded", 1)
    assert (job.id, job.attempt, job.is_last_attempt, job.headers) == (sent.id, 1, False, [])
    assert job.created_at.timestamp() == job.due_at.timestamp() == pytest.approx(redriven_s, abs=2)


async def test_the_times_of_a_job_in_the_outbox_count_from_when_it_is_added(valkey: Server, tmp_path: Path) -> None:
    database = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    METADATA.create_all(database)
    app = RedBroker(valkey.url)
    outbox = app.outbox(database)
    jobs = []

    @app.queue("work").function(expires="10ms")
    async def work(job: Job) -> None:
        jobs.append(job)

    with database.begin() as db:
        outbox.add(db, work)
        timely_id = outbox.add(db, work.options(expires="1h"))
    added_at = datetime.now(UTC)
    await asyncio.sleep(0.02)
    async with app:
        await until(lambda: jobs and app.health()["queues"][0]["expired"])
    database.dispose()
    [job] = jobs
    assert job.id == timely_id and job.sent_at <= added_at < job.due_at


@pytest.mark.virtual_time
@pytest.mark.parametrize("attempts", [30, None])
async def test_a_job_can_have_many_attempts(url: str, attempts: int | None) -> None:
    app = RedBroker(url)
    queue = app.queue("work", retry=Retry(attempts, backoff_max_s=1))

    @queue.worker
    async def work(value: bytes, job: Job) -> bool:
        assert job.attempt == 30
        return job.is_last_attempt

    async with app:
        sent = await queue.send(b"", result=True)
        assert await sent.result(timeout_s=120) == (attempts == 30)
