"""With default options, an idle relay is cheap, leaves no event to a slow timer, and takes nothing from others."""

import asyncio
import contextlib
import logging
import os
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator
from typing import Any
from unittest.mock import AsyncMock

import psycopg
import pytest
import sqlalchemy as sa

from redbroker import RedBroker
from redbroker.features.outbox import relay, wakeups
from tests.support.outbox_engines import DJANGO_SETUP, POSTGRES_DRIVERS, AnyEngine
from tests.support.outbox_service import METADATA, column, django_database
from tests.support.postgres import INITDB, Postgres, connect
from tests.support.servers import Server
from tests.support.tools import missing, need
from tests.support.waiting import until

pytestmark = pytest.mark.slow

THIS_DATABASE = "(SELECT oid FROM pg_database WHERE datname = current_database())"
SLEEPERS = (
    f"SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND mode = 'ExclusiveLock' AND database = {THIS_DATABASE}"
)
ADD = """INSERT INTO redbroker_outbox (event_id, topic, key_hash, details, added_ms)
    VALUES (gen_random_uuid(), 'orders', 1, '{"headers": [], "storage": "a", "process": "b"}', 0)
    RETURNING CASE WHEN NOT pg_try_advisory_xact_lock_shared(1380077400, 'redbroker_outbox'::regclass::oid::integer)
    THEN pg_notify('redbroker_outbox_' || abs('redbroker_outbox'::regclass::oid::integer), '')::text END"""
OTHER_RELAY = "UPDATE redbroker_relay SET owner = 'other', until_ms = 9e15 WHERE id = 'relay' RETURNING id"
SERVICE = """
import sqlalchemy.ext.asyncio
app = RedBroker({storage!r})
app.topic("orders")
app.outbox({database})
app.run()
"""


@pytest.fixture(scope="module")
def postgres() -> Iterator[Postgres]:
    if INITDB is None:
        missing("postgresql")
    with Postgres("-F", "-c", "shared_preload_libraries=pg_stat_statements") as server:
        with connect(server.port) as db:
            db.execute("CREATE EXTENSION pg_stat_statements")
        yield server


@pytest.fixture(autouse=True)
def without_slow_timers(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "redbroker.features.outbox")
    monkeypatch.setattr(relay, "LOOK_S", 3_600)
    monkeypatch.setattr(wakeups, "ARRIVAL_S", 3_600)
    for name in ("AWAKE_S", "CHECK_S", "STANDBY_S", "RECONNECT_S"):
        monkeypatch.setattr(wakeups, name, 0.03)


@contextlib.asynccontextmanager
async def run_relay(valkey: Server, url: sa.URL, **options: Any) -> AsyncIterator[AnyEngine]:
    async with AnyEngine(url, **options) as service:
        app = RedBroker(valkey.url)
        app.topic("orders")
        app.outbox(service.engine)
        async with app:
            await until(lambda: app.health()["outbox"]["state"] == "sending")
            yield service


@contextlib.contextmanager
def run_process(valkey: Server, url: sa.URL, library: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a service, whose timers are the real ones."""
    create = "ext.asyncio.create_async_engine" if library == "asyncpg" else "create_engine"
    engine = f"sqlalchemy.{create}('{url.set(drivername=f'postgresql+{library}')}', pool_pre_ping=True)"
    program = DJANGO_SETUP.format(database=django_database(url))
    program += SERVICE.format(storage=valkey.url, database="'default'" if library == "django" else engine)
    with subprocess.Popen([sys.executable, "-c", program]) as process:
        try:
            yield process
        finally:
            process.kill()


def run(engine: sa.Engine, sql: str) -> None:
    with engine.begin() as db:
        db.exec_driver_sql(sql)


async def check_event_leaves(engine: sa.Engine) -> None:
    await asyncio.sleep(0.15)  # time to fall asleep
    run(engine, ADD)
    await until(lambda: not column(engine, "SELECT id FROM redbroker_outbox"))


async def measure_statements_per_s(postgres: Postgres, url: sa.URL, duration_s: float) -> float:
    count = """SELECT coalesce(sum(calls), 0) FROM pg_stat_statements JOIN pg_database ON oid = dbid
        WHERE datname = %s AND query <> 'DISCARD ALL'"""
    with connect(postgres.port) as db:
        began_s = time.monotonic()
        db.execute("SELECT pg_stat_statements_reset()")
        await asyncio.sleep(duration_s)
        [(call_count,)] = db.execute(count, [url.database])
        return int(call_count) / (time.monotonic() - began_s)


@pytest.mark.long
@pytest.mark.parametrize("library", [*POSTGRES_DRIVERS, "django"])
async def test_an_idle_service_makes_few_statements_and_fewer_on_standby(
    valkey: Server, postgres: Postgres, engine: sa.Engine, library: str
) -> None:
    with run_process(valkey, engine.url, library):
        await until(lambda: column(engine, OTHER_RELAY))
        await asyncio.sleep(4)
        assert await measure_statements_per_s(postgres, engine.url, 5) <= 8
        run(engine, "UPDATE redbroker_relay SET until_ms = 0")
        if library != "pg8000":  # it cannot sleep: test_wakeups.py counts its statements after a quiet minute
            await until(lambda: column(engine, SLEEPERS))
            await asyncio.sleep(0.5)
            assert await measure_statements_per_s(postgres, engine.url, 5) <= 10
        await check_event_leaves(engine)


@pytest.mark.long
async def test_a_frozen_relay_loses_its_advisory_lock(valkey: Server, engine: sa.Engine) -> None:
    with run_process(valkey, engine.url, "psycopg") as process:
        await until(lambda: column(engine, SLEEPERS))
        process.send_signal(signal.SIGSTOP)
        await until(lambda: not column(engine, SLEEPERS))


@pytest.mark.parametrize("driver", [name for name in POSTGRES_DRIVERS if name != "pg8000"])
async def test_the_relay_sleeps_beside_a_pool_of_one(
    valkey: Server, url: sa.URL, engine: sa.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    async with run_relay(valkey, url, pool_size=1, max_overflow=0) as service:
        await until(lambda: column(engine, SLEEPERS))
        await service.in_transaction(lambda db: db.exec_driver_sql("SELECT 1"))
        await check_event_leaves(engine)
    assert "outbox" not in caplog.text


@pytest.mark.parametrize("driver", ["psycopg2"])
@pytest.mark.parametrize("mode", ["session", "transaction"])
async def test_through_pgbouncer_a_poll_is_one_statement_and_needs_no_further_connection(
    valkey: Server, postgres: Postgres, engine: sa.Engine, caplog: pytest.LogCaptureFixture, mode: str
) -> None:
    settings = f"pool_mode = {mode}\ndefault_pool_size = 1\n"
    with postgres.pgbouncer(need("pgbouncer", "/usr/sbin/pgbouncer"), settings) as port:
        async with run_relay(valkey, engine.url.set(port=port)):
            await until(lambda: "pooler" in caplog.text)
            assert await measure_statements_per_s(postgres, engine.url, 0.6) <= 100
            await check_event_leaves(engine)


@pytest.mark.parametrize("limited", ["ROLE", "DATABASE"])
async def test_the_relay_polls_with_a_connection_limit_unless_poll_is_none(
    valkey: Server, engine: sa.Engine, caplog: pytest.LogCaptureFixture, limited: str
) -> None:
    name = engine.url.database
    run(engine, f"CREATE ROLE {name} LOGIN; GRANT ALL ON ALL TABLES IN SCHEMA public TO {name}")
    run(engine, f"ALTER {limited} {name} CONNECTION LIMIT 3")
    async with run_relay(valkey, engine.url.set(username=name)):
        await until(lambda: "has a connection limit" in caplog.text)
        await check_event_leaves(engine)
        assert len(column(engine, f"SELECT pid FROM pg_stat_activity WHERE usename = '{name}'")) == 1
    app = RedBroker(valkey.url)
    app.outbox(sa.create_engine(engine.url.set(username=name), poolclass=sa.NullPool), poll=None)
    run(engine, f"ALTER {limited} {name} CONNECTION LIMIT 10")
    async with app:
        await until(lambda: column(engine, SLEEPERS))


async def test_the_relay_keeps_no_connection_of_a_pool_behind_the_engine(
    valkey: Server, engine: sa.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    def take_connection() -> Any:
        connection: Any = psycopg.connect(str(engine.url.set(drivername="postgresql")))
        connection._pool = object()  # as psycopg_pool marks its connections
        return connection

    async with run_relay(valkey, engine.url, creator=take_connection):
        await until(lambda: "pooler" in caplog.text)


@pytest.mark.long
@pytest.mark.parametrize("library", ["asyncpg", "django"])
async def test_the_relay_sleeps_again_after_a_failover(
    valkey: Server, postgres: Postgres, engine: sa.Engine, library: str
) -> None:
    with run_process(valkey, engine.url, library):
        await until(lambda: column(engine, SLEEPERS))
        engine.dispose()
        postgres.stop(crash=True)
        postgres.start_as_standby()
        await asyncio.sleep(2)
        postgres.promote()
        await check_event_leaves(engine)
        await until(lambda: column(engine, SLEEPERS))


async def test_the_relay_gives_up_its_connection_while_the_server_has_few(
    valkey: Server, postgres: Postgres, engine: sa.Engine
) -> None:
    name = engine.url.database
    run(engine, f"CREATE ROLE {name} LOGIN; GRANT ALL ON ALL TABLES IN SCHEMA public TO {name}")
    async with run_relay(valkey, engine.url.set(username=name), pool_size=55):
        await until(lambda: column(engine, SLEEPERS))
        with contextlib.ExitStack() as others:
            for _ in range(20):
                others.enter_context(connect(postgres.port))
            await until(lambda: len(column(engine, f"SELECT pid FROM pg_stat_activity WHERE usename = '{name}'")) == 1)
            await check_event_leaves(engine)
        await until(lambda: column(engine, SLEEPERS))


@pytest.mark.long
async def test_a_database_can_be_dropped_beside_an_engine_that_keeps_no_connections(
    valkey: Server, postgres: Postgres, engine: sa.Engine
) -> None:
    async with run_relay(valkey, engine.url, poolclass=sa.NullPool):
        await until(lambda: column(engine, SLEEPERS))
        engine.dispose()
        with connect(postgres.port) as db:
            await asyncio.to_thread(db.execute, f"DROP DATABASE {engine.url.database}")


async def test_the_relay_polls_while_its_listener_is_silent(
    valkey: Server, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    sleepers = []

    def find_sleeper() -> bool:
        sleepers.extend(column(engine, SLEEPERS))  # a late answer ends the sleep, so a second query may find none
        return bool(sleepers)

    async with run_relay(valkey, engine.url):
        await until(find_sleeper)
        [process_id] = sleepers
        monkeypatch.setattr(wakeups, "CHECK_S", 0.5)  # so the process is idle, and has no lock that others need
        await asyncio.sleep(0.2)
        os.kill(process_id, signal.SIGSTOP)
        try:
            await asyncio.wait_for(check_event_leaves(engine), 20)
        finally:
            os.kill(process_id, signal.SIGCONT)


async def test_each_tenant_wakes_its_own_relay(valkey: Server, engine: sa.Engine) -> None:
    run(engine, "CREATE SCHEMA ann")
    tenant = sa.create_engine(engine.url.set(query={"options": "-csearch_path=ann"}), poolclass=sa.NullPool)
    METADATA.create_all(tenant)
    async with run_relay(valkey, engine.url), run_relay(valkey, tenant.url):
        await until(lambda: len(column(engine, SLEEPERS)) == 2)
        await check_event_leaves(tenant)
        await check_event_leaves(engine)


async def test_a_relay_on_standby_locks_no_row_and_sends_once_it_takes_over(valkey: Server, engine: sa.Engine) -> None:
    app = RedBroker(valkey.url)
    orders = app.topic("orders", value=str)
    outbox = app.outbox(engine, lock="1s")
    last_locker = "SELECT xmax::text FROM redbroker_relay WHERE id = 'relay'"
    async with app:
        await until(lambda: column(engine, OTHER_RELAY))
        await until(lambda: column(engine, last_locker) != ["0"] and not column(engine, SLEEPERS))
        await until(lambda: app.health()["outbox"]["state"] == "standby")
        first_attempt = column(engine, last_locker)
        with engine.begin() as db:
            outbox.add(db, orders, "a")
        await asyncio.sleep(0.5)
        assert column(engine, last_locker) == first_attempt
        run(engine, "UPDATE redbroker_relay SET until_ms = 0")
        await until(lambda: not column(engine, "SELECT id FROM redbroker_outbox"))


@pytest.mark.parametrize("state", ["sending", "standby"])
async def test_an_idle_relay_is_healthy_again_after_a_read_has_failed(
    valkey: Server, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch, state: str
) -> None:
    monkeypatch.setattr(relay, "LOOK_S", 0.1)
    app = RedBroker(valkey.url)
    app.outbox(engine, lock="1s", poll="auto" if state == "sending" else "20ms")
    async with app:
        await until(lambda: app.health()["outbox"]["state"] == "sending")
        with monkeypatch.context() as outage:
            outage.setattr(relay.RowReader, "read_new", AsyncMock(side_effect=ConnectionError))
            run(engine, f"SELECT {wakeups.NOTIFY}")
            await until(lambda: app.health()["outbox"]["state"] == "unreachable")
            await until(lambda: column(engine, SLEEPERS if state == "sending" else OTHER_RELAY))
            await asyncio.sleep(0.5)  # time to notice that
        await until(lambda: app.health()["outbox"]["state"] == state)
