"""Redriven jobs repair their set, as docs/guides/job-sets.md says."""

from __future__ import annotations

import asyncio
import sys

import pytest

from redbroker import Job, JobError, RedBroker, Retry
from tests.app.jobs.sets.test_job_set import Scanner
from tests.manual.test_queues_page import read_blocks
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def redrive(server: Server, queue: str) -> None:
    words = "queue", "redrive", queue, "--yes", "--storage", server.url
    process = await asyncio.create_subprocess_exec(sys.executable, "-m", "redbroker", *words)
    assert await process.wait() == 0


async def test_redrives_finish_the_document_of_the_guide(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    errors = []
    published = []
    documents = app.queue("documents", retry=Retry(on=()), on_failure=lambda *args: errors.append(str(args[2])))
    pages = app.queue("pages", retry=Retry(on=()))
    names = {"documents": documents, "Job": Job, "print": lambda *words: published.append(words)}
    exec(read_blocks("job-sets.md")[-1], names)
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
        await redrive(valkey, "documents")  # too early
        await until(lambda: len(errors) == 2)
        may_read.set()
        await wait_for_successes(2)
        await app.job(added_ids[1]).cancel()  # no process reports this to the set
        await redrive(valkey, "documents")
        await until(lambda: published)
        status = await job_set.status()
        assert [member.result async for member in job_set.members()] == ["unpacked", "text", None]
    assert (errors, published) == (["unpack {}: failed", "read {}: unfinished"], [("published", 7)])
    assert (status.state, status.total, status.failed, status.unfinished) == ("finished", 3, 0, 0)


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
