"""A schedule sends no job while its previous one is unfinished, unless it asks for each time."""

import asyncio
import random
from typing import Any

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
        queue.function(every="1m")(fetch)
    else:
        function = queue.function(fetch)
    if declared_by == "every":
        queue.every("1m", b'{"function":"fetch","arguments":{}}', unique="inbox")
    async with app.test() as t:
        if declared_by == "send":
            await function.options(every="1m", unique="inbox").send()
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

    @queue.function(every="0 0 29 2 *")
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

    @queue.function(every="1m", expires="30s")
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


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize(("options", "expected_count"), [({}, 1), ({"skip_if_busy": False}, 5)])
async def test_only_a_schedule_that_asks_for_each_time_runs_beside_itself(
    valkey: Server, options: Any, expected_count: int
) -> None:
    app = RedBroker(valkey.url)
    may_end = asyncio.Event()
    runs = []

    @app.queue("mail").function(every="2s", **options)
    async def fetch() -> None:
        runs.append("fetch")
        await may_end.wait()

    async with app:
        await until(lambda: runs)
        await asyncio.sleep(9)
        may_end.set()
        await asyncio.sleep(0.5)
        assert len(runs) == expected_count


@pytest.mark.slow
async def test_a_job_of_another_function_does_not_keep_a_schedule_busy() -> None:
    app = RedBroker()
    queue = app.queue("mail", retry=Retry(attempts=2))
    remind = queue.function(name="remind")(lambda: None)
    starts = []

    @queue.function
    async def report(job: Job) -> None:
        if job.attempt == 1:
            starts.append(job.due_at.minute)
            raise TryAgain(90)

    async with app.test() as t:
        await remind.options(delay="30d", unique="customer-7").send()
        await report.options(every="1m", unique="customer-7").send()
        await t.advance(330)
    assert starts == [1, 3, 5]


@pytest.mark.parametrize("option", [{"skip_if_busy": True}, {"tz": "Europe/Berlin"}])
async def test_an_option_of_schedules_needs_every(option: Any) -> None:
    app = RedBroker()
    queue = app.queue("mail")
    with pytest.raises(ValueError, match="needs every="):
        queue.function(**option)
    async with app.test():
        with pytest.raises(ValueError, match="needs every="):
            await queue.send(b"", **option)
        await queue.send(b"", skip_if_busy=False, tz="UTC")  # they promise nothing


def test_a_name_that_is_too_long_for_a_unique_key_is_refused() -> None:
    with pytest.raises(ValueError, match="shorter"):
        RedBroker().queue("mail").every("1m", b"", unique="ä" * 501)
