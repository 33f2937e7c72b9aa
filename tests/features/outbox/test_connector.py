"""Without a pool, our statements share a connection for a short time. PostgreSQL and PgBouncer count them."""

import asyncio
import contextlib
import logging
import uuid
from collections.abc import AsyncIterator
from typing import Any

import psycopg_pool
import pytest
import sqlalchemy as sa

from redbroker.features.outbox import database
from redbroker.features.outbox.database import Statements
from redbroker.features.outbox.libraries import create_database
from tests.features.outbox.test_relay_statements import limit_role
from tests.support.outbox_engines import POSTGRES_DRIVERS, AnyEngine, run_django
from tests.support.outbox_service import column
from tests.support.postgres import Postgres, connect
from tests.support.relays import Service
from tests.support.servers import Server
from tests.support.tools import need
from tests.support.waiting import until

pytestmark = pytest.mark.slow

PROCESS_ID = "SELECT pg_backend_pid()"
DJANGO_PROGRAM = """
    from redbroker.features.outbox import database
    from tests.support.postgres import connect
    from tests.support.waiting import until

    async def main():
        statements = Statements(create_database("default"))
        database.KEEP_S = 0.1
        [(process_id,)] = await statements.run("SELECT pg_backend_pid()")
        with connect({port}) as db:
            await until(lambda: not db.execute("SELECT FROM pg_stat_activity WHERE pid = %s", [process_id]).rowcount)
        database.KEEP_S = 3600
        print(await statements.run("SELECT pg_backend_pid()") == await statements.run("SELECT pg_backend_pid()"))
        await statements.close()

    asyncio.run(main())
"""


@pytest.fixture(autouse=True)
def without_expiry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(database, "KEEP_S", 3_600)


@contextlib.asynccontextmanager
async def open_statements(url: sa.URL, **options: Any) -> AsyncIterator[Statements]:
    async with AnyEngine(url, poolclass=sa.NullPool, **options) as service:
        statements = Statements(create_database(service.engine))
        try:
            yield statements
        finally:
            await statements.close()


def list_states(postgres: Postgres, url: sa.URL) -> list[str]:
    """Return the state of each connection to a database."""
    with connect(postgres.port) as db:
        rows = db.execute("SELECT state FROM pg_stat_activity WHERE datname = %s AND usesysid > 0", [url.database])
        return [state for (state,) in rows]


@pytest.mark.parametrize("driver", POSTGRES_DRIVERS)
async def test_the_relay_logs_in_to_pgbouncer_once(
    valkey: Server, postgres: Postgres, url: sa.URL, engine: sa.Engine, driver: str, caplog: pytest.LogCaptureFixture
) -> None:
    """This PgBouncer forgets prepared statements after each transaction, which a new connection does not notice."""
    arguments = {"prepared_statement_name_func": lambda: f"s{uuid.uuid4().hex}"} if driver == "asyncpg" else {}
    with postgres.pgbouncer(need("pgbouncer", "/usr/sbin/pgbouncer")) as port:
        async with AnyEngine(url.set(port=port), poolclass=sa.NullPool, connect_args=arguments) as pooled:
            service = Service(valkey.url, pooled.engine)
            async with service.app:
                await until(lambda: service["state"] == "sending")
                login_count = postgres.read_log(port).count("login attempt")
                for number in range(8):  # psycopg prepares a statement after five runs on a connection
                    Service(valkey.url, engine).commit(engine, f"ann:{number}")
                    await until(lambda: not column(engine, "SELECT id FROM redbroker_outbox"))
                assert postgres.read_log(port).count("login attempt") == login_count
    assert not [record for record in caplog.records if "outbox" in record.name and record.levelno >= logging.WARNING]


@pytest.mark.parametrize("driver", ["asyncpg"])
async def test_asyncpg_asks_for_further_types_through_pgbouncer(postgres: Postgres, url: sa.URL) -> None:
    with postgres.pgbouncer(need("pgbouncer", "/usr/sbin/pgbouncer")) as port:
        async with open_statements(url.set(port=port)) as statements:
            for name in ("bigint", "integer", "smallint"):
                assert await statements.run(f"SELECT CAST(? AS {name}[])", [1]) == [([1],)]


@pytest.mark.parametrize("driver", POSTGRES_DRIVERS)
async def test_a_kept_connection_has_no_transaction_and_ends_with_the_app(postgres: Postgres, url: sa.URL) -> None:
    async with open_statements(url) as statements:
        assert await statements.run(PROCESS_ID) == await statements.run(PROCESS_ID)
        await until(lambda: list_states(postgres, url) == ["idle"])
    await until(lambda: not list_states(postgres, url))


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
async def test_no_connection_stays_after_the_last_statement(
    postgres: Postgres, url: sa.URL, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Aurora Serverless pauses only without connections."""
    monkeypatch.setattr(database, "KEEP_S", 0.1)
    async with open_statements(url) as statements:
        for _ in range(2):
            await statements.run(PROCESS_ID)
            await until(lambda: not list_states(postgres, url))


def test_no_connection_of_django_stays_after_the_last_statement(postgres: Postgres, url: sa.URL) -> None:
    assert run_django(url, DJANGO_PROGRAM.format(port=postgres.port)) == "True\n"


@pytest.mark.parametrize("driver", ["psycopg2"])
async def test_a_busy_connection_makes_room_in_a_pooler_with_sessions(
    postgres: Postgres, url: sa.URL, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(database, "KEEP_S", 0.1)
    settings = "pool_mode = session\ndefault_pool_size = 1\n"
    with postgres.pgbouncer(need("pgbouncer", "/usr/sbin/pgbouncer"), settings) as port:
        application = sa.create_engine(url.set(port=port), poolclass=sa.NullPool)
        async with open_statements(application.url) as statements, asyncio.timeout(30):
            await statements.run(PROCESS_ID)
            request = asyncio.create_task(asyncio.to_thread(column, application, "SELECT 1"))
            while not request.done():
                await statements.run(PROCESS_ID)
            assert request.result() == [1]


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
async def test_a_lost_connection_fails_one_statement(url: sa.URL, engine: sa.Engine) -> None:
    async with open_statements(url) as statements:
        [(process_id,)] = await statements.run(PROCESS_ID)
        column(engine, f"SELECT pg_terminate_backend({process_id}, 5000)")
        with pytest.raises(sa.exc.DBAPIError):
            await statements.run(PROCESS_ID)
        assert await statements.run(PROCESS_ID) == await statements.run(PROCESS_ID)


async def test_no_connection_is_kept_under_a_connection_limit(url: sa.URL, engine: sa.Engine) -> None:
    async with open_statements(limit_role(engine, url, 5)) as statements:
        assert await statements.run(PROCESS_ID) != await statements.run(PROCESS_ID)


async def test_no_connection_is_kept_from_a_pool_behind_the_engine(url: sa.URL) -> None:
    address = str(url.set(drivername="postgresql"))
    with psycopg_pool.ConnectionPool(address, min_size=1, max_size=1, close_returns=True) as pool:
        async with open_statements(url, creator=pool.getconn) as statements:
            await statements.run(PROCESS_ID)
            with pool.connection(timeout=10) as db:
                assert db.prepare_threshold is not None
