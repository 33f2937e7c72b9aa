"""The examples of docs/guides/queues.md and share-groups.md run, and the first ones of jobs.md and from-celery.md."""

import ast
import asyncio
import importlib
import inspect
import os
import re
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.kafka_clients.conftest import Cluster
from tests.support.servers import Server

pytestmark = pytest.mark.slow


GUIDES = Path(__file__).parents[2] / "docs" / "guides"
URL = "redis://localhost:6379"


def read_blocks(page: str, language: str = "python") -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", (GUIDES / page).read_text(), re.M | re.S)


(
    TASKS,
    WEB,
    RETRY,
    OUTAGE,
    DELAY,
    SCHEDULE,
    EXPIRES,
    UNIQUE,
    LIMITS,
    TESTS,
    KEYS,
    QUEUES,
    SHIPPING,
) = read_blocks("queues.md")

NESTED_SETS = """
@documents.function
def split(document: int, page_count: int) -> None:
    with report.open_set(document) as pages:
        for page in range(page_count):
            pages.add(read_page, document, page)


@documents.function
def report(job: Job, document: int) -> None:
    print(document, [member.state for member in job.set.blocking.members()])


@documents.function
async def read_archive(job: Job, document: int) -> None:
    for page in (1, 2, 3):
        await job.set.add(read_page, document, page)
"""
"""What jobs.md says in words: a synchronous job opens a set, and a member adds more members."""


async def run_blocks(*blocks: str, names: dict[str, Any] | None = None) -> dict[str, Any]:
    """Run blocks that may contain `await`, as in a REPL, and return the names that they define."""
    names = names or {"__name__": "queues_page"}
    code = compile("\n\n".join(blocks), "the page", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
    result = eval(code, names)
    if inspect.isawaitable(result):
        await result
    return names


def make_environment(**variables: str) -> dict[str, str]:
    """Return an environment in which `python` and `redbroker` are those of this test."""
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    return os.environ | {"PATH": path, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))} | variables


@asynccontextmanager
async def running(folder: Path, command: str) -> AsyncIterator[asyncio.StreamReader]:
    """Run a command in a process of its own, and yield its output."""
    process = await asyncio.create_subprocess_exec(
        *command.split(), cwd=folder, env=make_environment(PYTHONUNBUFFERED="1"), stdout=subprocess.PIPE
    )
    try:
        assert process.stdout
        yield process.stdout
    finally:
        process.terminate()
        await process.wait()


async def run_shell(commands: str, folder: Path, **variables: str) -> str:
    """Run commands that must succeed, and return their output."""
    process = await asyncio.create_subprocess_exec(
        "sh", "-ec", commands, cwd=folder, env=make_environment(**variables), stdout=subprocess.PIPE
    )
    output, _ = await process.communicate()
    assert process.returncode == 0
    return output.decode()


async def test_a_job_is_retried_after_10_and_20_seconds() -> None:
    names = await run_blocks(TASKS, RETRY)
    async with names["app"].test() as t:
        await names["charge"].send(7)
        await t.settle()
        failure_counts = []
        for seconds in (9, 1, 19, 1, 3600):
            await t.advance(seconds)
            failure_counts.append(len(t.failures))
        assert failure_counts == [1, 2, 2, 3, 3]
        assert len(await t.records("tasks.dlq")) == 1


async def test_a_job_waits_for_an_outage_longer_than_its_attempts_would_last() -> None:
    names = await run_blocks(TASKS, RETRY, OUTAGE)
    async with names["app"].test() as t:
        await names["send_receipt"].send(7)
        await t.advance(30)
        assert "the mail server" in names["app"].health()["queues"][0]["outage"]["reason"]
        assert not await t.records("tasks.dlq")
        assert t.failures


async def test_delayed_and_unique_jobs_and_a_result(capsys: pytest.CaptureFixture[str]) -> None:
    names = await run_blocks(TASKS)
    async with names["app"].test(start=datetime(2040, 1, 31, 8, 0, tzinfo=UTC)) as t:
        await run_blocks(DELAY, UNIQUE, names=names)
        sent = await names["write_invoice"].options(result=True).send(10)
        assert await sent.result(timeout_s=10) == "invoice-10.pdf"
        await t.advance(3600)
    assert capsys.readouterr().out.splitlines() == [f"invoice for order {order}" for order in (10, 9, 7, 8)]


async def test_a_job_that_is_too_late_is_dropped() -> None:
    names = await run_blocks(TASKS)
    declaration, send = EXPIRES.split("\n\n\n")
    await run_blocks(declaration, names=names)
    async with names["app"].test(start=datetime(2040, 2, 1, tzinfo=UTC)) as t:
        await run_blocks(DELAY, send, names=names)
        await t.settle()
        assert names["app"].health()["queues"][0]["expired"] == 1


async def test_a_declared_schedule_and_one_that_is_sent(capsys: pytest.CaptureFixture[str]) -> None:
    names = await run_blocks(TASKS, SCHEDULE)
    [send_schedule] = re.findall(r"`(await write_invoice.options\(every=.*?)`", (GUIDES / "queues.md").read_text())
    async with names["app"].test(start=datetime(2040, 2, 1, 1, 0, tzinfo=UTC)) as t:
        await run_blocks(send_schedule, names=names)
        await t.advance(3600)
        assert capsys.readouterr().out == "deleting old carts\n"
        await t.advance(4 * 3600)
        assert capsys.readouterr().out == "invoice for order 7\n"


async def test_the_test_of_a_limit() -> None:
    names = await run_blocks(TASKS, LIMITS, TESTS)
    await names["test_two_reports_start_in_a_minute"]()


async def test_a_web_service_sends_jobs_to_another_process(
    valkey: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "tasks.py").write_text(TASKS.replace(URL, valkey.url))
    (tmp_path / "web.py").write_text(WEB)
    monkeypatch.syspath_prepend(tmp_path)
    try:
        web = importlib.import_module("web").web
        async with (
            running(tmp_path, "redbroker run tasks:app") as output,
            web.router.lifespan_context(web),
            httpx.AsyncClient(transport=httpx.ASGITransport(web), base_url="http://shop") as shop,
        ):
            assert (await shop.post("/orders/7")).status_code == 202
            assert await asyncio.wait_for(output.readline(), 30) == b"invoice for order 7\n"
    finally:
        for name in ("tasks", "web"):
            sys.modules.pop(name, None)


async def test_a_sender_needs_only_the_type_of_a_queue(valkey: Server, tmp_path: Path) -> None:
    (tmp_path / "queues.py").write_text(QUEUES.replace(URL, valkey.url))
    (tmp_path / "shipping.py").write_text(SHIPPING)
    async with running(tmp_path, "redbroker run shipping:app") as output:
        await run_shell('python -c "from queues import *; parcels.blocking.send(Parcel(7, grams=500))"', tmp_path)
        assert await asyncio.wait_for(output.readline(), 30) == b"shipping order 7\n"


async def test_the_first_job_function(valkey: Server, capsys: pytest.CaptureFixture[str]) -> None:
    names = await run_blocks(read_blocks("jobs.md")[0].replace(URL, valkey.url))
    await names["main"]()
    assert capsys.readouterr().out.splitlines() == ["7-100.jpg", "9-800.jpg"]


async def test_the_job_sets_of_the_guide(valkey: Server, capsys: pytest.CaptureFixture[str]) -> None:
    first, *_, job_set, _ = read_blocks("jobs.md")
    names = await run_blocks(first.replace(URL, valkey.url), "from redbroker import Job", job_set, NESTED_SETS)
    async with names["app"].test() as t:
        await names["split"].send(8, page_count=2)
        await t.settle()
        async with names["report"].open_set(9) as archives:
            await archives.add(names["read_archive"], 9)
        await t.settle()
    reports = [f"8 {['succeeded'] * 2}", f"9 {['succeeded'] * 4}"]
    assert capsys.readouterr().out.splitlines() == ["text of page 1, text of page 2", *reports]


async def test_the_first_task_of_a_celery_user(valkey: Server, tmp_path: Path) -> None:
    (tmp_path / "tasks.py").write_text(read_blocks("from-celery.md")[0].replace(URL, valkey.url))
    [session] = read_blocks("from-celery.md", "console")
    command, shown_output = session.removeprefix("$ ").split("\n", 1)
    async with running(tmp_path, "redbroker run tasks:app"):
        assert await run_shell(command, tmp_path) == shown_output


async def test_the_first_share_consumer(cluster: Cluster, tmp_path: Path) -> None:
    if not cluster.storage_url:
        pytest.skip("the commands of the page need the storage")
    [consumer] = read_blocks("share-groups.md")
    (tmp_path / "billing.py").write_text(consumer.replace("127.0.0.1:9092", cluster.bootstrap))
    commands = "".join(read_blocks("share-groups.md", "sh"))
    await run_shell(commands, tmp_path, REDBROKER_STORAGE_URL=cluster.storage_url)
    async with running(tmp_path, "python billing.py") as output:
        assert await asyncio.wait_for(output.readline(), 30) == b"b'order 7'\n"


async def test_a_job_gets_its_key_from_an_argument() -> None:
    names = await run_blocks(TASKS, KEYS)
    async with names["app"].test() as t:
        await names["index_document"].send(7)
        await t.settle()
        assert [record.key for record in await t.records("tasks")] == [b"document-7"]
