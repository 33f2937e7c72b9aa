"""The recipes of the job guides also work with the settings that django.md and from-celery.md recommend."""

import asyncio
import functools
import logging
import re
from collections.abc import Iterator
from typing import Any

import pytest

from redbroker import RedBroker, Retry
from redbroker.admin.over_redis import OverRedis
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from tests.features.jobs.app.sets.test_keeper import redrive
from tests.manual import test_queues_page as page
from tests.manual.test_queues_page import URL, read_blocks, run_blocks
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow

EXPECTED_WARNING = re.compile("the bank does not know|the mail server does not answer|torn")


def read_keywords(guide: str, call: str) -> dict[str, Any]:
    """Return the keyword arguments of the first such call in a guide."""
    arguments = re.findall(rf"= {call}\((.*)\)", "".join(read_blocks(guide)))[0]
    return eval(f"dict({arguments.partition(',')[2]})", {"Retry": Retry})


@pytest.fixture(autouse=True, params=["django", "celery", "prefork"])
def settings(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> Iterator[None]:
    """Make the settings of a guide the defaults of all apps and queues. They must cause no warning."""
    guide = "django.md" if request.param == "django" else "from-celery.md"
    app_settings = read_keywords(guide, "RedBroker")
    queue_settings = read_keywords(guide, "app.queue")
    if request.param == "prefork":
        queue_settings |= {"own_process": True, "timeout_s": "5m", "soft_timeout_s": "4m"}
    monkeypatch.setattr(RedBroker, "__init__", functools.partialmethod(RedBroker.__init__, **app_settings))
    monkeypatch.setattr(RedBroker, "queue", functools.partialmethod(RedBroker.queue, **queue_settings))
    yield
    warnings = [record.getMessage() for record in caplog.get_records("call") if record.levelno >= logging.WARNING]
    assert not [warning for warning in warnings if not EXPECTED_WARNING.search(warning)]


async def run_guide(valkey: Server) -> dict[str, Any]:
    return await run_blocks(*(block.replace(URL, valkey.url) for block in read_blocks("jobs.md")))


test_retries = page.test_a_job_is_retried_after_10_and_20_seconds
test_an_outage = page.test_a_job_waits_for_an_outage_longer_than_its_attempts_would_last
test_delayed_and_unique_jobs = page.test_delayed_and_unique_jobs_and_a_result
test_expiry = page.test_a_job_that_is_too_late_is_dropped
test_schedules = page.test_a_declared_schedule_and_one_that_is_sent
test_a_rate = page.test_the_test_of_a_limit
test_a_key = page.test_a_job_gets_its_key_from_an_argument


async def test_changes_during_a_run_cause_one_more_run(valkey: Server) -> None:
    names = await run_blocks(page.TASKS.replace(URL, valkey.url))
    steps = []
    may_end = asyncio.Event()

    @names["tasks"].function(result=True)
    async def index() -> None:
        steps.append("start")
        await may_end.wait()
        steps.append("end")

    sender = index.options(unique="index:7", unique_until="start")
    async with names["app"]:
        await sender.send()
        await until(lambda: steps)
        for order in range(3):
            sent = await sender.send()
            invoice = await names["write_invoice"].options(result=True).send(order)
            await invoice.result()  # a job that was sent before it could have started by now
        may_end.set()
        await sent.result()
    assert steps == ["start", "end", "start", "end"]


async def test_each_function_of_the_guide_succeeds(valkey: Server) -> None:
    names = await run_guide(valkey)
    arguments = {"resize": 7, "export": 2, "download": "a.jpg", "render": 7, "convert": 7}
    async with names["app"]:
        for function, argument in arguments.items():
            sent = await names[function].options(result=True).send(argument)
            await sent.result()


async def test_each_set_of_the_guide_finishes(valkey: Server) -> None:
    names = await run_guide(valkey)
    await run_blocks(page.NESTED_SETS, names=names)
    async with names["app"]:
        async with names["report"].open_set(7) as job_set:
            await job_set.add(names["read_archive"], 7)
            await job_set.add(names["split"], 8, page_count=2)
        await job_set.final.result()
        assert [member.state async for member in job_set.members()] == ["succeeded"] * 5


async def test_one_redrive_finishes_a_set_after_a_member_has_failed(valkey: Server) -> None:
    names = await run_guide(valkey)
    is_repaired = False

    @names["documents"].function(retry=Retry(on=()))
    async def read_torn_page() -> None:
        assert is_repaired, "torn"
        await asyncio.sleep(0.5)  # the final job is redriven meanwhile

    async def has_final_job_failed() -> bool:
        status = await job_set.final.status()
        if status.state == "retrying":  # skip its backoff
            await OverRedis(names["app"].connection.engine, ADMIN_EXTENSIONS).change_queue(
                "documents", "run", status.id
            )
        return status.state == "failed"

    async with names["app"]:
        async with names["publish"].open_set(7) as job_set:
            await job_set.add(read_torn_page)
        await until(has_final_job_failed, timeout_s=60)
        is_repaired = True
        await redrive(valkey, "documents")
        await job_set.final.result()
        assert (await job_set.final.status()).attempt == 1
