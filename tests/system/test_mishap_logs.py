"""What a service says in ordinary mishaps is true and short. The referee: each test knows what has happened."""

import asyncio
import contextlib
import logging
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from redbroker import Connection, RedBroker, Retry
from redbroker.base.errors import KafkaError
from redbroker.cli.group_view import describe_outage
from redbroker.engine import Engine
from redbroker.engine.groups.groups import Groups
from redbroker.engine.groups.offsets import Commit
from tests.app.hosting.test_stalls import Fault
from tests.support.outbox_service import METADATA
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


PARTITIONS = 8


class Shop:
    """Has handlers on two topics, and a queue. Each order needs the bank, and sends a mail."""

    def __init__(self, url: str, *, work_s: float = 0, group: str = "billing", **options: Any) -> None:
        self.app = RedBroker(url)
        self.orders = self.app.topic("orders", value=int, partitions=PARTITIONS)
        invoices = self.app.topic("invoices", value=int, partitions=2)
        mails = self.app.queue("mails", value=int)
        self.is_bank_away = False
        self.mailed = set[int]()
        self.sent_count = 0
        retry = Retry(outage_on=(ConnectionError,))

        @self.orders.subscribe(group=group, to="invoices", retry=retry, dlq="dead", **options)
        async def bill(order: int) -> int:
            await asyncio.sleep(work_s)
            if self.is_bank_away:
                raise ConnectionError("the bank does not answer")
            return order

        @invoices.subscribe(group="mailing")
        async def announce(order: int) -> None:
            await mails.send(order)

        @mails.worker
        async def mail(order: int) -> None:
            self.mailed.add(order)

    async def order(self, count: int = PARTITIONS) -> None:
        for _ in range(count):
            await self.orders.send(self.sent_count, partition=self.sent_count % PARTITIONS)
            self.sent_count += 1

    async def wait_for_mails(self) -> None:
        await until(lambda: len(self.mailed) == self.sent_count, 60)


@pytest.fixture(autouse=True)
def info_level(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "redbroker")


def list_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    messages = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    return [message for message in messages if "appendonly" not in message]  # that is about the test's Redis


@pytest.mark.virtual_time
@pytest.mark.parametrize("work_s", [0, 7, 24])
async def test_a_rolling_deploy_logs_no_warning(
    valkey: Server, caplog: pytest.LogCaptureFixture, work_s: float
) -> None:
    options: dict[str, Any] = {"work_s": work_s, "drain_s": 25}
    old = Shop(valkey.url, **options)
    new = Shop(valkey.url, **options)
    new.mailed = old.mailed
    async with contextlib.AsyncExitStack() as new_process:
        async with old.app:
            await asyncio.sleep(9.9)  # just before a heartbeat
            await old.order()
            await asyncio.sleep(0.05)
            await new_process.enter_async_context(new.app)
            await until(lambda: new.app.health()["subscriptions"][0]["partitions"] > 0, 60)
        await old.wait_for_mails()
    assert list_warnings(caplog) == []


@pytest.mark.virtual_time
@pytest.mark.parametrize("hangs", [False, True])
@pytest.mark.parametrize(("away_s", "reminder_count"), [(16, 0), (90, 1)])
async def test_an_outage_of_the_storage_is_logged_once_for_all_parts(
    valkey: Server,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    hangs: bool,
    away_s: float,
    reminder_count: int,
) -> None:
    fault = Fault(monkeypatch, hangs=hangs)
    fault.break_reads()
    fault.break_method(Groups, "consumer_heartbeat")
    fault.break_method(Groups, "share_heartbeat")
    fault.break_method(Engine, "is_reachable")
    ping = Engine.is_reachable

    async def is_reachable(engine: Engine) -> bool:
        with contextlib.suppress(KafkaError):
            return await ping(engine)
        return False

    monkeypatch.setattr(Engine, "is_reachable", is_reachable)
    shop = Shop(valkey.url)
    async with shop.app:
        for _ in range(2):
            await shop.order()
            await shop.wait_for_mails()
            await asyncio.sleep(10)
            caplog.clear()
            async with fault.on():
                await asyncio.sleep(away_s)
                assert not shop.app.health()["progressing"]
            await asyncio.sleep(30)
            assert shop.app.health()["progressing"]
            # Unlike Redis in an outage, this server has gone on to end sessions.
            first, *reminders, last = [line for line in list_warnings(caplog) if "was removed" not in line]
            assert first.startswith("The app waits for its storage")
            assert ("The test has broken it" in first) != hangs
            assert [line.startswith("The app still waits") for line in reminders] == [True] * reminder_count
            logged_s = float(last.removeprefix("The storage is back after about ").split()[0])
            assert away_s - 6 <= logged_s <= away_s + 6


@pytest.mark.long
@pytest.mark.parametrize("fault", ["killed", "stopped"])
async def test_a_service_logs_few_lines_while_a_real_redis_is_away(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, fault: str
) -> None:
    database = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    METADATA.create_all(database)
    with Server("--appendonly", "yes", "--appendfsync", "always") as server:
        shop = Shop(server.url)
        outbox = shop.app.outbox(database)
        async with shop.app:
            await shop.order()
            await shop.wait_for_mails()
            await asyncio.sleep(2)  # for the last acknowledgements and commits
            caplog.clear()
            if fault == "killed":
                server.kill()
            else:
                server.stop()
            with database.begin() as db:
                outbox.add(db, shop.orders, shop.sent_count)
            shop.sent_count += 1
            await until(lambda: all(part["stalls"] for part in shop.app.health()["subscriptions"]), 60)
            await asyncio.sleep(2)
            if fault == "killed":
                await asyncio.to_thread(server.start)
            else:
                server.cont()
            await shop.wait_for_mails()
            await until(lambda: shop.app.health()["progressing"] and "is back after" in caplog.text, 60)
    database.dispose()
    warnings = [line for line in list_warnings(caplog) if "onnection to Redis" not in line and "masters" not in line]
    assert [line.split()[:3] for line in warnings] == [["The", "app", "waits"], ["The", "storage", "is"]]


@pytest.mark.virtual_time
async def test_a_takeover_after_a_kill_is_logged_once_for_a_group(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    first = Shop(valkey.url)
    async with first.app:
        await first.order()
        await first.wait_for_mails()
    assert "continues after" not in caplog.text
    async with Connection(valkey.url) as connection:
        await connection.engine.topics.reload()
        left_by_a_kill = [Commit("orders", partition, 1, metadata="open") for partition in range(PARTITIONS)]
        await connection.engine.offsets.commit("billing", left_by_a_kill)
    second = Shop(valkey.url)
    async with second.app:
        await second.order()
        await second.wait_for_mails()
    assert caplog.text.count("Group 'billing' continues after a process that ended") == 1
    assert list_warnings(caplog) == []


@pytest.mark.virtual_time
async def test_a_rename_is_logged_only_when_it_happens(valkey: Server, caplog: pytest.LogCaptureFixture) -> None:
    counts = []
    for options in [{}, *[{"group": "invoicing", "formerly": "billing"}] * 3]:
        caplog.clear()
        shop = Shop(valkey.url, **options)
        async with shop.app:
            await shop.order()
            await shop.wait_for_mails()
        counts.append(caplog.text.count("continues the work of 'billing'"))
    assert counts == [0, 1, 0, 0]


@pytest.mark.virtual_time
@pytest.mark.parametrize("options", [{}, {"parallel_by_key": 16}])
async def test_health_counts_the_records_that_wait_for_an_outage(valkey: Server, options: dict[str, Any]) -> None:
    shop = Shop(valkey.url, **options)
    shop.is_bank_away = True
    async with shop.app:
        await shop.order(172)
        await asyncio.sleep(30)
        health = shop.app.health()["subscriptions"][0]
        assert health["outage"]["unfinished_records"] == 172
        assert health["lag_records"] > 0
        assert health["lag_s"] >= 29
        shop.is_bank_away = False
        await shop.wait_for_mails()
        health = shop.app.health()["subscriptions"][0]
        assert (health["outage"], health["lag_records"], health["lag_s"]) == (None, 0, 0)


def test_the_line_about_an_outage_fits_several_functions() -> None:
    row: Any = {"function": "add, allocate", "since_ms": 0, "duration_s": 38, "reason": "OSError", "members": ["a"]}
    assert describe_outage(row).startswith("An outage holds up add, allocate since 19")
