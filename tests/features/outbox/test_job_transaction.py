"""A job with `inbox=`: its changes and its sends happen together, and once."""

import asyncio
import contextlib
import functools
import json
import os
import random
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import registry

from redbroker import Job, JobError, RedBroker, Retry, TryAgain
from redbroker.features.jobs.rules.records import read_lasting_id
from redbroker.features.outbox import inbox as inbox_module
from tests.features.outbox.test_inbox import run_dlq
from tests.features.outbox.test_repairs import restore as restart_with
from tests.features.outbox.test_repairs import save
from tests.support.outbox_service import METADATA, column, django_database
from tests.support.programs import ROOT
from tests.support.servers import Server
from tests.support.waiting import until
from tests.support.worker_process import running_workers

BILL = sa.text("INSERT INTO invoices (number) VALUES (:number)")
INVOICES = "SELECT number FROM invoices ORDER BY id"
MARKS = "SELECT id FROM redbroker_inbox"
WAITING = "SELECT id FROM redbroker_outbox"
DRIVERS = ["psycopg", "asyncpg", "pg8000", "pysqlite", "aiosqlite"]
sqlite = pytest.mark.parametrize("driver", ["pysqlite"])


@pytest.mark.slow
@pytest.mark.parametrize("driver", DRIVERS)
async def test_each_job_has_all_its_effects_once_or_none(database: Any, engine: sa.Engine) -> None:
    draw = random.Random(3)
    outcomes = ["raises", "tries again", "commits", "fails after its commit"]
    plans = {number: draw.choices(outcomes, weights=[3, 2, 1, 2], k=3) for number in range(14)}
    app = RedBroker()
    app.outbox(database)
    sent = app.topic("sent", value=int, partitions=1)
    failed: list[int] = []
    queue = app.queue("bills", retry=Retry(attempts=3), on_failure=lambda _, call, __: failed.append(call["number"]))

    @app.around_job
    async def fail_late(job: Job) -> Any:
        yield
        if plans[int(job.key or "")][job.attempt - 1] == "fails after its commit":
            raise ValueError

    def finish(job: Job, number: int) -> None:
        _ = sent.send(-number)
        match plans[number][job.attempt - 1]:
            case "raises":
                raise ValueError
            case "tries again":
                raise TryAgain("1s")

    def bill(job: Job, number: int) -> None:
        job.db.execute(BILL, {"number": number})
        job.db.commit()
        sent.blocking.send(number)
        finish(job, number)

    async def bill_async(job: Job, number: int) -> None:
        await job.db.execute(BILL, {"number": number})
        await job.db.commit()
        await sent.send(number)
        finish(job, number)

    declare = queue.function(inbox=app.inbox(database), key="{number}")
    function: Any = declare(bill) if database is engine else declare(bill_async)
    succeeding = [number for number, plan in plans.items() if any("commit" in outcome for outcome in plan)]
    assert any(plan[2] == outcomes[3] and set(plan[:2]) <= set(outcomes[:2]) for plan in plans.values())
    async with app.test() as t:
        for number in plans:
            await function.send(number)
            await t.advance(60)
        assert await t.sent(sent) == [value for number in succeeding for value in (number, -number)]
        assert len(await t.records("bills.dlq")) == len(failed) > 0
        assert t.failures
    assert column(engine, INVOICES) == succeeding
    assert failed == [number for number in plans if number not in succeeding]
    assert len(column(engine, MARKS)) == len(succeeding)


KILLED_SERVICE = """
import asyncio, json, os, sys
import sqlalchemy as sa
from redbroker import Job, RedBroker, Retry

storage, url, plans = sys.argv[1:]
engine = sa.create_engine(url)
app = RedBroker(storage)
app.outbox(engine)
sent = app.topic("sent", value=int, partitions=1)
bills = app.queue("bills", value=int, lock="1s", retry=Retry(attempts=3, backoff_s=0.01))

def get_step(job):
    return json.loads(plans)[job.key][job.attempt - 1]

@app.around_job
def die_after_commit(job: Job):
    yield
    if get_step(job) == "dies after its commit":
        os._exit(9)

@bills.worker(inbox=app.inbox(engine), concurrency=1)
def bill(number: int, job: Job) -> int:
    job.db.execute(sa.text("INSERT INTO invoices (number) VALUES (:number)"), {"number": number})
    sent.blocking.send(number)
    if get_step(job) == "raises":
        raise ValueError
    if get_step(job) == "dies before its commit":
        os._exit(9)
    return number

async def main():
    async with app:
        await asyncio.sleep(60)

asyncio.run(main())
"""


@pytest.mark.long
async def test_a_job_counts_once_through_kills_and_copies(valkey: Server, url: sa.URL, engine: sa.Engine) -> None:
    draw = random.Random(5)
    steps = ["raises", "dies before its commit", "dies after its commit", "commits"]
    plans = {str(number): [*draw.choices(steps, weights=[3, 1, 1, 2], k=2), "commits"] for number in range(6)}
    plans["6"] = ["raises", "raises", "dies after its commit"]
    plans["7"] = ["dies before its commit", "dies after its commit", "raises"]
    app = RedBroker(valkey.url)
    bills = app.queue("bills", value=int)
    received: list[int] = []
    sent = app.topic("sent", value=int, partitions=1)
    sent.subscribe(group="next", inbox=app.inbox(engine))(lambda number: received.append(number))
    command = [sys.executable, "-c", KILLED_SERVICE, valkey.url, str(url), json.dumps(plans)]
    start_service = functools.partial(subprocess.Popen, command, cwd=ROOT)
    services = [start_service()]

    async def run_until(condition: Callable[[], Any]) -> None:
        def restart_and_check() -> Any:
            if services[-1].poll() is not None:
                assert services[-1].returncode == 9
                services.append(start_service())
            return condition()

        await until(restart_and_check, 40)

    try:
        async with app:
            for key, plan in plans.items():
                job = await bills.send(int(key), key=key, result=True)
                result = asyncio.create_task(job.result())
                await run_until(result.done)
                if next(step for step in plan if step in steps[2:]) == "commits":
                    assert result.result() == int(key)
                else:
                    assert "has succeeded, but its result is lost" in str(result.exception())
                assert (await job.status()).state == "succeeded"
                await app.send("bills", int(key), key=key.encode(), headers={"job-id": job.id})
            await bills.send(0, key="0")  # with equal arguments, it is another job
            await run_until(lambda: len(received) > len(plans))
    finally:
        services[-1].kill()
        services[-1].wait()
    assert column(engine, INVOICES) == [*range(8), 0]
    assert sorted(received) == [0, *range(8)]


def take_backup(valkey: Server) -> Callable[[], None]:
    """Return a function that puts the keys back as they are now. No app may run meanwhile."""
    dumps = {key: valkey.command("DUMP", key) for key in valkey.command("KEYS", "*")}

    def restore() -> None:
        valkey.command("DEL", *valkey.command("KEYS", "*"))
        valkey.commands(*[("RESTORE", key, 0, dump) for key, dump in dumps.items() if dump])

    return restore


@pytest.mark.long
@sqlite
@pytest.mark.parametrize("skip_if_busy", [True, False])
async def test_each_time_of_a_schedule_counts_once_if_redis_goes_back(
    valkey: Server, engine: sa.Engine, skip_if_busy: bool
) -> None:
    period_s = 4
    app = RedBroker(valkey.url)
    queue = app.queue("reports")
    other = queue.function(name="other")(lambda: None)
    sender = RedBroker(valkey.url)

    @queue.function(every=period_s, skip_if_busy=skip_if_busy, inbox=app.inbox(engine))
    def report(job: Job) -> None:
        job.db.execute(BILL, {"number": int(job.sent_at.timestamp())})

    await asyncio.sleep(period_s - time.time() % period_s)
    async with app:
        first_s = (int(time.time()) // period_s + 1) * period_s
    restore = take_backup(valkey)
    for time_s in (first_s, first_s, first_s + period_s):  # the third one is missed while Redis is away
        restore()
        await asyncio.sleep(time_s - time.time())
        other_count = len(column(engine, INVOICES))
        async with sender:  # these jobs move that of the schedule to another position
            for _ in range(other_count):
                await sender.send("reports", other.signature.encode((), {}))
        async with app:
            await until(lambda count=other_count: count_jobs(app) > count)
    assert column(engine, INVOICES) == [first_s, first_s + period_s]


def count_jobs(app: RedBroker) -> int:
    [health] = app.health()["queues"]
    return int(health["handled"] + health["inbox_skipped"])


@pytest.mark.slow
@sqlite
async def test_equal_delayed_jobs_count_once_each_at_other_positions(valkey: Server, engine: sa.Engine) -> None:
    app = RedBroker(valkey.url)
    bills = app.queue("bills", value=int)
    run_ids: list[str] = []
    bills.worker(inbox=app.inbox(engine))(lambda _, job: run_ids.append(job.id))
    sender = RedBroker(valkey.url)
    sent_bills = sender.queue("bills", value=int)
    due = datetime.fromtimestamp(time.time() + 1, UTC)
    async with sender:
        first = await sent_bills.send(1, at=due)
    restore = take_backup(valkey)
    async with sender:
        lost = await sent_bills.send(0)  # Redis will lose it
    async with app:
        await until(lambda: count_jobs(app) == 2)
    restore()
    async with sender:
        second = await sent_bills.send(1, at=due)  # it gets the position that the first has had
    async with app:
        await until(lambda: count_jobs(app) == 2)
    assert sorted(run_ids) == sorted([first.id, lost.id, second.id])


@pytest.mark.slow
@sqlite
async def test_a_redriven_job_is_its_original_and_a_later_one_with_its_key_is_not(
    valkey: Server, engine: sa.Engine
) -> None:
    app = RedBroker(valkey.unix_url)
    bills = app.queue("bills", value=int, retry=Retry(attempts=1), priorities=True)
    is_broken = True

    @bills.worker(inbox=app.inbox(engine))
    def bill(number: int, job: Job) -> None:
        assert not (is_broken or job.headers)
        job.db.execute(BILL, {"number": number})

    async with app:
        await bills.send(1, unique="one", priority="high")
        await bills.send(2, priority="low")
        await until(lambda: app.health()["queues"][0]["dead"] == 2)
        is_broken = False
        await run_dlq(valkey, "resend", "bills.dlq", "0:0", "0:1")
        await until(lambda: count_jobs(app) == 2)
        await run_dlq(valkey, "resend", "bills.dlq", "0:0", "0:1")
        await until(lambda: count_jobs(app) == 4)
    async with app:  # the stop has waited for the acknowledgements, which free the key
        await bills.send(1, unique="one", priority="high")
        await until(lambda: count_jobs(app) == 1)
    assert sorted(column(engine, INVOICES)) == [1, 1, 2]


@pytest.mark.slow
@sqlite
@pytest.mark.parametrize("case", ["both are lost", "the first is in the backup", "the second is new"])
async def test_a_job_that_will_be_skipped_stands_for_no_other_with_its_unique_key(engine: sa.Engine, case: str) -> None:
    def add(number: int) -> None:
        with engine.begin() as db:
            outbox.add(db, bills, number, unique="one")

    async def wait_for_relay(count: int) -> None:
        await until(lambda: app.health()["outbox"]["sent"] >= count and not column(engine, WAITING), 30)

    with Server() as server:
        app = RedBroker(server.url)
        outbox = app.outbox(engine, lock="1s")
        bills = app.queue("bills", value=int, lock="1s")  # a backup can have a locked job
        bills.worker(inbox=app.inbox(engine))(lambda number, job: job.db.execute(BILL, {"number": number}))
        may_run = asyncio.Event()

        @app.around_job
        async def wait_for_test(_: Job) -> Any:
            await may_run.wait()
            yield

        async with app:
            snapshot = save(server)
            add(1)
            add(-1)  # a duplicate, which must stay one
            await wait_for_relay(2)
            snapshot = save(server) if case == "the first is in the backup" else snapshot
            may_run.set()
            await until(lambda: count_jobs(app) == 1)
        may_run.clear()
        if case != "the second is new":
            relay = RedBroker(server.url)  # it has no worker
            relay.queue("bills", value=int, lock="1s")
            relay.outbox(engine, lock="1s")
            add(2)
            async with relay:
                await until(lambda: not column(engine, WAITING), 30)
        await restart_with(server, snapshot)
        if case == "the second is new":
            add(2)
        async with app:
            await wait_for_relay(1 if case == "the first is in the backup" else 2)
            may_run.set()
            await until(lambda: count_jobs(app) == 2, 30)
    assert column(engine, INVOICES) == [1, 2]


@pytest.mark.slow
@sqlite
@pytest.mark.parametrize(("scheme", "has_run"), [("redis", True), ("redis", False), ("kafka", True)])
async def test_a_job_of_the_backup_stands_for_a_new_one_only_if_it_has_not_run(
    engine: sa.Engine, scheme: str, has_run: bool
) -> None:
    async def add(number: int) -> None:
        with engine.begin() as db:
            outbox.add(db, bills, number, unique="one")
        await until(lambda: not column(engine, WAITING), 30)

    with Server() as server, contextlib.ExitStack() as stack:
        url = server.url
        if scheme == "kafka":
            [worker] = stack.enter_context(running_workers(server.url, count=1))
            url = f"kafka://{worker.address}"
        app = RedBroker(url)
        outbox = app.outbox(engine, lock="1s")
        bills = app.queue("bills", value=int)
        declare = bills.worker(inbox=app.inbox(engine), drain_s=0)
        declare(lambda number, job: job.db.execute(BILL, {"number": number}))
        may_run = asyncio.Event()

        @app.around_job
        async def wait_for_test(_: Job) -> Any:
            await may_run.wait()
            yield

        async with app:
            await add(1)
        snapshot = save(server)
        if has_run:
            may_run.set()
            async with app:
                await until(lambda: count_jobs(app) == 1)
            may_run.clear()
        await restart_with(server, snapshot)
        async with app:
            await add(2)
            duplicate_count = len(server.command("KEYS", "*:result"))  # only the id of a duplicate has a state
            assert duplicate_count == (0 if has_run else 1)
            may_run.set()
            await until(lambda: count_jobs(app) == 1 + has_run, 30)
    assert column(engine, INVOICES) == ([1, 2] if has_run else [1])


@pytest.mark.slow
@sqlite
async def test_jobs_and_schedules_count_once_through_the_kafka_port(valkey: Server, engine: sa.Engine) -> None:
    with running_workers(valkey.url, count=1) as [worker]:
        app = RedBroker(f"kafka://{worker.address}")
        app.outbox(engine)
        inbox = app.inbox(engine)
        queue = app.queue("bills", retry=Retry(attempts=1))
        times: list[datetime] = []

        @queue.function(inbox=inbox, result=True)
        def bill(job: Job, number: int) -> int:
            job.db.execute(BILL, {"number": number})
            if number == 1:
                bill.options(delay=0.1, unique="next").blocking.send(2)
            return number

        @queue.function(every=1, inbox=inbox)
        def report(job: Job) -> None:
            assert read_lasting_id(job.record)
            times.append(job.sent_at)

        async with app:
            job = await bill.send(1)
            assert await job.result() == 1
            await app.send("bills", bill.signature.encode((1,), {}), headers={"job-id": job.id})
            await until(lambda: app.health()["queues"][0]["inbox_skipped"], 30)
            await until(lambda: len(set(times)) > 1 and len(column(engine, INVOICES)) > 1, 30)
    assert column(engine, INVOICES) == [1, 2]


@sqlite
@pytest.mark.slow
@pytest.mark.parametrize("ways", ["0.12.0, option", "0.12.0, is_new", "is_new, 0.12.0", "is_new, option"])
async def test_a_job_stays_known_when_its_code_changes(
    engine: sa.Engine, monkeypatch: pytest.MonkeyPatch, ways: str
) -> None:
    for way in ways.split(", "):
        app = RedBroker()
        inbox = app.inbox(engine)

        def bill(number: int, job: Job, way: str = way, inbox: Any = inbox) -> None:
            if way == "option":
                job.db.execute(BILL, {"number": number})
                return
            with engine.begin() as db:
                if inbox.is_new(db, job):
                    db.execute(BILL, {"number": number})

        app.queue("bills", value=int).worker(inbox=inbox if way == "option" else None)(bill)
        with monkeypatch.context() as patch:
            if way == "0.12.0":  # it knows such a job by its position
                patch.setattr(inbox_module, "read_lasting_id", lambda _: None)
            async with app.test(start=datetime(2030, 1, 1, tzinfo=UTC)) as t:
                await t.send("bills", 1, headers={"job-id": "a" * 16})
                assert count_jobs(app)
    assert column(engine, INVOICES) == [1]


@dataclass
class Invoice:
    number: int
    id: int | None = None


registry().map_imperatively(Invoice, METADATA.tables["invoices"])


@pytest.mark.slow
@pytest.mark.parametrize("driver", ["pysqlite", "aiosqlite"])
async def test_a_result_is_that_of_the_first_run(database: Any, engine: sa.Engine) -> None:
    def bill(number: int, job: Job) -> Invoice:
        invoice = Invoice(number)
        job.db.add(invoice)
        return invoice

    async def bill_async(number: int, job: Job) -> Invoice:
        return bill(number, job)

    app = RedBroker()
    bills = app.queue("bills", value=int)
    bills.worker(inbox=app.inbox(database))(bill if database is engine else bill_async)
    async with app.test() as t:
        job = await bills.send(7, result=True)
        await t.settle()
        await t.send("bills", 7, headers={"job-id": job.id, "job-result": ""})
        assert app.health()["queues"][0]["inbox_skipped"] == 1
        assert await job.result() == Invoice(7, id=1)
        assert await bills.request(8) == Invoice(8, id=2)


@pytest.mark.slow
@sqlite
async def test_a_member_that_has_lost_its_result_has_succeeded(engine: sa.Engine) -> None:
    app = RedBroker()
    inbox = app.inbox(engine)
    queue = app.queue("bills")

    @app.around_job
    def fail_after_commit(job: Job) -> Any:
        yield
        assert job.attempt > 1

    @queue.function(inbox=inbox)
    def bill(job: Job) -> int:
        job.db.execute(BILL, {"number": 1})
        return 1

    @queue.function(inbox=inbox)
    def close(job: Job) -> None:
        assert job.set is not None
        [member] = job.set.blocking.members()
        assert (member.state, member.result) == ("succeeded", None) and "result is lost" in str(member.error)
        job.db.execute(BILL, {"number": 2})

    async with app.test() as t:
        async with close.open_set() as job_set:
            await job_set.add(bill)
        await t.advance(60)
        assert await job_set.final.result() is None  # its annotation says so
        assert len(t.failures) == 2
    assert column(engine, INVOICES) == [1, 2]


@pytest.mark.slow
@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
@pytest.mark.parametrize("ending", ["cancelled", "timed out"])
async def test_an_interrupted_job_is_rolled_back(valkey: Server, database: Any, engine: sa.Engine, ending: str) -> None:
    app = RedBroker(valkey.url)
    bills = app.queue("bills", value=int, retry=Retry(attempts=1))
    steps = []

    def bill(number: int, job: Job) -> None:
        job.db.execute(BILL, {"number": number})
        steps.append("began")
        while "ended" not in steps:  # after a timeout, the thread runs to its end
            job.raise_if_cancelled()
            time.sleep(0.01)

    async def bill_async(number: int, job: Job) -> None:
        await job.db.execute(BILL, {"number": number})
        steps.append("began")
        await asyncio.sleep(60)

    bills.worker(inbox=app.inbox(database))(bill if database is engine else bill_async)
    async with app:
        job = await bills.send(1, result=True, timeout_s=0.5 if ending == "timed out" else None)
        if ending == "cancelled":
            await until(lambda: steps)
            assert await job.cancel()
        with pytest.raises(JobError, match="cancelled" if ending == "cancelled" else "timeout_s"):
            await job.result()
        steps.append("ended")
        with engine.begin() as db:
            db.exec_driver_sql("LOCK redbroker_inbox")  # this waits for the end of its transaction
    assert column(engine, INVOICES) == column(engine, MARKS) == []


@pytest.mark.long
async def test_a_child_has_the_transaction(valkey: Server, engine: sa.Engine) -> None:
    app = RedBroker(valkey.url)
    app.outbox(engine)
    sent = app.topic("sent", value=int, partitions=1)
    received: list[int] = []
    sent.subscribe(group="next")(lambda number: received.append(number))
    bills = app.queue("bills", value=int, own_process=True, retry=Retry(attempts=2, backoff_s=0.01))
    kills = {1: [(1, "before")], 2: [(1, "after")], 3: [(1, "before"), (2, "after")]}

    def die(job: Job, when: str) -> None:
        if (job.attempt, when) in kills.get(int(job.record.value), []):
            os._exit(9)

    @app.around_job
    def die_after_commit(job: Job) -> Any:
        yield
        die(job, "after")

    @bills.worker(inbox=app.inbox(engine), timeout_s=30)
    def bill(number: int, job: Job) -> int:
        job.db.execute(BILL, {"number": number})
        sent.blocking.send(number)
        _ = sent.send(number + 10)
        die(job, "before")
        return number

    async with app:
        for number in range(4):
            job = await bills.send(number, result=True)
            if number < 2:
                assert await job.result() == number
            else:
                with pytest.raises(JobError, match="result is lost"):
                    await job.result()
        await until(lambda: len(received) >= 8)
        [health] = app.health()["queues"]
    assert column(engine, INVOICES) == [0, 1, 2, 3]
    assert sorted(received) == [0, 1, 2, 3, 10, 11, 12, 13]
    assert [health[count] for count in ("handled", "inbox_skipped", "retried", "dead")] == [2, 2, 3, 0]


DJANGO_SERVICE = """
import json, sys
import django
from django.conf import settings
from django.db import connection
from redbroker import Job, RedBroker, Retry

settings.configure(DATABASES={"default": json.loads(sys.argv[1])})
django.setup()
app = RedBroker()
app.outbox("default")
sent = app.topic("sent", value=int, partitions=1)

@app.around_job
def fail_after_commit(job: Job):
    yield
    raise ValueError

@app.queue("bills", retry=Retry(attempts=2)).function(inbox=app.inbox("default"))
def bill(job: Job, number: int) -> None:
    connection.cursor().execute("INSERT INTO invoices (number) VALUES (%s)", [number])
    sent.blocking.send(number)
    assert job.attempt == number

with app.test() as t:
    for number in (1, 2, 3):
        bill.blocking.send(number)
        t.advance(60)
    print(t.sent(sent), len(t.records("bills.dlq")), bool(t.failures))
"""


@pytest.mark.slow
@pytest.mark.parametrize("driver", ["psycopg", "pysqlite"])
def test_with_django(url: sa.URL, engine: sa.Engine) -> None:
    command = [sys.executable, "-c", DJANGO_SERVICE, json.dumps(django_database(url))]
    process = subprocess.run(command, capture_output=True, text=True, check=False)
    assert process.stdout == "[1, 2] 1 True\n", process.stderr
    assert column(engine, INVOICES) == [1, 2]


def write_beside(job: Job, engine: sa.Engine) -> None:
    with engine.begin() as db:
        db.execute(BILL, {"number": 2})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda job, engine, *_: write_beside(job, engine), "inbox="),
        (lambda job, *_: job.db.rollback(), "closed transaction"),
        (lambda job, *_: job.db.connection().commit(), "remove the commit"),
        (lambda job, _, inbox, __: inbox.is_new(job.db, job), "remove the call of is_new"),
        (lambda job, _, __, other: other.blocking.send(), "app.outbox"),
        (lambda job, _, __, other: other.blocking.request(), "cannot wait for a reply"),
        (lambda job, _, __, other: other.open_set().__enter__(), "open the set in that job"),
        (lambda job, _, __, other: job.set.blocking.add(other), "cannot add a member"),
    ],
)
async def test_a_mistake_fails_the_job(engine: sa.Engine, mistake: Callable[..., Any], message: str) -> None:
    app = RedBroker()
    inbox = app.inbox(engine)
    queue = app.queue("bills", retry=Retry(attempts=1))
    other = queue.function(name="other")(lambda: None)

    @queue.function(inbox=inbox)
    def bill(job: Job) -> None:
        job.db.execute(BILL, {"number": 1})
        mistake(job, engine, inbox, other)

    async with app.test() as t:
        async with other.open_set() as job_set:
            await job_set.add(bill)
        await t.settle()
        [letter] = await t.records("bills.dlq")
    assert message in dict(letter.headers)["redbroker-cause"].decode()
    assert column(engine, INVOICES) == column(engine, MARKS) == []


@sqlite
def test_an_unfit_inbox_is_refused_when_it_is_declared(engine: sa.Engine) -> None:
    app = RedBroker()
    queue = app.queue("bills")
    async_inbox = app.inbox(create_async_engine(str(engine.url).replace("pysqlite", "aiosqlite")))
    no_inbox: Any = engine

    async def bill(job: Job) -> None: ...

    with pytest.raises(TypeError, match=r"what app\.inbox"):
        queue.function(inbox=no_inbox)
    with pytest.raises(ValueError, match="another app"):
        queue.worker(inbox=RedBroker().inbox(engine))(lambda value: None)
    with pytest.raises(TypeError, match="write `def`"):
        queue.function(inbox=app.inbox(engine))(bill)
    with pytest.raises(TypeError, match="write `async def`"):
        queue.worker(inbox=async_inbox)(lambda value: None)
    with pytest.raises(TypeError, match="remove own_process"):
        queue.worker(inbox=async_inbox, own_process=True)(lambda value: None)
    with pytest.raises(RuntimeError, match="send it as a job"):
        queue.function(inbox=app.inbox(engine), name="direct")(use_database)()


def use_database(job: Job) -> None:
    job.db.flush()
