"""The list of job queues, and the page of each."""

import asyncio
import html
import re
from typing import Any

import pytest

from redbroker import Connection, RedBroker, Retry
from redbroker.security.acls import Operation, ResourceType
from tests.console.text_browser import TextBrowser
from tests.support.console import Site, allow, as_alice, running_console
from tests.support.servers import Server, wait_until
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def use(connection: Connection) -> None:
    """Send jobs to a queue without workers, and to one whose job fails."""
    app = RedBroker(connection)
    reports = app.queue("reports", value=str)
    mails = app.queue("mails", value=str, retry=Retry(attempts=1))

    @mails.worker
    async def send(mail: str) -> None:
        raise ValueError("no such address")

    async with app:
        await reports.send("now")
        await reports.send("later", delay="1h")
        await mails.send("ann")
        await until(lambda: app.health()["queues"][0]["dead"] == 1)


def test_queues_are_listed_with_their_jobs(site: Site) -> None:
    assert "No queues yet." in site.text("/queues")
    site.run(use)
    page = site.text("/queues")
    assert "mails dead letters 0 0 0 0 1 0" in page
    assert "reports 1 0 0 1 0 none" in page
    assert 'href="/dead-letters/mails.dlq"' in site.get("/queues").text
    assert "reports" not in site.text("/queues?q=MAIL")
    assert site.get("/group?name=reports").status_code == 200
    assert 'href="/queues/reports"' in site.get("/find?name=repo").text


async def fail(connection: Connection) -> None:
    """One job has succeeded, one waits for its next attempt, 60 are delayed, and there is a schedule."""
    app = RedBroker(connection)
    shop = app.queue("shop", retry=Retry(backoff_s=3600, backoff_max_s=3600))
    shop.function(name="report", every="0 3 * * *", tz="Europe/Berlin")(lambda: None)

    @shop.function
    async def charge(order: int) -> None:
        if order == 13:
            raise ConnectionError("the bank is closed")

    async with app:
        await asyncio.gather(charge.send(1), charge.send(13))
        await asyncio.gather(*(charge.options(delay=7200 + 60 * each).send(100 + each) for each in range(60)))
        await until(lambda: app.health()["queues"][0]["retried"] == app.health()["queues"][0]["handled"] == 1)


def test_the_page_of_a_queue_shows_functions_schedules_and_jobs(site: Site) -> None:
    site.run(fail)
    page = site.text("/queues/shop")
    assert "Waiting 0 Running 0 Retrying 1 Delayed 60 Dead letters 0" in page
    assert re.search(r"charge [\d.]+ 1 1 \d+ ms \d+ ms", page)
    assert "report 0 3 * * * Europe/Berlin in " in page
    retrying = html.unescape(site.text("/queues/shop?state=retrying"))
    assert 'charge shop:0:1 {"order":13} ConnectionError: the bank is closed' in retrying
    first = site.get("/queues/shop?state=delayed").text
    second = site.get(html.unescape(re.findall(r'rel="next" href="([^"]+)"', first)[0])).text
    assert re.findall(r"order&#34;:(\d+)", first + second) == [str(each) for each in range(100, 160)]
    assert 'rel="next"' not in second
    assert "shop" in site.text("/queues/shob", 404)
    assert "there is no state dead" in site.text("/queues/shop?state=dead", 400).lower()


def test_the_forms_run_and_cancel_jobs_and_pause_the_queue(site: Site) -> None:
    site.run(fail)
    browser = TextBrowser(site, "/queues/shop?state=delayed")
    browser.submit("Pause")
    assert "Paused: no process begins a job" in browser.text
    assert "shop paused" in site.text("/queues")
    browser.submit("Run now")
    assert "starts as soon as" in browser.text
    stale = browser.find_form("Yes, cancel it").values["job"]
    assert stale
    browser.submit("Yes, cancel it")
    assert "It is cancelled." in browser.text
    assert "thread" not in browser.text
    assert "thread" in TextBrowser(site, "/queues/shop?state=running&result=cancel").text
    browser.submit("Resume")
    assert "The queue continues." in browser.text
    browser.open("/queues/shop?state=waiting")
    assert "Waiting 1 Running 0 Retrying 1 Delayed 58" in browser.text
    assert '{"order":100}' in browser.text
    again = site.post("/queues/shop?state=delayed", change="cancel", job=stale)
    assert (again.status_code, "it may have ended" in again.text) == (409, True)


@pytest.mark.long
def test_a_person_runs_and_cancels_jobs_and_pauses_the_queue(site: Site, tab: Any) -> None:
    site.run(fail)
    tab.goto("/queues")
    tab.get_by_role("link", name="shop").click()
    tab.get_by_role("button", name="Pause").click()
    tab.get_by_text("Paused: no process begins a job").wait_for()
    assert "shop paused" in site.text("/queues")
    tab.get_by_role("link", name="Delayed").click()
    tab.get_by_role("link", name="Next").click()
    tab.get_by_role("row").filter(has_text=":159}").get_by_role("button", name="Run now").click()
    tab.get_by_text("starts as soon as").wait_for()
    row = tab.get_by_role("row").filter(has_text=":150}")
    stale = row.locator("[name=job]").input_value()
    row.get_by_text("Cancel…").click()
    row.get_by_role("button", name="Yes, cancel it").click()
    tab.get_by_text("It is cancelled.").wait_for()
    assert tab.locator("#jobs tbody tr").count() == 8
    tab.get_by_role("button", name="Resume").click()
    tab.get_by_text("The queue continues.").wait_for()
    waiting = html.unescape(site.text("/queues/shop?state=waiting"))
    assert ("Waiting 1 Running 0 Retrying 1 Delayed 58" in waiting, '{"order":159}' in waiting) == (True, True)
    again = site.post("/queues/shop?state=delayed", change="cancel", job=stale)
    assert (again.status_code, "it may have ended" in again.text) == (409, True)


def test_jobs_and_changes_need_their_permissions(guarded: Site) -> None:
    def status(path: str = "", **fields: str) -> int:
        return as_alice(guarded, "POST" if fields else "GET", f"/queues/shop{path}", fields).status_code

    def grant(kind: ResourceType, operation: Operation) -> None:
        guarded.run(lambda connection: allow(connection, "shop", kind, operation))

    guarded.run(fail)
    assert status() == 403
    grant(ResourceType.GROUP, Operation.READ)
    grant(ResourceType.TOPIC, Operation.DESCRIBE)
    wait_until(lambda: status() == 200)
    page = as_alice(guarded, "GET", "/queues/shop").text
    assert ("charge" in page, "Dead letters <span" in page, 'name="change"' in page) == (True, False, False)
    assert status("?state=retrying") == status(change="cancel", job="shop:0:1") == 403
    grant(ResourceType.TOPIC, Operation.READ)
    wait_until(lambda: status("?state=retrying") == 200)
    assert status(change="run", job="shop:0:1") == status(change="pause") == 403
    assert status(change="cancel", job="shop:0:1") == 303


def test_a_read_only_console_changes_no_queue(valkey: Server) -> None:
    with running_console(valkey.url, may_change=False) as site:
        site.run(fail)
        assert 'name="change"' not in site.get("/queues/shop?state=retrying").text
        for change in ("cancel", "run", "pause"):
            assert "read-only" in site.post("/queues/shop", change=change, job="shop:0:1").text
        assert "shop 0 0 1 60" in site.text("/queues")
