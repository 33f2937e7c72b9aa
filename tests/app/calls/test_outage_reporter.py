"""What a member reports about its outages, and for how long operators see it."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from redbroker import Connection
from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.groups import load_snapshot
from redbroker.app.calls.outage_reporter import OutageReporter
from redbroker.base.error_text import hide_secrets
from redbroker.engine.reports.outage_reports import FRESH_MS, OUTAGES_MAX, ReportedOutage, decode_report, encode_report
from redbroker.engine.rules.member_label import build_label
from redbroker.engine.rules.share_group import ShareHeartbeat

pytestmark = pytest.mark.slow


class Member:
    """A member of the queue `mails`, whose outages a test sets."""

    def __init__(self, connection: Connection, member_id: str) -> None:
        self.engine = connection.engine
        self.id = member_id
        self.outages: list[ReportedOutage] = []
        self.reporter = OutageReporter(
            self.engine, "mails", get_member_id=lambda: member_id, list_outages=lambda: self.outages
        )
        self.task = asyncio.create_task(self.reporter.run())

    async def send_heartbeat(self, epoch: int) -> None:
        label = build_label("shop", "web", 1, "greet")
        await self.engine.groups.share_heartbeat("mails", ShareHeartbeat(self.id, epoch, ("mails",), label=label))

    async def report(self, *outages: ReportedOutage) -> None:
        self.outages = list(outages)
        self.reporter.wake()
        await asyncio.sleep(0.5)

    async def load_shown(self) -> list[tuple[str, int, str, list[str]]]:
        snapshot = await load_snapshot(self.engine, ReportRequest("mails"))
        assert snapshot is not None
        return [(row["function"], row["since_ms"], row["reason"], row["members"]) for row in snapshot["outages"]]


@pytest.fixture
async def members(connection: Connection) -> AsyncIterator[list[Member]]:
    members = [Member(connection, name) for name in ("ann", "ben")]
    for member in members:
        await member.send_heartbeat(0)
    yield members
    for member in members:
        member.task.cancel()


@pytest.mark.virtual_time
async def test_an_outage_is_shown_from_its_first_process_until_the_last_has_recovered(members: list[Member]) -> None:
    ann, ben = members
    await ann.report(ReportedOutage("greet", 2_000, "OSError: later"))
    await ben.report(ReportedOutage("greet", 1_000, "OSError: smtp://shop:hunter2@mail"))
    await asyncio.sleep(3 * FRESH_MS / 1000)
    assert await ann.load_shown() == [("greet", 1_000, "OSError: smtp://***@mail", ["ann", "ben"])]
    await ben.report()
    assert await ann.load_shown() == [("greet", 2_000, "OSError: later", ["ann"])]
    await ann.report()
    assert await ann.load_shown() == []


@pytest.mark.virtual_time
async def test_a_member_that_has_left_or_is_silent_shows_no_outage(members: list[Member]) -> None:
    ann, ben = members
    for member in members:
        await member.report(ReportedOutage("greet", 1_000, "OSError"))
        member.task.cancel()
    await ann.send_heartbeat(-1)
    assert await ben.load_shown() == [("greet", 1_000, "OSError", ["ben"])]
    await asyncio.sleep(FRESH_MS / 1000)
    assert await ben.load_shown() == []


@pytest.mark.parametrize(
    "report",
    [
        b"{",
        b"7",
        b'[["f",1,"r"]]',
        b'[["f","1","r",false,false,false]]',
        b'[["f",-1,"r",false,false,false]]',
        b'[["f",9000000000000000000,"r",false,false,false]]',
    ],
)
def test_a_malformed_report_is_ignored(report: bytes) -> None:
    assert decode_report(report) == []


def test_the_largest_report_fits_into_a_request() -> None:
    from redbroker.broker.api.store_activity import BYTES_MAX

    report = encode_report(ReportedOutage("\x01" * 999, number, "\x01\ud800" * 999) for number in range(99))
    assert len(report) < BYTES_MAX - 1_000
    assert [outage.since_ms for outage in decode_report(report)] == list(range(OUTAGES_MAX))


@pytest.mark.parametrize(
    ("reason", "shown"),
    [
        ("no route to postgresql://shop:hun@t/er2@db:5432/shop", "no route to postgresql://***@db:5432/shop"),
        ("503 for url 'https://pay/v1?sig=hunter2&n=1'", "503 for url 'https://pay/v1?***'"),
        ("host=db password=hunter2 port=5432", "host=db password=*** port=5432"),
        ("host=db password='hunter 2' port=5432", "host=db password=*** port=5432"),
        ("{'api_key': 'hunter 2', 'n': 1}", "{'api_key': ***, 'n': 1}"),
        ("Server=db;PWD={hunter 2}", "Server=db;PWD=***"),
        ("rejected: Bearer hunter2", "rejected: Bearer ***"),
        ("connection lost\n[parameters: ('hunter2',)]", "connection lost"),
        ('server at "127.0.0.1", port 5432 failed: refused', 'server at "127.0.0.1", port 5432 failed: refused'),
    ],
)
def test_secrets_in_an_error_are_hidden(reason: str, shown: str) -> None:
    assert hide_secrets(reason) == shown
