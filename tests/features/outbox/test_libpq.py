"""What a handler with `inbox=` sends through libpq saves round trips, and has no other effect.

The first event of an app looks for the tables in its transaction, so only later ones begin it through libpq.
"""

import json
import subprocess
import sys
from pathlib import Path
from types import ModuleType
from typing import Any

import psycopg
import pytest
import sqlalchemy as sa

from redbroker import Context, RedBroker
from redbroker.features.outbox.libpq import GREEN_THREAD_MODULES, can_use_libpq
from redbroker.features.outbox.transaction_guard import (
    ENDED_EARLY,
    begin_with_sentinel,
    can_begin_with_sentinel,
    remove_sentinel,
)
from redbroker.features.outbox.with_sqlalchemy.connection import SqlalchemyConnection
from tests.support.outbox_service import column, django_database

pytestmark = pytest.mark.slow

INSERT = sa.text("INSERT INTO invoices (number) VALUES (1)")
INSERT_ROW = "INSERT INTO redbroker_inbox VALUES (?, ?) RETURNING id"


@pytest.fixture(autouse=True)
def without_green_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """A library of an earlier test can have imported these modules, which turns the shortcut off."""
    for name in GREEN_THREAD_MODULES:
        monkeypatch.delitem(sys.modules, name, raising=False)


def declare_app(engine: sa.Engine, work: Any) -> RedBroker:
    app = RedBroker()

    @app.topic("orders", partitions=1).subscribe(group="g", inbox=app.inbox(engine), dlq="dead")
    def bill(order: bytes, ctx: Context) -> None:
        work(ctx.db)

    return app


@pytest.mark.skipif(sys.platform != "linux", reason="psycopg traces only on Linux")
async def test_the_inbox_costs_no_round_trip(engine: sa.Engine, tmp_path: Path) -> None:
    """BEGIN, the handler's INSERT and COMMIT are needed anyway."""
    async with declare_app(engine, lambda db: db.execute(INSERT)).test() as t:
        await t.send("orders", b"")
        with engine.connect() as db:
            libpq = db.connection.driver_connection.pgconn
        with (tmp_path / "trace").open("w") as trace:
            libpq.trace(trace.fileno())
            await t.send("orders", b"")
            libpq.untrace()
    assert (tmp_path / "trace").read_text().count("ReadyForQuery") == 3


async def test_a_repeated_event_is_skipped(engine: sa.Engine) -> None:
    async with declare_app(engine, lambda db: db.execute(INSERT)).test() as t:
        for event_id in "abbac":
            await t.send("orders", b"", headers={"outbox-id": f"orders/{event_id}"})
    assert len(column(engine, "SELECT id FROM invoices")) == 3


@pytest.mark.parametrize("way", ["option", "begin", "before_cursor_execute", "do_execute"])
async def test_the_application_chooses_the_isolation_level(engine: sa.Engine, way: str) -> None:
    """PostgreSQL accepts a level only before the first query."""
    levels = []

    def set_level(driver: Any) -> None:
        if driver.info.transaction_status.name == "IDLE":
            driver.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")

    hooks = {
        "begin": lambda db: set_level(db.connection.driver_connection),
        "before_cursor_execute": lambda _, cursor, *__: set_level(cursor.connection),
        "do_execute": lambda cursor, *_: set_level(cursor.connection),
    }
    if way == "option":
        engine = engine.execution_options(isolation_level="SERIALIZABLE")
    else:
        sa.event.listen(engine, way, hooks[way])
    app = declare_app(engine, lambda db: levels.append(db.scalar(sa.text("SHOW transaction_isolation"))))
    async with app.test() as t:
        await t.send("orders", b"")
        await t.send("orders", b"")
    assert levels[1:] == ["serializable"]


@pytest.mark.parametrize("hook", ["before_cursor_execute", "after_cursor_execute"])
async def test_a_hook_sees_all_statements(engine: sa.Engine, hook: str) -> None:
    verbs = []
    async with declare_app(engine, lambda db: db.execute(sa.text("SELECT 1"))).test() as t:
        await t.send("orders", b"")
        sa.event.listen(engine, hook, lambda _db, _cursor, sql, *_: verbs.append(sql.split()[0]))
        await t.send("orders", b"")
    assert verbs == ["INSERT", "DECLARE", "SELECT", "CLOSE"]


async def test_a_hook_can_refuse_the_commit(engine: sa.Engine) -> None:
    def refuse(db: sa.Connection) -> None:
        if db.info.pop("has_billed", False):
            db.invalidate()
            raise PermissionError

    def bill(db: Any) -> None:
        db.execute(INSERT)
        db.connection().info["has_billed"] = True

    async with declare_app(engine, bill).test() as t:
        await t.send("orders", b"")
        sa.event.listen(engine, "commit", refuse)
        await t.send("orders", b"")
        assert len(await t.records("dead")) == 1
    assert len(column(engine, "SELECT id FROM invoices")) == 1


async def test_a_failed_commit_is_an_ordinary_failure(engine: sa.Engine, caplog: pytest.LogCaptureFixture) -> None:
    with engine.begin() as db:
        db.exec_driver_sql("ALTER TABLE invoices ADD UNIQUE (number) DEFERRABLE INITIALLY DEFERRED")
    async with declare_app(engine, lambda db: db.execute(INSERT)).test() as t:
        await t.send("orders", b"")
        await t.send("orders", b"")
        [dead_letter] = await t.records("dead")
    assert "IntegrityError" in str(dead_letter.headers)
    assert len(column(engine, "SELECT id FROM redbroker_inbox")) == 1
    assert ENDED_EARLY not in caplog.text


async def test_a_cursor_class_sees_all_statements(engine: sa.Engine) -> None:
    verbs = []

    class WatchingCursor(psycopg.Cursor):
        def execute(self, query: Any, *args: Any, **kwargs: Any) -> Any:
            verbs.append(query.split()[0])
            return super().execute(query, *args, **kwargs)

    async with declare_app(engine, lambda db: db.execute(sa.text("SELECT 1"))).test() as t:
        await t.send("orders", b"")
        sa.event.listen(engine, "checkout", lambda driver, *_: setattr(driver, "cursor_factory", WatchingCursor))
        await t.send("orders", b"")
    assert verbs == ["INSERT", "DECLARE", "SELECT", "CLOSE"]


DJANGO_TEST = """
import json, sys
import django
from django.conf import settings
settings.configure(DATABASES={"default": json.loads(sys.argv[1])})
django.setup()
from django.db import connection
from django.test import TransactionTestCase
from redbroker import RedBroker
from redbroker.features.outbox.transaction_guard import _may_execute_directly
from redbroker.features.outbox.with_django.connection import DjangoConnection

connection.ensure_connection()
assert _may_execute_directly(DjangoConnection(connection))  # Django's own cursor class is no hook
app = RedBroker()
app.topic("orders").subscribe(group="g", inbox=app.inbox("default"))(lambda order: None)
with app.test() as t:
    t.send("orders", b"")
    with TransactionTestCase().assertNumQueries(5):  # with BEGIN and COMMIT
        t.send("orders", b"")
"""


def test_django_counts_all_statements(url: sa.URL, engine: sa.Engine) -> None:
    subprocess.run([sys.executable, "-c", DJANGO_TEST, json.dumps(django_database(url))], check=True, timeout=120)


DJANGO_TEST_CASE = """
import json, sys, unittest
import django
from django.conf import settings
settings.configure(DATABASES={"default": json.loads(sys.argv[1])})
django.setup()
from django.test import TestCase
from redbroker import RedBroker

app = RedBroker()
app.topic("orders").subscribe(group="g", inbox=app.inbox("default"))(lambda order: None)

class Orders(TestCase):
    def test_two(self):
        with app.test() as t:
            t.send("orders", b"")
            t.send("orders", b"")

unittest.main(argv=["orders"])
"""


def test_the_transaction_of_a_django_test_is_not_committed(url: sa.URL, engine: sa.Engine) -> None:
    subprocess.run([sys.executable, "-c", DJANGO_TEST_CASE, json.dumps(django_database(url))], check=True, timeout=120)
    assert column(engine, "SELECT id FROM redbroker_inbox") == []


def test_an_event_stays_new_if_another_thread_adds_a_hook_meanwhile(engine: sa.Engine) -> None:
    with engine.begin() as db:
        assert can_begin_with_sentinel(SqlalchemyConnection(db))
        sa.event.listen(engine, "before_cursor_execute", lambda *_: None)
        assert begin_with_sentinel(SqlalchemyConnection(db), INSERT_ROW, ("a", 1)) == [("a",)]
        remove_sentinel(SqlalchemyConnection(db))


def test_an_error_is_that_of_sqlalchemy_and_keeps_the_connection(engine: sa.Engine) -> None:
    with engine.begin() as db:
        db.exec_driver_sql("DROP TABLE redbroker_inbox")
    with pytest.raises(sa.exc.ProgrammingError) as raised, engine.begin() as db:
        begin_with_sentinel(SqlalchemyConnection(db), INSERT_ROW, ("a", 1))
    assert isinstance(raised.value.orig, psycopg.errors.UndefinedTable)
    assert not raised.value.connection_invalidated
    assert column(engine, "SELECT 1") == [1]


def test_a_lost_connection_is_replaced_and_names_its_cause(engine: sa.Engine) -> None:
    with engine.connect() as db, db.begin() as transaction:
        begin_with_sentinel(SqlalchemyConnection(db), INSERT_ROW, ("a", 1))
        column(engine, f"SELECT pg_terminate_backend({db.connection.driver_connection.info.backend_pid}, 30000)")
        with pytest.raises(sa.exc.OperationalError, match="administrator command") as raised:
            remove_sentinel(SqlalchemyConnection(db))
        transaction.rollback()
    assert raised.value.connection_invalidated
    assert column(engine, "SELECT id FROM redbroker_inbox") == []


def test_green_threads_are_not_blocked(engine: sa.Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    with engine.connect() as db:
        assert can_use_libpq(db.connection.driver_connection)
        monkeypatch.setitem(sys.modules, "gevent.monkey", ModuleType("gevent.monkey"))
        assert not can_use_libpq(db.connection.driver_connection)
