"""The next set with a unique key starts when the last final job has ended, or at once if it comes from that job."""

import asyncio
import contextvars
from typing import Any

import pytest

from redbroker import Context, JobError, RedBroker, Retry
from redbroker.admin.dead_letters.resending import Selection, resend
from redbroker.admin.dead_letters.senders import RedisSender
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.features.jobs.app.sets.keeper import SetKeeper
from redbroker.features.jobs.storage.changes import QueueChanges
from redbroker.features.jobs.storage.emptying import skip_waiting
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.wire.records import Record, build_batch
from tests.features.jobs.app.sets.test_job_set import LONG_AGO, Scanner
from tests.support.remote_engines import redirect
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def open_set(function: Any, *arguments: Any, unique: str = "a", **options: Any) -> Any:
    async with function.options(unique=unique, **options).open_set(*arguments) as job_set:
        return job_set


async def has_started(job_set: Any) -> bool:
    """Return whether a set without members has sent its final job."""
    status = await job_set.status()
    return bool(status.state == "finished")


@pytest.mark.parametrize("way", ["valkey", "worker", "cluster"])
async def test_the_next_set_waits_while_the_final_job_runs(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    server = request.getfixturevalue("cluster" if way == "cluster" else "valkey")
    if way == "worker":
        redirect(monkeypatch, server, kafka=None)
    app = RedBroker(server.url)
    begun = []
    may_end = asyncio.Semaphore(0)

    queue = app.queue("exports", retry=Retry(attempts=1), drain_s=0)
    parts = []

    @queue.function
    async def write_part(end: str) -> None:
        parts.append(end)

    @queue.function
    async def join(end: str) -> None:
        if end != "slower":
            begun.append(end)
            await may_end.acquire()
            assert end == "succeeded"

    async with app:
        for end in ("succeeded", "failed", "cancelled"):
            async with join.options(unique="a").open_set("slower") as slower:
                first = await open_set(join, end)
                await until(lambda end=end: end in begun)
                await slower.add(write_part, end)
            later = await open_set(join, "later")
            assert (slower.is_new, later.is_new, later.id) == (True, False, slower.id)
            await asyncio.sleep(0.3)
            assert end not in parts
            if end == "cancelled":
                await first.final.cancel()
            else:
                may_end.release()
            await slower.final.result()
        assert parts == begun


@pytest.mark.virtual_time
async def test_a_chain_that_loses_its_header_continues_after_each_final_job(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    app = RedBroker(valkey.url)
    queue = app.queue("sync")
    steps = []

    @queue.function
    async def fetch() -> None:
        steps.append("fetch")

    async def open_next() -> None:
        async with store.options(unique="sync").open_set() as job_set:
            await job_set.add(fetch)

    @queue.function
    async def store() -> None:
        if len(steps) < 5:
            await asyncio.create_task(open_next(), context=contextvars.Context())  # as in a bare thread
        await asyncio.sleep(1)
        steps.append("stored")

    async with app:
        await open_next()
        await until(lambda: len(steps) == 6, timeout_s=8)  # sooner than the regular checks of sets
    assert steps == ["fetch", "stored"] * 3
    assert "WARNING" not in caplog.text


def declare_failing_job(app: RedBroker) -> Any:
    """Return a job function that fails, and then waits ten minutes for its last attempt."""

    @app.queue("exports", retry=Retry(attempts=2, backoff_s=600)).function
    async def fail() -> None:
        raise ValueError

    return fail


async def test_a_set_that_waits_for_a_final_job_can_be_cancelled() -> None:
    app = RedBroker()
    fail = declare_failing_job(app)
    async with app.test() as t:
        await open_set(fail)
        await t.settle()
        async with fail.options(unique="a").open_set() as job_set:
            await job_set.add(fail)
        assert await job_set.cancel()
        await t.settle()
        assert [member.state async for member in job_set.members()] == ["cancelled"]
        assert t.failures


async def test_the_members_of_a_set_that_waits_have_a_status() -> None:
    app = RedBroker()
    fail = declare_failing_job(app)
    parts = []

    @app.queue("parts").function
    async def write_part(part: int) -> int:
        parts.append(part)
        return part

    async with app.test() as t:
        await open_set(fail)
        await t.settle()
        async with fail.options(unique="a").open_set() as job_set:
            kept, cancelled = [app.job(await job_set.add(write_part, part)) for part in range(2)]
        await t.advance(60)
        status = await kept.status()
        assert status is not None and status.state == "waiting"
        assert await cancelled.cancel()
        await t.advance("1h")
        assert await kept.result() == 0
        assert [member.state async for member in job_set.members()] == ["succeeded", "cancelled"]
        assert parts == [0]
        assert t.failures


async def test_an_empty_set_starts_in_a_test_when_the_last_final_job_is_cancelled() -> None:
    app = RedBroker()
    fail = declare_failing_job(app)
    async with app.test() as t:
        first = await open_set(fail)
        await t.settle()
        second = await open_set(fail)
        await t.settle()
        await first.final.cancel()
        async with asyncio.timeout(10):
            await t.settle()
        assert await has_started(second)
        assert t.failures


async def test_a_repeated_creator_leaves_a_finished_set_alone(valkey: Server) -> None:
    scanner = Scanner(valkey.url)
    async with scanner.app.sending():
        engine: Any = scanner.app.connection.engine
        topic = engine.topics.get("documents")
        sets = engine.part(JobParts).job_sets
        names = {"final": "finish", "unique": "a", "keep_ms": 60_000}
        for id in ("first", "second"):
            await sets.open(topic, id, b"", creator=f"of-{id}", follows="", **names)
            await sets.close(topic, id, 0)
            await sets.finish(topic, id, build_batch([Record(0, 0, None, b"", ())]))
        assert await sets.open(topic, "third", b"", creator="of-second", follows=None, **names) == "second"
        await sets.take_due(topic)
        assert await sets.read(topic, "second") is not None


@pytest.mark.parametrize("end", ["cancel", "empty", "empty log", "trim", "expiry"])
async def test_the_next_set_starts_after_an_end_that_no_process_reports(valkey: Server, end: str) -> None:
    scanner = Scanner(valkey.url)
    async with scanner.app.sending():
        engine: Any = scanner.app.connection.engine
        topic = engine.topics.get("documents")
        first = await open_set(scanner.finish, 1, expires=LONG_AGO if end == "expiry" else "1h")
        if end in ("empty log", "trim"):
            await engine.log.append_due(topic, 0)
        second = await open_set(scanner.finish, 1)
        assert await has_started(second) == (end == "expiry")
        if end == "cancel":
            await first.final.cancel()
        elif end == "trim":
            await engine.log.trim([(topic, 0, 1)])
        elif end != "expiry":
            await QueueChanges(engine, "documents").remove_delayed(topic, 0)
            await skip_waiting(engine, topic, 0, "documents")
    async with scanner.app:
        await second.final.result()


async def test_the_next_set_waits_between_two_attempts() -> None:
    app = RedBroker()

    @app.queue("exports", retry=Retry(attempts=2, backoff_s=600)).function
    async def join() -> None:
        raise ValueError

    async with app.test() as t:
        first = await open_set(join, expires="10s")
        await t.advance(20)
        second = await open_set(join)
        await t.advance(20)
        assert not await has_started(second)
        await t.advance("1h")
        with pytest.raises(JobError):
            await first.final.result()
        assert await has_started(second)
        assert t.failures


@pytest.mark.parametrize("kind", ["async", "thread", "child"])
async def test_a_final_job_opens_the_next_set_with_its_key(valkey: Server, kind: str) -> None:
    app = RedBroker(valkey.url)

    async def crawl_async(depth: int) -> bool:
        return not depth or await has_started(await open_set(crawl, depth - 1))

    def crawl_blocking(depth: int) -> bool:
        if not depth:
            return True
        with crawl.options(unique="a").open_set(depth - 1) as job_set:
            pass
        return job_set.status().state == "finished"

    crawl = app.queue("pages").function(own_process=kind == "child")(crawl_async if kind == "async" else crawl_blocking)
    async with app:
        assert await (await open_set(crawl, 1)).final.result()


@pytest.mark.parametrize("kind", ["async", "thread", "child", "member"])
async def test_only_work_that_comes_from_the_final_job_starts_the_next_set(valkey: Server, kind: str) -> None:
    app = RedBroker(valkey.url)
    queue = app.queue("pages", drain_s=0)
    opened = {}

    @queue.function
    async def rest() -> None:
        pass

    @queue.function
    async def page(sender: str) -> None:
        job_set = await open_set(rest, unique="shared:a")
        if sender == "final":  # it has found the set from outside
            await job_set.final.result()
        opened[sender] = await has_started(job_set)

    @queue.function(result=True)
    async def relay() -> None:
        await until(lambda: "outside" in opened)
        await page.send("final")
        await until(lambda: "final" in opened)

    async def finish_async() -> None:
        if kind == "member":
            async with rest.open_set() as other_set:
                await other_set.add(relay)
        else:
            await relay.send()
        await until(lambda: "final" in opened)

    def finish_blocking() -> None:
        relay.blocking.send().result()

    function: Any = finish_blocking if kind in ("thread", "child") else finish_async
    finish = queue.function(own_process=kind == "child")(function)
    async with app:
        first = await open_set(finish, unique="shared:a")
        await page.send("outside")
        await first.final.result()
    assert opened == {"outside": False, "final": True}


@pytest.mark.virtual_time
async def test_a_chain_of_sets_with_one_key_can_lead_through_another_set(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    queue = app.queue("sync", drain_s=0)
    pages = []

    @queue.function
    async def fetch(page: int) -> None:
        async with store.options(unique="sync").open_set(page):
            pass

    @queue.function
    async def store(page: int) -> None:
        pages.append(page)
        if page < 5:
            async with fetch.open_set(page + 1):
                pass
        await asyncio.sleep(30)

    async with app:
        await fetch.send(0)
        await until(lambda: pages == [0, 1, 2, 3, 4, 5], timeout_s=20)


@pytest.mark.virtual_time
@pytest.mark.parametrize("way", ["result", "transaction", "passed headers", "job with passed headers"])
async def test_a_chain_of_sets_with_one_key_can_lead_through_handlers(
    valkey: Server, caplog: pytest.LogCaptureFixture, way: str
) -> None:
    app = RedBroker(valkey.url)
    queue = app.queue("sync", drain_s=0)
    stored = app.topic("stored", value=str)
    checked = app.topic("checked", value=str)
    opened = {}

    @queue.function
    async def finish(is_first: bool) -> None:
        if is_first:
            await until(lambda: "outside" in opened)
            await stored.send("final")
            await asyncio.sleep(600)

    @queue.function
    async def open_next(sender: str) -> None:
        job_set = await open_set(finish, False)
        await asyncio.sleep(1)
        opened[sender] = await has_started(job_set)

    @stored.subscribe(group="check", to=checked, exactly_once=way == "transaction")
    async def check(sender: str, context: Context) -> str | None:
        if way == "passed headers":
            await checked.send(sender, headers=context.record.headers)
        elif way == "job with passed headers":
            await open_next.options(headers=context.record.headers).send(sender)
        else:
            return sender
        return None

    @checked.subscribe(group="open")
    async def handle(sender: str, context: Context) -> None:
        assert len(context.record.headers) == (sender == "final")
        await open_next(sender)

    async with app:
        await open_set(finish, True)
        await stored.send("outside")
        await until(lambda: "final" in opened)
        assert opened == {"outside": False, "final": True}
        assert "WARNING" not in caplog.text


async def test_the_events_of_a_set_without_a_key_get_no_header() -> None:
    app = RedBroker()
    stored = app.topic("stored", value=str)
    headers = []

    @app.queue("sync").function
    async def finish() -> None:
        await stored.send("final")

    @stored.subscribe(group="check")
    async def check(sender: str, context: Context) -> None:
        headers.append(list(context.record.headers))

    async with app.test() as t:
        async with finish.open_set():
            pass
        await t.settle()
    assert headers == [[]]


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("case", "expected"),
    [
        ("the newer final job runs", "+new -new +old -old"),
        ("the newer members run", "+old -old +new -new"),
        ("both have failed", "+old -old +new -new"),
        ("no end is reported", "+old -old +new -new"),
        ("the newer one would expire", "+old +new -old -new"),
        ("another key", "+new +old -new -old"),
    ],
)
async def test_a_redriven_final_job_takes_turns_with_a_newer_one(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, case: str, expected: str
) -> None:
    app = RedBroker(valkey.url)
    queue = app.queue("exports", retry=Retry(attempts=1))
    failing = {"old", "new"} if case == "both have failed" else {"old"}
    steps = []
    if case == "no end is reported":
        monkeypatch.setattr(SetKeeper, "report_end", lambda *args: asyncio.sleep(0))

    @queue.function
    async def write_part() -> None:
        await asyncio.sleep(3 if case in ("the newer members run", "the newer one would expire") else 0)

    @queue.function(expires="4s" if case == "the newer one would expire" else None)
    async def join(name: str) -> None:
        assert name not in failing
        steps.append(f"+{name}")
        await asyncio.sleep(10)
        steps.append(f"-{name}")

    async with app:
        with pytest.raises(JobError):
            await (await open_set(join, "old")).final.result()
        async with join.options(unique="b" if case == "another key" else "a").open_set("new") as newer:
            await newer.add(write_part)
        await asyncio.sleep(1)
        failing.clear()
        dead_letters: Any = app.connection.engine.topics.get("exports.dlq")
        await resend(RedisSender(app.connection, ADMIN_EXTENSIONS, dead_letters), Selection())
        await asyncio.sleep(30)
    assert " ".join(steps) == expected


@pytest.mark.virtual_time
@pytest.mark.parametrize("way", ["in the batch", "after its results", "through a worker"])
@pytest.mark.parametrize("keys", ["a", "abcdef"])
async def test_each_chain_in_a_batch_continues(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, keys: str, way: str
) -> None:
    if way == "through a worker":
        redirect(monkeypatch, valkey, kafka=None)
    app = RedBroker(valkey.url)
    stored = app.topic("stored", value=str, partitions=1)
    checked = app.topic("checked", value=str)
    opened = []

    @app.queue("sync", drain_s=0).function
    async def finish(key: str) -> None:
        if key:
            await stored.send(key)
            await asyncio.sleep(600)

    @checked.subscribe(group="open")
    async def open_next(key: str) -> None:
        async with finish.options(unique=key).open_set("") as job_set:
            pass
        opened.append(await has_started(job_set))

    @stored.subscribe(group="check", batch=len(keys) + 1, batch_wait="5s", to=checked)
    async def check(batch: list[str]) -> list[Any]:
        assert len(batch) == len(keys) + 1
        if way == "after its results":
            return batch
        for key in batch:
            await open_next(key)
        return [None] * len(batch)

    async with app:
        await stored.send("outside")
        for key in keys:
            async with finish.options(unique=key).open_set(key):
                pass
        await until(lambda: len(opened) == len(keys) + 1)
    assert all(opened)


def declare_rounds(app: RedBroker, in_first_round: Any) -> tuple[Any, list[str]]:
    """Return a blocking function that opens a set with a key, and the steps of its members and final jobs."""
    queue = app.queue("sync", retry=Retry(attempts=1), drain_s=0)
    steps = []

    @queue.function
    async def fetch(name: str) -> None:
        steps.append(f"fetch {name}")

    @queue.function
    async def store(name: str) -> None:
        if name == "first":
            await in_first_round()
        steps.append(f"stored {name}")

    def open_round(name: str) -> Any:
        with store.options(unique="sync").open_set(name) as job_set:
            job_set.add(fetch, name)
        return job_set

    return open_round, steps


@pytest.mark.parametrize("through_worker", [False, True])
@pytest.mark.parametrize("waiter", ["the executor", "the job"])
async def test_a_final_job_can_wait_for_a_set_that_it_opens_in_an_executor(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, waiter: str, through_worker: bool
) -> None:
    if through_worker:
        redirect(monkeypatch, valkey, kafka=None)
    app = RedBroker(valkey.url)
    loop = asyncio.get_running_loop()

    async def wait_for_next_round() -> None:
        if waiter == "the executor":
            await loop.run_in_executor(None, lambda: open_round("next").final.result(4))
        else:
            job_set = await contextvars.Context().run(loop.run_in_executor, None, open_round, "next")
            await app.job_set(job_set.id).final.result(4)

    open_round, steps = declare_rounds(app, wait_for_next_round)
    async with app:
        await asyncio.to_thread(lambda: open_round("first").final.result())
    assert steps == ["fetch first", "fetch next", "stored next", "stored first"]


@pytest.mark.parametrize("case", ["another caller waits", "the job only reads the status", "another job waits"])
async def test_a_set_of_other_code_starts_after_a_final_job_that_does_not_wait_for_it(
    valkey: Server, case: str
) -> None:
    app = RedBroker(valkey.url)
    loop = asyncio.get_running_loop()
    has_begun = asyncio.Event()

    def open_and_wait() -> None:
        open_round("next").final.result()

    def open_and_look() -> None:
        job_set = contextvars.Context().run(open_round, "next")
        for _ in range(3):
            job_set.status()

    async def watch(set_id: str) -> None:
        await app.job_set(set_id).final.result()

    async def work() -> None:
        has_begun.set()
        if case == "the job only reads the status":
            await loop.run_in_executor(None, open_and_look)
        elif case == "another job waits":
            job_set = await contextvars.Context().run(loop.run_in_executor, None, open_round, "next")
            await watch_job.send(job_set.id)
        await asyncio.sleep(1)

    open_round, steps = declare_rounds(app, work)
    watch_job = app.queues["sync"].function(watch)
    async with app:
        await asyncio.to_thread(open_round, "first")
        await has_begun.wait()
        if case == "another caller waits":
            await loop.run_in_executor(None, open_and_wait)
        await until(lambda: "stored next" in steps)
    assert steps == ["fetch first", "stored first", "fetch next", "stored next"]
