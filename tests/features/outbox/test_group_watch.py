"""A running group notices that its database has gone back, and each order is booked once, in the order of its key."""

import asyncio
import contextlib
import contextvars
import logging
import random
import sqlite3
import subprocess
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from redbroker import Context, RedBroker, Retry
from redbroker.app.handlers import committer
from redbroker.features.outbox import added_tables, checkpoint_rows, group_return, group_watch
from tests.features.outbox.billing_service import BOOKINGS, Billing, Books
from tests.support.outbox_engines import run_django
from tests.support.postgres import INITDB, Postgres, connect
from tests.support.servers import Server
from tests.support.tools import need
from tests.support.waiting import until

pytestmark = pytest.mark.slow

TABLES = ("bookings", "redbroker_inbox", "redbroker_groups")
SAVE_TABLES = ";".join(f"CREATE TABLE saved_{table} AS TABLE {table}" for table in TABLES)
RESTORE_TABLES = ";".join(f"DELETE FROM {table}; INSERT INTO {table} TABLE saved_{table}" for table in TABLES)
DJANGO_SERVICE = """
    from django.db import connection

    app = RedBroker({storage!r})
    orders = app.topic("orders", value=int, partitions=1)

    @orders.subscribe(group="billing", inbox=app.inbox("default"))
    def book(number: int) -> None:
        connection.cursor().execute("INSERT INTO bookings (number) VALUES (%s)", [number])

    async def book_all(numbers):
        for number in numbers:
            await orders.send(number)
        while await asyncio.to_thread(count_bookings) < numbers.stop:
            await asyncio.sleep(0.05)

    def count_bookings():
        with connection.cursor() as cursor:
            return cursor.execute("SELECT count(*) FROM bookings").fetchone()[0]

    async def main():
        for numbers, sql in ((range(5), {save!r}), (range(5, 10), {restore!r}), (range(10, 15), "SELECT 1")):
            async with app:
                await book_all(numbers)
            await asyncio.to_thread(lambda: connection.cursor().execute(sql))

    asyncio.run(main())
"""


@pytest.fixture
def books(tmp_path: Path) -> Iterator[Books]:
    books = Books(tmp_path / "books.db")
    yield books
    books.engine.dispose()


def list_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize("seed", [0, 1, 2, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(3, 15))])
async def test_drawn_restores_restarts_and_failures(valkey: Server, books: Books, seed: int) -> None:
    draw = random.Random(seed)
    way = [{}, {"parallel_by_key": 4}, {"batch": 3}][seed % 3]
    options = {**way, "retry": Retry(backoff="fixed", backoff_s=0.05), "partitions": 3}
    members = [Billing(valkey.url, books.engine, **options) for _ in range(3)]
    stacks = {member: contextlib.AsyncExitStack() for member in members}
    bad: set[int] = set()
    try:
        for member in members:
            member.bad = bad
            await stacks[member].enter_async_context(member.app)
        await members[0].send(range(5))
        await members[0].wait_for_commits(5)
        backups = [books.save()]
        count = 5
        for _ in range(40):
            await members[0].send(range(count, count + 4))
            count += 4
            match draw.choice(["save", "save", "restore", "restart", "fail", "fix", "wait", "wait"]):
                case "save":
                    backups.append(await asyncio.to_thread(books.save))
                case "restore":
                    del backups[max(1, len(backups) - draw.randrange(3)) :]
                    await asyncio.to_thread(books.restore, backups[-1])
                case "restart":
                    member = draw.choice(members)
                    await stacks[member].aclose()
                    await stacks[member].enter_async_context(member.app)
                case "fail":
                    bad.add(count + draw.randrange(4))
                case "fix":
                    bad.clear()
                case "wait":
                    await asyncio.sleep(draw.random() / 2)
        bad.clear()
        await books.wait_for(range(count))
        assert [member.failure for member in members] == ["", "", ""]
    finally:
        for stack in stacks.values():
            await stack.aclose()


@pytest.mark.parametrize("has_traffic", [True, False])
async def test_a_loss_between_two_checkpoints(
    valkey: Server, books: Books, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, has_traffic: bool
) -> None:
    async with Billing(valkey.url, books.engine, partitions=1).running() as billing:
        await billing.send(range(5))
        await billing.wait_for_commits(5)
        may_commit = asyncio.Event()
        monkeypatch.setattr(committer.Committer, "_wait_for_next_commit", lambda _: may_commit.wait())
        monkeypatch.setattr(group_watch, "LOOKS_S", ())
        await billing.send([5])  # ends the wait that has begun
        await billing.wait_for_commits(6)
        backup = books.save()
        await billing.send(range(6, 10))
        await books.wait_for(range(10))
        books.restore(backup)
        if has_traffic:  # no commit comes, so only the first statement of the next call can notice it
            await billing.send(range(10, 15))
        else:
            monkeypatch.undo()
            may_commit.set()
        await books.wait_for(range(15 if has_traffic else 10))
    assert any("its database has gone back" in line for line in list_warnings(caplog))


async def test_an_idle_service_looks_after_a_failed_statement_and_else_runs_none(
    valkey: Server, books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_watch, "LOOKS_S", (0.05,))
    billing = Billing(valkey.url, books.engine)
    billing.app.outbox(books.engine)
    async with billing.app:
        await billing.send(range(5))
        await billing.wait_for_commits(5)
        backup = books.save()
        await billing.send(range(5, 10))
        await billing.wait_for_commits(10)
        await asyncio.sleep(0.5)
        statements = []
        sa.event.listen(books.engine, "before_cursor_execute", lambda *event: statements.append(event[2]))
        await asyncio.sleep(0.5)
        assert not any("redbroker_groups" in statement for statement in statements)
        books.restore(backup)
        books.run("ALTER TABLE redbroker_outbox RENAME TO away")  # the relay's statements fail, as in any restore
        await books.wait_for(range(10))
        books.run("ALTER TABLE away RENAME TO redbroker_outbox")


async def test_rows_that_have_expired_are_no_restore(
    valkey: Server, books: Books, caplog: pytest.LogCaptureFixture
) -> None:
    async with Billing(valkey.url, books.engine).running() as billing:
        await billing.send(range(5))
        await billing.wait_for_commits(5)
        books.run("DELETE FROM redbroker_inbox")
        await billing.send(range(5, 10))
        await books.wait_for(range(10))
    assert sorted(billing.calls) == list(range(10))
    assert list_warnings(caplog) == []


async def test_old_tables_work_and_a_migration_needs_no_restart(
    valkey: Server, books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(added_tables, "CHECK_S", 0)
    async with Billing(valkey.url, books.engine, partitions=1).running() as billing:
        await billing.send(range(5))
        await billing.wait_for_commits(5)
        books.run("ALTER TABLE redbroker_groups RENAME TO away")
        await billing.send(range(5, 10))
        await billing.wait_for_commits(10)
        books.run("DELETE FROM away")
        books.run("ALTER TABLE away RENAME TO redbroker_groups")
        await billing.send([10])
        await billing.wait_for_commits(11)
        backup = books.save()
        await billing.send(range(11, 15))
        await billing.wait_for_commits(15)
        books.restore(backup)
        await books.wait_for(range(15))


async def test_a_database_without_any_tables_is_not_taken_for_one_with_old_tables(
    valkey: Server, books: Books, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_watch, "LOOKS_S", ())  # the next record finds it out, and has only one attempt
    billing = Billing(valkey.url, books.engine, partitions=1, retry=Retry(attempts=1), dlq="orders.dlq")
    async with billing.app:
        await billing.send(range(5))
        await billing.wait_for_commits(5)
        backup = books.save()
        await billing.send(range(5, 10))
        await billing.wait_for_commits(10)
        for table in ("redbroker_inbox", "redbroker_groups"):  # as a restore begins
            books.run(f"DROP TABLE {table}")
        await billing.send(range(10, 15))
        await asyncio.sleep(0.5)
    async with billing.app:  # both the running member and a new one must keep the seal
        await asyncio.sleep(1)
        books.restore(backup)
        await books.wait_for(range(15))


async def test_a_connection_that_still_leads_to_the_former_server_hides_no_restore(
    valkey: Server, books: Books, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_watch, "LOOKS_S", ())
    restored_books = Books(tmp_path / "restored.db", poolclass=sa.NullPool)
    path = books.engine.url.database
    engine = sa.create_engine(books.engine.url, creator=lambda: sqlite3.connect(path, check_same_thread=False))
    async with Billing(valkey.url, engine, partitions=1).running() as billing:
        await billing.send(range(5))
        await billing.wait_for_commits(5)
        restored_books.restore(books.save())
        await billing.send(range(5, 10))
        await billing.wait_for_commits(10)
        engine.dispose()
        with engine.connect():  # the pool takes turns, so each call gets the new connection, and each check this one
            path = restored_books.engine.url.database
            engine.connect().close()
        await billing.send([10])
        await restored_books.wait_for(range(11))
    engine.dispose()


@pytest.mark.parametrize("default", [{"default": 0}, {}], ids=["a default tenant", "an error without a tenant"])
async def test_a_hook_may_choose_the_database_of_a_tenant(
    valkey: Server, books: Books, tmp_path: Path, caplog: pytest.LogCaptureFixture, default: dict[str, int]
) -> None:
    other_books = Books(tmp_path / "other.db", poolclass=sa.NullPool)
    paths = [books.engine.url.database, other_books.engine.url.database]
    tenant = contextvars.ContextVar("tenant", **default)
    engine = sa.create_engine("sqlite://", creator=lambda: sqlite3.connect(paths[tenant.get()]), poolclass=sa.NullPool)
    billing = Billing(valkey.url, engine, partitions=1)

    @billing.app.around_handler
    async def choose_tenant(ctx: Context) -> AsyncIterator[None]:
        with tenant.set(ctx.record.value % 2):
            yield

    async with billing.app:
        await billing.send(range(10))
        await billing.wait_for_commits(10)
    assert (books.read(), other_books.read()) == ([0, 2, 4, 6, 8], [1, 3, 5, 7, 9])
    assert list_warnings(caplog) == []


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "pg8000", "asyncpg"])
async def test_postgresql_is_restored_under_a_running_service(
    valkey: Server, postgres: Postgres, url: sa.URL, database: Any, driver: str
) -> None:
    books = Books(url.set(drivername="postgresql+psycopg"), poolclass=sa.NullPool)
    billing = Billing(valkey.url, books.engine, group="unused")
    app = RedBroker(valkey.url)
    orders = app.topic("orders", key=str, value=int, partitions=2)
    billing.orders = orders
    billing.group = "billing"

    async def book_async(number: int, ctx: Context) -> None:
        await ctx.db.execute(BOOKINGS.insert(), {"number": number})

    orders.subscribe(group="billing", inbox=app.inbox(database))(book_async if driver == "asyncpg" else billing.book)

    def copy_database(source: str, target: str) -> None:
        with connect(postgres.port) as db:
            db.execute(f"DROP DATABASE IF EXISTS {target} WITH (FORCE)")
            db.execute(f"ALTER DATABASE {source} ALLOW_CONNECTIONS false")
            db.execute(f"SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE datname = '{source}'")
            db.execute(f"CREATE DATABASE {target} TEMPLATE {source}")
            db.execute(f"ALTER DATABASE {source} ALLOW_CONNECTIONS true")

    async with app:
        await billing.send(range(10))
        await billing.wait_for_commits(10)
        await asyncio.to_thread(copy_database, url.database, f"{url.database}_backup")
        await billing.send(range(10, 20))
        await billing.wait_for_commits(20)
        await asyncio.to_thread(copy_database, f"{url.database}_backup", url.database)
        await billing.send(range(20, 25))
        await books.wait_for(range(25))


async def test_a_group_returns_through_pgbouncer(valkey: Server, postgres: Postgres, url: sa.URL) -> None:
    with postgres.pgbouncer(need("pgbouncer", "/usr/sbin/pgbouncer")) as port:
        books = Books(url.set(port=port), poolclass=sa.NullPool, connect_args={"prepare_threshold": None})
        async with Billing(valkey.url, books.engine).running() as billing:
            for numbers, sql in ((range(10), SAVE_TABLES), (range(10, 20), RESTORE_TABLES)):
                await billing.send(numbers)
                await billing.wait_for_commits(numbers.stop)
                books.run(sql)
            await billing.send(range(20, 25))
            await books.wait_for(range(25))


def test_a_group_returns_with_django(valkey: Server, url: sa.URL) -> None:
    books = Books(url, poolclass=sa.NullPool)
    program = DJANGO_SERVICE.format(storage=valkey.url, save=SAVE_TABLES, restore=RESTORE_TABLES)
    assert "its database has gone back" in run_django(url, program)
    assert books.read() == list(range(15))


async def test_a_group_waits_until_pg_restore_has_loaded_all_tables(
    valkey: Server, url: sa.URL, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(group_watch, "LOOKS_S", ())
    monkeypatch.setattr(group_return, "POLL_S", 0.05)
    books = Books(url, poolclass=sa.NullPool)

    async def run(program: str, *options: str, stdin: bytes = b"") -> bytes:
        command = [Path(INITDB).parent / program, f"--dbname={url.set(drivername='postgresql')}", *options]
        return await asyncio.to_thread(subprocess.check_output, command, input=stdin)

    async with Billing(valkey.url, books.engine).running() as billing:
        await billing.send(range(10))
        await billing.wait_for_commits(10)
        dump = await run("pg_dump", "--format=custom")
        await billing.send(range(10, 20))
        await billing.wait_for_commits(20)
        books.run("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        await run("pg_restore", "--section=pre-data", stdin=dump)
        await billing.send(range(20, 25))
        for section in ("data", "post-data"):
            await asyncio.sleep(0.7)
            assert (len(billing.calls), billing.failure) == (20, "")
            await run("pg_restore", f"--section={section}", stdin=dump)
        await books.wait_for(range(25))
    assert not any("another database" in line for line in list_warnings(caplog))


@pytest.mark.parametrize(("driver", "parallel"), [("pysqlite", 1), ("psycopg", 5)])
async def test_commits_pass_handlers_that_keep_the_lock_or_the_pool_busy(
    valkey: Server, url: sa.URL, monkeypatch: pytest.MonkeyPatch, parallel: int
) -> None:
    monkeypatch.setattr(checkpoint_rows, "OVERDUE_S", 0.05 if parallel == 1 else 60)
    books = Books(url, pool_size=2 if parallel == 1 else 1, max_overflow=0)
    billing = Billing(valkey.url, books.engine, partitions=1, parallel_by_key=parallel)

    @sa.event.listens_for(books.engine, "after_cursor_execute")
    def book_slowly(_connection: Any, _cursor: Any, sql: str, *_: Any) -> None:
        if "INTO bookings" in sql:
            time.sleep(0.3)

    call_counts = []
    store = checkpoint_rows.CheckpointRows.store

    async def count_calls_during_store(*arguments: Any) -> Any:
        earlier_count = len(billing.calls)
        try:
            return await store(*arguments)
        finally:
            call_counts.append(len(billing.calls) - earlier_count)

    monkeypatch.setattr(checkpoint_rows.CheckpointRows, "store", count_calls_during_store)
    async with billing.app:
        await billing.send(range(12))
        await billing.wait_for_commits(12)
    books.engine.dispose()
    assert max(call_counts) <= 2, call_counts


async def test_serializable_handlers_do_not_conflict_by_their_witnesses(valkey: Server, url: sa.URL) -> None:
    books = Books(url, isolation_level="SERIALIZABLE")
    async with Billing(valkey.url, books.engine, parallel_by_key=5).running() as billing:
        await billing.send(range(100))
        await until(lambda: len(billing.calls) >= 100)
        await books.wait_for(range(100))
        assert billing.app.health()["subscriptions"][0]["retried"] == 0
    books.engine.dispose()
