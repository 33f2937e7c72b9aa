"""During a deployment, rows of the new version are sent while the old version holds the lock."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest
import sqlalchemy as sa

from redbroker import Avro, RedBroker
from redbroker.engine import Engine
from redbroker.features.outbox import lock, relay
from redbroker.features.outbox.events import NOT_DECLARED
from redbroker.features.outbox.reader import ROWS_MAX
from tests.features.outbox.virtual_table import VirtualTable
from tests.support.apps import host_of
from tests.support.outbox_service import column
from tests.support.relays import Service
from tests.support.servers import Server
from tests.support.waiting import until

MARK_UNDECLARED = f"UPDATE redbroker_outbox SET retry_ms = 1, error = 'LookupError: {NOT_DECLARED} it'"
both_databases = pytest.mark.parametrize("driver", ["psycopg", "pysqlite"])


@pytest.fixture(autouse=True)
def short_pauses(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.node.get_closest_marker("virtual_time"):
        return
    monkeypatch.setattr(relay, "LOOK_S", 0.05)
    monkeypatch.setattr(lock, "ATTEMPT_S", 0.05)


@contextlib.asynccontextmanager
async def run_old_version(storage: str, engine: sa.Engine) -> AsyncIterator[RedBroker]:
    """Run an app that declares nothing, and holds the lock."""
    app = RedBroker(storage)
    app.outbox(engine, lock="1h")
    async with app:
        await until(lambda: app.health()["outbox"]["state"] == "sending")
        yield app


@pytest.mark.slow
@both_databases
async def test_a_relay_sends_to_topics_and_queues_that_it_does_not_declare(valkey: Server, engine: sa.Engine) -> None:
    new = RedBroker(valkey.url)
    refunds = new.topic("refunds", value=int)
    mails = new.queue("mails", value=str)
    outbox = new.outbox(engine)
    async with run_old_version(valkey.url, engine) as old, new:
        with engine.begin() as db:
            outbox.add(db, refunds, 1)
            outbox.add(db, mails, "ann")
        await until(lambda: old.counts()[0] == {"refunds": 1, "mails": 1})


@both_databases
async def test_a_relay_creates_no_topic_that_it_does_not_declare(valkey: Server, engine: sa.Engine) -> None:
    new = RedBroker(valkey.url)
    refunds = new.topic("refunds", value=int, partitions=7)
    outbox = new.outbox(engine)
    async with run_old_version(valkey.url, engine) as old:
        with engine.begin() as db:
            outbox.add(db, refunds, 1)
        await until(lambda: "refunds, which does not exist" in (old.health()["outbox"]["error"] or ""))
        assert await host_of(old).declared.sender.engine.topics.find("refunds") is None


@pytest.mark.slow
@both_databases
async def test_a_standby_sends_the_rows_that_need_its_declarations(valkey: Server, engine: sa.Engine) -> None:
    new = RedBroker(valkey.url, schema_registry_url="mock://handover")
    refunds = new.topic("refunds", key=str, value=int, value_schema=Avro('{"type": "int"}'))
    mails = new.queue("mails", value=str)
    outbox = new.outbox(engine)
    seen: list[int] = []
    mailed: list[str] = []

    @refunds.subscribe(group="billing", auto_offset_reset="earliest")
    async def refund(number: int) -> None:
        seen.append(number)

    @mails.worker
    async def mail(name: str) -> None:
        mailed.append(name)

    async with run_old_version(valkey.url, engine) as old, new:
        with engine.begin() as db:
            for number in range(20):
                outbox.add(db, refunds, number, key="ann")
            outbox.add(db, mails, "ann", unique="ann")
        await until(lambda: len(seen) >= 20 and mailed and not column(engine, "SELECT id FROM redbroker_outbox"))
        assert seen == list(range(20))
        assert old.health()["outbox"]["sent"] == 0
        assert (new.health()["outbox"]["state"], new.health()["outbox"]["sent"]) == ("standby", 21)


@contextlib.asynccontextmanager
async def run_standby(table: VirtualTable) -> AsyncIterator[Service]:
    service = table.build_service(poll="1s")
    async with service.app:
        await asyncio.sleep(0.5)
        table.store_relay_row("relay", "old version", left_s=3_600)
        await asyncio.sleep(1)
        yield service


@pytest.mark.virtual_time
@pytest.mark.parametrize("failing_verb", [None, "DELETE"])
async def test_a_standby_takes_only_keys_that_wait_for_it(table: VirtualTable, failing_verb: str | None) -> None:
    changes = ["error = 'too large'", "topic = 'unknown'", "retry_ms = NULL", "error = NULL, retry_ms = NULL"]
    async with run_standby(table):
        table.commit("ann:1", *changes)
        table.run(MARK_UNDECLARED)
        for change in changes:
            table.run(f"UPDATE redbroker_outbox SET {change} WHERE value = ?", change.encode())
        table.commit("ann:2")
        table.failing_verb = failing_verb
        await asyncio.sleep(4)
        table.failing_verb = None
        await asyncio.sleep(2)
    assert (table.begun, table.list_waiting()) == (["ann:1", "ann:2"], changes)


@pytest.mark.virtual_time
async def test_a_standby_sends_a_backlog_from_its_start_without_a_delay(table: VirtualTable) -> None:
    async with run_standby(table):
        table.commit("ann:1", "bob:1")
        table.copy_last_row(ROWS_MAX, has_new_keys=True)
        table.run(MARK_UNDECLARED)
        await until(lambda: table.begun)
        await asyncio.sleep(0.5)
        assert (table.begun[0], table.list_waiting()) == ("ann:1", [])


@pytest.mark.virtual_time
async def test_a_standby_reports_a_send_that_hangs_and_stops_cleanly(table: VirtualTable) -> None:
    table.send_s = {"ann:1": 60, "bob:1": 14}
    tasks = asyncio.all_tasks()
    async with run_standby(table) as service:
        table.commit("ann:1", "bob:1")
        table.run(MARK_UNDECLARED)
        table.commit("bob:2")
        await until(lambda: table.begun)
        await asyncio.sleep(13)
        assert [stall["partition"] for stall in service["stalls"]] == ["orders"]
    assert table.begun == ["ann:1", "bob:1"]
    assert asyncio.all_tasks() == tasks


@pytest.mark.virtual_time
@pytest.mark.parametrize("cause", ["outage", "move"])
async def test_a_standby_that_cannot_send_takes_no_row(
    table: VirtualTable, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    async with run_standby(table):
        if cause == "outage":
            monkeypatch.setattr(Engine, "is_reachable", lambda _: asyncio.sleep(0, result=False))
        else:
            table.run("UPDATE redbroker_relay SET owner = json_set(owner, '$.id', 'other') WHERE id = 'cluster'")
        await asyncio.sleep(7)
        table.commit("ann:1")
        table.run(MARK_UNDECLARED)
        await asyncio.sleep(4)
    assert table.run("SELECT retry_ms FROM redbroker_outbox") == [(1,)]


async def test_a_standby_leaves_a_row_that_another_one_takes_meanwhile(valkey: Server, engine: sa.Engine) -> None:
    service = Service(valkey.url, engine)
    async with service.app:
        await until(lambda: service["state"] == "sending")
    service.commit(engine, "ann:1", "bob:1")
    column(engine, f"{MARK_UNDECLARED} RETURNING id")
    column(engine, "DELETE FROM redbroker_relay WHERE id = 'relay' RETURNING id")
    column(engine, "INSERT INTO redbroker_relay VALUES ('relay', 'old version', 9e15) RETURNING id")
    with engine.connect() as other:
        other.exec_driver_sql("UPDATE redbroker_outbox SET error = 'taken' WHERE id = 1")
        async with service.app:
            await until(lambda: column(engine, "SELECT pid FROM pg_locks WHERE NOT granted"))
            other.commit()
            await until(lambda: 2 not in column(engine, "SELECT id FROM redbroker_outbox"))
    assert column(engine, "SELECT error FROM redbroker_outbox") == ["taken"]
