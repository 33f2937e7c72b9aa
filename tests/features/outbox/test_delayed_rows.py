"""A delayed event goes from the outbox to Redis at once, but not before the other rows of its key."""

import asyncio
import json
from datetime import UTC, datetime
from typing import Any

import pytest
import sqlalchemy as sa

from redbroker import DeliveryError, RedBroker
from redbroker.client.remote.brokers import Brokers
from redbroker.features.outbox import lock, relay
from redbroker.features.outbox.events import NOT_DECLARED
from redbroker.features.outbox.reader import ROWS_MAX
from tests.features.outbox.virtual_table import VirtualTable
from tests.support.outbox_engines import run_django
from tests.support.outbox_service import column
from tests.support.relays import RelayWatch, Service
from tests.support.servers import Server
from tests.support.waiting import until
from tests.support.worker_process import running_workers

pytestmark = pytest.mark.slow

both_databases = pytest.mark.parametrize("driver", ["psycopg", "pysqlite"])
LIST_ROWS = "SELECT id FROM redbroker_outbox"


def commit_delayed(service: Service, engine: sa.Engine, value: str, delay: str = "1h") -> None:
    with engine.begin() as db:
        service.outbox.add(db, service.topics["orders"], value, key=value.split(":", maxsplit=1)[0], delay=delay)


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "asyncpg", "pg8000", "pysqlite", "aiosqlite"])
async def test_the_delay_counts_from_add_and_holds_up_no_later_row(database: Any, engine: sa.Engine) -> None:
    app = RedBroker()
    orders = app.topic("orders", key=str, value=str)
    outbox = app.outbox(database)

    def add(db: sa.Connection) -> None:
        outbox.add(db, orders, "overdue", key="ann", delay="15m")
        outbox.add(db, orders, "reminder", key="ann", at=datetime(2026, 1, 1, 0, 10, tzinfo=UTC))
        outbox.add(db, orders, "past", key="ann", at=datetime(2020, 1, 1, tzinfo=UTC))
        outbox.add(db, orders, "paid", key="ann")

    async with app.test() as t:
        if isinstance(database, sa.Engine):
            with database.begin() as db:
                add(db)
        else:
            async with database.begin() as async_db:
                await async_db.run_sync(add)
        t.clock.advance("5m")  # the relay does not run meanwhile
        await t.settle()
        assert column(engine, LIST_ROWS) == []
        await t.advance(599.999)
        assert await t.sent(orders) == ["past", "paid", "reminder"]
        await t.advance(0.001)
        assert await t.sent(orders) == ["past", "paid", "reminder", "overdue"]


@pytest.mark.parametrize("driver", ["pysqlite"])
async def test_a_delayed_row_with_a_job_in_its_details_is_an_event(engine: sa.Engine) -> None:
    app = RedBroker()
    orders = app.topic("orders", key=str, value=str)
    outbox = app.outbox(engine)
    async with app.test() as t:
        with engine.begin() as db:
            outbox.add(db, orders, "overdue", key="ann", delay="15m")
            details = json.loads(db.scalar(sa.text("SELECT details FROM redbroker_outbox")))
            due_ms = int(details["due_ms"])
            details["job"] = {"queue": "no queue", "function": "", "unique": "", "keep_ms": 0, "due_ms": due_ms}
            db.execute(sa.text("UPDATE redbroker_outbox SET details = :details"), {"details": json.dumps(details)})
        await t.advance("14m")
        assert await t.sent(orders) == []
        await t.advance("1m")
        assert await t.sent(orders) == ["overdue"]


@both_databases
@pytest.mark.usefixtures("engine")
def test_with_django(url: sa.URL) -> None:
    program = """
        app = RedBroker()
        orders = app.topic("orders", key=str, value=str)
        outbox = app.outbox("default")
        with app.test() as t:
            with transaction.atomic():
                outbox.add(connection, orders, "overdue", key="ann", delay="15m")
                outbox.add(connection, orders, "paid", key="ann")
            t.advance("14m")
            print(t.sent(orders))
            t.advance("1m")
            print(t.sent(orders))
    """
    assert run_django(url, program).splitlines()[-2:] == ["['paid']", "['paid', 'overdue']"]


@pytest.mark.parametrize("driver", ["pysqlite"])
async def test_add_and_transactions_of_handlers_are_refused_without_the_api_for_delays(
    valkey: Server, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    with running_workers(valkey.url, count=1) as [worker]:
        service = Service(f"kafka://{worker.address}", engine)
        orders = service.topics["orders"]
        outcomes: list[str] = []

        def postpone(value: str) -> None:
            try:
                service.topics["audit"].blocking.send(value, delay="1h")
                outcomes.append("accepted")
            except DeliveryError as error:
                outcomes.append(error.code.name)

        orders.subscribe(group="a", auto_offset_reset="earliest", inbox=service.app.inbox(engine))(postpone)
        orders.subscribe(group="b", auto_offset_reset="earliest", exactly_once=True)(postpone)
        async with service.app:
            commit_delayed(service, engine, "ann:overdue", "100ms")
            await until(lambda: len(outcomes) == 2, 30)
        # The stop has committed the transactions, which need the API.
        has_api = Brokers.has_api
        monkeypatch.setattr(Brokers, "has_api", lambda self, api: api != "produce_delayed" and has_api(self, api))
        async with service.app:
            with pytest.raises(DeliveryError, match="Apache Kafka has none"):
                commit_delayed(service, engine, "bob:overdue")
            service.commit(engine, "bob:paid")
            await until(lambda: len(outcomes) == 4, 30)
    assert outcomes == ["accepted"] * 2 + ["UNSUPPORTED_VERSION"] * 2


@pytest.mark.parametrize("driver", ["pysqlite"])
@pytest.mark.parametrize("options", [{"delay": -1}, {"at": datetime(2030, 1, 1)}])
def test_add_rejects_a_wrong_time(engine: sa.Engine, options: dict[str, Any]) -> None:
    service = Service("redis://127.0.0.1:1", engine)
    with engine.begin() as db, pytest.raises(ValueError, match=f"{min(options)} = "):
        service.outbox.add(db, service.topics["orders"], "overdue", **options)
    assert column(engine, LIST_ROWS) == []


@both_databases
@pytest.mark.parametrize("order_count", [2, ROWS_MAX + 10])
async def test_after_an_outage_of_the_relay_no_deadline_passes_its_payment(
    valkey: Server, engine: sa.Engine, order_count: int
) -> None:
    service = Service(valkey.url, engine)
    orders = service.topics["orders"]
    events_by_order: dict[str, list[str]] = {str(order): [] for order in range(order_count)}

    @orders.subscribe(group="ordering", auto_offset_reset="earliest")
    async def note(value: str) -> None:
        order, event = value.split(":")
        events_by_order[order].append(event)

    with engine.begin() as db:
        for order in events_by_order:
            service.outbox.add(db, orders, f"{order}:overdue", key=order, delay="1s")
        service.add(db, *(f"{order}:paid" for order in events_by_order))
    await asyncio.sleep(1)
    async with service.app:
        await until(lambda: all(len(events) == 2 for events in events_by_order.values()), 30)
    assert {tuple(events) for events in events_by_order.values()} == {("paid", "overdue")}


@both_databases
async def test_the_delayed_rows_of_a_key_go_in_the_order_of_their_times(
    valkey: Server, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    watch = RelayWatch(monkeypatch)
    service = Service(valkey.url, engine)
    service.commit(engine, "ann:created")
    commit_delayed(service, engine, "ann:overdue", "2h")
    commit_delayed(service, engine, "ann:reminder", "1h")
    service.commit(engine, "ann:paid")
    async with service.app:
        await until(lambda: not column(engine, LIST_ROWS))
    assert watch.stored == ["ann:created", "ann:paid", "ann:reminder", "ann:overdue"]


@pytest.mark.virtual_time
async def test_a_deadline_waits_for_a_payment_that_fails(table: VirtualTable) -> None:
    service = table.build_service()
    table.errors["ann:paid"] = ValueError("rejected")
    commit_delayed(service, table.engine, "ann:overdue")
    commit_delayed(service, table.engine, "bob:overdue")
    table.commit("ann:paid")
    async with service.app:
        await asyncio.sleep(8)
        assert (table.stored, table.begun.count("ann:paid")) == (["bob:overdue"], 2)
        table.errors.clear()
        await asyncio.sleep(7)
    assert table.stored == ["bob:overdue", "ann:paid", "ann:overdue"]


@pytest.mark.virtual_time
async def test_a_deadline_waits_for_a_payment_that_is_being_sent(table: VirtualTable) -> None:
    service = table.build_service()
    table.send_s["ann:paid"] = 3
    table.commit("ann:paid")
    async with service.app:
        await until(lambda: table.begun)
        commit_delayed(service, table.engine, "ann:overdue")
        await asyncio.sleep(5)
    assert table.begun == table.stored == ["ann:paid", "ann:overdue"]


@pytest.mark.virtual_time
async def test_a_deadline_that_fails_holds_up_no_payment(table: VirtualTable) -> None:
    service = table.build_service()
    table.errors["ann:overdue"] = ValueError("rejected")
    commit_delayed(service, table.engine, "ann:overdue")
    async with service.app:
        await asyncio.sleep(1)
        table.commit("ann:paid")
        await asyncio.sleep(1)
        assert (table.stored, table.list_waiting()) == (["ann:paid"], ["ann:overdue"])


@pytest.mark.parametrize("driver", ["pysqlite"])
async def test_a_standby_leaves_the_payment_to_the_sending_relay_and_waits_for_it(
    valkey: Server, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay, "LOOK_S", 0.05)
    monkeypatch.setattr(lock, "ATTEMPT_S", 0.05)
    watch = RelayWatch(monkeypatch)
    service = Service(valkey.url, engine)
    async with service.app:
        await until(lambda: service["state"] == "sending")
    column(engine, "REPLACE INTO redbroker_relay VALUES ('relay', 'old version', 9e15) RETURNING id")
    commit_delayed(service, engine, "ann:overdue")
    commit_delayed(service, engine, "bob:overdue")
    column(engine, f"UPDATE redbroker_outbox SET retry_ms = 1, error = 'LookupError: {NOT_DECLARED} it' RETURNING id")
    service.commit(engine, "ann:paid")
    async with service.app:
        await until(lambda: 2 not in column(engine, LIST_ROWS))
    assert watch.stored == ["bob:overdue"]
