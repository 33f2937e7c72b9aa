"""The id that `Outbox.add` returns for a job works before, while and after the relay sends its row."""

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from redbroker import Job, JobError, KafkaError, RedBroker, TryAgain
from redbroker.features.jobs.app import sent_job
from redbroker.features.jobs.app.duplicates import encode_duplicate
from redbroker.features.jobs.app.stores import get_queue_store
from redbroker.features.jobs.storage.redis_store import RedisStore
from redbroker.features.outbox.unsent_jobs import UnsentJobs
from tests.support.outbox_service import METADATA, column
from tests.support.repetitions import seeds
from tests.support.servers import Server, wait_until

pytestmark = pytest.mark.slow


class Shop:
    """An app with one job function. In `app.test()`, its relay sends only while the test waits."""

    def __init__(self, engine: sa.Engine, *storage: str, **settings: Any) -> None:
        self.app = RedBroker(*storage, **settings)
        self.engine = engine
        self.outbox = self.app.outbox(engine)
        self.ran: list[int] = []
        self.t: Any = None

        @self.app.queue("work").function(result=True)
        async def echo(number: int) -> int:
            self.ran.append(number)
            return number

        self.echo = echo

    def add(self, number: int, **options: Any) -> str:
        with self.engine.begin() as db:
            return self.outbox.add(db, self.echo.options(**options), number)

    async def load_state(self, job_id: str) -> str | None:
        status = await self.app.job(job_id).status()
        return None if status is None else status.state


@pytest.fixture
def driver() -> str:
    return "pysqlite"


@pytest.fixture
async def shop(engine: sa.Engine) -> AsyncIterator[Shop]:
    shop = Shop(engine)
    async with shop.app.test() as shop.t:
        yield shop


def interleave(
    monkeypatch: pytest.MonkeyPatch, owner: type, name: str, step: Callable[[], Awaitable[Any]], *, is_before: bool
) -> list[Any]:
    """Run `step` before or after the next call of a method. The returned list gets its result."""
    method = getattr(owner, name)
    results = []

    async def call(*args: Any, **kwargs: Any) -> Any:
        monkeypatch.setattr(owner, name, method)
        if is_before:
            results.append(await step())
        result = await method(*args, **kwargs)
        if not is_before:
            results.append(await step())
        return result

    monkeypatch.setattr(owner, name, call)
    return results


@dataclass
class ModelJob:
    """What is promised of one call of `add`. All jobs have a delay, so none runs before the clock moves."""

    id: str
    number: int
    unique: str | None
    state: str = "delayed"
    is_sent: bool = False
    first: ModelJob | None = None

    @property
    def target(self) -> ModelJob:
        return self.first or self


def send_model_rows(jobs: list[ModelJob]) -> None:
    for job in jobs:
        if not job.is_sent and job.unique and job.state == "delayed":
            holders = [other for other in jobs if other.is_sent and not other.first and other.state == "delayed"]
            job.first = next((other for other in holders if other.unique == job.unique), None)
        job.is_sent = True


@pytest.mark.parametrize("seed", seeds(quick=4, total=60))
async def test_random_programs_end_as_in_a_model(shop: Shop, seed: int) -> None:
    draw = random.Random(seed)
    jobs: list[ModelJob] = []
    expected_runs = []
    for number in range(40):
        step = draw.choice(["add"] * 4 + ["cancel", "cancel", "send", "run"]) if jobs else "add"
        if step == "add":
            unique = draw.choice([None, "a", "a", "b"])
            jobs.append(ModelJob(shop.add(number, delay="1m", unique=unique), number, unique))
        elif step == "cancel":
            job = draw.choice(jobs[-5:])
            assert await shop.app.job(job.id).cancel() == (job.target.state != "succeeded")
            if job.target.state == "delayed":
                job.target.state = "cancelled"
        else:
            await shop.t.settle()
            send_model_rows(jobs)
        if step == "run":
            await shop.t.advance(61)
            for job in jobs:
                if not job.first and job.state == "delayed":
                    job.state = "succeeded"
                    expected_runs.append(job.number)
        for job in jobs:
            status = await shop.app.job(job.id).status()
            assert status is not None
            assert (status.id, status.function, status.state) == (job.target.id, "echo", job.target.state)
            assert status.result == (job.target.number if status.state == "succeeded" else None)
        assert sorted(shop.ran) == sorted(expected_runs)


@pytest.mark.parametrize("is_before", [True, False])
@pytest.mark.parametrize(("owner", "name"), [(UnsentJobs, "find"), (RedisStore, "register"), (RedisStore, "cancel")])
@pytest.mark.parametrize("is_duplicate", [False, True])
async def test_the_relay_can_send_at_each_step_of_a_cancellation(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, owner: type, name: str, is_before: bool, is_duplicate: bool
) -> None:
    if is_duplicate:
        await shop.echo.options(delay="1m", unique="u").send(1)
    job_id = shop.add(2, delay="1m", unique="u")
    steps = interleave(monkeypatch, owner, name, shop.t.settle, is_before=is_before)
    assert await shop.app.job(job_id).cancel()
    assert steps
    await shop.t.advance(61)
    assert await shop.load_state(job_id) == "cancelled"
    was_cancelled_in_table = name == "cancel" and not is_before
    assert shop.ran == ([1] if is_duplicate and was_cancelled_in_table else [])
    with pytest.raises(JobError, match="cancelled"):
        await shop.app.job(job_id).result()


@pytest.mark.parametrize("is_before", [True, False])
async def test_a_job_can_be_cancelled_while_the_relay_stores_it(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, is_before: bool
) -> None:
    job_id = shop.add(1, delay="1m")
    results = interleave(monkeypatch, RedisStore, "add", shop.app.job(job_id).cancel, is_before=is_before)
    await shop.t.advance(61)
    assert (results, shop.ran, await shop.load_state(job_id)) == ([True], [], "cancelled")


async def test_a_cancelled_job_without_a_delay_does_not_run(shop: Shop) -> None:
    job_id = shop.add(1)
    assert await shop.load_state(job_id) == "waiting"
    assert await shop.app.job(job_id).cancel()
    await shop.t.settle()
    assert (shop.ran, await shop.load_state(job_id)) == ([], "cancelled")


async def test_a_wait_that_began_in_the_table_gets_the_result_of_the_first_job(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop.add(1, delay="1m", unique="u")
    job_id = shop.add(2, unique="u")
    steps = interleave(monkeypatch, RedisStore, "wait_for_result", lambda: shop.t.advance(61), is_before=True)
    assert await shop.app.job(job_id).result() == 1
    assert (len(steps), shop.ran) == (1, [1])


async def test_a_duplicate_whose_row_is_sent_again_stays_one(shop: Shop) -> None:
    await shop.echo.options(delay="1m", unique="u").send(1)
    job_id = shop.add(2, delay="1m", unique="u")
    with shop.engine.begin() as db:
        db.exec_driver_sql("CREATE TABLE kept AS SELECT * FROM redbroker_outbox")
    await shop.t.settle()
    assert await shop.app.job(job_id).cancel()
    with shop.engine.begin() as db:  # as if the relay had died before it deleted the row
        db.exec_driver_sql("INSERT INTO redbroker_outbox SELECT * FROM kept")
    await shop.t.advance(61)
    assert (shop.ran, await shop.load_state(job_id)) == ([], "cancelled")


async def test_jobs_with_one_unique_key_are_sent_in_order(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    async def fall_behind() -> None:
        for _ in range(200):
            await asyncio.sleep(0)

    for number in (1, 2):
        shop.add(number, delay="1m", unique="u")
    interleave(monkeypatch, RedisStore, "add", fall_behind, is_before=True)
    await shop.t.advance(61)
    assert shop.ran == [1]


async def test_only_committed_jobs_with_a_result_are_known(shop: Shop) -> None:
    with shop.engine.connect() as db:
        rolled_back_id = shop.outbox.add(db, shop.echo, 1)
        db.rollback()
    for job_id in (rolled_back_id, shop.add(2, result=False)):
        assert await shop.load_state(job_id) is None
        assert not await shop.app.job(job_id).cancel()


async def test_a_job_is_not_called_unknown_if_the_table_cannot_be_read(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent_id = shop.add(1)
    await shop.t.settle()
    METADATA.drop_all(shop.engine)
    assert await shop.load_state(sent_id) == "succeeded"
    monkeypatch.setattr(sent_job, "call_with_retries", lambda call, *_, **__: call())
    with pytest.raises(KafkaError, match="no such table"):
        await shop.load_state("0" * 16)
    METADATA.create_all(shop.engine)


@pytest.mark.parametrize("driver", ["psycopg"])
async def test_a_process_that_only_sends_finds_jobs_before_any_relay_runs(engine: sa.Engine, valkey: Server) -> None:
    web = Shop(engine, valkey.url)
    service = Shop(engine, valkey.url)
    cancelled_id = web.add(1)
    web.add(2, unique="u", delay="1h")
    duplicate_id = web.add(3, unique="u")
    awaited_id = web.add(4)
    async with web.app.sending():
        assert await web.app.job(cancelled_id).cancel()
        result = asyncio.create_task(web.app.job(awaited_id).result(60))
        assert await web.load_state(duplicate_id) == "waiting"
        async with service.app:
            assert await result == 4
            await asyncio.to_thread(wait_until, lambda: not column(engine, "SELECT id FROM redbroker_outbox"))
        assert await web.load_state(duplicate_id) == "delayed"
    assert service.ran == [4]


async def test_a_result_cannot_lead_to_a_job_of_another_queue(engine: sa.Engine) -> None:
    shop = Shop(engine)
    shop.app.queue("other")
    job_id = "0" * 16
    async with shop.app.test():
        sent = await shop.echo.options(delay="1m").send(1)
        await get_queue_store(shop.app._sender, "other").end(job_id, "other", 60_000, encode_duplicate(sent.id))
        assert not await shop.app.job(job_id).cancel()
        assert (await shop.load_state(job_id), await shop.load_state(sent.id)) == (None, "delayed")


@pytest.mark.parametrize("driver", ["asyncpg"])
async def test_a_blocking_call_leaves_the_connections_of_an_async_engine_usable(
    url: sa.URL, engine: sa.Engine, valkey: Server
) -> None:
    async_engine = create_async_engine(url)
    app = RedBroker(valkey.url)
    work = app.queue("work")
    outbox = app.outbox(async_engine)
    for _ in range(2):
        async with async_engine.begin() as db:
            job_id = await outbox.add(db, work, b"", result=True)
        status = await asyncio.to_thread(app.job(job_id).blocking.status)  # the app starts in another event loop
        assert status is not None and status.state == "waiting"
    async with app.sending():  # this stops it there
        assert await app.job(job_id).cancel()
    await async_engine.dispose()


async def test_a_process_with_another_cluster_cannot_cancel_a_row(engine: sa.Engine, valkey: Server) -> None:
    service = Shop(engine, valkey.url)
    async with service.app:
        await service.app.job(service.add(1)).result(60)
    job_id = service.add(2)
    script = Shop(engine, valkey.url, key_prefix="other")
    async with script.app.sending():
        with pytest.raises(KafkaError, match=r"is not cancelled.*REDBROKER_STORAGE_URL"):
            await script.app.job(job_id).cancel()
    async with service.app.sending():
        assert await service.app.job(job_id).cancel()


async def send_and_keep_rows(shop: Shop) -> None:
    with shop.engine.begin() as db:
        db.exec_driver_sql("CREATE TABLE kept AS SELECT * FROM redbroker_outbox")
    await shop.t.settle()


async def send_rows_again(shop: Shop) -> None:
    """Act as if the relay had died before it deleted the rows of `send_and_keep_rows`."""
    with shop.engine.begin() as db:
        db.exec_driver_sql("INSERT INTO redbroker_outbox SELECT * FROM kept")
    await shop.t.advance(61)
    assert not column(shop.engine, "SELECT id FROM redbroker_outbox")


@pytest.mark.parametrize("has_ended", [False, True])
@pytest.mark.parametrize("options", [{}, {"delay": "1m"}, {"unique": "u"}, {"delay": "1m", "unique": "u"}])
async def test_a_job_with_a_result_runs_once_if_its_row_is_sent_again(
    shop: Shop, options: dict[str, str], has_ended: bool
) -> None:
    job_id = shop.add(1, **options)
    await send_and_keep_rows(shop)
    if has_ended:
        await shop.t.advance(61)
    await send_rows_again(shop)
    assert (shop.ran, await shop.app.job(job_id).result()) == ([1], 1)
    assert len(await shop.t.records("work")) == 1


async def test_changes_during_a_run_cause_one_more_run(engine: sa.Engine) -> None:
    shop = Shop(engine)

    @shop.app.around_job
    async def change_during_first_run(job: Job) -> AsyncIterator[None]:
        yield
        if shop.ran == [1]:
            for number in (2, 3):
                shop.add(number, unique="u", unique_until="start", delay="1s")
            raise TryAgain("1m")

    async with shop.app.test() as t:
        shop.add(1, unique="u", unique_until="start")
        await t.advance(30)
        assert shop.ran == [1]
        await t.advance(31)
        assert shop.ran == [1, 1, 2]


async def test_a_job_that_has_ended_before_it_was_registered_runs_once(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def do_nothing(*_args: Any, **_kwargs: Any) -> None:
        pass

    job_id = shop.add(1)
    with monkeypatch.context() as patch:
        patch.setattr(RedisStore, "register", do_nothing)
        await send_and_keep_rows(shop)
    await send_rows_again(shop)
    status = await shop.app.job(job_id).status()
    assert status is not None
    assert (shop.ran, status.function, status.result) == ([1], "echo", 1)


async def test_a_duplicate_without_a_result_stays_one(shop: Shop) -> None:
    await shop.echo.options(delay="1m", unique="u", result=False).send(1)
    job_id = shop.add(2, delay="1m", unique="u", result=False)
    await send_and_keep_rows(shop)
    assert await shop.load_state(job_id) is None
    assert not await shop.app.job(job_id).cancel()
    await shop.t.advance(61)
    await send_rows_again(shop)
    assert shop.ran == [1]
