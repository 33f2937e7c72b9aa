"""With a schema for each tenant, `add` and the relay use the same table."""

import contextvars
import threading
from typing import Any

import pytest
import sqlalchemy as sa

from redbroker import Context, RedBroker
from redbroker.features.outbox.database import Statements
from redbroker.features.outbox.libraries import create_database
from redbroker.features.outbox.relay_watch import MISSES_TENANT_RELAY, NO_TENANT_RELAY
from redbroker.features.outbox.table_schema import ENGINE_MAP_IS_IGNORED
from tests.support.outbox_engines import POSTGRES_DRIVERS, AnyEngine, run_django
from tests.support.outbox_service import METADATA, column
from tests.support.outbox_tenants import create_tables, start_relay, stop_relay
from tests.support.waiting import until

pytestmark = pytest.mark.slow


TENANT = contextvars.ContextVar("tenant", default="Shared")


@pytest.mark.parametrize("driver", POSTGRES_DRIVERS)
@pytest.mark.parametrize("chosen_by", ["SET LOCAL", "SET", "an event"])
async def test_the_events_of_all_tenants_go_to_the_table_of_the_relay(
    url: sa.URL, engine: sa.Engine, chosen_by: str
) -> None:
    """The pool has one connection, so a `search_path` that stays on it also meets the relay."""
    create_tables(engine, "public", "Shared", "acme", "zenith")
    async with AnyEngine(url, pool_size=1, max_overflow=0) as service:
        app = RedBroker()
        orders = app.topic("orders", value=str)
        outbox = app.outbox(service.engine)

        def set_default(connection: Any, _: Any) -> None:
            connection.cursor().execute('SET search_path = "Shared"')
            connection.commit()

        def add(db: sa.Connection) -> None:
            if chosen_by != "an event":
                db.exec_driver_sql(f"{chosen_by} search_path = {TENANT.get()}")
            outbox.add(db, orders, TENANT.get(), key=b"same")

        service.listen("connect", set_default)
        if chosen_by == "an event":
            service.listen("begin", lambda db: db.exec_driver_sql(f'SET LOCAL search_path = "{TENANT.get()}"'))
        for tenant in ("acme", "zenith"):
            token = TENANT.set(tenant)
            await service.in_transaction(add)
            TENANT.reset(token)
        statements = Statements(create_database(service.engine))  # as in another process
        assert await statements.run("SELECT count(*) FROM redbroker_outbox") == [(2,)]
        await statements.close()
        assert len(column(engine, 'SELECT id FROM "Shared".redbroker_outbox')) == 2
        async with app.test() as t:
            assert await t.sent("orders") == ["acme", "zenith"]


def test_the_tenant_of_the_thread_does_not_choose_the_table(engine: sa.Engine) -> None:
    create_tables(engine, "public", "acme")
    request = threading.local()
    request.tenant = "acme"

    @sa.event.listens_for(engine, "begin")
    def choose_tenant(db: sa.Connection) -> None:
        db.exec_driver_sql(f"SET LOCAL search_path = {getattr(request, 'tenant', 'public')}")

    app = RedBroker()
    with engine.begin() as db:
        event_id = app.outbox(engine).add(db, app.topic("orders"), b"")
    assert column(engine, "SELECT event_id FROM public.redbroker_outbox") == [event_id]


def test_the_events_of_a_tenant_of_django_go_to_the_shared_table(url: sa.URL, engine: sa.Engine) -> None:
    create_tables(engine, "public", "acme")
    program = """
        app = RedBroker()
        with transaction.atomic():
            connection.cursor().execute("SET search_path = acme, public")
            print(app.outbox("default").add(connection, app.topic("orders"), b""))
    """
    *_, event_id = run_django(url, program).split()
    assert [event_id] == column(engine, "SELECT event_id FROM public.redbroker_outbox")


@pytest.mark.usefixtures("overdue_relay")
def test_without_a_shared_table_a_tenant_needs_a_relay_of_its_own(
    engine: sa.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    create_tables(engine, "acme", "zenith")
    column(engine, "INSERT INTO zenith.redbroker_relay VALUES ('relay', 'other', 9000000000000) RETURNING id")
    app = RedBroker()
    orders = app.topic("orders")
    outbox = app.outbox(engine)

    def add(tenant: str) -> str:
        with engine.begin() as db:
            db.exec_driver_sql(f"SET LOCAL search_path = {tenant}")
            return outbox.add(db, orders, b"")

    assert [add("zenith")] == column(engine, "SELECT event_id FROM zenith.redbroker_outbox")
    assert [add("acme")] == column(engine, "SELECT event_id FROM acme.redbroker_outbox")
    assert caplog.messages == [NO_TENANT_RELAY % "acme"]
    METADATA.create_all(engine)
    start_relay(engine, "public")
    assert [add("acme")] == column(engine, "SELECT event_id FROM public.redbroker_outbox")


@pytest.mark.parametrize(("schemas", "used"), [(("shop", "acme"), "shop"), (("public", "shop", "acme"), "public")])
async def test_the_translated_schema_of_the_engine_counts_if_search_path_finds_no_table(
    engine: sa.Engine, schemas: tuple[str, ...], used: str
) -> None:
    create_tables(engine, *schemas)
    shop_engine = engine.execution_options(schema_translate_map={None: "shop"})
    tenant_engine = engine.execution_options(schema_translate_map={None: "acme"})
    app = RedBroker()
    orders = app.topic("orders")
    outbox = app.outbox(shop_engine)
    inbox = app.inbox(shop_engine)

    @orders.subscribe(group="billing")
    async def bill(_: bytes, ctx: Context) -> None:
        with tenant_engine.begin() as db:
            inbox.is_new(db, ctx)

    async with app.test() as t:
        with tenant_engine.begin() as db:
            outbox.add(db, orders, b"")
        await t.settle()
    assert len(column(engine, f"SELECT id FROM {used}.redbroker_inbox")) == 1


def test_add_warns_if_only_the_map_names_a_tenant_with_a_relay(
    engine: sa.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    create_tables(engine, "public", "acme", "zenith")
    start_relay(engine, "public")
    start_relay(engine, "acme")
    app = RedBroker()
    orders = app.topic("orders")
    outbox = app.outbox(engine)

    def add(tenant: str, search_path: str) -> None:
        with engine.execution_options(schema_translate_map={None: tenant}).begin() as db:
            db.exec_driver_sql(f"SET LOCAL search_path = {search_path}")
            outbox.add(db, orders, b"")

    add("zenith", search_path="public")
    add("acme", search_path="acme")
    assert not [message for message in caplog.messages if "schema_translate_map" in message]
    add("acme", search_path="public")
    add("acme", search_path="public")
    assert caplog.messages.count(MISSES_TENANT_RELAY % ("public", "acme")) == 1
    assert len(column(engine, "SELECT id FROM public.redbroker_outbox")) == 3


async def test_a_relay_warns_if_it_does_not_read_the_outbox_that_the_map_of_its_engine_names(
    engine: sa.Engine, redbroker_storage: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    create_tables(engine, "public", "unread")
    app = RedBroker(**redbroker_storage)
    app.outbox(engine.execution_options(schema_translate_map={None: "unread"}))
    async with app:
        await until(lambda: ENGINE_MAP_IS_IGNORED.format(translated="unread", shared="public") in caplog.messages)


@pytest.mark.parametrize("relay", ["runs", "restarts", "restarts during VACUUM", "restarts without statistics"])
async def test_a_tenant_with_a_relay_keeps_its_table(engine: sa.Engine, relay: str) -> None:
    create_tables(engine, "public", "acme", "zenith")
    start_relay(engine, "public")
    start_relay(engine, "acme")
    if relay != "runs":
        stop_relay(engine, "acme")
    if relay == "restarts during VACUUM":
        with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as db:
            db.exec_driver_sql("VACUUM FULL acme.redbroker_relay")
    if relay == "restarts without statistics":
        column(engine, "SELECT pg_stat_reset()")
    app = RedBroker()
    orders = app.topic("orders")
    outbox = app.outbox(engine)
    for tenant, used in (("acme", "acme"), ("zenith", "public")):
        with engine.begin() as db:
            db.exec_driver_sql(f"SET LOCAL search_path = {tenant}")
            event_id = outbox.add(db, orders, b"")
        assert column(engine, f"SELECT event_id FROM {used}.redbroker_outbox") == [event_id]

    sa.event.listen(engine, "begin", lambda db: db.exec_driver_sql(f'SET LOCAL search_path = "{TENANT.get()}", public'))
    token = TENANT.set("acme")
    statements = Statements(create_database(engine))
    assert await statements.run("SELECT event_id FROM redbroker_outbox") == [(event_id,)]
    await statements.close()
    TENANT.reset(token)


@pytest.mark.parametrize("driver", POSTGRES_DRIVERS)
async def test_one_outbox_needs_one_statement_until_tenants_come(url: sa.URL, engine: sa.Engine) -> None:
    """The shared table has no relay, and that of `zenith` has not started yet."""
    async with AnyEngine(url) as service:
        app = RedBroker()
        orders = app.topic("orders")
        outbox = app.outbox(service.engine)
        statements: list[str] = []

        def add(db: sa.Connection) -> None:
            db.exec_driver_sql(f"SET LOCAL search_path = {tenant}")
            statements.clear()
            outbox.add(db, orders, b"")

        service.listen("before_cursor_execute", lambda _db, _cursor, sql, *_: statements.append(sql))
        tenant = "public"
        await service.in_transaction(add)
        await service.in_transaction(add)
        assert len(statements) == 1
        assert column(engine, "SELECT count(*) FROM public.redbroker_outbox") == [2]

        create_tables(engine, "public", "acme", "zenith")
        start_relay(engine, "acme")
        for tenant in ("acme", "zenith"):
            await service.in_transaction(add)
            assert column(engine, f"SELECT count(*) FROM {tenant}.redbroker_outbox") == [1]
        assert column(engine, "SELECT count(*) FROM public.redbroker_outbox") == [0]


@pytest.mark.parametrize("schemas", [("public", "acme"), ("zenith", "acme")])
def test_the_application_sees_only_the_insert_of_a_tenant(engine: sa.Engine, schemas: tuple[str, ...]) -> None:
    create_tables(engine, *schemas)
    start_relay(engine, "acme")
    app = RedBroker()
    orders = app.topic("orders")
    outbox = app.outbox(engine)
    statements = []
    with engine.begin() as db:
        db.exec_driver_sql("SET LOCAL search_path = acme")
        sa.event.listen(db, "before_cursor_execute", lambda *call: statements.append(call[2].split()[0]))
        outbox.add(db, orders, b"")
        assert statements == ["INSERT"]
        with pytest.raises(sa.exc.DataError):
            db.exec_driver_sql("SELECT 1 / 0")
        with pytest.raises(sa.exc.InternalError, match="transaction is aborted"):
            outbox.add(db, orders, b"")
