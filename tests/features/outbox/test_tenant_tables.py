"""Whichever hook sets `search_path`, each event goes to the table of a relay, or `add` warns."""

import contextvars
import random
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session, sessionmaker
from sqlalchemy.util import greenlet_spawn

from redbroker import Context, RedBroker
from redbroker.features.outbox.database import Statements
from redbroker.features.outbox.libraries import create_database
from tests.support.outbox_engines import POSTGRES_DRIVERS, AnyEngine, run_django
from tests.support.outbox_service import column
from tests.support.outbox_tenants import create_tables, start_relay
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


TENANT = contextvars.ContextVar[str]("tenant")
SCHEMAS = ("public", "acme", "zenith")
HOOKS = ("before_cursor_execute", "checkout", "after_begin")


def make_sessions(service: AnyEngine, hook: str, *, needs_tenant: bool = False) -> sessionmaker[Session]:
    """Return sessions whose `search_path` follows `TENANT`. With `needs_tenant`, the hook raises if that is not set."""

    def make_statement() -> str:
        tenant = TENANT.get() if needs_tenant else TENANT.get("public")
        return f"SET search_path = {tenant}, public"

    def set_at_checkout(connection: Any, *_: object) -> None:
        connection.cursor().execute(make_statement())
        connection.commit()

    sessions = sessionmaker(service.sync_engine)
    if hook == "before_cursor_execute":
        service.listen(hook, lambda _db, cursor, *_: cursor.execute(make_statement()))
    elif hook == "checkout":
        service.listen(hook, set_at_checkout)
    else:
        sa.event.listen(sessions, hook, lambda _session, _transaction, db: db.exec_driver_sql(make_statement()))
    return sessions


async def add_for_tenants(service: AnyEngine, sessions: sessionmaker[Session], tenants: list[str]) -> list[str]:
    """Add an event for each tenant, as the first statement of its transaction. Return the ids."""
    app = RedBroker()
    orders = app.topic("orders")
    outbox = app.outbox(service.engine)

    def add() -> str:
        with sessions.begin() as db:
            return outbox.add(db, orders, b"")

    event_ids = []
    for tenant in tenants:
        token = TENANT.set(tenant)
        event_ids.append(await greenlet_spawn(add))
        TENANT.reset(token)
    return event_ids


def find_events(engine: sa.Engine, event_ids: list[str]) -> list[str]:
    """Return the schema of each event, once for each row that it has."""
    ids_by_schema = {schema: column(engine, f"SELECT event_id FROM {schema}.redbroker_outbox") for schema in SCHEMAS}
    schemas = []
    for event_id in event_ids:
        for schema, stored_ids in ids_by_schema.items():
            schemas += [schema] * stored_ids.count(event_id)
    return schemas


def expect_schema(tenant: str, served: tuple[str, ...]) -> str:
    """Apply the rule of the manual."""
    only_tenants_have_relays = bool(served) and "public" not in served
    return tenant if tenant in served or only_tenants_have_relays else "public"


@pytest.mark.parametrize("driver", POSTGRES_DRIVERS)
@pytest.mark.parametrize("hook", HOOKS)
async def test_a_hook_chooses_the_tenant_of_each_event(url: sa.URL, engine: sa.Engine, hook: str) -> None:
    """The pool has one connection, so each transaction begins with the `search_path` of the one before."""
    create_tables(engine, *SCHEMAS)
    tenants = ["acme", "zenith", "acme", *random.Random(hook).choices(SCHEMAS, k=8)]
    async with AnyEngine(url, pool_size=1, max_overflow=0) as service:
        sessions = make_sessions(service, hook)
        for served in ((), ("acme",), ("acme", "public")):
            if served:
                start_relay(engine, served[-1])
            event_ids = await add_for_tenants(service, sessions, tenants)
            assert find_events(engine, event_ids) == [expect_schema(tenant, served) for tenant in tenants]


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
@pytest.mark.parametrize("hook", ["before_cursor_execute", "checkout"])
@pytest.mark.usefixtures("overdue_relay")
async def test_if_a_hook_needs_a_tenant_each_tenant_has_its_table(
    url: sa.URL, engine: sa.Engine, hook: str, caplog: pytest.LogCaptureFixture
) -> None:
    create_tables(engine, *SCHEMAS)
    async with AnyEngine(url, pool_size=1, max_overflow=0) as service:
        sessions = make_sessions(service, hook, needs_tenant=True)
        event_ids = await add_for_tenants(service, sessions, ["acme", "zenith"])
        assert find_events(engine, event_ids) == ["acme", "zenith"]
        assert [record.args for record in caplog.records] == [("acme",), ("zenith",)]

        token = TENANT.set("acme")
        statements = Statements(create_database(service.engine))  # as the relay of this tenant
        assert await statements.run("SELECT event_id FROM redbroker_outbox") == [(event_ids[0],)]
        await statements.close()
        TENANT.reset(token)


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
async def test_an_app_that_starts_with_a_tenant_sends_its_events(
    valkey: Server, url: sa.URL, engine: sa.Engine
) -> None:
    create_tables(engine, *SCHEMAS)
    start_relay(engine, "acme")
    async with AnyEngine(url) as service:
        sessions = make_sessions(service, "checkout")
        app = RedBroker(valkey.url)
        app.topic("orders")
        app.outbox(service.engine)
        token = TENANT.set("acme")
        async with app:
            await until(lambda: app.health()["outbox"]["state"] == "sending")
            assert column(engine, "SELECT id FROM public.redbroker_relay") == []
            event_ids = await add_for_tenants(service, sessions, ["acme"])
            await until(lambda: find_events(engine, event_ids) == [])
        TENANT.reset(token)


def test_a_backend_of_django_chooses_the_tenant_for_each_cursor(url: sa.URL, engine: sa.Engine) -> None:
    """django-tenants has such a backend."""
    create_tables(engine, *SCHEMAS)
    start_relay(engine, "public")
    start_relay(engine, "acme")
    program = """
        from django.db.backends.postgresql.base import DatabaseWrapper

        def open_cursor(db, name=None, open_plain_cursor=DatabaseWrapper._cursor):
            cursor = open_plain_cursor(db, name)
            cursor.execute(f"SET search_path = {getattr(db, 'tenant', 'public')}, public")
            return cursor

        DatabaseWrapper._cursor = open_cursor
        app = RedBroker()
        orders = app.topic("orders")
        outbox = app.outbox("default")
        for connection.tenant in ("acme", "zenith", "acme", "public"):
            with transaction.atomic():
                print("added", outbox.add(connection, orders, b""))
    """
    output = run_django(url, program)
    event_ids = [line.split()[1] for line in output.splitlines() if line.startswith("added")]
    assert find_events(engine, event_ids) == ["acme", "public", "acme", "public"]
    assert output.count("in the schema acme") == 1


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
@pytest.mark.parametrize("schemas", [SCHEMAS, ("public",)])
async def test_the_inbox_of_a_handler_does_not_follow_the_last_tenant(
    database: Any, engine: sa.Engine, schemas: tuple[str, ...]
) -> None:
    create_tables(engine, *schemas)
    app = RedBroker()
    orders = app.topic("orders", value=str, partitions=1)
    handled: list[str] = []

    def bill(tenant: str, ctx: Context) -> None:
        ctx.db.execute(sa.text(f"SET search_path = {tenant}"))
        handled.append(tenant)

    async def bill_async(tenant: str, ctx: Context) -> None:
        await ctx.db.execute(sa.text(f"SET search_path = {tenant}"))
        handled.append(tenant)

    orders.subscribe(group="g", inbox=app.inbox(database))(bill if database is engine else bill_async)
    async with app.test() as t:
        for tenant in ("acme", "zenith", "acme", "zenith"):
            await t.send(orders, tenant, headers={"outbox-id": f"orders/{tenant}"})
    assert handled == ["acme", "zenith"]
    assert len(column(engine, "SELECT id FROM public.redbroker_inbox")) == 2
