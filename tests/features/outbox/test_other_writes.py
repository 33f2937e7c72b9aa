"""Code under a handler with `inbox=` cannot write beside its transaction. However often it fails, a row exists once."""

import asyncio
import contextlib
import contextvars
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from redbroker import Context, RedBroker, Retry
from redbroker.features.outbox.other_writes import is_write
from tests.support.outbox_engines import run_django
from tests.support.outbox_service import column

pytestmark = pytest.mark.slow

BILL = "INSERT INTO invoices (number) VALUES (1)"
INVOICES = "SELECT number FROM invoices"
FUNCTION = f"CREATE FUNCTION bill() RETURNS void LANGUAGE sql AS '{BILL}'"


def commit(engine: sa.Engine, sql: str) -> None:
    with Session(engine) as db, db.begin():
        db.execute(sa.text(sql))


def commit_in_pool(engine: sa.Engine, sql: str) -> None:
    with ThreadPoolExecutor() as pool:
        pool.submit(commit, engine, sql).result()


def autocommit(engine: sa.Engine, sql: str) -> None:
    with engine.execution_options(isolation_level="AUTOCOMMIT").connect() as db:
        db.exec_driver_sql(sql)


async def list_errors(database: Any, handler: Callable[..., Any]) -> list[str]:
    """Let a handler have two attempts at one order, and return its errors."""
    app = RedBroker()
    app.topic("orders").subscribe(group="g", inbox=app.inbox(database), retry=Retry(attempts=2), dlq="dead")(handler)
    async with app.test() as t:
        await t.send("orders", b"")
        await t.advance(10)
        return [str(error) for _, error in t.failures]


def is_refused_twice(errors: list[str]) -> bool:
    return ["ctx.db" in error for error in errors] == [True, True]


@pytest.mark.parametrize(
    ("driver", "write"),
    [("psycopg", commit), ("psycopg", commit_in_pool), ("psycopg2", autocommit), ("pysqlite", commit)],
)
async def test_a_write_in_another_session_is_refused(engine: sa.Engine, write: Callable[..., None]) -> None:
    assert is_refused_twice(await list_errors(engine, lambda order: write(engine, BILL)))
    assert not column(engine, INVOICES)


@pytest.mark.parametrize("driver", ["psycopg", "pg8000"])
async def test_a_write_in_a_function_is_refused_at_the_commit(engine: sa.Engine) -> None:
    commit(engine, FUNCTION)
    assert is_refused_twice(await list_errors(engine, lambda order: commit(engine, "SELECT bill()")))
    assert not column(engine, INVOICES)


@pytest.mark.parametrize(("driver", "sql"), [("asyncpg", BILL), ("asyncpg", "SELECT bill()"), ("aiosqlite", BILL)])
async def test_a_write_in_a_task_is_refused(database: Any, engine: sa.Engine, sql: str) -> None:
    if sql != BILL:
        commit(engine, FUNCTION)

    async def write() -> None:
        async with AsyncSession(database) as db, db.begin():
            await db.execute(sa.text(sql))

    async def bill(order: bytes) -> None:
        await asyncio.gather(write())

    assert is_refused_twice(await list_errors(database, bill))
    assert not column(engine, INVOICES)


@pytest.mark.parametrize("driver", ["pysqlite"])
async def test_an_unread_refusal_fails_the_handler(engine: sa.Engine) -> None:
    def bill(order: bytes) -> None:
        with ThreadPoolExecutor() as pool:
            pool.submit(commit, engine, BILL)

    assert is_refused_twice(await list_errors(engine, bill))


@pytest.mark.parametrize("driver", ["aiosqlite"])
async def test_a_task_that_outlives_a_failed_call_may_write(database: Any, engine: sa.Engine) -> None:
    may_write = asyncio.Event()
    writers: list[asyncio.Task[None]] = []

    async def write_later() -> None:
        await may_write.wait()
        async with AsyncSession(database) as db, db.begin():
            await db.execute(sa.text(BILL))

    async def bill(order: bytes) -> None:
        if not writers:  # one serves all calls
            writers.append(asyncio.create_task(write_later()))
            raise ConnectionError

    await list_errors(database, bill)
    may_write.set()
    await writers[0]
    assert column(engine, INVOICES) == [1]


@pytest.mark.parametrize("fails", [False, True])
async def test_pool_work_may_outlive_only_a_call_that_is_not_repeated(engine: sa.Engine, fails: bool) -> None:
    may_write = threading.Event()

    def write_later() -> None:
        may_write.wait(10)
        commit(engine, BILL)

    def bill(order: bytes, ctx: Context) -> None:
        pool.submit(write_later)
        assert not (fails and ctx.attempt == 1)

    with ThreadPoolExecutor() as pool:
        await list_errors(engine, bill)
        may_write.set()
    assert column(engine, INVOICES) == [1]


@pytest.mark.parametrize(
    ("driver", "sql"),
    [
        ("pysqlite", INVOICES),
        ("psycopg", f"{INVOICES} FOR UPDATE"),
        ("psycopg", "SELECT nextval('orders_id_seq')"),
    ],
)
async def test_another_session_may_read(engine: sa.Engine, sql: str) -> None:
    commit(engine, BILL)

    def bill(order: bytes, ctx: Context) -> None:
        commit(engine, sql)
        ctx.db.execute(sa.text(BILL))

    assert not await list_errors(engine, bill)
    assert column(engine, INVOICES) == [1, 1]


async def test_a_second_engine_and_code_outside_of_the_call_may_write(engine: sa.Engine) -> None:
    second_engine = sa.create_engine(engine.url, poolclass=sa.NullPool)

    def bill(order: bytes) -> None:
        commit(second_engine, BILL)
        thread = threading.Thread(target=commit, args=(engine, BILL), context=contextvars.Context())
        thread.start()
        thread.join()

    assert not await list_errors(engine, bill)
    assert column(engine, INVOICES) == [1, 1]


def test_with_django_a_thread_of_a_pool_may_only_read(url: sa.URL, engine: sa.Engine) -> None:
    program = f"""
        from concurrent.futures import ThreadPoolExecutor
        from redbroker import Context

        logging.disable()
        app = RedBroker()
        pool = ThreadPoolExecutor(1)

        def run(sql):
            connection.cursor().execute(sql)

        @app.topic("orders").subscribe(group="g", inbox=app.inbox("default"))
        def bill(order, ctx: Context):
            run({BILL!r})
            pool.submit(run, {BILL!r} if ctx.attempt == 1 else {INVOICES!r}).result()

        with app.test() as t:
            t.send("orders", b"")
            t.advance(10)
            print([str(error) for _, error in t.failures])
        pool.submit(run, {BILL!r}).result()
    """
    assert run_django(url, program).count("ctx.db") == 1
    assert column(engine, INVOICES) == [1, 1]


def test_a_write_is_recognised_by_its_text() -> None:
    assert is_write("/* app='shop' */ -- bill\n update invoices SET number = 1")
    assert is_write("WITH gone AS (DELETE FROM orders RETURNING *) SELECT * FROM gone")
    assert not is_write("WITH updates AS (SELECT 1) SELECT * FROM updates FOR UPDATE")
    assert not is_write("SELECT 'INSERT INTO orders' /* UPDATE */")


@pytest.mark.parametrize("case", ["write", "read", "second engine", "outlives the call"])
async def test_a_write_of_a_joined_thread_is_an_error(
    engine: sa.Engine, caplog: pytest.LogCaptureFixture, case: str
) -> None:
    thread_engine = sa.create_engine(engine.url, poolclass=sa.NullPool) if case == "second engine" else engine
    has_run = threading.Event()
    may_end = threading.Event()

    def work() -> None:
        commit(thread_engine, INVOICES if case == "read" else BILL)
        has_run.set()
        may_end.wait()

    def bill(order: bytes) -> None:
        thread = threading.Thread(target=work)
        thread.start()
        has_run.wait()
        if case != "outlives the call":
            may_end.set()
            thread.join()

    try:
        with pytest.raises(RuntimeError, match="writes outside") if case == "write" else contextlib.nullcontext():
            assert not await list_errors(engine, bill)
    finally:
        may_end.set()
    assert ("ctx.db" in caplog.text) == (case == "write")


def test_with_django_a_write_of_a_joined_thread_is_an_error(url: sa.URL, engine: sa.Engine) -> None:
    program = f"""
        import threading

        logging.disable()
        app = RedBroker()

        @app.topic("orders", value=str).subscribe(group="g", inbox=app.inbox("default"))
        def bill(sql):
            thread = threading.Thread(target=lambda: connection.cursor().execute(sql))
            thread.start()
            thread.join()

        for sql in ({INVOICES!r}, {BILL!r}):
            try:
                with app.test() as t:
                    t.send("orders", sql)
                print("passed")
            except RuntimeError as error:
                print("ctx.db" in str(error))
    """
    assert run_django(url, program).split() == ["passed", "True"]
