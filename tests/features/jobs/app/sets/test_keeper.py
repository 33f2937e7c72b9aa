"""Redriven jobs repair their set, as docs/guides/jobs.md says."""

import asyncio
import sys
import time

import pytest

from redbroker import Job, JobError, Producer, RedBroker, Retry, TryAgain
from redbroker.base.resent_header import build_resent_headers
from redbroker.features.jobs.storage.redis_store import RedisStore
from tests.features.jobs.app.sets.test_job_set import Scanner
from tests.manual.test_queues_page import read_blocks
from tests.support.servers import Server, wait_until
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def run_command(server: Server, *words: str) -> None:
    options = "--yes", "--storage", server.url
    process = await asyncio.create_subprocess_exec(sys.executable, "-m", "redbroker", *words, *options)
    assert await process.wait() == 0


async def redrive(server: Server, queue: str) -> None:
    await run_command(server, "queue", "redrive", queue)


async def test_redrives_finish_the_document_of_the_guide(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    errors = []
    published = []
    documents = app.queue("documents", retry=Retry(on=()), on_failure=lambda *args: errors.append(str(args[2])))
    pages = app.queue("pages", retry=Retry(on=()))
    names = {"documents": documents, "Job": Job, "print": lambda *words: published.append(words)}
    exec(read_blocks("jobs.md")[-1], names)
    may_read = asyncio.Event()
    added_ids = []

    @pages.function
    async def read() -> str:
        await may_read.wait()
        return "text"

    @pages.function
    async def unpack(job: Job) -> str:
        assert errors
        added_ids.append(await job.set.add(read))
        added_ids.append(await job.set.add(read.options(delay="1h")))
        return "unpacked"

    async def wait_for_successes(count: int) -> None:
        while (await job_set.status()).succeeded < count:  # noqa: ASYNC110
            await asyncio.sleep(0.02)

    async with app, asyncio.timeout(40):
        async with names["publish"].open_set(7) as job_set:
            unpack_id = await job_set.add(unpack)
        with pytest.raises(JobError, match="failed"):
            await job_set.final.result()
        await until(lambda: errors)
        assert valkey.command("DEL", *valkey.command("KEYS", f"*{unpack_id}*"))  # its status expires after a day
        await redrive(valkey, "pages")
        await wait_for_successes(1)
        await redrive(valkey, "documents")  # the final job waits for the added jobs
        may_read.set()
        await wait_for_successes(2)
        await app.job(added_ids[1]).cancel()  # no process reports this to the set
        await until(lambda: published)
        status = await job_set.status()
        assert [member.result async for member in job_set.members()] == ["unpacked", "text", None]
    assert (errors, published) == (["unpack {}: failed"], [("published", 7)])
    assert (status.state, status.total, status.failed, status.unfinished) == ("finished", 3, 0, 0)


@pytest.mark.parametrize("final", ["is an open dead letter", "waits", "is dismissed"])
async def test_an_old_set_stays_while_its_final_job_can_run(valkey: Server, final: str) -> None:
    app = RedBroker(valkey.url)
    documents = app.queue("documents", retry=Retry(on=()))
    is_repaired = final == "waits"
    published = []

    @app.queue("pages").function
    async def read() -> str:
        return "text"

    @documents.function
    async def publish(job: Job) -> None:
        assert is_repaired
        published.extend([member.result async for member in job.set.members()])

    async def is_finished() -> bool:
        return (await job_set.status()).state == "finished"

    async def set_paused(*, is_paused: bool) -> None:
        await app.connection.engine.topics.configs.change_group("documents", {"queue.paused": str(is_paused).lower()})

    async with app, asyncio.timeout(40):
        await set_paused(is_paused=final == "waits")
        async with publish.open_set() as job_set:
            await job_set.add(read)
        await until(is_finished)
        if final != "waits":
            await until(lambda: sum(queue["dead"] for queue in app.health()["queues"]))
    if final == "is dismissed":
        await run_command(valkey, "dlq", "dismiss", "documents.dlq", "--all")
    async with app.sending():
        engine = app.connection.engine
        times_key = "rb:{documents:0}:set_times"
        [set_id] = valkey.command("ZRANGE", times_key, 0, -1)
        valkey.command("DEL", *valkey.command("KEYS", f"*{set_id.decode()}*"))  # the status expires, too
        for _ in range(3):  # the set's time is over
            valkey.command("ZADD", times_key, "XX", 0, set_id)
            await RedisStore(engine, "documents", 5).take_due_sets(engine.topics.get("documents"))
    if final == "is dismissed":
        assert not valkey.command("KEYS", "rb:{documents:0}:set*")
        return
    is_repaired = True
    if final != "waits":
        await redrive(valkey, "documents")
    async with app:
        await set_paused(is_paused=False)
        await until(lambda: published)
    assert published == ["text"]


async def test_a_member_is_repaired_while_its_set_runs(valkey: Server) -> None:
    scanner = Scanner(valkey.url)
    is_repaired = False

    @scanner.pages.function
    async def read_torn(page: int) -> int:
        assert is_repaired
        return page

    async with scanner.app as app, asyncio.timeout(40):
        async with scanner.finish.open_set(1) as job_set:
            await job_set.add(read_torn, 5)
            hanging_id = await job_set.add(scanner.read, 99)
        while not (await job_set.status()).failed:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        is_repaired = True
        await redrive(valkey, "pages")
        while (await job_set.status()).failed:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        await app.job(hanging_id).cancel()
        assert await job_set.final.result() == 5
    assert scanner.finals == [[(5, "succeeded"), (99, "cancelled")]]


@pytest.mark.parametrize("final", ["waits", "is unsent", "is redriven"])
@pytest.mark.parametrize("has_status", [True, False])
async def test_the_final_job_waits_for_a_redriven_member(valkey: Server, final: str, has_status: bool) -> None:
    app = RedBroker(valkey.url)
    queue = app.queue("documents", retry=Retry(on=(LookupError,), backoff_s=0.3), partitions=4)
    final_queue = app.queue("finals") if final == "waits" else queue
    is_repaired = False
    seen_states = []

    @queue.function
    async def read(job: Job) -> None:
        assert is_repaired
        await asyncio.sleep(0.2)
        if job.attempt == 1:
            raise LookupError

    @final_queue.function
    async def publish(job: Job) -> None:
        assert is_repaired
        seen_states.append((await anext(job.set.members())).state)

    async def set_paused(is_paused: str) -> None:
        await app.connection.engine.topics.configs.change_group("finals", {"queue.paused": is_paused})

    async def has_failed() -> bool:
        return bool((await job_set.status()).failed)

    async with app:
        await set_paused("true")
        async with publish.open_set() as job_set:
            member_id = await job_set.add(read)
            if final == "is unsent":
                await job_set.add(read.options(delay="1h"))
        await until(has_failed)
        if final == "is redriven":
            with pytest.raises(JobError):
                await job_set.final.result()
    is_repaired = True
    if not has_status:
        assert valkey.command("DEL", *valkey.command("KEYS", f"*{member_id}*"))
    await redrive(valkey, "documents")
    async with app:
        await set_paused("false")
        await job_set.cancel()  # only the delayed member is unfinished
        await until(lambda: seen_states, 40)
        assert (await job_set.final.status()).attempt == 1
    assert seen_states == ["succeeded"]


async def test_a_retry_waits_for_a_member_that_was_resent_as_with_a_kafka_login() -> None:
    app = RedBroker()
    queue = app.queue("documents", retry=Retry(attempts=2))
    records = []
    seen_states = []

    @queue.function
    async def read(job: Job) -> None:
        records.append(job.record)
        if len(records) <= 3:
            raise TryAgain("10m" if len(records) == 3 else "1s")

    @queue.function
    async def publish(job: Job) -> None:
        seen_states.append((await anext(job.set.members())).state)
        if job.attempt == 1:
            raise TryAgain("5m")

    async with app.test() as t:
        async with publish.open_set() as job_set:
            await job_set.add(read)
        await t.advance("1m")
        headers = build_resent_headers(records[0], "documents", b"documents:0:0")
        async with Producer(app.connection) as producer:
            await producer.send("documents", records[0].value, headers=headers)
        await t.advance("11m")
    assert seen_states == ["failed", "succeeded"]


async def test_the_final_job_does_not_wait_for_a_repair_that_fails(valkey: Server) -> None:
    scanner = Scanner(valkey.url)
    async with scanner.app as app:
        configs = app.connection.engine.topics.configs
        await configs.change_group("documents", {"queue.paused": "true"})
        job_set = await scanner.scan(13)
        await until(lambda: sum(queue["dead"] for queue in app.health()["queues"]))
        await redrive(valkey, "pages")
        await configs.change_group("documents", {"queue.paused": "false"})
        await job_set.final.result()
    assert (scanner.runs, scanner.finals) == ({13: 4}, [[(13, "failed")]])


async def test_the_final_job_waits_for_a_cancelled_member_that_still_runs(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    queue = app.queue("documents")
    events = []

    @queue.function
    def read(job: Job) -> None:
        events.append("began")
        wait_until(lambda: job.followed.is_cancelled)
        time.sleep(0.5)
        events.append("ended")
        job.raise_if_cancelled()

    @queue.function
    async def clean_up() -> None:
        events.append("final")

    async with app:
        async with clean_up.open_set() as job_set:
            await job_set.add(read)
        await until(lambda: events)
        await job_set.cancel()
        await job_set.final.result()
    assert events == ["began", "ended", "final"]
