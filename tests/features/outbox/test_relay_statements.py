"""Events leave while handlers fill the pool, and the relay takes no connection that they need."""

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.util import greenlet_spawn

from redbroker import Context, RedBroker
from redbroker.features.outbox import relay_statements
from redbroker.features.outbox.libraries import create_database
from redbroker.features.outbox.relay_statements import RelayStatements
from redbroker.features.outbox.with_sqlalchemy import pool_priority
from tests.support.outbox_engines import POSTGRES_DRIVERS, SQLITE_DRIVERS, AnyEngine, run_django
from tests.support.outbox_service import column
from tests.support.postgres import Postgres
from tests.support.relays import Service
from tests.support.servers import Server
from tests.support.tools import need
from tests.support.waiting import until

pytestmark = pytest.mark.slow

DJANGO_SERVICE = """
    import time
    from redbroker import Context
    from tests.support.waiting import until

    logging.getLogger("redbroker.client.config").setLevel(logging.ERROR)  # about the durability of this Redis
    app = RedBroker({storage!r})
    orders = app.topic("orders", key=str, value=int)
    results = app.topic("results", key=str, value=int)
    app.outbox("default")
    finished = []
    finished_at_first_result = []

    @orders.subscribe(group="billing", inbox=app.inbox("default"), to=results, parallel_by_key=12)
    def bill(order: int, ctx: Context) -> int:
        time.sleep(0 if finished_at_first_result else {call_s})
        finished.append(order)
        return order

    @results.subscribe(group="mails")
    async def mail(result: int) -> None:
        finished_at_first_result.append(len(finished))

    async def main():
        async with app:
            await until(lambda: app.health()["outbox"]["state"] == "sending")
            await asyncio.gather(*(orders.send(number, key=str(number)) for number in range(24)))
            await until(lambda: len(finished_at_first_result) == 24)
        print(finished_at_first_result[0])

    asyncio.run(main())
"""


def limit_role(engine: sa.Engine, url: sa.URL, limit: int) -> sa.URL:
    """Create a role with a connection limit, and return its URL."""
    role = url.database
    with engine.begin() as db:
        db.exec_driver_sql(f"CREATE ROLE {role} LOGIN CONNECTION LIMIT {limit}")
        db.exec_driver_sql(f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}")
        db.exec_driver_sql(f"GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO {role}")
    return url.set(username=role)


def watch_connections(service: AnyEngine) -> list[str]:
    """Return a list that gets "connect" and "close" for each connection of an engine."""
    events: list[str] = []
    service.listen("connect", lambda *_: events.append("connect"))
    service.listen("close", lambda *_: events.append("close"))
    return events


async def call(service: AnyEngine, function: Callable[[], Any]) -> Any:
    """Call a function that may wait for the pool, without blocking the event loop."""
    return await (greenlet_spawn(function) if service.engine.dialect.is_async else asyncio.to_thread(function))


@contextlib.asynccontextmanager
async def hold_connections(service: AnyEngine, count: int) -> AsyncIterator[None]:
    connections = [await call(service, service.sync_engine.connect) for _ in range(count)]
    try:
        yield
    finally:
        for connection in connections:
            await call(service, connection.close)


@contextlib.asynccontextmanager
async def open_statements(url: sa.URL, size: int, **options: Any) -> AsyncIterator[tuple[AnyEngine, RelayStatements]]:
    async with AnyEngine(url, pool_size=size, max_overflow=0, **options) as service:
        statements = RelayStatements(create_database(service.engine))
        try:
            for _ in range(2):  # after the first, it asks whether a connection is spare
                await statements.run("SELECT 1")
            yield service, statements
        finally:
            await statements.close()


async def check_relay_goes_first(service: AnyEngine, statements: RelayStatements, size: int) -> None:
    """Check that the relay waits for a full pool, and then runs before a handler that has waited longer."""
    order = []

    def handle() -> None:
        with service.sync_engine.connect():
            order.append("handler")

    async with hold_connections(service, size - 1):
        async with hold_connections(service, 1):
            handler = asyncio.create_task(call(service, handle))
            await asyncio.sleep(0.1)
            statement = asyncio.create_task(statements.call(lambda _: order.append("relay")))
            await asyncio.sleep(0.3)
            assert not order
        await asyncio.wait_for(asyncio.gather(handler, statement), 10)
    assert order == ["relay", "handler"]


@pytest.mark.parametrize(
    ("driver", "size"), [*((name, 1) for name in POSTGRES_DRIVERS), *((name, 2) for name in SQLITE_DRIVERS)]
)
async def test_events_leave_while_the_pool_stays_full(
    valkey: Server, url: sa.URL, engine: sa.Engine, size: int, caplog: pytest.LogCaptureFixture
) -> None:
    async with AnyEngine(url, pool_size=size, max_overflow=0) as pooled:
        events = watch_connections(pooled)
        service = Service(valkey.url, pooled.engine, poll="20ms")
        async with service.app:
            await until(lambda: service["state"] == "sending")
            assert events == ["connect"]
            async with hold_connections(pooled, size):
                Service(valkey.url, engine).commit(engine, "ann:1", "ann:2")
                await until(lambda: not column(engine, "SELECT id FROM redbroker_outbox"), timeout_s=10)
        assert events == ["connect"] * (size + 1) + ["close"]
        assert pooled.sync_engine.pool.checkedin() == size  # type: ignore[attr-defined]
    assert not [record for record in caplog.records if "outbox" in record.name and record.levelno >= logging.WARNING]


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
async def test_slow_handlers_do_not_hold_up_their_events_under_a_connection_limit(
    valkey: Server, url: sa.URL, engine: sa.Engine
) -> None:
    async with AnyEngine(limit_role(engine, url, 1), pool_size=1, max_overflow=0) as pooled:
        app = RedBroker(valkey.url)
        orders = app.topic("orders", key=str, value=int)
        results = app.topic("results", key=str, value=int)
        app.outbox(pooled.engine)
        finished: list[int] = []
        finished_counts: list[int] = []

        def bill(order: int, ctx: Context) -> int:
            time.sleep(0 if finished_counts else 0.5)
            finished.append(order)
            return order

        async def bill_async(order: int, ctx: Context) -> int:
            await asyncio.sleep(0 if finished_counts else 0.5)
            finished.append(order)
            return order

        subscribe = orders.subscribe(group="billing", inbox=app.inbox(pooled.engine), to=results, parallel_by_key=16)
        subscribe(bill_async if pooled.engine.dialect.is_async else bill)

        @results.subscribe(group="mails")
        async def mail(result: int) -> None:
            finished_counts.append(len(finished))

        async with app:
            await until(lambda: app.health()["outbox"]["state"] == "sending")
            await asyncio.gather(*(orders.send(number, key=str(number)) for number in range(24)))
            await until(lambda: len(finished_counts) == 24)
        assert finished_counts[0] <= 8
        assert sorted(finished) == list(range(24))


@pytest.mark.parametrize("driver", POSTGRES_DRIVERS)
async def test_with_a_connection_limit_the_relay_opens_none_and_goes_first(url: sa.URL, engine: sa.Engine) -> None:
    async with open_statements(limit_role(engine, url, 10), size=2) as (service, statements):
        await check_relay_goes_first(service, statements, size=2)


@pytest.mark.parametrize("driver", SQLITE_DRIVERS)
async def test_sqlite_with_a_pool_of_one_never_has_two_connections(url: sa.URL) -> None:
    async with open_statements(url, size=1) as (service, statements):
        await check_relay_goes_first(service, statements, size=1)


async def test_the_relay_opens_no_further_connection_to_a_pooler(url: sa.URL, postgres: Postgres) -> None:
    with postgres.pgbouncer(need("pgbouncer", "/usr/sbin/pgbouncer")) as port:
        async with open_statements(url.set(port=port), size=1) as (service, statements):
            await check_relay_goes_first(service, statements, size=1)


async def test_the_relay_opens_no_further_connection_if_the_server_has_few(url: sa.URL) -> None:
    async with open_statements(url, size=70) as (service, statements):
        await check_relay_goes_first(service, statements, size=70)


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
async def test_the_relay_goes_first_if_the_server_refuses_its_connection(url: sa.URL, engine: sa.Engine) -> None:
    async with open_statements(limit_role(engine, url, -1), size=1) as (service, statements):
        with engine.begin() as db:
            db.exec_driver_sql(f"ALTER ROLE {url.database} CONNECTION LIMIT 1")
        await check_relay_goes_first(service, statements, size=1)


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
async def test_the_further_connection_is_closed_once_the_pool_has_room(
    url: sa.URL, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pool_priority, "EXTRA_TURN_S", 0.2)
    async with open_statements(url, size=1) as (service, statements):
        await greenlet_spawn(service.sync_engine.dispose)  # this replaces the pool
        events = watch_connections(service)
        async with hold_connections(service, 1):
            await asyncio.wait_for(statements.run("SELECT 1"), 10)
        await until(lambda: "close" in events)
        await statements.run("SELECT 1")
        assert events == ["connect", "connect", "close"]


@pytest.mark.parametrize("driver", SQLITE_DRIVERS)
async def test_one_wait_serves_several_statements(url: sa.URL, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool_priority, "TURN_SHARE", 100)
    monkeypatch.setattr(pool_priority, "TURN_MAX_S", 100)
    async with open_statements(url, size=1) as (service, statements):
        async with hold_connections(service, 1):
            statement = asyncio.create_task(statements.run("SELECT 1"))
            await asyncio.sleep(0.3)
        await statement
        handler = asyncio.create_task(call(service, lambda: service.sync_engine.connect().close()))
        await asyncio.sleep(0.1)
        await statements.run("SELECT 1")
        assert not handler.done()
        await statements.close()
        await asyncio.wait_for(handler, 10)


@pytest.mark.parametrize("driver", SQLITE_DRIVERS)
@pytest.mark.parametrize("ended_by", ["timeout", "cancellation"])
async def test_a_long_wait_is_logged_and_loses_no_connection(
    url: sa.URL, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, ended_by: str
) -> None:
    monkeypatch.setattr(relay_statements, "LONG_WAIT_S", 0.2)
    async with open_statements(url, size=1, pool_timeout=1) as (service, statements):
        async with hold_connections(service, 1):
            with pytest.raises(sa.exc.TimeoutError if ended_by == "timeout" else TimeoutError):
                await asyncio.wait_for(statements.run("SELECT 1"), 10 if ended_by == "timeout" else 0.4)
        assert caplog.text.count("Fix: enlarge the pool") == 1
        async with hold_connections(service, 1):
            pass


@pytest.mark.parametrize(("size", "limit"), [(1, -1), (2, 2)])
def test_handlers_that_fill_the_pool_of_django_do_not_hold_up_their_events(
    valkey: Server, url: sa.URL, engine: sa.Engine, size: int, limit: int
) -> None:
    program = DJANGO_SERVICE.format(storage=valkey.url, call_s=0.5)
    options = {"pool": {"min_size": size, "max_size": size}}
    assert int(run_django(limit_role(engine, url, limit), program, OPTIONS=options)) <= 8


def test_the_relay_shares_the_only_connection_that_django_may_have(
    valkey: Server, url: sa.URL, engine: sa.Engine
) -> None:
    program = DJANGO_SERVICE.format(storage=valkey.url, call_s=0)
    output = run_django(limit_role(engine, url, 1), program, OPTIONS={"pool": {"min_size": 1, "max_size": 1}})
    assert output.strip().isdigit()  # all results have arrived, and nothing was logged
