"""The statements of the relay leave the application's connections as they were, and keep no locks."""

import asyncio
import contextlib
import threading
import uuid
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest
import sqlalchemy as sa

from redbroker.features.outbox import own_transactions
from redbroker.features.outbox.database import Statements
from redbroker.features.outbox.libraries import create_database
from redbroker.features.outbox.reader import HAS_ROWS
from tests.support.outbox_engines import POSTGRES_DRIVERS, SQLITE_DRIVERS, AnyEngine, run_django
from tests.support.outbox_service import column
from tests.support.postgres import Postgres
from tests.support.tools import need

pytestmark = pytest.mark.slow

LOCK = "INSERT INTO redbroker_relay VALUES ('relay', ?, 0) ON CONFLICT (id) DO UPDATE SET owner = excluded.owner"
SETTINGS = "SELECT current_setting('transaction_isolation'), current_setting('idle_in_transaction_session_timeout')"
COUNT = "SELECT count(*) FROM redbroker_outbox"
ADD = """INSERT INTO redbroker_outbox (event_id, topic, key_hash, details, added_ms)
    VALUES (1, 1, 1, 1, 1) RETURNING id"""


@contextlib.asynccontextmanager
async def open_statements(url: sa.URL, **options: Any) -> AsyncIterator[tuple[AnyEngine, Statements]]:
    async with AnyEngine(url, **options) as service, contextlib.AsyncExitStack() as stack:
        statements = Statements(create_database(service.engine))
        stack.push_async_callback(statements.close)
        yield service, statements


def select(sql: str) -> Callable[[sa.Connection], Any]:
    return lambda db: tuple(db.exec_driver_sql(sql).one())


@pytest.mark.parametrize("driver", POSTGRES_DRIVERS)
@pytest.mark.parametrize("set_by", ["connect event", "engine", "database with AUTOCOMMIT"])
async def test_only_the_service_is_serializable(url: sa.URL, engine: sa.Engine, set_by: str) -> None:
    options = {"engine": {"isolation_level": "SERIALIZABLE"}, "connect event": {}}.get(set_by)
    if options is None:
        options = {"isolation_level": "AUTOCOMMIT"}
        with engine.begin() as db:
            db.exec_driver_sql(f"ALTER DATABASE {url.database} SET default_transaction_isolation = serializable")
    async with open_statements(url, pool_size=1, **options) as (service, statements):

        def configure(connection: Any, _: Any) -> None:
            connection.cursor().execute("SET default_transaction_isolation = serializable")
            connection.commit()

        if set_by == "connect event":
            service.listen("connect", configure)
        service.listen("checkout", lambda connection, *_: connection.cursor().execute("SELECT 1"))
        service.listen("begin", lambda db: db.exec_driver_sql("SELECT 1"))
        before = await service.in_transaction(select(f"{SETTINGS}, pg_backend_pid()"))
        assert before[:2] == ("serializable", "0")
        assert await statements.run(SETTINGS) == [("read committed", "5s")]
        await statements.run(LOCK, "first")
        assert await service.in_transaction(select(f"{SETTINGS}, pg_backend_pid()")) == before
    assert column(engine, "SELECT owner FROM redbroker_relay") == ["first"]


@pytest.mark.parametrize("driver", SQLITE_DRIVERS)
@pytest.mark.parametrize("level", [None, "", "IMMEDIATE"])
async def test_sqlite_keeps_what_a_connect_event_has_set(url: sa.URL, engine: sa.Engine, level: str | None) -> None:
    async with open_statements(url, pool_size=1) as (service, statements):
        service.listen("connect", lambda connection, _: setattr(connection, "isolation_level", level))
        await statements.run(LOCK, "first")
        assert await service.in_transaction(lambda db: db.connection.dbapi_connection.isolation_level) == level
    assert column(engine, "SELECT owner FROM redbroker_relay") == ["first"]


@pytest.mark.parametrize("driver", [*POSTGRES_DRIVERS, *SQLITE_DRIVERS])
async def test_a_connection_is_discarded_after_an_error(url: sa.URL, engine: sa.Engine) -> None:
    async with open_statements(url) as (service, statements):
        connections = []
        service.listen("connect", lambda connection, _: connections.append(connection))
        await statements.run(LOCK, "first")
        with pytest.raises(Exception, match="missing"):
            await statements.run("SELECT * FROM missing")
        assert len(connections) == 1
        await statements.run(LOCK, "second")
        assert len(connections) == 2


@pytest.mark.parametrize("driver", POSTGRES_DRIVERS)
async def test_one_error_replaces_all_connections_that_the_server_has_closed(url: sa.URL, engine: sa.Engine) -> None:
    async with open_statements(url) as (service, statements):
        await service.in_transaction(lambda db: db.engine.connect().close())
        others = "datname = current_database() AND pid <> pg_backend_pid()"
        assert column(engine, f"SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE {others}")
        with pytest.raises(sa.exc.DBAPIError):
            await statements.run(LOCK, "first")
        await statements.run(LOCK, "second")


async def test_postgresql_ends_the_transaction_of_a_frozen_process(
    url: sa.URL, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_frozen = threading.Event()
    may_continue = threading.Event()

    def freeze(_: sa.Connection) -> None:
        is_frozen.set()
        may_continue.wait(60)

    monkeypatch.setattr(own_transactions, "IDLE_MS", 1_000)
    async with open_statements(url) as (service, frozen), open_statements(url) as (_, other):
        service.listen("commit", freeze)
        frozen_call = asyncio.create_task(frozen.run(LOCK, "frozen"))
        try:
            assert await asyncio.to_thread(is_frozen.wait, 60)
            monkeypatch.undo()
            await other.run(LOCK, "other")
        finally:
            may_continue.set()
        with pytest.raises(sa.exc.DBAPIError):
            await frozen_call
    assert column(engine, "SELECT owner FROM redbroker_relay") == ["other"]


@pytest.mark.parametrize("driver", ["pysqlite"])
async def test_no_lock_of_sqlite_waits_for_a_commit(url: sa.URL, engine: sa.Engine) -> None:
    executed = []
    async with open_statements(url) as (service, statements):
        service.listen("connect", lambda connection, _: connection.set_trace_callback(executed.append))
        service.listen("begin", lambda db: db.exec_driver_sql("BEGIN IMMEDIATE"))
        await statements.run(LOCK, "first")
    assert [sql.split()[0] for sql in executed if not sql.startswith("PRAGMA")] == ["INSERT"]


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg", "pg8000"])
async def test_prepared_statements_work_through_pgbouncer(
    url: sa.URL, driver: str, engine: sa.Engine, postgres: Postgres
) -> None:
    """This PgBouncer forgets prepared statements after each transaction. The engines are set up for that."""
    arguments = {"prepared_statement_name_func": lambda: f"s{uuid.uuid4().hex}"} if driver == "asyncpg" else {}
    with postgres.pgbouncer(need("pgbouncer", "/usr/sbin/pgbouncer")) as port:
        url = url.set(port=port)
        async with open_statements(url, poolclass=sa.NullPool, connect_args=arguments) as (_, statements):
            for number in range(8):  # psycopg prepares a statement after five runs on a connection
                await statements.run(LOCK, str(number))
                # For a list, asyncpg asks for the type between preparing the statement and running it.
                await statements.run("DELETE FROM redbroker_outbox WHERE id IN ? AND event_id IN ?", [1], ["a"])
    assert column(engine, "SELECT owner FROM redbroker_relay") == ["7"]


def test_django_keeps_its_level_and_gets_a_new_connection_after_an_error(url: sa.URL, engine: sa.Engine) -> None:
    with engine.begin() as db:
        db.exec_driver_sql(f"ALTER DATABASE {url.database} SET default_transaction_isolation = serializable")
    program = f"""
        async def main():
            statements = Statements(create_database("default"))
            print(await statements.run({SETTINGS!r}))
            first = await statements.run("SELECT pg_backend_pid()")
            with contextlib.suppress(django.db.ProgrammingError):
                await statements.run("SELECT * FROM missing")
            print(first != await statements.run("SELECT pg_backend_pid()"))
        asyncio.run(main())
    """
    assert run_django(url, program).splitlines() == ["[('read committed', '5s')]", "True"]


@pytest.mark.parametrize("driver", ["pysqlite"])
@pytest.mark.parametrize(("mode", "expected"), [(None, "BEGIN IMMEDIATE"), ("exclusive", "BEGIN EXCLUSIVE")])
def test_django_on_sqlite_begins_with_a_lock_that_can_wait_for_ours(url: sa.URL, mode: str, expected: str) -> None:
    program = """
        def begin():
            connection.force_debug_cursor = True
            with transaction.atomic():
                print(connection.queries[-1]["sql"])

        connection.ensure_connection()
        RedBroker().outbox("default")
        begin()
        asyncio.run(asyncio.to_thread(begin))
    """
    options = {"transaction_mode": mode} if mode else {}
    assert run_django(url, program, OPTIONS=options).splitlines() == [expected] * 2


@pytest.mark.parametrize("way", ["psycopg", "psycopg_async", "psycopg2", "asyncpg", "pg8000"])
async def test_a_precheck_skips_only_a_needless_statement_and_leaves_the_connection_as_it_was(
    engine: sa.Engine, way: str
) -> None:
    async with open_statements(engine.url.set(drivername=f"postgresql+{way}")) as (service, statements):
        service.listen("checkout", lambda connection, *_: connection.cursor().execute("SELECT 1"))
        await statements.run(COUNT)
        [pid] = await service.in_transaction(select("SELECT pg_backend_pid()"))
        assert await statements.run(COUNT, only_if=HAS_ROWS) == []
        assert column(engine, f"SELECT state FROM pg_stat_activity WHERE pid = {pid}") == ["idle"]
        assert not await service.in_transaction(lambda db: db.connection.dbapi_connection.autocommit)
        column(engine, ADD)
        assert await statements.run(COUNT, only_if=HAS_ROWS) == [(1,)]


@pytest.mark.parametrize("way", ["psycopg", "psycopg_async", "psycopg2", "asyncpg", "pg8000"])
async def test_a_precheck_hides_no_lost_connection_and_works_again_afterwards(engine: sa.Engine, way: str) -> None:
    async with open_statements(engine.url.set(drivername=f"postgresql+{way}")) as (service, statements):
        await statements.run(COUNT)
        await service.in_transaction(lambda db: db.engine.connect().close())
        others = "datname = current_database() AND pid <> pg_backend_pid()"
        assert column(engine, f"SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity WHERE {others}")
        with pytest.raises(sa.exc.DBAPIError):
            await statements.run(COUNT, only_if=HAS_ROWS)
        await statements.run(COUNT)
        assert await statements.run(COUNT, only_if=HAS_ROWS) == []


@pytest.mark.parametrize("driver", POSTGRES_DRIVERS)
@pytest.mark.parametrize("hidden_by", ["permission", "policy"])
async def test_a_precheck_misses_no_row_that_only_a_hook_makes_visible(
    url: sa.URL, engine: sa.Engine, hidden_by: str
) -> None:
    with engine.begin() as db:
        db.exec_driver_sql(f"CREATE ROLE {url.database} LOGIN NOINHERIT IN ROLE postgres; {ADD}")
        if hidden_by == "policy":
            db.exec_driver_sql(f"GRANT ALL ON redbroker_outbox TO {url.database}")
            db.exec_driver_sql("ALTER TABLE redbroker_outbox ENABLE ROW LEVEL SECURITY")
    async with open_statements(url.set(username=url.database)) as (service, statements):
        service.listen("begin", lambda db: db.exec_driver_sql("SET LOCAL ROLE postgres"))
        for _ in range(3):
            assert await statements.run(COUNT, only_if=HAS_ROWS) == [(1,)]


async def test_a_precheck_makes_no_serializable_read(url: sa.URL, engine: sa.Engine) -> None:
    url = url.set(query={"options": "-cdefault_transaction_isolation=serializable"})
    async with open_statements(url) as (service, statements):
        with service.engine.begin() as db:  # the locks of a read stay while this one is open
            db.exec_driver_sql(ADD)
            for _ in range(2):
                await statements.run(COUNT, only_if=HAS_ROWS)
            assert not column(engine, "SELECT 1 FROM pg_locks WHERE mode = 'SIReadLock'")
