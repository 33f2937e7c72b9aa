"""The list of job queues."""

from __future__ import annotations

from redbroker import Connection, RedBroker, Retry
from tests.support.console import Site
from tests.support.waiting import until


async def use(connection: Connection) -> None:
    """Send jobs to a queue without workers, and to one whose job fails."""
    app = RedBroker(connection)
    reports, mails = app.queue("reports", value=str), app.queue("mails", value=str, retry=Retry(attempts=1))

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
    assert "mails 0 0 0 0 1 0" in page
    assert "reports 1 0 0 1 0 none" in page
    assert 'href="/dead-letters/mails.dlq"' in site.get("/queues").text
    assert "reports" not in site.text("/queues?q=MAIL")
    assert site.get("/group?name=reports").status_code == 200
