"""Commands, the console, metrics and `health()` show that a limit is what jobs wait for, and call it no failure."""

import asyncio
import contextlib
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.app.wiring.engine import open_engine
from redbroker.engine.groups.lag import Backlog
from redbroker.engine.log.log import Append
from redbroker.engine.shares.shares import Acknowledgement, ShareLimits
from redbroker.features.jobs.storage.parking import park_jobs
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.broker.metrics.test_exporter import labels, scraped, workers
from tests.cli.test_queue import row, running, states
from tests.support.command import as_json, command
from tests.support.console import running_console
from tests.support.servers import Server, wait_until
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow

RATE_NOTE = "rate=2/h of function charge holds 3 jobs back"
RUNNING_NOTE = "max_running=1 of function export holds 1 job back"


@pytest.fixture
def storage(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> Server:
    """The server that commands use."""
    monkeypatch.setenv("REDBROKER_STORAGE_URL", valkey.unix_url)
    return valkey


@contextlib.contextmanager
def running_shop(url: str) -> Iterator[None]:
    """Run a queue in which three jobs wait for a rate, and one for a running job. Its own limit has room."""
    app = RedBroker(url)
    shop = app.queue("shop", partitions=1, max_running=5, drain_s=0)
    charge = shop.function(name="charge", rate="2/h")(lambda: None)

    @shop.function(max_running=1)
    async def export() -> None:
        await asyncio.Event().wait()

    with running(app):
        for function in [charge] * 5 + [export] * 2:
            function.blocking.send()
        wait_until(
            lambda: [(limit["running"], limit["waiting"]) for limit in row()["limits"]] == [(1, 4), (0, 3), (1, 1)]
        )
        yield


def test_commands_name_the_limits_that_jobs_wait_for(storage: Server) -> None:
    with running_shop(storage.unix_url):
        assert states() == (4, 0, 1, 0, 0)
        queue_limit, charge_limit, export_limit = as_json("queue", "describe", "shop")["limits"]
        assert (queue_limit["function"], queue_limit["waits_for"]) == (None, None)
        assert export_limit["waits_for"] == "max_running"
        assert charge_limit == {
            "function": "charge",
            "rate": "2/h",
            "started": 2,
            "max_running": None,
            "running": 0,
            "waiting": 3,
            "waits_for": "rate",
            "differing_processes": 0,
        }
        for words in (["list"], ["describe", "shop"], ["jobs", "shop"]):
            notes = [line.strip() for line in command("queue", *words).lines if " holds " in line]
            assert notes == [f"shop: {RATE_NOTE}", f"shop: {RUNNING_NOTE}"]
        assert any(line.split()[:3] == ["charge", "2/h", "2"] for line in command("queue", "describe", "shop").lines)
        jobs = as_json("queue", "jobs", "shop")["jobs"]
        assert [(job["state"], job["attempt"]) for job in jobs] == [("running", 1), *[("waiting", 0)] * 4]


def build_shop(url: str, **limits: Any) -> RedBroker:
    """Return an app whose queue has these limits, and a function whose jobs never end."""
    app = RedBroker(url)
    shop = app.queue("shop", partitions=1, drain_s=0, **limits)

    @shop.function(result=True)
    async def export() -> None:
        await asyncio.Event().wait()

    return app


def list_rates() -> list[tuple[str, int]]:
    return [(limit["rate"], limit["differing_processes"]) for limit in row()["limits"]]


@pytest.mark.parametrize("through_worker", [False, True])
def test_only_limits_of_live_processes_are_shown(storage: Server, through_worker: bool) -> None:
    note = "the limit of the queue is missing or different in 1 of the processes"
    with contextlib.ExitStack() as stack:
        url = storage.unix_url
        if through_worker:
            worker = stack.enter_context(WorkerProcess(storage.url))
            url = f"kafka://127.0.0.1:{worker.wait_ready()}"
        stack.enter_context(running(build_shop(url)))
        with running(build_shop(url, rate="8/s")):
            wait_until(lambda: list_rates() == [("8/s", 1)])
            assert f"shop: {note}" in command("queue", "describe", "shop").out
            with running_console(storage.unix_url) as site:
                assert note in site.text("/queues/shop")
        assert list_rates() == []


def test_the_most_common_limit_is_shown(storage: Server) -> None:
    with contextlib.ExitStack() as stack:
        for rate in ("2/s", "2/s", "8/s"):
            stack.enter_context(running(build_shop(storage.unix_url, rate=rate)))
        wait_until(lambda: row()["workers"] == 3 and list_rates() == [("2/s", 1)])


def test_locked_jobs_without_a_permit_count_as_waiting(storage: Server) -> None:
    async def lock_two_jobs() -> None:
        async with open_engine(Settings(storage_url=storage.url)) as engine:
            share = engine.shares.of(await engine.topics.find("shop"), 0, "shop")
            await share.acquire("ann", ShareLimits(lock_ms=300_000), end=4, max_records=2)
            assert Backlog.from_share_state(await share.describe(), 4).running == 3

    app = build_shop(storage.unix_url, max_running=1)
    with running(app):
        for _ in range(4):
            app.queues["shop"].blocking.send(b'{"function": "export", "arguments": {}}')
        wait_until(lambda: [limit["running"] for limit in row()["limits"]] == [1])
        asyncio.run(lock_two_jobs())
        assert (row()["waiting"], row()["running"]) == (3, 1)


def test_cancel_and_run_say_what_still_happens(storage: Server, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    has_ended = threading.Event()
    app = RedBroker(storage.unix_url)
    shop = app.queue("shop", max_running=1, drain_s=0)
    export = shop.function(name="export", rate="9/s", result=True)(lambda: has_ended.wait(60))
    with running(app):
        try:
            first = export.blocking.send()
            wait_until(lambda: [limit["running"] for limit in row()["limits"]] == [1, 1])
            second = export.options(delay="1h").blocking.send()
            assert "still waits until its limits" in command("queue", "run", "shop", second.id).err
            assert "may go on" not in command("queue", "cancel", "shop", second.id, "--yes").err
            assert "may go on" in command("queue", "cancel", "shop", first.id, "--yes").err
        finally:
            has_ended.set()
    assert "queues: shop (max_running=1, rate=9/s of function export)" in caplog.text


def test_the_console_names_them(storage: Server) -> None:
    with running_shop(storage.unix_url), running_console(storage.unix_url) as site:
        assert "shop at its limit 4 1 0 0" in site.text("/queues")
        page = site.text("/queues/shop")
        assert "the queue – – 5 1 0 charge reached 2/h 2 – 0 3 export reached – – 1 1 1" in page
        assert f"Jobs wait for a limit: {RATE_NOTE}; {RUNNING_NOTE}." in page
        assert RATE_NOTE in site.text("/queues/shop?state=waiting")


def test_workers_export_them(storage: Server) -> None:
    async def scrape() -> dict:
        async with workers(storage.url, 1) as served:
            return await scraped(served)

    with running_shop(storage.unix_url):
        samples = asyncio.run(scrape())
    assert samples["redbroker_queue_limited_jobs"] == {
        labels(group="shop", function=""): 0,
        labels(group="shop", function="charge"): 3,
        labels(group="shop", function="export"): 1,
    }


@pytest.mark.virtual_time
@pytest.mark.parametrize("owner", ["queue", "function"])
async def test_waiting_for_a_limit_is_no_stall(valkey: Server, owner: str) -> None:
    app = RedBroker(valkey.url)
    shop = app.queue("shop", partitions=1, rate="1/h" if owner == "queue" else None)

    @shop.function(rate="1/h" if owner == "function" else None)
    async def charge() -> None:
        pass

    async with app:
        await asyncio.sleep(1)
        assert app.health()["queues"][0]["at_limit"] is False
        for _ in range(3):
            await charge.send()
        await asyncio.sleep(200)
        health = app.health()
    [queue] = health["queues"]
    assert health["healthy"]
    assert health["progressing"]
    assert (queue["handled"], queue["retried"], queue["running"]) == (1, 0, 0)
    assert queue["at_limit"] is True


async def test_very_many_separate_jobs_that_wait_for_a_limit_are_not_retrying(valkey: Server) -> None:
    """Jobs of two functions alternate, so each is stored alone. They are more than one script may read."""
    job_count = 11_000
    async with open_engine(Settings(storage_url=valkey.url)) as engine:
        topic = await engine.topics.create("shop", 1)
        batch = build_batch([Record(offset, 1000, None, b"") for offset in range(job_count)])
        await engine.log.append([Append.of(topic, 0, batch)], acks=1, timeout_ms=30_000)
        share = engine.shares.of(topic, 0, "shop")
        limits = ShareLimits(lock_ms=300_000, in_flight_max=job_count, one_by_one=True)
        for first in range(0, job_count, 100):
            await share.acquire("ann", limits, end=first + 100, max_records=100, begin=0)
            await park_jobs(engine.storage, share, "ann", "charge", range(max(first, 2), first + 100, 2))
            await park_jobs(engine.storage, share, "ann", "export", range(max(first + 1, 3), first + 100, 2))
        await share.acknowledge("ann", limits, [Acknowledgement("release", 0, 0, delay_ms=300_000)])
        backlog = Backlog.from_share_state(await share.describe(), job_count)
    assert (backlog.waiting, backlog.running, backlog.retrying) == (job_count - 2, 1, 1)


@pytest.mark.parametrize("owner", ["the queue", "function export"])
def test_commands_and_the_console_name_a_limit_for_each_key(storage: Server, owner: str) -> None:
    note = f"max_running_per_key=1 of {owner} holds 3 jobs back"
    with WorkerProcess(storage.url) as worker:
        app = RedBroker(f"kafka://127.0.0.1:{worker.wait_ready()}")
        shop = app.queue("shop", drain_s=0, max_running_per_key=1 if owner == "the queue" else None)

        @shop.function(key="{customer}", max_running=9, max_running_per_key=None if owner == "the queue" else 1)
        async def export(customer: str) -> None:
            await asyncio.Event().wait()

        with running(app):
            for customer in "aaabb":
                export.blocking.send(customer)
            wait_until(lambda: note in command("queue", "list").out)
            assert states() == (3, 0, 2, 0, 0)
            assert note in command("queue", "jobs", "shop").out
            assert "per key" in command("queue", "describe", "shop").out
            with running_console(storage.unix_url) as site:
                assert "per key" in site.text("/queues/shop")
                assert "reached" in site.text("/queues/shop")
