"""The outbox and the inbox work, with their guards, after a library has renamed one of its private names."""

import logging
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from redbroker import Context, RedBroker
from redbroker.client.config import warn_once
from tests.support.outbox_service import METADATA, column
from tests.support.postgres import Postgres
from tests.support.relays import Service
from tests.support.renaming import copy_with_other_names
from tests.support.servers import Server
from tests.support.waiting import until

FOLDER = Path(__file__).parents[1]
GUARDS = ["test_transaction_guard.py::test_with_sqlalchemy"]
HANDLERS = [
    "test_handler_transaction.py::test_each_event_has_all_its_effects_once_or_none",
    "test_handler_transaction.py::test_a_commit_of_the_connection_is_refused",
    "test_handler_transaction.py::test_a_send_in_the_last_flush_is_part_of_the_transaction",
    "test_handler_transaction.py::test_using_the_session_during_a_send_fails_the_record",
]
POOL_NAMES = ["_pool", "_max_overflow", "_create_connection", "_do_return_conn"]
RELAY = """
import asyncio, logging, sys
import sqlalchemy as sa
from tests.support.relays import Service
from tests.support.waiting import until

async def main():
    engine = sa.create_engine(sys.argv[2], pool_size=1, max_overflow=0)
    service = Service(sys.argv[1], engine, poll="20ms")
    async with service.app:
        await until(lambda: service["state"] == "sending")
        with engine.begin() as db:
            service.add(db, "ann:1")
            await asyncio.sleep(0.3)
        await until(lambda: service["sent"] == 1)

logging.basicConfig(stream=sys.stdout)
asyncio.run(main())
"""


def run_python(libraries: Path, *arguments: str) -> str:
    """Run Python with the libraries of this folder, and return its output."""
    environment = os.environ | {"PYTHONPATH": str(libraries)}
    result = subprocess.run([sys.executable, *arguments], env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def run_tests(libraries: Path, tests: list[str], *options: str) -> None:
    paths = [str(FOLDER / test) for test in tests]
    run_python(libraries, "-m", "pytest", "-qx", "-p", "no:cacheprovider", *options, *paths)


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("names", "tests"),
    [
        (["_execute_context", "_commit_impl"], GUARDS + HANDLERS),
        (["_handle_dbapi_exception", "_flushing", "_connections", "_all_registries"], GUARDS + HANDLERS),
        (["_flushing", "_connections"], ["with_sqlalchemy/test_user_transactions.py"]),
    ],
    ids=["hooks", "sessions", "flushes"],
)
def test_the_guards_hold_without_private_names(tmp_path: Path, names: list[str], tests: list[str]) -> None:
    copy_with_other_names("sqlalchemy", names, tmp_path)
    run_tests(tmp_path, tests)


@pytest.mark.long
def test_pg8000_works_without_its_private_names(tmp_path: Path) -> None:
    copy_with_other_names("pg8000", ["_transaction_status", "_backend_key_data"], tmp_path)
    tests = [*HANDLERS[:2], "test_own_transactions.py::test_prepared_statements_work_through_pgbouncer"]
    run_tests(tmp_path, tests, "-k", "pg8000")


@pytest.mark.slow
@pytest.mark.parametrize("name", POOL_NAMES)
def test_the_relay_says_that_it_cannot_go_first_and_sends(
    tmp_path: Path, valkey: Server, engine: sa.Engine, name: str
) -> None:
    copy_with_other_names("sqlalchemy", [name], tmp_path)
    log = run_python(tmp_path, "-c", RELAY, valkey.url, str(engine.url))
    [line] = [line for line in log.splitlines() if "appendonly" not in line]
    assert f"SQLAlchemy {sa.__version__}" in line
    assert "waits for a connection like a handler" in line


async def test_the_relay_notices_a_pool_that_does_not_use_its_queue(
    valkey: Server, engine: sa.Engine, caplog: pytest.LogCaptureFixture
) -> None:
    class OtherPool(sa.QueuePool):
        def _do_get(self) -> Any:
            return self._create_connection()

        def _do_return_conn(self, record: Any) -> None:
            record.close()

    warn_once.cache_clear()
    service = Service(valkey.url, sa.create_engine(engine.url, poolclass=OtherPool), poll="20ms")
    service.commit(engine, "ann:1")
    async with service.app:
        await until(lambda: service["sent"] == 1)
    assert caplog.text.count("waits for a connection like a handler") == 1


async def test_a_name_that_stays_but_is_not_called_ends_no_guard(
    engine: sa.Engine, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    commit = sa.Connection._commit_impl
    monkeypatch.setattr(sa.RootTransaction, "_connection_commit_impl", lambda self: commit(self.connection))
    app = RedBroker()

    @app.topic("orders").subscribe(group="g", inbox=app.inbox(engine), dlq="dead")
    def bill(order: bytes, ctx: Context) -> None:
        ctx.db.connection().commit()

    async with app.test() as t:
        await t.send("orders", b"")
        await t.send("orders", b"")
        letters = await t.records("dead")
    assert [b"call ctx.db.flush()" in dict(letter.headers)["redbroker-cause"] for letter in letters] == [True, True]
    assert caplog.text.count("uses its events") == 1


@pytest.mark.parametrize("driver", ["pysqlite", "aiosqlite"])
async def test_the_first_event_costs_what_later_ones_cost(database: Any, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    app = RedBroker()

    def ignore(order: bytes) -> None: ...
    async def ignore_async(order: bytes) -> None: ...

    handler = ignore if isinstance(database, sa.Engine) else ignore_async
    app.topic("orders").subscribe(group="g", inbox=app.inbox(database), dlq="dead")(handler)
    events: list[str] = []
    for name in ("begin", "before_cursor_execute", "commit"):
        sa.event.listen(getattr(database, "sync_engine", database), name, lambda *_, name=name: events.append(name))
    events_by_order = []
    async with app.test() as t:
        for _ in range(2):
            events.clear()
            await t.send("orders", b"")
            events_by_order.append(events.copy())
    assert events_by_order[0] == events_by_order[1]
    assert events_by_order[0].count("commit") == 1
    assert "uses its events" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("driver", ["psycopg", "pg8000"])
async def test_a_database_that_is_away_at_the_first_event_is_awaited(
    valkey: Server, driver: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    with Postgres("-F") as server:
        engine = sa.create_engine(server.new_database(driver))
        METADATA.create_all(engine)
        engine.dispose()
        server.stop()
        app = RedBroker(valkey.url)
        orders = app.topic("orders", value=int)

        @orders.subscribe(group="g", inbox=app.inbox(engine), dlq="dead")
        def bill(order: int, ctx: Context) -> None:
            ctx.db.execute(sa.text("INSERT INTO invoices (number) VALUES (1)"))

        async with app:
            await orders.send(1)
            await until(lambda: list_problems(caplog))
            server.start()
            await until(lambda: column(engine, "SELECT number FROM invoices") == [1], timeout_s=60)
        engine.dispose()
    assert "SQLAlchemy" not in [word for record in caplog.records for word in record.message.split()]


def list_problems(caplog: pytest.LogCaptureFixture) -> list[logging.LogRecord]:
    """Return the warnings and errors that do not come from the cleaning of the inbox."""
    return [record for record in caplog.records if record.levelno >= logging.WARNING and "inbox" not in record.name]
