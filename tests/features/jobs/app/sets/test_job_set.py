"""What users of job sets are promised. tests/simulation has the referee with faults."""

import asyncio
import logging
from collections import Counter
from datetime import UTC, date, datetime
from typing import Any

import pytest

from redbroker import DeliveryError, Job, JobError, KafkaError, RedBroker, Retry
from redbroker.features.jobs.app.sets import opening
from redbroker.features.jobs.app.sets.keeper import SetKeeper
from redbroker.features.jobs.storage.changes import QueueChanges
from redbroker.features.jobs.storage.emptying import skip_waiting
from redbroker.features.jobs.storage.job_sets import JobSets
from tests.support.remote_engines import redirect
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


LONG_AGO = datetime(2001, 1, 1, tzinfo=UTC)
TWICE = Retry(attempts=2, backoff_s=0.01)


class Scanner:
    """An app with members and final jobs in two queues. Page 13 fails, and page 99 hangs."""

    def __init__(self, url: str | None = None) -> None:
        self.app = RedBroker(url)
        self.pages = self.app.queue("pages", retry=TWICE, priorities=True)
        self.documents = self.app.queue("documents", retry=TWICE, priorities=True)
        self.runs = Counter[int]()
        self.finals: list[list[tuple[int, str]]] = []
        self.read = self.pages.function(name="read")(self._read)
        self.finish = self.documents.function(name="finish")(self._finish)

    async def _read(self, page: int) -> int:
        self.runs[page] += 1
        if page == 13:
            raise ValueError("torn")
        if page == 99:
            await asyncio.Event().wait()
        return page * 2

    async def _finish(self, job: Job, document: int) -> int:
        members = [member async for member in job.set.members()]
        self.finals.append([(member.arguments["page"], member.state) for member in members])
        return sum(member.result or 0 for member in members)

    async def scan(self, *pages: int, document: int = 1, **options: Any) -> Any:
        async with self.finish.open_set(document) as job_set:
            for page in pages:
                await job_set.add(self.read.options(**options), page)
        return job_set


async def list_set_keys(engine: Any) -> list[bytes]:
    keys = [f"rb:{{documents:0}}:{name}".encode() for name in ("sets", "set_members", "set_times")]
    return [key for key in keys if await engine.storage.call(key, "EXISTS", key)]


async def do_nothing(*_: object) -> None: ...


@pytest.mark.parametrize("way", ["valkey", "worker", "cluster"])
async def test_the_final_job_learns_each_outcome(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    server = request.getfixturevalue("cluster" if way == "cluster" else "valkey")
    if way == "worker":
        redirect(monkeypatch, server, kafka=None)
    scanner = Scanner(server.url)
    async with scanner.app as app:
        async with scanner.finish.options(priority="high").open_set(1) as job_set:
            await job_set.add(scanner.read, 1)
            await job_set.add(scanner.read.options(priority="low"), 1)
            await job_set.add(scanner.read, 13)
            await job_set.add(scanner.read.options(expires=LONG_AGO), 3)
            hanging_id = await job_set.add(scanner.read, 99)
            assert (await job_set.status()).state == "open"
        await until(lambda: scanner.runs[99])
        assert (await job_set.final.status()).state == "waiting"
        await app.job(hanging_id).cancel()
        assert await job_set.final.result() == 4
        status = await app.job_set(job_set.id).status()
        errors = [member.error async for member in job_set.members()]
        assert not await job_set.cancel()
    assert scanner.finals == [[(1, "succeeded"), (1, "succeeded"), (13, "failed"), (3, "expired"), (99, "cancelled")]]
    assert errors == [None, None, "ValueError: torn", None, None]
    assert (status.state, status.total, status.unfinished, status.is_cancelled) == ("finished", 5, 0, False)
    assert (status.succeeded, status.failed, status.expired, status.cancelled) == (2, 1, 1, 1)


@pytest.mark.parametrize("width", [0, 250])
async def test_members_keep_their_order(valkey: Server, caplog: pytest.LogCaptureFixture, width: int) -> None:
    scanner = Scanner(valkey.url)
    pages = range(100, 100 + width)
    async with scanner.app:
        caplog.clear()
        async with scanner.finish.open_set(1) as job_set:
            await asyncio.gather(*(job_set.add(scanner.read, page) for page in pages))
        await job_set.final.result()
    assert scanner.finals == [[(page, "succeeded") for page in pages]]
    assert scanner.runs == Counter(pages)
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize("own_process", [False, True])
async def test_retried_creators_and_members_add_nothing_twice(valkey: Server, own_process: bool) -> None:
    scanner = Scanner(valkey.url)
    declare = scanner.documents.function(own_process=own_process, result=True, retry=Retry(backoff_s=0.01))

    @declare
    def unpack(job: Job, page: int) -> None:
        for inner in [5, 6, 6] if job.attempt == 1 else [6, 7, 6, 5]:
            job.set.blocking.add(scanner.read, inner)
        assert job.attempt > 1

    @declare
    def split(job: Job) -> str:
        with scanner.finish.open_set(1) as job_set:
            job_set.add(scanner.read, 1)
            assert job.attempt > 1
            job_set.add(unpack, 2)
        assert job.attempt > 2 and not job_set.is_new
        return job_set.id

    async with scanner.app as app:
        sent = await split.send()
        await app.job_set(await sent.result()).final.result()
    assert scanner.runs == {1: 1, 5: 1, 6: 2, 7: 1}
    assert scanner.finals == [[(page, "succeeded") for page in (1, 2, 5, 6, 6, 7)]]


async def test_a_retried_handler_finds_its_sets_and_another_record_does_not() -> None:
    scanner = Scanner()
    uploads = scanner.app.topic("uploads", value=int)
    calls = []

    @uploads.subscribe(group="scanner", retry=Retry(backoff_s=60))
    async def scan(page: int) -> None:
        calls.append(page)
        await scanner.scan(page)
        await scanner.scan(page + 1)  # the same final call, but another set
        assert len(calls) > 1

    async with scanner.app.test() as t:
        await t.send(uploads, 1)
        await t.advance(120)
        assert (calls, scanner.runs) == ([1, 1], {1: 1, 2: 1})
        await t.send(uploads, 1)
        assert t.failures
    assert (scanner.runs, len(scanner.finals)) == ({1: 2, 2: 2}, 4)


async def test_a_unique_key_allows_one_running_set() -> None:
    scanner = Scanner()
    scanner.finish = scanner.finish.options(unique="a")
    async with scanner.app.test() as t:
        async with scanner.finish.open_set(1) as slower:
            await slower.add(scanner.read, 1)
            first = await scanner.scan(2, delay="1m")
        later = await scanner.scan(3)
        assert (slower.id, slower.is_new, later.id, later.is_new) == (first.id, False, first.id, False)
        await t.advance(60)
        assert (await scanner.scan(4)).is_new
        await t.settle()
    assert scanner.finals == [[(2, "succeeded")], [(4, "succeeded")]]


async def test_cancel_ends_delayed_and_running_members() -> None:
    scanner = Scanner()
    async with scanner.app.test() as t:
        async with scanner.finish.open_set(1) as job_set:
            await job_set.add(scanner.read, 99)
            for page in range(20):
                await job_set.add(scanner.read.options(delay="1d"), page)
        await until(lambda: scanner.runs)
        assert await job_set.cancel()
        await t.settle()
        status = await job_set.status()
        assert (status.is_cancelled, status.cancelled, len(scanner.finals)) == (True, 21, 1)
        await t.advance("2d")
    assert scanner.runs == {99: 1}


@pytest.mark.virtual_time
async def test_no_member_of_a_cancelled_set_starts_although_no_process_checks_the_set(valkey: Server) -> None:
    scanner = Scanner(valkey.url)
    async with scanner.app.sending():
        job_set = await scanner.scan(1, 2)
        await job_set.cancel()
    reader = RedBroker(valkey.url)
    reader.queue("pages", priorities=True).function(name="read")(scanner._read)
    async with reader:
        await asyncio.sleep(5)
        assert (await reader.job_set(job_set.id).status()).cancelled == 2
    assert not scanner.runs


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("owner", "step"),
    [(opening, "send_unsent_members"), (SetKeeper, "report_end"), (JobSets, "finish")],
    ids=["send", "report", "finish"],
)
async def test_a_step_that_a_process_leaves_out_is_made_up_for(valkey: Server, owner: Any, step: str) -> None:
    scanner = Scanner(valkey.url)
    async with scanner.app:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(owner, step, do_nothing)
            job_set = await scanner.scan(*range(20, 40))
            await asyncio.sleep(3)
        assert not scanner.finals
        assert await job_set.final.result() == sum(range(40, 80, 2))
    assert (scanner.runs, len(scanner.finals)) == (Counter(range(20, 40)), 1)


@pytest.mark.virtual_time
@pytest.mark.parametrize(("removal", "state"), [("empty", "cancelled"), ("delete", "failed")])
async def test_a_set_does_not_wait_for_removed_members(valkey: Server, removal: str, state: str) -> None:
    scanner = Scanner(valkey.url)
    async with scanner.app.sending():
        job_set = await scanner.scan(1, 2)
        delayed_set = await scanner.scan(1, 2, delay="1h")
        engine: Any = scanner.app.connection.engine
        topic = engine.topics.get("pages")
        await engine.log.append_due(topic, 0)
        if removal == "empty":
            await QueueChanges(engine, "pages").remove_delayed(topic, 0)
            await skip_waiting(engine, topic, 0, "pages")
        else:
            await engine.topics.delete("pages")
    async with scanner.app:
        await job_set.final.result()
        await delayed_set.final.result()
    assert scanner.finals == [[(1, state), (2, state)]] * 2


async def test_finished_discarded_and_abandoned_sets_leave_nothing_in_redis() -> None:
    scanner = Scanner()
    async with scanner.app.test() as t:
        finished = await scanner.scan(1)
        with pytest.raises(TypeError):
            await scanner.scan(*range(101), "no page")
        block = scanner.finish.open_set(2)
        abandoned = await block.__aenter__()
        await abandoned.add(scanner.read, 2)
        await t.advance("23h")
        assert await finished.status() and await abandoned.status()
        await t.advance("2h")
        while await list_set_keys(t.engine):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        with pytest.raises(KafkaError, match="create it again"):
            await block.__aexit__(None, None, None)
        with pytest.raises(JobError, match="no job set"):
            await anext(finished.members())
    assert (scanner.runs, len(scanner.finals)) == ({1: 1}, 1)


def test_synchronous_code_gets_the_annotated_types() -> None:
    app = RedBroker()
    queue = app.queue("days")

    @queue.function
    def first_of_month(day: date) -> date:
        return day.replace(day=1)

    @queue.function(retry=Retry(attempts=1))
    def finish(job: Job) -> None:
        job.set.blocking.add(first_of_month, date.min)

    with app.test() as t:
        with finish.open_set() as days:
            days.add(first_of_month, date(2030, 5, 17))
        t.advance("3d")  # the final job has failed, so the set stays for its redrive
        [member] = days.members()
        assert (member.arguments, member.result) == ({"day": date(2030, 5, 17)}, date(2030, 5, 1))
        assert "only its members can add" in str(t.failures[0][1])


async def test_mistakes_name_their_fix() -> None:
    scanner = Scanner()
    async with scanner.app.test() as t:
        with pytest.raises(ValueError, match="delay the members"):
            scanner.finish.options(delay="1s").open_set(1)
        for options in {"unique": "a"}, {"every": "1h"}:
            with pytest.raises(ValueError, match="Fix"):
                await scanner.scan(1, **options)
        with pytest.raises(DeliveryError):
            await scanner.scan(1, key="k" * 2_000_000)
        async with scanner.finish.open_set(1) as job_set:
            with pytest.raises(TypeError, match="takes a job function"):
                await job_set.add(print, 1)
            with pytest.raises(ValueError, match="another app"):
                await job_set.add(Scanner().read, 1)
            job_set.add(scanner.read, 2).close()  # without `await`
        with pytest.raises(RuntimeError, match="is closed"):
            await job_set.add(scanner.read, 1)
        for id in "", "../x", f"documents:{'0' * 16}", f"other:{'0' * 16}":
            unknown = scanner.app.job_set(id)
            assert (await unknown.status(), await unknown.cancel(), await unknown.final.status()) == (None, False, None)
        await t.settle()
    assert scanner.finals == [[(2, "succeeded")]]


async def test_a_transaction_cannot_open_a_set() -> None:
    scanner = Scanner()
    uploads = scanner.app.topic("uploads", value=int)

    @uploads.subscribe(group="scanner", exactly_once=True, dlq="uploads.dlq")
    async def scan(page: int) -> None:
        await scanner.scan(page)

    async with scanner.app.test() as t:
        await t.send(uploads, 1)
        assert "open the set in that job" in str(t.failures[0][1])
    assert not scanner.runs
