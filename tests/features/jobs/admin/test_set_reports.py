"""What the command and the console show of job sets, and how they cancel one."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from redbroker.features.jobs.admin import set_reports as job_sets
from tests.console.text_browser import TextBrowser
from tests.features.jobs.app.sets.test_job_set import Scanner
from tests.support.command import as_json, command, failure
from tests.support.console import running_console
from tests.support.servers import Server
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow

FINAL_CALL = 'finish {"document":2}'


async def leave_sets(url: str, delayed_count: int = 1) -> tuple[str, str]:
    """Leave a running set with a succeeded, a failed and delayed members, and a finished set. Return their ids."""
    scanner = Scanner(url)
    async with scanner.app, asyncio.timeout(30):
        finished = await scanner.scan(1)
        await finished.final.result()
        async with scanner.finish.options(priority="low").open_set(2) as running:
            await running.add(scanner.read, 2)
            await running.add(scanner.read, 13)
            for page in range(100, 100 + delayed_count):
                await running.add(scanner.read.options(delay="1h"), page)
        while (await running.status()).unfinished > delayed_count:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
    return running.id, finished.id


async def run_final_job(url: str, id: str) -> list[str]:
    """Run the service until the final job of a set has run, and return the states that it has seen."""
    scanner = Scanner(url)
    async with scanner.app as app:
        await app.job_set(id).final.result(30)
    return [state for _, state in scanner.finals[0]]


@pytest.fixture(params=["redis", "worker"])
def queue(request: pytest.FixtureRequest, valkey: Server, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """The first words of `redbroker queue`."""
    if request.param == "redis":
        monkeypatch.setenv("REDBROKER_STORAGE_URL", valkey.url)
        yield ["queue"]
    else:
        with WorkerProcess(valkey.url) as worker:
            yield ["--bootstrap-server", f"127.0.0.1:{worker.wait_ready()}", "queue"]


def test_the_command_shows_and_cancels_a_set(valkey: Server, queue: list[str]) -> None:
    running, finished = asyncio.run(leave_sets(valkey.url))
    describe = *queue, "describe", "documents"
    rows = [(row["id"], row["state"], row["total"], row["failed"]) for row in as_json(*describe)["sets"]]
    assert rows == [(running, "running", 3, 1), (finished, "finished", 1, 0)]
    assert f"{running} {FINAL_CALL} running 2 of 3 1" in " ".join(command(*describe).out.split())
    members = as_json(*describe, "--set", running)["members"]
    assert [(row["arguments"], row["state"]) for row in members] == [
        ('{"page":13}', "failed"),
        ('{"page":100}', "unfinished"),
    ]
    assert "ValueError: torn" in command(*describe, "--set", running).out
    assert FINAL_CALL in " ".join(command(*describe, "--set", running).out.split())
    assert "first page" in command(*describe, "--set", running, "--after", "x").err
    assert "has no job set" in failure(2, *queue, "describe", "pages", "--set", running)
    assert "keeps 1 unfinished job set" in command(*queue, "empty", "documents", "--dry-run").err
    assert "loses 1 unfinished job set" in command(*queue, "delete", "documents", "--dry-run").err
    assert f"no unfinished job set {finished}; it may have ended" in failure(
        2, *queue, "cancel", "documents", finished, "--yes"
    )
    assert "may have ended" in failure(2, *queue, "cancel", "pages", running, "--yes")
    assert as_json(*queue, "cancel", "documents", running, "--yes") == {"cancelled": running}
    assert asyncio.run(run_final_job(valkey.url, running)) == ["succeeded", "failed", "cancelled"]
    assert command(*queue, "delete", "documents", "--yes").code == 0
    assert valkey.command("KEYS", "*}:set*") == []


def test_lists_are_bounded_and_memory_is_counted(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REDBROKER_STORAGE_URL", valkey.url)
    monkeypatch.setattr(job_sets, "SETS_MAX", 1)
    running, _ = asyncio.run(leave_sets(valkey.url, delayed_count=120))
    describe = "queue", "describe", "documents"
    assert [row["id"] for row in as_json(*describe)["sets"]] == [running]
    assert "there are more job sets" in command(*describe).out
    pages: list[Any] = [as_json(*describe, "--set", running)]
    while pages[-1]["next"]:
        pages.append(as_json(*describe, "--set", running, "--after", str(pages[-1]["next"])))
    assert [len(page["members"]) for page in pages] == [50, 50, 21]
    assert len({row["id"] for page in pages for row in page["members"]}) == 121
    [part] = [part for part in as_json("memory")["parts"] if part["name"] == "documents.low"]
    assert part["memory_bytes"] > valkey.command("MEMORY", "USAGE", "rb:{documents.low:0}:sets", "SAMPLES", 0) > 20_000


def test_the_console_shows_and_cancels_a_set(valkey: Server) -> None:
    running, finished = asyncio.run(leave_sets(valkey.url))
    with running_console(valkey.url) as site:
        assert f"{running} {FINAL_CALL} running 2 of 3 1 0 0" in TextBrowser(site, "/queues/documents").text
        assert "Cancel…" not in site.text(f"/queues/documents?set={finished}")
        assert "has no job set" in site.text("/queues/documents?set=none", 400)
        browser = TextBrowser(site, f"/queues/documents?set={running}")
        assert '{"page":13} ValueError: torn pages failed' in browser.text
        browser.submit("Yes, cancel it")
        assert f"{running} {FINAL_CALL} running cancelled" in browser.text
    assert asyncio.run(run_final_job(valkey.url, running)) == ["succeeded", "failed", "cancelled"]
