"""`add` warns of a table that no relay serves."""

import contextlib
import sqlite3

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from redbroker import RedBroker
from redbroker.base.troubles import Troubles
from redbroker.features.outbox import relay_watch
from redbroker.features.outbox.relay_watch import CHECK_S, NO_RELAY, NO_TENANT_RELAY, RelayWatch
from redbroker.features.outbox.tenant_tables import Table
from redbroker.features.outbox.with_sqlalchemy.connection import SqlalchemyConnection
from tests.support.outbox_engines import run_django
from tests.support.outbox_service import column
from tests.support.outbox_tenants import create_tables, start_relay
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


def add_in_new_app(engine: sa.Engine, count: int = 1) -> None:
    app = RedBroker()
    outbox = app.outbox(engine)
    orders = app.topic("orders")
    with engine.begin() as db:
        for _ in range(count):
            outbox.add(db, orders, b"")


@pytest.mark.parametrize("driver", ["psycopg", "pysqlite"])
async def test_it_warns_unless_a_relay_was_alive_lately(
    valkey: Server, engine: sa.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    service = RedBroker(valkey.url)
    service.outbox(engine)
    async with service:
        await until(lambda: service.health()["outbox"]["state"] == "sending")
    add_in_new_app(engine)
    assert NO_RELAY not in caplog.messages
    column(engine, "UPDATE redbroker_relay SET until_ms = until_ms - 61000 RETURNING id")
    add_in_new_app(engine)
    assert NO_RELAY in caplog.messages


@pytest.mark.parametrize("driver", ["psycopg", "pysqlite"])
def test_it_gives_the_first_relay_a_minute_to_start(engine: sa.Engine, caplog: pytest.LogCaptureFixture) -> None:
    add_in_new_app(engine)
    add_in_new_app(engine)
    assert caplog.messages == []
    column(engine, "UPDATE redbroker_outbox SET added_ms = added_ms - 61000 RETURNING id")
    add_in_new_app(engine)
    assert caplog.messages == [NO_RELAY]


@pytest.mark.usefixtures("overdue_relay")
@pytest.mark.parametrize("driver", ["pysqlite"])
def test_only_the_first_event_asks_the_database(engine: sa.Engine, caplog: pytest.LogCaptureFixture) -> None:
    statements = []

    @sa.event.listens_for(engine, "checkout")
    def trace_statements(connection: sqlite3.Connection, *_: object) -> None:
        connection.set_trace_callback(lambda sql: statements.append(sql.split()[0]))

    add_in_new_app(engine, count=3)
    assert statements == ["BEGIN", "INSERT", "SAVEPOINT", "SELECT", "RELEASE", "INSERT", "INSERT", "COMMIT"]
    assert caplog.messages.count(NO_RELAY) == 1


@pytest.mark.parametrize("driver", ["psycopg", "pysqlite"])
def test_django_sees_only_the_insert(url: sa.URL, engine: sa.Engine) -> None:
    program = """
        from django.db import connection, transaction
        from django.test.utils import CaptureQueriesContext
        from redbroker import RedBroker

        def print_statement(execute, sql, *arguments):
            print("wrapped", sql.split()[0])
            return execute(sql, *arguments)

        shop = RedBroker()
        with transaction.atomic(), CaptureQueriesContext(connection) as queries:
            with connection.execute_wrapper(print_statement):
                shop.outbox("default").add(connection, shop.topic("orders"), b"")
        print("queries", len(queries))
    """
    start_relay(engine, "main" if engine.name == "sqlite" else "public")  # it has stopped long ago
    output = run_django(url, program)
    assert NO_RELAY in output
    assert [line for line in output.splitlines() if NO_RELAY not in line][-2:] == ["wrapped INSERT", "queries 1"]


@pytest.mark.usefixtures("overdue_relay")
@pytest.mark.parametrize("driver", ["asyncpg", "aiosqlite"])
async def test_an_async_transaction_warns_and_can_roll_back(
    url: sa.URL, engine: sa.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    async_engine = create_async_engine(url, poolclass=sa.NullPool)
    app = RedBroker()
    async with AsyncSession(async_engine) as db:
        await app.outbox(async_engine).add(db, app.topic("orders"), b"")
        await db.rollback()
    assert NO_RELAY in caplog.messages
    assert column(engine, "SELECT id FROM redbroker_outbox") == []


@pytest.mark.parametrize("driver", ["psycopg", "pysqlite"])
def test_an_event_is_stored_if_the_relays_table_cannot_be_read(engine: sa.Engine) -> None:
    with engine.begin() as db:
        db.exec_driver_sql("DROP TABLE redbroker_relay")
    errors = []
    sa.event.listen(engine, "handle_error", errors.append)
    add_in_new_app(engine, count=2)
    assert errors == []
    assert column(engine, "SELECT id FROM redbroker_outbox ORDER BY id") == [1, 2]


@pytest.mark.usefixtures("overdue_relay")
async def test_a_process_with_a_relay_does_not_warn(engine: sa.Engine, caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker()
    outbox = app.outbox(engine)
    orders = app.topic("orders")
    async with app.test():
        with engine.begin() as db:
            outbox.add(db, orders, b"")
    assert NO_RELAY not in caplog.messages


@pytest.mark.parametrize("has_shared_relay", [True, False])
async def test_it_warns_once_of_each_tenant_whose_relay_has_stopped(
    engine: sa.Engine, caplog: pytest.LogCaptureFixture, has_shared_relay: bool
) -> None:
    tenants = ("served", "acme", "zenith")
    create_tables(engine, "public", *tenants)
    for tenant in tenants:
        start_relay(engine, tenant)
    column(engine, "UPDATE served.redbroker_relay SET until_ms = 9000000000000 RETURNING id")
    app = RedBroker()
    orders = app.topic("orders")
    outbox = app.outbox(engine)
    async with app.test() if has_shared_relay else contextlib.nullcontext():
        for tenant in tenants * 2:
            with engine.begin() as db:
                db.exec_driver_sql(f"SET LOCAL search_path = {tenant}")
                outbox.add(db, orders, b"")
    assert caplog.messages == [NO_TENANT_RELAY % "acme", NO_TENANT_RELAY % "zenith"]


@pytest.mark.usefixtures("overdue_relay")
def test_it_remembers_a_limited_number_of_tables_for_a_limited_time(
    engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    tenants = ("acme", "nadir", "zenith")
    create_tables(engine, *tenants)
    monkeypatch.setattr(relay_watch, "TABLES_MAX", 2)
    now_s = 0.0
    watch = RelayWatch(clock=lambda: now_s)

    def list_warned_tenants() -> list[str]:
        with engine.begin() as db:
            wrapped = SqlalchemyConnection(db)
            return [tenant for tenant in tenants if watch.check(wrapped, Table(tenant, is_shared=False), Troubles())]

    assert list_warned_tenants() == ["acme", "nadir", "zenith"]
    now_s = CHECK_S - 1
    assert list_warned_tenants() == ["zenith"]
    now_s = CHECK_S
    assert list_warned_tenants() == ["acme", "nadir", "zenith"]
