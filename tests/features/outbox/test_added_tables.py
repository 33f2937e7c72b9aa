"""A table that the last migration may predate: it is missing, appears, vanishes, or is forbidden."""

import contextlib
from collections.abc import AsyncIterator
from typing import Any

import pytest
import sqlalchemy as sa

from redbroker.base.troubles import Troubles
from redbroker.features.outbox.added_tables import CHECK_S, AddedTable
from redbroker.features.outbox.database import Statements
from redbroker.features.outbox.libraries import create_database

pytestmark = pytest.mark.slow

CREATE = "CREATE TABLE redbroker_sent (id text)"
COUNT = "SELECT count(*) FROM redbroker_sent"


class Process:
    """What a process that needs both tables knows of them."""

    def __init__(self, engine: Any) -> None:
        self.now_s = 0.0
        database = create_database(engine)
        self.statements = Statements(database)
        self.troubles = Troubles(lambda: self.now_s)
        self.sent = AddedTable("redbroker_sent", database, self.troubles, lambda: self.now_s)
        self.groups = AddedTable("redbroker_groups", database, self.troubles, lambda: self.now_s)

    async def count(self) -> int | None:
        rows = await self.sent.run(self.statements, COUNT)
        return None if rows is None else rows[0][0]


@contextlib.asynccontextmanager
async def start(engine: Any) -> AsyncIterator[Process]:
    process = Process(engine)
    try:
        yield process
    finally:
        await process.statements.close()


def run(engine: sa.Engine, *statements: str) -> None:
    with engine.begin() as db:
        for sql in statements:
            db.exec_driver_sql(sql)


@pytest.fixture(autouse=True)
def old_tables(engine: sa.Engine) -> None:
    run(engine, "DROP TABLE IF EXISTS redbroker_sent", "DROP TABLE IF EXISTS redbroker_groups")


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "pg8000", "asyncpg", "pysqlite", "aiosqlite"])
async def test_a_table_appears_and_vanishes(engine: sa.Engine, database: Any, caplog: pytest.LogCaptureFixture) -> None:
    async with start(database) as process:
        assert await process.count() is None
        [trouble] = process.troubles.list_lasting()
        assert "redbroker_sent" in trouble.reason
        assert "redbroker_groups" not in trouble.reason
        assert all(word in trouble.remedy for word in ("alembic upgrade", "makemigrations", "create_all"))

        run(engine, CREATE)
        assert await process.count() is None, "the answer is cached"
        process.now_s += CHECK_S
        assert await process.count() == 0
        assert process.troubles.list_lasting() == []
        with pytest.raises(Exception, match="no_column"):
            await process.sent.run(process.statements, "SELECT no_column FROM redbroker_sent")
        assert process.sent.is_usable

        run(engine, "DROP TABLE redbroker_sent")
        assert await process.count() is None
        assert len(process.troubles.list_lasting()) == 1
    assert caplog.text.count("has old tables") == 2


@pytest.mark.parametrize("driver", ["pysqlite"])
async def test_two_tables_share_one_problem_and_one_line(engine: sa.Engine, caplog: pytest.LogCaptureFixture) -> None:
    async with start(engine) as process:
        for _ in range(3):
            assert not await process.sent.check(process.statements)
            assert not await process.groups.check(process.statements)
            process.now_s += 1_000
        [trouble] = process.troubles.list_lasting()
    assert "redbroker_groups, redbroker_sent" in trouble.reason
    assert caplog.text.count("has old tables") == 1


async def test_a_role_without_permission_is_asked_to_grant(engine: sa.Engine, url: sa.URL) -> None:
    role = f"role_{url.database}"
    run(engine, CREATE, f"CREATE ROLE {role} LOGIN", f"GRANT SELECT ON redbroker_outbox, redbroker_sent TO {role}")
    limited = sa.create_engine(url.set(username=role), poolclass=sa.NullPool)
    async with start(limited) as process:
        assert await process.count() is None
        [trouble] = process.troubles.list_lasting()
        run(engine, f"{trouble.remedy.split('`')[1]} {role}")
        process.now_s += CHECK_S
        assert await process.count() == 0
        run(engine, f"REVOKE ALL ON redbroker_sent FROM {role}")
        assert await process.count() is None


async def test_only_the_shared_schema_counts(engine: sa.Engine) -> None:
    run(engine, "CREATE SCHEMA tenant", "CREATE TABLE tenant.redbroker_sent AS SELECT 'of the tenant' AS id")
    run(engine, "CREATE TABLE tenant.redbroker_outbox (id text)")
    run(engine, "SET search_path = tenant")  # it stays on the only connection of the pool
    async with start(engine) as process:
        assert await process.count() is None
        run(engine, "CREATE TABLE public.redbroker_sent (id text)")
        process.now_s += CHECK_S
        assert await process.count() == 0


@pytest.mark.parametrize("driver", ["pysqlite"])
async def test_a_database_without_any_table_has_no_old_ones(engine: sa.Engine) -> None:
    run(engine, "DROP TABLE redbroker_outbox")
    async with start(engine) as process:
        assert await process.count() is None
        assert process.troubles.list_lasting() == []
