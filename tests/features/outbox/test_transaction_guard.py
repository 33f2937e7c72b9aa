"""A handler with `inbox=` that ends its transaction fails, and its next attempt is not skipped."""

import contextlib
import json
import subprocess
import sys
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from redbroker import Context, RedBroker, Retry
from tests.support.outbox_service import column, django_database

INVOICES = "SELECT number FROM invoices ORDER BY id"
DRIVERS = ["psycopg", "psycopg2", "asyncpg", "pg8000", "pysqlite", "aiosqlite"]
ENDINGS = [
    ["ROLLBACK"],
    ["COMMIT"],
    ["driver rollback"],
    ["driver commit"],
    ["driver ROLLBACK", "driver BEGIN"],
    ["driver COMMIT", "driver BEGIN"],
    ["COMMIT", "raise"],
]
ABORT = ["SELECT 1 / 0"]
LOGGED = "has ended before the handler"


class Base(DeclarativeBase):
    pass


class Missing(Base):
    __tablename__ = "missing"
    id: Mapped[int] = mapped_column(primary_key=True)


def list_endings(driver: str) -> list[list[str]]:
    return ENDINGS if "sqlite" in driver else [*ENDINGS, ABORT]


def list_expected_invoices(driver: str) -> list[int]:
    """Each first attempt inserts 1 and 2 around its ending, and each second one 3. Only SQLite lets a commit pass."""
    numbers = []
    for steps in list_endings(driver):
        if "sqlite" in driver and "commit" in steps[0].lower():
            numbers.append(1)
        numbers.append(3)
    return numbers


def run_step(session: Any, step: str) -> None:
    driver = session.bind.connection.dbapi_connection
    if step in ("driver rollback", "driver commit"):
        getattr(driver, step.removeprefix("driver "))()
    elif step.startswith("driver "):
        driver.cursor().execute(step.removeprefix("driver "))
    else:
        session.execute(sa.text(step))


@pytest.mark.slow
@pytest.mark.parametrize("driver", DRIVERS)
async def test_with_sqlalchemy(database: Any, engine: sa.Engine, driver: str, caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker()
    orders = app.topic("orders", value=list[str], partitions=1)

    def bill_in(session: Any, steps: list[str], attempt: int) -> None:
        if attempt > 1:
            run_step(session, "INSERT INTO invoices (number) VALUES (3)")
            return
        for step in ["INSERT INTO invoices (number) VALUES (1)", *steps, "INSERT INTO invoices (number) VALUES (2)"]:
            if step == "raise":
                raise ValueError
            with contextlib.suppress(Exception):
                run_step(session, step)

    def bill(steps: list[str], ctx: Context) -> None:
        bill_in(ctx.db, steps, ctx.attempt)

    async def bill_async(steps: list[str], ctx: Context) -> None:
        await ctx.db.run_sync(bill_in, steps, ctx.attempt)

    subscribe = orders.subscribe(group="g", inbox=app.inbox(database), retry=Retry(attempts=2))
    subscribe(bill if database is engine else bill_async)
    async with app.test() as t:
        for steps in list_endings(driver):
            await t.send(orders, steps)
            await t.advance(10)
        assert t.failures
    assert column(engine, INVOICES) == list_expected_invoices(driver)
    assert len(column(engine, "SELECT id FROM redbroker_inbox")) == len(list_endings(driver))
    errors = [record.message for record in caplog.records if record.levelname == "ERROR"]
    assert sum(LOGGED in error for error in errors) == len(ENDINGS)


async def test_postgresql_names_the_fix_for_a_commit(engine: sa.Engine) -> None:
    app = RedBroker()

    @app.topic("orders").subscribe(group="g", inbox=app.inbox(engine), dlq="dead")
    def bill(order: bytes, ctx: Context) -> None:
        ctx.db.execute(sa.text("COMMIT"))

    async with app.test() as t:
        await t.send("orders", b"")
        [letter] = await t.records("dead")
    assert "Fix: remove the commit" in dict(letter.headers)["redbroker-cause"].decode()


@pytest.mark.slow
@pytest.mark.parametrize("driver", DRIVERS)
async def test_a_failed_flush_is_an_ordinary_failure(
    database: Any, engine: sa.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    """SQLAlchemy itself rolls the transaction back then."""
    app = RedBroker()

    def bill(order: bytes, ctx: Context) -> None:
        ctx.db.add(Missing(id=1))

    async def bill_async(order: bytes, ctx: Context) -> None:
        bill(order, ctx)

    subscribe = app.topic("orders").subscribe(group="g", inbox=app.inbox(database), dlq="dead")
    subscribe(bill if database is engine else bill_async)
    async with app.test() as t:
        await t.send("orders", b"")
        [letter] = await t.records("dead")
    assert "missing" in dict(letter.headers)["redbroker-cause"].decode()
    assert LOGGED not in caplog.text


DJANGO_SERVICE = """
import contextlib, json, sys
import django
from django.conf import settings
from redbroker import Context, RedBroker, Retry

settings.configure(DATABASES={"default": json.loads(sys.argv[1])})
django.setup()
app = RedBroker()
orders = app.topic("orders", value=list[str], partitions=1)

def run_step(db, step):
    if step in ("driver rollback", "driver commit"):
        getattr(db.connection, step.removeprefix("driver "))()
    elif step.startswith("driver "):
        db.connection.cursor().execute(step.removeprefix("driver "))
    else:
        db.cursor().execute(step)

@orders.subscribe(group="billing", inbox=app.inbox("default"), retry=Retry(attempts=2))
def bill(steps: list[str], ctx: Context) -> None:
    if ctx.attempt > 1:
        run_step(ctx.db, "INSERT INTO invoices (number) VALUES (3)")
        return
    for step in ["INSERT INTO invoices (number) VALUES (1)", *steps, "INSERT INTO invoices (number) VALUES (2)"]:
        if step == "raise":
            raise ValueError
        with contextlib.suppress(Exception):
            run_step(ctx.db, step)

with app.test() as t:
    for steps in json.loads(sys.argv[2]):
        t.send(orders, steps)
        t.advance(10)
"""


def run_django_service(database: dict[str, Any], endings: list[list[str]]) -> str:
    """Return its log."""
    command = [sys.executable, "-c", DJANGO_SERVICE, json.dumps(database), json.dumps(endings)]
    return subprocess.run(command, capture_output=True, text=True, check=False).stderr


@pytest.mark.slow
@pytest.mark.parametrize("driver", ["psycopg", "pysqlite"])
def test_with_django(url: sa.URL, engine: sa.Engine, driver: str) -> None:
    log = run_django_service(django_database(url), list_endings(driver))
    assert column(engine, INVOICES) == list_expected_invoices(driver), log
    assert log.count(f"bill: The transaction of inbox= {LOGGED}") == len(ENDINGS)


@pytest.mark.slow
def test_django_without_autocommit_is_refused(url: sa.URL, engine: sa.Engine) -> None:
    log = run_django_service(django_database(url) | {"AUTOCOMMIT": False}, [[]])
    assert "Fix: remove AUTOCOMMIT" in log
