"""Services that share an inbox table keep each other's rows, and a service that is gone does not do so for ever."""

import asyncio
from typing import Any

import pytest

from redbroker import Context, Producer, RedBroker
from redbroker.features.outbox.database import Statements
from redbroker.features.outbox.inbox_cleaner import TABLES
from redbroker.features.outbox.inbox_holds import HOLD_MS, advance_hold
from redbroker.features.outbox.libraries import create_database
from tests.features.outbox.virtual_table import VirtualTable
from tests.support.servers import Server

pytestmark = pytest.mark.slow

EVENT_ROWS = "SELECT id FROM redbroker_inbox WHERE length(id) = 32"


class Service:
    """Each of its groups reads the topic with its own name, and fails for "bad"."""

    def __init__(self, url: str, table: VirtualTable, keep: str, *groups: str) -> None:
        self.app = RedBroker(url)
        self.handled: list[str] = []
        self.is_fixed = False
        inbox = self.app.inbox(table.engine, keep=keep)

        async def handle(order: str, ctx: Context) -> None:
            if order == "bad" and not self.is_fixed:
                raise LookupError(order)
            with table.engine.begin() as db:
                if inbox.is_new(db, ctx):
                    self.handled.append(order)

        for group in groups:
            self.app.topic(group, key=str, value=str, partitions=1).subscribe(group=group)(handle)


async def send(url: str, topic: str, *orders: str) -> None:
    async with Producer(url) as producer:
        for order in orders:
            headers: Any = {"outbox-id": f"{topic}/{order}"}
            await producer.send(topic, order.encode(), key=b"ann", headers=headers)


@pytest.mark.virtual_time
async def test_the_duplicate_of_a_stopped_service_is_skipped(valkey: Server, table: VirtualTable) -> None:
    billing = Service(valkey.url, table, "20s", "billing")
    async with Service(valkey.url, table, "10s", "shipping").app:
        async with billing.app:
            await asyncio.sleep(25)
            await send(valkey.url, "billing", "tea")
            await asyncio.sleep(1)
        await send(valkey.url, "billing", "tea", "milk")
        await asyncio.sleep(60)
        async with billing.app:
            await asyncio.sleep(60)
    assert billing.handled == ["tea", "milk"]
    assert table.run(EVENT_ROWS) == []


@pytest.mark.virtual_time
async def test_a_shorter_keep_does_not_take_a_row_before_its_renewal(valkey: Server, table: VirtualTable) -> None:
    billing = Service(valkey.url, table, "30s", "billing")
    async with Service(valkey.url, table, "2s", "shipping").app, billing.app:
        await asyncio.sleep(35)
        await send(valkey.url, "billing", "tea", "bad", "tea")
        await asyncio.sleep(70)
        billing.is_fixed = True
        await asyncio.sleep(70)
    assert billing.handled == ["tea", "bad"]


@pytest.mark.parametrize("later_groups", [["billing"], ["shipping"]], ids=["a handler is removed", "it is retired"])
@pytest.mark.virtual_time
async def test_rows_do_not_stay_for_handlers_that_are_gone(
    valkey: Server, table: VirtualTable, later_groups: list[str]
) -> None:
    async with Service(valkey.url, table, "10s", "billing", "refunding").app:
        await send(valkey.url, "refunding", "tea")
        await asyncio.sleep(12)
    assert len(table.run(EVENT_ROWS)) == 1
    if "billing" not in later_groups:
        table.run("UPDATE redbroker_inbox SET expires_ms = expires_ms - ?", 30 * 86_400_000)
    async with Service(valkey.url, table, "10s", *later_groups).app:
        await asyncio.sleep(35)
    assert table.run(EVENT_ROWS) == []
    assert len(table.run("SELECT id FROM redbroker_inbox")) == 1


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "asyncpg", "pg8000", "pysqlite"])
async def test_the_earliest_hold_counts_until_it_is_replaced_or_expires(database: Any) -> None:
    statements = Statements(create_database(database))
    shared, _ = TABLES
    try:
        assert await advance_hold(statements, shared, {"a", "b"}, cutoff_ms=10) == 10
        assert await advance_hold(statements, shared, {"c"}, cutoff_ms=20) == 10
        assert await advance_hold(statements, shared, {"a"}, cutoff_ms=30) == 20
        assert await advance_hold(statements, shared, {"c"}, cutoff_ms=40) == 30
        assert await advance_hold(statements, shared, set(), cutoff_ms=HOLD_MS + 35) == 40
    finally:
        await statements.close()
