"""Handlers wait while the database of an inbox or outbox is away, without any option. It is a real PostgreSQL."""

import asyncio
import contextlib
import itertools
import json
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from redbroker import Context, RedBroker, Retry
from redbroker.features.outbox.database_probe import DatabaseProbe
from tests.support.outbox_service import column, django_database
from tests.support.postgres import INITDB, Postgres, connect
from tests.support.servers import Server, free_port
from tests.support.tools import missing
from tests.support.waiting import until

pytestmark = pytest.mark.slow


INVOICES = "SELECT number FROM invoices ORDER BY id"
KILL = "SELECT pg_terminate_backend(pg_backend_pid()), pg_sleep(5)"
each_driver = pytest.mark.parametrize("driver", ["psycopg", "asyncpg", "pg8000"])
each_transaction = pytest.mark.parametrize("has_option", [True, False], ids=["inbox=", "is_new"])


@pytest.fixture(scope="module")
def postgres() -> Iterator[Postgres]:
    """A server of its own, because these tests stop it."""
    if INITDB is None:
        missing("postgresql")
    with Postgres("-F") as server:
        yield server


class Billing:
    """Writes an invoice for each number, in one attempt. Before that, it runs the SQL in `extra` for the number."""

    def __init__(self, url: str, database: Any, *, has_option: bool, partitions: int = 1) -> None:
        self.app = RedBroker(url)
        self.orders = self.app.topic("orders", key=str, value=int, partitions=partitions)
        self.extra: dict[int, str] = {}
        self.calls: list[int] = []
        self._database = database
        self._inbox = self.app.inbox(database)
        handler: Any = self._bill_if_new_async if hasattr(database, "sync_engine") else self._bill_if_new
        if has_option:
            handler = self._bill_async if hasattr(database, "sync_engine") else self._bill
        self.orders.subscribe(group="billing", inbox=self._inbox if has_option else None, dlq="dead")(handler)

    @property
    def health(self) -> dict[str, Any]:
        health: dict[str, Any] = self.app.health()["subscriptions"][0]
        return health

    async def send(self, *numbers: int) -> None:
        for number in numbers:
            await self.orders.send(number, key=str(number))

    def _write(self, db: Any, number: int) -> None:
        self.calls.append(number)
        db.execute(sa.text(self.extra.get(number, "SELECT 1")))
        db.execute(sa.text(f"INSERT INTO invoices (number) VALUES ({number})"))

    def _bill(self, number: int, ctx: Context) -> None:
        self._write(ctx.db, number)

    async def _bill_async(self, number: int, ctx: Context) -> None:
        await ctx.db.run_sync(self._write, number)

    def _bill_if_new(self, number: int, ctx: Context) -> None:
        with self._database.begin() as db:
            if self._inbox.is_new(db, ctx):
                self._write(db, number)

    async def _bill_if_new_async(self, number: int, ctx: Context) -> None:
        async with self._database.begin() as db:
            if await self._inbox.is_new(db, ctx):
                await db.run_sync(self._write, number)


def list_log_lines(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Leave out the lines of the pool: pg8000 raises when it closes a broken connection, and SQLAlchemy logs that."""
    lines = [record.getMessage() for record in caplog.records if not record.name.startswith("sqlalchemy.pool")]
    return [line for line in lines if "appendonly" not in line]


@each_driver
@each_transaction
@pytest.mark.parametrize("moment", ["before the start", "in a statement", "crash while idle"])
async def test_records_wait_in_order_until_the_database_is_back(
    valkey: Server,
    postgres: Postgres,
    database: Any,
    engine: sa.Engine,
    has_option: bool,
    moment: str,
    caplog: pytest.LogCaptureFixture,
) -> None:
    billing = Billing(valkey.url, database, has_option=has_option)
    if moment == "before the start":
        await asyncio.to_thread(postgres.stop)
    async with billing.app:
        try:
            await billing.send(0)
            if moment == "in a statement":
                billing.extra[1] = "SELECT pg_sleep(30)"
                await billing.send(1)
                await until(lambda: 1 in billing.calls)
                await asyncio.to_thread(postgres.stop)
                billing.extra.clear()
            elif moment == "crash while idle":
                await until(lambda: billing.health["handled"])
                await asyncio.to_thread(postgres.stop, crash=True)
            await billing.send(*range(2, 10))
            await until(lambda: billing.health["outage"] and billing.health["outage"]["seconds"] > 0.5)
            assert (billing.app.health()["healthy"], billing.app.health()["progressing"]) == (True, False)
        finally:
            await asyncio.to_thread(postgres.start)
        expected = [number for number in range(10) if number != 1 or moment == "in a statement"]
        await until(lambda: billing.health["handled"] == len(expected))
        assert billing.health["outage"] is None
    engine.dispose()
    assert column(engine, INVOICES) == expected
    began, ended = list_log_lines(caplog)
    assert "waits for the end of an outage" in began
    assert "INSERT" not in began
    assert "the outage has ended" in ended


@each_driver
@each_transaction
async def test_a_stale_connection_costs_nothing_and_a_faulty_record_is_a_dead_letter(
    valkey: Server, database: Any, engine: sa.Engine, has_option: bool, caplog: pytest.LogCaptureFixture
) -> None:
    billing = Billing(valkey.url, database, has_option=has_option)
    deadlock = "DO $$ BEGIN RAISE deadlock_detected; END $$"
    billing.extra = {2: KILL, 3: "SELECT nonsense", 4: deadlock, 5: "INSERT INTO invoices (id) VALUES (NULL)"}
    others = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = current_database() AND pid <> "
    async with billing.app:
        await billing.send(0)
        await until(lambda: billing.health["handled"])
        killer = sa.create_engine(engine.url, poolclass=sa.NullPool)
        assert await asyncio.to_thread(column, killer, others + "pg_backend_pid()")
        await billing.send(*range(1, 7))
        await until(lambda: billing.health["handled"] == 3)
        assert (billing.health["dead"], billing.health["outages"]) == (4, 0)
    assert billing.calls == [0, 1, 2, 2, 2, 3, 4, 5, 6]
    assert column(killer, INVOICES) == [0, 1, 6]
    assert not [line for line in list_log_lines(caplog) if "outage" in line]


@each_driver
async def test_a_connection_that_breaks_at_the_commit_uses_no_attempt(
    valkey: Server, database: Any, engine: sa.Engine
) -> None:
    with engine.begin() as db:
        db.exec_driver_sql(
            """CREATE SEQUENCE commits;
            CREATE FUNCTION break_once() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                IF nextval('commits') = 1 THEN PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(5); END IF;
                RETURN NULL;
            END $$;
            CREATE CONSTRAINT TRIGGER at_commit AFTER INSERT ON invoices INITIALLY DEFERRED
                FOR EACH ROW EXECUTE FUNCTION break_once()"""
        )
    billing = Billing(valkey.url, database, has_option=True)
    async with billing.app:
        await billing.send(0, 1)
        await until(lambda: billing.health["handled"] == 2)
    assert billing.calls == [0, 0, 1]
    assert column(engine, INVOICES) == [0, 1]


def create_engine(url: sa.URL, **options: Any) -> Any:
    return create_async_engine(url, **options) if "asyncpg" in url.drivername else sa.create_engine(url, **options)


async def run_in_pool(database: Any, sql: str, count: int = 1) -> list[Any]:
    """Run a statement on `count` connections of an engine's pool, and return the value that each one gives."""

    def run() -> list[Any]:
        connections = [getattr(database, "sync_engine", database).connect() for _ in range(count)]
        values = [connection.exec_driver_sql(sql).scalar() for connection in connections]
        for connection in connections:
            connection.commit()
            connection.close()
        return values

    return await sa.util.greenlet_spawn(run)


async def dispose(database: Any) -> None:
    await sa.util.greenlet_spawn(getattr(database, "sync_engine", database).dispose)


def alter(postgres: Postgres, sql: str) -> None:
    with connect(postgres.port) as db:
        db.execute(sql.encode())


@each_driver
@each_transaction
async def test_records_wait_while_a_failover_leads_to_a_read_only_server(
    valkey: Server, postgres: Postgres, url: sa.URL, database: Any, engine: sa.Engine, has_option: bool
) -> None:
    alter(postgres, f"ALTER DATABASE {url.database} SET default_transaction_read_only = on")
    await dispose(database)
    billing = Billing(valkey.url, database, has_option=has_option)
    async with billing.app:
        await billing.send(*range(5))
        await until(lambda: billing.health["dead"] or (billing.health["outage"] or {}).get("seconds", 0) > 1)
        alter(postgres, f"ALTER DATABASE {url.database} RESET ALL")  # open connections stay read-only
        await until(lambda: billing.health["handled"] + billing.health["dead"] == 5)
    assert column(engine, INVOICES) == list(range(5))


@each_driver
async def test_connections_to_a_read_only_server_leave_the_pool(valkey: Server, url: sa.URL, engine: sa.Engine) -> None:
    database = create_engine(url, pool_size=20)
    await run_in_pool(database, "SELECT set_config('default_transaction_read_only', 'on', false)", count=20)
    billing = Billing(valkey.url, database, has_option=True)
    billing.extra[3] = "SET TRANSACTION READ ONLY"  # this is the record's own fault
    async with billing.app:
        await billing.send(0)
        await until(lambda: billing.health["handled"] + billing.health["dead"] == 1)
        assert set(await run_in_pool(database, "SHOW transaction_read_only", count=20)) == {"off"}
        await billing.send(*range(1, 5))
        await until(lambda: billing.health["handled"] + billing.health["dead"] == 5)
    await dispose(database)
    assert column(engine, INVOICES) == [0, 1, 2, 4]


@each_driver
@pytest.mark.parametrize("limit", [0, 1])
async def test_no_record_is_at_fault_for_too_many_connections(
    valkey: Server, postgres: Postgres, url: sa.URL, engine: sa.Engine, limit: int
) -> None:
    """With one connection, the probe and some records succeed, while other records get none."""
    role = url.database
    alter(postgres, f"CREATE ROLE {role} LOGIN CONNECTION LIMIT {limit} IN ROLE pg_read_all_data, pg_write_all_data")
    database = create_engine(url.set(username=role))
    billing = Billing(valkey.url, database, has_option=False, partitions=8)
    billing.extra = dict.fromkeys(range(40), "SELECT pg_sleep(0.02)")
    async with billing.app:
        await billing.send(*range(40))
        await asyncio.sleep(2)
        alter(postgres, f"ALTER ROLE {role} CONNECTION LIMIT -1")
        await until(lambda: billing.health["handled"] + billing.health["dead"] == 40)
    await dispose(database)
    assert sorted(column(engine, INVOICES)) == list(range(40))


@each_driver
@pytest.mark.parametrize("hang_s", [1.5, 4], ids=["ends during the probe", "outlasts the probe"])
async def test_a_timeout_of_the_pool_uses_no_attempt_while_the_server_hangs(
    valkey: Server, url: sa.URL, engine: sa.Engine, hang_s: float
) -> None:
    database = create_engine(url, pool_size=1, max_overflow=0, pool_timeout=1)
    billing = Billing(valkey.url, database, has_option=True, partitions=4)
    async with billing.app:
        await billing.send(0)
        await until(lambda: billing.health["handled"])
        [backend] = await run_in_pool(database, "SELECT pg_backend_pid()")
        os.kill(backend, signal.SIGSTOP)
        try:
            await billing.send(*range(1, 10))
            await asyncio.sleep(hang_s)
        finally:
            os.kill(backend, signal.SIGCONT)
        await until(lambda: billing.health["handled"] + billing.health["dead"] == 10)
    await dispose(database)
    assert sorted(column(engine, INVOICES)) == list(range(10))


async def test_records_that_need_no_database_prove_nothing_while_its_probe_fails(valkey: Server) -> None:
    engine = sa.create_engine(f"postgresql+psycopg://postgres@127.0.0.1:{free_port()}/away")
    app = RedBroker(valkey.url)
    app.inbox(engine)
    orders = app.topic("orders", key=str, value=int, partitions=1)
    retry = Retry(attempts=1, outage_on=(sa.exc.OperationalError,))

    @orders.subscribe(group="billing", parallel_by_key=4, retry=retry, dlq="dead")
    def bill(number: int) -> None:
        if number == 0:
            engine.connect()

    async with app:
        await orders.send(0, key="ann")
        await until(lambda: app.health()["subscriptions"][0]["outage"])
        for number in range(1, 41):
            await orders.send(number, key="bob")
            await asyncio.sleep(0.01)
        await until(lambda: app.health()["subscriptions"][0]["handled"] == 40)
        [health] = app.health()["subscriptions"]
        assert (health["dead"], health["outages"]) == (0, 1)
        assert health["outage"]


@pytest.mark.parametrize("driver", ["pysqlite"])
async def test_an_event_that_the_inbox_skips_does_not_show_that_an_outage_is_over(engine: sa.Engine) -> None:
    app = RedBroker()
    inbox = app.inbox(engine)
    orders = app.topic("orders", key=str, value=int, partitions=1)
    is_away = False

    @orders.subscribe(group="billing", retry=Retry(attempts=1, outage_on=(ConnectionError,)), dlq="dead")
    def bill(number: int, ctx: Context) -> None:
        with engine.begin() as db:
            if inbox.is_new(db, ctx) and is_away:
                raise ConnectionError

    async with app.test() as t:
        headers = [("outbox-id", b"orders/1")]
        await t.send(orders, 1, key="ann", headers=headers)
        is_away = True
        await t.send(orders, 2, key="bob")
        for _ in range(20):
            await t.send(orders, 1, key="ann", headers=headers)
        await t.advance("20s")
        [health] = app.health()["subscriptions"]
        assert (health["inbox_skipped"], health["dead"], health["outage"]["seconds"]) == (20, 0, 20)
        assert t.failures


DJANGO_SERVICE = """
import asyncio, json, sys
import django
from django.conf import settings
from redbroker import Context, RedBroker

settings.configure(DATABASES={"default": json.loads(sys.argv[1])})
django.setup()
app = RedBroker(sys.argv[2])
orders = app.topic("orders", key=str, value=int, partitions=1)

@orders.subscribe(group="billing", inbox=app.inbox("default"), dlq="dead")
def bill(number: int, ctx: Context) -> None:
    ctx.db.cursor().execute("INSERT INTO invoices (number) VALUES (%s)", [number])

async def until(key, least):
    while app.health()["subscriptions"][0][key] < least:
        await asyncio.sleep(0.02)

async def main():
    async with asyncio.timeout(60), app:
        for number in range(3):
            await orders.send(number)
        await until("outages", 1)
        print("waiting", flush=True)
        await until("handled", 3)

asyncio.run(main())
"""


async def test_with_django(valkey: Server, postgres: Postgres, url: sa.URL, engine: sa.Engine) -> None:
    await asyncio.to_thread(postgres.stop)
    try:
        arguments = "-c", DJANGO_SERVICE, json.dumps(django_database(url)), valkey.url
        service = await asyncio.create_subprocess_exec(sys.executable, *arguments, stdout=asyncio.subprocess.PIPE)
        assert service.stdout is not None
        assert await service.stdout.readline() == b"waiting\n"
    finally:
        await asyncio.to_thread(postgres.start)
    assert await service.wait() == 0
    engine.dispose()
    assert column(engine, INVOICES) == [0, 1, 2]


FULL_DISK = """CREATE FUNCTION fill_rows() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE disk_full; END $$;
CREATE FUNCTION fill_tables() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN RAISE disk_full; END $$;
CREATE TRIGGER no_rows BEFORE INSERT ON invoices EXECUTE FUNCTION fill_rows();
CREATE EVENT TRIGGER no_tables ON ddl_command_start WHEN TAG IN ('CREATE TABLE AS') EXECUTE FUNCTION fill_tables()"""
MISHAPS = {
    "rejected login": ("ALTER ROLE {0} NOLOGIN", "ALTER ROLE {0} LOGIN"),
    "no permission": ("REVOKE CONNECT ON DATABASE {0} FROM PUBLIC", "GRANT CONNECT ON DATABASE {0} TO PUBLIC"),
    "read-only": ("ALTER ROLE {0} SET default_transaction_read_only = on", "ALTER ROLE {0} RESET ALL"),
    "full disk": (FULL_DISK, "DROP FUNCTION fill_rows, fill_tables CASCADE"),
    "statement_timeout": ("BEGIN; ALTER ROLE {0} SET statement_timeout = 300; COMMIT; BEGIN; LOCK invoices", "COMMIT"),
    "lock_timeout": ("BEGIN; ALTER ROLE {0} SET lock_timeout = 50; COMMIT; BEGIN; LOCK invoices", "COMMIT"),
}


@pytest.fixture
def shop_url(postgres: Postgres, url: sa.URL) -> sa.URL:
    """The URL of an ordinary role, which has the name of the database."""
    alter(postgres, f"CREATE ROLE {url.database} LOGIN IN ROLE pg_read_all_data, pg_write_all_data")
    return url.set(username=url.database)


@contextlib.contextmanager
def suffer(postgres: Postgres, engine: sa.Engine, mishap: str) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        if mishap == "down":
            engine.dispose()
            postgres.stop()
            stack.callback(postgres.start)
        else:
            begin, end = (sql.format(engine.url.database) for sql in MISHAPS[mishap])
            db = stack.enter_context(engine.connect().execution_options(isolation_level="AUTOCOMMIT"))
            db.exec_driver_sql(begin)
            stack.callback(db.exec_driver_sql, end)
        yield


async def check_that_records_wait(valkey: Server, database: Any, mishap: AbstractContextManager[None]) -> Billing:
    billing = Billing(valkey.url, database, has_option=True)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(dispose, database)
        with mishap:
            await stack.enter_async_context(billing.app)
            await billing.send(0, 1)
            await until(lambda: billing.health["dead"] or (billing.health["outage"] or {}).get("seconds", 0) > 1)
        await until(lambda: billing.health["handled"] + billing.health["dead"] == 2)
        assert billing.health["dead"] == 0
    return billing


@each_driver
@pytest.mark.parametrize("mishap", [mishap for mishap in MISHAPS if mishap != "read-only"])
async def test_records_wait_whatever_keeps_the_database_from_serving(
    valkey: Server, postgres: Postgres, shop_url: sa.URL, engine: sa.Engine, mishap: str
) -> None:
    billing = await check_that_records_wait(valkey, create_engine(shop_url), suffer(postgres, engine, mishap))
    assert sorted(column(engine, INVOICES)) == [0, 1]
    if mishap == "full disk":
        assert billing.calls == [0, 0, 1]  # a probe that only reads would have let it run again and again


@pytest.mark.parametrize("driver", ["asyncpg"])
@pytest.mark.parametrize(
    ("options", "mishap"),
    [({"target_session_attrs": "read-write"}, "read-only"), ({"command_timeout": 0.2}, "statement_timeout")],
)
async def test_records_wait_after_errors_that_only_asyncpg_has(
    valkey: Server, postgres: Postgres, shop_url: sa.URL, engine: sa.Engine, options: dict[str, Any], mishap: str
) -> None:
    database = create_engine(shop_url, connect_args=options)
    await check_that_records_wait(valkey, database, suffer(postgres, engine, mishap))


@each_driver
@pytest.mark.parametrize("error", ["query_canceled", "disk_full USING MESSAGE = 'could not write to base/pgsql_tmp/1'"])
async def test_a_record_that_alone_exceeds_a_limit_is_a_dead_letter(valkey: Server, database: Any, error: str) -> None:
    billing = Billing(valkey.url, database, has_option=True)
    billing.extra[0] = f"DO $$ BEGIN RAISE {error}; END $$"
    async with billing.app:
        await billing.send(*range(40))
        await until(lambda: (billing.health["dead"], billing.health["handled"]) == (1, 39))


@each_driver
async def test_ordinary_errors_cost_no_probe(valkey: Server, database: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(DatabaseProbe, "can_serve")
    billing = Billing(valkey.url, database, has_option=True)
    billing.extra = {0: "SELECT 1 / 0", 1: "INSERT INTO invoices (id) VALUES (NULL)", 2: "SELECT :missing"}
    async with billing.app:
        await billing.send(0, 1, 2)
        await until(lambda: billing.health["dead"] == 3)


CHILD_SERVICE = """
import asyncio, json, logging, sys
from redbroker import RedBroker, Retry

logging.basicConfig(level=logging.INFO)
INSERT = "INSERT INTO invoices (number) VALUES (1)"
if sys.argv[1].startswith("{"):
    import django.conf, django.db
    django.conf.settings.configure(DATABASES={"default": json.loads(sys.argv[1])})
    django.setup()
    database = "default"
    def write():
        django.db.connection.cursor().execute(INSERT)
elif "asyncpg" in sys.argv[1]:
    from sqlalchemy.ext.asyncio import create_async_engine
    from sqlalchemy import NullPool
    database = create_async_engine(sys.argv[1], poolclass=NullPool)
    async def write():
        async with database.begin() as db:
            await db.exec_driver_sql(INSERT)
else:
    from sqlalchemy import create_engine
    database = create_engine(sys.argv[1])
    def write():
        with database.begin() as db:
            db.exec_driver_sql(INSERT)

app = RedBroker(sys.argv[2])
app.inbox(database)

@app.queue("bills", retry=Retry(attempts=2, backoff_s=0.01)).function(own_process=True, result=True)
def bill():
    return write()

async def main():
    async with asyncio.timeout(60), app:
        result = asyncio.create_task((await bill.send()).result(timeout_s=60))
        while not result.done() and (app.health()["queues"][0]["outage"] or {}).get("seconds", 0) < 1:
            await asyncio.sleep(0.02)
        print("waiting", flush=True)
        await result
        assert app.health()["queues"][0]["retried"] == 0

asyncio.run(main())
"""
QUICK_CASES = [("asyncpg", "down"), ("psycopg", "read-only"), ("django", "read-only")]
CHILD_CASES = [
    pytest.param(*case, marks=() if case in QUICK_CASES else pytest.mark.long)
    for case in itertools.product(["asyncpg", "psycopg", "django"], ["down", *MISHAPS])
]


@pytest.mark.parametrize(("client", "mishap"), CHILD_CASES)
async def test_a_job_in_a_child_process_waits(
    valkey: Server, postgres: Postgres, shop_url: sa.URL, engine: sa.Engine, client: str, mishap: str
) -> None:
    database = str(shop_url.set(drivername=f"postgresql+{client}"))
    if client == "django":
        database = json.dumps(django_database(shop_url) | {"USER": shop_url.username})
    with suffer(postgres, engine, mishap):
        arguments = "-c", CHILD_SERVICE, database, valkey.url
        service = await asyncio.create_subprocess_exec(sys.executable, *arguments, stdout=asyncio.subprocess.PIPE)
        assert service.stdout is not None
        assert await service.stdout.readline() == b"waiting\n"
    assert await service.wait() == 0
    assert column(engine, INVOICES) == [1]
