"""Jobs during an outage. The referee is the journal of a dependency that the test switches off and on."""

import asyncio
import logging
import random
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import create_async_engine

from redbroker import Job, RedBroker, Retry, TryAgain, outbox_tables
from redbroker.admin.reports import ReportRequest
from redbroker.features.jobs.admin.queue_reports import load_snapshot
from tests.support.apps import instance_of
from tests.support.engines import records_in
from tests.support.postgres import Postgres
from tests.support.servers import Server, free_port
from tests.support.waiting import until
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


RETRY = Retry(attempts=3, outage_on=(ConnectionError,))
RESUME_S = 5.0
KINDS = pytest.mark.parametrize("kind", ["worker", "functions"])
KEYS = pytest.mark.parametrize("key", ["gone", "gone-{}", None])


class Call(NamedTuple):
    number: int
    attempt: int
    time_s: float
    has_succeeded: bool


class Bank:
    """A dependency with a journal of its calls. It resets the connection for each negative number."""

    def __init__(self, *, is_up: bool = False) -> None:
        self.is_up = is_up
        self.free: list[int] = []  # these succeed without the bank
        self.calls: list[Call] = []
        self.others: list[int] = []

    def charge(self, number: int, job: Job) -> int:
        has_succeeded = (self.is_up and number >= 0) or number in self.free
        self.calls.append(Call(number, job.attempt, now_s(), has_succeeded))
        if not has_succeeded:
            raise ConnectionError("no route to https://shop:hunter2@bank")
        return number

    @property
    def charged(self) -> list[int]:
        return sorted(call.number for call in self.calls if call.has_succeeded)

    @property
    def attempts(self) -> set[int]:
        """The attempt numbers that the good jobs have seen."""
        return {call.attempt for call in self.calls if call.number >= 0}


class Service:
    """An app whose queue has one worker, or the functions `charge` and `other`."""

    def __init__(
        self, url: str, bank: Bank, kind: str = "functions", of_function: dict[str, Any] | None = None, **of_queue: Any
    ) -> None:
        self.app = RedBroker(url)
        of_queue = {"retry": RETRY, **of_queue}

        async def charge(number: int, job: Job) -> int:
            await asyncio.sleep(0.001)
            return bank.charge(number, job)

        async def other(number: int) -> None:
            bank.others.append(number)

        self.charge: Any
        if kind == "worker":
            concurrency = of_queue.pop("concurrency", 16)
            self.charge = self.app.queue("work", value=int, **of_queue)
            self.charge.worker(concurrency=concurrency)(charge)
        else:
            queue = self.app.queue("work", **of_queue)
            self.charge = queue.function(**of_function or {})(charge)
            self.other = queue.function(other)

    async def send(self, numbers: Any) -> None:
        for number in numbers:
            await self.charge.send(number)

    async def send_at_once(self, numbers: Any, key: str | None) -> None:
        """Send jobs whose `key` can contain their number, as `{}`."""
        sends = [self.charge.options(key=key and key.format(number)).send(number) for number in numbers]
        await asyncio.gather(*sends)

    @property
    def health(self) -> dict[str, Any]:
        health: dict[str, Any] = self.app.health()["queues"][0]
        return health

    async def describe(self) -> Any:
        return await load_snapshot(self.app.connection.engine, ReportRequest("work"))


def now_s() -> float:
    return asyncio.get_running_loop().time()


async def end_outage(bank: Bank, count: int, timeout_s: float = 60) -> None:
    """Switch the bank on. Check that work resumes soon, and that each job is done once, in its first attempt."""
    bank.is_up = True
    await until(lambda: bank.charged, RESUME_S)
    await until(lambda: len(bank.charged) >= count, timeout_s)
    assert bank.charged == list(range(count))
    assert bank.attempts == {1}


def list_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.virtual_time
@KINDS
async def test_jobs_wait_for_an_outage_with_few_calls_and_use_no_attempt(
    valkey: Server, caplog: pytest.LogCaptureFixture, kind: str
) -> None:
    bank = Bank()
    service = Service(valkey.url, bank, kind, lock="5s", retry=Retry(attempts=1, outage_on=(ConnectionError,)))
    async with service.app:
        await service.send(range(250))
        await asyncio.sleep(10)
        first_count = len(bank.calls)
        assert first_count <= 100 + 16 + 5 * 8
        await asyncio.sleep(60)
        assert len(bank.calls) - first_count <= 5 * 16, "about one call a second"
        assert service.health["outage"]["seconds"] == pytest.approx(70, abs=3)
        await until(lambda: service.health["waiting"] == 250 and service.health["oldest_waiting_s"] > 60)
        [outage] = (await service.describe())["outages"]
        assert outage["function"].endswith("charge")
        assert outage["reason"].startswith("ConnectionError: no route to https://***@bank")

        await end_outage(bank, 250)
        await asyncio.sleep(1)
        assert (await service.describe())["outages"] == []
        health = service.health
    assert (health["outage"], health["outages"], health["retried"], health["dead"]) == (None, 1, 0, 0)
    assert not any(health["reruns"].values()), "no lock is lost"
    assert len(list_warnings(caplog)) == 3, "its beginning, one reminder, and its end"


@pytest.mark.virtual_time
@pytest.mark.parametrize("concurrency", [1, 16])
async def test_other_functions_go_on_and_do_not_end_the_outage(valkey: Server, concurrency: int) -> None:
    bank = Bank()
    service = Service(valkey.url, bank, concurrency=concurrency)
    async with service.app:
        await service.send(range(100))
        for number in range(20):
            await service.other.send(number)
            await until(lambda number=number: number in bank.others, 1)  # type: ignore[misc]
            await asyncio.sleep(1)
        assert len(bank.calls) < 100 + 2 * 12
        assert service.health["outages"] == 1
        await end_outage(bank, 100)


@pytest.mark.virtual_time
@KEYS
@pytest.mark.parametrize("limit", [{}, {"max_running": 4}], ids=str)
@pytest.mark.parametrize("bad_count", [100, pytest.param(300, marks=pytest.mark.long)])
async def test_good_jobs_pass_those_that_wait(
    valkey: Server, key: str | None, limit: dict[str, Any], bad_count: int
) -> None:
    bank = Bank(is_up=True)
    service = Service(valkey.url, bank, of_function=limit)
    async with service.app:
        await service.send_at_once(range(-bad_count, 0), key)
        await asyncio.sleep(10)
        await service.send_at_once(range(50), "customer-{}")
        await until(lambda: len(bank.charged) == 50, 5 if bad_count == 100 else 8)
    assert bank.attempts == {1}


@pytest.mark.long
@KEYS
async def test_good_jobs_pass_very_many_in_two_processes(valkey: Server, key: str | None) -> None:
    bank = Bank(is_up=True)
    with WorkerProcess(valkey.url) as worker:
        local = Service(valkey.url, bank, partitions=1)
        remote = Service(f"kafka://127.0.0.1:{worker.wait_ready()}", bank, partitions=1)
        async with local.app, remote.app:
            for first in range(-110_000, 0, 1_000):
                await local.send_at_once(range(first, first + 1_000), key)
            assert len(bank.calls) < 1_000
            await local.send_at_once(range(50), "customer-{}")
            await until(lambda: len(bank.charged) == 50, 45)
    assert bank.attempts == {1}


@pytest.mark.virtual_time
async def test_one_key_that_needs_no_bank_does_not_hide_its_outage(valkey: Server) -> None:
    bank = Bank()
    bank.free = list(range(0, 400, 10))
    service = Service(valkey.url, bank, partitions=1)
    async with service.app:
        for number in range(400):
            await service.send_at_once([number], f"customer-{number % 10}")
            await asyncio.sleep(0.05)
        await asyncio.sleep(10)
        await end_outage(bank, 400)


@pytest.mark.parametrize("bad_count", [1, 5])
async def test_bad_jobs_among_good_ones_of_the_same_key_become_dead_letters(bad_count: int) -> None:
    bank = Bank(is_up=True)
    service = Service("redis://127.0.0.1:1", bank)
    async with service.app.test() as t:
        await service.send_at_once(range(-bad_count, 0), "shop")
        await t.advance(10)
        for count in range(10, 50, 10):
            await service.send_at_once(range(count - 10, count), "shop")
            await t.advance(5)
            assert len(bank.charged) == count
        await t.advance(10)
        assert len(await t.records("work.dlq")) == bad_count
    assert bank.attempts == {1}


@pytest.mark.virtual_time
async def test_few_reads_reach_a_job_behind_the_backlog_of_an_outage(valkey: Server) -> None:
    bank = Bank()
    service = Service(valkey.url, bank, partitions=1)
    async with service.app:
        runner = instance_of(service.app).jobs[0]
        await runner.pause(True)
        await asyncio.gather(*map(service.charge.send, range(3_000)))
        await service.other.send(1)
        await runner.pause(False)
        await until(lambda: bank.others)
        assert runner._fetcher._read_count < 30


@pytest.mark.virtual_time
@KINDS
@pytest.mark.parametrize(("concurrency", "faulty_count"), [(1, 1), (1, 12), (16, 1), (16, 20)])
async def test_jobs_that_fail_while_others_succeed_use_their_attempts(
    valkey: Server, kind: str, concurrency: int, faulty_count: int
) -> None:
    bank = Bank(is_up=True)
    service = Service(valkey.url, bank, kind, concurrency=concurrency, partitions=1)
    async with service.app:
        await service.send(range(-faulty_count, 0))
        count = 0
        while service.health["dead"] < faulty_count:
            assert count < 20 + 5 * faulty_count
            await service.send([count])
            count += 1
            await asyncio.sleep(0.5)
        await until(lambda: len(bank.charged) >= count)
        assert await records_in(service.app.connection.engine, "work.dlq") == faulty_count
        assert service.health["outage"] is None
    assert bank.charged == list(range(count))
    assert bank.attempts == {1}
    assert {call.attempt for call in bank.calls if call.number == -1} == {1, 2, 3}


@pytest.mark.virtual_time
@KINDS
@pytest.mark.parametrize("concurrency", [1, 16])
@pytest.mark.parametrize("share", [7, 2])
async def test_jobs_that_need_no_bank_do_not_hide_its_outage(
    valkey: Server, kind: str, concurrency: int, share: int
) -> None:
    bank = Bank()
    bank.free = random.Random(share).sample(range(70), 70 // share)
    service = Service(valkey.url, bank, kind, concurrency=concurrency)
    async with service.app:
        for number in range(70):
            await service.send([number])
            await asyncio.sleep(0.2)
        assert bank.attempts == {1}
        assert service.health["outages"] == 1
        await end_outage(bank, 70)


@pytest.mark.virtual_time
@pytest.mark.parametrize("scope", ["queue", "function"])
@pytest.mark.parametrize("limit", [{"rate": "1/10s"}, {"max_running": 1}], ids=str)
async def test_limits_hold_and_a_faulty_job_does_not_get_all_permits(
    valkey: Server, scope: str, limit: dict[str, Any]
) -> None:
    bank = Bank()
    if scope == "queue":
        service = Service(valkey.url, bank, partitions=1, **limit)
    else:
        service = Service(valkey.url, bank, of_function=limit, partitions=1)
    async with service.app:
        await service.send(range(-1, 15))
        await asyncio.sleep(200 if "rate" in limit else 20)
        bank.is_up = True
        await until(lambda: len(bank.charged) == 15, 400)
        await asyncio.sleep(20)
        await service.send(range(15, 30))  # the outage explains its earlier failures, so these must show its fault
        await until(lambda: len(bank.charged) == 30 and service.health["dead"] == 1, 400)
    assert bank.charged == list(range(30))
    assert bank.attempts == {1}
    if "rate" in limit:
        assert min(later.time_s - call.time_s for call, later in zip(bank.calls, bank.calls[1:], strict=False)) > 9


@pytest.mark.virtual_time
@pytest.mark.parametrize("is_up", [True, False], ids=["one faulty job", "an outage"])
@pytest.mark.parametrize(
    ("options", "call_s"),
    [({"rate": "1/20s"}, 0), ({"max_running": 1}, 20), ({"concurrency": 1}, 20), ({"concurrency": 4}, 60)],
    ids=str,
)
async def test_a_faulty_job_is_found_although_the_process_seldom_takes_a_job(
    valkey: Server, options: dict[str, Any], call_s: float, is_up: bool
) -> None:
    bank = Bank(is_up=is_up)
    app = RedBroker(valkey.url)
    limits = {name: value for name, value in options.items() if name != "concurrency"}
    queue = app.queue("work", value=int, partitions=1, retry=RETRY, **limits)

    @queue.worker(concurrency=options.get("concurrency", 16))
    async def charge(number: int, job: Job) -> None:
        bank.charge(number, job)
        await asyncio.sleep(call_s)

    async with app:
        for number in range(-1, 30):
            await queue.send(number)
        if not is_up:
            await asyncio.sleep(600)
            assert {call.attempt for call in bank.calls} == {1}
            bank.is_up = True
        await until(lambda: len(bank.charged) == 30, 4_000)
        if is_up:
            assert app.health()["queues"][0]["dead"] == 1
    assert bank.attempts == {1}


@pytest.mark.virtual_time
@pytest.mark.parametrize("is_up", [True, False], ids=["faulty", "outage"])
async def test_jobs_of_one_key_that_fail_in_turn_do_not_block_a_slow_queue(valkey: Server, is_up: bool) -> None:
    bank = Bank(is_up=is_up)
    service = Service(valkey.url, bank, "worker", partitions=1, rate="1/20s")
    of_ann = [-1, -2, -3] if is_up else [100, 101, 102]
    async with service.app:
        for number in of_ann:
            await service.charge.send(number, key="ann")
        await service.send(range(30))
        if not is_up:
            await asyncio.sleep(600)
            bank.is_up = True
        await until(lambda: len(bank.charged) + service.health["dead"] == 33, 1_500)
        assert service.health["dead"] == (3 if is_up else 0)
    assert bank.attempts == {1}


@pytest.mark.virtual_time
@pytest.mark.parametrize("seed", [56, 110])
async def test_many_faulty_jobs_leave_permits_to_the_good_ones(valkey: Server, seed: int) -> None:
    dice = random.Random(seed)
    bank = Bank(is_up=True)
    service = Service(valkey.url, bank, "worker", partitions=1, rate="1/5s")
    good = []
    async with service.app:
        for number in range(1, 41):
            if dice.random() < 0.3 and number < 25:
                await service.charge.send(-number, key=dice.choice([None, None, "ann"]))
            else:
                await service.charge.send(number, key=dice.choice([None, "bob"]))
                good.append(number)
        await until(lambda: bank.charged == good, 500)
    assert bank.attempts == {1}


@pytest.mark.virtual_time
async def test_a_faulty_job_is_found_although_many_jobs_pass_before_its_timeout(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    queue = app.queue("work", value=int, partitions=1, retry=RETRY)

    @queue.worker(concurrency=2)
    async def charge(number: int) -> None:
        if number < 0:
            await asyncio.sleep(60)
            raise ConnectionError("timed out")

    async with app:
        for number in range(-1, 1_000):
            await queue.send(number)
            await asyncio.sleep(0.5)
        assert app.health()["queues"][0]["dead"] == 1


@pytest.mark.virtual_time
@pytest.mark.parametrize("key", ["ann", None], ids=["its key", "half of the others need no bank"])
async def test_an_earlier_faulty_job_costs_no_attempt_in_a_later_outage(valkey: Server, key: str | None) -> None:
    bank = Bank(is_up=True)
    service = Service(valkey.url, bank, partitions=1)
    async with service.app:
        await service.send_at_once([-1], "ann")
        for number in range(40):
            await service.send([number])
            await asyncio.sleep(1)
        assert service.health["dead"] == 1
        await asyncio.sleep(150)
        bank.is_up = False
        bank.free = [] if key else list(range(41, 64, 2))
        for number in range(40, 64):
            await service.send_at_once([number], key)
            await asyncio.sleep(3)
        assert bank.attempts == {1}
        assert service.health["outage"]


@pytest.mark.virtual_time
@KINDS
async def test_a_stop_is_prompt_and_the_next_process_begins_with_the_first_attempt(valkey: Server, kind: str) -> None:
    bank = Bank()
    for restart in range(5):
        service = Service(valkey.url, bank, kind)
        async with service.app:
            if restart == 0:
                await service.send(range(50))
            await asyncio.sleep(7.3)
            stop_s = now_s()
        assert now_s() - stop_s < 1
    async with Service(valkey.url, bank, kind).app:
        await end_outage(bank, 50, timeout_s=RESUME_S)


@pytest.mark.virtual_time
@KINDS
async def test_a_process_that_alone_has_an_outage_leaves_the_jobs_to_another(valkey: Server, kind: str) -> None:
    broken = Service(valkey.url, Bank(), kind)
    bank = Bank(is_up=True)
    async with broken.app:
        await broken.send(range(100))
        await asyncio.sleep(10)
        async with Service(valkey.url, bank, kind).app:
            # Every two seconds, either process may get the jobs that were put back.
            await until(lambda: len(bank.charged) == 100, 50)
    assert bank.attempts == {1}


@pytest.mark.virtual_time
async def test_a_lone_job_is_offered_to_others_and_its_outage_stays_the_same(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    bank = Bank()
    service = Service(valkey.url, bank, "worker")
    async with service.app:
        await service.send([0])
        await asyncio.sleep(80)
        [outage] = (await service.describe())["outages"]
        assert outage["duration_s"] == pytest.approx(80, abs=1)
        assert len(list_warnings(caplog)) == 2, "its beginning, and one reminder"
        await instance_of(service.app).jobs[0].pause(True)  # the other process is faster
        other_bank = Bank(is_up=True)
        async with Service(valkey.url, other_bank, "worker").app:
            await until(lambda: other_bank.charged, 60)
            await until(lambda: service.health["outage"] is None, 20)
    assert bank.attempts == other_bank.attempts == {1}


@pytest.mark.virtual_time
async def test_waiting_jobs_keep_their_status_their_unique_key_and_their_result(valkey: Server) -> None:
    bank = Bank()
    service = Service(valkey.url, bank, of_function={"result": True})
    async with service.app:
        jobs = [await service.charge.options(unique=f"key-{number}").send(number) for number in range(30)]
        await asyncio.sleep(11)
        assert {(await job.status()).state for job in jobs} == {"waiting"}
        called = bank.calls[-1].number
        assert await jobs[called].cancel()
        other = (called + 1) % 30
        assert (await service.charge.options(unique=f"key-{other}").send(other)).id == jobs[other].id
        bank.is_up = True
        others = [number for number in range(30) if number != called]
        assert [await jobs[number].result(30) for number in others] == others
        await asyncio.sleep(5)
        assert (await jobs[called].status()).state == "cancelled"
        assert (await service.describe())["lag"] == 0
    assert bank.charged == others
    assert bank.attempts == {1}


@pytest.mark.virtual_time
async def test_try_again_and_errors_that_are_not_listed_use_attempts(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    queue = app.queue("work", value=str, retry=RETRY)

    @queue.worker
    async def work(kind: str) -> None:
        if kind == "other":
            raise ValueError(kind)
        raise TryAgain("1s") from ConnectionError()

    async with app:
        await queue.send("other")
        await queue.send("again")
        await until(lambda: app.health()["queues"][0]["dead"] == 2, 10)


@pytest.mark.long
@pytest.mark.virtual_time
@pytest.mark.parametrize("seed", range(4))
async def test_no_good_job_is_lost_or_buried_in_random_outages(valkey: Server, seed: int) -> None:
    chance = random.Random(seed)
    bank = Bank(is_up=True)
    kind = chance.choice(["worker", "functions"])
    services = [Service(valkey.url, bank, kind, concurrency=chance.choice([1, 4, 16])) for _ in range(2)]
    async with services[0].app, services[1].app:
        for number in range(120):
            await services[0].send([-number - 1, number] if number % 30 == 0 else [number])
            if chance.random() < 0.1:
                bank.is_up = not bank.is_up
            await asyncio.sleep(chance.choice([0, 0, 0.1, 3]))
        bank.is_up = True
        await until(lambda: len(bank.charged) >= 120, 30)
        count = 120
        while sum(service.health["dead"] for service in services) < 4:  # only successes show that a job is faulty
            assert count < 220
            await services[0].send([count])
            count += 1
            await asyncio.sleep(3)
    assert bank.charged == list(range(count))


@KINDS
@pytest.mark.parametrize("lock", ["2s", "1m"])
async def test_an_outage_passes_on_the_clock_of_a_test(kind: str, lock: str) -> None:
    bank = Bank()
    service = Service("redis://127.0.0.1:1", bank, kind, lock=lock)
    async with service.app.test() as t:
        await service.send(range(40))
        await t.settle()
        await t.advance(40)
        assert service.health["outage"]["seconds"] == 40
        bank.is_up = True
        await t.advance(RESUME_S + 2)
        assert bank.charged == list(range(40))
        assert bank.attempts == {1}
        assert not await t.records("work.dlq")
        assert t.failures


async def test_a_schedule_goes_on_during_an_outage() -> None:
    app = RedBroker()
    attempts = Counter[int]()
    is_up = False

    @app.queue("work", retry=RETRY).function(every="2s", skip_if_busy=False)
    async def tick(job: Job) -> None:
        if not is_up:
            raise ConnectionError
        attempts[job.attempt] += 1

    async with app.test() as t:
        await t.advance(40)
        is_up = True
        await t.advance(10)
        caught_up_count = attempts[1]
        assert caught_up_count > 10
        await t.advance(10)
        assert t.failures
    assert attempts == {1: caught_up_count + 5}


@pytest.mark.parametrize("own_process", [False, True])
async def test_a_synchronous_function_waits_for_an_outage(valkey: Server, tmp_path: Path, own_process: bool) -> None:
    app = RedBroker(valkey.url)
    queue = app.queue("work", concurrency=2, retry=Retry(attempts=1, outage_on=(FileNotFoundError,)))

    @queue.function(own_process=own_process, result=True)
    def read(job: Job) -> str:
        return f"{(tmp_path / 'mounted').read_text()} in attempt {job.attempt}"

    async with app:
        jobs = [await read.send() for _ in range(3)]
        await until(lambda: app.health()["queues"][0]["outage"])
        (tmp_path / "new").write_text("read")
        (tmp_path / "new").rename(tmp_path / "mounted")
        assert [await job.result(30) for job in jobs] == ["read in attempt 1"] * 3


@pytest.fixture
def own_postgres() -> Iterator[Postgres]:
    with Postgres() as postgres:
        yield postgres


def declare_booking(
    app: RedBroker, url: str, note_call: Callable[[Job], None], *, own_process: bool
) -> tuple[Any, Any]:
    """Return a job function that inserts its number within the inbox, and its engine."""
    queue = app.queue("work", concurrency=4)
    insert = sqlalchemy.text("INSERT INTO bookings VALUES (:number)")
    if "asyncpg" in url:
        async_engine = create_async_engine(url)
        async_inbox = app.inbox(async_engine)

        @queue.function
        async def book_async(number: int, job: Job) -> None:
            note_call(job)
            async with async_engine.begin() as db:
                if await async_inbox.is_new(db, job):
                    await db.execute(insert, {"number": number})

        return book_async, async_engine
    engine = sqlalchemy.create_engine(url)
    inbox = app.inbox(engine)

    @queue.function(own_process=own_process)
    def book(number: int, job: Job) -> None:
        note_call(job)
        with engine.begin() as db:
            if inbox.is_new(db, job):
                db.execute(insert, {"number": number})

    return book, engine


@pytest.mark.parametrize(("driver", "own_process"), [("psycopg", False), ("psycopg", True), ("asyncpg", False)])
async def test_jobs_wait_for_the_database_of_an_inbox_without_an_option(
    valkey: Server, own_postgres: Postgres, tmp_path: Path, driver: str, own_process: bool
) -> None:
    url = own_postgres.new_database(driver)
    referee = sqlalchemy.create_engine(url.replace(driver, "psycopg"), poolclass=sqlalchemy.NullPool)
    with referee.begin() as db:
        db.exec_driver_sql("CREATE TABLE bookings (number int)")
        metadata = sqlalchemy.MetaData()
        outbox_tables(metadata)
        metadata.create_all(db)
    app = RedBroker(valkey.url)
    journal = tmp_path / "attempts"

    def note_call(job: Job) -> None:
        with journal.open("a") as file:
            file.write(f"{job.attempt}\n")

    book, engine = declare_booking(app, url, note_call, own_process=own_process)

    def get_health() -> Any:
        return app.health()["queues"][0]

    async with app:
        for number in range(20):
            await book.send(number)
        await until(lambda: get_health()["handled"] == 20)
        await asyncio.to_thread(own_postgres.stop)
        for number in range(20, 200):
            await book.send(number)
        await until(lambda: get_health()["outage"] and get_health()["outage"]["seconds"] > 1)
        assert len(journal.read_text().split()) - 20 <= 14
        await asyncio.to_thread(own_postgres.start)
        await until(lambda: get_health()["handled"] + get_health()["dead"] == 200)
        assert get_health()["outage"] is None
    disposal = engine.dispose()
    if disposal is not None:
        await disposal
    with referee.connect() as db:
        assert sorted(db.exec_driver_sql("SELECT number FROM bookings").scalars()) == list(range(200))
    assert set(journal.read_text().split()) == {"1"}


@pytest.mark.slow
async def test_a_job_with_an_inbox_uses_no_attempt_if_its_time_ends_in_an_outage(
    valkey: Server, own_postgres: Postgres
) -> None:
    url = own_postgres.new_database("asyncpg")
    metadata = sqlalchemy.MetaData()
    outbox_tables(metadata)
    engine = create_async_engine(url)
    async with engine.begin() as db:
        await db.run_sync(metadata.create_all)
    app = RedBroker(valkey.url)
    attempts = []

    @app.queue("work").function(inbox=app.inbox(engine))
    async def book(job: Job) -> None:
        attempts.append(job.attempt)
        if len(attempts) == 1:
            await asyncio.to_thread(own_postgres.stop)
            raise TimeoutError  # as after `timeout_s`, if the database does not respond

    async with app:
        await book.send()
        await until(lambda: app.health()["queues"][0]["outage"])
        await asyncio.to_thread(own_postgres.start)
        await until(lambda: app.health()["queues"][0]["handled"])
    await engine.dispose()
    assert attempts == [1, 1]


@pytest.mark.parametrize(
    ("retry", "runs_again"),
    [
        (Retry(attempts=1), False),
        (Retry(on=()), False),
        (Retry(on=(KeyError,), outage_on=(KeyError,)), False),
        (Retry(attempts=2), True),
        (Retry(attempts=1, outage_on=(sqlalchemy.exc.OperationalError,)), True),
    ],
    ids=["one attempt", "no error", "another error", "two attempts", "outage_on"],
)
async def test_a_lost_database_repeats_a_job_only_if_its_options_allow_that(
    valkey: Server, retry: Retry, runs_again: bool
) -> None:
    engine = sqlalchemy.create_engine(f"postgresql+psycopg://postgres@127.0.0.1:{free_port()}/away")
    app = RedBroker(valkey.url)
    app.inbox(engine)
    expectations = list[bool]()

    @app.queue("work", retry=retry).function
    def charge_and_book(job: Job) -> None:
        try:
            engine.connect()
        except Exception as error:
            expectations.append(job._expects_outage(error))  # the status of a task of Django depends on it
            raise

    async with app:
        await charge_and_book.send()
        await until(lambda: app.health()["queues"][0]["dead"] or app.health()["queues"][0]["outage"])
        assert app.health()["queues"][0]["dead"] == int(not runs_again)
    assert expectations == [runs_again]


@pytest.mark.virtual_time
async def test_a_busy_key_that_times_out_leaves_slots_for_the_others(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    clock_s = asyncio.get_running_loop().time
    delays_s = []

    @app.queue("webhooks").function(retry=Retry(attempts=2, outage_on=(TimeoutError,)))
    async def deliver(customer: int, sent_s: float) -> None:
        if customer == 0:
            await asyncio.sleep(10)
            raise TimeoutError
        delays_s.append(clock_s() - sent_s)

    async with app:
        for number in range(400):
            customer = 0 if number % 3 == 0 else 1 + number % 20
            await deliver.options(key=str(customer)).send(customer, clock_s())
            await asyncio.sleep(0.2)
        await until(lambda: len(delays_s) == 266, timeout_s=5)
        await until(lambda: app.health()["queues"][0]["dead"], timeout_s=300)
    assert max(delays_s) < 5
