"""A schedule with `skip_if_busy` sends no job while its previous one is unfinished."""

import asyncio
import random

import pytest

from redbroker import Job, RedBroker, Retry, TryAgain
from redbroker.features.jobs.storage.changes import QueueChanges
from redbroker.features.jobs.storage.redis_store import RedisStore
from tests.support.servers import Server
from tests.support.waiting import until


@pytest.mark.slow
@pytest.mark.parametrize("declared_by", ["function", "every", "send"])
async def test_each_job_is_sent_at_the_first_time_after_the_end_of_the_last(declared_by: str) -> None:
    draw = random.Random(declared_by)
    app = RedBroker()
    queue = app.queue("mail", retry=Retry(attempts=2))
    runs: list[tuple[float, int]] = []  # when each job was due, and for how long it was unfinished

    async def fetch(job: Job) -> None:
        if job.attempt == 1:
            busy_s = draw.choice([30, 90, 150, 330])
            runs.append((job.record.timestamp_ms / 1000, busy_s))
            raise TryAgain(busy_s)
        if draw.random() < 0.5:
            raise ValueError("a dead letter is finished, too")

    if declared_by == "function":
        queue.function(every="1m", skip_if_busy=True)(fetch)
    else:
        function = queue.function(fetch)
    if declared_by == "every":
        queue.every("1m", b'{"function":"fetch","arguments":{}}', unique="inbox", skip_if_busy=True)
    async with app.test() as t:
        if declared_by == "send":
            await function.options(every="1m", unique="inbox", skip_if_busy=True).send()
        await t.advance(2400)
        assert t.failures
    assert len(runs) > 5
    expected_times = [due_s + (busy_s // 60 + 1) * 60 for due_s, busy_s in runs]
    assert [due_s for due_s, _ in runs[1:]] == expected_times[:-1]


async def test_an_operator_gets_no_second_job_while_one_runs(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    queue = app.queue("mail")
    headers = []
    may_end = asyncio.Event()

    @queue.function(every="0 0 29 2 *", skip_if_busy=True)
    async def fetch(job: Job) -> None:
        headers.append(job.headers)
        await may_end.wait()

    async with app:
        store = queue._waiting_jobs.store
        if not isinstance(store, RedisStore):
            pytest.skip("Commands of operators need Redis.")
        changes = QueueChanges(store._engine, "mail")
        assert await changes.run_now("fetch") == "done"
        await until(lambda: headers)
        assert await changes.run_now("fetch") == "running"
        may_end.set()
    assert headers == [[]]


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_job_that_has_expired_does_not_keep_its_schedule_busy(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    queue = app.queue("mail", concurrency=1)
    runs = []

    @queue.function(every="1m", expires="30s", skip_if_busy=True)
    async def fetch() -> None:
        runs.append("fetch")

    @queue.function
    async def block() -> None:
        await asyncio.sleep(130)  # the first job expires behind this one, and the second is still in time

    async with app:
        await until(lambda: runs, 70)
        await block.send()
        await asyncio.sleep(150)
    assert len(runs) == 2


async def test_wrong_options_are_refused() -> None:
    app = RedBroker()
    queue = app.queue("mail")
    with pytest.raises(ValueError, match="skip_if_busy needs every="):
        queue.function(skip_if_busy=True)
    with pytest.raises(ValueError, match="shorter"):
        queue.every("1m", b"", unique="ä" * 501, skip_if_busy=True)
    async with app.test():
        with pytest.raises(ValueError, match="skip_if_busy needs every="):
            await queue.send(b"", unique="inbox", skip_if_busy=True)
