"""An idle relay sleeps where PostgreSQL can wake it, and polls where it cannot."""

import asyncio
import logging
import re
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from redbroker import RedBroker
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.features.outbox import dispatcher, outbox, reader, relay, wakeups
from redbroker.features.outbox.events import Event
from redbroker.features.outbox.listener import LibpqListener
from tests.support.apps import host_of
from tests.support.outbox_service import METADATA, column
from tests.support.postgres import Postgres
from tests.support.relays import RelayWatch, Service
from tests.support.servers import Server, wait_until
from tests.support.tools import need
from tests.support.waiting import until

IN_THIS_DATABASE = "database = (SELECT oid FROM pg_database WHERE datname = current_database())"
SLEEPERS = f"SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND mode = 'ExclusiveLock' AND {IN_THIS_DATABASE}"


@pytest.fixture
def watch(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> RelayWatch:
    caplog.set_level(logging.INFO, "redbroker.features.outbox")
    monkeypatch.setattr(wakeups, "AWAKE_S", 0.03)
    monkeypatch.setattr(wakeups, "RECONNECT_S", 0.03)
    monkeypatch.setattr(wakeups, "STANDBY_S", 0.03)
    return RelayWatch(monkeypatch)


@pytest.fixture
def only_notifications(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing else wakes the relay."""
    monkeypatch.setattr(relay, "LOOK_S", 3_600)
    monkeypatch.setattr(wakeups, "CHECK_S", 3_600)
    monkeypatch.setattr(wakeups, "ARRIVAL_S", 3_600)


@pytest.fixture
def spy(engine: sa.Engine) -> Iterator[psycopg.Connection[Any]]:
    """A connection that receives what `add` notifies."""
    [table_id] = column(engine, "SELECT 'redbroker_outbox'::regclass::oid")
    address = engine.url.set(drivername="postgresql").render_as_string()
    with psycopg.connect(address, autocommit=True) as connection:
        connection.execute(f"LISTEN redbroker_outbox_{table_id}")
        yield connection


def count_notifications(spy: psycopg.Connection[Any]) -> int:
    spy.execute("SELECT 1")
    return len(list(spy.notifies(timeout=0)))


def is_asleep(service: Service) -> bool:
    [runner] = host_of(service.app).instance.runners
    return runner._wakeups._is_asleep


async def wait_for_polls(watch: RelayWatch) -> None:
    watch.statements.clear()
    await until(lambda: watch.statements.count(reader.NEW) >= 10)


@pytest.mark.slow
@pytest.mark.usefixtures("only_notifications")
@pytest.mark.parametrize("way", ["psycopg", "psycopg2", "async psycopg", "async asyncpg"])
async def test_a_commit_wakes_the_relay_also_after_its_connection_was_lost(
    valkey: Server, engine: sa.Engine, watch: RelayWatch, way: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "redbroker")
    url = engine.url.set(drivername=f"postgresql+{way.split()[-1]}")
    relay_engine: Any = create_async_engine(url) if way.startswith("async ") else sa.create_engine(url)
    service = Service(valkey.url, relay_engine)
    writer = Service(valkey.url, engine)
    async with service.app:
        await until(lambda: is_asleep(service))
        writer.commit(engine, "ann:1")
        await until(lambda: watch.stored == ["ann:1"] and is_asleep(service))
        [first_pid] = column(engine, SLEEPERS)
        column(engine, f"SELECT pg_terminate_backend({first_pid})")
        await until(lambda: column(engine, SLEEPERS) not in ([], [first_pid]) and is_asleep(service))
        assert "waits for notifications again" in caplog.text
        writer.commit(engine, "ann:2")
        await until(lambda: watch.stored == ["ann:1", "ann:2"] and is_asleep(service))
    await until(lambda: not column(engine, SLEEPERS))
    if way.startswith("async "):
        await relay_engine.dispose()
    else:
        relay_engine.dispose()


@pytest.mark.usefixtures("only_notifications")
@pytest.mark.parametrize("driver", ["psycopg"])
async def test_the_relay_sleeps_while_a_key_is_busy_and_wakes_for_other_keys(
    valkey: Server, engine: sa.Engine, watch: RelayWatch, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay, "DELETE_S", 3_600)
    is_writable = asyncio.Event()
    watch.before_send = lambda event: is_writable.wait() if event.key == b"ann" else asyncio.sleep(0)
    service = Service(valkey.url, engine)
    async with service.app:
        await until(lambda: is_asleep(service))
        service.commit(engine, "ann:1", "bob:1")
        await until(lambda: watch.stored == ["bob:1"] and is_asleep(service))
        service.commit(engine, "ann:2", "bob:2")
        await until(lambda: watch.stored == ["bob:1", "bob:2"] and is_asleep(service))
        is_writable.set()
        # A relay that waited for a notification of "ann:2" would not sleep again.
        await until(lambda: watch.stored == ["bob:1", "bob:2", "ann:1", "ann:2"] and is_asleep(service))


@pytest.mark.slow
def test_a_relay_with_django_sleeps(valkey: Server, url: sa.URL, engine: sa.Engine) -> None:
    arguments = [valkey.url, str(url), "django", "none", "none", "0", "1"]
    with subprocess.Popen([sys.executable, "-m", "tests.support.outbox_service", *arguments]) as process:
        try:
            wait_until(lambda: column(engine, "SELECT number FROM invoices") and column(engine, SLEEPERS))
        finally:
            process.kill()


@pytest.mark.slow
async def test_all_steps_of_an_idle_relay_make_at_most_two_statements_a_second(
    valkey: Server, engine: sa.Engine, watch: RelayWatch
) -> None:
    service = Service(valkey.url, engine)
    now_s = asyncio.get_running_loop().time
    async with service.app:
        await until(lambda: is_asleep(service))
        watch.statements.clear()
        began_s = now_s()
        await asyncio.sleep(9)  # some steps come together every few seconds, and would dominate a short time
        assert len(watch.statements) <= 2 * (now_s() - began_s)


@pytest.mark.slow
@pytest.mark.parametrize("driver", ["pg8000"])
async def test_a_quiet_relay_behind_pgbouncer_sends_at_most_ten_statements_a_second(
    valkey: Server, driver: str, watch: RelayWatch, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wakeups, "QUIET_S", 0)
    now_s = asyncio.get_running_loop().time
    program = need("pgbouncer", "/usr/sbin/pgbouncer")
    with (
        Postgres("-F", "-clog_statement=all") as server,
        server.pgbouncer(program, "server_reset_query_always = 0") as port,
    ):
        engine = sa.create_engine(sa.make_url(server.new_database(driver)).set(port=port))
        METADATA.create_all(engine)
        service = Service(valkey.url, engine, poll="auto")
        async with service.app:
            await until(lambda: service["state"] == "sending")
            await asyncio.sleep(2)
            began_s = now_s()
            log_size = len(server.read_log())
            await asyncio.sleep(5)
            log = server.read_log()[log_size:]
            assert 0 < len(re.findall("LOG:  (statement|execute)", log)) <= 10 * (now_s() - began_s)
            assert "WARNING" not in log
            service.commit(engine, "ann:1")
            await until(lambda: watch.stored == ["ann:1"])
        engine.dispose()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("driver", "poll", "quiet_s"),
    [("pg8000", "20ms", 0), ("pg8000", None, 0), ("pysqlite", "auto", 0), ("pg8000", "auto", 3_600)],
)
async def test_only_a_quiet_relay_with_auto_on_postgresql_slows_down(
    valkey: Server,
    engine: sa.Engine,
    watch: RelayWatch,
    monkeypatch: pytest.MonkeyPatch,
    poll: str | None,
    quiet_s: int,
) -> None:
    monkeypatch.setattr(wakeups, "QUIET_S", quiet_s)
    monkeypatch.setattr(relay, "QUIET_POLL_S", 3_600)
    async with Service(valkey.url, engine, poll=poll).app:
        for _ in range(3):
            await wait_for_polls(watch)


@pytest.mark.parametrize("driver", ["pg8000"])
async def test_an_event_ends_the_quiet_time(
    valkey: Server, engine: sa.Engine, watch: RelayWatch, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wakeups, "QUIET_S", 1)
    service = Service(valkey.url, engine, poll="auto")
    async with service.app:
        [runner] = host_of(service.app).instance.runners
        await until(lambda: runner._wakeups.is_quiet)
        monkeypatch.setattr(wakeups, "AWAKE_S", 3_600)
        monkeypatch.setattr(relay, "QUIET_POLL_S", 3_600)
        service.commit(engine, "ann:1")
        await until(lambda: watch.stored == ["ann:1"])
        await wait_for_polls(watch)


@pytest.mark.slow
@pytest.mark.parametrize("driver", ["pg8000"])
async def test_only_a_retry_that_succeeds_ends_the_quiet_time(
    valkey: Server, engine: sa.Engine, watch: RelayWatch, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wakeups, "QUIET_S", 0)
    monkeypatch.setattr(dispatcher, "RETRY_MS", 1)
    attempts = []

    async def reject(event: Event) -> None:
        attempts.append(event)
        raise KafkaError(ErrorCode.INVALID_RECORD, "rejected")

    watch.before_send = reject
    service = Service(valkey.url, engine, poll="auto")
    async with service.app:
        [runner] = host_of(service.app).instance.runners
        service.commit(engine, "ann:1")
        await until(lambda: service["failed"] == 1 and runner._wakeups.is_quiet)
        monkeypatch.setattr(wakeups, "AWAKE_S", 3_600)
        attempts.clear()
        await until(lambda: len(attempts) >= 2)
        assert runner._wakeups.is_quiet
        watch.before_send = lambda _: asyncio.sleep(0)
        await until(lambda: watch.stored == ["ann:1"] and not runner._wakeups.is_quiet)


@pytest.mark.usefixtures("only_notifications")
async def test_add_notifies_only_a_relay_that_sleeps_and_keeps_any_other_awake(
    valkey: Server, engine: sa.Engine, watch: RelayWatch, spy: psycopg.Connection[Any]
) -> None:
    service = Service(valkey.url, engine)
    with engine.connect() as slow:
        service.add(slow, "ann:1")
        async with service.app:
            await until(lambda: count_notifications(spy) == 1)  # the relay's test
            await wait_for_polls(watch)
            slow.commit()
            await until(lambda: watch.stored == ["ann:1"] and is_asleep(service))
            assert count_notifications(spy) == 0
            service.commit(engine, "ann:2")
            await until(lambda: count_notifications(spy) == 1)


async def test_after_a_row_without_a_notification_the_relay_polls(
    valkey: Server,
    engine: sa.Engine,
    watch: RelayWatch,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(relay, "LOOK_S", 0.05)
    service = Service(valkey.url, engine)
    async with service.app:
        await until(lambda: is_asleep(service))
        monkeypatch.setattr(wakeups, "ARRIVAL_S", 0.05)
        monkeypatch.setattr(outbox, "WAKE_RELAY", "true")  # so `add` does not notify
        service.commit(engine, "ann:1")
        await until(lambda: watch.stored == ["ann:1"] and "without a notification" in caplog.text)
        await wait_for_polls(watch)
        assert not column(engine, SLEEPERS)


async def test_the_relay_polls_if_its_test_notification_does_not_arrive(
    valkey: Server,
    engine: sa.Engine,
    watch: RelayWatch,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(wakeups, "ARRIVAL_S", 0.05)
    monkeypatch.setattr(LibpqListener, "listen", lambda *_: asyncio.sleep(0))
    async with Service(valkey.url, engine).app:
        await until(lambda: "has not arrived" in caplog.text)
        await wait_for_polls(watch)


@pytest.mark.usefixtures("only_notifications")
@pytest.mark.parametrize("driver", ["psycopg2"])
async def test_the_relay_polls_through_pgbouncer(
    valkey: Server, postgres: Postgres, engine: sa.Engine, watch: RelayWatch, caplog: pytest.LogCaptureFixture
) -> None:
    with postgres.pgbouncer(need("pgbouncer", "/usr/sbin/pgbouncer")) as port:
        pooled = sa.create_engine(engine.url.set(port=port))
        service = Service(valkey.url, pooled)
        async with service.app:
            await until(lambda: "pooler" in caplog.text)
            service.commit(pooled, "ann:1")
            await until(lambda: watch.stored == ["ann:1"])
        pooled.dispose()


async def test_an_explicit_poll_keeps_the_relay_awake(
    valkey: Server, engine: sa.Engine, watch: RelayWatch, spy: psycopg.Connection[Any]
) -> None:
    async with Service(valkey.url, engine, poll="20ms").app:
        await wait_for_polls(watch)
        await wait_for_polls(watch)
        assert count_notifications(spy) == 0


async def test_by_default_the_relay_leaves_all_connections_of_a_role_to_the_pool(
    valkey: Server, engine: sa.Engine, watch: RelayWatch
) -> None:
    role = engine.url.database
    with engine.begin() as db:
        db.exec_driver_sql(f"CREATE ROLE {role} LOGIN CONNECTION LIMIT 2")
        db.exec_driver_sql(f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}")
    limited = sa.create_engine(engine.url.set(username=role), pool_size=2, max_overflow=0)

    def use_whole_pool() -> None:
        with limited.connect(), limited.connect():
            pass

    app = RedBroker(valkey.url)
    app.outbox(limited)
    async with app:
        await wait_for_polls(watch)
        await asyncio.to_thread(use_whole_pool)
    limited.dispose()


@pytest.mark.long
@pytest.mark.usefixtures("postgres")
@pytest.mark.parametrize("poll", ["auto", None])
async def test_a_transaction_with_an_event_can_be_prepared(
    valkey: Server, watch: RelayWatch, caplog: pytest.LogCaptureFixture, poll: str | None
) -> None:
    with Postgres("-F", "-c", "max_prepared_transactions=2") as server:
        engine = sa.create_engine(server.new_database())
        METADATA.create_all(engine)
        service = Service(valkey.url, engine, poll=poll)
        async with service.app:
            await until(lambda: "max_prepared_transactions" in caplog.text)
            with engine.connect() as db, db.begin_twophase() as transaction:
                service.add(db, "ann:1")
                transaction.prepare()
            await until(lambda: watch.stored == ["ann:1"])
        engine.dispose()
